//! Handles the requests of operators to add, remove or replace a member, and to check whether members can be stopped.
//!
//! The leader checks each request first, and a refusal explains the obstacle. An accepted request is recorded in the
//! Raft log, so that later leaders know about it, and `changes` then carries it out. Repeating a request changes
//! nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use minfs_proto::transport::address::HostPort;
use minfs_raft::identity::ClusterId;
use minfs_raft::types::{Leaving, Node, NodeId, TypeConfig};
use minfs_state::domain::command::Refusal;
use minfs_state::domain::formats::BASE_FORMAT;
use openraft::{RaftMetrics, ServerState};
use tokio::sync::oneshot;

use super::changes::{MembershipStep, has_majority};
use super::{FoundPeer, Membership};
use crate::raft_node::consensus::WriteError;
use crate::raft_node::format::describe_outdated;
use crate::raft_node::messages::ProposeError;
use crate::raft_node::settings::Peer;

/// How long the lookup of a new node's host name may take. A lookup takes 5 s while the first name server is down.
const DNS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a new node may take to answer.
const NEW_NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// An operator's request about the members of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberRequest {
    /// Adds the node that listens at this Raft address.
    Add(String),
    /// Removes the member of this name.
    Remove(String),
    /// Adds a node, and removes a member as soon as the new node votes.
    Replace {
        /// The member's name.
        member: String,
        /// The Raft address of the new node.
        with: String,
    },
    /// Checks that a majority remains if the named members are stopped. Changes nothing.
    CheckStop(Vec<String>),
    /// Checks that all members encrypt their data at rest. Changes nothing.
    CheckEncryption,
}

/// An operator's request to the leader's membership task. A request for a change is answered when the change is
/// committed.
#[derive(Debug)]
pub struct MembershipRequest {
    /// What the operator wants.
    pub request: MemberRequest,
    /// The channel on which the result is sent.
    pub answer: oneshot::Sender<Result<(), ProposeError>>,
}

impl Membership {
    pub(super) async fn answer(&mut self, request: MembershipRequest) {
        let MembershipRequest { request, answer } = request;
        let result = self.decide(request).await;
        // Sending fails only if the operator has stopped waiting.
        let _ = answer.send(result);
    }

    async fn decide(&mut self, request: MemberRequest) -> Result<(), ProposeError> {
        let metrics = self.metrics();
        let cluster = self.identity.cluster();
        let (ServerState::Leader, Some(cluster)) = (metrics.state, cluster) else {
            return Err(ProposeError::NotLeader(None));
        };
        let is_joint = metrics.membership_config.membership().get_joint_config().len() > 1;
        if is_joint || metrics.membership_config != metrics.committed_membership_config {
            let why = "another change of the members is under way: try again";
            return Err(ProposeError::Unavailable(why.to_owned()));
        }
        let change = match request {
            MemberRequest::Remove(name) => {
                let found = self.find_peers().await;
                let found = self.members(&metrics, found, cluster).await;
                removal(&metrics, &found, &name).map_err(ProposeError::Refused)?
            }
            MemberRequest::CheckStop(names) => {
                let found = self.find_peers().await;
                let found = self.members(&metrics, found, cluster).await;
                check_stop(&metrics, &found, &names).map_err(ProposeError::Refused)?;
                None
            }
            MemberRequest::CheckEncryption => {
                let found = self.find_peers().await;
                let found = self.members(&metrics, found, cluster).await;
                check_all_encrypt(&metrics, &found).map_err(ProposeError::Refused)?;
                None
            }
            MemberRequest::Add(address) => self.addition(&metrics, cluster, &address).await?,
            MemberRequest::Replace { member, with } => {
                let former = member_named(&metrics, &member).map_err(ProposeError::Refused)?;
                let addition = self.addition(&metrics, cluster, &with).await?;
                let name = self.introduced(&with).await?.peer.id;
                if name == member {
                    let why =
                        format!("{member} cannot take its own place: name the address of another MetaServer");
                    return Err(ProposeError::Refused(Refusal::about_servers(why)));
                }
                // Add the new node before marking the old member as replaced. If this leader stops in between, the
                // operator can repeat the request.
                self.commit(addition).await?;
                let former = former.into_iter().map(|(id, node)| {
                    let leaving = Leaving::ReplacedBy(name.clone());
                    (id, Node { leaving, ..node })
                });
                Some(MembershipStep::SetNodes(former.collect()))
            }
        };
        self.commit(change).await
    }

    async fn commit(&self, change: Option<MembershipStep>) -> Result<(), ProposeError> {
        let Some(change) = change else { return Ok(()) };
        log::info!("an operator decides: {change}");
        self.make(change).await.map_err(|error| match error {
            WriteError::NotLeader => ProposeError::NotLeader(None),
            WriteError::Unknown(why) => ProposeError::Unknown(why),
        })
    }

    /// Asks the MetaServer at `address` for its identity. Fails if no MetaServer answers there.
    async fn introduced(&self, address: &str) -> Result<FoundPeer, ProposeError> {
        let refuse = |why| ProposeError::Refused(Refusal::about_servers(why));
        self.peers.await_dns(address, DNS_TIMEOUT).await;
        let answer = self.peers.identify_at(address, NEW_NODE_TIMEOUT).await;
        let answer = answer.map_err(|error| {
            refuse(format!(
                "no MetaServer answers at {address}, start it first: {}",
                error.0
            ))
        })?;
        if answer.format < BASE_FORMAT {
            return Err(refuse(describe_outdated(&[answer.name], BASE_FORMAT)));
        }
        self.found(answer).map_err(refuse)
    }

    /// Checks that the node at `address` may join, and returns the change that adds it as a learner. Returns `None` if
    /// the node is already a member.
    async fn addition(
        &mut self,
        metrics: &RaftMetrics<TypeConfig>,
        cluster: ClusterId,
        address: &str,
    ) -> Result<Option<MembershipStep>, ProposeError> {
        let new = self.introduced(address).await?;
        if let Some(node) = metrics.membership_config.membership().get_node(&new.incarnation)
            && node.leaving == Leaving::No
        {
            return Ok(None);
        }
        let format = *self.ports.format.borrow();
        check_addition(metrics, cluster, format, &new).map_err(ProposeError::Refused)?;
        self.check_encryption(&new)
            .map_err(|why| ProposeError::Refused(Refusal::about_servers(why)))?;
        self.peers.announced(&new.peer.id, &new.peer.raft_addr);
        if !self.claim(&new, cluster).await {
            return Err(ProposeError::Unavailable(format!(
                "{} did not answer in time",
                new.peer.id
            )));
        }
        Ok(Some(MembershipStep::AddLearner(new.incarnation, new.node())))
    }
}

/// The records of the member of this name.
fn member_named(metrics: &RaftMetrics<TypeConfig>, name: &str) -> Result<BTreeMap<NodeId, Node>, Refusal> {
    let nodes = metrics.membership_config.nodes();
    let nodes: BTreeMap<_, _> = nodes.map(|(id, node)| (*id, node.clone())).collect();
    let mut names: Vec<_> = nodes.values().map(|node| node.name.clone()).collect();
    names.sort();
    names.dedup();
    let named: BTreeMap<_, _> = nodes.into_iter().filter(|(_, node)| node.name == name).collect();
    if named.is_empty() {
        return Err(Refusal::not_found(format!(
            "no MetaServer {name} in this cluster; its members are {}",
            names.join(", ")
        )));
    }
    Ok(named)
}

/// Refuses a node that cannot become a member.
pub(super) fn check_addition(
    metrics: &RaftMetrics<TypeConfig>,
    cluster: ClusterId,
    format: u32,
    new: &FoundPeer,
) -> Result<(), Refusal> {
    let refuse = |why: String| Err(Refusal::about_servers(why));
    let Peer {
        id: name,
        raft_addr,
        grpc_addr,
    } = &new.peer;
    if let Some(other) = new.cluster.filter(|other| *other != cluster) {
        return refuse(format!(
            "{name} belongs to cluster {other}, these MetaServers to cluster {cluster}. If nobody needs its data, stop it, \
             delete its data directory, start it without --bootstrap, and add it then"
        ));
    }
    if new.format < format {
        return refuse(format!(
            "{name} has a release that cannot read the state of this cluster, which has format {format}: install the one of \
             the other MetaServers"
        ));
    }
    if !new.blank {
        return refuse(format!(
            "{name} has data of an earlier time in this cluster: stop it, delete its data directory, start it, and add it then"
        ));
    }
    let is_local = |address: &str| HostPort::split(address).is_some_and(|address| address.is_loopback());
    for (_, node) in metrics.membership_config.nodes() {
        let Node { name: other, .. } = node;
        if other == name {
            return refuse(format!(
                "{name} is the name of a member. A member that lost its disk is refilled without this command: start it at its \
                 address {}. Give a new node a name of its own (--node-id)",
                node.raft_addr
            ));
        }
        if [&node.raft_addr, &node.grpc_addr]
            .iter()
            .any(|known| [raft_addr, grpc_addr].contains(known))
        {
            return refuse(format!(
                "{name} and {other} have the same address, {raft_addr} or {grpc_addr}: correct raft.peers in the \
                 configuration of {name}"
            ));
        }
        if is_local(raft_addr) != is_local(&node.raft_addr) {
            return refuse(format!(
                "{name} is at {raft_addr} by its own configuration, {other} at {}: they cannot reach each other",
                node.raft_addr
            ));
        }
    }
    Ok(())
}

/// Fails unless every member has answered, and encrypts its data at rest.
fn check_all_encrypt(metrics: &RaftMetrics<TypeConfig>, found: &[FoundPeer]) -> Result<(), Refusal> {
    let flaws = metrics.membership_config.nodes().filter_map(|(id, node)| {
        let why = match found.iter().find(|peer| peer.incarnation == *id) {
            None => "it does not answer, so nobody knows whether it is encrypted",
            Some(peer) => peer.lacks_encryption.as_deref()?,
        };
        Some(format!("MetaServer {}: {why}", node.name))
    });
    match Vec::from_iter(flaws).join(". ") {
        flaws if flaws.is_empty() => Ok(()),
        flaws => Err(Refusal::about_servers(flaws)),
    }
}

/// Fails if stopping the members in `names` would leave no majority. `found` contains the members that currently
/// answer.
pub(super) fn check_stop(
    metrics: &RaftMetrics<TypeConfig>,
    found: &[FoundPeer],
    names: &[impl AsRef<str>],
) -> Result<(), Refusal> {
    let mut records = BTreeMap::new();
    for name in names {
        records.append(&mut member_named(metrics, name.as_ref())?);
    }
    let voters: BTreeSet<_> = metrics.membership_config.voter_ids().collect();
    let (stopped, others): (Vec<_>, Vec<_>) = voters.iter().partition(|id| records.contains_key(id));
    let answers = |id: &&NodeId| found.iter().any(|peer| peer.incarnation == **id);
    let left = others.into_iter().filter(answers).count();
    if stopped.is_empty() || left * 2 > voters.len() {
        Ok(())
    } else {
        Err(Refusal::about_servers(format!(
            "{left} of {} MetaServers would be left, which is no majority: nothing could be read or written",
            voters.len()
        )))
    }
}

/// Returns the change that marks a member as leaving, or `None` if it is already leaving. `found` contains the members
/// that currently answer.
///
/// # Errors
/// Fails if there is no such member, or if no majority of the remaining voters answers.
pub(super) fn removal(
    metrics: &RaftMetrics<TypeConfig>,
    found: &[FoundPeer],
    name: &str,
) -> Result<Option<MembershipStep>, Refusal> {
    let membership = metrics.membership_config.membership();
    let mut records = member_named(metrics, name)?;
    if records.values().all(|node| node.leaving == Leaving::Now) {
        return Ok(None);
    }
    let stays = |id: &NodeId| {
        let node = membership.get_node(id);
        !records.contains_key(id) && node.is_some_and(|node| node.leaving != Leaving::Now)
    };
    let others: BTreeSet<_> = membership.voter_ids().filter(stays).collect();
    let voted = membership.voter_ids().any(|id| records.contains_key(&id));
    if others.is_empty() {
        return Err(Refusal::about_servers(format!(
            "{name} is the only MetaServer that votes: add another one first"
        )));
    }
    if voted && !has_majority(&others, found) {
        let silent = others
            .iter()
            .filter(|id| found.iter().all(|peer| peer.incarnation != **id));
        let silent: Vec<_> = silent
            .filter_map(|id| membership.get_node(id))
            .map(ToString::to_string)
            .collect();
        return Err(Refusal::about_servers(format!(
            "without {name}, {} MetaServers are left, and no majority of them answers: start {} first, or remove it first",
            others.len(),
            silent.join(" and "),
        )));
    }
    for node in records.values_mut() {
        node.leaving = Leaving::Now;
    }
    // A member that was going to be replaced by the removed node stays after all.
    let replaced = membership
        .nodes()
        .filter(|(_, node)| node.leaving == Leaving::ReplacedBy(name.into()));
    let kept = replaced.map(|(id, node)| {
        let leaving = Leaving::No;
        (
            *id,
            Node {
                leaving,
                ..node.clone()
            },
        )
    });
    records.extend(kept.collect::<Vec<_>>());
    Ok(Some(MembershipStep::SetNodes(records)))
}
