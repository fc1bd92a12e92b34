//! Sends messages to the actor and checks what it answers and proposes. The Raft node is a probe: it applies each
//! proposal to a real state.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use actix::Addr;
use minfs_proto::ids::BlockId;
use minfs_state::domain::command::{AllocationPlan, Op, Outcome, Refusal, RefusalKind, UpkeepOp};
use minfs_state::domain::state::{BlockRun, ServerStatus};
use minfs_state::storage::testing::{plan_of, set_status};
use tokio::sync::Semaphore;

use super::super::raft_node::messages::{ProposeError, Role};
use super::super::testing::{
    Probe, TestState, allocate, finalize, heartbeat, register_data_server, role, wait_until,
};
use super::allocation::AllocationPlanner;
use super::heartbeats::HeartbeatAnswer;
use super::messages::*;
use super::*;

mod admission;
mod coding;
mod decisions;
mod doubts;
mod health;
mod heartbeats;
mod leaving;
mod orders;
mod rewrites;
mod sealing;
mod simulation;

const MS: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(15);
const THRESHOLD: Duration = Duration::from_mins(1);
const BLOCK: u64 = 4 << 20;

fn settings() -> DataServersSettings {
    DataServersSettings {
        erasure_rate: 1 << 20,
        heartbeat_timeout: TIMEOUT,
        permanent_down_threshold: THRESHOLD,
        block_size: BLOCK,
        replicas: Replicas {
            wanted: 3,
            at_least: 2,
        },
        max_concurrent_repairs: 100,
        balance_rate: 1 << 20,
    }
}

/// The actor under test, and its surroundings.
struct Harness {
    state: TestState,
    raft: Probe<Propose>,
    actor: Addr<DataServersActor>,
    planner: RefCell<AllocationPlanner>,
    term: Cell<u64>,
}

impl Harness {
    /// The Raft node commits at once.
    fn new() -> Self {
        Self::with(settings(), None)
    }

    /// The Raft node commits one proposal for each permit.
    fn gated() -> (Self, Rc<Semaphore>) {
        let gate = Rc::new(Semaphore::new(0));
        (Self::with(settings(), Some(gate.clone())), gate)
    }

    fn with(settings: DataServersSettings, gate: Option<Rc<Semaphore>>) -> Self {
        let state = TestState::empty();
        let log = state.clone();
        let raft = Probe::slow(move |proposal: &Propose| {
            let log = log.clone();
            let gate = gate.clone();
            let op = proposal.op.clone();
            async move {
                if let Some(gate) = gate {
                    gate.acquire().await.unwrap().forget();
                }
                Ok(log.apply(op))
            }
        });
        let contacts = watch::Sender::new(Contacts::default());
        let planner = AllocationPlanner::new(
            settings.clone(),
            state.reader(),
            Clock::default(),
            contacts.subscribe(),
        );
        let actor = DataServersActor::new(
            settings,
            state.reader(),
            Clock::default(),
            contacts,
            planner.watch_refusals(),
            raft.recipient(),
        )
        .start();
        Harness {
            state,
            raft,
            actor,
            planner: RefCell::new(planner),
            term: Cell::new(0),
        }
    }

    /// Three healthy DataServers are in the replicated state: `ds-1` at `host-1:8001` and so on.
    fn with_three(self) -> Self {
        for n in 1..=3 {
            self.state.apply(register_data_server(n)).unwrap();
        }
        self
    }

    fn apply(&self, op: Op) -> Outcome {
        self.state.apply(op).unwrap()
    }

    /// Stores a file with one block, whose replicas are placed on `servers`.
    fn store_block(&self, servers: &[u32]) {
        let plan = plan_of(BLOCK, servers.len() as u32, servers);
        let Outcome::Allocated { inode, .. } = self.apply(allocate("/f", 10, Some(plan))) else {
            panic!("nothing is allocated")
        };
        self.apply(finalize("/f", inode, 10));
    }

    async fn becomes(&self, term: u64, now: Role) {
        self.term.set(term);
        self.actor.send(role(term, now)).await.unwrap();
    }

    async fn receive(&self, heartbeat: HeartbeatReceived) -> HeartbeatAnswer {
        self.actor.send(heartbeat).await.unwrap()
    }

    /// What the Raft node plans as the leader of the last term.
    fn plan(&self, size: u64) -> Result<AllocationPlan, Refusal> {
        let mut planner = self.planner.borrow_mut();
        planner.plan(size, self.term.get(), Instant::now())
    }

    async fn reports(&self) -> Vec<DataServerReport> {
        self.actor.send(GetDataServerReports).await.unwrap().servers
    }

    async fn check_health(&self, at: Instant) {
        self.actor.send(CheckHealth { at }).await.unwrap();
    }

    /// What was proposed since the last call.
    async fn proposed(&mut self) -> Vec<Op> {
        let proposals = self.raft.so_far().await;
        proposals.into_iter().map(|proposal| proposal.op).collect()
    }

    /// Waits until the replicated status of a DataServer is `status`.
    async fn reaches(&self, server: u32, status: ServerStatus) {
        wait_until("the status is replicated", || {
            let servers = self.state.servers();
            servers
                .iter()
                .any(|known| known.server == ServerId(server) && known.status == status)
        })
        .await;
        // The Raft node's answer is already in the mailbox. Two round trips ensure that the actor has handled it.
        self.reports().await;
        self.reports().await;
    }
}

fn repair_of(copy: minfs_state::domain::upkeep::fsck::Copy) -> Repair {
    Repair {
        block: copy.block,
        to: copy.to,
        from: copy.from,
        bytes: copy.bytes,
        is_relocation: false,
    }
}

fn departure(id: &str, connection: Option<u64>) -> DataServerLeft {
    DataServerLeft {
        id: id.to_owned(),
        addr: None,
        connection,
    }
}

/// A leader that has received a heartbeat from each of its `count` DataServers, each over its own connection.
async fn leader_of(count: u32) -> Harness {
    let harness = Harness::new();
    for n in 1..=count {
        harness.apply(register_data_server(n));
    }
    harness.becomes(1, Role::Leader).await;
    for n in 1..=count {
        harness.receive(heartbeat(n, vec![])).await.unwrap();
    }
    harness
}
