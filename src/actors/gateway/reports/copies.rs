//! Detects copied or outdated data directories during the calls of DataServers. Either the DataServer or this
//! MetaServer may be running on such a copy.
//!
//! The checks use *positions*. A position identifies one version of the MetaServers' state by its log index and hash.
//! The leader sends its position in the answer to a heartbeat. The DataServer stores it, and sends it back in later
//! calls as the position that it has *served*. If this MetaServer never had that position, the MetaServer's state is
//! outdated. The DataServer registry uses the position to tell which of two directories with one id is older.
//!
//! Invariant: a MetaServer gives a DataServer no orders and no information about blocks unless its state has passed
//! through the position that the DataServer has served.

use std::net::IpAddr;
use std::time::Duration;

use minfs_daemon::disk::copies::{Probe, probe};
use minfs_proto::data::heartbeat::{LACKS_SERVED_STATE, ORIGINAL, id_conflict, original_service};
use minfs_security::Role;
use minfs_state::domain::command::Refusal;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{Progress, StorageError};
use tokio::net::lookup_host;
use tokio::time::timeout;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::data_servers::messages::{DataServerLeft, HeartbeatReceived};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;

const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// One version of the MetaServers' state, parsed from the text that [`position`] produces.
struct Position<'p> {
    cluster: &'p str,
    membership: u64,
    applied: u64,
    hash: &'p str,
}

impl Position<'_> {
    fn parse(text: &str) -> Option<Position<'_>> {
        let mut words = text.splitn(4, ' ');
        Some(Position {
            cluster: words.next()?,
            membership: words.next()?.parse().ok()?,
            applied: words.next()?.parse().ok()?,
            hash: words.next()?,
        })
    }

    /// Returns whether this node's state is at this position, or has passed through it.
    fn is_in(&self, view: &StateView<'_>) -> Result<bool, StorageError> {
        let (membership, applied) = indexes(&view.progress()?);
        // Moving a MetaServer changes the membership. So the index of the membership exposes a copy from before the
        // move, even when the hash to compare is no longer stored.
        let is_same = self.hash == "-" || hash_at(view, self.applied)?.is_none_or(|own| own == self.hash);
        Ok(membership >= self.membership && applied >= self.applied && is_same)
    }
}

/// Returns whether `served`, the version of the state that a DataServer last saw, belongs to `cluster` although this
/// node's state never passed through it.
pub fn lacks_position(view: &StateView<'_>, cluster: &str, served: &str) -> Result<bool, StorageError> {
    let served = Position::parse(served).filter(|served| served.cluster == cluster);
    served.map_or(Ok(false), |served| Ok(!served.is_in(view)?))
}

/// Returns the log index of `served`, the position that a DataServer last saw, if that is a position of `cluster`.
pub(crate) fn index_of(cluster: &str, served: &str) -> Option<u64> {
    Position::parse(served)
        .filter(|served| served.cluster == cluster)
        .map(|served| served.applied)
}

/// Refuses a heartbeat if a different process with the same id answers at the advertised address `addr`, which means
/// that the sender is a clone. The sender cannot check this itself, because on a cloned machine the advertised host
/// name may resolve to the clone. Also refuses it if that other machine is off, because no client could reach the sender.
pub(crate) async fn check_original(
    backend: &Backend,
    call: &Call,
    cluster_id: &str,
    heartbeat: &HeartbeatReceived,
) -> Result<(), Failure> {
    let HeartbeatReceived {
        id, addr, process, ..
    } = heartbeat;
    let (Some(sender), Ok(endpoint)) = (call.client_ip(), minfs_proto::transport::channel::endpoint(addr))
    else {
        return Ok(());
    };
    let service = original_service(cluster_id, id, *process, &sender.to_string());
    let mut health = HealthClient::new(backend.settings.tls.connect_lazy(&endpoint, Role::DataServer));
    let found = probe(addr, health.check(HealthCheckRequest { service })).await;
    if matches!(found, Probe::Off) && is_elsewhere(addr, sender).await {
        return Err(Refusal::about_servers(format!(
            "DataServer {id} runs at {sender}, but its address {addr} leads to another machine, which does not answer. If it is a \
             clone, start the original instead. Otherwise correct --advertise or the DNS"
        ))
        .into());
    }
    let sender = sender.to_string();
    if !matches!(found, Probe::Answered(Ok(answer)) if answer.metadata().contains_key(ORIGINAL)) {
        return Ok(());
    }
    let conflict = id_conflict(id, addr, &sender);
    // The address in this message differs from the registered address, so the registry only records the conflict for
    // operators. It does not treat the DataServer that was cloned as having shut down.
    let left = DataServerLeft {
        id: id.clone(),
        addr: Some(sender),
        connection: None,
    };
    backend.neighbours.registry.left(call, left).await?;
    Err(Refusal::about_servers(conflict).into())
}

/// Returns whether `addr` certainly names another machine than the one at `sender`. A name that does not resolve proves
/// nothing, because Kubernetes publishes the name of a pod only when the pod is ready.
async fn is_elsewhere(addr: &str, sender: IpAddr) -> bool {
    if sender.is_loopback() {
        return false;
    }
    let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host(addr)).await else {
        return false;
    };
    let mut found = found.map(|it| it.ip().to_canonical());
    found.all(|ip| ip != sender && !ip.is_loopback() && !ip.is_unspecified())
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

/// Returns the current position of the state as text: the cluster id, the log index of the membership, the last applied
/// index, and the state hash. [`check_position`] checks it when a DataServer sends it back.
pub(crate) fn position(backend: &Backend, cluster: &str) -> Result<String, StorageError> {
    backend.scanner.state.read(|view| {
        let progress = view.progress()?;
        if cluster.is_empty() {
            return Ok(String::new());
        }
        let (membership, applied) = indexes(&progress);
        let hash = hash_at(view, applied)?.unwrap_or_else(|| "-".to_owned());
        Ok(format!("{cluster} {membership} {applied} {hash}"))
    })
}

/// Refuses a DataServer that has seen a [`position`] of this cluster and epoch which this node's state never had. The
/// error status tells the DataServer to try other MetaServers.
pub(crate) async fn check_position(backend: &Backend, call: &Call) -> Result<(), Failure> {
    let Some(served) = Position::parse(call.served()) else {
        return Ok(());
    };
    let has_it = |view: &StateView<'_>| served.is_in(view);
    if served.cluster != backend.cluster_id(call).await || backend.scanner.state.read(has_it)? {
        return Ok(());
    }
    // This node may just be lagging behind the leader, so catch up and check again.
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    if backend.scanner.state.read(has_it)? {
        return Ok(());
    }
    if backend.outdated_log.is_due() {
        log::error!("{} is refused: {LACKS_SERVED_STATE}", call.caller().name);
    }
    Err(Failure::OutdatedState)
}

/// Checks like [`check_position`], and also that the DataServer follows this epoch of the cluster. A restored cluster takes
/// the blocks that the original has written after the backup for unused, and the DataServer would delete them.
pub(crate) async fn check_epoch(backend: &Backend, call: &Call) -> Result<(), Failure> {
    if let Some(served) = Position::parse(call.served())
        && served.cluster != backend.cluster_id(call).await
    {
        return Err(Failure::NotReady(
            "this DataServer follows another cluster, or another epoch of this one",
        ));
    }
    check_position(backend, call).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_address_of_another_machine_is_elsewhere() {
        let sender = IpAddr::from([192, 0, 2, 1]);
        assert!(is_elsewhere("192.0.2.2:8001", sender).await);
        for addr in ["192.0.2.1:8001", "127.0.1.1:8001", "0.0.0.0:8001", "no address"] {
            assert!(!is_elsewhere(addr, sender).await, "{addr}");
        }
        assert!(!is_elsewhere("192.0.2.2:8001", [127, 0, 0, 1].into()).await);
    }
}
