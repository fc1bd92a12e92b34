//! Manages which MetaServers are members of the cluster. Every node runs `Membership::run` as a task, so begin reading
//! there. `forming` starts a new cluster, `requests` handles the requests of operators, and `changes` chooses the next
//! change.
//!
//! The membership in the Raft log is authoritative. The setting `raft.peers` defines the members only when the cluster
//! is formed, and afterwards just helps a node to find the others. An operator's decision is stored as one change to a
//! member's record. Whichever node is the leader then carries it out, step by step.
//!
//! A node's Raft id is the *incarnation* of its data directory. So a node that lost its disk comes back with its old
//! name, but a new id. It is not a voter: messages for the old id do not reach it, and it does not count towards a
//! majority. The leader regularly asks every member for its id, and adds a new id as a learner. When the learner has
//! caught up, it replaces the voter with the same name.
//!
//! Invariants: a learner becomes a voter only if its disk has every entry that was committed at the leader's previous
//! check. A change begins only after the previous change is committed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix::Recipient;
use futures::future::join_all;
use minfs_raft::clock::Clock;
use minfs_raft::identity::{ClusterId, Identity};
use minfs_raft::server::Raft;
use minfs_raft::types::{Batch, Leaving, Node, NodeId, TypeConfig};
use minfs_state::domain::blocks::epoch::skip_for_move;
use minfs_state::domain::command::{Command, UpkeepOp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::{BASE_FORMAT, FORMAT, encode_batch};
use minfs_state::storage::StateReader;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout_at;

use self::changes::{MembershipProgress, MembershipStep, next_change, raise_format, raise_to_base};
use self::requests::MembershipRequest;
use super::consensus::{WriteError, hand_over, write_error};
use super::format::describe_outdated;
use super::messages::{OutdatedPeers, PeerSpace, PeerSpaceReports};
use super::peers::GrpcPeers;
use crate::raft_node::settings::Peer;
use crate::store::ClusterFormat;

mod changes;
mod forming;
pub mod requests;
#[cfg(test)]
mod tests;

/// How often the leader checks the membership.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a peer may take to answer.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// The minimum time between two identical log messages.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// How long a leader that is being removed from the cluster may take to transfer its leadership.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(3);

/// How long a removed node continues to serve before it stops, so that its clients can learn the addresses of the other
/// members.
const SERVES_ON: Duration = Duration::from_secs(6);

/// A known peer, and the identity of the node that answered at its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundPeer {
    /// The node's name and addresses, according to its own configuration.
    pub peer: Peer,
    /// The node's Raft id.
    pub incarnation: NodeId,
    /// The cluster that the node belongs to, if any.
    pub cluster: Option<ClusterId>,
    /// The newest format of commands and records that the node can read.
    pub format: u32,
    /// Whether the node was started with `--bootstrap`.
    pub bootstrap: bool,
    /// Whether the node has no data: it has never voted, and its log is empty.
    pub blank: bool,
    /// Whether the peer knows a newer membership of this cluster, from which the local node has been removed.
    pub excludes_me: bool,
    /// Whether the node is short of disk space.
    pub space: PeerSpace,
    /// Why the node would not meet a requirement for encryption at rest, if it would not.
    pub lacks_encryption: Option<String>,
}

impl FoundPeer {
    fn node(&self) -> Node {
        node_of(&self.peer)
    }
}

fn node_of(peer: &Peer) -> Node {
    Node {
        name: peer.id.clone(),
        raft_addr: peer.raft_addr.clone(),
        grpc_addr: peer.grpc_addr.clone(),
        leaving: Leaving::No,
    }
}

/// The channels and handles that connect the membership task to the rest of the node.
pub struct MembershipPorts {
    /// The actor that is told the disk space of the peers while this node leads.
    pub space: Recipient<PeerSpaceReports>,
    /// The actor that is told which peers have a release that is too old.
    pub outdated: Recipient<OutdatedPeers>,
    /// The operators' requests to add, remove or replace members.
    pub requests: mpsc::Receiver<MembershipRequest>,
    /// Becomes true when this node was removed from the cluster and must stop.
    pub removed: watch::Sender<bool>,
    /// The format of the state.
    pub format: ClusterFormat,
    /// The state, which says whether encryption is required.
    pub state: StateReader,
    /// The cluster's time, for the commands of this task.
    pub clock: Clock,
    /// Whether the members are the disks of one `minfs server`.
    pub is_standalone: bool,
    /// Why this node would not meet a requirement for encryption at rest. See [`FoundPeer::lacks_encryption`].
    pub lacks_encryption: Option<String>,
}

/// Forms the cluster, and keeps its membership while this node leads.
pub struct Membership {
    raft: Raft,
    identity: Identity,
    peers: GrpcPeers,
    ports: MembershipPorts,
    /// This node.
    me: Peer,
    /// The nodes that are listed in `raft.peers`.
    configured: Vec<Peer>,
    progress: MembershipProgress,
    /// The peers whose release was too old when they were last asked.
    outdated: Vec<String>,
    /// When this node, as a follower, last asked the other members whether it is still a member.
    asked: Option<Instant>,
    /// When this node saw that it was removed.
    removed_since: Option<Instant>,
    /// When each repeated message was logged last.
    logged: BTreeMap<String, Instant>,
}

/// Completes when this node is the leader, and never if `was_leader` says that it led at the last check. A new leader
/// checks the membership at once, because requests may wait for it to raise the format. Also, recording its move to a
/// new address skips block numbers that its first allocations would otherwise use.
async fn until_elected(raft: &Raft, was_leader: bool) {
    let changes = raft.wait(None);
    if was_leader || changes.state(ServerState::Leader, "election").await.is_err() {
        std::future::pending().await
    }
}

impl Membership {
    /// Creates the membership task for the node `me`. `configured` lists the nodes that would form a new cluster,
    /// including `me`.
    pub fn new(
        raft: Raft,
        identity: Identity,
        peers: GrpcPeers,
        ports: MembershipPorts,
        me: Peer,
        configured: Vec<Peer>,
    ) -> Self {
        Membership {
            raft,
            identity,
            peers,
            ports,
            me,
            configured,
            progress: MembershipProgress::default(),
            outdated: Vec::new(),
            asked: None,
            removed_since: None,
            logged: BTreeMap::new(),
        }
    }

    /// Waits until this node belongs to a cluster. With `bootstrap` it may form one after `wait`. Then checks the
    /// membership whenever this node leads, until Raft stops.
    pub async fn run(mut self, bootstrap: bool, wait: Duration) {
        self.join_or_form(bootstrap, wait).await;
        while self.raft.metrics().borrow_watched().running_state.is_ok() {
            let was_leader = self.raft.metrics().borrow_watched().state == ServerState::Leader;
            self.check().await;
            if bootstrap {
                self.warn_of_lone_bootstrap();
            }
            let next_check = tokio::time::Instant::now() + CHECK_INTERVAL;
            let request = tokio::select! {
                request = timeout_at(next_check, self.ports.requests.recv()) => request,
                () = until_elected(&self.raft, was_leader) => continue,
            };
            match request {
                Ok(Some(request)) => self.answer(request).await,
                // The gateway has stopped.
                Ok(None) => tokio::time::sleep_until(next_check).await,
                Err(_) => {}
            }
        }
    }

    fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    fn log_error(&mut self, message: String) {
        self.log_throttled(log::Level::Error, message);
    }

    /// Logs the same message once in [`LOG_INTERVAL`] at most.
    fn log_throttled(&mut self, level: log::Level, message: String) {
        let now = Instant::now();
        let last = self.logged.get(&message);
        if last.is_none_or(|last| now.duration_since(*last) >= LOG_INTERVAL) {
            log::log!(level, "{message}");
            self.logged
                .retain(|_, last| now.duration_since(*last) < LOG_INTERVAL);
            self.logged.insert(message, now);
        }
    }

    /// The other nodes that this one knows: the members, and the nodes in `raft.peers`.
    fn known_peers(&self) -> Vec<Peer> {
        let metrics = self.metrics();
        let members = metrics.membership_config.nodes().map(|(_, node)| Peer {
            id: node.name.clone(),
            raft_addr: node.raft_addr.clone(),
            grpc_addr: node.grpc_addr.clone(),
        });
        let mut known: Vec<Peer> = Vec::new();
        for peer in members.chain(self.configured.iter().cloned()) {
            if peer.id != self.me.id && known.iter().all(|other| other.id != peer.id) {
                known.push(peer);
            }
        }
        known
    }

    /// Asks every other known node for its identity. Returns those that answered, except the ones whose
    /// release is too old. These are reported instead.
    async fn find_peers(&mut self) -> Vec<FoundPeer> {
        let known = self.known_peers();
        let membership = self.metrics().membership_config;
        let is_member = |name: &str| membership.nodes().any(|(_, node)| node.name == name);
        let answers = known
            .iter()
            .map(|peer| self.peers.identify(&peer.id, is_member(&peer.id), PEER_TIMEOUT));
        let answers = join_all(answers).await;
        // `raft.peers` may still name nodes that were removed.
        let matters = |name: &str| membership.nodes().next().is_none() || is_member(name);
        let mut found = Vec::new();
        let mut outdated = Vec::new();
        for (peer, answer) in known.into_iter().zip(answers) {
            let Ok(answer) = answer else { continue };
            if answer.name != peer.id {
                self.peers.answered_by_another(&peer.id);
                if matters(&peer.id) {
                    self.log_throttled(
                        log::Level::Warn,
                        format!(
                            "{} is expected at {}, but {} answers there",
                            peer.id, peer.raft_addr, answer.name
                        ),
                    );
                }
                continue;
            }
            if answer.format < BASE_FORMAT {
                if matters(&peer.id) {
                    outdated.push(peer.id);
                }
                continue;
            }
            match self.found(answer) {
                Ok(peer) => found.push(peer),
                Err(why) => self.log_error(why),
            }
        }
        self.report_outdated(outdated);
        found
    }

    /// Tells the log and the Raft node which peers have a release that is too old.
    fn report_outdated(&mut self, names: Vec<String>) {
        if !names.is_empty() {
            let format = *self.ports.format.borrow();
            self.log_error(describe_outdated(&names, format));
        }
        if names != self.outdated {
            // `do_send` ignores the mailbox's bound, because this message is rare and must not be lost.
            self.ports.outdated.do_send(OutdatedPeers(names.clone()));
            self.outdated = names;
        }
    }

    /// Converts a node's answer to `Identify` into a `FoundPeer`.
    fn found(&self, answer: minfs_proto::raft::IdentifyResponse) -> Result<FoundPeer, String> {
        let cluster = match answer.cluster_id.as_str() {
            "" => None,
            text => Some(
                text.parse()
                    .map_err(|_| format!("{} sent an invalid cluster id: {text:?}", answer.name))?,
            ),
        };
        let metrics = self.raft.metrics().borrow_watched().clone();
        let ours = metrics
            .committed_membership_config
            .log_id()
            .map_or(0, |id| id.index);
        Ok(FoundPeer {
            peer: Peer {
                id: answer.name,
                raft_addr: answer.raft_addr,
                grpc_addr: answer.grpc_addr,
            },
            incarnation: answer.incarnation,
            cluster,
            format: answer.format,
            bootstrap: answer.bootstrap,
            blank: answer.blank,
            lacks_encryption: Some(answer.lacks_encryption).filter(|why| !why.is_empty()),
            // Only a node that has seen itself as a member can have been removed. A new learner has no membership yet,
            // and its peers may not know about it.
            excludes_me: metrics
                .committed_membership_config
                .membership()
                .get_node(&metrics.id)
                .is_some()
                && cluster.is_some()
                && cluster == self.identity.cluster()
                && answer.membership_index > ours
                && !answer.members.contains(&self.identity.incarnation()),
            space: PeerSpace {
                shortage: Some(answer.low_on_space).filter(|shortage| !shortage.is_empty()),
                takes_deletes: answer.takes_deletes,
            },
        })
    }

    /// Fails if the cluster requires encryption at rest, and the joining node does not provide it.
    fn check_encryption(&self, new: &FoundPeer) -> Result<(), String> {
        let counters = self
            .ports
            .state
            .read(|view| view.counters())
            .map_err(|error| error.to_string())?;
        match new
            .lacks_encryption
            .as_ref()
            .filter(|_| counters.encryption_required)
        {
            Some(why) => Err(format!(
                "this cluster requires encryption at rest, so {} cannot join: {why}",
                new.peer.id
            )),
            None => Ok(()),
        }
    }

    /// *Claims* a peer: tells it to record `cluster` as its cluster id. Returns whether the peer belongs to that
    /// cluster afterwards.
    async fn claim(&mut self, found: &FoundPeer, cluster: ClusterId) -> bool {
        if let Some(other) = found.cluster.filter(|other| *other != cluster) {
            self.log_error(format!(
                "{} belongs to cluster {other}, this node to cluster {cluster}: they cannot form one cluster. Decide whose \
                 data you need. To make the other node join, delete its data directory",
                found.peer.id
            ));
            return false;
        }
        if found.cluster == Some(cluster) {
            return true;
        }
        let claimed = self
            .peers
            .claim(&found.peer.id, found.incarnation, cluster, PEER_TIMEOUT)
            .await;
        match claimed {
            Ok(now) => now == cluster.to_string(),
            Err(error) => {
                log::debug!("{} was not claimed: {}", found.peer.id, error.0);
                false
            }
        }
    }

    /// Raises an old format, checks the membership, and makes one change to it at most.
    async fn check(&mut self) {
        let metrics = self.metrics();
        let Some(cluster) = self.identity.cluster() else {
            return;
        };
        if metrics.state != ServerState::Leader {
            self.progress = MembershipProgress::default();
            self.announce_move(&metrics).await;
            self.stop_if_removed(&metrics);
            return self.report_lost_majority(&metrics, cluster).await;
        }
        let found = self.find_peers().await;
        if self.stop_if_superseded(&found, cluster) {
            return;
        }
        let spaces = found.iter().map(|peer| (peer.incarnation, peer.space.clone()));
        // `do_send` ignores the mailbox's bound: the message is rare, and important when the leader is overloaded.
        self.ports.space.do_send(PeerSpaceReports(spaces.collect()));
        // This comes before any other change, because requests wait for it, and other changes may write commands.
        if *self.ports.format.borrow() < BASE_FORMAT {
            self.raise_old_format(&metrics, &found).await;
        }
        let format = *self.ports.format.borrow();
        if format < BASE_FORMAT {
            return;
        }
        if metrics.membership_config != metrics.committed_membership_config {
            return; // The last change is not committed yet.
        }
        let members = self.members(&metrics, found, cluster).await;
        let change = next_change(&metrics, &members, &mut self.progress);
        if let Some(change) =
            change.or_else(|| raise_format(&metrics, &members, format, self.ports.is_standalone))
        {
            self.log_and_make(change).await;
        }
    }

    async fn log_and_make(&mut self, change: MembershipStep) {
        self.log_throttled(log::Level::Info, change.to_string());
        if let Err(error) = self.make(change).await {
            log::warn!("the membership was not changed; the next check tries again: {error:?}");
        }
    }

    /// Raises a state below [`BASE_FORMAT`], unless something prevents it. The log then says what.
    async fn raise_old_format(&mut self, metrics: &RaftMetrics<TypeConfig>, found: &[FoundPeer]) {
        if !self.outdated.is_empty() {
            return;
        }
        let mut nodes = found.to_vec();
        nodes.push(self.found_self());
        match raise_to_base(metrics, &nodes, self.ports.is_standalone) {
            Some(raise) => self.log_and_make(raise).await,
            None => {
                let why = "requests wait until the state's format is raised, which needs answers from a majority of \
                    the MetaServers: start the missing ones";
                self.log_throttled(log::Level::Warn, why.to_owned());
            }
        }
    }

    /// Returns the members among `found`, plus this node. A member that came back with an empty disk is given the
    /// cluster id here.
    async fn members(
        &mut self,
        metrics: &RaftMetrics<TypeConfig>,
        found: Vec<FoundPeer>,
        cluster: ClusterId,
    ) -> Vec<FoundPeer> {
        let membership = metrics.membership_config.membership();
        let is_member = |name: &str| membership.nodes().any(|(_, node)| node.name == name);
        let mut members = Vec::new();
        for peer in found {
            let known = membership.get_node(&peer.incarnation).is_some();
            if !known
                && is_member(&peer.peer.id)
                && let Err(why) = self.check_encryption(&peer)
            {
                self.log_error(why);
                continue;
            }
            let other = peer.cluster.is_some_and(|other| other != cluster);
            // For a node of another cluster, `claim` only logs why that node cannot join.
            let claimed = (other || is_member(&peer.peer.id)) && self.claim(&peer, cluster).await;
            if known || claimed {
                members.push(peer);
            }
        }
        members.push(self.found_self());
        members
    }

    /// Describes this node as its peers find it.
    fn found_self(&self) -> FoundPeer {
        FoundPeer {
            peer: self.me.clone(),
            incarnation: self.identity.incarnation(),
            cluster: self.identity.cluster(),
            format: FORMAT,
            bootstrap: false,
            blank: false,
            excludes_me: false,
            lacks_encryption: self.ports.lacks_encryption.clone(),
            space: PeerSpace::default(),
        }
    }

    /// Tells the other members where this node is, until the membership has its present address.
    async fn announce_move(&self, metrics: &RaftMetrics<TypeConfig>) {
        let membership = metrics.membership_config.membership();
        let recorded = membership.get_node(&metrics.id);
        if recorded.is_none_or(|node| node.raft_addr == self.me.raft_addr) {
            return;
        }
        let others = membership.nodes().filter(|(id, _)| **id != metrics.id);
        let announced = others.map(|(id, node)| {
            self.peers
                .announce(&node.name, *id, &self.me.raft_addr, PEER_TIMEOUT)
        });
        for answer in join_all(announced).await {
            if let Err(error) = answer {
                log::debug!("a peer does not know of this node's new address yet: {}", error.0);
            }
        }
    }

    /// Tells this node to stop once it has known for [`SERVES_ON`] that an operator has removed it from the cluster.
    fn stop_if_removed(&mut self, metrics: &RaftMetrics<TypeConfig>) {
        let membership = metrics.committed_membership_config.membership();
        let votes = membership.voter_ids().any(|id| id == metrics.id);
        let me = membership.get_node(&metrics.id);
        if votes || me.is_none_or(|node| node.leaving == Leaving::No) {
            return;
        }
        if self.removed_since.is_none() {
            log::info!("this node does not vote any more: it was removed from the cluster");
        }
        if self.removed_since.get_or_insert_with(Instant::now).elapsed() >= SERVES_ON {
            self.ports.removed.send_replace(true);
        }
    }

    /// Stops this node, and returns true, if a peer belongs to a later epoch. That means that an operator has recovered
    /// the cluster without this node.
    fn stop_if_superseded(&mut self, found: &[FoundPeer], cluster: ClusterId) -> bool {
        let later = |peer: &&FoundPeer| peer.cluster.is_some_and(|other| other.is_later_epoch_of(cluster));
        let Some(peer) = found.iter().find(later) else {
            return false;
        };
        log::error!(
            "the cluster was recovered without this node: {} belongs to a later epoch. The data of this node are not used \
             any more",
            peer.peer.id
        );
        self.ports.removed.send_replace(true);
        true
    }

    async fn make(&self, change: MembershipStep) -> Result<(), WriteError> {
        let changed = match change {
            MembershipStep::AddLearner(id, node) => self.raft.add_learner(id, node, false).await,
            // Keep a removed voter as a learner (`true`), so that it still receives this change.
            MembershipStep::Promote { voters, .. }
            | MembershipStep::Demote { voters, .. }
            | MembershipStep::FinishJoint(voters) => self.raft.change_membership(voters, true).await,
            MembershipStep::RemoveLearners(ids) => {
                let change = ChangeMembers::RemoveNodes(ids);
                self.raft.change_membership(change, true).await
            }
            MembershipStep::SetNodes(nodes) => {
                let recorded = self.metrics().membership_config;
                let moves = |(id, node): (&NodeId, &Node)| {
                    recorded
                        .membership()
                        .get_node(id)
                        .is_some_and(|old| old.raft_addr != node.raft_addr)
                };
                if nodes.iter().any(moves) {
                    let skip = UpkeepOp::SkipBlocks {
                        skip: skip_for_move(rand::random()),
                    };
                    let skip = Batch(encode_batch([&Command::upkeep(self.ports.clock.unix_ms(), skip)]));
                    self.raft.client_write(skip).await.map_err(write_error)?;
                }
                let change = ChangeMembers::SetNodes(nodes);
                self.raft.change_membership(change, true).await
            }
            MembershipStep::RaiseFormat { format, .. } => {
                let raise = Command::upkeep(self.ports.clock.unix_ms(), UpkeepOp::RaiseFormat { format });
                self.raft.client_write(Batch(encode_batch([&raise]))).await
            }
            MembershipStep::HandOver { leaving } => {
                hand_over(self.raft.clone(), HAND_OVER_WITHIN, leaving).await;
                return Ok(());
            }
        };
        changed.map(drop).map_err(write_error)
    }
}
