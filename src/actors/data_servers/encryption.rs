//! Records how each DataServer encrypts its data, and enforces encryption if the cluster requires it.
//!
//! Invariant: while encryption is required, the heartbeat of an unencrypted DataServer is accepted only after its
//! record shows that it is unencrypted. From then on the DataServer counts as draining.

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context};
use minfs_proto::admin::Encryption;
use minfs_proto::ids::ServerId;
use minfs_state::domain::command::{Refusal, UpkeepOp};
use minfs_state::domain::state::ServerMode;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;

use super::DataServersActor;
use super::messages::{HeartbeatError, HeartbeatReceived};
use super::registration::committed;

impl DataServersActor {
    pub(super) fn check_encryption(
        &mut self,
        received: &HeartbeatReceived,
        ctx: &mut Context<Self>,
    ) -> Result<(), HeartbeatError> {
        let unavailable = |error: StorageError| HeartbeatError::Unavailable(error.to_string());
        if received.encryption.is_some()
            || !self
                .state
                .read(|view| view.counters())
                .map_err(unavailable)?
                .encryption_required
        {
            return Ok(());
        }
        let known = self
            .numbers
            .find(&received.id, &self.state)
            .map_err(unavailable)?;
        match known.filter(|known| known.mode != ServerMode::Forgotten && !received.blank) {
            None => Err(HeartbeatError::Refused(Refusal::about_servers(format!(
                "this cluster requires encryption at rest, and DataServer {} has none: start it with --encryption-key-file in \
                 an empty directory, or on an encrypted volume",
                received.id
            )))),
            Some(known)
                if known.encryption.is_some()
                    && (known.addr == received.addr || !self.is_heard(known.server)) =>
            {
                self.record_encryption(known.server, None, ctx);
                Err(HeartbeatError::Unavailable(
                    "the leader records that this DataServer is not encrypted any more".to_owned(),
                ))
            }
            // A sender at another address may be an unencrypted copy of a running DataServer. Leave the record alone:
            // the check for duplicate ids refuses the copy later.
            Some(_) => Ok(()),
        }
    }

    /// Returns whether the DataServer is sending heartbeats and has not left.
    fn is_heard(&self, server: ServerId) -> bool {
        let known = self.state.read(|view| view.server(server)).ok().flatten();
        self.view.as_ref().zip(known).is_some_and(|(view, known)| {
            let last = view.last_heartbeat(server);
            !view.has_left(server)
                && self
                    .settings
                    .timeouts()
                    .alive(known.status, last, std::time::Instant::now())
        })
    }

    /// Records the encryption that a heartbeat reports, if it differs from the DataServer's record.
    pub(super) fn record_encryption(
        &mut self,
        server: ServerId,
        encryption: Option<Encryption>,
        ctx: &mut Context<Self>,
    ) {
        let known = self.state.read(|view| view.server(server));
        let is_due = matches!(known, Ok(Some(known)) if known.encryption != encryption);
        if !is_due || !self.encryption_changes.insert(server) {
            return;
        }
        let proposal = self
            .proposer
            .propose(UpkeepOp::SetDataServerEncryption { server, encryption });
        ctx.spawn(proposal.into_actor(self).map(move |answer, actor, _| {
            actor.encryption_changes.remove(&server);
            match committed(answer) {
                Ok(_) => actor.record_changed(),
                // The next heartbeat tries again.
                Err(error) => {
                    log::debug!("the encryption of DataServer number {server} is not recorded: {error}")
                }
            }
        }));
    }
}
