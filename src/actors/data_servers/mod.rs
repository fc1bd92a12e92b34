//! The registry of DataServers. It tracks which DataServers are alive, which blocks each of them stores, and which
//! blocks each must copy or delete.
//!
//! The gateway passes heartbeats to this actor, and the scheduler reads the block reports from it and sends it orders.
//! The actor keeps heartbeats in memory. It proposes to the Raft log only what every node must know, such as the
//! address and health of a DataServer. It reads the replicated state directly. Begin reading in `heartbeats`.
//!
//! | file | what it does |
//! |---|---|
//! | `heartbeats` | handles a heartbeat, and answers it with orders |
//! | `registration`, `admission` | registers a DataServer, or refuses it |
//! | `blank` | refuses an empty data directory that claims the id or address of a registered DataServer |
//! | `decisions` | records the zones of DataServers, and the decisions of operators |
//! | `encryption` | records how each DataServer encrypts, and refuses unencrypted ones if encryption is required |
//! | [`health`], `health_check` | decides which DataServers are alive, and records those that are not |
//! | [`allocation`], `leaving` | publishes which DataServers accept new blocks |
//! | `reports`, [`block_report`] | tracks which blocks each DataServer stores |
//! | `doubts` | keeps wrong replicas and unchecked copies from being counted |
//! | [`orders`] | queues the copies and deletions that each DataServer must carry out |
//!
//! Invariants:
//!
//! - A heartbeat that changes nothing adds nothing to the Raft log.
//! - At most one registration and one change of status are in progress for each DataServer.
//! - Heartbeats, reports and orders are dropped when this node stops leading (`leader_view`). The next leader receives
//!   the heartbeats, so this data would be out of date when this node leads again.
//! - A new leader takes the health of a DataServer from the replicated state until the first heartbeat arrives, but for
//!   at most one `heartbeat_timeout`.
//! - Every order to delete a replica comes from this actor: for a plan of the scheduler, or for a replica that is wrong.

mod admission;
pub mod allocation;
mod blank;
pub mod block_report;
mod decisions;
mod doubts;
mod encryption;
pub mod health;
mod health_check;
mod heartbeats;
mod leader_view;
mod leaving;
mod list_turns;
pub mod messages;
mod numbers;
pub mod orders;
mod registration;
mod reports;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix::{Actor, Context, Handler, Recipient};
use minfs_proto::ids::ServerId;
use minfs_raft::clock::Clock;
use minfs_state::domain::blocks::placement::Replicas;
use minfs_state::domain::state::{DataServer, ServerMode};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};
use tokio::sync::watch;

use self::allocation::{Contacts, SpaceRefusals};
use self::health::HealthTimeouts;
use self::leader_view::LeaderView;
use self::numbers::ServerNumbers;
use self::orders::Orders;
use self::registration::Registration;
use super::proposer::Proposer;
use super::raft_node::messages::{LeadershipChanged, Propose};

/// The capacity of the actor's mailbox, in messages. The gateway also limits the number of heartbeats in flight.
const MAILBOX: usize = 1024;

/// The settings for DataServers.
#[derive(Clone, Debug)]
pub struct DataServersSettings {
    /// A DataServer without a heartbeat for this long is unhealthy.
    pub heartbeat_timeout: Duration,
    /// A DataServer without a heartbeat for this long is down: its replicas are lost.
    pub permanent_down_threshold: Duration,
    /// The size of a block in new allocations, in bytes.
    pub block_size: u64,
    /// The number of replicas of a block in new allocations.
    pub replicas: Replicas,
    /// How many full-size blocks the whole cluster copies at once. The limit is applied in bytes, so more blocks are
    /// copied at once if they are smaller.
    pub max_concurrent_repairs: usize,
    /// The rate at which each DataServer sends and receives replicas for rebalancing, in bytes per second.
    pub balance_rate: u64,
    /// The rate at which each DataServer reads blocks to convert them to or from erasure coding, in bytes per second
    /// (`scheduler.erasure_rate`).
    pub erasure_rate: u64,
}

impl DataServersSettings {
    fn timeouts(&self) -> HealthTimeouts {
        HealthTimeouts {
            heartbeat_timeout: self.heartbeat_timeout,
            permanent_down_threshold: self.permanent_down_threshold,
        }
    }
}

/// The actor that tracks the health, block reports and pending orders of all DataServers.
pub struct DataServersActor {
    settings: DataServersSettings,
    state: StateReader,
    clock: Clock,
    proposer: Proposer,
    leadership: LeadershipChanged,
    /// The heartbeats, block reports, and copy and delete orders of the current Raft term. This is `Some` exactly while
    /// this node is the leader.
    view: Option<LeaderView>,
    /// The current value of [`DataServerReports::generation`](messages::DataServerReports::generation). The counter is
    /// not reset when this node stops leading, so a later term never reuses a value.
    generation: u64,
    /// The registrations under way, by the ids of the DataServers.
    registrations: BTreeMap<String, Registration>,
    /// The DataServers with a change of status under way.
    status_changes: BTreeSet<ServerId>,
    /// The DataServers with a change of their zone under way.
    zone_changes: BTreeSet<ServerId>,
    /// The DataServers whose ability to assemble patched blocks is being recorded in the state.
    assembler_changes: BTreeSet<ServerId>,
    /// The DataServers whose kind of encryption is being recorded in the state.
    encryption_changes: BTreeSet<ServerId>,
    numbers: ServerNumbers,
    /// Publishes the last contact with each DataServer. The Raft node uses the contacts to place new blocks.
    contacts: watch::Sender<Contacts>,
    /// The allocations that the Raft node has refused for lack of space. The reports pass their number on.
    refusals: watch::Receiver<SpaceRefusals>,
}

impl DataServersActor {
    /// Creates the actor, which does not know a leader yet. The actor publishes in `contacts` which DataServers accept
    /// new blocks, and reads the `refusals` of the planner that uses these contacts.
    pub fn new(
        settings: DataServersSettings,
        state: StateReader,
        clock: Clock,
        contacts: watch::Sender<Contacts>,
        refusals: watch::Receiver<SpaceRefusals>,
        raft_node: Recipient<Propose>,
    ) -> Self {
        DataServersActor {
            settings,
            state,
            clock,
            proposer: Proposer::new(raft_node),
            leadership: LeadershipChanged::UNKNOWN,
            view: None,
            generation: 0,
            registrations: BTreeMap::new(),
            status_changes: BTreeSet::new(),
            zone_changes: BTreeSet::new(),
            assembler_changes: BTreeSet::new(),
            encryption_changes: BTreeSet::new(),
            numbers: ServerNumbers::default(),
            contacts,
            refusals,
        }
    }

    /// Returns the records of all DataServers, sorted by `ServerId`.
    fn servers(&self) -> Result<Vec<DataServer>, StorageError> {
        records(&self.state, &self.clock)
            .inspect_err(|error| log::error!("cannot read the DataServers: {error}"))
    }

    /// Reacts to a change in the record of a DataServer. Pending removals of surplus replicas are cancelled, because
    /// those replicas may be needed after the change.
    fn record_changed(&mut self) {
        self.generation += 1;
        if let Some(view) = &mut self.view {
            view.orders.drop_surplus();
        }
    }
}

/// Reads the records of all DataServers, sorted by number, and sets each mode to the one that is in effect. An expired
/// maintenance is ignored. An unencrypted DataServer counts as draining if the cluster requires encryption.
fn records(state: &StateReader, clock: &Clock) -> Result<Vec<DataServer>, StorageError> {
    let (mut servers, counters) = state.read(|view| Ok((view.servers()?, view.counters()?)))?;
    let now = clock.unix_ms();
    for known in &mut servers {
        known.mode = match known.mode {
            ServerMode::Forgotten => ServerMode::Forgotten,
            _ if counters.encryption_required && known.encryption.is_none() => ServerMode::Draining,
            mode => mode.at(now),
        };
    }
    Ok(servers)
}

impl Actor for DataServersActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.set_mailbox_capacity(MAILBOX);
    }
}

impl Handler<LeadershipChanged> for DataServersActor {
    type Result = ();

    fn handle(&mut self, change: LeadershipChanged, _: &mut Context<Self>) {
        let term = change.term;
        if !self.leadership.accept(change) {
            return;
        }
        if !self.leadership.is_leader() {
            self.view = None;
            self.contacts.send_modify(Contacts::end);
        } else if self.view.as_ref().is_none_or(|view| view.term() != term) {
            let full_block = self.settings.block_size.max(orders::MIN_COPY_BYTES);
            let max_copying = (self.settings.max_concurrent_repairs as u64).saturating_mul(full_block);
            let contacts = self.contacts.clone();
            let orders = Orders::new(max_copying, self.settings.balance_rate)
                .converting_at(self.settings.erasure_rate);
            self.view = Some(LeaderView::new(term, Instant::now(), orders, contacts));
            self.generation += 1;
        }
    }
}
