//! Raft's calls to other nodes, over gRPC.
//!
//! openraft owns the [`Network`]. It makes one [`PeerClient`] for log entries and one for heartbeats to each peer.
//!
//! Invariants: every call names its cluster and the incarnation of its receiver. A failed call never counts as a response,
//! so it never counts as a vote. Every call has a timeout here, because openraft waits for a call until it ends.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use minfs_proto::raft as pb;
use minfs_proto::transport::metadata::{HEARTBEATS, LEASE};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StateReader;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2, StorageError};
use pb::raft_service_client::RaftServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::channels::{Channels, ConnectionClass, MAX_MESSAGE_BYTES};
use super::clock::ClockReporter;
use super::convert::{DecodeError, FromProto, Span, ToProto, append_result};
use super::identity::Identity;
use super::patience::Patience;
use super::pipeline::{self, Pipeline, PipelineError};
use super::ports::{Snapshot, SnapshotData};
use super::read_index::{Confirmations, Sent};
use super::request_stream::{RequestStream, send_or_reopen};
use super::state_machine::OpenraftSnapshot;
use super::types::{Node, NodeId, TypeConfig, Vote};
use super::{call_metadata, clock, snapshot_transfer};

/// How long a follower may take to acknowledge entries. The limit is generous, because after a timeout a new stream
/// resends all unacknowledged entries, which only burdens a slow disk or link. The connection's pings detect a dead
/// follower sooner.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout of a heartbeat, in heartbeat intervals. This is roughly as long as the lease that the heartbeat renews.
const HEARTBEAT_INTERVALS: u32 = 4;

/// The pause between two attempts to send entries or a snapshot to a peer whose disk is full.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(1);

/// The timeout of a vote request, which waits for the voter's disk, and of opening a stream for log entries.
const CALL_LIMIT: Duration = Duration::from_secs(5);

/// The time between two warnings about one peer that refuses calls.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// How many chunks of a snapshot are read ahead of the connection.
const CHUNKS_AHEAD: usize = 2;

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Makes the clients that openraft uses.
#[derive(Clone)]
pub struct Network {
    identity: Identity,
    channels: Channels,
    last_warnings: LastWarnings,
    confirmations: Confirmations,
    patience: Patience,
    clocks: ClockReporter,
    response_timeout: Duration,
    /// The state, which is read to tell peers whether the cluster requires encryption at rest.
    state: Option<StateReader>,
}

/// The time of the last warning about each peer.
type LastWarnings = Arc<Mutex<HashMap<NodeId, Instant>>>;

impl Network {
    /// Creates the network for the node `identity`, which reaches its peers over `channels`.
    pub fn new(identity: Identity, channels: Channels) -> Self {
        Network {
            identity,
            channels,
            last_warnings: LastWarnings::default(),
            confirmations: Confirmations::default(),
            patience: Patience::default(),
            clocks: ClockReporter::default(),
            response_timeout: RESPONSE_TIMEOUT,
            state: None,
        }
    }

    /// Makes the network send no pre-vote requests while `patience` indicates that an election may still be in
    /// progress.
    pub fn with_patience(self, patience: Patience) -> Self {
        Network { patience, ..self }
    }

    /// Makes the network report the clock in each peer's responses to `clocks`.
    pub fn with_clocks(self, clocks: ClockReporter) -> Self {
        Network { clocks, ..self }
    }

    /// Makes every call report whether `state` requires encryption at rest. A follower whose own state lags behind
    /// could not know that otherwise.
    pub fn with_rules_of(self, state: StateReader) -> Self {
        let state = Some(state);
        Network { state, ..self }
    }

    #[cfg(test)]
    pub(super) fn with_response_timeout(mut self, limit: Duration) -> Self {
        self.response_timeout = limit;
        self
    }

    /// Returns the record of which requests each peer has accepted, which is used to confirm leadership for reads.
    pub fn confirmations(&self) -> Confirmations {
        self.confirmations.clone()
    }

    fn client(&self, target: NodeId, node: &Node, heartbeats_only: bool) -> PeerClient {
        self.channels.update_members([node]);
        PeerClient {
            network: self.clone(),
            target,
            name: node.name.clone(),
            heartbeats_only,
            heartbeats: None,
            disk_full: AtomicBool::new(false),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &Node) -> PeerClient {
        self.client(target, node, false)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Node) -> PeerClient {
        self.client(target, node, true)
    }
}

/// A stream of heartbeats and their responses.
type HeartbeatStream = RequestStream<pb::AppendRequest, pb::AppendResponse>;

/// openraft's client of one peer. openraft keeps it when the membership gives the peer another address. So it stores only
/// the peer's name, and [`Channels`] looks the address up.
pub struct PeerClient {
    network: Network,
    target: NodeId,
    name: String,
    /// Whether openraft uses this client only for heartbeats.
    heartbeats_only: bool,
    /// The open stream of heartbeats. `None` before the first one, and while one is under way.
    heartbeats: Option<HeartbeatStream>,
    /// Whether the peer's disk was full at its last refusal.
    disk_full: AtomicBool,
}

impl PeerClient {
    fn service(&self, class: ConnectionClass) -> RaftServiceClient<Channel> {
        RaftServiceClient::new(self.network.channels.get(&self.name, class))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn request<T>(&self, message: T) -> RpcResult<Request<T>> {
        let mut request = Request::new(message);
        call_metadata::stamp(&self.network.identity, self.target, request.metadata_mut())
            .map_err(|e| self.unreachable(e))?;
        clock::add_to(request.metadata_mut());
        let counters = self
            .network
            .state
            .as_ref()
            .map(|state| state.read(|view| view.counters()));
        if counters.is_some_and(|read| read.is_ok_and(|it| it.encryption_required)) {
            let name = minfs_proto::transport::metadata::ENCRYPTION_REQUIRED;
            request.metadata_mut().insert(name, 1.into());
        }
        Ok(request)
    }

    /// Waits for the response to a call, at most for `limit`.
    async fn response<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> RpcResult<T> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(response)) => {
                // A vote can make this node the leader, which must know the cluster's time before its first command.
                let clock_ms = clock::sent_in(response.metadata());
                self.network.clocks.report_and_wait(self.target, clock_ms).await;
                Ok(response.into_inner())
            }
            Ok(Err(status)) => Err(self.refused(&status)),
            Err(_) => Err(self.timeout(action, limit)),
        }
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        let id = self.network.identity.incarnation();
        Timeout {
            action,
            id,
            target: self.target,
            timeout,
        }
        .into()
    }

    /// Builds the error that reports the peer as unreachable. After this error, openraft pauses before it calls the
    /// peer again.
    fn unreachable(&self, why: impl std::fmt::Display) -> RPCError<TypeConfig> {
        Unreachable::from_string(format!("{}: {why}", self.name)).into()
    }

    fn malformed(&self, e: &DecodeError) -> RPCError<TypeConfig> {
        self.warn(&format!("invalid response: {e}"));
        self.unreachable(e)
    }

    fn refused(&self, status: &Status) -> RPCError<TypeConfig> {
        self.disk_full
            .store(status.code() == Code::ResourceExhausted, Ordering::Relaxed);
        match status.code() {
            // Retries do not help: an operator must act.
            Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::Unimplemented
            | Code::ResourceExhausted => {
                self.warn(status.message());
            }
            _ => (),
        }
        self.unreachable(format_args!("{:?}: {}", status.code(), status.message()))
    }

    fn warn(&self, message: &str) {
        let now = Instant::now();
        let mut last_warnings = self
            .network
            .last_warnings
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let last = last_warnings.get(&self.target);
        if last.is_none_or(|last| now.duration_since(*last) >= WARN_EVERY) {
            last_warnings.insert(self.target, now);
            log::warn!(
                "raft peer {} (incarnation {}) refuses calls: {message}",
                self.name,
                self.target
            );
        }
    }

    /// Replicates log entries on one stream. See [`pipeline`].
    async fn pipelined<S>(
        &self,
        input: S,
    ) -> RpcResult<impl Stream<Item = RpcResult<AppendResult<TypeConfig>>> + Send + use<'_, S>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let (requests, outgoing) = mpsc::channel(pipeline::MAX_REQUESTS);
        let request = self.request(ReceiverStream::new(outgoing))?;
        let responses = self
            .response(
                RPCTypes::AppendEntries,
                CALL_LIMIT,
                self.append_stream(ConnectionClass::Replication, request),
            )
            .await?;
        let timeout = self.network.response_timeout;
        let results = Pipeline::new(
            input,
            requests,
            responses,
            timeout,
            self.target,
            self.network.confirmations(),
        )
        .results();
        Ok(results.map(|result| {
            result.map_err(|e| match e {
                PipelineError::Refused(status) => self.refused(&status),
                PipelineError::Timeout(timeout) => self.timeout(RPCTypes::AppendEntries, timeout),
                PipelineError::Malformed(e) => self.malformed(&e),
                e @ (PipelineError::Closed | PipelineError::Unexpected) => self.unreachable(e),
            })
        }))
    }

    /// Opens a stream of append requests, and records the lease that its responses grant.
    async fn append_stream(
        &self,
        class: ConnectionClass,
        requests: Request<ReceiverStream<pb::AppendRequest>>,
    ) -> Result<Response<Streaming<pb::AppendResponse>>, Status> {
        let responses = self.service(class).append_stream(requests).await?;
        let lease = responses.metadata().get(LEASE);
        if let Some(ms) = lease.and_then(|ms| ms.to_str().ok()?.parse().ok()) {
            self.network
                .confirmations
                .limit_lease(self.target, Duration::from_millis(ms));
        }
        Ok(responses)
    }

    async fn open_heartbeats(&self) -> Result<HeartbeatStream, Status> {
        let unavailable = |e: RPCError<TypeConfig>| Status::unavailable(e.to_string());
        RequestStream::open(async |requests| {
            let mut request = self.request(requests).map_err(unavailable)?;
            request.metadata_mut().insert(HEARTBEATS, 1.into());
            self.append_stream(ConnectionClass::Control, request).await
        })
        .await
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: &Snapshot,
        limit: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let path = &snapshot.data.path;
        let file = match snapshot_transfer::open(&snapshot.data).await {
            Ok(file) => file,
            Err(e) => return Err(unreadable(snapshot, &e)),
        };
        let (chunks, outgoing) = mpsc::channel(CHUNKS_AHEAD);
        let request = self.request(ReceiverStream::new(outgoing)).map_err(streaming)?;
        let mut service = self.service(ConnectionClass::Snapshot);
        let header = snapshot_transfer::header(vote, snapshot);
        let call = service.install_snapshot(request);
        // When the call ends, it drops the receiver of the chunks, and reading ends too.
        let (read, response) = tokio::join!(
            snapshot_transfer::send_chunks(header, file, path, chunks),
            self.response(RPCTypes::InstallSnapshot, limit, call),
        );
        if let Err(e) = read {
            return Err(unreadable(snapshot, &e));
        }
        let response = response.map_err(streaming)?;
        let vote = response
            .vote
            .ok_or(DecodeError::Missing {
                message: "SnapshotResponse",
                field: "vote",
            })
            .and_then(Vote::from_proto)
            .map_err(|e| streaming(self.malformed(&e)))?;
        Ok(SnapshotResponse::new(vote))
    }
}

fn streaming(e: RPCError<TypeConfig>) -> StreamingError<TypeConfig> {
    match e {
        RPCError::Timeout(e) => e.into(),
        RPCError::Unreachable(e) => e.into(),
        RPCError::Network(e) => e.into(),
        RPCError::RemoteError(e) => NetworkError::from_string(e).into(),
    }
}

/// Builds the error for a snapshot that this node cannot read. A missing file is not reported as a storage error,
/// because it means that a newer snapshot has replaced this one.
fn unreadable(snapshot: &Snapshot, e: &io::Error) -> StreamingError<TypeConfig> {
    if e.kind() == io::ErrorKind::NotFound {
        return Unreachable::from_string(e).into();
    }
    StorageError::read_snapshot(Some(snapshot.meta.signature()), TypeConfig::err_from_error(e)).into()
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    // openraft calls this for heartbeats. Log entries go through `stream_append`.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let span = Span::of(&request);
        let heartbeat = Sent::now(&request);
        let limit = option.hard_ttl() * HEARTBEAT_INTERVALS;
        let open = self.heartbeats.take();
        let mut request = request.to_proto();
        request.clock_ms = clock::own_ms();
        let sent = send_or_reopen(open, self.open_heartbeats(), request);
        let response = match tokio::time::timeout(limit, sent).await {
            Ok(Ok((response, stream))) => {
                self.heartbeats = Some(stream);
                response
            }
            Ok(Err(status)) => return Err(self.refused(&status)),
            Err(_) => return Err(self.timeout(RPCTypes::AppendEntries, limit)),
        };
        self.network.clocks.report(self.target, response.clock_ms);
        let result = append_result(response, span).map_err(|e| self.malformed(&e))?;
        self.network.confirmations.record(self.target, heartbeat, &result);
        Ok(result)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> futures::future::BoxFuture<
        's,
        RpcResult<futures::stream::BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.heartbeats_only {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move { Ok(self.pipelined(input).await?.boxed()) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = self.request(request.to_proto())?;
        let mut service = self.service(ConnectionClass::Control);
        let response = self
            .response(RPCTypes::Vote, CALL_LIMIT, service.vote(request))
            .await?;
        FromProto::from_proto(response).map_err(|e| self.malformed(&e))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        if self.network.patience.lasts() {
            return Err(self.unreachable("an election is under way"));
        }
        let request = self.request(request.to_proto())?;
        let mut service = self.service(ConnectionClass::Control);
        // Allow twice the time, because the connection may have to be established first.
        let response = self
            .response(
                RPCTypes::PreVote,
                option.hard_ttl() * 2,
                service.pre_vote(request),
            )
            .await?;
        FromProto::from_proto(response).map_err(|e| self.malformed(&e))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: OpenraftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let snapshot = Snapshot {
            meta: snapshot.meta,
            data: snapshot.snapshot,
        };
        let cancel = pin!(cancel);
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, &snapshot, option.soft_ttl()) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = self.request(request.to_proto())?;
        let mut service = self.service(ConnectionClass::Control);
        let call = service.transfer_leader(request);
        let response = self
            .response(RPCTypes::TransferLeader, option.soft_ttl(), call)
            .await?;
        if response.accepted {
            return Ok(Ok(()));
        }
        // openraft only logs this error.
        Err(NetworkError::from_string(format!(
            "{} refuses the leadership: {}",
            self.name, response.reason
        ))
        .into())
    }

    // Short pauses find a restarted peer quickly, and cost little if the peer is dead. A peer with a full disk gets
    // longer pauses, because every attempt sends it entries that it must discard.
    fn backoff(&self) -> Option<Backoff> {
        if self.disk_full.load(Ordering::Relaxed) {
            return Some(Backoff::new(std::iter::repeat(FULL_DISK_PAUSE)));
        }
        let first = [50, 100].map(Duration::from_millis);
        Some(Backoff::new(
            first
                .into_iter()
                .chain(std::iter::repeat(Duration::from_millis(150))),
        ))
    }
}
