//! The actors that the gateway asks.
//!
//! Each has a client with one method a question. Invariant: no question waits longer than its call may take.

use std::time::Instant;

use actix::{Actor, Addr, Context, Handler, MailboxError, Message, Recipient};
use minfs_raft::types::Node;
use minfs_state::domain::command::{Op, Outcome, UpkeepOp};
use minfs_state::domain::state::SessionId;
use minfs_state::storage::tables::StateView;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout_at;

use super::call::{Call, Deadline};
use super::slow::Wait;
use super::status::{Failure, NoAnswer};
use crate::auditor::messages::{VerifyState, VerifyStatus};
use crate::data_servers::messages::{
    AdmitDataServer, DataServerCommand, DataServerLeft, DataServerReports, GetDataServerReports, GetOrders,
    HeartbeatReceived, OrderCounts, SetServerMode,
};
use crate::raft_node::membership::requests::{MemberRequest, MembershipRequest};
use crate::raft_node::messages::{
    AwaitLeader, AwaitRead, GetStatus, LeadershipChanged, NodeStatus, Propose, ProposeError,
};
use crate::scheduler::messages::{
    AllowMassDelete, GetUpkeepStatus, LockWanted, SessionRenewed, UpkeepStatus,
};
use crate::store::CopyAtSnapshot;
use crate::surveyor::GetTolerance;

/// What the gateway needs of the other actors.
#[derive(Clone)]
pub struct GatewayNeighbours {
    /// Who leads, as the Raft node publishes it.
    pub leadership: watch::Receiver<LeadershipChanged>,
    /// The members that serve clients. Empty until this node belongs to a cluster.
    pub members: watch::Receiver<Vec<Node>>,
    /// Adds and removes members.
    pub membership: MembershipClient,
    /// Changes the state and permits reads.
    pub raft_node: RaftNodeClient,
    /// Has the state.
    pub store: StoreClient,
    /// Knows the DataServers.
    pub registry: RegistryClient,
    /// Does the upkeep.
    pub scheduler: SchedulerClient,
    /// Verifies the state.
    pub auditor: AuditorClient,
    /// Says which losses the cluster survives.
    pub surveyor: Recipient<GetTolerance>,
    /// Gathers the metrics.
    pub monitor: std::sync::Arc<dyn minfs_daemon::monitoring::Monitored>,
}

/// Asks the Raft node.
#[derive(Clone)]
pub struct RaftNodeClient {
    propose: Recipient<Propose>,
    await_read: Recipient<AwaitRead>,
    await_leader: Recipient<AwaitLeader>,
    get_status: Recipient<GetStatus>,
}

impl RaftNodeClient {
    const NAME: &str = "the Raft node";

    /// A client of this actor.
    pub fn new<A>(actor: &Addr<A>) -> Self
    where
        A: Actor<Context = Context<A>>
            + Handler<Propose>
            + Handler<AwaitRead>
            + Handler<AwaitLeader>
            + Handler<GetStatus>,
    {
        RaftNodeClient {
            propose: actor.clone().recipient(),
            await_read: actor.clone().recipient(),
            await_leader: actor.clone().recipient(),
            get_status: actor.clone().recipient(),
        }
    }

    /// Proposes a command and waits until it is applied. When there is no answer, it may have been applied.
    pub(super) async fn propose(&self, call: &Call, op: impl Into<Op>) -> Result<Outcome, Failure> {
        let op = op.into();
        // It only prepares the command that the id stands for, and a repeat plans it anew.
        let has_id = !matches!(
            op,
            Op::Upkeep(UpkeepOp::PlaceBlocks { .. } | UpkeepOp::SetStorage { .. })
        );
        let proposal = Propose {
            op,
            request_id: call.request_id()?.filter(|_| has_id),
            caller: call.caller(),
            deadline: call.deadline.for_actors(),
            forwarded: false,
        };
        let _waiting = call.waits.begin(Wait::Change);
        match ask(Self::NAME, &self.propose, proposal, &call.deadline).await {
            Ok(Ok(applied)) => Ok(applied?),
            Ok(Err(error)) => Err(Failure::Propose(error)),
            Err(stopped @ NoAnswer::NotAsked(_)) => Err(stopped.into()),
            Err(no_answer) => Err(Failure::Propose(ProposeError::Unknown(no_answer.to_string()))),
        }
    }

    /// Waits until a read transaction sees everything that was acknowledged before this call.
    pub(super) async fn await_read(&self, call: &Call) -> Result<(), Failure> {
        self.await_confirmed(call, call.is_linearizable()).await
    }

    /// The same. `is_linearizable`: also if the setting `reads` allows stale ones.
    pub(super) async fn await_confirmed(&self, call: &Call, is_linearizable: bool) -> Result<(), Failure> {
        let question = AwaitRead {
            is_linearizable,
            deadline: call.deadline.for_actors(),
        };
        let _waiting = call.waits.begin(Wait::ReadPermit);
        let permit = ask(Self::NAME, &self.await_read, question, &call.deadline).await?;
        permit.map_err(Failure::Read)
    }

    /// Waits until a leader has confirmed that it leads; tells whether one did before `deadline`.
    pub(super) async fn await_leader(&self, deadline: Instant) -> bool {
        let confirmed = self.await_leader.clone().send(AwaitLeader { deadline });
        matches!(timeout_at(deadline.into(), confirmed).await, Ok(Ok(Ok(()))))
    }

    /// The state of Raft on this node.
    pub(super) async fn status(&self, call: &Call) -> Result<NodeStatus, Failure> {
        Ok(ask(Self::NAME, &self.get_status, GetStatus, &call.deadline).await?)
    }
}

/// Asks the store.
#[derive(Clone)]
pub struct StoreClient(Recipient<CopyAtSnapshot>);

impl StoreClient {
    const NAME: &str = "the store";

    /// A client of this actor.
    pub fn new(store: Recipient<CopyAtSnapshot>) -> Self {
        StoreClient(store)
    }

    /// The state as it is when the snapshot `name` is created. The command that creates it must follow.
    pub(super) async fn copy_at_snapshot(
        &self,
        call: &Call,
        name: String,
    ) -> Result<impl Future<Output = Result<StateView<'static>, Failure>> + use<>, Failure> {
        let copied = ask(Self::NAME, &self.0, CopyAtSnapshot { name }, &call.deadline).await?;
        let deadline = call.deadline;
        Ok(async move {
            match timeout_at(deadline.for_service().into(), copied).await {
                Ok(Ok(view)) => Ok(view),
                Ok(Err(_)) => Err(NoAnswer::Stopped(Self::NAME).into()),
                Err(_) => Err(NoAnswer::TimedOut {
                    actor: Self::NAME,
                    timeout: deadline.timeout,
                }
                .into()),
            }
        })
    }
}

/// Asks the task that keeps the membership.
#[derive(Clone)]
pub struct MembershipClient(mpsc::Sender<MembershipRequest>);

impl MembershipClient {
    const NAME: &str = "the membership task";

    /// A client of the task that receives the requests.
    pub fn new(requests: mpsc::Sender<MembershipRequest>) -> Self {
        MembershipClient(requests)
    }

    /// Sends the request of an operator. When there is no answer, the membership may have been changed.
    pub(super) async fn ask(&self, call: &Call, request: MemberRequest) -> Result<(), Failure> {
        let (answer, answered) = oneshot::channel();
        let request = MembershipRequest { request, answer };
        let asked = async {
            self.0
                .send(request)
                .await
                .map_err(|_| NoAnswer::NotAsked(Self::NAME))?;
            Ok::<_, NoAnswer>(answered.await)
        };
        let unknown = |why: &str| ProposeError::Unknown(format!("{} {why}", Self::NAME));
        let result = match timeout_at(call.deadline.for_service().into(), asked).await {
            Ok(asked) => asked?.unwrap_or_else(|_| Err(unknown("has stopped"))),
            Err(_) => Err(unknown("did not answer in time")),
        };
        result.map_err(Failure::Propose)
    }
}

/// Asks the DataServer registry.
#[derive(Clone)]
pub struct RegistryClient {
    heartbeat: Recipient<HeartbeatReceived>,
    left: Recipient<DataServerLeft>,
    admit: Recipient<AdmitDataServer>,
    set_mode: Recipient<SetServerMode>,
    get_reports: Recipient<GetDataServerReports>,
    get_orders: Recipient<GetOrders>,
}

impl RegistryClient {
    const NAME: &str = "the DataServer registry";

    /// A client of this actor.
    pub fn new<A>(actor: &Addr<A>) -> Self
    where
        A: Actor<Context = Context<A>>
            + Handler<HeartbeatReceived>
            + Handler<DataServerLeft>
            + Handler<AdmitDataServer>
            + Handler<SetServerMode>
            + Handler<GetDataServerReports>
            + Handler<GetOrders>,
    {
        RegistryClient {
            heartbeat: actor.clone().recipient(),
            left: actor.clone().recipient(),
            admit: actor.clone().recipient(),
            set_mode: actor.clone().recipient(),
            get_reports: actor.clone().recipient(),
            get_orders: actor.clone().recipient(),
        }
    }

    /// Records a heartbeat and returns the orders for its DataServer. Without an answer the DataServer sends the next
    /// heartbeat; a repeated one changes nothing.
    pub(super) async fn heartbeat(
        &self,
        call: &Call,
        heartbeat: HeartbeatReceived,
    ) -> Result<Vec<DataServerCommand>, Failure> {
        let _waiting = call.waits.begin(Wait::Registry);
        let orders = ask(Self::NAME, &self.heartbeat, heartbeat, &call.deadline).await?;
        orders.map_err(Failure::Heartbeat)
    }

    /// Records that a DataServer stops, or that its connection has ended.
    pub(super) async fn left(&self, call: &Call, left: DataServerLeft) -> Result<(), Failure> {
        Ok(ask(Self::NAME, &self.left, left, &call.deadline).await?)
    }

    /// Admits the DataServer of this name, as an operator decided.
    pub(super) async fn admit(&self, call: &Call, name: String) -> Result<(), Failure> {
        let admitted = ask(Self::NAME, &self.admit, AdmitDataServer { name }, &call.deadline).await?;
        admitted.map_err(Failure::Heartbeat)
    }

    /// Records what an operator has decided about a DataServer.
    pub(super) async fn set_mode(&self, call: &Call, decided: SetServerMode) -> Result<(), Failure> {
        let recorded = ask(Self::NAME, &self.set_mode, decided, &call.deadline).await?;
        recorded.map_err(Failure::Heartbeat)
    }

    /// The last report of every DataServer. Only the leader has them.
    pub(super) async fn reports(&self, call: &Call) -> Result<DataServerReports, Failure> {
        let reports = ask(
            Self::NAME,
            &self.get_reports,
            GetDataServerReports,
            &call.deadline,
        )
        .await?;
        // Another node leads by now. Without this check all DataServers would look dead.
        match reports.generation {
            0 => Err(Failure::NotLeader(None)),
            _ => Ok(reports),
        }
    }

    /// How many orders there are.
    pub(super) async fn orders(&self, call: &Call) -> Result<OrderCounts, Failure> {
        Ok(ask(Self::NAME, &self.get_orders, GetOrders, &call.deadline).await?)
    }
}

/// Asks the scheduler.
#[derive(Clone)]
pub struct SchedulerClient {
    get_status: Recipient<GetUpkeepStatus>,
    allow_mass_delete: Recipient<AllowMassDelete>,
    renewed: Recipient<SessionRenewed>,
    lock_wanted: Recipient<LockWanted>,
}

impl SchedulerClient {
    const NAME: &str = "the scheduler";

    /// A client of this actor.
    pub fn new<A>(actor: &Addr<A>) -> Self
    where
        A: Actor<Context = Context<A>>
            + Handler<GetUpkeepStatus>
            + Handler<AllowMassDelete>
            + Handler<SessionRenewed>
            + Handler<LockWanted>,
    {
        SchedulerClient {
            get_status: actor.clone().recipient(),
            allow_mass_delete: actor.clone().recipient(),
            renewed: actor.clone().recipient(),
            lock_wanted: actor.clone().recipient(),
        }
    }

    /// Says that a session is alive.
    pub(super) async fn renew(&self, call: &Call, renewed: SessionRenewed) -> Result<(), Failure> {
        Ok(ask(Self::NAME, &self.renewed, renewed, &call.deadline).await?)
    }

    /// Says that a lock of `holder` is in the way. Returns whether that session has been ended.
    pub(super) async fn want_lock(&self, call: &Call, holder: SessionId) -> Result<bool, Failure> {
        Ok(ask(
            Self::NAME,
            &self.lock_wanted,
            LockWanted { holder },
            &call.deadline,
        )
        .await?)
    }

    /// What the last passes found.
    pub(super) async fn status(&self, call: &Call) -> Result<UpkeepStatus, Failure> {
        Ok(ask(Self::NAME, &self.get_status, GetUpkeepStatus, &call.deadline).await?)
    }

    /// Allows the deletes that are held back; returns how many blocks they are. Repeating it allows no more.
    pub(super) async fn allow_mass_delete(&self, call: &Call) -> Result<u64, Failure> {
        Ok(ask(
            Self::NAME,
            &self.allow_mass_delete,
            AllowMassDelete,
            &call.deadline,
        )
        .await?)
    }
}

/// Asks the auditor.
#[derive(Clone)]
pub struct AuditorClient {
    verify: Recipient<VerifyState>,
}

impl AuditorClient {
    const NAME: &str = "the auditor";

    /// A client of this actor.
    pub fn new<A>(actor: &Addr<A>) -> Self
    where
        A: Actor<Context = Context<A>> + Handler<VerifyState>,
    {
        AuditorClient {
            verify: actor.clone().recipient(),
        }
    }

    /// How far the verification of the state is; with `begin` another one begins.
    pub(super) async fn verify(&self, call: &Call, begin: bool) -> Result<VerifyStatus, Failure> {
        Ok(ask(Self::NAME, &self.verify, VerifyState { begin }, &call.deadline).await?)
    }
}

/// Sends a question and waits for the answer, but no longer than the service may wait.
///
/// actix's own `send(..).timeout(..)` is not used: it ignores the clock while the mailbox is full.
pub(super) async fn ask<M>(
    actor: &'static str,
    recipient: &Recipient<M>,
    question: M,
    deadline: &Deadline,
) -> Result<M::Result, NoAnswer>
where
    M: Message + Send + 'static,
    M::Result: Send,
{
    if !recipient.connected() {
        return Err(NoAnswer::NotAsked(actor));
    }
    // One clone for each question: actix wakes a sender only once when it has met a full mailbox.
    match timeout_at(deadline.for_service().into(), recipient.clone().send(question)).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(MailboxError::Closed | MailboxError::Timeout)) => Err(NoAnswer::Stopped(actor)),
        Err(_) => Err(NoAnswer::TimedOut {
            actor,
            timeout: deadline.timeout,
        }),
    }
}
