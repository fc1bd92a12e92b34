//! Watches openraft's metrics, and passes changes on: the current leader to the Raft node actor, and the members'
//! addresses to the gRPC channels.

use std::collections::BTreeMap;
use std::time::Duration;

use actix::prelude::*;
use minfs_raft::channels::Channels;
use minfs_raft::server::Raft;
use minfs_raft::types::{Leaving, LogId, Node, TypeConfig};
use openraft::alias::InstantOf;
use openraft::async_runtime::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use tokio::sync::watch;

#[cfg(feature = "planted-bugs")]
use super::planted;
use super::{RaftNodeActor, consensus};

/// The channel that publishes the members which serve clients.
pub type MembersWatch = watch::Sender<Vec<Node>>;

/// The channel that publishes whether this node is the only member, leads, and has applied all entries of earlier terms. Its
/// state then has every acknowledged change, and no other node shows a later one. So a read needs no permit.
pub type AloneWatch = watch::Sender<bool>;

/// Tells `node` who leads, and `channels` and `members` who the members are, after every change. Runs until Raft stops, and
/// returns the reason.
///
/// openraft names a leader until there is a new one. Here a leader counts only if this node heard from it in the last
/// `silence`. If this node is the leader, a majority must have answered it in that time. So clients are not sent to a
/// leader that has failed or has lost its majority.
pub async fn watch_raft(
    raft: Raft,
    node: Addr<RaftNodeActor>,
    channels: Channels,
    members: MembersWatch,
    alone: AloneWatch,
    silence: Duration,
) -> String {
    let mut metrics = raft.metrics();
    let mut sent = None;
    let mut members_of = None;
    let mut checked: Option<(_, tokio::time::Instant)> = None;
    let mut vote_on_disk = None;
    loop {
        let key = {
            let now = metrics.borrow_watched();
            let is_alone = is_alone(&now);
            alone.send_if_modified(|was_alone| std::mem::replace(was_alone, is_alone) != is_alone);
            if let Err(fatal) = &now.running_state {
                return fatal.to_string();
            }
            (
                now.current_term,
                now.state,
                now.current_leader,
                *now.membership_config.log_id(),
            )
        };
        // The metrics change with every log entry, and calling `last_contact` also changes them. To avoid a busy loop,
        // call it only if `key` has changed or some time has passed.
        if checked.is_none_or(|(last, at)| last != key || at.elapsed() >= silence / 4) {
            let now = metrics.borrow_watched().clone();
            if members_of != Some(key.3) {
                members_of = Some(key.3);
                channels.update_members(now.membership_config.nodes().map(|(_, node)| node));
                members.send_replace(voters(&now));
            }
            let contact = match last_contact(&raft, &now, &mut vote_on_disk).await {
                Ok(contact) => contact,
                Err(fatal) => return fatal,
            };
            checked = Some((key, tokio::time::Instant::now()));
            let recent = contact.is_some_and(|at| at.elapsed() < silence);
            #[cfg(feature = "planted-bugs")]
            let recent = recent || planted::leads_without_majority(&now);
            let leadership = consensus::leadership(&now, recent);
            if sent.as_ref() != Some(&leadership) {
                // `do_send` ignores the mailbox's bound: an overloaded node must learn of a new leader, too.
                node.do_send(leadership.clone());
                sent = Some(leadership);
            }
        }
        // The metrics do not change when the leader goes silent, so also wake up after a timeout.
        if let Ok(Err(_)) = tokio::time::timeout(silence / 4, metrics.changed()).await {
            return "Raft has stopped".to_owned();
        }
    }
}

/// A second node becomes a learner before it gets a log entry or a vote, so this is false long before it serves.
fn is_alone(metrics: &RaftMetrics<TypeConfig>) -> bool {
    let is_of_this_term = |applied: LogId| applied.leader_id.term == metrics.current_term;
    metrics.running_state.is_ok()
        && metrics.state == ServerState::Leader
        && metrics
            .membership_config
            .nodes()
            .map(|(id, _)| *id)
            .eq([metrics.id])
        && metrics.last_applied.is_some_and(is_of_this_term)
}

/// Returns the members that serve clients, each name only once. A member that lost its disk has two records while its
/// new incarnation replaces the old one.
fn voters(metrics: &RaftMetrics<TypeConfig>) -> Vec<Node> {
    let membership = metrics.membership_config.membership();
    // During a membership change the new configuration comes last, so its records win in the map.
    let ids = membership.get_joint_config().iter().flatten();
    let nodes = ids.filter_map(|id| membership.get_node(id));
    let by_name: BTreeMap<&str, &Node> = nodes
        .filter(|node| node.leaving == Leaving::No)
        .map(|node| (node.name.as_str(), node))
        .collect();
    by_name.into_values().cloned().collect()
}

/// When a majority answered this leader last, or when this follower last heard from its leader.
async fn last_contact(
    raft: &Raft,
    metrics: &RaftMetrics<TypeConfig>,
    vote_on_disk: &mut Option<InstantOf<TypeConfig>>,
) -> Result<Option<InstantOf<TypeConfig>>, String> {
    if let (ServerState::Leader, Some(answered)) = (metrics.state, metrics.last_quorum_acked) {
        return Ok(Some(*answered));
    }
    // openraft refreshes the timestamp of a follower's vote with every message from the leader. On a new leader, the
    // timestamp is the time of its election.
    let renewed = raft.with_raft_state(|state| state.vote_last_modified()).await;
    let renewed = renewed.map_err(|fatal| fatal.to_string())?;
    // At startup, openraft gives the vote that it loads from disk a fresh timestamp. Ignore that first value, because
    // it does not show any contact.
    Ok(renewed.filter(|at| at != vote_on_disk.get_or_insert(*at)))
}
