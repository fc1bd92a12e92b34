//! Records which DataServers are not healthy any more. The rules are in [`super::health`].

use std::time::Duration;

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::state::{DataServer, ServerStatus};

use super::DataServersActor;
use super::messages::CheckHealth;

impl DataServersActor {
    /// Proposes the new status of a DataServer that has sent no heartbeat for `silence`.
    fn set_status(
        &mut self,
        known: DataServer,
        status: ServerStatus,
        silence: Duration,
        ctx: &mut Context<Self>,
    ) {
        let DataServer { server, id, addr, .. } = known;
        self.status_changes.insert(server);
        let proposal = self
            .proposer
            .propose(UpkeepOp::SetDataServerStatus { server, status })
            .into_actor(self);
        ctx.spawn(proposal.map(move |answer, actor, _| {
            actor.status_changes.remove(&server);
            let silent = silence.as_secs();
            let data_server = format!("DataServer {id} (number {server}) at {addr}");
            match answer {
                Ok(Ok(_)) => {
                    log::warn!("{data_server} is {}: silent for {silent} s", name(status));
                    actor.record_changed();
                }
                Ok(Err(refusal)) => log::warn!("{data_server} cannot be {}: {refusal}", name(status)),
                Err(error) => log::warn!("{data_server} cannot be recorded as {}: {error}", name(status)),
            }
        }));
    }
}

fn name(status: ServerStatus) -> &'static str {
    match status {
        ServerStatus::Healthy => "healthy",
        ServerStatus::Unhealthy => "unhealthy",
        ServerStatus::Down => "permanently down",
    }
}

impl Handler<CheckHealth> for DataServersActor {
    type Result = ();

    fn handle(&mut self, check: CheckHealth, ctx: &mut Context<Self>) {
        let timeouts = self.settings.timeouts();
        for known in self.servers().unwrap_or_default() {
            let Some(view) = &self.view else { return };
            if self.status_changes.contains(&known.server) || self.registrations.contains_key(&known.id) {
                continue;
            }
            let last = view.last_heartbeat(known.server);
            if let Some(status) = timeouts
                .in_mode(known.mode)
                .new_status(known.status, last, check.at)
            {
                self.set_status(known, status, last.silence(check.at), ctx);
            }
        }
    }
}
