//! What all services share: the other actors, the leader and the state of this node.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use minfs_daemon::connections::{Encoded, FairBudget, Share, UNCOUNTED};
use minfs_raft::types::Node;
use minfs_security::{Guesses, Secrets};
use minfs_state::domain::command::{Op, Outcome, Refusal};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StateReader;
use tokio::sync::watch;
use tokio::time::timeout_at;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::about::About;
use super::call::Call;
use super::conditions::Conditions;
use super::copies::Copies;
use super::leadership::Leadership;
use super::leases::Recaller;
use super::neighbours::GatewayNeighbours;
use super::operators::wrong_replicas::WrongReplicas;
use super::outage::LeaderOutage;
use super::record::{self, DONE, Trace};
use super::rights::Rule;
use super::scanner::Scanner;
use super::settings::GatewaySettings;
use super::slow::SlowRequests;
use super::status::{Failure, status_of};
use crate::data_servers::messages::DataServerReports;

/// Bytes of all large answers that are built or sent, and of large requests that are decoded. The blocks of a file of 16 TiB
/// take some 250 MiB.
const MEMORY: usize = 512 << 20;

/// What a service needs to answer a request.
pub(super) struct Backend {
    pub settings: GatewaySettings,
    pub neighbours: GatewayNeighbours,
    pub leadership: Leadership,
    pub scanner: Scanner,
    recaller: Recaller,
    memory: FairBudget,
    /// When this node started to serve.
    pub started: Instant,
    /// Never changes once it is known. So a heartbeat does not have to ask for it.
    cluster_id: OnceLock<String>,
    pub outage: LeaderOutage,
    pub guesses: Guesses,
    pub copies: Copies,
    pub conditions: Conditions,
    pub wrong_replicas: WrongReplicas,
    /// `None`: slow requests are not logged.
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
            raft_node: neighbours.raft_node.clone(),
        };
        Arc::new(Backend {
            slow: slow.map(|threshold| Arc::new(SlowRequests::new(threshold))),
            leadership: Leadership::new(
                settings.node_name.clone(),
                settings.tls.clone(),
                neighbours.leadership.clone(),
            ),
            scanner: Scanner::new(state, Some(recaller.clone())),
            recaller,
            memory: FairBudget::new(MEMORY),
            settings,
            neighbours,
            started: Instant::now(),
            cluster_id: OnceLock::new(),
            outage: LeaderOutage::default(),
            guesses: Guesses::default(),
            copies: Copies::default(),
            conditions: Conditions::default(),
            wrong_replicas: WrongReplicas::default(),
            stopping,
        })
    }

    /// Completes when the server stops. Streams without an end must end then.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stopping = self.stopping.clone();
        async move {
            // Without a sender the server has stopped, too.
            let _ = stopping.wait_for(|stopping| *stopping).await;
        }
    }

    /// Name and gRPC address of every MetaServer of the cluster. A node that is in no cluster names those of its
    /// configuration.
    pub fn members(&self) -> Vec<(String, String)> {
        let members = self.neighbours.members.borrow();
        let named = |node: &Node| (node.name.clone(), node.grpc_addr.clone());
        match members.is_empty() {
            false => members.iter().map(named).collect(),
            true => self.settings.peers.clone(),
        }
    }

    /// Splits a request into the call and its message.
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

    /// Makes the response or the status of what a service returned.
    pub fn respond<T>(&self, call: &Call, result: Result<T, Failure>) -> Result<Response<T>, Status> {
        self.record(call, result.as_ref().err());
        result
            .map(|answer| self.with_corrections(Response::new(answer)))
            .map_err(|failure| self.status(failure))
    }

    /// Tells the client the real times of the stamps that were made after a clock was ahead. Most clusters have none.
    fn with_corrections<T>(&self, mut response: Response<T>) -> Response<T> {
        let corrections = self.scanner.state.read(|view| Ok(view.counters()?.corrections));
        for correction in corrections.unwrap_or_default().all() {
            let value = MetadataValue::from_bytes(&prost::Message::encode_to_vec(correction));
            response
                .metadata_mut()
                .append_bin(minfs_proto::metadata::CORRECTION, value);
        }
        response
    }

    /// The same for an answer that is encoded already. It must be a `T`.
    pub fn respond_encoded<T: prost::Message + Default>(
        &self,
        call: &Call,
        result: Result<Encoded, Failure>,
    ) -> Result<Response<T>, Status> {
        self.record(call, result.as_ref().err());
        result
            .map(|answer| self.with_corrections(answer.into_response()))
            .map_err(|failure| self.status(failure))
    }

    /// An empty share of the memory for large requests and answers.
    pub fn memory(&self, call: &Call) -> Share {
        self.memory.share(call.tenant)
    }

    /// A share of `bytes`. Few bytes need none.
    pub fn reserve(&self, call: &Call, bytes: usize) -> Result<Option<Share>, Failure> {
        if bytes <= UNCOUNTED {
            return Ok(None);
        }
        let mut share = self.memory(call);
        share.grow_to(bytes)?;
        Ok(Some(share))
    }

    /// An empty answer that may become large.
    pub fn answer(&self, call: &Call) -> Encoded {
        Encoded::new(self.memory(call))
    }

    /// The status for a failure.
    pub fn status(&self, failure: Failure) -> Status {
        if let Failure::Storage(error) = &failure {
            log::error!("a read failed: {error}");
        }
        let leader = self.leadership.current().leader;
        status_of(
            failure,
            leader.as_ref().map(|leader| leader.node.grpc_addr.as_str()),
        )
    }

    /// Proposes a command, waits until it is applied, and records what it changed.
    pub async fn propose(&self, call: &Call, op: impl Into<Op>) -> Result<Outcome, Failure> {
        let op = op.into();
        let recorder = &self.settings.security.record;
        if !recorder.is_on() {
            return self.recaller.propose(call, &op).await;
        }
        let mut deeds = record::deeds_of(&op, &self.scanner.state);
        let result = self.recaller.propose(call, &op).await;
        // Queued steps name directories that the same request makes. These have a path only now.
        if matches!(&op, Op::Session(group) if !group.returned.is_empty())
            && self.neighbours.raft_node.await_read(call).await.is_ok()
        {
            deeds = record::deeds_of(&op, &self.scanner.state);
        }
        let answer = match &result {
            Ok(outcome) => Ok(&Ok(outcome.clone())),
            Err(Failure::Refused(refusal)) => Ok(&Err(refusal.clone())),
            Err(failure) => Err(failure.to_string()),
        };
        record::write_changes(recorder, &call.author(), &deeds, answer);
        call.is_recorded.store(true, Ordering::Relaxed);
        result
    }

    /// Records operators' commands and refused reads. Changes are recorded where they are proposed.
    pub fn record(&self, call: &Call, failure: Option<&Failure>) {
        let is_denied = failure.is_some_and(Failure::is_denial) && !call.is_recorded.load(Ordering::Relaxed);
        if is_denied || call.asker.rule == Rule::Command {
            let Trace { author, deed } = call.trace();
            let outcome = failure.map_or(DONE.to_owned(), Failure::to_string);
            self.settings.security.record.write(&author, &deed, &outcome);
        }
    }

    /// Records a refusal that comes after the answer has begun, or that is only a part of it.
    pub fn record_denial(&self, trace: &Trace, failure: &Failure) {
        if failure.is_denial() {
            self.settings
                .security
                .record
                .write(&trace.author, &trace.deed, &failure.to_string());
        }
    }

    /// What encrypts the keys of users.
    ///
    /// # Errors
    /// This node does not have it.
    pub fn secrets(&self) -> Result<&Secrets, Refusal> {
        let missing = || {
            let why = "is missing in `security.dir` of this MetaServer, so it knows no keys: copy it from another one";
            Refusal::about_servers(format!("{} {why}", Secrets::FILE))
        };
        self.settings.security.secrets.as_deref().ok_or_else(missing)
    }

    /// Confirms that this node leads. Requests that need this are not forwarded.
    ///
    /// # Errors
    /// Another node leads, or no majority confirms that this one does.
    pub async fn confirm_leadership(&self, call: &Call) -> Result<(), Failure> {
        let current = self.leadership.current();
        match current.is_leader() {
            true => self.neighbours.raft_node.await_read(call).await,
            false => Err(Failure::NotLeader(current.leader)),
        }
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

/// To a new leader every replica without a report would look missing.
pub(super) fn check_complete(reports: &DataServerReports) -> Result<(), Failure> {
    let waits = Failure::NotReady("the leader is new and waits for the reports of the DataServers");
    reports.are_whole().then_some(()).ok_or(waits)
}
