//! Helpers for the tests of actors: probes that replace other actors, and a state on disk.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::rc::Rc;
use std::time::{Duration, Instant};

use actix::{Actor, ActorContext, Addr, Context, Handler, Message, Recipient, ResponseFuture};
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_raft::clock::Clock;
use minfs_state::domain::blocks::placement::Replicas;
use minfs_state::domain::command::{AllocationPlan, Applied, Op, UpkeepOp};
use minfs_state::domain::state::{ALL_OWN, Checksums, DataServer, ServerMode, ServerStatus, Stamp};
use minfs_state::space::SpaceStatus;
use minfs_state::storage::testing::{
    allocation, command_at, finalize_with, log_record, register_server, remove, storage_options,
};
pub use minfs_state::storage::testing::{mkdir, move_replica, target, touch as create};
use minfs_state::storage::{StateReader, Storage};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};

use super::data_servers::DataServersSettings;
use super::data_servers::allocation::{AllocationPlanner, Contacts};
use super::raft_node::messages::{LeadershipChanged, Role};
use crate::data_servers::messages::{DataServerReport, HeartbeatReceived, Removal};
use crate::raft_node::messages::{MemberStatus, NodeStatus, RaftStatus};

type Answer<M> = Box<dyn FnMut(&M) -> ResponseFuture<<M as Message>::Result>>;

/// The actor behind a [`Probe`].
struct ProbeActor<M: Message> {
    received: mpsc::UnboundedSender<M>,
    answer: Answer<M>,
}

/// Replaces an actor that handles `M`. It records the messages and answers them with a closure.
pub struct Probe<M: Message + Send + 'static>
where
    M::Result: Send,
{
    actor: Addr<ProbeActor<M>>,
    received: mpsc::UnboundedReceiver<M>,
}

impl<M> Probe<M>
where
    M: Message + Clone + Send + 'static,
    M::Result: Send + 'static,
{
    /// A probe that answers at once.
    pub fn new(mut answer: impl FnMut(&M) -> M::Result + 'static) -> Self {
        Probe::slow(move |message| std::future::ready(answer(message)))
    }

    /// A probe whose answers are futures.
    pub fn slow<F>(mut answer: impl FnMut(&M) -> F + 'static) -> Self
    where
        F: Future<Output = M::Result> + 'static,
    {
        let (sender, received) = mpsc::unbounded_channel();
        let actor = ProbeActor {
            received: sender,
            answer: Box::new(move |message| Box::pin(answer(message))),
        };
        Probe {
            actor: actor.start(),
            received,
        }
    }

    /// The address for the actor under test.
    pub fn recipient(&self) -> Recipient<M> {
        self.actor.clone().recipient()
    }

    /// Waits for the next message.
    pub async fn next(&mut self) -> M {
        let next = tokio::time::timeout(Duration::from_secs(10), self.received.recv()).await;
        next.expect("a message within 10 s").expect("the probe runs")
    }

    /// The messages that have arrived by now and were not taken yet.
    pub async fn so_far(&mut self) -> Vec<M> {
        self.actor.send(Fence::default()).await.expect("the probe runs");
        std::iter::from_fn(|| self.received.try_recv().ok()).collect()
    }

    /// Stops the probe. Its mailbox is closed when this returns.
    pub async fn stop(&self) {
        let fence = Fence {
            stop: true,
            probe: PhantomData,
        };
        // The probe may stop before it answers.
        let _ = self.actor.send(fence).await;
        wait_until("the probe is gone", || !self.actor.connected()).await;
    }
}

impl<M: Message> Unpin for ProbeActor<M> {}

impl<M: Message + 'static> Actor for ProbeActor<M> {
    type Context = Context<Self>;
}

impl<M> Handler<M> for ProbeActor<M>
where
    M: Message + Clone + Send + 'static,
    M::Result: Send,
{
    type Result = ResponseFuture<M::Result>;

    fn handle(&mut self, message: M, _: &mut Context<Self>) -> Self::Result {
        let answer = (self.answer)(&message);
        // The test may have ended.
        let _ = self.received.send(message);
        answer
    }
}

/// A message that is answered once all earlier messages in the mailbox are handled. It is generic over `M` so that its
/// `Handler` impl cannot overlap with the impl for `M`.
struct Fence<M> {
    stop: bool,
    probe: PhantomData<fn() -> M>,
}

impl<M> Default for Fence<M> {
    fn default() -> Self {
        Fence {
            stop: false,
            probe: PhantomData,
        }
    }
}

impl<M> Message for Fence<M> {
    type Result = ();
}

impl<M> Handler<Fence<M>> for ProbeActor<M>
where
    M: Message + 'static,
{
    type Result = ();

    fn handle(&mut self, fence: Fence<M>, ctx: &mut Context<Self>) {
        if fence.stop {
            ctx.stop();
        }
    }
}

/// Waits until `fact` returns `true`; panics after 10 s.
pub async fn wait_until(what: &str, mut fact: impl FnMut() -> bool) {
    let wait = async {
        while !fact() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let held = tokio::time::timeout(Duration::from_secs(10), wait).await;
    held.unwrap_or_else(|_| panic!("10 s without: {what}"));
}

/// The state of a node in a temporary directory. Commands change it as if they came from the log.
#[derive(Clone)]
pub struct TestState(Rc<RefCell<Disk>>);

struct Disk {
    _dir: TempDir,
    storage: Storage,
    index: u64,
}

impl TestState {
    /// A state with the root directory only.
    pub fn empty() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&storage_options(dir.path(), 1 << 30));
        TestState(Rc::new(RefCell::new(Disk {
            _dir: dir,
            storage: storage.unwrap(),
            index: 0,
        })))
    }

    /// A reader for the actor under test.
    pub fn reader(&self) -> StateReader {
        self.0.borrow().storage.reader()
    }

    /// Applies one command.
    pub fn apply(&self, op: Op) -> Applied {
        let disk = &mut *self.0.borrow_mut();
        disk.index += 1;
        let command = command_at(1_700_000_000_000 + disk.index as i64, op);
        let record = log_record(disk.index, &[command]);
        let mut answers = disk.storage.apply(&[record]).unwrap();
        answers.remove(0).remove(0)
    }

    /// The registered DataServers, ordered by number.
    pub fn servers(&self) -> Vec<DataServer> {
        use minfs_state::domain::tables::ReadTables;
        self.reader().read(|view| view.servers()).unwrap()
    }
}

/// Deletes a file, or a directory with everything below it.
pub fn delete(path: &str) -> Op {
    remove(path, true)
}

/// Lets everything expire that was deleted or replaced.
pub fn expire_all() -> Op {
    Op::Upkeep(UpkeepOp::Reclaim {
        limit: u32::MAX,
        horizon: Stamp::PRESENT,
    })
}

/// Allocates blocks for a file as old clients do.
pub fn allocate(path: &str, size: u64, plan: Option<AllocationPlan>) -> Op {
    Op::Client(allocation(target(path), size, plan, false))
}

/// Ends a write of an old client.
pub fn finalize(path: &str, inode: InodeId, size: u64) -> Op {
    finalize_with(path, inode, size, Checksums::default())
}

/// DataServer `ds-N` at `host-N:800N`, with blocks of this cluster only.
pub fn register_data_server(n: u32) -> Op {
    register_server(&format!("ds-{n}"), &format!("host-{n}:800{n}"))
}

/// Plans allocations with at least `at_least` of the DataServers that are healthy in `state`.
pub fn planner(state: &TestState, at_least: u32) -> AllocationPlanner {
    let settings = DataServersSettings {
        erasure_rate: 1 << 20,
        heartbeat_timeout: Duration::from_secs(15),
        permanent_down_threshold: Duration::from_mins(1),
        block_size: 4 << 20,
        replicas: Replicas { wanted: 3, at_least },
        max_concurrent_repairs: 1,
        balance_rate: 1 << 20,
    };
    let contacts = watch::Sender::new(Contacts::default());
    AllocationPlanner::new(settings, state.reader(), Clock::default(), contacts.subscribe())
}

/// The removal of a block from the DataServer with this number.
pub fn removal(server: u32, block: u64) -> Removal {
    Removal {
        server: ServerId(server),
        block: BlockId(block),
    }
}

/// The message that this node has this role in `term`.
pub fn role(term: u64, role: Role) -> LeadershipChanged {
    LeadershipChanged {
        term,
        role,
        leader: None,
    }
}

/// A heartbeat of the DataServer `ds-N`, with the full list of its blocks.
pub fn heartbeat(n: u32, blocks: Vec<u64>) -> HeartbeatReceived {
    HeartbeatReceived {
        served: None,
        process: 0,
        id: format!("ds-{n}"),
        addr: format!("host-{n}:800{n}"),
        changes: None,
        blocks: blocks.into(),
        free_space: 1 << 40,
        total_capacity: 1 << 41,
        deadline: Instant::now() + Duration::from_mins(1),
        addr_is_derived: false,
        is_probed: false,
        of_this_cluster: true,
        disk_failure: None,
        encryption: None,
        blank: false,
        connection: u64::from(n),
        zone: String::new(),
        assembles: false,
    }
}

/// The report of a healthy DataServer without blocks.
pub fn report(server: u32) -> DataServerReport {
    DataServerReport {
        takes_shards: true,
        server: ServerId(server),
        id: format!("ds-{server}"),
        addr: format!("host-{server}:8000"),
        status: ServerStatus::Healthy,
        // Later than every command of the test state.
        reported_ms: Some(1_800_000_000_000),
        blocks: Default::default(),
        corrupt: Default::default(),
        just_gone: Default::default(),
        is_listing: false,
        takes_blocks: true,
        free_space: 1 << 40,
        total_capacity: 1 << 40,
        alive: true,
        has_left: false,
        own_from: ALL_OWN,
        foreign_blocks: 0,
        disk_failure: None,
        encryption: None,
        blank: false,
        zone: String::new(),
        mode: ServerMode::Normal,
    }
}

/// Returns the status of the follower `meta-1` in a cluster with these members.
pub fn node_status(members: Vec<MemberStatus>) -> NodeStatus {
    NodeStatus {
        name: "meta-1".to_owned(),
        cluster_id: None,
        space: SpaceStatus::with(20, 30),
        writes_refused: None,
        raft: RaftStatus {
            incarnation: 1,
            role: Role::Follower,
            term: 1,
            leader: None,
            last_log: None,
            committed: None,
            applied: None,
            snapshot: None,
            purged: None,
            members,
        },
    }
}

/// Returns the status of a voting member with the name `meta-{id}`.
pub fn member(id: u64) -> MemberStatus {
    MemberStatus {
        name: format!("meta-{id}"),
        incarnation: id,
        raft_addr: String::new(),
        grpc_addr: format!("host-{id}:9090"),
        voter: true,
        leaving: false,
        matched: None,
    }
}
