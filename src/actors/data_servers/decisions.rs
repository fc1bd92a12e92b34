//! Records facts about a DataServer, other than its health, in the replicated state: its zone, whether it can assemble
//! patched blocks, and the mode that an operator sets for it.

use actix::fut::{self, ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler, ResponseActFuture};
use minfs_proto::admin::Encryption;
use minfs_proto::ids::ServerId;
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::formats::{WITH_PATCHED_BLOCKS, WITH_WIDE_BLOCKS};
use minfs_state::domain::tables::ReadTables;

use super::DataServersActor;
use super::messages::{HeartbeatError, SetServerMode};
use super::registration::committed;

/// The features that a DataServer reports in its heartbeat. Older formats of the state cannot store them.
#[derive(Clone)]
pub(super) struct Abilities {
    pub assembles: bool,
    pub sends_changes: bool,
    pub encryption: Option<Encryption>,
}

impl DataServersActor {
    /// Records the abilities of a DataServer as far as the cluster's format can store them. If the format is too old,
    /// they are also kept in memory, to be recorded after the format is raised.
    pub(super) fn record_abilities(
        &mut self,
        server: ServerId,
        abilities: Abilities,
        ctx: &mut Context<Self>,
    ) {
        match abilities.assembles && self.format() < WITH_WIDE_BLOCKS {
            true => self.early.insert(server, abilities.clone()),
            false => self.early.remove(&server),
        };
        self.record_assembles(server, abilities.assembles, abilities.sends_changes, ctx);
        self.record_encryption(server, abilities.encryption, ctx);
    }

    /// Tries again to record the abilities that the cluster's format could not store when they were reported.
    pub(super) fn record_early(&mut self, ctx: &mut Context<Self>) {
        for (server, abilities) in std::mem::take(&mut self.early) {
            self.record_abilities(server, abilities, ctx);
        }
    }

    fn format(&self) -> u32 {
        self.state
            .read(|view| view.counters())
            .map_or(0, |counters| counters.format)
    }

    /// Records the zone from a heartbeat, if it differs from the zone in the DataServer's record.
    pub(super) fn record_zone(&mut self, server: ServerId, zone: String, ctx: &mut Context<Self>) {
        let known = self.state.read(|view| view.server(server));
        let is_recorded = !matches!(known, Ok(Some(known)) if known.zone != zone);
        if is_recorded || !self.zone_changes.insert(server) {
            return;
        }
        let op = UpkeepOp::SetDataServerZone {
            server,
            zone: zone.clone(),
        };
        let proposal = self.proposer.propose(op).into_actor(self);
        ctx.spawn(proposal.map(move |answer, actor, _| {
            actor.zone_changes.remove(&server);
            match committed(answer) {
                Ok(_) => {
                    log::info!("DataServer number {server} is in zone {zone:?}");
                    actor.record_changed();
                }
                // The next heartbeat tries again.
                Err(error) => log::debug!("the zone of DataServer number {server} is not recorded: {error}"),
            }
        }));
    }

    /// Updates the DataServer's record if its ability to assemble patched blocks has changed. A DataServer that reports
    /// changes instead of full lists (`sends_changes`) is also new enough to assemble wide blocks.
    fn record_assembles(
        &mut self,
        server: ServerId,
        assembles: bool,
        sends_changes: bool,
        ctx: &mut Context<Self>,
    ) {
        let known = self
            .state
            .read(|view| Ok((view.server(server)?, view.counters()?.format)));
        let Ok((Some(known), format)) = known else {
            return;
        };
        if assembles && format < WITH_PATCHED_BLOCKS {
            return;
        }
        let wide = assembles && sends_changes && format >= WITH_WIDE_BLOCKS;
        if (known.assembles, known.assembles_wide) == (assembles, wide)
            || !self.assembler_changes.insert(server)
        {
            return;
        }
        let op = UpkeepOp::SetDataServerAssembles {
            server,
            assembles,
            wide,
        };
        let proposal = self.proposer.propose(op).into_actor(self);
        ctx.spawn(proposal.map(move |answer, actor, _| {
            actor.assembler_changes.remove(&server);
            // The next heartbeat tries again.
            if let Err(error) = committed(answer) {
                log::debug!("whether DataServer number {server} assembles is not recorded: {error}");
            }
        }));
    }
}

impl Handler<SetServerMode> for DataServersActor {
    type Result = ResponseActFuture<Self, Result<(), HeartbeatError>>;

    fn handle(&mut self, decided: SetServerMode, _: &mut Context<Self>) -> Self::Result {
        if self.view.is_none() {
            return Box::pin(fut::err(HeartbeatError::NotLeader));
        }
        let SetServerMode { id, server, mode } = decided;
        let op = UpkeepOp::SetDataServerMode { server, mode };
        let proposal = self.proposer.propose(op).into_actor(self);
        Box::pin(proposal.map(move |answer, actor, _| {
            committed(answer)?;
            log::warn!("DataServer {id} (number {server}): an operator has decided {mode:?}");
            actor.record_changed();
            Ok(())
        }))
    }
}
