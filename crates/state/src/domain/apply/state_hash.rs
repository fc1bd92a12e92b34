//! Compares the state hashes of nodes, and finds the node whose state differs from that of a majority.
//!
//! A state hash is one number for everything that a node has applied. `storage` computes and records it. The auditor
//! asks the peers for theirs and acts on the result of [`compare_hashes`]. Invariant: a node counts as diverged only
//! if a majority of the voters agree with each other and not with that node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use minfs_proto::cluster::state_hash::{Hashes, StateHash};

/// A Raft node id.
type NodeId = u64;

/// The nodes whose hashes are compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Participants {
    /// This node.
    pub own: NodeId,
    /// The Raft voters, which may include this node. During a membership change, this is the union of the old and the
    /// new voters.
    pub voters: BTreeSet<NodeId>,
}

/// The result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// No hash differs.
    Agreed {
        /// The last log index for which both this node and a peer have a hash, or `None` if there is no such index.
        up_to: Option<u64>,
    },
    /// A majority agrees, and this node differs from it. This node must stop.
    Diverged(Difference),
    /// A majority agrees with this node, and other nodes differ from it. Those nodes find out themselves and stop.
    PeersDiverged(Difference),
    /// Hashes differ, and no majority agrees.
    Undecided(Difference),
}

/// Where the states of other nodes differ from this node's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The first index at which the hashes are known to differ.
    pub first: u64,
    /// Whether the hashes are known to be equal at the index before `first`. If not, the states may have diverged
    /// earlier.
    pub exact: bool,
    /// This node's hash at `first`.
    pub ours: StateHash,
    /// The different hashes of other nodes at `first`; at least one.
    pub theirs: BTreeMap<NodeId, StateHash>,
}

impl fmt::Display for Difference {
    /// Writes, for example, `at index 7` or `at or before index 7`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = if self.exact { "at" } else { "at or before" };
        write!(f, "{at} index {}", self.first)
    }
}

/// Compares this node's hashes with those of its peers. Skips each index for which only this node or only peers have a
/// hash.
pub fn compare_hashes(
    participants: &Participants,
    ours: &Hashes,
    peers: &BTreeMap<NodeId, Hashes>,
) -> Comparison {
    let mut up_to = None;
    let mut undecided = BTreeSet::new();
    let mut peers_diverged = None;
    for (index, own) in ours {
        let mut nodes_by_hash: BTreeMap<StateHash, BTreeSet<NodeId>> = BTreeMap::new();
        for (peer, theirs) in peers {
            if let Some(hash) = theirs.get(index) {
                nodes_by_hash.entry(*hash).or_default().insert(*peer);
            }
        }
        if nodes_by_hash.is_empty() {
            continue;
        }
        if nodes_by_hash.keys().all(|hash| hash == own) && undecided.is_empty() {
            up_to = Some(*index);
            continue;
        }
        nodes_by_hash.entry(*own).or_default().insert(participants.own);
        let differing = || {
            let others = nodes_by_hash.iter().filter(move |(hash, _)| *hash != own);
            others.flat_map(|(_, nodes)| nodes.iter().copied())
        };
        let majority = nodes_by_hash
            .iter()
            .find(|(_, nodes)| participants.is_majority(nodes));
        let (diverged, against) = match majority {
            Some((hash, _)) if hash == own => (false, differing().collect()),
            Some((_, nodes)) => (true, nodes.clone()),
            None => {
                undecided.extend(differing());
                continue;
            }
        };
        // If no node differs from the majority at this index, report the nodes that differed at earlier, undecided
        // indices.
        let against = if against.is_empty() { &undecided } else { &against };
        if let Some(difference) = first_difference(ours, peers, against) {
            if diverged {
                return Comparison::Diverged(difference);
            }
            // This node may still differ from a majority at a later index.
            peers_diverged.get_or_insert(difference);
        }
    }
    if let Some(difference) = peers_diverged {
        return Comparison::PeersDiverged(difference);
    }
    match first_difference(ours, peers, &undecided) {
        Some(difference) => Comparison::Undecided(difference),
        None => Comparison::Agreed { up_to },
    }
}

impl Participants {
    fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        nodes.intersection(&self.voters).count() > self.voters.len() / 2
    }
}

/// Finds the first log index at which the state hash of a node in `against` differs from this node's hash.
fn first_difference(
    ours: &Hashes,
    peers: &BTreeMap<NodeId, Hashes>,
    against: &BTreeSet<NodeId>,
) -> Option<Difference> {
    let hashes_at = |index: u64| -> BTreeMap<NodeId, StateHash> {
        let peers = peers.iter().filter(|(peer, _)| against.contains(peer));
        peers
            .filter_map(|(peer, hashes)| Some((*peer, *hashes.get(&index)?)))
            .collect()
    };
    ours.iter().find_map(|(&first, &own)| {
        let mut theirs = hashes_at(first);
        theirs.retain(|_, hash| *hash != own);
        if theirs.is_empty() {
            return None;
        }
        // No node differs at an earlier index. So a node with a hash for the index before agreed there.
        let exact = first.checked_sub(1).is_some_and(|before| {
            let known = hashes_at(before);
            ours.contains_key(&before) && theirs.keys().all(|peer| known.contains_key(peer))
        });
        Some(Difference {
            first,
            exact,
            ours: own,
            theirs,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(from: u64, values: &[u128]) -> Hashes {
        (from..).zip(values.iter().copied().map(StateHash)).collect()
    }

    fn nodes(voters: &[NodeId]) -> Participants {
        Participants {
            own: 1,
            voters: voters.iter().copied().collect(),
        }
    }

    fn difference(first: u64, exact: bool, ours: u128, theirs: &[(NodeId, u128)]) -> Difference {
        Difference {
            first,
            exact,
            ours: StateHash(ours),
            theirs: theirs
                .iter()
                .map(|(node, hash)| (*node, StateHash(*hash)))
                .collect(),
        }
    }

    #[test]
    fn a_hash_is_encoded_and_decoded() {
        let hash = StateHash(0xab);
        assert_eq!(hash.to_string(), "000000000000000000000000000000ab");
        assert_eq!(StateHash::from_bytes(&hash.to_bytes()), Some(hash));
        assert_eq!(StateHash::from_bytes(b"short"), None);
    }

    #[test]
    fn nodes_agree_up_to_the_last_common_index() {
        let ours = hashes(5, &[50, 60, 70, 80]);
        let peers = [(2, hashes(4, &[40, 50, 60])), (3, hashes(6, &[60, 70]))].into();
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &peers),
            Comparison::Agreed { up_to: Some(7) }
        );
        let no_peers = BTreeMap::new();
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &no_peers),
            Comparison::Agreed { up_to: None }
        );
        let no_common_index = [(2, hashes(100, &[1]))].into();
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &no_common_index),
            Comparison::Agreed { up_to: None }
        );
    }

    #[test]
    fn a_node_that_differs_from_the_majority_has_diverged_at_the_first_such_index() {
        let ours = hashes(5, &[50, 61, 71]);
        let peers = [(2, hashes(5, &[50, 60, 70])), (3, hashes(5, &[50, 60, 70]))].into();
        let expected = difference(6, true, 61, &[(2, 60), (3, 60)]);
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &peers),
            Comparison::Diverged(expected)
        );

        // The result is the same if this node is a learner.
        let found = compare_hashes(&nodes(&[2, 3, 4]), &ours, &peers);
        std::assert_matches!(found, Comparison::Diverged(Difference { first: 6, .. }));
    }

    #[test]
    fn without_a_majority_nothing_is_decided() {
        let ours = hashes(5, &[50, 61]);
        let peers = BTreeMap::from([(2, hashes(5, &[50, 60]))]);
        let first = difference(6, true, 61, &[(2, 60)]);
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &peers),
            Comparison::Undecided(first)
        );

        // Three different hashes.
        let peers = [(2, hashes(6, &[60])), (3, hashes(6, &[62]))].into();
        let first = difference(6, false, 61, &[(2, 60), (3, 62)]);
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &peers),
            Comparison::Undecided(first)
        );

        // The hashes of learners do not count for the majority.
        let peers = [(2, hashes(6, &[60])), (3, hashes(6, &[60]))].into();
        let found = compare_hashes(&nodes(&[1, 4, 5]), &ours, &peers);
        std::assert_matches!(found, Comparison::Undecided(_));
    }

    #[test]
    fn a_later_hash_of_a_third_node_decides_and_the_first_different_index_is_reported() {
        let ours = hashes(5, &[50, 61, 71]);
        // The third node has a hash only for index 7.
        let peers = [(2, hashes(5, &[50, 60, 70])), (3, hashes(7, &[70]))].into();
        let expected = difference(6, true, 61, &[(2, 60)]);
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &peers),
            Comparison::Diverged(expected)
        );

        let peers = [(2, hashes(5, &[50, 60, 70])), (3, hashes(7, &[71]))].into();
        let expected = difference(6, true, 61, &[(2, 60)]);
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &peers),
            Comparison::PeersDiverged(expected)
        );
    }

    #[test]
    fn a_node_that_diverges_after_another_node_has_diverged() {
        let ours = hashes(5, &[50, 60, 71]);
        let one = hashes(5, &[50, 61, 70]);
        let peers = [(2, one), (3, hashes(5, &[50, 60, 70]))].into();
        let expected = difference(6, true, 60, &[(2, 61)]);
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3]), &ours, &peers),
            Comparison::Diverged(expected)
        );
        let peers = [2, 4, 5].map(|id| (id, hashes(5, &[50, 60, 70])));
        let peers = peers.into_iter().chain([(3, hashes(5, &[50, 61, 72]))]).collect();
        let expected = difference(7, true, 71, &[(2, 70), (4, 70), (5, 70)]);
        assert_eq!(
            compare_hashes(&nodes(&[1, 2, 3, 4, 5]), &ours, &peers),
            Comparison::Diverged(expected)
        );
    }

    #[test]
    fn without_the_hash_before_the_difference_is_at_or_before_the_index() {
        let ours = hashes(5, &[51]);
        let peers = [(2, hashes(5, &[50])), (3, hashes(4, &[40, 50]))].into();
        let Comparison::Diverged(found) = compare_hashes(&nodes(&[1, 2, 3]), &ours, &peers) else {
            panic!("not diverged");
        };
        assert_eq!(found.to_string(), "at or before index 5");
    }
}
