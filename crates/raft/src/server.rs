//! The gRPC service `RaftService` on `raft_addr`, which receives Raft's calls from other nodes.
//!
//! `minfs::node` creates the service after it has built openraft, and before openraft runs.
//!
//! Invariant: a call reaches openraft only if it is addressed to this node (see [`call_metadata`]), if a correct peer
//! could have sent it, and if its data fits on the disk.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use minfs_daemon::disk::durable;
use minfs_proto::raft as pb;
use minfs_proto::transport::metadata::{ENCRYPTION_REQUIRED, HEARTBEATS, LEASE};
use minfs_state::encoding::decode_batch;
use minfs_state::space::{LAST_BYTES, Level, SpaceWatch, mebibytes};
use openraft::alias::InstantOf;
use openraft::async_runtime::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendResult, TransferLeaderRequest, VoteRequest};
use pb::raft_service_server::{RaftService, RaftServiceServer};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Request, Response, Status, Streaming};

use super::channels::MAX_MESSAGE_BYTES;
use super::clock::ClockReporter;
use super::convert::{AppendOutcome, DecodeError, FromProto, ToProto, TransferOutcome, snapshot_from_meta};
use super::identity::Identity;
use super::log_store::LogStore;
use super::network::Network;
use super::patience::Patience;
use super::ports::{Snapshot, SnapshotData};
use super::snapshot_transfer::{self, CHUNK_TIMEOUT, Incoming, ReceiveError};
use super::state_machine::{OpenraftSnapshot, StateMachine};
use super::types::{Entry, EntryPayload, LogId, NodeId, TypeConfig, Vote};
use super::{call_metadata, clock};

/// How many terms a vote may be ahead of this node. No cluster holds so many elections.
const MAX_TERM_JUMP: u64 = 1 << 32;

/// How long the response to a heartbeat waits for the disk.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(20);

/// If a node with a full disk has refused an entry, and the entry is still uncommitted after this time, the node
/// assumes that the cluster cannot commit it without this node.
const NEEDED_AFTER: Duration = Duration::from_millis(900);

/// openraft with MinFS's types.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Starts openraft for the node `id`. The future is boxed, so that openraft's tasks are compiled in this crate. Cargo
/// can compile it beside other crates, which is not true of the caller.
pub fn start_openraft(
    id: NodeId,
    config: Arc<openraft::Config>,
    network: Network,
    log: LogStore,
    state: StateMachine,
) -> BoxFuture<'static, Result<Raft, String>> {
    Box::pin(async move {
        let started = Raft::new(id, config, network, log, state).await;
        started.map_err(|error| error.to_string())
    })
}

/// The Raft service of this node.
#[derive(Clone)]
pub struct RaftServer {
    raft: Raft,
    identity: Identity,
    snapshots: PathBuf,
    space: SpaceCheck,
    votes_from: Instant,
    patience: Patience,
    clocks: ClockReporter,
    /// Set if this node lacks encryption at rest: the reason, and the channel on which to report it if a leader
    /// requires encryption.
    breaks_rule: Option<(String, mpsc::Sender<String>)>,
}

impl RaftServer {
    /// Serves `raft`. Refuses entries and snapshots that do not fit into `space`. Received snapshots go into the folder
    /// `snapshots`. This makes the folder if it is missing, and removes the parts of unfinished transfers from it.
    ///
    /// # Errors
    /// The folder cannot be read or written.
    pub fn new(raft: Raft, identity: Identity, snapshots: &Path, space: SpaceWatch) -> io::Result<Self> {
        durable::create_dir_all(snapshots)?;
        snapshot_transfer::remove_leftovers(snapshots)?;
        let space = SpaceCheck {
            raft: raft.clone(),
            space,
            refused: watch::Sender::default(),
        };
        Ok(RaftServer {
            raft,
            identity,
            snapshots: snapshots.to_owned(),
            space,
            votes_from: Instant::now(),
            patience: Patience::default(),
            clocks: ClockReporter::default(),
            breaks_rule: None,
        })
    }

    /// Delays answers to vote requests until `votes_from` (see [`super::lease`]), and refuses pre-votes while
    /// `patience` indicates that an election may still be in progress.
    pub fn voting_from(self, votes_from: Instant, patience: Patience) -> Self {
        RaftServer {
            votes_from,
            patience,
            ..self
        }
    }

    /// Makes the server report the clock in each peer's calls to `clocks`.
    pub fn with_clocks(self, clocks: ClockReporter) -> Self {
        RaftServer { clocks, ..self }
    }

    /// Marks this node as lacking encryption at rest, if `why` is given. The node then refuses entries and snapshots
    /// from a leader that requires encryption, and sends `why` to `failed`.
    pub fn without_encryption(self, why: Option<String>, failed: mpsc::Sender<String>) -> Self {
        let breaks_rule = why.map(|why| (why, failed));
        RaftServer { breaks_rule, ..self }
    }

    /// Checks a call that carries entries or a snapshot. In addition to [`Self::checked`], it enforces the leader's
    /// requirement for encryption.
    fn checked_for_data<T>(&self, request: Request<T>) -> Result<T, Status> {
        let is_required = request.metadata().contains_key(ENCRYPTION_REQUIRED);
        let message = self.checked(request)?;
        let Some((why, failed)) = self.breaks_rule.as_ref().filter(|_| is_required) else {
            return Ok(message);
        };
        let _ = failed.try_send(why.clone());
        Err(Status::failed_precondition(why))
    }

    /// The service for the gRPC server on `raft_addr`.
    pub fn into_service(self) -> RaftServiceServer<Self> {
        RaftServiceServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Checks that a call is for this node, and returns its message.
    fn checked<T>(&self, request: Request<T>) -> Result<T, Status> {
        let caller = call_metadata::check(&self.identity, request.metadata().as_ref())?;
        self.clocks.report(caller, clock::sent_in(request.metadata()));
        Ok(request.into_inner())
    }

    /// Refuses a vote whose term is far ahead of this node. Each election takes one term, and terms end at 2^63. So such a
    /// vote is damaged or forged, and if this node accepted it, no terms would be left for further elections.
    fn check_term(&self, vote: Vote) -> Result<(), Status> {
        let ours = self.raft.metrics().borrow_watched().current_term;
        match vote.leader_id.term.saturating_sub(ours) {
            ..MAX_TERM_JUMP => Ok(()),
            _ => Err(Status::invalid_argument(format!(
                "vote {vote} refused: its term is too far ahead of this node's term {ours}"
            ))),
        }
    }

    /// Refuses entries that contradict committed ones. openraft would truncate its log to follow such a leader. A correct
    /// leader never sends them. Log ids grow with their indexes, so no entry up to the committed index can be of a later
    /// leader than the committed entry.
    fn check_append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        self.check_term(request.vote)?;
        let Some(committed) = self.raft.metrics().borrow_watched().local_committed else {
            return Ok(request);
        };
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let contradicts = |id: &LogId| id.index <= committed.index && *id > committed;
        match request.prev_log_id.into_iter().chain(entries).find(contradicts) {
            None => Ok(request),
            Some(id) => Err(Status::invalid_argument(format!(
                "append request refused: {id} contradicts {committed}, which is committed here"
            ))),
        }
    }

    /// Refuses a snapshot that contradicts its leader's vote or the committed entries. openraft panics on such a snapshot. A
    /// correct leader never sends it.
    fn check_snapshot(&self, vote: Vote, snapshot: &Snapshot) -> Result<(), Status> {
        let refuse = |why: String| Err(Status::invalid_argument(format!("snapshot refused: {why}")));
        let Some(last) = snapshot.meta.last_log_id else {
            return refuse("it covers no log entry".to_owned());
        };
        if !vote.committed || last.leader_id > vote.leader_id {
            return refuse(format!("its last log id {last} is not within vote {vote}"));
        }
        if snapshot
            .meta
            .last_membership
            .log_id()
            .is_some_and(|id: LogId| id > last)
        {
            return refuse(format!("its membership is newer than its last log id {last}"));
        }
        let committed = self.raft.metrics().borrow_watched().local_committed;
        match committed {
            Some(committed) if last > committed && last.index <= committed.index => refuse(format!(
                "its last log id {last} contradicts {committed}, which is committed here"
            )),
            _ => Ok(()),
        }
    }
}

/// Refuses requests that do not fit on the disk.
#[derive(Clone)]
struct SpaceCheck {
    raft: Raft,
    space: SpaceWatch,
    /// The index of the last entry that was refused, and when that first happened.
    refused: watch::Sender<Option<(u64, Instant)>>,
}

impl SpaceCheck {
    /// Refuses new commands when the disk is nearly full, because a failed write would stop the node. It always
    /// accepts:
    ///
    /// - Raft's own small entries (a new leader's first entry, and memberships), because without them the cluster has
    ///   no leader and cannot even serve reads;
    /// - heartbeats, which have no entries;
    /// - entries that the log already has, because a new leader uses them to find the end of this log.
    ///
    /// As long as a small reserve of space remains, it also accepts commands that do not grow the state, and entries
    /// that the cluster cannot commit without this node. The leader wrote such entries before it knew that the disks
    /// were full, and every later delete would be stuck behind them.
    fn check_entries(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), Status> {
        let space = self.space.borrow().clone();
        let Some(shortage) = space.shortage().filter(|_| space.level == Level::Full) else {
            return Ok(());
        };
        let last = self.raft.metrics().borrow_watched().last_log_index;
        let new = request
            .entries
            .iter()
            .filter(|entry| Some(entry.log_id.index) > last);
        let batches = Vec::from_iter(new.filter_map(|entry: &Entry| match &entry.payload {
            EntryPayload::Normal(batch) => Some((entry.log_id.index, &batch.0[..])),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        }));
        let Some(&(first, _)) = batches.first() else {
            return Ok(());
        };
        let bytes: usize = batches.iter().map(|(_, batch)| batch.len()).sum();
        let grows = |(_, batch): &(u64, &[u8])| {
            decode_batch(batch).map_or(true, |commands| commands.iter().any(|it| it.op.grows_state()))
        };
        let refused = self.refused.borrow().filter(|(index, _)| *index == first);
        let since = refused.map_or_else(Instant::now, |(_, since)| since);
        let is_needed =
            since.elapsed() >= NEEDED_AFTER && request.leader_commit.is_none_or(|it| it.index < first);
        if space.takes_deletes()
            && space.measured.free >= LAST_BYTES / 2 + bytes as u64
            && (is_needed || !batches.iter().any(grows))
        {
            return Ok(());
        }
        self.refused.send_replace(Some((first, since)));
        Err(Status::resource_exhausted(format!(
            "its disk is nearly full: {shortage}"
        )))
    }

    /// Refuses a snapshot that does not fit on the disk. A snapshot needs twice its size: once for the received file,
    /// and once for the new state that is built from it.
    fn check_snapshot(&self, data: &SnapshotData) -> Result<(), Status> {
        let space = self.space.borrow();
        if space.fits(data.bytes.saturating_mul(2)) {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "too little space for a snapshot of {}, which takes twice its size: {} free in {}",
            mebibytes(data.bytes),
            mebibytes(space.measured.free),
            space.measured.dir.display()
        )))
    }
}

fn malformed(e: DecodeError) -> Status {
    Status::invalid_argument(e.to_string())
}

fn stopped(e: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("raft has stopped: {e}"))
}

#[tonic::async_trait]
impl RaftService for RaftServer {
    type AppendStreamStream = BoxStream<'static, Result<pb::AppendResponse, Status>>;

    async fn append_stream(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let has_only_heartbeats = request.metadata().contains_key(HEARTBEATS);
        let messages = self.checked_for_data(request)?;
        // openraft's input stream cannot carry errors. So an error is stored here and ends that stream, and is then
        // sent to the leader after the last response.
        let failure = Failure::default();
        let raft = self.raft.clone();
        let requests = requests(self.clone(), messages, failure.clone());
        let results = if has_only_heartbeats {
            requests
                .then(move |request| heartbeat(raft.clone(), request))
                .boxed()
        } else {
            raft.stream_append(requests)
                .map(|result| result.map_err(stopped))
                .boxed()
        };
        let responses = results.map(move |result| {
            let clock_ms = if has_only_heartbeats { clock::own_ms() } else { 0 };
            Ok(pb::AppendResponse {
                clock_ms,
                ..AppendOutcome::from(result?).0
            })
        });
        let error = futures::stream::iter(std::iter::once_with(move || failure.take()).flatten().map(Err));
        let mut response = Response::new(responses.chain(error).boxed());
        let lease_ms = self.raft.config().election_timeout_max;
        response.metadata_mut().insert(LEASE, lease_ms.into());
        Ok(response)
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteResponse>, Status> {
        let request: VoteRequest<TypeConfig> =
            FromProto::from_proto(self.checked(request)?).map_err(malformed)?;
        self.check_term(request.vote)?;
        let ours = self.raft.metrics().borrow_watched().vote;
        // Only the leader to which this node has granted its lease can release it from that lease.
        if request.leadership_transfer_from != Some(ours) {
            sleep_until(self.votes_from).await;
        }
        let response = self.raft.vote(request).await.map_err(stopped)?;
        // Send this node's clock along, so that the new leader knows the cluster's time before it writes its first
        // command.
        let mut response = Response::new(response.to_proto());
        clock::add_to(response.metadata_mut());
        Ok(response)
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let request: VoteRequest<TypeConfig> =
            FromProto::from_proto(self.checked(request)?).map_err(malformed)?;
        self.check_term(request.vote)?;
        sleep_until(self.votes_from).await;
        let mut response = self.raft.pre_vote(request).await.map_err(stopped)?;
        response.vote_granted &= !self.patience.lasts();
        Ok(Response::new(response.to_proto()))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        let mut chunks = self.checked_for_data(request)?;
        let first = timeout(CHUNK_TIMEOUT, chunks.message()).await;
        let late = |_| Status::deadline_exceeded("no snapshot header within 30 s");
        let first = first.map_err(late)??.and_then(|chunk| chunk.content);
        let Some(pb::snapshot_chunk::Content::Header(header)) = first else {
            return Err(Status::invalid_argument(
                "the first message of a snapshot must be its header",
            ));
        };
        let incoming = Incoming::new(&self.snapshots);
        let (vote, snapshot) = decode_header(header, incoming.path()).map_err(malformed)?;
        self.check_term(vote)?;

        // Answer a deposed leader with the newer vote at once, instead of receiving its whole snapshot first.
        let ours = self.raft.metrics().borrow_watched().vote;
        if ours > vote {
            return Ok(Response::new(pb::SnapshotResponse {
                vote: Some(ours.to_proto()),
            }));
        }
        self.check_snapshot(vote, &snapshot)?;
        self.space.check_snapshot(&snapshot.data)?;
        snapshot_transfer::receive(&snapshot.data, &incoming, chunks)
            .await
            .map_err(|e| match e {
                ReceiveError::Malformed(why) => Status::invalid_argument(format!("snapshot refused: {why}")),
                ReceiveError::Broken(status) => status,
                ReceiveError::Io(e) => {
                    log::error!("cannot receive a snapshot: {e}");
                    let message = format!("cannot receive a snapshot: {e}");
                    match e.kind() {
                        io::ErrorKind::StorageFull => Status::resource_exhausted(message),
                        _ => Status::unavailable(message),
                    }
                }
            })?;
        self.check_snapshot(vote, &snapshot)?; // the committed entries may have changed since the first check

        // openraft needs the file until it has installed the snapshot, even if the leader stops waiting.
        let raft = self.raft.clone();
        let install = tokio::spawn(async move {
            let snapshot = OpenraftSnapshot {
                meta: snapshot.meta,
                snapshot: snapshot.data,
            };
            let response = raft.install_full_snapshot(vote, snapshot).await;
            drop(incoming); // removes the file if openraft did not use it
            response
        });
        let response = install.await.map_err(stopped)?.map_err(stopped)?;
        Ok(Response::new(pb::SnapshotResponse {
            vote: Some(response.vote.to_proto()),
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let request: TransferLeaderRequest<TypeConfig> =
            FromProto::from_proto(self.checked(request)?).map_err(malformed)?;
        self.check_term(*request.from_leader())?;
        let response = self.raft.handle_transfer_leader(request).await.map_err(stopped)?;
        Ok(Response::new(TransferOutcome::from(response).0))
    }
}

/// Answers a heartbeat without waiting for a slow disk. openraft answers only after all earlier entries are flushed,
/// and the leader's lease could expire meanwhile. The leader only needs to know that this node has renewed the lease,
/// and that its vote is on disk. So this function answers early once both are true.
async fn heartbeat(
    raft: Raft,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendResult<TypeConfig>, Status> {
    if !request.entries.is_empty() {
        return Err(Status::invalid_argument("a heartbeat has entries"));
    }
    let vote = request.vote;
    let before = request.prev_log_id;
    let received = InstantOf::<TypeConfig>::now();
    let mut answer = pin!(raft.append_entries(request));
    let renewed = async {
        loop {
            tokio::time::sleep(HEARTBEAT_WAIT).await;
            let state = raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified()));
            if let Ok((own, Some(at))) = state.await
                && own == vote
                && at >= received
                && raft.metrics().borrow_watched().vote == vote
            {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        answer = &mut answer => answer.map_err(stopped),
        () = renewed => Ok(Ok(before)),
    }
}

fn decode_header(header: pb::SnapshotHeader, path: &Path) -> Result<(Vote, Snapshot), DecodeError> {
    let missing = |field| DecodeError::Missing {
        message: "SnapshotHeader",
        field,
    };
    let vote = FromProto::from_proto(header.vote.ok_or(missing("vote"))?)?;
    let meta = header.meta.ok_or(missing("meta"))?;
    Ok((vote, snapshot_from_meta(meta, path.to_owned())?))
}

/// The error that ended a stream of requests.
#[derive(Clone, Default)]
struct Failure(Arc<Mutex<Option<Status>>>);

impl Failure {
    fn set(&self, status: Status) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
    }

    fn take(&self) -> Option<Status> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// The requests of a stream, up to the first that is invalid or does not fit on the disk.
fn requests(
    server: RaftServer,
    messages: Streaming<pb::AppendRequest>,
    failure: Failure,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    futures::stream::unfold(
        (server, messages, failure),
        |(server, mut messages, failure)| async move {
            let request = match messages.message().await {
                Ok(None) => return None,
                Ok(Some(message @ pb::AppendRequest { clock_ms, .. })) => {
                    AppendEntriesRequest::from_proto(message)
                        .map_err(malformed)
                        .and_then(|request| server.check_append(request))
                        .inspect(|request| server.clocks.report(request.vote.leader_id.node_id, clock_ms))
                        .and_then(|request| server.space.check_entries(&request).map(|()| request))
                }
                Err(status) => Err(status),
            };
            match request {
                Ok(request) => Some((request, (server, messages, failure))),
                Err(status) => {
                    failure.set(status);
                    None
                }
            }
        },
    )
}
