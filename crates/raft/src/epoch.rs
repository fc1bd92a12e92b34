//! Restarts a cluster from a single node, after the loss of its majority or from a backup. This begins a new *epoch*.
//!
//! Two entries are appended to the node's log. The first makes the node the only voter. The second skips a range of
//! block and inode numbers, which the lost nodes may have used ([`minfs_state::domain::blocks::epoch`]). The state
//! itself does not change here. At its next start, the node elects itself and applies both entries before it serves any
//! client. The other members remain as learners, and the leader sends them the state when they come back with empty
//! disks.
//!
//! Invariants: the epoch is part of the cluster id, which every call between nodes carries. So members of the earlier
//! epoch are always refused, and DataServers follow only the later epoch. The id is changed before the log. After a
//! crash between the two steps, the node has no majority and waits, and the operator repeats the command.

use std::collections::BTreeMap;
use std::io;

use minfs_proto::cluster::cluster_id::FIRST_UNIQUE_EPOCH;
use minfs_state::domain::blocks::epoch;
use minfs_state::domain::command::{Command, UpkeepOp};
use minfs_state::domain::state::Counters;
use minfs_state::encoding::encode_batch;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use super::identity::{ClusterId, Identity};
use super::log_store::LogStore;
use super::types::{
    Batch, Entry, EntryPayload, LeaderId, Leaving, LogId, Membership, Node, NodeId, TypeConfig, Vote,
};

/// A random number below this limit is added to each epoch number. So two epochs get different numbers even if the
/// clock shows the same time.
const EPOCH_SPREAD: u64 = 1_000_000;

/// Gives the cluster of the node `identity` the id of a new epoch, and returns it. Call [`begin_epoch`] afterwards.
///
/// # Errors
/// Fails if the disk cannot be written.
pub fn name_epoch(identity: &Identity, now_ms: i64) -> io::Result<ClusterId> {
    let now_us = u64::try_from(now_ms).unwrap_or(0).saturating_mul(1000);
    identity.begin_epoch(
        now_us.max(FIRST_UNIQUE_EPOCH),
        rand::random_range(0..EPOCH_SPREAD),
    )
}

/// Makes the node `identity` the only voter of its cluster, in the epoch that [`name_epoch`] has named.
///
/// `applied` is the last log entry that the node's state has applied. If the log lacks that entry, a flushed snapshot
/// must cover it. `counters` comes from the same state, `members` lists the previous members, and `now_ms` is the
/// current time in Unix milliseconds.
///
/// # Errors
/// Fails if no block or inode numbers are left, or if the disk cannot be written. After a disk error nothing is lost,
/// and the call can be repeated.
pub async fn begin_epoch(
    identity: &Identity,
    log: &mut LogStore,
    applied: Option<LogId>,
    counters: &Counters,
    mut members: BTreeMap<NodeId, Node>,
    now_ms: i64,
) -> io::Result<()> {
    let skip = epoch::skip(counters, rand::random())
        .ok_or_else(|| io::Error::other("there are no block and inode numbers left for another epoch"))?;
    let LogState { last_log_id, .. } = log.get_log_state().await?;
    if let Some(applied) = applied.filter(|applied| Some(*applied) > last_log_id) {
        log.purge(applied).await?;
    }
    let last = last_log_id.max(applied);
    let me = identity.incarnation();
    let voted = log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
    let term = voted.max(last.map_or(0, |last| last.leader_id.term)) + 1;
    let leader_id = LeaderId { term, node_id: me };
    log.save_vote(&Vote {
        leader_id,
        committed: true,
    })
    .await?;

    members.retain(|id, node| *id == me || node.leaving == Leaving::No);
    let membership = Membership::new(vec![[me].into()], members).map_err(io::Error::other)?;
    let skip = Command::upkeep(now_ms, UpkeepOp::BeginEpoch { skip });
    let payloads = [
        EntryPayload::Membership(membership),
        EntryPayload::Normal(Batch(encode_batch([&skip]))),
    ];
    let first = last.map_or(0, |last| last.index + 1);
    let entries = (first..).zip(payloads).map(|(index, payload)| Entry {
        log_id: LogId { leader_id, index },
        payload,
    });
    let (flushed, written) = TypeConfig::oneshot();
    log.append(entries.collect::<Vec<_>>(), IOFlushed::signal(flushed))
        .await?;
    written.await.map_err(io::Error::other)?
}
