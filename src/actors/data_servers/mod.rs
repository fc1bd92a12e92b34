//! The registry of the DataServers: which ones are alive, which blocks each one has, and what each one must do.
//!
//! Gateways pass heartbeats to the actor. It keeps them in memory, and proposes to the log only what all nodes must
//! know: the address of a DataServer, and its health. It reads the replicated state in place. By subject:
//!
//! | file | what it does |
//! |---|---|
//! | `heartbeats` | takes a heartbeat, and answers it with orders |
//! | `registration`, `admission` | registers a DataServer, or refuses it |
//! | `blank` | refuses an empty data directory in the place of a registered DataServer |
//! | `decisions` | records zones, and what operators decide |
//! | `encryption` | records how each encrypts, and keeps plain ones out where that is required |
//! | [`health`], `health_check` | says which DataServers are alive, and records who is not |
//! | [`allocation`], `leaving` | publishes which DataServers take new blocks |
//! | `reports`, [`block_report`] | says which blocks each DataServer has |
//! | [`orders`] | keeps what each DataServer must copy and delete |
//!
//! Invariants:
//! - A heartbeat that changes nothing adds nothing to the log.
//! - At most one registration and one change of status are under way for each DataServer.
//! - Heartbeats, reports and orders are kept for one leadership only (`leader_view`). The next leader receives the
//!   heartbeats, so what this node has is out of date when it leads again.
//! - A new leader takes the health of a DataServer from the replicated state until the first heartbeat, for at most
//!   one `heartbeat_timeout`.
//! - Only a plan of the scheduler deletes a replica.

mod admission;
pub mod allocation;
mod blank;
pub mod block_report;
mod decisions;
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
use minfs_state::domain::blocks::placement::Replicas;
use minfs_state::domain::state::{DataServer, ServerMode};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};
use tokio::sync::watch;

use self::allocation::Contacts;
use self::decisions::Abilities;
use self::health::HealthTimeouts;
use self::leader_view::LeaderView;
use self::numbers::ServerNumbers;
use self::orders::Orders;
use self::registration::Registration;
use super::proposer::Proposer;
use super::raft_node::messages::{LeadershipChanged, Propose};
use super::unix_ms;

/// Messages that may wait. The gateway bounds heartbeats, too.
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
    /// How many full blocks the whole cluster copies at once; of smaller blocks, as many as have the same size
    /// together.
    pub max_concurrent_repairs: usize,
    /// How fast each DataServer sends and receives replicas that only get a better place, in bytes per second.
    pub balance_rate: u64,
    /// `scheduler.erasure_rate`, in bytes per second.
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

/// The actor.
pub struct DataServersActor {
    settings: DataServersSettings,
    state: StateReader,
    proposer: Proposer,
    leadership: LeadershipChanged,
    /// `Some` exactly while this node leads.
    view: Option<LeaderView>,
    /// See [`DataServerReports::generation`](messages::DataServerReports::generation). It is kept when the leadership
    /// ends, so that no two leaderships have the same number.
    generation: u64,
    /// The registrations under way, by the ids of the DataServers.
    registrations: BTreeMap<String, Registration>,
    /// The DataServers with a change of status under way.
    status_changes: BTreeSet<ServerId>,
    /// The DataServers with a change of their zone under way.
    zone_changes: BTreeSet<ServerId>,
    /// The same for whether they assemble patched blocks.
    assembler_changes: BTreeSet<ServerId>,
    /// The same for how they encrypt.
    encryption_changes: BTreeSet<ServerId>,
    /// What DataServers have said before the format had a place for it. Their next heartbeat may come after the first request that
    /// depends on it.
    early: BTreeMap<ServerId, Abilities>,
    numbers: ServerNumbers,
    /// The Raft node plans allocations with it.
    contacts: watch::Sender<Contacts>,
}

impl DataServersActor {
    /// An actor that knows no leader yet. It publishes in `contacts` which DataServers take new blocks.
    pub fn new(
        settings: DataServersSettings,
        state: StateReader,
        contacts: watch::Sender<Contacts>,
        raft_node: Recipient<Propose>,
    ) -> Self {
        DataServersActor {
            settings,
            state,
            proposer: Proposer::new(raft_node),
            leadership: LeadershipChanged::UNKNOWN,
            view: None,
            generation: 0,
            registrations: BTreeMap::new(),
            status_changes: BTreeSet::new(),
            zone_changes: BTreeSet::new(),
            assembler_changes: BTreeSet::new(),
            encryption_changes: BTreeSet::new(),
            early: BTreeMap::new(),
            numbers: ServerNumbers::default(),
            contacts,
        }
    }

    /// The records of the DataServers, in the order of their numbers.
    fn servers(&self) -> Result<Vec<DataServer>, StorageError> {
        records(&self.state).inspect_err(|error| log::error!("cannot read the DataServers: {error}"))
    }

    /// The record of a DataServer has changed: replicas that were surplus may be needed now.
    fn record_changed(&mut self) {
        self.generation += 1;
        if let Some(view) = &mut self.view {
            view.orders.drop_surplus();
        }
    }
}

/// The records of the DataServers, in the order of their numbers. A maintenance that is over is not in them. One that breaks the
/// rule of encryption is being drained.
fn records(state: &StateReader) -> Result<Vec<DataServer>, StorageError> {
    let (mut servers, counters) = state.read(|view| Ok((view.servers()?, view.counters()?)))?;
    let now = unix_ms();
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
            self.early.clear();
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
