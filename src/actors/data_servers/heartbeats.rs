//! Handles the heartbeats of DataServers, and answers them with orders.
//!
//! Nearly every heartbeat comes from a DataServer whose record is up to date, and is answered at once. Otherwise the
//! DataServer is registered first. The actor continues to handle other messages while it waits for a registration, and
//! also while another thread decodes a long list of blocks.

use std::time::Instant;

use actix::fut::{self, ActorFutureExt, WrapFuture};
use actix::{Context, Handler, ResponseActFuture};
use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::blocks::epoch::own_numbers_end;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{ALL_OWN, ServerStatus};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;

use super::block_report::BlockReport;
use super::leader_view::{Heartbeat, Report};
use super::messages::{DataServerCommand, HeartbeatError, HeartbeatReceived};
use super::{DataServersActor, admission, registration};

/// The longest list of blocks, in bytes, that is decoded on the actor's thread. Longer lists go to another thread,
/// because Raft shares the actor's thread.
const SHORT_LIST: usize = 16 << 10;

/// The answer to a heartbeat.
pub(super) type HeartbeatAnswer = Result<Vec<DataServerCommand>, HeartbeatError>;

/// How the replicated record of a DataServer compares with its heartbeat.
enum RegistrationState {
    /// The record shows the DataServer as healthy, and has the same address as the heartbeat.
    Current(ServerId),
    /// The record has a different address, or does not show the DataServer as healthy.
    Outdated(ServerId),
    /// The DataServer has never registered.
    Missing,
}

impl DataServersActor {
    fn record_of(&mut self, id: &str, addr: &str) -> Result<RegistrationState, StorageError> {
        let known = self.numbers.find(id, &self.state);
        let known =
            known.inspect_err(|error| log::error!("cannot read the record of DataServer {id}: {error}"))?;
        let Some(known) = known else {
            return Ok(RegistrationState::Missing);
        };
        let current = known.addr == addr
            && known.status == ServerStatus::Healthy
            && !self.status_changes.contains(&known.server);
        Ok(if current {
            RegistrationState::Current(known.server)
        } else {
            RegistrationState::Outdated(known.server)
        })
    }

    /// Notes that the sender of a heartbeat is the one that serves under its id.
    fn accept_sender(
        &mut self,
        HeartbeatReceived {
            id, addr, process, ..
        }: &HeartbeatReceived,
    ) {
        let Some(view) = &mut self.view else {
            return;
        };
        view.conflicts.accepted(id, addr);
        if let Some(sender) = view.senders.get_mut(id).filter(|sender| sender.addr == *addr) {
            sender.process = *process;
            return;
        }
        let applied = self
            .state
            .read(|view| view.progress())
            .ok()
            .and_then(|progress| progress.applied);
        let since = applied.map_or(0, |applied| applied.index);
        view.senders.insert(
            id.clone(),
            admission::Sender {
                process: *process,
                addr: addr.clone(),
                since,
            },
        );
    }

    /// Keeps a heartbeat in memory.
    fn keep(&mut self, server: ServerId, heartbeat: Heartbeat) {
        if let Some(view) = &mut self.view {
            self.generation += u64::from(view.keep(server, heartbeat));
        }
    }

    /// Returns the orders, such as copies and deletions, for a registered DataServer. If the caller has not stored the
    /// heartbeat yet, it passes the heartbeat as `unkept`, and this function stores it first.
    fn answer(
        &mut self,
        server: ServerId,
        unkept: Option<Heartbeat>,
        sends_changes: bool,
    ) -> HeartbeatAnswer {
        if let Some(heartbeat) = unkept {
            self.keep(server, heartbeat);
        }
        let mut orders = self.orders_for(server);
        let view = self.view.as_mut().ok_or(HeartbeatError::NotLeader)?;
        if sends_changes {
            let list_from = view.report(server).and_then(BlockReport::list_from);
            let page = view.list_turns.ask(server, list_from, Instant::now());
            orders.extend(page.map(DataServerCommand::List));
            // Ask for an early heartbeat if the DataServer has to wait before it may send its list of blocks, or if
            // more copy orders are queued for it.
            let is_wanted = page != list_from || view.orders.repairs_wait_for(server);
            orders.extend(is_wanted.then_some(DataServerCommand::ComeBack));
        }
        Ok(orders)
    }

    fn answer_after_registration(
        &mut self,
        received: HeartbeatReceived,
        sends_changes: bool,
        own_from: Option<BlockId>,
        unkept: Option<Heartbeat>,
        ctx: &mut Context<Self>,
    ) -> ResponseActFuture<Self, HeartbeatAnswer> {
        let answer = self.register(received.id, received.addr, own_from, ctx);
        let registered = registration::wait(answer, received.deadline).into_actor(self);
        let zone = received.zone;
        let assembles = received.assembles;
        let encryption = received.encryption;
        Box::pin(registered.map(move |registered, actor, ctx| {
            let server = registered?;
            actor.record_zone(server, zone, ctx);
            actor.record_assembles(server, assembles, sends_changes, ctx);
            actor.record_encryption(server, encryption, ctx);
            actor.answer(server, unkept, sends_changes)
        }))
    }

    /// Checks whether a DataServer may register or change its record. If it may, returns the `own_from` to record for a
    /// new DataServer: the block number from which its blocks belong to this cluster.
    fn check_registration(
        &mut self,
        received: &HeartbeatReceived,
        heartbeat: &Heartbeat,
    ) -> Result<Result<Option<BlockId>, Refusal>, StorageError> {
        let servers = self.servers()?;
        let timeouts = self.settings.timeouts();
        let numbers_end = own_numbers_end(&self.state.read(|view| view.counters())?);
        let Some(view) = &mut self.view else {
            return Ok(Ok(ALL_OWN));
        };
        let unique = admission::check_unique(received, &servers, view, timeouts, heartbeat.at);
        if unique.is_ok() {
            self.accept_sender(received);
        }
        Ok(unique.map(|()| admission::own_from(received, heartbeat, &servers, numbers_end)))
    }
}

impl Handler<HeartbeatReceived> for DataServersActor {
    type Result = ResponseActFuture<Self, HeartbeatAnswer>;

    fn handle(&mut self, mut received: HeartbeatReceived, ctx: &mut Context<Self>) -> Self::Result {
        let Some(term) = self.view.as_ref().map(|view| view.term()) else {
            return Box::pin(fut::err(HeartbeatError::NotLeader));
        };
        let known = self.view.as_ref().and_then(|view| view.senders.get(&received.id));
        if received.process != 0
            && !received.is_probed
            && known.is_none_or(|known| known.process != received.process)
        {
            return Box::pin(fut::err(HeartbeatError::NewProcess(Box::new(received))));
        }
        if let Err(error) = self.check_encryption(&received, ctx) {
            return Box::pin(fut::err(error));
        }
        if received.blank {
            return Box::pin(fut::ready(self.check_blank(&received).map(|()| Vec::new())));
        }
        let at = (Instant::now(), self.clock.unix_ms());
        let mut last = BlockReport::default();
        if received.changes.is_none()
            && let Ok(Some(known)) = self.numbers.find(&received.id, &self.state)
            && let Some(view) = &self.view
        {
            last = view.report(known.server).cloned().unwrap_or_default();
        }
        let is_short = received.blocks.encoded_bytes() <= SHORT_LIST;
        let read = move || (Heartbeat::take(&mut received, last, at), received);
        if is_short {
            return self.take(read(), ctx);
        }
        let read = tokio::task::spawn_blocking(read).into_actor(self);
        Box::pin(read.then(move |read, actor, ctx| match read {
            Ok(read) if actor.view.as_ref().is_some_and(|view| view.term() == term) => actor.take(read, ctx),
            Ok(_) => Box::pin(fut::err(HeartbeatError::NotLeader)),
            Err(error) => Box::pin(fut::err(HeartbeatError::Unavailable(error.to_string()))),
        }))
    }
}

impl DataServersActor {
    fn take(
        &mut self,
        (heartbeat, mut received): (Heartbeat, HeartbeatReceived),
        ctx: &mut Context<Self>,
    ) -> ResponseActFuture<Self, HeartbeatAnswer> {
        let sends_changes = matches!(heartbeat.report, Report::Changes(..));
        let record = self.record_of(&received.id, &received.addr);
        if let Ok(RegistrationState::Current(server)) = record {
            self.accept_sender(&received);
            self.record_zone(server, std::mem::take(&mut received.zone), ctx);
            self.record_assembles(server, received.assembles, sends_changes, ctx);
            self.record_encryption(server, received.encryption.take(), ctx);
            let mut answer = self.answer(server, Some(heartbeat), sends_changes);
            // Old DataServers do not understand the order to rewrite a file. They can be recognized because they do not
            // name their cluster.
            if let Ok(orders) = &mut answer
                && received.of_this_cluster
            {
                orders.extend(self.next_rewrite(server, Instant::now()));
            }
            return Box::pin(fut::ready(answer));
        }
        match record.and_then(|record| Ok((record, self.check_registration(&received, &heartbeat)?))) {
            Ok((_, Err(refusal))) => Box::pin(fut::err(HeartbeatError::Refused(refusal))),
            Ok((RegistrationState::Current(server) | RegistrationState::Outdated(server), Ok(own_from))) => {
                self.keep(server, heartbeat);
                self.answer_after_registration(received, sends_changes, own_from, None, ctx)
            }
            Ok((RegistrationState::Missing, Ok(own_from))) => {
                self.answer_after_registration(received, sends_changes, own_from, Some(heartbeat), ctx)
            }
            Err(error) => Box::pin(fut::err(HeartbeatError::Unavailable(error.to_string()))),
        }
    }
}
