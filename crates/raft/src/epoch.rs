//! Begins an epoch of a cluster with one node: after a lost majority, or from a backup.
//!
//! Two entries are added to the node's log. The first makes the node the only voter. The second is the command that lets
//! numbers jump ([`minfs_state::domain::blocks::epoch`]). So the state does not change here: at its next start the node elects itself and
//! applies them before it serves a client. The other members stay in the membership as learners. When they come back with
//! empty disks, the leader refills them.
//!
//! Invariants: the cluster's id has the epoch, and every call between nodes carries the id. So members of the earlier epoch
//! are refused, whatever they believe, and DataServers follow the later epoch only. The id changes first: after a crash in
//! between, the node has no majority and waits, and the operator repeats the command.

use std::collections::BTreeMap;
use std::io;

use minfs_proto::cluster_id::FIRST_UNIQUE_EPOCH;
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

/// The number of an epoch has a random part below this. So two epochs have different numbers also if the clock stands still.
const EPOCH_SPREAD: u64 = 1_000_000;

/// Makes the node of `identity` the only voter of its cluster, in a new epoch. `applied` is the last log entry in its state,
/// and a flushed snapshot covers it if the log lacks it. `counters` are those of that state. `members` are the members so far.
/// `now_ms`: Unix milliseconds.
///
/// # Errors
/// No numbers are left. The disk: nothing is lost, and the call can be repeated.
pub async fn begin_epoch(
    identity: &Identity,
    log: &mut LogStore,
    applied: Option<LogId>,
    counters: &Counters,
    mut members: BTreeMap<NodeId, Node>,
    now_ms: i64,
) -> io::Result<ClusterId> {
    let skip = epoch::skip(counters, rand::random())
        .ok_or_else(|| io::Error::other("there are no block and inode numbers left for another epoch"))?;
    let now_us = u64::try_from(now_ms).unwrap_or(0).saturating_mul(1000);
    let cluster = identity.begin_epoch(
        now_us.max(FIRST_UNIQUE_EPOCH),
        rand::random_range(0..EPOCH_SPREAD),
    )?;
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
    written.await.map_err(io::Error::other)??;
    Ok(cluster)
}
