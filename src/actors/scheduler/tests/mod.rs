//! Sends messages to the scheduler, and checks what it orders and proposes.
//!
//! This file has the surroundings of the actor, and tests its timers.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use actix::Addr;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_state::domain::command::{ClientOp, Op, Outcome, UpkeepOp};
use minfs_state::domain::state::{BlockRun, ServerStatus, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::space::SpaceStatus;
use minfs_state::storage::testing::{plan_of, register_server, set_status};
use tokio::sync::{Semaphore, watch};

use super::super::data_servers::messages::{DataServerReport, DataServerReports};
use super::super::raft_node::messages::{ProposeError, ReadError, Role};
use super::super::testing::{
    Probe, TestState, allocate, create, delete, expire_all, finalize, mkdir, role, wait_until,
};
use super::*;

mod free_space;
mod fsck;
mod gc;
mod quotas;
mod reclaim;
mod sessions;
mod slices;

/// Returns settings whose timers are so slow that tests must send the timer messages themselves. The history expires at
/// once.
fn settings() -> SchedulerSettings {
    let slow = Duration::from_hours(1);
    SchedulerSettings {
        erasure_delay: Duration::ZERO,
        replication: 3,
        heartbeat_timeout: slow,
        permanent_down_threshold: slow,
        poll_interval: slow,
        fsck_interval: slow,
        gc_interval: slow,
        write_lease: slow,
        late_writes: Duration::ZERO,
        orphan_grace: slow * 2,
        mass_delete_share: 0.2,
        balances: true,
        keep_past: Duration::ZERO,
        min_free: 0.15,
        min_free_after_restore: 0.01,
    }
}

/// The actor under test, and its surroundings. The Raft node commits one proposal for each permit of `gate`.
struct Harness {
    state: TestState,
    raft: Probe<Propose>,
    gate: Rc<Semaphore>,
    /// The next proposals get these answers, and are not committed.
    answers: Rc<RefCell<VecDeque<ProposeError>>>,
    /// The read index that the Raft node answers. Each answer needs a permit of `confirmations`.
    index: Rc<RefCell<Result<u64, ReadError>>>,
    confirmations: Rc<Semaphore>,
    read_index: Probe<GetReadIndex>,
    check_health: Probe<CheckHealth>,
    /// The reports that `data_servers` answers.
    reported: Rc<RefCell<DataServerReports>>,
    reports: Probe<GetDataServerReports>,
    repair: Probe<RepairReplicas>,
    remove: Probe<RemoveGarbage>,
    /// The disk space of this node.
    space: watch::Sender<SpaceStatus>,
    actor: Addr<SchedulerActor>,
}

impl Harness {
    /// Creates the harness with a state that has already applied a command, so that the time of its root is set.
    fn new(settings: SchedulerSettings) -> Self {
        let state = TestState::empty();
        state
            .apply(Op::Upkeep(UpkeepOp::AddServedTime { ms: 1 }))
            .unwrap();
        Harness::with(settings, state)
    }

    fn with(settings: SchedulerSettings, state: TestState) -> Self {
        let gate = Rc::new(Semaphore::new(0));
        let answers = Rc::new(RefCell::new(VecDeque::new()));
        let log = state.clone();
        let permits = gate.clone();
        let failures = answers.clone();
        let raft = Probe::slow(move |proposal: &Propose| {
            let log = log.clone();
            let permits = permits.clone();
            let op = proposal.op.clone();
            let failures = failures.clone();
            async move {
                permits.acquire().await.unwrap().forget();
                let failure: Option<ProposeError> = failures.borrow_mut().pop_front();
                failure.map_or_else(|| Ok(log.apply(op)), Err)
            }
        });
        let index = Rc::new(RefCell::new(Ok(0)));
        let confirmations = Rc::new(Semaphore::new(Semaphore::MAX_PERMITS));
        let committed = index.clone();
        let permits = confirmations.clone();
        let read_index = Probe::slow(move |_: &GetReadIndex| {
            let committed = committed.clone();
            let permits = permits.clone();
            async move {
                permits.acquire().await.unwrap().forget();
                committed.borrow().clone()
            }
        });
        let check_health = Probe::new(|_: &CheckHealth| ());
        let reported = Rc::new(RefCell::new(DataServerReports::default()));
        let answer = reported.clone();
        let reports = Probe::new(move |_: &GetDataServerReports| answer.borrow().clone());
        let repair = Probe::new(|_: &RepairReplicas| ());
        let remove = Probe::new(|_: &RemoveGarbage| ());
        let neighbours = SchedulerNeighbours {
            propose: raft.recipient(),
            read_index: read_index.recipient(),
            check_health: check_health.recipient(),
            reports: reports.recipient(),
            repair: repair.recipient(),
            remove: remove.recipient(),
        };
        let space = watch::Sender::new(SpaceStatus::with(u64::MAX, 0));
        let actor = SchedulerActor::new(
            settings,
            state.reader(),
            Clock::default(),
            space.subscribe(),
            neighbours,
        );
        Harness {
            state,
            raft,
            gate,
            answers,
            index,
            confirmations,
            read_index,
            check_health,
            reported,
            reports,
            repair,
            remove,
            space,
            actor: actor.start(),
        }
    }

    /// A leader with `servers` registered DataServers, which have reported no blocks. The Raft node commits every
    /// proposal.
    async fn leading(settings: SchedulerSettings, servers: u32) -> Self {
        let harness = Harness::new(settings);
        harness.gate.add_permits(1 << 20);
        harness.becomes(1, Role::Leader).await;
        for server in 1..=servers {
            let register = register_server(&format!("ds-{server}"), &format!("host-{server}:8000"));
            harness.state.apply(register).unwrap();
            harness
                .reported
                .borrow_mut()
                .servers
                .push(crate::testing::report(server));
        }
        harness.reported.borrow_mut().complete = true;
        harness
    }

    async fn becomes(&self, term: u64, now: Role) {
        self.actor.send(role(term, now)).await.unwrap();
    }

    /// From now on, a DataServer reports these blocks.
    fn reports(&self, server: u32, blocks: &[u64]) {
        self.change(server, |report| report.blocks = blocks.into());
    }

    /// A DataServer is down.
    fn loses(&self, server: u32) {
        let status = ServerStatus::Down;
        let server_id = ServerId(server);
        self.state.apply(set_status(server_id.0, status)).unwrap();
        self.change(server, |report| {
            (report.status, report.alive, report.takes_blocks) = (status, false, false);
        });
    }

    /// The orders of FSCK so far, without their generations.
    async fn repairs(&mut self) -> Vec<RepairReplicas> {
        let mut orders = self.repair.so_far().await;
        for order in &mut orders {
            order.generation = 0;
        }
        orders
    }

    fn change(&self, server: u32, change: impl FnOnce(&mut DataServerReport)) {
        let mut reported = self.reported.borrow_mut();
        change(&mut reported.servers[server as usize - 1]);
        reported.generation += 1;
    }

    /// Allocates blocks of 4 bytes with two replicas for a file, and does not finalize it.
    fn allocate(&self, path: &str, blocks: u64, servers: &[u32]) -> BlockRun {
        self.allocated(path, blocks, servers).1
    }

    fn allocated(&self, path: &str, blocks: u64, servers: &[u32]) -> (InodeId, BlockRun) {
        let plan = plan_of(4, 2, servers);
        match self.state.apply(allocate(path, blocks * 4, Some(plan))).unwrap() {
            Outcome::Allocated { inode, blocks } => (inode, blocks),
            other => panic!("{other:?}"),
        }
    }

    /// Allocates blocks like `allocate`, and also finalizes the write.
    fn write(&self, path: &str, blocks: u64, servers: &[u32]) -> BlockRun {
        let (inode, run) = self.allocated(path, blocks, servers);
        self.state.apply(finalize(path, inode, blocks * 4)).unwrap();
        run
    }

    /// Deletes a file permanently, by also expiring its history.
    fn delete(&self, path: &str) {
        self.state.apply(delete(path)).unwrap();
        self.state.apply(expire_all()).unwrap();
    }

    async fn next_proposal(&mut self) -> Op {
        self.raft.next().await.op
    }

    /// Waits until no pass is under way.
    async fn idle(&self) {
        let wait = async {
            loop {
                let busy = self.actor.send(GetActivity).await.unwrap();
                if !busy.fsck && !busy.gc {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let idle = tokio::time::timeout(Duration::from_secs(30), wait).await;
        idle.expect("the pass is over within 30 s");
    }

    /// Runs one pass of FSCK to its end.
    async fn fsck(&self) {
        self.actor.send(FsckDue).await.unwrap();
        self.idle().await;
    }

    /// Runs one pass of garbage collection to its end.
    async fn gc(&self) {
        self.actor.send(GcDue).await.unwrap();
        self.idle().await;
    }

    /// What was proposed since the last call.
    async fn proposed(&mut self) -> Vec<Op> {
        let proposals = self.raft.so_far().await;
        proposals.into_iter().map(|proposal| proposal.op).collect()
    }

    /// Checks that the actor has proposed and ordered nothing.
    async fn nothing_left(&mut self, what: &str) {
        assert_eq!(self.proposed().await, [], "{what}");
        assert_eq!(self.repair.so_far().await, [], "{what}");
        assert_eq!(self.remove.so_far().await, [], "{what}");
    }
}

/// Asks what is under way.
#[derive(actix::Message)]
#[rtype(result = "Activity")]
struct GetActivity;

struct Activity {
    reclaiming: bool,
    fsck: bool,
    gc: bool,
}

impl Handler<GetActivity> for SchedulerActor {
    type Result = MessageResult<GetActivity>;

    fn handle(&mut self, _: GetActivity, _: &mut Context<Self>) -> Self::Result {
        MessageResult(Activity {
            reclaiming: self.reclaiming.is_running(),
            fsck: self.fsck.is_running(),
            gc: self.gc.is_running(),
        })
    }
}

fn ids(servers: &[u32]) -> Vec<ServerId> {
    servers.iter().copied().map(ServerId).collect()
}

#[actix::test]
async fn health_is_checked_only_while_this_node_leads() {
    let mut harness = Harness::new(settings());
    harness.actor.send(HealthCheckDue).await.unwrap();
    harness.becomes(2, Role::Follower).await;
    harness.actor.send(HealthCheckDue).await.unwrap();
    harness.becomes(1, Role::Leader).await;
    harness.actor.send(HealthCheckDue).await.unwrap();
    assert_eq!(
        harness.check_health.so_far().await,
        [],
        "a message of an older term"
    );
    harness.becomes(3, Role::Leader).await;
    harness.actor.send(HealthCheckDue).await.unwrap();
    assert_eq!(harness.check_health.so_far().await.len(), 1);
    harness.becomes(3, Role::Follower).await;
    harness.actor.send(HealthCheckDue).await.unwrap();
    assert_eq!(harness.check_health.so_far().await, []);
}

fn fast() -> SchedulerSettings {
    let fast = Duration::from_millis(1);
    SchedulerSettings {
        heartbeat_timeout: fast,
        poll_interval: fast,
        fsck_interval: fast,
        gc_interval: fast,
        ..settings()
    }
}

#[actix::test]
async fn the_timers_start_with_the_actor() {
    let mut harness = Harness::leading(fast(), 1).await;
    harness.check_health.next().await;
    harness.check_health.next().await;
    harness.repair.next().await;
    harness.repair.next().await;
    harness.remove.next().await;
    harness.remove.next().await;
    harness.state.apply(create("/f")).unwrap();
    harness.state.apply(delete("/f")).unwrap();
    std::assert_matches!(
        harness.next_proposal().await,
        Op::Upkeep(UpkeepOp::Reclaim { .. })
    );
}

#[actix::test]
async fn the_timers_do_not_keep_the_actor_alive() {
    let harness = Harness::new(fast());
    let Harness { actor, .. } = harness;
    let gone = actor.downgrade();
    drop(actor);
    // Only the timers still refer to the actor, and they must not keep it alive.
    wait_until("the actor is gone", || {
        !gone.upgrade().is_some_and(|actor| actor.connected())
    })
    .await;
}

#[actix::test]
async fn the_actor_survives_when_other_actors_have_stopped() {
    let harness = Harness::leading(settings(), 1).await;
    harness.state.apply(create("/f")).unwrap();
    harness.state.apply(delete("/f")).unwrap();
    harness.check_health.stop().await;
    harness.raft.stop().await;
    harness.repair.stop().await;
    harness.remove.stop().await;
    for _ in 0..2 {
        harness.actor.send(HealthCheckDue).await.unwrap();
        harness.actor.send(ReclaimDue).await.unwrap();
        harness.fsck().await;
        harness.gc().await;
    }
    harness.read_index.stop().await;
    harness.fsck().await;
    harness.reports.stop().await;
    harness.gc().await;
    harness.actor.send(EarlyPassCheckDue).await.unwrap();
    assert!(harness.actor.connected());
}
