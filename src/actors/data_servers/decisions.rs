//! Records facts about a DataServer, other than its health, in the replicated state: its zone, whether it can assemble
//! patched blocks, and the mode that an operator sets for it.

use actix::fut::{self, ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler, ResponseActFuture};
use minfs_proto::ids::ServerId;
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::tables::ReadTables;

use super::DataServersActor;
use super::messages::{HeartbeatError, SetServerMode};
use super::registration::committed;

impl DataServersActor {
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
    pub(super) fn record_assembles(
        &mut self,
        server: ServerId,
        assembles: bool,
        sends_changes: bool,
        ctx: &mut Context<Self>,
    ) {
        let Ok(Some(known)) = self.state.read(|view| view.server(server)) else {
            return;
        };
        let wide = assembles && sends_changes;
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
