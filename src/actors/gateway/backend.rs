//! The context that all gRPC services share: access to the other actors, to the leader, and to this node's state.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use minfs_daemon::connections::{Encoded, FairBudget, Share, UNCOUNTED};
use minfs_daemon::host::usable_memory::budget;
use minfs_daemon::observability::logging::LogThrottle;
use minfs_raft::clock::Clock;
use minfs_raft::types::Node;
use minfs_security::{Guesses, Secrets};
use minfs_state::domain::command::{ClientOp, Op, Outcome, Refusal};
use minfs_state::domain::state::ServerStatus;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StateReader;
use tokio::sync::watch;
use tokio::time::timeout_at;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::audit::about::About;
use super::call::Call;

use super::leases::Recaller;
use super::neighbours::GatewayNeighbours;
use super::operators::new_users::PausedSearch;
use super::routing::leadership::Leadership;

use super::audit::record::{self, DONE, Trace};
use super::rights::Rule;
use super::routing::outage::LeaderOutage;
use super::scanner::Scanner;
use super::settings::GatewaySettings;
use super::slow::SlowRequests;
use super::status::{Failure, for_old_clients, status_of};
use crate::data_servers::messages::DataServerReports;

/// The memory budget, in bytes, for all large answers that are being built or sent, and for large decoded requests. For
/// scale, the block list of a 16 TiB file takes about 250 MiB.
const MEMORY: usize = 512 << 20;

/// How often a request that waits for DataServers looks for them.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Returns whether `op` stores content. A mount's steps do not count, because the mount repeats them itself.
fn needs_data_servers(op: &Op) -> bool {
    let has_content = |op: &ClientOp| {
        matches!(op, ClientOp::Allocate { size: 1.., .. } | ClientOp::Stage { .. })
            || matches!(op, ClientOp::Put { content, .. } if !content.is_empty())
            || matches!(op, ClientOp::Write(write) if write.inline_bytes() > 0)
    };
    !matches!(op, Op::Session(_)) && op.client_ops().iter().any(has_content)
}

/// The settings, actors and state that the gRPC services need to answer requests.
pub(super) struct Backend {
    pub settings: GatewaySettings,
    pub neighbours: GatewayNeighbours,
    pub leadership: Leadership,
    pub clock: Clock,
    pub scanner: Scanner,
    pub recaller: Recaller,
    memory: FairBudget,
    /// When this node started to serve.
    pub started: Instant,
    /// The cached id of the cluster. The id never changes once it is known, so a heartbeat need not ask the Raft node
    /// for it.
    cluster_id: OnceLock<String>,
    pub outage: LeaderOutage,
    pub guesses: Guesses,
    /// Limits how often the log says that this node's state is older than a DataServer's.
    pub outdated_log: LogThrottle,
    /// The time in the name of the last backup that this node has begun, in Unix milliseconds.
    pub last_backup_ms: AtomicI64,
    pub paused_search: PausedSearch,

    /// The logger for slow requests, or `None` if they are not logged.
    slow: Option<Arc<SlowRequests>>,
    /// Becomes true when the server stops.
    stopping: watch::Receiver<bool>,
}

impl Backend {
    pub fn new(
        settings: GatewaySettings,
        neighbours: GatewayNeighbours,
        state: StateReader,
        stopping: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let slow = settings.slow_request;
        let recaller = Recaller {
            state: state.clone(),
            clock: neighbours.clock.clone(),
            raft_node: neighbours.raft_node.clone(),
        };
        Arc::new(Backend {
            slow: slow.map(|threshold| Arc::new(SlowRequests::new(threshold))),
            leadership: Leadership::new(
                settings.node_name.clone(),
                settings.tls.clone(),
                neighbours.leadership.clone(),
            ),
            clock: neighbours.clock.clone(),
            scanner: Scanner::new(state, Some(recaller.clone())),
            recaller,
            memory: FairBudget::new(budget(MEMORY)),
            settings,
            neighbours,
            started: Instant::now(),
            cluster_id: OnceLock::new(),
            outage: LeaderOutage::default(),
            guesses: Guesses::default(),
            outdated_log: LogThrottle::default(),
            last_backup_ms: AtomicI64::new(0),
            paused_search: PausedSearch::default(),

            stopping,
        })
    }

    /// Returns a future that completes when the server stops. Endless streams use it to know when to end.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stopping = self.stopping.clone();
        async move {
            // An error means that the sender was dropped, which also means that the server has stopped.
            let _ = stopping.wait_for(|stopping| *stopping).await;
        }
    }

    /// Returns the name and gRPC address of every MetaServer in the cluster. If this node has not joined a cluster,
    /// returns the peers from its configuration.
    pub fn members(&self) -> Vec<(String, String)> {
        let members = self.neighbours.members.borrow();
        let named = |node: &Node| (node.name.clone(), node.grpc_addr.clone());
        if members.is_empty() {
            self.settings.peers.clone()
        } else {
            members.iter().map(named).collect()
        }
    }

    fn is_starting(&self) -> bool {
        self.started.elapsed() < self.settings.starting_time
    }

    /// Waits until `needed` DataServers are registered as healthy, but only while this node has just started. A script
    /// starts all servers together, and its next command must not be refused because the DataServers need a moment longer.
    pub async fn await_data_servers(&self, call: &Call, needed: usize) {
        let are_too_few = || {
            let servers = self.scanner.state.read(|view| view.servers());
            servers
                .is_ok_and(|all| all.iter().filter(|it| it.status == ServerStatus::Healthy).count() < needed)
        };
        while self.is_starting() && are_too_few() && Instant::now() < call.deadline.for_leases() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Splits a gRPC request into its context (the `Call`) and its message.
    pub fn accept<T: About>(&self, request: Request<T>) -> (Call, T) {
        let (mut call, message) = Call::split(request, self.settings.request_timeout, self.slow.clone());
        if self.settings.security.record.is_on() {
            call.about = message.about();
        }
        (call, message)
    }

    /// Accepts a request, lets `handler` answer it, and makes the response.
    pub async fn dispatch<T: About, A>(
        &self,
        request: Request<T>,
        handler: impl AsyncFnOnce(&Backend, &Call, T) -> Result<A, Failure>,
    ) -> Result<Response<A>, Status> {
        let (call, message) = self.accept(request);
        self.respond(&call, handler(self, &call, message).await)
    }

    /// Converts the result of a handler into a gRPC response or error status, and writes to the audit log if needed.
    pub fn respond<T>(&self, call: &Call, result: Result<T, Failure>) -> Result<Response<T>, Status> {
        self.record(call, result.as_ref().err());
        result
            .map(|answer| self.with_corrections(Response::new(answer)))
            .map_err(|failure| self.status(failure, call.is_from_old_client))
    }

    /// Adds the cluster's clock corrections to the response's metadata. After a leader's clock was ahead, the client
    /// needs them to convert stamps to real times. Most clusters have no corrections.
    fn with_corrections<T>(&self, mut response: Response<T>) -> Response<T> {
        for correction in &self.scanner.state.corrections().unwrap_or_default() {
            let value = MetadataValue::from_bytes(&prost::Message::encode_to_vec(correction));
            response
                .metadata_mut()
                .append_bin(minfs_proto::transport::metadata::CORRECTION, value);
        }
        response
    }

    /// Works like `respond`, for an answer that is already encoded. The bytes must be the encoding of a `T`.
    pub fn respond_encoded<T: prost::Message + Default>(
        &self,
        call: &Call,
        result: Result<Encoded, Failure>,
    ) -> Result<Response<T>, Status> {
        self.record(call, result.as_ref().err());
        result
            .map(|answer| self.with_corrections(answer.into_response()))
            .map_err(|failure| self.status(failure, call.is_from_old_client))
    }

    /// Returns a reservation in the memory budget for large requests and answers. It starts at 0 bytes, and can grow.
    pub fn memory(&self, call: &Call) -> Share {
        self.memory.share(call.tenant)
    }

    /// Reserves `bytes` in the memory budget. Returns `None` for amounts that are too small to be counted.
    pub fn reserve(&self, call: &Call, bytes: usize) -> Result<Option<Share>, Failure> {
        if bytes <= UNCOUNTED {
            return Ok(None);
        }
        let mut share = self.memory(call);
        share.grow_to(bytes)?;
        Ok(Some(share))
    }

    /// Returns an empty buffer for an encoded answer. The buffer is charged to the memory budget as it grows.
    pub fn answer(&self, call: &Call) -> Encoded {
        Encoded::new(self.memory(call))
    }

    /// Converts a failure into a gRPC status, and logs it if it is a storage error. For an old client, the status names
    /// the leader's port for old clients.
    pub fn status(&self, failure: Failure, is_from_old_client: bool) -> Status {
        if let Failure::Storage(error) = &failure {
            log::error!("a read failed: {error}");
        }
        let leader = self.leadership.current().leader;
        let leader = leader.as_ref().map(|leader| leader.node.grpc_addr.as_str());
        let status = status_of(failure, leader);
        if is_from_old_client {
            for_old_clients(status)
        } else {
            status
        }
    }

    /// Proposes a command, waits until it is applied, and writes its changes to the audit log.
    pub async fn propose(&self, call: &Call, op: impl Into<Op>) -> Result<Outcome, Failure> {
        let op = op.into();
        if self.is_starting() && needs_data_servers(&op) {
            let needed = self.settings.min_write_replicas as usize;
            Box::pin(self.await_data_servers(call, needed)).await;
        }
        let recorder = &self.settings.security.record;
        if !recorder.is_on() {
            return self.recaller.propose(call, &op).await;
        }
        let mut events = record::events_of(&op, &self.scanner.state);
        let result = self.recaller.propose(call, &op).await;
        // A mount's queued steps can refer to directories that the same request creates. Their paths can only be
        // resolved after the command is applied, so build the audit events again.
        if matches!(&op, Op::Session(group) if !group.returned.is_empty())
            && self.neighbours.raft_node.await_read(call).await.is_ok()
        {
            events = record::events_of(&op, &self.scanner.state);
        }
        let answer = match &result {
            Ok(outcome) => Ok(&Ok(outcome.clone())),
            Err(Failure::Refused(refusal)) => Ok(&Err(refusal.clone())),
            Err(failure) => Err(failure.to_string()),
        };
        record::write_changes(recorder, &call.author(), &events, answer);
        call.is_recorded.store(true, Ordering::Relaxed);
        result
    }

    /// Writes operators' commands and denied reads to the audit log. Changes are logged by `propose` instead.
    pub fn record(&self, call: &Call, failure: Option<&Failure>) {
        let is_denied = failure.is_some_and(Failure::is_denial) && !call.is_recorded.load(Ordering::Relaxed);
        if is_denied || call.requester.rule == Rule::Command {
            let Trace { author, event } = call.trace();
            let outcome = failure.map_or(DONE.to_owned(), Failure::to_string);
            self.settings.security.record.write(&author, &event, &outcome);
        }
    }

    /// Writes a denial of access to the audit log when it occurs in the middle of a stream, or affects only one part of
    /// a request.
    pub fn record_denial(&self, trace: &Trace, failure: &Failure) {
        if failure.is_denial() {
            self.settings
                .security
                .record
                .write(&trace.author, &trace.event, &failure.to_string());
        }
    }

    /// Returns the `Secrets` that encrypt the users' access keys.
    ///
    /// # Errors
    /// Fails if the file with the encryption key is missing on this node.
    pub fn secrets(&self) -> Result<&Secrets, Refusal> {
        let missing = || {
            let why = "is missing in `security.dir` of this MetaServer, so it knows no keys: copy it from another one. \
                       A cluster gets that file when you secure it (`minfs security init`)";
            Refusal::about_servers(format!("{} {why}", Secrets::FILE))
        };
        self.settings.security.secrets.as_deref().ok_or_else(missing)
    }

    /// Confirms with a majority that this node is the leader. Requests that call this fail on a follower, instead of
    /// being forwarded.
    ///
    /// # Errors
    /// Another node leads, or no majority confirms that this one does.
    pub async fn confirm_leadership(&self, call: &Call) -> Result<(), Failure> {
        let current = self.leadership.current();
        if !current.is_leader() {
            return Err(Failure::NotLeader(current.leader));
        }
        self.neighbours.raft_node.await_read(call).await
    }

    /// The cluster's id; empty while this node does not know it.
    pub async fn cluster_id(&self, call: &Call) -> String {
        if let Some(known) = self.cluster_id.get() {
            return known.clone();
        }
        let status = self.neighbours.raft_node.status(call);
        let status = timeout_at(call.deadline.for_actors().into(), status).await;
        match status {
            Ok(Ok(status)) => match status.cluster_id {
                Some(id) => self.cluster_id.get_or_init(|| id).clone(),
                None => String::new(),
            },
            Ok(Err(_)) | Err(_) => String::new(),
        }
    }
}

/// Fails while the leader is still waiting for block reports, because every unreported replica would appear to be
/// missing.
pub(super) fn check_complete(reports: &DataServerReports) -> Result<(), Failure> {
    let waits = Failure::NotReady("the leader is new and waits for the reports of the DataServers");
    reports.are_whole().ok_or(waits)
}
