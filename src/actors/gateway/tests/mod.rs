//! The gateway's tests: a real gRPC client sends requests, and one scripted actor over a real state in a temporary
//! directory takes the place of all other actors.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use minfs_daemon::connections::{Capacity, Threads};
use minfs_proto::admin::admin_service_client::AdminServiceClient;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::*;
use minfs_proto::ids::ServerId;
use minfs_proto::transport::metadata;
use minfs_proto::v1;
use minfs_raft::types::Node;
use minfs_state::domain::blocks::failure_domains::FailureDomains;
use minfs_state::domain::blocks::placement::{self, Replicas};
use minfs_state::domain::command::{Applied, ClientOp, Command, Op, Refusal, UpkeepOp};
use minfs_state::domain::state::ServerStatus;
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::digest;
use minfs_state::space::SpaceStatus;
use minfs_state::storage::testing::{command_at, log_record, register_server, storage_options};
use minfs_state::storage::{StateReader, Storage, StorageError};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use super::{
    AuditorClient, GatewayActor, GatewayNeighbours, GatewaySettings, MembershipClient, RaftNodeClient,
    RegistryClient, SchedulerClient, StoreClient, SurveyorClient, count_calls, start,
};
use crate::auditor::messages::{VerifyState, VerifyStatus};
use crate::data_servers::messages::{
    AdmitDataServer, DataServerCommand, DataServerLeft, DataServerReport, DataServerReports, DiscardReplica,
    GetDataServerReports, GetOrders, HeartbeatError, HeartbeatReceived, OrderCounts, SetServerMode,
};
use crate::raft_node::messages::{
    AwaitLeader, AwaitRead, GetStatus, Leader, LeadershipChanged, MemberStatus, NodeStatus, Propose,
    ProposeError, RaftStatus, ReadError, Role,
};
use crate::scheduler::messages::{
    AllowMassDelete, GetUpkeepStatus, LockWanted, SessionRenewed, UpkeepStatus,
};
use crate::store::CopyAtSnapshot;
use crate::surveyor::messages::{
    ConditionReported, FollowerReported, GetSiteReports, GetTolerance, SiteReports,
};

mod bounds;
mod checks;
mod cluster;
mod costs;
mod data_servers;
mod inline;
mod lifecycle;
mod mistakes;
mod namespace;
mod replication;
mod rights;
mod staged;
mod upkeep;

/// The block size in these tests, in bytes.
const BLOCK: u64 = 4;
const REPLICAS: Replicas = Replicas {
    wanted: 3,
    at_least: 2,
};
/// The largest file size in these tests. It has few enough blocks that a slow machine can list them in one read.
const LARGEST: u64 = 1 << 16;

/// How the scripted actor answers a question.
#[derive(Clone)]
enum Script<T> {
    /// Behave like the real actor.
    Work,
    /// Return this fixed answer.
    Answer(T),
    /// Wait for a permit from the semaphore, and then behave like the real actor.
    Hold(Arc<Semaphore>),
}

/// Takes the place of the Raft node, the DataServer registry, the scheduler, the surveyor and the auditor.
struct Neighbour {
    storage: Storage,
    applied: u64,
    on_propose: Script<Result<Applied, ProposeError>>,
    on_read: Script<Result<(), ReadError>>,
    on_leader: Script<Result<(), ReadError>>,
    on_beat: Script<Result<Vec<DataServerCommand>, HeartbeatError>>,
    proposals: Vec<Propose>,
    reads: Vec<AwaitRead>,
    /// The timeout of each `AwaitLeader` message that was received.
    waits_for_leader: Vec<Duration>,
    beats: Vec<HeartbeatReceived>,
    left: Vec<DataServerLeft>,
    conditions: Vec<ConditionReported>,
    followers: Vec<FollowerReported>,
    site: SiteReports,
    reports: Vec<DataServerReport>,
    conflicts: Vec<String>,
    /// The generation of the reports; 0 when this node does not lead any more.
    generation: u64,
    complete: bool,
    orders: OrderCounts,
    upkeep: UpkeepStatus,
    /// Deletes that wait for an operator to allow them.
    held_back: u64,
    verification: VerifyStatus,
    cluster_id: Option<String>,
    statuses_asked: usize,
    /// Simulates a lagging node: these operations are applied when the read permit with this number is granted.
    catch_up: Option<(usize, Vec<Op>)>,
    _dir: tempfile::TempDir,
}

impl Actor for Neighbour {
    type Context = Context<Self>;
}

impl Neighbour {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = storage_options(dir.path(), 64 << 20);
        Neighbour {
            storage: Storage::open(&options).unwrap(),
            applied: 0,
            on_propose: Script::Work,
            on_read: Script::Work,
            on_leader: Script::Work,
            on_beat: Script::Work,
            proposals: Vec::new(),
            reads: Vec::new(),
            waits_for_leader: Vec::new(),
            beats: Vec::new(),
            left: Vec::new(),
            conditions: Vec::new(),
            followers: Vec::new(),
            site: SiteReports::default(),
            reports: Vec::new(),
            conflicts: Vec::new(),
            generation: 1,
            complete: true,
            orders: OrderCounts::default(),
            upkeep: UpkeepStatus::default(),
            held_back: 0,
            verification: VerifyStatus::default(),
            cluster_id: Some("c".into()),
            statuses_asked: 0,
            catch_up: None,
            _dir: dir,
        }
    }

    fn reader(&self) -> StateReader {
        self.storage.reader()
    }

    fn apply(&mut self, commands: Vec<Command>) -> Vec<Applied> {
        self.applied += 1;
        let record = log_record(self.applied, &commands);
        self.storage.apply(&[record]).unwrap().remove(0)
    }

    fn apply_ops(&mut self, ops: Vec<Op>) -> Vec<Applied> {
        let time_ms = 1000 + self.applied as i64;
        let command = |op| command_at(time_ms, op);
        self.apply(ops.into_iter().map(command).collect())
    }

    /// Plans and applies a proposal the way a leader does.
    fn commit(&mut self, mut proposal: Propose) -> Result<Applied, ProposeError> {
        let wanted = match &mut proposal.op {
            Op::Client(ClientOp::Allocate { size, plan, .. }) => Some((*size, plan)),
            Op::Client(ClientOp::Put { content, plan, .. }) => Some((content.len() as u64, plan)),
            _ => None,
        };
        if let Some((size, plan)) = wanted.filter(|(size, _)| *size > 0) {
            let servers = self.reader().read(|view| view.servers()).unwrap();
            let healthy: Vec<_> = servers
                .iter()
                .filter(|server| server.status == ServerStatus::Healthy)
                .map(|server| (server.server, FailureDomains::default()))
                .collect();
            let planned = placement::plan(&healthy, size, BLOCK, REPLICAS, 0);
            let too_few = || ProposeError::Refused(placement::too_few(REPLICAS, healthy.len(), 0));
            *plan = Some(planned.ok_or_else(too_few)?);
        }
        let command = Command {
            digest: digest(&proposal.op),
            request_id: proposal.request_id,
            caller: proposal.caller,
            ..command_at(1000 + self.applied as i64, proposal.op)
        };
        Ok(self.apply(vec![command]).remove(0))
    }
}

/// Looks at the neighbour, or changes it.
#[derive(Message)]
#[rtype(result = "()")]
struct With(Box<Look>);

type Look = dyn FnOnce(&mut Neighbour, &mut Context<Neighbour>) + Send;

impl Handler<With> for Neighbour {
    type Result = ();

    fn handle(&mut self, With(look): With, ctx: &mut Self::Context) {
        look(self, ctx);
    }
}

/// Waits for a permit and then does the work.
fn held<T: 'static>(
    gate: Arc<Semaphore>,
    work: impl FnOnce(&mut Neighbour) -> T + 'static,
) -> ResponseActFuture<Neighbour, T> {
    let passed = async move { gate.acquire().await.unwrap().forget() };
    Box::pin(fut::wrap_future(passed).map(move |(), neighbour, _| work(neighbour)))
}

fn answered<T: 'static>(answer: T) -> ResponseActFuture<Neighbour, T> {
    Box::pin(fut::ready(answer))
}

impl Handler<Propose> for Neighbour {
    type Result = ResponseActFuture<Self, Result<Applied, ProposeError>>;

    fn handle(&mut self, proposal: Propose, _: &mut Self::Context) -> Self::Result {
        self.proposals.push(proposal.clone());
        match self.on_propose.clone() {
            Script::Work => answered(self.commit(proposal)),
            Script::Answer(answer) => answered(answer),
            Script::Hold(gate) => held(gate, move |neighbour| neighbour.commit(proposal)),
        }
    }
}

impl Handler<AwaitRead> for Neighbour {
    type Result = ResponseActFuture<Self, Result<(), ReadError>>;

    fn handle(&mut self, question: AwaitRead, _: &mut Self::Context) -> Self::Result {
        self.reads.push(question);
        let due = |(at, _): &mut (usize, Vec<Op>)| *at == self.reads.len();
        if let Some((_, ops)) = self.catch_up.take_if(due) {
            self.apply_ops(ops);
        }
        match self.on_read.clone() {
            Script::Work => answered(Ok(())),
            Script::Answer(answer) => answered(answer),
            Script::Hold(gate) => held(gate, |_| Ok(())),
        }
    }
}

impl Handler<AwaitLeader> for Neighbour {
    type Result = ResponseActFuture<Self, Result<(), ReadError>>;

    fn handle(&mut self, AwaitLeader { deadline }: AwaitLeader, _: &mut Self::Context) -> Self::Result {
        self.waits_for_leader
            .push(deadline.saturating_duration_since(Instant::now()));
        match self.on_leader.clone() {
            Script::Work => answered(Ok(())),
            Script::Answer(answer) => answered(answer),
            Script::Hold(gate) => held(gate, |_| Ok(())),
        }
    }
}

impl Handler<HeartbeatReceived> for Neighbour {
    type Result = ResponseActFuture<Self, Result<Vec<DataServerCommand>, HeartbeatError>>;

    fn handle(&mut self, beat: HeartbeatReceived, _: &mut Self::Context) -> Self::Result {
        self.beats.push(beat);
        match self.on_beat.clone() {
            Script::Work => answered(Ok(Vec::new())),
            Script::Answer(answer) => answered(answer),
            Script::Hold(gate) => held(gate, |_| Ok(Vec::new())),
        }
    }
}

impl Handler<DataServerLeft> for Neighbour {
    type Result = ();

    fn handle(&mut self, left: DataServerLeft, _: &mut Self::Context) {
        self.left.push(left);
    }
}

impl Handler<DiscardReplica> for Neighbour {
    type Result = Result<(), HeartbeatError>;

    fn handle(&mut self, _: DiscardReplica, _: &mut Self::Context) -> Self::Result {
        Err(HeartbeatError::NotLeader)
    }
}

impl Handler<AdmitDataServer> for Neighbour {
    type Result = Result<(), HeartbeatError>;

    fn handle(&mut self, AdmitDataServer { name }: AdmitDataServer, _: &mut Self::Context) -> Self::Result {
        match name.as_str() {
            "ds-1" => Ok(()),
            _ => Err(HeartbeatError::Refused(Refusal::not_found(format!(
                "no DataServer {name}"
            )))),
        }
    }
}

impl Handler<SetServerMode> for Neighbour {
    type Result = Result<(), HeartbeatError>;

    fn handle(&mut self, decided: SetServerMode, _: &mut Self::Context) -> Self::Result {
        let report = self
            .reports
            .iter_mut()
            .find(|report| report.server == decided.server);
        report.unwrap().mode = decided.mode;
        Ok(())
    }
}

impl Handler<GetDataServerReports> for Neighbour {
    type Result = MessageResult<GetDataServerReports>;

    fn handle(&mut self, _: GetDataServerReports, _: &mut Self::Context) -> Self::Result {
        MessageResult(DataServerReports {
            complete: self.complete,
            generation: self.generation,
            servers: self.reports.clone(),
            conflicts: self.conflicts.clone(),
            written_replicas: None,
            refused_for_space: 0,
            is_recording: false,
        })
    }
}

impl Handler<GetTolerance> for Neighbour {
    type Result = MessageResult<GetTolerance>;

    fn handle(&mut self, _: GetTolerance, _: &mut Self::Context) -> Self::Result {
        MessageResult(None)
    }
}

impl Handler<ConditionReported> for Neighbour {
    type Result = ();

    fn handle(&mut self, report: ConditionReported, _: &mut Self::Context) {
        self.conditions.push(report);
    }
}

impl Handler<FollowerReported> for Neighbour {
    type Result = ();

    fn handle(&mut self, report: FollowerReported, _: &mut Self::Context) {
        self.followers.push(report);
    }
}

impl Handler<GetSiteReports> for Neighbour {
    type Result = Result<SiteReports, StorageError>;

    fn handle(&mut self, _: GetSiteReports, _: &mut Self::Context) -> Self::Result {
        Ok(self.site.clone())
    }
}

impl Handler<GetOrders> for Neighbour {
    type Result = MessageResult<GetOrders>;

    fn handle(&mut self, _: GetOrders, _: &mut Self::Context) -> Self::Result {
        MessageResult(self.orders)
    }
}

impl Handler<SessionRenewed> for Neighbour {
    type Result = ();

    fn handle(&mut self, _: SessionRenewed, _: &mut Self::Context) {}
}

impl Handler<LockWanted> for Neighbour {
    type Result = bool;

    fn handle(&mut self, _: LockWanted, _: &mut Self::Context) -> bool {
        false
    }
}

impl Handler<GetUpkeepStatus> for Neighbour {
    type Result = MessageResult<GetUpkeepStatus>;

    fn handle(&mut self, _: GetUpkeepStatus, _: &mut Self::Context) -> Self::Result {
        MessageResult(self.upkeep.clone())
    }
}

impl Handler<AllowMassDelete> for Neighbour {
    type Result = u64;

    fn handle(&mut self, _: AllowMassDelete, _: &mut Self::Context) -> u64 {
        std::mem::take(&mut self.held_back)
    }
}

impl Handler<VerifyState> for Neighbour {
    type Result = MessageResult<VerifyState>;

    fn handle(&mut self, VerifyState { begin }: VerifyState, _: &mut Self::Context) -> Self::Result {
        self.verification.begun += u64::from(begin);
        MessageResult(self.verification.clone())
    }
}

impl Handler<CopyAtSnapshot> for Neighbour {
    type Result = MessageResult<CopyAtSnapshot>;

    fn handle(&mut self, _: CopyAtSnapshot, _: &mut Self::Context) -> Self::Result {
        MessageResult(tokio::sync::oneshot::channel().1)
    }
}

impl Handler<GetStatus> for Neighbour {
    type Result = MessageResult<GetStatus>;

    fn handle(&mut self, _: GetStatus, _: &mut Self::Context) -> Self::Result {
        self.statuses_asked += 1;
        MessageResult(NodeStatus {
            name: "meta-1".into(),
            cluster_id: self.cluster_id.clone(),
            raft: RaftStatus {
                incarnation: 71,
                role: Role::Leader,
                term: 4,
                leader: Some("meta-1".into()),
                last_log: Some(9),
                committed: Some(8),
                applied: Some(7),
                snapshot: None,
                purged: Some(0),
                members: vec![MemberStatus {
                    name: "meta-1".into(),
                    incarnation: 71,
                    raft_addr: "h:1".into(),
                    grpc_addr: "h:2".into(),
                    voter: true,
                    leaving: false,
                    matched: Some(9),
                }],
            },
            space: SpaceStatus::with(20, 30),
            writes_refused: Some("too little space".into()),
        })
    }
}

/// The refusal of a follower that knows the leader.
fn redirection() -> (Code, String, Option<String>) {
    let leader = "localhost:9099".to_owned();
    (Code::Unavailable, "not the leader".to_owned(), Some(leader))
}

/// A running gateway, the scripted actor and a client.
struct Rig {
    addr: SocketAddr,
    /// What the Raft node publishes.
    leadership: watch::Sender<LeadershipChanged>,
    members: watch::Sender<Vec<Node>>,
    gateway: Addr<GatewayActor>,
    neighbour: Addr<Neighbour>,
    client: MetaServerServiceClient<Channel>,
    channel: Channel,
}

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    (listener, addr)
}

fn leader(name: &str, grpc_addr: &str) -> Leader {
    Leader {
        id: 71,
        node: Node {
            name: name.into(),
            raft_addr: "localhost:1".into(),
            grpc_addr: grpc_addr.into(),
            ..Node::default()
        },
    }
}

fn news(term: u64, role: Role, leader: Option<Leader>) -> LeadershipChanged {
    LeadershipChanged { term, role, leader }
}

/// Returns the settings of a gateway whose two configured peers do not exist.
fn settings(name: &str, addr: SocketAddr) -> GatewaySettings {
    GatewaySettings {
        node_name: name.into(),
        grpc_addr: addr.to_string(),
        raft_addr: "localhost:1".into(),
        peers: vec![
            (name.into(), addr.to_string()),
            ("meta-8".into(), "localhost:9098".into()),
            ("meta-9".into(), "localhost:9099".into()),
        ],
        tls: minfs_security::Tls::off(),
        tickets: minfs_security::callers::tickets::TicketOffice::closed(),
        request_timeout: Duration::from_secs(30),
        max_in_flight: 64,
        connections: Capacity {
            served: 64,
            excess: 8,
        },
        connection_metrics: Default::default(),
        slow_request: None,
        replication: 3,
        min_write_replicas: 2,
        min_free: 0.1,
        backup_to: None,
        at_rest: Default::default(),
        backup_key_file: None,
        config_text: String::new(),
        max_file_size: LARGEST,
        block_size: BLOCK,
        member_since_ms: 0,
        history_keep: Duration::ZERO,
        port_beside: None,
        starting_time: Duration::ZERO,
        security: Default::default(),
    }
}

struct NoMetrics;

impl minfs_daemon::monitoring::Monitored for NoMetrics {
    fn check_ready(&self) -> futures::future::BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn metrics(
        &self,
    ) -> futures::future::BoxFuture<
        '_,
        minfs_daemon::observability::metrics::prometheus_client::registry::Registry,
    > {
        Box::pin(async { minfs_daemon::observability::metrics::registry() })
    }
}

fn neighbours(
    neighbour: &Addr<Neighbour>,
    leadership: watch::Receiver<LeadershipChanged>,
) -> GatewayNeighbours {
    GatewayNeighbours {
        key_uses: Default::default(),
        clock: Default::default(),
        leadership,
        members: watch::Sender::default().subscribe(),
        membership: MembershipClient::new(mpsc::channel(1).0),
        raft_node: RaftNodeClient::new(neighbour),
        store: StoreClient::new(neighbour.clone().recipient()),
        registry: RegistryClient::new(neighbour),
        scheduler: SchedulerClient::new(neighbour),
        auditor: AuditorClient::new(neighbour),
        surveyor: SurveyorClient::new(neighbour),
        monitor: Arc::new(NoMetrics),
    }
}

impl Rig {
    /// Starts `meta-1` as the leader. Its two configured peers do not exist.
    async fn leading() -> Rig {
        Rig::leading_with(|_| {}).await
    }

    async fn leading_with(change: impl FnOnce(&mut GatewaySettings)) -> Rig {
        let rig = Rig::start("meta-1", change).await;
        let myself = leader("meta-1", &rig.addr.to_string());
        rig.tell(news(1, Role::Leader, Some(myself))).await;
        rig
    }

    /// Starts the leader, and registers `count` DataServers.
    async fn with_data_servers(count: u32) -> Rig {
        let rig = Rig::leading().await;
        rig.data_servers(count).await;
        rig
    }

    /// A gateway that knows no leader yet.
    async fn start(name: &str, change: impl FnOnce(&mut GatewaySettings)) -> Rig {
        let (old_listener, old_addr) = listener().await;
        let (listener, addr) = listener().await;
        let mut settings = settings(name, addr);
        change(&mut settings);
        // If there is a port for old clients, the rig's client uses it.
        let old = Some(old_listener).zip(settings.security.old_clients.clone());
        let called = if old.is_some() { old_addr } else { addr };
        let neighbour = Neighbour::new();
        let reader = neighbour.reader();
        let neighbour = neighbour.start();
        let leadership = watch::Sender::new(LeadershipChanged::UNKNOWN);
        let members = watch::Sender::default();
        let gateway = start(
            settings,
            GatewayNeighbours {
                members: members.subscribe(),
                ..neighbours(&neighbour, leadership.subscribe())
            },
            reader,
            (listener, old),
            Threads::none(),
            count_calls(),
        );
        let endpoint = Endpoint::from_shared(format!("http://{called}")).unwrap();
        let channel = endpoint.connect().await.unwrap();
        Rig {
            addr,
            leadership,
            members,
            gateway,
            neighbour,
            client: MetaServerServiceClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            channel,
        }
    }

    /// Publishes who leads and tells the gateway, as the Raft node does.
    async fn tell(&self, news: LeadershipChanged) {
        self.leadership.send_replace(news.clone());
        self.gateway.send(news).await.unwrap();
    }

    /// Looks at the neighbour, or changes it.
    async fn with<R: Send + 'static>(
        &self,
        look: impl FnOnce(&mut Neighbour, &mut Context<Neighbour>) -> R + Send + 'static,
    ) -> R {
        let (tx, rx) = tokio::sync::oneshot::channel();
        let look = With(Box::new(move |neighbour, ctx| {
            let _ = tx.send(look(neighbour, ctx));
        }));
        self.neighbour.send(look).await.unwrap();
        rx.await.unwrap()
    }

    /// Registers DataServers `ds-1` to `ds-n` at `ds-1:8000` and so on.
    async fn data_servers(&self, n: u32) {
        self.with(move |neighbour, _| neighbour.apply_ops(registrations(1..=n)))
            .await;
    }

    async fn mkdir(&self, path: &str) {
        self.create(path, FileType::Directory as i32).await.unwrap();
    }

    async fn create(&self, path: &str, kind: i32) -> Result<Response<SimpleResponse>, Status> {
        self.client.clone().create_node(creation(path, kind)).await
    }

    async fn stat(&self, path: &str) -> Result<StatInfo, Status> {
        let request = GetNodeInfoRequest { path: path.into() };
        let answer = self.client.clone().get_node_info(request).await?;
        Ok(answer.into_inner().stat_info.unwrap())
    }

    async fn list(&self, path: &str) -> Result<Vec<StatInfo>, Status> {
        let request = ListDirectoryRequest { path: path.into() };
        Ok(self
            .client
            .clone()
            .list_directory(request)
            .await?
            .into_inner()
            .nodes)
    }

    async fn delete(&self, path: &str, recursive: bool) -> Result<(), Status> {
        let request = DeleteNodeRequest {
            path: path.into(),
            recursive,
        };
        self.client.clone().delete_node(request).await.map(|_| ())
    }

    async fn blocks(&self, path: &str, size: i64) -> Result<GetBlockLocationsResponse, Status> {
        let request = GetBlockLocationsRequest {
            path: path.into(),
            size,
            ..Default::default()
        };
        Ok(self
            .client
            .clone()
            .get_block_locations(request)
            .await?
            .into_inner())
    }

    async fn finalize(&self, path: &str, inode: u64, size: i64) -> Result<(), Status> {
        let request = FinalizeWriteRequest {
            path: path.into(),
            inode,
            size,
            md5: "d41d8".into(),
            ..Default::default()
        };
        self.client.clone().finalize_write(request).await.map(|_| ())
    }

    /// Writes a file as the SDK does.
    async fn write(&self, path: &str, size: i64) -> GetBlockLocationsResponse {
        let blocks = self.blocks(path, size).await.unwrap();
        self.finalize(path, blocks.inode, size).await.unwrap();
        blocks
    }

    async fn replication(&self, path: &str) -> Result<GetReplicationInfoResponse, Status> {
        let request = GetReplicationInfoRequest { path: path.into() };
        Ok(self
            .client
            .clone()
            .get_replication_info(request)
            .await?
            .into_inner())
    }

    async fn beat(&self, id: &str, addr: &str) -> Result<Vec<minfs_proto::dfs::Command>, Status> {
        let request = HeartbeatRequest {
            data_server_id: id.into(),
            data_server_addr: addr.into(),
            block_count: 2,
            free_space: 3,
            block_ids_report: vec![1, 5].into(),
            total_capacity: 4,
            ..Default::default()
        };
        Ok(self
            .client
            .clone()
            .heartbeat(request)
            .await?
            .into_inner()
            .commands)
    }

    fn admin(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel.clone())
    }

    async fn get_leader(&self) -> GetLeaderResponse {
        let answer = self.client.clone().get_leader(GetLeaderRequest {}).await;
        answer.unwrap().into_inner()
    }

    async fn cluster_info(&self) -> Result<ClusterInfo, Status> {
        let answer = self
            .client
            .clone()
            .get_cluster_info(GetClusterInfoRequest {})
            .await?;
        Ok(answer.into_inner().cluster_info.unwrap())
    }
}

fn registrations(numbers: impl Iterator<Item = u32>) -> Vec<Op> {
    let registration = |n| register_server(&format!("ds-{n}"), &format!("ds-{n}:8000"));
    numbers.map(registration).collect()
}

/// Returns a block report whose time is later than all writes of the test.
fn report(server: u32, blocks: &[u64]) -> DataServerReport {
    DataServerReport {
        addr: format!("ds-{server}:8000"),
        reported_ms: Some(i64::MAX),
        blocks: blocks.into(),
        free_space: 1 << 20,
        total_capacity: 3 << 20,
        ..crate::testing::report(server)
    }
}

/// Code, message and leader of a refusal.
#[track_caller]
fn refusal<T: std::fmt::Debug>(outcome: Result<T, Status>) -> (Code, String, Option<String>) {
    let status = outcome.unwrap_err();
    let leader = status.metadata().get(metadata::LEADER);
    let leader = leader.map(|leader| leader.to_str().unwrap().to_owned());
    (status.code(), status.message().to_owned(), leader)
}

/// Code and message of a refusal.
#[track_caller]
fn refused<T: std::fmt::Debug>(outcome: Result<T, Status>) -> (Code, String) {
    let (code, message, _) = refusal(outcome);
    (code, message)
}

/// Waits until `fact` returns true, for at most 20 seconds.
async fn until(what: &str, mut fact: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !fact().await {
        assert!(Instant::now() < deadline, "never happened: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn locate_request(target: Option<v1::Target>) -> v1::LocateRequest {
    v1::LocateRequest {
        target,
        ..Default::default()
    }
}

fn list_request(target: Option<v1::Target>) -> v1::ListRequest {
    v1::ListRequest {
        target,
        ..Default::default()
    }
}

fn heartbeat_request(data_server_id: String, data_server_addr: String) -> HeartbeatRequest {
    HeartbeatRequest {
        data_server_id,
        data_server_addr,
        ..Default::default()
    }
}

fn creation(path: &str, r#type: i32) -> CreateNodeRequest {
    let path = path.to_owned();
    CreateNodeRequest { path, r#type }
}

fn set_header<T>(request: &mut tonic::Request<T>, name: &'static str, value: &str) {
    request.metadata_mut().insert(name, value.parse().unwrap());
}
