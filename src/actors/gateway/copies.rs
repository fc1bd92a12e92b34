//! Finds copied data directories in the calls of DataServers: a copy of the caller, or of this MetaServer.
//!
//! Invariant: a DataServer gets no orders and no facts about blocks from a state that lacks one which it has served.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use minfs_daemon::copies::{Probe, probe};
use minfs_daemon::logging::LogThrottle;
use minfs_proto::dfs::HeartbeatRequest;
use minfs_proto::heartbeat::{LACKS_SERVED_STATE, ORIGINAL, id_conflict, original_service};
use minfs_security::Role;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::backend::Backend;
use super::call::Call;
use super::status::Failure;
use crate::actors::data_servers::messages::{DataServerLeft, HeartbeatError};
use crate::domain::command::Refusal;
use crate::storage::tables::StateView;
use crate::storage::{Progress, StorageError};

/// From this format on, each release that can lead checks positions.
const FORMAT_OF_POSITIONS: u32 = 15;

/// What the checks remember.
#[derive(Default)]
pub(super) struct Copies {
    /// The process of the last accepted heartbeat, by the id of the DataServer.
    processes: Mutex<HashMap<String, u64>>,
    log: LogThrottle,
}

impl Copies {
    fn processes(&self) -> MutexGuard<'_, HashMap<String, u64>> {
        // Nothing panics while it is held.
        self.processes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next heartbeats of this process need no question to its address.
    pub fn accepted(&self, id: String, process: u64) {
        self.processes().insert(id, process);
    }
}

/// Refuses a heartbeat if another process with its id answers at its address `addr`. Only a server on another machine can see
/// that: on a clone, the host name of the original may lead to the clone itself.
pub(super) async fn check_original(
    backend: &Backend,
    call: &Call,
    request: &HeartbeatRequest,
    addr: &str,
) -> Result<(), Failure> {
    let (id, process) = (&request.data_server_id, request.process);
    if process == 0 || backend.copies.processes().get(id) == Some(&process) {
        return Ok(());
    }
    let (Some(sender), Ok(endpoint)) = (call.client_ip(), minfs_proto::channel::endpoint(addr)) else {
        return Ok(());
    };
    let sender = sender.to_string();
    let service = original_service(&request.cluster_id, id, process, &sender);
    let mut health = HealthClient::new(backend.settings.tls.connect_lazy(&endpoint, Role::DataServer));
    let found = probe(addr, health.check(HealthCheckRequest { service })).await;
    if !matches!(found, Probe::Answered(Ok(answer)) if answer.metadata().contains_key(ORIGINAL)) {
        return Ok(());
    }
    let conflict = id_conflict(id, addr, &sender);
    // With another address, this only shows the conflict.
    let left = DataServerLeft {
        id: id.clone(),
        addr: Some(sender),
        connection: None,
    };
    backend.neighbours.registry.left(call, left).await?;
    Err(Refusal::about_servers(conflict).into())
}

/// The log indexes of the membership and of the last applied entry.
fn indexes(progress: &Progress) -> (u64, u64) {
    let membership = progress
        .membership
        .as_ref()
        .and_then(|stored| stored.log_id.as_ref());
    let applied = progress.applied.as_ref();
    (
        membership.map_or(0, |id| id.index),
        applied.map_or(0, |id| id.index),
    )
}

/// The state hash after the entry `index`, if it is still kept.
fn hash_at(view: &StateView<'_>, index: u64) -> Result<Option<String>, StorageError> {
    Ok(view.hashes(index, 1)?.get(&index).map(ToString::to_string))
}

/// How far the state of `cluster` is, for [`check_position`].
pub(super) fn position(backend: &Backend, cluster: &str) -> Result<String, StorageError> {
    backend.scanner.state.read(|view| {
        let progress = view.progress()?;
        if cluster.is_empty() || progress.format < FORMAT_OF_POSITIONS {
            return Ok(String::new());
        }
        let (membership, applied) = indexes(&progress);
        let hash = hash_at(view, applied)?.unwrap_or_else(|| "-".to_owned());
        Ok(format!("{cluster} {membership} {applied} {hash}"))
    })
}

/// Refuses a DataServer that has served a [`position`] of this epoch which this node's state never had. The status lets it try
/// other MetaServers.
pub(super) async fn check_position(backend: &Backend, call: &Call) -> Result<(), Failure> {
    let [cluster, membership, applied, hash] = call.served().splitn(4, ' ').collect::<Vec<_>>()[..] else {
        return Ok(());
    };
    let (Ok(membership), Ok(applied)) = (membership.parse::<u64>(), applied.parse::<u64>()) else {
        return Ok(());
    };
    let has_it = |view: &StateView<'_>| {
        let own = indexes(&view.progress()?);
        // A move changes the membership. That shows also when the hash is not kept any more.
        let is_same = hash == "-" || hash_at(view, applied)?.is_none_or(|own| own == hash);
        Ok(own.0 >= membership && own.1 >= applied && is_same)
    };
    if cluster != backend.cluster_id(call).await || backend.scanner.state.read(has_it)? {
        return Ok(());
    }
    // This node may only be behind its leader.
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    if backend.scanner.state.read(has_it)? {
        return Ok(());
    }
    if backend.copies.log.is_due() {
        log::error!("{} is refused: {LACKS_SERVED_STATE}", call.caller().name);
    }
    Err(Failure::Heartbeat(HeartbeatError::Unavailable(
        LACKS_SERVED_STATE.to_owned(),
    )))
}
