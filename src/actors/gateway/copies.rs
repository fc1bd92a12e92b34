//! Detects copied or outdated data directories during the calls of DataServers. Either the DataServer or this
//! MetaServer may be running on such a copy.
//!
//! The checks use *positions*. A position identifies one version of the MetaServers' state by its log index and hash.
//! The leader sends its position in the answer to a heartbeat. The DataServer stores it, and sends it back in later
//! calls as the position that it has *served*. If this MetaServer never had that position, the MetaServer's state is
//! outdated. If a DataServer sends an older position than before, its own directory is outdated.
//!
//! Invariant: a MetaServer gives a DataServer no orders and no information about blocks unless its state has passed
//! through the position that the DataServer has served.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_daemon::copies::{Probe, probe};
use minfs_daemon::logging::LogThrottle;
use minfs_proto::dfs::HeartbeatRequest;
use minfs_proto::heartbeat::{LACKS_SERVED_STATE, ORIGINAL, id_conflict, original_service};
use minfs_security::Role;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::formats::WITH_POSITIONS;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{Progress, StorageError};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::backend::Backend;
use super::call::Call;
use super::status::Failure;
use crate::data_servers::messages::DataServerLeft;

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

/// The sender of the last accepted heartbeat of a DataServer.
struct Sender {
    /// The number that identifies the DataServer's process, or 0 if it is unknown.
    process: u64,
    addr: String,
    /// The log index of the first version of the state (`Position`) that the leader sent to the DataServer at this
    /// address.
    since: u64,
    /// The log index of a `Position` that the DataServer recently sent back to the leader, and the time when it did.
    sent: (u64, Instant),
    /// The log index of a `Position` that the DataServer sent long enough ago to have written it to its disk.
    stored: u64,
}

/// This long after a DataServer has reported a version of the state (`Position`), the leader assumes that the
/// DataServer has saved that version on its disk. A DataServer saves it once a second.
const STORED_AFTER: Duration = Duration::from_secs(3);

/// The memory of earlier heartbeats that is needed to recognize copied data directories.
#[derive(Default)]
pub(super) struct Copies {
    /// The sender of the last accepted heartbeat for each DataServer id.
    senders: Mutex<HashMap<String, Sender>>,
    log: LogThrottle,
}

impl Copies {
    fn senders(&self) -> MutexGuard<'_, HashMap<String, Sender>> {
        // No code panics while it holds this lock, so poisoning can be ignored.
        self.senders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an accepted heartbeat. `served` is the version of the state that the DataServer last saw, and `position`
    /// is the version in the leader's answer. `check_original` then skips its probe for later heartbeats of the same
    /// process.
    pub fn accepted(&self, id: String, process: u64, addr: String, [served, position]: [&str; 2]) {
        let cluster = Position::parse(position).map(|position| position.cluster);
        let index = |text| {
            Position::parse(text)
                .filter(|it| Some(it.cluster) == cluster)
                .map_or(0, |it| it.applied)
        };
        let mut senders = self.senders();
        let mut sender = Sender {
            process,
            addr,
            since: index(position),
            sent: (index(served), Instant::now()),
            stored: 0,
        };
        if let Some(before) = senders
            .get(&id)
            .filter(|before| before.addr == sender.addr && before.since > 0)
        {
            (sender.since, sender.stored) = (before.since, before.stored);
            match before.sent.1.elapsed() >= STORED_AFTER {
                // If the disk has failed meanwhile, the earlier position may not have been stored. The heartbeat then
                // carries no position, so the minimum is 0.
                true => sender.stored = before.sent.0.min(sender.sent.0),
                false => sender.sent = before.sent,
            }
        }
        senders.insert(id, sender);
    }

    /// Returns whether a data directory was copied while the DataServer `id` was still running, judging by `served`,
    /// the version of the state that is saved in the directory. Such a directory lacks the blocks that were written
    /// after the copy.
    pub fn lacks_acknowledged(&self, id: &str, cluster: &str, served: &str) -> bool {
        let stored = self.senders().get(id).map_or(0, |sender| sender.stored);
        Position::parse(served).is_some_and(|served| served.cluster == cluster && served.applied < stored)
    }

    /// Returns whether a data directory is older than the directory that last reported as DataServer `id`, judging by
    /// `served`, the version of the state that is saved in the directory.
    pub fn is_outdated(&self, id: &str, cluster: &str, served: &str) -> bool {
        let since = self.senders().get(id).map_or(0, |sender| sender.since);
        Position::parse(served).is_some_and(|served| served.cluster == cluster && served.applied < since)
    }
}

/// Refuses a heartbeat if a different process with the same id answers at the advertised address `addr`, which means
/// that the sender is a clone. The sender cannot check this itself, because on a cloned machine the advertised host
/// name may resolve to the clone.
pub(super) async fn check_original(
    backend: &Backend,
    call: &Call,
    request: &HeartbeatRequest,
    addr: &str,
) -> Result<(), Failure> {
    let (id, process) = (&request.data_server_id, request.process);
    if process == 0 || backend.copies.senders().get(id).map(|sender| sender.process) == Some(process) {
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
pub(super) fn position(backend: &Backend, cluster: &str) -> Result<String, StorageError> {
    backend.scanner.state.read(|view| {
        let progress = view.progress()?;
        if cluster.is_empty() || progress.format < WITH_POSITIONS {
            return Ok(String::new());
        }
        let (membership, applied) = indexes(&progress);
        let hash = hash_at(view, applied)?.unwrap_or_else(|| "-".to_owned());
        Ok(format!("{cluster} {membership} {applied} {hash}"))
    })
}

/// Refuses a DataServer that has seen a [`position`] of this cluster and epoch which this node's state never had. The
/// error status tells the DataServer to try other MetaServers.
pub(super) async fn check_position(backend: &Backend, call: &Call) -> Result<(), Failure> {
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
    if backend.copies.log.is_due() {
        log::error!("{} is refused: {LACKS_SERVED_STATE}", call.caller().name);
    }
    Err(Failure::OutdatedState)
}
