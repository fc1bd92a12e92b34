//! Decides whether a node without data forms a new cluster, or waits to be added to an existing one.
//!
//! # The problem
//!
//! An empty data directory can mean a new installation, or a member whose disk was replaced. The flag `--bootstrap`
//! cannot tell them apart, because it tends to stay in a service's command line. If such a member formed a new cluster,
//! an empty file system would take the place of the real one.
//!
//! # The rules
//!
//! A node without data asks all nodes in `raft.peers` for their identity, again and again. It forms a cluster only if
//! all of these conditions hold (`next_step`):
//!
//! 1. Every node in `raft.peers` answers, and all are *blank*: they have no vote and no log entry.
//! 2. No member of an existing cluster has called this node as a fellow member, although the node has waited for
//!    `raft.bootstrap_wait`. Members call each other about once a second. This rule is needed because `raft.peers` may
//!    lack members that were added later, and an added node may list only itself.
//! 3. This node is the first in `raft.peers` that was started with `--bootstrap`.
//!
//! The node then stores a random cluster id, has every peer store the same id, and initializes Raft with all of them as
//! voters. If it crashes halfway, the next attempt finds and reuses that id.
//!
//! For example, with the nodes A, B and C, of which A has `--bootstrap`:
//!
//! ```text
//! A      B         C         result
//! blank  blank     blank     A forms a new cluster
//! blank  has data  has data  A waits; the leader adds it as a learner and sends it the state
//! blank  blank     down      A and B wait, although they are a majority: C may have the only data
//! ```
//!
//! # Invariant
//!
//! A cluster is formed only when all configured nodes answer and are blank. So `--bootstrap` can safely stay set.
//!
//! # The trade-off
//!
//! The first start needs every configured node, not just a majority. And rule 2 helps only while another member is
//! running, so a node with `--bootstrap` logs a warning if its `raft.peers` lists none of the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use minfs_raft::identity::{ClaimOutcome, ClusterId, Identity};
use minfs_raft::types::TypeConfig;
use openraft::RaftMetrics;
use openraft::async_runtime::Instant as _;

use super::{CHECK_INTERVAL, FoundPeer, Membership, node_of};
use crate::raft_node::settings::Peer;

/// A node that has waited this long for a cluster logs the reason. Nodes that start together find each other sooner,
/// and log nothing.
const LOG_AFTER: Duration = Duration::from_secs(3);

/// After this long without hearing from a leader, a node checks whether a majority of the voters has lost its data.
const LEADERLESS_AFTER: Duration = Duration::from_secs(5);

/// How often a follower calls the other members: several times within `raft.bootstrap_wait`.
const ASK_INTERVAL: Duration = Duration::from_millis(900);

/// What a node without data does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FormingStep {
    /// Form a cluster with this id from all configured nodes.
    Form(ClusterId),
    /// Keep waiting. The text explains what the node is waiting for, and what an operator can do.
    Wait(String),
}

impl Membership {
    /// Waits until this node has data, because a leader has added it or because it has formed a cluster. It forms a
    /// cluster only if `bootstrap` is set and `wait` has passed.
    pub(super) async fn join_or_form(&mut self, bootstrap: bool, wait: Duration) {
        let began = Instant::now();
        let mut unclaimed = self.identity.cluster().is_none();
        while !self.raft.is_initialized().await.unwrap_or(true) {
            let found = self.find_peers().await;
            // If a node without configured peers has been given a cluster id, it must come from the leader of an
            // existing cluster. That leader adds this node only afterwards, so this node must not form one meanwhile.
            if let Some(cluster) = self
                .identity
                .cluster()
                .filter(|_| unclaimed && self.configured.len() == 1)
            {
                self.identity.called_as_member_of(cluster);
            }
            match next_step(&self.identity, bootstrap, &self.configured, &found) {
                FormingStep::Form(_) if began.elapsed() < wait => {}
                FormingStep::Form(cluster) => {
                    unclaimed = false;
                    self.form(cluster, &found).await;
                }
                // The log has the reason already.
                FormingStep::Wait(_) if !self.outdated.is_empty() => {}
                FormingStep::Wait(why) if began.elapsed() >= LOG_AFTER.max(wait + 2 * CHECK_INTERVAL) => {
                    self.log_throttled(log::Level::Warn, format!("this node has no data: {why}"));
                }
                FormingStep::Wait(_) => {}
            }
            tokio::time::sleep(CHECK_INTERVAL / 2).await;
        }
    }

    async fn form(&mut self, cluster: ClusterId, found: &[FoundPeer]) {
        // Store the id on this node first, so that it reuses the same id after a crash halfway through.
        match self.identity.claim(cluster) {
            Ok(ClaimOutcome::Claimed | ClaimOutcome::AlreadyOurs) => {}
            Ok(ClaimOutcome::Refused(other)) => {
                return log::info!("this node belongs to cluster {other} since a moment ago");
            }
            Err(error) => return self.log_error(format!("cannot record the cluster id: {error}")),
        }
        let mut members = BTreeMap::from([(self.identity.incarnation(), node_of(&self.me))]);
        for peer in found {
            if !self.claim(peer, cluster).await {
                return;
            }
            members.insert(peer.incarnation, peer.node());
        }
        let names: Vec<_> = members.values().map(|node| node.name.as_str()).collect();
        log::info!("--bootstrap: forming cluster {cluster} of {}", names.join(", "));
        if let Err(error) = self.raft.initialize(members).await {
            self.log_error(format!("--bootstrap: {error}"));
        }
    }

    /// Warns if this node would form a second cluster after the loss of its disk, while the other members are off.
    pub(super) fn warn_of_lone_bootstrap(&mut self) {
        let membership = self.metrics().membership_config;
        let others = membership.nodes().filter(|(_, node)| node.name != self.me.id);
        let others: Vec<_> = others.map(|(_, node)| &node.name).collect();
        if !others.is_empty() && self.configured.iter().all(|peer| !others.contains(&&peer.id)) {
            let message = "raft.peers lists no other member. With --bootstrap this node would form a second cluster if it \
                lost its disk while the others are off: list all members in raft.peers";
            self.log_throttled(log::Level::Warn, message.to_owned());
        }
    }

    /// Regularly asks the other members whether this node was removed while it was down, and stops the node if so. If
    /// the node has not heard from a leader for a long time, also logs an error if so many voters have lost their data
    /// that no leader can be elected.
    pub(super) async fn report_lost_majority(
        &mut self,
        metrics: &RaftMetrics<TypeConfig>,
        cluster: ClusterId,
    ) {
        let heard = self
            .raft
            .with_raft_state(|state| state.vote_last_modified())
            .await;
        let silent = matches!(heard, Ok(Some(heard)) if heard.elapsed() >= LEADERLESS_AFTER);
        // Ask regularly even if there seems to be a leader. A removed node may get answers to its vote requests, which
        // look like contact with a leader.
        let due = self.asked.is_none_or(|at| at.elapsed() >= ASK_INTERVAL);
        if !silent && !due {
            return;
        }
        self.asked = Some(Instant::now());
        let found = self.find_peers().await;
        if self.stop_if_superseded(&found, cluster) {
            return;
        }
        if let Some(peer) = found.iter().find(|peer| peer.excludes_me) {
            log::info!(
                "{} says that this node was removed from the cluster",
                peer.peer.id
            );
            self.ports.removed.send_replace(true);
            return;
        }
        if let Some(lost) = lost_voters(metrics, &found).filter(|_| silent) {
            self.log_error(format!(
                "no leader can be elected: {} lost their data, and they are a majority of the voters. This node keeps \
                 its data, up to log entry {}, and changes nothing. If an old data directory of one of them still \
                 exists, start that node with it. If not, stop this node, and let `metaserver recover` make it a cluster of \
                 its own. With `reads: local` in its configuration this node serves reads of its data",
                lost.join(" and "),
                metrics.last_log_index.unwrap_or_default(),
            ));
        }
    }
}

/// Decides whether a node without data forms a cluster or waits. `found` contains the peers that answered.
pub(super) fn next_step(
    me: &Identity,
    bootstrap: bool,
    configured: &[Peer],
    found: &[FoundPeer],
) -> FormingStep {
    let answer = |peer: &Peer| found.iter().find(|found| found.peer.id == peer.id);
    if let Some(peer) = found.iter().find(|peer| !peer.blank) {
        let cluster = peer
            .cluster
            .map(|cluster| cluster.to_string())
            .unwrap_or_default();
        let own = configured.iter().find(|peer| peer.id == me.name());
        return FormingStep::Wait(format!(
            "{} has data of cluster {cluster}. If this node was a member, the leader of that cluster refills it. If it is \
             new, add it: `minfs --server {} node add {}`",
            peer.peer.id,
            peer.peer.grpc_addr,
            own.map_or("ADDRESS", |own| &own.grpc_addr)
        ));
    }
    if let Some(cluster) = me.member_of() {
        return FormingStep::Wait(format!(
            "it is a member of cluster {cluster}, whose leader refills it. If that cluster is gone for good, start this node again"
        ));
    }
    let others = configured.iter().filter(|peer| peer.id != me.name());
    let missing: Vec<_> = others
        .filter(|peer| answer(peer).is_none())
        .map(|peer| format!("{} ({})", peer.id, peer.raft_addr))
        .collect();
    if !missing.is_empty() {
        return FormingStep::Wait(format!(
            "waiting for {}. A new cluster is formed only when all nodes in raft.peers answer and none has data. Start the \
             missing nodes. Remove a node from raft.peers, on all nodes, only if you do not need its data",
            missing.join(", ")
        ));
    }
    // A node may have stopped while it formed a cluster. Then some nodes have its cluster id already.
    let claimed = found.iter().filter_map(|peer| peer.cluster).chain(me.cluster());
    let mut clusters: BTreeSet<_> = claimed.collect();
    let cluster = clusters.pop_first().unwrap_or_else(ClusterId::random);
    if let Some(other) = clusters.first() {
        return FormingStep::Wait(format!(
            "some nodes belong to cluster {cluster} and some to cluster {other}, and none has data: delete the data \
             directories of all nodes, and start them again"
        ));
    }
    // If several nodes have --bootstrap, the first in the configuration forms the cluster.
    let has_bootstrap = |peer: &&Peer| {
        if peer.id == me.name() {
            bootstrap
        } else {
            answer(peer).is_some_and(|found| found.bootstrap)
        }
    };
    match configured.iter().find(has_bootstrap) {
        Some(peer) if peer.id == me.name() => FormingStep::Form(cluster),
        Some(peer) => FormingStep::Wait(format!("waiting for {} to form the cluster", peer.id)),
        None => FormingStep::Wait(
            "all nodes in raft.peers answer, and none has data. Add this node to a cluster with `minfs node add`, or start \
             one of them with --bootstrap to form a new cluster"
                .to_owned(),
        ),
    }
}

/// Returns the names of the voters that have lost their data (they answer with a new incarnation), but only if the
/// remaining voters are not a majority.
pub(super) fn lost_voters(metrics: &RaftMetrics<TypeConfig>, found: &[FoundPeer]) -> Option<Vec<String>> {
    let membership = metrics.membership_config.membership();
    membership.get_joint_config().iter().find_map(|voters| {
        let named = voters
            .iter()
            .filter_map(|id| Some((*id, &membership.get_node(id)?.name)));
        let lost: Vec<_> = named
            .filter(|(id, name)| {
                let mut answers = found.iter().filter(|peer| peer.peer.id == **name);
                answers.any(|peer| peer.incarnation != *id)
            })
            .map(|(_, name)| name.clone())
            .collect();
        let left = voters.len() - lost.len();
        (left * 2 <= voters.len()).then_some(lost)
    })
}
