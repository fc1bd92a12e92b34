//! Handles `ListMounts` and `EndMount`. The MetaServers represent each mount as a session.

use minfs_leases::table;
use minfs_proto::admin::{EndMountResponse, ListMountsResponse, Mount};
use minfs_state::domain::command::{Refusal, UpkeepOp};
use minfs_state::domain::mounts::claims::Leases;
use minfs_state::domain::state::{SessionId, Stamp};
use minfs_state::domain::tables::ReadTables;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;

/// Lists all mounts. This runs only on the leader, because only the leader knows when each session was last renewed.
pub(super) async fn list(backend: &Backend, call: &Call) -> Result<ListMountsResponse, Failure> {
    backend.confirm_leadership(call).await?;
    let silences = backend.neighbours.scheduler.status(call).await?.silences;
    let scan = backend.scanner.scan_large(call, move |view| {
        let mut mounts = Vec::new();
        for session in view.sessions()?.into_iter().filter(|session| !session.has_ended) {
            let account = table::account(&Leases(view), session.id.0)?;
            let (read_leases, write_leases) = table::counts(&Leases(view), session.id.0)?;
            mounts.push(Mount {
                id: session.id.0,
                caller: if account.caller.is_empty() {
                    session.user
                } else {
                    account.caller
                },
                description: account.description,
                silent_ms: silences.get(&session.id).map_or(0, |it| it.as_millis() as u64),
                read_leases,
                write_leases,
                holds: session.holds,
            });
        }
        Ok(ListMountsResponse { mounts })
    });
    scan.await
}

/// Ends a mount's session. Its file locks are released at once, and its leases when they expire.
pub(super) async fn end(backend: &Backend, call: &Call, id: SessionId) -> Result<EndMountResponse, Failure> {
    backend.confirm_leadership(call).await?;
    if backend.scanner.state.read(|view| view.session(id))?.is_none() {
        return Err(Refusal::not_found(format!("there is no mount {}", id.0)).into());
    }
    let ended = vec![id];
    let through = Stamp::default();
    backend
        .propose(call, UpkeepOp::TidySessions { ended, through })
        .await?;
    Ok(EndMountResponse {})
}
