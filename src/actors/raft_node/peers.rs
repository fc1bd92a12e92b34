//! The requests of the Raft node to other nodes, over gRPC. [`super::peer_service`] answers them.

use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use minfs_daemon::disk::copies::{PROBE_TIMEOUT, Probe, probe};
use minfs_proto::raft as pb;
use minfs_proto::raft::peer_service_client::PeerServiceClient;
use minfs_proto::transport::metadata::MEMBER_OF;
use minfs_raft::call_metadata::stamp;
use minfs_raft::channels::{Channels, ConnectionClass, MAX_MESSAGE_BYTES};
use minfs_raft::identity::{ClusterId, Identity};
use minfs_raft::request_stream::{RequestStream, send_or_reopen};
use minfs_raft::types::NodeId;
use minfs_security::{Role, Tls};
use minfs_state::domain::apply::state_hash::{Hashes, StateHash};
use minfs_state::domain::command::{Applied, Command};
use minfs_state::encoding::{applied_from_proto, command_to_proto, refusal_from_proto};
use tonic::transport::Channel;

use super::messages::{Leader, MemberStatus, ProposeError};
use crate::auditor::PeerHashes;

/// The answer to one forwarded proposal.
pub type ProposalResult = Result<Applied, ProposeError>;

/// A peer did not answer, or its answer is invalid. It may have done what it was asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerError(pub String);

/// The requests of the Raft node actor to other nodes.
pub trait Peers {
    /// Sends commands to the leader. Returns one result per command.
    fn propose(
        &self,
        leader: &Leader,
        commands: Vec<Command>,
        deadline: Instant,
    ) -> LocalBoxFuture<'static, Result<Vec<ProposalResult>, PeerError>>;

    /// Asks the leader for the read index; see [`GetReadIndex`](super::messages::GetReadIndex).
    fn read_index(
        &self,
        leader: &Leader,
        deadline: Instant,
    ) -> LocalBoxFuture<'static, Result<u64, PeerError>>;

    /// The cluster that this node belongs to.
    fn cluster_id(&self) -> Option<String>;
}

/// The gRPC client for other nodes.
#[derive(Clone)]
pub struct GrpcPeers {
    identity: Identity,
    channels: Channels,
    reads: Reads,
}

/// The stream of read index requests to the last leader. `None` while a request uses it.
type Reads = Arc<Mutex<Option<(NodeId, ReadIndexes)>>>;

type ReadIndexes = RequestStream<pb::ReadIndexRequest, pb::ReadIndexResponse>;

impl GrpcPeers {
    /// Creates a client that calls other MetaServers over `channels`, and identifies itself to them as `identity`.
    pub fn new(identity: Identity, channels: Channels) -> Self {
        GrpcPeers {
            identity,
            channels,
            reads: Reads::default(),
        }
    }

    fn reads(&self) -> MutexGuard<'_, Option<(NodeId, ReadIndexes)>> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn begin_reads(&self, leader: &Leader) -> Result<ReadIndexes, tonic::Status> {
        let not_now = |PeerError(why): PeerError| tonic::Status::unavailable(why);
        let mut client = self.client(&leader.node.name);
        RequestStream::open(async |questions| {
            let request = self.stamped(leader.id, questions).map_err(not_now)?;
            client.read_index(request).await
        })
        .await
    }

    /// Wraps this client as the `Peers` trait object that the Raft node actor uses.
    pub fn port(self) -> Rc<dyn Peers> {
        Rc::new(self)
    }

    fn client(&self, peer: &str) -> PeerServiceClient<Channel> {
        client_on(self.channels.get(peer, ConnectionClass::Peer))
    }

    fn request<T>(
        &self,
        target: NodeId,
        message: T,
        within: Duration,
    ) -> Result<tonic::Request<T>, PeerError> {
        let mut request = self.stamped(target, message)?;
        request.set_timeout(within);
        Ok(request)
    }

    fn stamped<T>(&self, target: NodeId, message: T) -> Result<tonic::Request<T>, PeerError> {
        let mut request = tonic::Request::new(message);
        stamp(&self.identity, target, request.metadata_mut())
            .map_err(|error| PeerError(error.to_string()))?;
        Ok(request)
    }

    /// Asks the node at the address of `peer` for its identity. If `is_member` is set, also tells that node that it is
    /// a member of this cluster, so that it does not form a new one.
    ///
    /// # Errors
    /// Fails if the node does not answer in time.
    pub async fn identify(
        &self,
        peer: &str,
        is_member: bool,
        within: Duration,
    ) -> Result<pb::IdentifyResponse, PeerError> {
        identify(
            self.client(peer),
            self.identity.cluster().filter(|_| is_member),
            within,
        )
        .await
    }

    /// Waits up to `limit` until the host name in `address` is resolved.
    pub async fn await_dns(&self, address: &str, limit: Duration) {
        self.channels.tls().await_dns(address, limit).await;
    }

    /// Asks the node at `address` for its identity.
    ///
    /// # Errors
    /// The address is invalid, or no node answered there in time.
    pub async fn identify_at(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<pb::IdentifyResponse, PeerError> {
        let client = client_at(self.channels.tls(), address)?;
        identify(client, None, within).await
    }

    /// Checks whether the node with the Raft id `id` answers at `address`. If it does, returns the Raft address from
    /// that node's own configuration.
    pub async fn locate(&self, id: NodeId, address: &str) -> Probe<Option<String>> {
        let question = async {
            let answer = self.identify_at(address, 2 * PROBE_TIMEOUT).await.ok()?;
            (answer.incarnation == id).then_some(answer.raft_addr)
        };
        probe(address, question).await
    }

    /// Returns whether a node with the incarnation `id` answers at `address`, and is a different process than
    /// `process`.
    pub async fn finds_another(&self, id: NodeId, address: &str, process: u64) -> bool {
        let found = self.identify_at(address, PROBE_TIMEOUT).await;
        found.is_ok_and(|found| found.incarnation == id && found.process != process)
    }

    /// Asks the member `target` at `address` whether this node runs on a copy of another MetaServer's data directory.
    /// Returns the member's reason if so.
    ///
    /// # Errors
    /// Fails if the member does not answer in time.
    pub async fn check_copy(
        &self,
        target: NodeId,
        address: &str,
        message: pb::CheckCopyRequest,
    ) -> Result<Option<String>, PeerError> {
        // Allow twice the time, because before the member answers, it may have to probe the address that is recorded
        // for this node.
        let within = 2 * PROBE_TIMEOUT;
        let mut client = client_at(self.channels.tls(), address)?;
        let request = self.request(target, message, within)?;
        Ok(answered(within, client.check_copy(request)).await?.objection)
    }

    /// Notes that a different node answered at the address of `peer`.
    pub fn answered_by_another(&self, peer: &str) {
        self.channels.answered_by_another(peer);
    }

    /// Uses `raft_addr`, which the peer has reported itself, for future connections to that peer.
    pub fn announced(&self, peer: &str, raft_addr: &str) {
        self.channels.announce(peer, raft_addr);
    }

    /// Tells a peer that this node is at `raft_addr` now.
    ///
    /// # Errors
    /// Fails if the peer does not answer in time.
    pub async fn announce(
        &self,
        peer: &str,
        target: NodeId,
        raft_addr: &str,
        within: Duration,
    ) -> Result<(), PeerError> {
        let raft_addr = raft_addr.to_owned();
        let request = self.request(target, pb::AnnounceRequest { raft_addr }, within)?;
        let mut client = self.client(peer);
        answered(within, client.announce(request)).await.map(drop)
    }

    /// Asks a node for its state hashes after the log entries `from .. from + limit`. The answer has only those that the
    /// node has kept, and at most [`MAX_HASHES`](super::peer_service::MAX_HASHES).
    ///
    /// # Errors
    /// Fails if the node does not answer in time.
    async fn state_hashes(
        &self,
        peer: &str,
        target: NodeId,
        from_index: u64,
        limit: u32,
        within: Duration,
    ) -> Result<Hashes, PeerError> {
        let mut client = self.client(peer);
        let request = self.request(target, pb::GetStateHashesRequest { from_index, limit }, within)?;
        let answer = answered(within, client.get_state_hashes(request)).await?;
        let hashes = answer.hashes.into_iter();
        let hash = |found: pb::StateHash| Some((found.index, StateHash::from_bytes(&found.hash)?));
        hashes
            .map(|found| hash(found).ok_or_else(|| PeerError("a state hash has not 16 bytes".to_owned())))
            .collect()
    }

    /// Tells a blank node that it belongs to `cluster`. Returns the cluster that it belongs to now.
    ///
    /// # Errors
    /// Fails if the node does not answer in time. It may have recorded `cluster` nevertheless.
    pub async fn claim(
        &self,
        peer: &str,
        target: NodeId,
        cluster: ClusterId,
        within: Duration,
    ) -> Result<String, PeerError> {
        let mut client = self.client(peer);
        let message = pb::ClaimRequest {
            cluster_id: cluster.to_string(),
            incarnation: target,
        };
        let mut request = tonic::Request::new(message);
        request.set_timeout(within);
        Ok(answered(within, client.claim(request)).await?.cluster_id)
    }
}

fn client_on(channel: Channel) -> PeerServiceClient<Channel> {
    PeerServiceClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

fn client_at(tls: &Tls, address: &str) -> Result<PeerServiceClient<Channel>, PeerError> {
    let endpoint =
        minfs_proto::transport::channel::endpoint(address).map_err(|error| PeerError(error.to_string()))?;
    Ok(client_on(tls.connect_lazy(&endpoint, Role::MetaServer)))
}

/// Asks the node at `address` for its identity, for decisions that must not overlook any running node. Returns `None`
/// if nothing answers there.
///
/// # Errors
/// Fails if the address is invalid, or if a server there rejects this program's credentials, so that its identity stays
/// unknown.
pub async fn find_at(
    tls: &Tls,
    address: &str,
    within: Duration,
) -> Result<Option<pb::IdentifyResponse>, PeerError> {
    let mut client = client_at(tls, address)?;
    match tokio::time::timeout(within, client.identify(pb::IdentifyRequest {})).await {
        Ok(Ok(answer)) => Ok(Some(answer.into_inner())),
        Ok(Err(status)) if minfs_security::is_refusal(&status) => Err(PeerError(format!(
            "a server at {address} refuses this program ({}): give it the certificate of this MetaServer",
            status.message()
        ))),
        Ok(Err(_)) | Err(_) => Ok(None),
    }
}

async fn identify(
    mut client: PeerServiceClient<Channel>,
    member_of: Option<ClusterId>,
    within: Duration,
) -> Result<pb::IdentifyResponse, PeerError> {
    let mut request = tonic::Request::new(pb::IdentifyRequest {});
    if let Some(cluster) = member_of.and_then(|cluster| cluster.to_string().parse().ok()) {
        request.metadata_mut().insert(MEMBER_OF, cluster);
    }
    request.set_timeout(within);
    answered(within, client.identify(request)).await
}

async fn answered<T>(
    within: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, PeerError> {
    Ok(in_time(within, call).await?.into_inner())
}

/// Ends a call after `within`. The timeout of the transport does not cover a connection that hangs.
async fn in_time<T>(
    within: Duration,
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, PeerError> {
    match tokio::time::timeout(within, call).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(status)) => Err(PeerError(format!("{}: {}", status.code(), status.message()))),
        Err(_) => Err(PeerError(format!("no answer within {within:?}"))),
    }
}

impl PeerHashes for GrpcPeers {
    fn state_hashes(
        &self,
        member: &MemberStatus,
        from: u64,
        limit: u32,
        within: Duration,
    ) -> LocalBoxFuture<'static, Result<Hashes, String>> {
        let peers = self.clone();
        let name = member.name.clone();
        let target = member.incarnation;
        async move {
            let told = peers.state_hashes(&name, target, from, limit, within).await;
            told.map_err(|PeerError(why)| why)
        }
        .boxed_local()
    }
}

impl Peers for GrpcPeers {
    fn propose(
        &self,
        leader: &Leader,
        commands: Vec<Command>,
        deadline: Instant,
    ) -> LocalBoxFuture<'static, Result<Vec<ProposalResult>, PeerError>> {
        let mut client = self.client(&leader.node.name);
        let within = deadline.saturating_duration_since(Instant::now());
        let message = pb::ProposeRequest {
            commands: commands.iter().map(command_to_proto).collect(),
        };
        let request = self.request(leader.id, message, within);
        async move {
            let response = answered(within, client.propose(request?)).await?;
            response.results.into_iter().map(result_from_proto).collect()
        }
        .boxed_local()
    }

    fn read_index(
        &self,
        leader: &Leader,
        deadline: Instant,
    ) -> LocalBoxFuture<'static, Result<u64, PeerError>> {
        use pb::read_index_response::Result as P;
        let peers = self.clone();
        let leader = leader.clone();
        async move {
            let within = deadline.saturating_duration_since(Instant::now());
            let last = peers.reads().take();
            let last = last.and_then(|(with, reads)| (with == leader.id).then_some(reads));
            let question = pb::ReadIndexRequest {
                within_ms: within.as_millis().try_into().unwrap_or(u32::MAX),
            };
            let asked = send_or_reopen(last, peers.begin_reads(&leader), question);
            let (answer, reads) = in_time(within, asked).await?;
            *peers.reads() = Some((leader.id, reads));
            match answer.result {
                Some(P::Index(index)) => Ok(index),
                Some(P::NotLeader(_)) => Err(PeerError("it does not lead".to_owned())),
                Some(P::Unavailable(why)) => Err(PeerError(why)),
                None => Err(PeerError("empty answer".to_owned())),
            }
        }
        .boxed_local()
    }

    fn cluster_id(&self) -> Option<String> {
        self.identity.cluster().map(|cluster| cluster.to_string())
    }
}

fn result_from_proto(result: pb::ProposeResult) -> Result<ProposalResult, PeerError> {
    use pb::propose_result::Result as P;
    let invalid = |error: minfs_state::encoding::DecodeError| PeerError(error.to_string());
    Ok(
        match result
            .result
            .ok_or_else(|| PeerError("empty answer".to_owned()))?
        {
            P::Outcome(outcome) => Ok(applied_from_proto(outcome).map_err(invalid)?),
            // Ignore the leader that the peer names. It is safer to learn the leader from openraft.
            P::NotLeader(_) => Err(ProposeError::NotLeader(None)),
            P::Unknown(why) => Err(ProposeError::Unknown(why)),
            P::Unavailable(why) => Err(ProposeError::Unavailable(why)),
            P::Overloaded(_) => Err(ProposeError::Overloaded),
            P::NoSpace(why) => Err(ProposeError::NoSpace(why)),
            P::Refused(refusal) => Err(ProposeError::Refused(
                refusal_from_proto(refusal).map_err(invalid)?,
            )),
        },
    )
}
