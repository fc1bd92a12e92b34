//! The gRPC service for other nodes, on `raft_addr`. [`super::peers`] is its client.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use actix::{MailboxError, Recipient};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::BoxStream;
use minfs_daemon::disk::copies::KEEP_DISK;
use minfs_daemon::observability::logging::LogThrottle;
use minfs_proto::cluster::state_hash::StateHash;
use minfs_proto::grpc_timeout;
use minfs_proto::raft as pb;
use minfs_proto::raft::peer_service_server::{PeerService, PeerServiceServer};
use minfs_proto::transport::address::HostPort;
use minfs_proto::transport::metadata::MEMBER_OF;
use minfs_raft::call_metadata::check;
use minfs_raft::channels::{Channels, MAX_MESSAGE_BYTES};
use minfs_raft::identity::{ClaimOutcome, ClusterId, Identity};
use minfs_raft::server::Raft;
use minfs_raft::types::NodeId;
use minfs_state::domain::command::Applied;
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::{FORMAT, applied_to_proto, command_from_proto, refusal_to_proto};
use minfs_state::space::SpaceWatch;
use minfs_state::storage::StateReader;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::copies::{Moves, PROCESS, objection};
use super::messages::{GetReadIndex, Leader, Propose, ProposeError, ReadError};
use super::peers::GrpcPeers;
use crate::raft_node::settings::Peer;

/// The gRPC service for other nodes.
pub struct PeerServer {
    identity: Identity,
    /// This node's entry in `raft.peers`.
    me: Peer,
    /// This node was started with `--bootstrap`.
    bootstrap: bool,
    raft: Raft,
    /// The connections to peers, which are updated when a peer announces a new address.
    channels: Channels,
    neighbours: PeerServerNeighbours,
    space: SpaceWatch,
    state: StateReader,
    /// Throttles the log messages about refused requests to join another cluster, which a misconfigured peer keeps
    /// repeating.
    claim_log: LogThrottle,
    /// Throttles the log messages about nodes that run on a copied data directory.
    copy_log: LogThrottle,
}

/// Describes this MetaServer to the peers that call it.
pub struct LocalNode {
    /// The identity that is stored in this node's data directory.
    pub identity: Identity,
    /// This node's name and addresses.
    pub peer: Peer,
    /// Whether this node was started with `--bootstrap`.
    pub bootstrap: bool,
}

/// The actors that handle the requests of other nodes.
pub struct PeerServerNeighbours {
    /// The Raft node actor, which receives forwarded proposals.
    pub propose: Recipient<Propose>,
    /// The Raft node actor, which answers requests for the read index.
    pub read_index: Recipient<GetReadIndex>,
    /// Tells this node's `CopyCheck` that a MetaServer with the same Raft id has moved to another address.
    pub moves: Moves,
    /// Why this node would not meet a requirement for encryption at rest, if it would not.
    pub lacks_encryption: Option<String>,
}

/// How many state hashes one answer has at most. They take 1 ms to read and 100 KiB to send.
pub const MAX_HASHES: u32 = 4096;

/// The timeout for a forwarded request that does not specify one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest time limit that a request may have.
const MAX_TIMEOUT: Duration = Duration::from_mins(1);

/// When a peer announces a new address, this node probes the old address for at most this long. A machine that is
/// switched off never answers, and the announcing peer waits only half a second.
const ORIGINAL_TIMEOUT: Duration = Duration::from_millis(200);

impl PeerServer {
    /// The service, ready to be added to the server on `raft_addr`.
    pub fn service(
        node: LocalNode,
        raft: Raft,
        channels: Channels,
        neighbours: PeerServerNeighbours,
        space: SpaceWatch,
        state: StateReader,
    ) -> PeerServiceServer<Self> {
        let server = PeerServer {
            identity: node.identity,
            me: node.peer,
            bootstrap: node.bootstrap,
            raft,
            channels,
            neighbours,
            space,
            state,
            claim_log: LogThrottle::default(),
            copy_log: LogThrottle::default(),
        };
        PeerServiceServer::new(server)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Returns the reason why the calling node `id` is a clone, if it is one. The reason is logged with the `sender`'s
    /// IP address, because a clone may advertise the same address as the MetaServer that was cloned.
    async fn objection(
        &self,
        id: NodeId,
        caller: &pb::CheckCopyRequest,
        sender: Option<SocketAddr>,
    ) -> Option<String> {
        let peers = GrpcPeers::new(self.identity.clone(), self.channels.clone());
        let why = objection(&self.raft, &peers, &self.me, id, caller).await?;
        if self.copy_log.is_due() {
            let on = sender.map(|sender| format!(" on {}", sender.ip().to_canonical()));
            log::warn!(
                "{why}. It is refused: remove that copy{}, {KEEP_DISK}",
                on.unwrap_or_default()
            );
        }
        Some(why)
    }
}

#[tonic::async_trait]
impl PeerService for PeerServer {
    async fn identify(
        &self,
        request: Request<pb::IdentifyRequest>,
    ) -> Result<Response<pb::IdentifyResponse>, Status> {
        let member_of = request.metadata().get(MEMBER_OF);
        if let Some(cluster) = member_of.and_then(|id| id.to_str().ok()?.parse().ok()) {
            self.identity.called_as_member_of(cluster);
        }
        let initialized = self.raft.is_initialized().await;
        let initialized = initialized.map_err(|error| Status::unavailable(error.to_string()))?;
        let membership = self
            .raft
            .metrics()
            .borrow_watched()
            .committed_membership_config
            .clone();
        let counters = self.state.read(|view| view.counters()).unwrap_or_default();
        let space = self.space.borrow().clone();
        Ok(Response::new(pb::IdentifyResponse {
            name: self.identity.name().to_owned(),
            incarnation: self.identity.incarnation(),
            cluster_id: self
                .identity
                .cluster()
                .map(|cluster| cluster.to_string())
                .unwrap_or_default(),
            bootstrap: self.bootstrap,
            low_on_space: space.shortage().unwrap_or_default(),
            takes_deletes: space.takes_deletes(),
            blank: !initialized,
            raft_addr: self.me.raft_addr.clone(),
            grpc_addr: self.me.grpc_addr.clone(),
            members: membership.nodes().map(|(id, _)| *id).collect(),
            membership_index: membership.log_id().map_or(0, |id| id.index),
            format: FORMAT,
            process: *PROCESS,
            lacks_encryption: self.neighbours.lacks_encryption.clone().unwrap_or_default(),
            encryption_required: counters.encryption_required,
        }))
    }

    async fn announce(
        &self,
        request: Request<pb::AnnounceRequest>,
    ) -> Result<Response<pb::AnnounceResponse>, Status> {
        let from = check(&self.identity, request.metadata().as_ref())?;
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let Some(node) = membership.membership().get_node(&from) else {
            return Err(Status::failed_precondition(format!("{from} is no member")));
        };
        let sender = request.remote_addr();
        let raft_addr = request.into_inner().raft_addr;
        check_address(&raft_addr)?;
        let caller = pb::CheckCopyRequest {
            raft_addr,
            ..Default::default()
        };
        if let Ok(Some(why)) = timeout(ORIGINAL_TIMEOUT, self.objection(from, &caller, sender)).await {
            return Err(Status::failed_precondition(why));
        }
        self.channels.announce(&node.name, &caller.raft_addr);
        Ok(Response::new(pb::AnnounceResponse {}))
    }

    async fn check_copy(
        &self,
        request: Request<pb::CheckCopyRequest>,
    ) -> Result<Response<pb::CheckCopyResponse>, Status> {
        let from = check(&self.identity, request.metadata().as_ref())?;
        check_address(&request.get_ref().raft_addr)?;
        let sender = request.remote_addr();
        let caller = request.into_inner();
        if caller.moved_at.is_some() {
            // Ignore a notice from this same process, which arrives if the former address is an alias of the new one.
            if from == self.identity.incarnation() && caller.process != *PROCESS {
                self.neighbours.moves.send_replace(caller);
            }
            return Ok(Response::new(pb::CheckCopyResponse::default()));
        }
        let objection = self.objection(from, &caller, sender).await;
        Ok(Response::new(pb::CheckCopyResponse { objection }))
    }

    async fn claim(&self, request: Request<pb::ClaimRequest>) -> Result<Response<pb::ClaimResponse>, Status> {
        let pb::ClaimRequest {
            cluster_id,
            incarnation,
        } = request.into_inner();
        if incarnation != self.identity.incarnation() {
            let ours = self.identity.incarnation();
            return Err(Status::failed_precondition(format!(
                "{} is incarnation {ours}, the claim is for {incarnation}",
                self.identity.name()
            )));
        }
        let wanted: ClusterId = cluster_id
            .parse()
            .map_err(|error| Status::invalid_argument(format!("{error}")))?;
        let cluster = match self.identity.claim(wanted) {
            Ok(ClaimOutcome::Claimed | ClaimOutcome::AlreadyOurs) => wanted,
            Ok(ClaimOutcome::Refused(ours)) => {
                if self.claim_log.is_due() {
                    log::error!("refused to join cluster {wanted}: this node belongs to cluster {ours}");
                }
                ours
            }
            Err(error) => return Err(Status::unavailable(format!("cannot record the claim: {error}"))),
        };
        Ok(Response::new(pb::ClaimResponse {
            cluster_id: cluster.to_string(),
        }))
    }

    async fn propose(
        &self,
        request: Request<pb::ProposeRequest>,
    ) -> Result<Response<pb::ProposeResponse>, Status> {
        check(&self.identity, request.metadata().as_ref())?;
        let deadline = deadline(&request);
        let commands = request.into_inner().commands.into_iter().map(command_from_proto);
        let commands: Vec<_> = commands
            .collect::<Result<_, _>>()
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let proposals = commands.into_iter().map(|command| {
            // Clone the recipient for each message, because after a full mailbox actix wakes each sender handle only
            // once.
            self.neighbours.propose.clone().send(Propose {
                op: command.op,
                request_id: command.request_id,
                caller: command.caller,
                deadline,
                forwarded: true,
            })
        });
        let results = join_all(proposals)
            .await
            .into_iter()
            .map(result_to_proto)
            .collect();
        Ok(Response::new(pb::ProposeResponse { results }))
    }

    type ReadIndexStream = BoxStream<'static, Result<pb::ReadIndexResponse, Status>>;

    async fn read_index(
        &self,
        request: Request<Streaming<pb::ReadIndexRequest>>,
    ) -> Result<Response<Self::ReadIndexStream>, Status> {
        check(&self.identity, request.metadata().as_ref())?;
        let questions = request.into_inner();
        let of = self.neighbours.read_index.clone();
        let answers = futures::stream::try_unfold((questions, of), |(mut questions, of)| async move {
            let Some(question) = questions.message().await? else {
                return Ok(None);
            };
            let within = Duration::from_millis(question.within_ms.into());
            let answer = read_index(&of, Instant::now() + within.min(MAX_TIMEOUT)).await;
            Ok(Some((answer, (questions, of))))
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn get_state_hashes(
        &self,
        request: Request<pb::GetStateHashesRequest>,
    ) -> Result<Response<pb::GetStateHashesResponse>, Status> {
        check(&self.identity, request.metadata().as_ref())?;
        let pb::GetStateHashesRequest { from_index, limit } = request.into_inner();
        let read = self.state.read(|view| {
            let applied = view.progress()?.applied;
            Ok((applied, view.hashes(from_index, limit.min(MAX_HASHES).into())?))
        });
        let (applied, hashes) = read.map_err(|error| Status::internal(error.to_string()))?;
        let hash = |(index, hash): (u64, StateHash)| pb::StateHash {
            index,
            hash: hash.to_bytes().to_vec(),
        };
        Ok(Response::new(pb::GetStateHashesResponse {
            applied_index: applied.map(|id| id.index),
            hashes: hashes.into_iter().map(hash).collect(),
        }))
    }
}

async fn read_index(of: &Recipient<GetReadIndex>, deadline: Instant) -> pb::ReadIndexResponse {
    use pb::read_index_response::Result as P;
    // Clone the recipient for each message, because after a full mailbox actix wakes each sender handle only once.
    let result = match of.clone().send(GetReadIndex { deadline }).await {
        Ok(Ok(index)) => P::Index(index),
        Ok(Err(ReadError::NoLeader(leader))) => P::NotLeader(not_leader(leader)),
        Ok(Err(error @ (ReadError::Unavailable(_) | ReadError::Overloaded))) => {
            P::Unavailable(error.to_string())
        }
        Err(error) => P::Unavailable(error.to_string()),
    };
    pb::ReadIndexResponse { result: Some(result) }
}

fn check_address(address: &str) -> Result<(), Status> {
    match HostPort::split(address) {
        Some(_) => Ok(()),
        None => Err(Status::invalid_argument(format!("not an address: {address:?}"))),
    }
}

/// Returns the time at which the caller stops waiting, according to the request's `grpc-timeout` header, but at most
/// `MAX_TIMEOUT` from now.
fn deadline<T>(request: &Request<T>) -> Instant {
    let asked = grpc_timeout(request.metadata().as_ref());
    Instant::now() + asked.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT)
}

fn not_leader(leader: Option<Leader>) -> pb::NotLeader {
    pb::NotLeader {
        leader: leader.map(|leader| (&leader.node).into()),
    }
}

fn result_to_proto(result: Result<Result<Applied, ProposeError>, MailboxError>) -> pb::ProposeResult {
    use pb::propose_result::Result as P;
    let result = match result {
        Ok(Ok(applied)) => P::Outcome(applied_to_proto(&applied)),
        Ok(Err(ProposeError::NotLeader(leader))) => P::NotLeader(not_leader(leader)),
        Ok(Err(ProposeError::Unavailable(why))) => P::Unavailable(why),
        Ok(Err(ProposeError::Unknown(why))) => P::Unknown(why),
        Ok(Err(ProposeError::Refused(refusal))) => P::Refused(refusal_to_proto(&refusal)),
        Ok(Err(ProposeError::Overloaded)) => P::Overloaded(pb::Done {}),
        Ok(Err(ProposeError::NoSpace(why))) => P::NoSpace(why),
        // The actor may have taken the message before its mailbox closed.
        Err(error) => P::Unknown(error.to_string()),
    };
    pb::ProposeResult { result: Some(result) }
}
