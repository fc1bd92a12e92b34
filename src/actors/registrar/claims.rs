//! Decides whether this node may mark itself as the leader in etcd (its *claim*), and computes the writes for that.
//!
//! Each node's key contains the newest term in which that node knew a leader. Since a leader was elected in that term,
//! no leader of an older term can commit anything. So a node does not claim to lead if any key has a newer term. A node
//! that does claim to lead also clears the claims of older terms.
//!
//! etcd commits all [`Write`]s of a [`EtcdUpdate`] in one transaction, and only if no key under the prefix has changed since
//! the keys were read ([`Link::commit`](minfs_etcd::Link::commit)). So a plan never acts on outdated keys, and etcd
//! never holds two claims that this code wrote.

use std::collections::BTreeMap;

use minfs_etcd::{Key, KeyEvent, Write};

use super::discovery_json::{LeaderClaim, NodeRecord, without_claim};
use crate::raft_node::messages::LeadershipChanged;

/// What this node knows about the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KnownLeader {
    /// The newest term of which this node knew the leader.
    pub term: u64,
    /// Whether this node is currently the leader.
    pub leads: bool,
}

impl KnownLeader {
    /// Returns what this node knows about the leader after `change`. A term without a known leader is ignored, because
    /// its election may fail.
    pub fn after(self, change: &LeadershipChanged) -> KnownLeader {
        let has_leader = change.is_leader() || change.leader.is_some();
        KnownLeader {
            term: if has_leader { change.term } else { self.term },
            leads: change.is_leader(),
        }
    }
}

/// The keys of all MetaServers, as this node has read them last.
#[derive(Clone, Debug, Default)]
pub(super) struct Nodes {
    keys: BTreeMap<Vec<u8>, Key>,
    /// `keys` has every modification up to this revision.
    revision: i64,
}

impl Nodes {
    /// Creates the view from a listing of the keys at the etcd revision `revision`.
    pub fn new(keys: Vec<Key>, revision: i64) -> Nodes {
        Nodes {
            keys: keys.into_iter().map(|key| (key.name.clone(), key)).collect(),
            revision,
        }
    }

    /// The etcd revision of this view.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The key `name`, if it is there.
    pub fn get(&self, name: &[u8]) -> Option<&Key> {
        self.keys.get(name)
    }

    /// Applies an event from the etcd watch. An event that is not newer than the known key is ignored.
    pub fn observe(&mut self, event: KeyEvent) {
        let (name, at) = match &event {
            KeyEvent::Put(key) => (key.name.clone(), key.mod_revision),
            KeyEvent::Deleted { name, mod_revision } => (name.clone(), *mod_revision),
        };
        if self.keys.get(&name).is_some_and(|known| known.mod_revision >= at) {
            return;
        }
        self.revision = self.revision.max(at);
        match event {
            KeyEvent::Put(key) => self.keys.insert(name, key),
            KeyEvent::Deleted { .. } => self.keys.remove(&name),
        };
    }

    /// Applies the writes that this node has committed at `revision`.
    pub fn wrote(&mut self, writes: Vec<Write>, revision: i64) {
        for write in writes {
            let lease = write
                .lease
                .or(self.keys.get(&write.key).map(|key| key.lease))
                .unwrap_or(0);
            let value = write.value.into_bytes();
            self.observe(KeyEvent::Put(Key {
                name: write.key,
                value,
                lease,
                mod_revision: revision,
            }));
        }
        self.revision = self.revision.max(revision);
    }
}

/// The writes that bring etcd up to date, and the reason, if any, why this node must not claim to lead.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EtcdUpdate {
    /// The writes, which must be committed in one transaction. The list is empty if etcd is up to date.
    pub writes: Vec<Write>,
    /// If another node knows a newer term than the one that this node leads: that node's key, and the newer term.
    pub outranked_by: Option<(Vec<u8>, u64)>,
}

/// This node's own key.
#[derive(Clone, Debug)]
pub(super) struct Own {
    pub key: Vec<u8>,
    pub lease: i64,
    /// The record to store under this node's key. [`plan`] sets its `is_leader` and `term`.
    pub record: NodeRecord,
}

/// Computes the writes to etcd that bring this node's key up to date. If this node may mark itself as the leader, they
/// also clear the leader marks of older terms.
pub(super) fn plan(own: &Own, known_leader: KnownLeader, nodes: &Nodes) -> EtcdUpdate {
    let rivals = || {
        let others = nodes.keys.values().filter(|key| key.name != own.key);
        others.map(|key| (key, LeaderClaim::read(&key.value)))
    };
    let newest = rivals().max_by_key(|(_, claim)| claim.term);
    let outranked_by = newest
        .filter(|(_, claim)| known_leader.leads && claim.term > known_leader.term)
        .map(|(key, claim)| (key.name.clone(), claim.term));
    let claims = known_leader.leads && outranked_by.is_none();

    let record = NodeRecord {
        is_leader: claims,
        term: known_leader.term,
        ..own.record.clone()
    };
    let mut writes = Vec::from_iter(own_write(own, record.encode(), nodes));
    if claims {
        let stale = rivals().filter(|(_, claim)| claim.is_leader && claim.term < known_leader.term);
        writes.extend(stale.filter_map(|(key, _)| clearing(key)));
    }
    EtcdUpdate { writes, outranked_by }
}

/// Returns the write that stores `value` under this node's key, or `None` if etcd already has that value with the
/// current lease.
fn own_write(own: &Own, value: String, nodes: &Nodes) -> Option<Write> {
    let there = nodes.get(&own.key);
    let right = there.is_some_and(|key| key.lease == own.lease && key.value == value.as_bytes());
    let seen = there.map_or(0, |key| key.mod_revision);
    (!right).then(|| Write {
        key: own.key.clone(),
        value,
        seen,
        lease: Some(own.lease),
    })
}

/// Returns the write that sets `is_leader` to false in another node's `key`, or `None` if its value cannot be parsed.
fn clearing(key: &Key) -> Option<Write> {
    let value = without_claim(&key.value)?;
    Some(Write {
        key: key.name.clone(),
        value,
        seen: key.mod_revision,
        lease: None,
    })
}

#[cfg(test)]
mod tests {
    use minfs_raft::types::Node;
    use proptest::prelude::*;

    use super::*;
    use crate::raft_node::messages::{Leader, Role};

    const LEASE: i64 = 100;

    fn name(node: usize) -> Vec<u8> {
        format!("/nodes/meta-{node}").into_bytes()
    }

    fn record(node: usize, is_leader: bool, term: u64) -> NodeRecord {
        NodeRecord {
            new_addr: None,
            id: format!("meta-{node}"),
            addr: format!("localhost:{node}"),
            register_at: "2026-01-02T03:04:05Z".into(),
            role: "metaServer".into(),
            is_leader,
            term,
        }
    }

    fn own(node: usize) -> Own {
        Own {
            key: name(node),
            lease: LEASE + node as i64,
            record: record(node, false, 0),
        }
    }

    /// The key of `node` as it stands in etcd.
    fn key(node: usize, is_leader: bool, term: u64, mod_revision: i64) -> Key {
        let value = record(node, is_leader, term).encode().into_bytes();
        Key {
            name: name(node),
            value,
            mod_revision,
            lease: LEASE + node as i64,
        }
    }

    fn write(node: usize, is_leader: bool, term: u64, seen: i64, lease: Option<i64>) -> Write {
        Write {
            key: name(node),
            value: record(node, is_leader, term).encode(),
            seen,
            lease,
        }
    }

    const fn leading(term: u64) -> KnownLeader {
        KnownLeader { term, leads: true }
    }

    const fn following(term: u64) -> KnownLeader {
        KnownLeader { term, leads: false }
    }

    #[test]
    fn only_a_term_with_a_known_leader_counts() {
        let leader = Some(Leader {
            id: 2,
            node: Node::default(),
        });
        let leadership = |term, role, leader: &Option<Leader>| LeadershipChanged {
            term,
            role,
            leader: leader.clone(),
        };
        let known_leader = KnownLeader::default();
        let known_leader = known_leader.after(&leadership(3, Role::Follower, &leader));
        assert_eq!(known_leader, following(3));
        let known_leader = known_leader.after(&leadership(4, Role::Candidate, &None));
        assert_eq!(known_leader, following(3));
        let known_leader = known_leader.after(&leadership(4, Role::Leader, &None));
        assert_eq!(known_leader, leading(4));
        assert_eq!(
            known_leader.after(&leadership(5, Role::Follower, &None)),
            following(4)
        );
    }

    #[test]
    fn only_a_missing_or_different_key_is_written() {
        let plan_with = |keys, known_leader| plan(&own(1), known_leader, &Nodes::new(keys, 9));
        let first = plan_with(vec![], following(3));
        assert_eq!(first.writes, [write(1, false, 3, 0, Some(LEASE + 1))]);
        assert_eq!(
            plan_with(vec![key(1, false, 3, 5)], following(3)),
            EtcdUpdate::default()
        );
        // The key is written again if it has a different lease or a different value.
        let elsewhere = Key {
            lease: 1,
            ..key(1, false, 3, 5)
        };
        assert_eq!(
            plan_with(vec![elsewhere], following(3)).writes,
            [write(1, false, 3, 5, Some(LEASE + 1))]
        );
        let changed = plan_with(vec![key(1, false, 3, 5)], leading(4));
        assert_eq!(changed.writes, [write(1, true, 4, 5, Some(LEASE + 1))]);
    }

    #[test]
    fn a_leader_clears_older_claims_with_its_own_write_and_keeps_their_leases() {
        let keys = vec![key(1, false, 7, 3), key(2, true, 7, 4), key(3, false, 6, 5)];
        assert_eq!(
            plan(&own(1), leading(8), &Nodes::new(keys.clone(), 9)).writes,
            [write(1, true, 8, 3, Some(LEASE + 1)), write(2, false, 7, 4, None)]
        );
        assert_eq!(
            plan(&own(1), following(8), &Nodes::new(keys, 9)).writes,
            [write(1, false, 8, 3, Some(LEASE + 1))],
            "a follower clears nothing"
        );
    }

    #[test]
    fn a_node_does_not_claim_to_lead_when_a_key_has_a_newer_term() {
        for newer in [key(2, true, 9, 4), key(2, false, 9, 4)] {
            let keys = vec![key(1, true, 8, 3), newer, key(3, true, 7, 5)];
            let plan = plan(&own(1), leading(8), &Nodes::new(keys, 9));
            assert_eq!(plan.writes, [write(1, false, 8, 3, Some(LEASE + 1))]);
            assert_eq!(plan.outranked_by, Some((name(2), 9)));
        }
        let keys = vec![key(1, true, 8, 3), key(2, true, 8, 4)];
        assert_eq!(
            plan(&own(1), leading(8), &Nodes::new(keys, 9)),
            EtcdUpdate::default()
        );
    }

    #[test]
    fn old_events_of_a_watch_change_nothing() {
        let mut nodes = Nodes::new(vec![key(1, false, 3, 5)], 9);
        nodes.wrote(vec![write(1, true, 4, 5, Some(LEASE + 1))], 12);
        nodes.observe(KeyEvent::Put(key(1, false, 3, 12)));
        nodes.observe(KeyEvent::Deleted {
            name: name(1),
            mod_revision: 11,
        });
        assert_eq!(nodes.get(&name(1)), Some(&key(1, true, 4, 12)));
        assert_eq!(nodes.revision(), 12);
        nodes.observe(KeyEvent::Deleted {
            name: name(1),
            mod_revision: 13,
        });
        assert_eq!(nodes.get(&name(1)), None);
    }

    /// A model of etcd, and three nodes whose views of it may be old.
    struct World {
        etcd: BTreeMap<Vec<u8>, Key>,
        revision: i64,
        /// By term: who was elected.
        elected: Vec<usize>,
        known_leaders: [KnownLeader; 3],
        views: [Nodes; 3],
        /// What a node has planned from a view, and is about to commit.
        pending: [Option<(Nodes, Vec<Write>)>; 3],
    }

    #[derive(Clone, Copy, Debug)]
    enum Step {
        /// Raft elects the node.
        Elect(usize),
        /// The node learns the leader of some term. That term may be over already, but is not older than the node's
        /// own.
        Learn(usize, usize),
        /// The node sees etcd as it is now.
        Look(usize),
        /// The node plans from what it has seen last.
        Plan(usize),
        /// What the node has planned reaches etcd.
        Commit(usize),
        /// The node's key expires.
        Expire(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let node = 0..3usize;
        prop_oneof![
            node.clone().prop_map(Step::Elect),
            (node.clone(), 0..4usize).prop_map(|(node, back)| Step::Learn(node, back)),
            node.clone().prop_map(Step::Look),
            node.clone().prop_map(Step::Plan),
            node.clone().prop_map(Step::Commit),
            node.prop_map(Step::Expire),
        ]
    }

    impl World {
        fn new() -> World {
            let (etcd, known_leaders, views) = Default::default();
            World {
                etcd,
                revision: 1,
                elected: vec![0],
                known_leaders,
                views,
                pending: Default::default(),
            }
        }

        fn take(&mut self, step: Step) {
            match step {
                Step::Elect(node) => self.elected.push(node),
                Step::Learn(node, back) => {
                    let term = (self.elected.len() - 1).saturating_sub(back);
                    if term as u64 >= self.known_leaders[node].term && term > 0 {
                        let leads = self.elected[term] == node;
                        self.known_leaders[node] = KnownLeader {
                            term: term as u64,
                            leads,
                        };
                    }
                }
                Step::Look(node) => {
                    self.views[node] = Nodes::new(self.etcd.values().cloned().collect(), self.revision)
                }
                Step::Plan(node) => {
                    let view = self.views[node].clone();
                    let writes = plan(&own(node), self.known_leaders[node], &view).writes;
                    self.pending[node] = Some((view, writes));
                }
                Step::Commit(node) => self.commit(node),
                Step::Expire(node) => {
                    if self.etcd.remove(&name(node)).is_some() {
                        self.revision += 1;
                    }
                }
            }
        }

        /// Commits a node's pending writes under the same condition that `Link::commit` gives to etcd.
        fn commit(&mut self, node: usize) {
            let Some((view, writes)) = self.pending[node].take() else {
                return;
            };
            let unchanged = self.etcd.values().all(|key| key.mod_revision <= view.revision());
            let at = |key: &Vec<u8>| self.etcd.get(key).map_or(0, |key| key.mod_revision);
            if !unchanged || writes.is_empty() || writes.iter().any(|write| at(&write.key) != write.seen) {
                return;
            }
            self.revision += 1;
            for Write {
                key, value, lease, ..
            } in writes.clone()
            {
                let lease = lease.unwrap_or_else(|| self.etcd[&key].lease);
                let value = value.into_bytes();
                let mod_revision = self.revision;
                self.etcd.insert(
                    key.clone(),
                    Key {
                        name: key,
                        value,
                        mod_revision,
                        lease,
                    },
                );
            }
            self.views[node].wrote(writes, self.revision);
        }

        fn claims(&self) -> Vec<(&Vec<u8>, u64)> {
            let claims = self
                .etcd
                .iter()
                .map(|(name, key)| (name, LeaderClaim::read(&key.value)));
            claims
                .filter(|(_, claim)| claim.is_leader)
                .map(|(name, claim)| (name, claim.term))
                .collect()
        }
    }

    proptest! {
        /// With late, stale and lost messages etcd never holds two claims. When the nodes know the last election and
        /// have read etcd, the one claim is that of the leader.
        #[test]
        fn there_is_never_a_second_claim(steps in prop::collection::vec(step(), 0..120)) {
            let mut world = World::new();
            for step in steps {
                world.take(step);
                prop_assert!(world.claims().len() <= 1, "{:?} after {step:?}", world.claims());
            }
            world.take(Step::Elect(1));
            for node in [0, 1, 2, 0, 1, 2] {
                for step in [Step::Learn(node, 0), Step::Look(node), Step::Plan(node), Step::Commit(node)] {
                    world.take(step);
                }
            }
            let term = world.elected.len() as u64 - 1;
            prop_assert_eq!(world.claims(), [(&name(1), term)]);
        }
    }
}
