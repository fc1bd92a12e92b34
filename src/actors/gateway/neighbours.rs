//! Typed clients for the other actors that the gateway sends messages to. Each client has one method per message.
//!
//! Invariant: no method waits for an actor beyond the deadline of the request.

use std::time::{Duration, Instant};

use actix::{Actor, Addr, Context, Handler, MailboxError, Message, Recipient};
use minfs_raft::clock::Clock;
use minfs_raft::types::Node;
use minfs_state::domain::command::{Op, Outcome, UpkeepOp};
use minfs_state::domain::formats::BASE_FORMAT;
use minfs_state::domain::state::SessionId;
use minfs_state::domain::upkeep::tolerance::Tolerance;
use minfs_state::storage::tables::StateView;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout_at;

use super::call::{Call, Deadline};
use super::slow::Wait;
use super::status::{Failure, NoAnswer};
use crate::auditor::messages::{VerifyState, VerifyStatus};
use crate::data_servers::messages::{
    AdmitDataServer, DataServerCommand, DataServerLeft, DataServerReports, DiscardReplica,
    GetDataServerReports, GetOrders, HeartbeatReceived, OrderCounts, SetServerMode,
};
use crate::raft_node::membership::requests::{MemberRequest, MembershipRequest};
use crate::raft_node::messages::{
    AwaitLeader, AwaitRead, GetStatus, LeadershipChanged, NodeStatus, Propose, ProposeError,
};
use crate::scheduler::messages::{
    AllowMassDelete, GetUpkeepStatus, LockWanted, SessionRenewed, UpkeepStatus,
};
use crate::store::{ClusterFormat, CopyAtSnapshot};
use crate::surveyor::messages::{
    ConditionReported, FollowerReported, GetSiteReports, GetTolerance, SiteReports,
};

/// The gateway's handles to the other actors.
#[derive(Clone)]
pub struct GatewayNeighbours {
    /// The current leader, as published by the Raft node.
    pub leadership: watch::Receiver<LeadershipChanged>,
    /// The members that serve clients. Empty until this node belongs to a cluster.
    pub members: watch::Receiver<Vec<Node>>,
    /// The cluster's time, as published by the timekeeper.
    pub clock: Clock,
    /// Records when access keys were last used.
    pub key_uses: crate::key_uses::KeyUses,
    /// Adds and removes members.
    pub membership: MembershipClient,
    /// The Raft node, which proposes commands and grants read permits.
    pub raft_node: RaftNodeClient,
    /// The store, which applies commands to the state.
    pub store: StoreClient,
    /// The registry, which tracks the DataServers.
    pub registry: RegistryClient,
    /// The scheduler, which runs repair, garbage collection and expiry.
    pub scheduler: SchedulerClient,
    /// The auditor, which verifies the state against its hash.
    pub auditor: AuditorClient,
    /// The surveyor, which computes how many failures the cluster can survive, and keeps the reports about the site.
    pub surveyor: SurveyorClient,
    /// Gathers the metrics.
    pub monitor: std::sync::Arc<dyn minfs_daemon::monitoring::Monitored>,
}

/// A client for the Raft node actor.
#[derive(Clone)]
pub struct RaftNodeClient {
    propose: Recipient<Propose>,
    await_read: Recipient<AwaitRead>,
    await_leader: Recipient<AwaitLeader>,
    get_status: Recipient<GetStatus>,
    /// See [`AloneWatch`](crate::raft_node::AloneWatch).
    alone: watch::Receiver<bool>,
    format: ClusterFormat,
}

impl RaftNodeClient {
    const NAME: &str = "the Raft node";

    /// Creates a client that sends its messages to `actor`.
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
            alone: watch::channel(false).1,
            format: watch::channel(0).1,
        }
    }

    /// Lets reads go without a permit while this node is `alone`, unless they must wait for a newer `format`.
    pub fn with_facts(self, alone: watch::Receiver<bool>, format: ClusterFormat) -> Self {
        RaftNodeClient {
            alone,
            format,
            ..self
        }
    }

    /// Proposes a command and waits until it is applied. If the Raft node does not answer in time, the command may
    /// still have been applied.
    pub(super) async fn propose(&self, call: &Call, op: impl Into<Op>) -> Result<Outcome, Failure> {
        let op = op.into();
        // These two commands do not get the client's request id. They only prepare the command that the id stands for,
        // and a retry plans them again.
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

    /// Waits for a read permit. By default, a read transaction then sees every change that was acknowledged before this
    /// call. With `reads: local`, that holds only if the client has asked for a linearizable read.
    pub(super) async fn await_read(&self, call: &Call) -> Result<(), Failure> {
        self.await_confirmed(call, call.is_linearizable()).await
    }

    /// Waits for a read permit, like `await_read`. If `is_linearizable` is set, the read is linearizable even if the
    /// setting `reads` allows stale reads.
    pub(super) async fn await_confirmed(&self, call: &Call, is_linearizable: bool) -> Result<(), Failure> {
        if *self.alone.borrow() && *self.format.borrow() >= BASE_FORMAT {
            return Ok(());
        }
        let question = AwaitRead {
            is_linearizable,
            deadline: call.deadline.for_actors(),
        };
        let _waiting = call.waits.begin(Wait::ReadPermit);
        let permit = ask(Self::NAME, &self.await_read, question, &call.deadline).await?;
        permit.map_err(Failure::Read)
    }

    /// Waits until a leader has confirmed its leadership. Returns false if no leader does so before `deadline`.
    pub(super) async fn await_leader(&self, deadline: Instant) -> bool {
        let confirmed = self.await_leader.clone().send(AwaitLeader { deadline });
        matches!(timeout_at(deadline.into(), confirmed).await, Ok(Ok(Ok(()))))
    }

    /// The state of Raft on this node.
    pub(super) async fn status(&self, call: &Call) -> Result<NodeStatus, Failure> {
        Ok(ask(Self::NAME, &self.get_status, GetStatus, &call.deadline).await?)
    }
}

/// A client for the store actor.
#[derive(Clone)]
pub struct StoreClient(Recipient<CopyAtSnapshot>);

impl StoreClient {
    const NAME: &str = "the store";

    /// Creates a client that sends its messages to `store`.
    pub fn new(store: Recipient<CopyAtSnapshot>) -> Self {
        StoreClient(store)
    }

    /// Asks the store to capture the state at the moment when the snapshot `name` is created. The caller must then
    /// propose the command that creates the snapshot, and await the returned future.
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

/// A client for the task that manages the cluster's membership.
#[derive(Clone)]
pub struct MembershipClient(mpsc::Sender<MembershipRequest>);

impl MembershipClient {
    const NAME: &str = "the membership task";

    /// Creates a client that sends to the membership task through `requests`.
    pub fn new(requests: mpsc::Sender<MembershipRequest>) -> Self {
        MembershipClient(requests)
    }

    /// Sends an operator's request to the membership task, and waits for the result. If the task does not answer, it
    /// may still have changed the membership.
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

/// A client for the DataServer registry actor.
#[derive(Clone)]
pub struct RegistryClient {
    heartbeat: Recipient<HeartbeatReceived>,
    left: Recipient<DataServerLeft>,
    admit: Recipient<AdmitDataServer>,
    set_mode: Recipient<SetServerMode>,
    discard: Recipient<DiscardReplica>,
    get_reports: Recipient<GetDataServerReports>,
    get_orders: Recipient<GetOrders>,
}

impl RegistryClient {
    const NAME: &str = "the DataServer registry";

    /// Creates a client that sends its messages to `actor`.
    pub fn new<A>(actor: &Addr<A>) -> Self
    where
        A: Actor<Context = Context<A>>
            + Handler<HeartbeatReceived>
            + Handler<DataServerLeft>
            + Handler<AdmitDataServer>
            + Handler<SetServerMode>
            + Handler<DiscardReplica>
            + Handler<GetDataServerReports>
            + Handler<GetOrders>,
    {
        RegistryClient {
            heartbeat: actor.clone().recipient(),
            left: actor.clone().recipient(),
            admit: actor.clone().recipient(),
            set_mode: actor.clone().recipient(),
            discard: actor.clone().recipient(),
            get_reports: actor.clone().recipient(),
            get_orders: actor.clone().recipient(),
        }
    }

    /// Records a heartbeat, and returns the DataServer's orders, such as blocks to copy or delete. A timeout is
    /// harmless: the DataServer sends another heartbeat, and a repeated heartbeat changes nothing.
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

    /// Lets the DataServer with the id or address `name` receive blocks, although it has blocks of another cluster or
    /// an empty data directory.
    pub(super) async fn admit(&self, call: &Call, name: String) -> Result<(), Failure> {
        let admitted = ask(Self::NAME, &self.admit, AdmitDataServer { name }, &call.deadline).await?;
        admitted.map_err(Failure::Heartbeat)
    }

    /// Records the mode, such as draining or maintenance, that an operator has chosen for a DataServer.
    pub(super) async fn set_mode(&self, call: &Call, decided: SetServerMode) -> Result<(), Failure> {
        let recorded = ask(Self::NAME, &self.set_mode, decided, &call.deadline).await?;
        recorded.map_err(Failure::Heartbeat)
    }

    /// Has a wrong replica or shard deleted, if its block stays readable.
    pub(super) async fn discard(&self, call: &Call, discard: DiscardReplica) -> Result<(), Failure> {
        let accepted = ask(Self::NAME, &self.discard, discard, &call.deadline).await?;
        accepted.map_err(Failure::Heartbeat)
    }

    /// Returns the last block report of every DataServer. Fails unless this node is the leader.
    pub(super) async fn reports(&self, call: &Call) -> Result<DataServerReports, Failure> {
        let reports = ask(
            Self::NAME,
            &self.get_reports,
            GetDataServerReports,
            &call.deadline,
        )
        .await?;
        // Generation 0 means that the registry has no reports, usually because another node leads. Without this check
        // all DataServers would appear dead.
        match reports.generation {
            0 => Err(Failure::NotLeader(None)),
            _ => Ok(reports),
        }
    }

    /// Returns how many copies and removals are running or queued.
    pub(super) async fn orders(&self, call: &Call) -> Result<OrderCounts, Failure> {
        Ok(ask(Self::NAME, &self.get_orders, GetOrders, &call.deadline).await?)
    }
}

/// A client for the scheduler actor.
#[derive(Clone)]
pub struct SchedulerClient {
    get_status: Recipient<GetUpkeepStatus>,
    allow_mass_delete: Recipient<AllowMassDelete>,
    renewed: Recipient<SessionRenewed>,
    lock_wanted: Recipient<LockWanted>,
}

impl SchedulerClient {
    const NAME: &str = "the scheduler";

    /// Creates a client that sends its messages to `actor`.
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

    /// Tells the scheduler that a mount has renewed its session.
    pub(super) async fn renew(&self, call: &Call, renewed: SessionRenewed) -> Result<(), Failure> {
        Ok(ask(Self::NAME, &self.renewed, renewed, &call.deadline).await?)
    }

    /// Tells the scheduler that another session wants a file lock that `holder` holds. Returns whether the holder's
    /// session has been ended.
    pub(super) async fn want_lock(&self, call: &Call, holder: SessionId) -> Result<bool, Failure> {
        Ok(ask(
            Self::NAME,
            &self.lock_wanted,
            LockWanted { holder },
            &call.deadline,
        )
        .await?)
    }

    /// Returns the results of the latest FSCK and garbage collection passes.
    pub(super) async fn status(&self, call: &Call) -> Result<UpkeepStatus, Failure> {
        Ok(ask(Self::NAME, &self.get_status, GetUpkeepStatus, &call.deadline).await?)
    }

    /// Allows the deletions that garbage collection has held back as suspiciously many, and returns the number of
    /// blocks. A repeated call allows no additional blocks.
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

/// A client for the auditor actor.
#[derive(Clone)]
pub struct AuditorClient {
    verify: Recipient<VerifyState>,
}

impl AuditorClient {
    const NAME: &str = "the auditor";

    /// Creates a client that sends its messages to `actor`.
    pub fn new<A>(actor: &Addr<A>) -> Self
    where
        A: Actor<Context = Context<A>> + Handler<VerifyState>,
    {
        AuditorClient {
            verify: actor.clone().recipient(),
        }
    }

    /// Returns the progress of the state verification. If `begin` is set, first starts a verification unless one is
    /// running.
    pub(super) async fn verify(&self, call: &Call, begin: bool) -> Result<VerifyStatus, Failure> {
        Ok(ask(Self::NAME, &self.verify, VerifyState { begin }, &call.deadline).await?)
    }
}

/// A client for the surveyor actor.
#[derive(Clone)]
pub struct SurveyorClient {
    get_tolerance: Recipient<GetTolerance>,
    condition: Recipient<ConditionReported>,
    follower: Recipient<FollowerReported>,
    get_site_reports: Recipient<GetSiteReports>,
}

impl SurveyorClient {
    const NAME: &str = "the surveyor";

    /// Creates a client that sends its messages to `actor`.
    pub fn new<A>(actor: &Addr<A>) -> Self
    where
        A: Actor<Context = Context<A>>
            + Handler<GetTolerance>
            + Handler<ConditionReported>
            + Handler<FollowerReported>
            + Handler<GetSiteReports>,
    {
        SurveyorClient {
            get_tolerance: actor.clone().recipient(),
            condition: actor.clone().recipient(),
            follower: actor.clone().recipient(),
            get_site_reports: actor.clone().recipient(),
        }
    }

    /// Returns how many failures the cluster can survive, and the age of that result. See [`GetTolerance`].
    pub(super) async fn tolerance(
        &self,
        call: &Call,
        question: GetTolerance,
    ) -> Result<Option<(Tolerance, Duration)>, Failure> {
        Ok(ask(Self::NAME, &self.get_tolerance, question, &call.deadline).await?)
    }

    /// Records the problems and the data directories of a server.
    pub(super) async fn report_condition(
        &self,
        call: &Call,
        report: ConditionReported,
    ) -> Result<(), Failure> {
        Ok(ask(Self::NAME, &self.condition, report, &call.deadline).await?)
    }

    /// Records how far behind a follower is.
    pub(super) async fn report_follower(&self, call: &Call, report: FollowerReported) -> Result<(), Failure> {
        Ok(ask(Self::NAME, &self.follower, report, &call.deadline).await?)
    }

    /// Returns what servers and followers have reported to this node.
    pub(super) async fn site_reports(&self, call: &Call) -> Result<SiteReports, Failure> {
        Ok(ask(Self::NAME, &self.get_site_reports, GetSiteReports, &call.deadline).await??)
    }
}

/// Sends a message to an actor, and waits for the reply until the service's deadline.
///
/// This does not use actix's `send(..).timeout(..)`, because that timeout does not run while the mailbox is full.
async fn ask<M>(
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
    // Clone the recipient for each message. After a full mailbox, actix wakes each sender handle only once, so requests
    // must not share a handle.
    match timeout_at(deadline.for_service().into(), recipient.clone().send(question)).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(MailboxError::Closed | MailboxError::Timeout)) => Err(NoAnswer::Stopped(actor)),
        Err(_) => Err(NoAnswer::TimedOut {
            actor,
            timeout: deadline.timeout,
        }),
    }
}
