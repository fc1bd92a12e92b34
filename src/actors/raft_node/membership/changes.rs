//! Chooses the next change of the membership, from the leader's metrics and the answers of the nodes. This module does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use minfs_raft::types::{Leaving, Node, NodeId, TypeConfig};
use minfs_state::encoding::{BASE_FORMAT, FORMAT};
use openraft::RaftMetrics;

use super::FoundPeer;

/// A removed node that has not answered for this long is assumed to have stopped, and its record is deleted.
const GONE_AFTER: Duration = Duration::from_secs(2);

/// The progress of joining and leaving nodes, which the leader remembers between its checks of the membership.
#[derive(Debug, Default)]
pub(super) struct MembershipProgress {
    /// The log index that each learner must reach before it may vote: the commit index at the previous check.
    pub targets: BTreeMap<NodeId, u64>,
    /// When each removed node answered last.
    pub answered: BTreeMap<NodeId, Instant>,
}

/// A change of the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MembershipStep {
    /// Adds a node as a learner. Raft then sends it the state and the log.
    AddLearner(NodeId, Node),
    /// Makes a learner a voter. It replaces any voter with the same name, and any voter that an operator chose to
    /// replace with it.
    Promote {
        id: NodeId,
        name: String,
        voters: BTreeSet<NodeId>,
    },
    /// Turns a leaving voter into a learner.
    Demote { name: String, voters: BTreeSet<NodeId> },
    /// Finishes a change that an earlier leader began. Until then Raft needs a majority of the old and of the new voters.
    FinishJoint(BTreeSet<NodeId>),
    /// Removes learners that are gone: their nodes have another incarnation now, or were removed and have stopped.
    RemoveLearners(BTreeSet<NodeId>),
    /// Changes the records of members: their addresses, or whether they leave.
    SetNodes(BTreeMap<NodeId, Node>),
    /// Lets the state use a newer format, which all members can read, except perhaps the `absent` ones.
    RaiseFormat { format: u32, absent: Vec<String> },
    /// Transfers leadership, because this leader is leaving. The nodes in `leaving` must not become the new leader.
    HandOver { leaving: BTreeSet<NodeId> },
}

impl fmt::Display for MembershipStep {
    /// Describes the change for the server's log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipStep::AddLearner(id, node) => {
                write!(f, "adding {node} (incarnation {id}) as a learner")
            }
            MembershipStep::Promote { id, name, .. } => {
                write!(f, "{name} (incarnation {id}) has caught up and votes from now on")
            }
            MembershipStep::Demote { name, .. } => write!(f, "{name} leaves the cluster and votes no longer"),
            MembershipStep::FinishJoint(_) => {
                write!(f, "finishing a membership change that an earlier leader began")
            }
            MembershipStep::RemoveLearners(ids) => {
                write!(f, "removing the records of nodes that are gone: {ids:?}")
            }
            MembershipStep::SetNodes(nodes) => {
                let nodes = nodes.values().map(|node| {
                    let Node {
                        name,
                        raft_addr,
                        grpc_addr,
                        leaving,
                    } = node;
                    match leaving {
                        Leaving::No => format!("{name} is at {raft_addr} for peers, {grpc_addr} for clients"),
                        Leaving::Now => format!("{name} is to leave the cluster"),
                        Leaving::ReplacedBy(other) => format!("{name} is to leave when {other} votes"),
                    }
                });
                write!(f, "{}", nodes.collect::<Vec<_>>().join("; "))
            }
            MembershipStep::RaiseFormat { format, absent } if absent.is_empty() => write!(
                f,
                "all MetaServers can read format {format}, so the state uses it from now on. An older release cannot read it"
            ),
            MembershipStep::RaiseFormat { format, absent } => write!(
                f,
                "a majority of the MetaServers can read format {format}, so the state uses it from now on. No answer from {}: \
                 start only this release there, because an older one cannot read the state",
                absent.join(" and ")
            ),
            MembershipStep::HandOver { .. } => {
                write!(f, "this node leaves the cluster, so another one must lead")
            }
        }
    }
}

/// Returns the next change that the membership needs, if any. `found` contains the members that answer, including this
/// node.
pub(super) fn next_change(
    metrics: &RaftMetrics<TypeConfig>,
    found: &[FoundPeer],
    progress: &mut MembershipProgress,
) -> Option<MembershipStep> {
    let membership = metrics.membership_config.membership();
    if let [_, .., target] = membership.get_joint_config().as_slice() {
        return Some(MembershipStep::FinishJoint(target.clone()));
    }
    found
        .iter()
        .find_map(|peer| change_for(metrics, peer, progress))
        .or_else(|| change_voters(metrics, found))
        .or_else(|| remove_learners(metrics, found, progress))
}

/// Returns a change that raises the state's format above the current format `now`, if every member can read a newer
/// one. A member that does not answer blocks this until it is removed, because it may come back with an older release.
/// That is not so if `is_one_program` says that this program starts all members.
pub(super) fn raise_format(
    metrics: &RaftMetrics<TypeConfig>,
    found: &[FoundPeer],
    now: u32,
    is_one_program: bool,
) -> Option<MembershipStep> {
    let membership = metrics.membership_config.membership();
    let readable = membership.nodes().map(|(id, _)| {
        let peer = found.iter().find(|peer| peer.incarnation == *id);
        peer.map_or(if is_one_program { FORMAT } else { 0 }, |peer| peer.format)
    });
    let format = readable.min()?.min(FORMAT);
    let absent = Vec::new();
    (format > now).then_some(MembershipStep::RaiseFormat { format, absent })
}

/// Returns the change that raises a state below [`BASE_FORMAT`]. `found` contains the nodes that answer and can read
/// that format, including this node.
///
/// The cluster accepts no change until then, so absent members are not waited for. The release that they had cannot
/// run beside this one anyway. But a majority must answer, so that the cluster never depends on members that would stop
/// at the new format.
pub(super) fn raise_to_base(
    metrics: &RaftMetrics<TypeConfig>,
    found: &[FoundPeer],
    is_one_program: bool,
) -> Option<MembershipStep> {
    if let Some(step) = raise_format(metrics, found, BASE_FORMAT - 1, is_one_program) {
        return Some(step);
    }
    let membership = metrics.membership_config.membership();
    let mut voter_sets = membership.get_joint_config().iter();
    if !voter_sets.all(|voters| has_majority(voters, found)) {
        return None;
    }
    let names = membership.nodes().map(|(_, node)| &node.name);
    let absent = names.filter(|name| found.iter().all(|peer| peer.peer.id != **name));
    Some(MembershipStep::RaiseFormat {
        format: BASE_FORMAT,
        absent: absent.cloned().collect(),
    })
}

/// Returns the change that a responding member needs, if any: to be added as a learner, to have its addresses updated,
/// or to be promoted to voter.
fn change_for(
    metrics: &RaftMetrics<TypeConfig>,
    peer: &FoundPeer,
    progress: &mut MembershipProgress,
) -> Option<MembershipStep> {
    let membership = metrics.membership_config.membership();
    let id = peer.incarnation;
    let Some(node) = membership.get_node(&id) else {
        // An unknown id with a member's name means that the member's disk was replaced. Any other new node must be
        // added by an operator.
        let mut former = membership.nodes().filter(|(_, node)| node.name == peer.peer.id);
        let refilled = former.any(|(_, node)| node.leaving == Leaving::No);
        return refilled.then(|| MembershipStep::AddLearner(id, peer.node()));
    };
    let found = Node {
        leaving: node.leaving.clone(),
        ..peer.node()
    };
    if *node != found {
        return Some(MembershipStep::SetNodes(BTreeMap::from([(id, found)])));
    }
    let mut voters: BTreeSet<_> = membership.voter_ids().collect();
    if voters.contains(&id) || node.leaving != Leaving::No {
        return None;
    }
    let committed = metrics.local_committed.map_or(0, |id| id.index);
    // `insert` returns the target from the previous check, so a learner is never promoted at its first check.
    let target = progress.targets.insert(id, committed)?;
    let matched = metrics.replication.as_ref()?.get(&id).copied().flatten()?;
    if matched.index < target {
        return None;
    }
    let replaced = |id: &NodeId| {
        let replaced =
            |other: &Node| other.name == node.name || other.leaving == Leaving::ReplacedBy(node.name.clone());
        // Never remove this leader here. If it is being replaced, it transfers leadership first.
        *id != metrics.id && membership.get_node(id).is_some_and(replaced)
    };
    voters.retain(|id| !replaced(id));
    voters.insert(id);
    Some(MembershipStep::Promote {
        id,
        name: node.name.clone(),
        voters,
    })
}

/// Returns the members that are due to leave: those that were removed, and those whose replacement is already a voter.
fn leaving(metrics: &RaftMetrics<TypeConfig>) -> BTreeMap<NodeId, &Node> {
    let membership = metrics.membership_config.membership();
    let votes = |name: &str| {
        let mut voters = membership.voter_ids().filter_map(|id| membership.get_node(&id));
        voters.any(|node| node.name == name)
    };
    let leaves = |node: &Node| match &node.leaving {
        Leaving::No => false,
        Leaving::Now => true,
        Leaving::ReplacedBy(name) => votes(name),
    };
    let nodes = membership.nodes().filter(|(_, node)| leaves(node));
    nodes.map(|(id, node)| (*id, node)).collect()
}

/// Demotes a leaving voter, provided that a majority of the remaining voters answers. If this leader is leaving, it
/// transfers leadership instead.
fn change_voters(metrics: &RaftMetrics<TypeConfig>, found: &[FoundPeer]) -> Option<MembershipStep> {
    let voters: BTreeSet<_> = metrics.membership_config.voter_ids().collect();
    let leaving = leaving(metrics);
    let mut leaving_voters = leaving.iter().filter(|(id, _)| voters.contains(id));
    if leaving.contains_key(&metrics.id) && voters.contains(&metrics.id) {
        let another = voters.iter().any(|id| !leaving.contains_key(id));
        return another.then(|| MembershipStep::HandOver {
            leaving: leaving.keys().copied().collect(),
        });
    }
    leaving_voters.find_map(|(id, node)| {
        let mut voters = voters.clone();
        voters.remove(id);
        has_majority(&voters, found).then(|| MembershipStep::Demote {
            name: node.name.clone(),
            voters,
        })
    })
}

/// Whether a majority of these voters answers.
pub(super) fn has_majority(voters: &BTreeSet<NodeId>, found: &[FoundPeer]) -> bool {
    let answer = found.iter().filter(|peer| voters.contains(&peer.incarnation));
    answer.count() * 2 > voters.len()
}

/// Removes the records of replaced incarnations, and of removed nodes that have stopped. A removed node keeps receiving
/// the log until it stops, so that its clients can still read.
fn remove_learners(
    metrics: &RaftMetrics<TypeConfig>,
    found: &[FoundPeer],
    progress: &mut MembershipProgress,
) -> Option<MembershipStep> {
    let now = Instant::now();
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<_> = membership.voter_ids().collect();
    let answers = |id: &NodeId| found.iter().any(|peer| peer.incarnation == *id);
    let mut gone: BTreeSet<_> = membership
        .nodes()
        .filter(|(id, node)| !answers(id) && found.iter().any(|peer| peer.peer.id == node.name))
        .map(|(id, _)| *id)
        .collect();
    for id in leaving(metrics).into_keys() {
        let answered = progress.answered.entry(id).or_insert(now);
        if answers(&id) {
            *answered = now;
        } else if now.duration_since(*answered) >= GONE_AFTER {
            gone.insert(id);
        }
    }
    gone.retain(|id| !voters.contains(id));
    (!gone.is_empty()).then_some(MembershipStep::RemoveLearners(gone))
}
