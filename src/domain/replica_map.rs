//! What DataServers report, next to what the records say: the replica map of one moment.
//!
//! [`ReplicaMap::views`] shows the blocks of one run; gateways explain a file with it. [`ReplicaMap::sweep`] goes once
//! over all reported blocks; [`super::fsck`] and [`super::gc`] use it.
//!
//! [`ReplicaMap::health`] is the only function that decides how healthy a block is. FSCK repairs by it, and operators
//! and clients get its result.
//!
//! Invariant: a report counts only while its DataServer is alive.

use std::ops::Range;
use std::sync::Arc;

use minfs_proto::ids::{BlockId, ServerId};

use super::spread::Place;
use super::state::{BlockRun, ServerStatus, UNDELIVERED};

mod sweep;
#[cfg(test)]
pub(super) mod testing;
#[cfg(test)]
mod tests;

pub use self::sweep::{Held, Sweep, Views};

/// A new block is in the next report if it was written at least this long before the report, in milliseconds.
const REPORT_DELAY_MS: i64 = 5_000;

/// If a block was written this long after the last report of a live DataServer, a clock was wrong. In milliseconds.
const WRONG_CLOCK_MS: i64 = 3_600_000;

/// What the leader knows of one registered DataServer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedServer {
    /// Its number.
    pub server: ServerId,
    /// Its replicated status.
    pub status: ServerStatus,
    /// Whether it sends heartbeats.
    pub alive: bool,
    /// When its last block report came, Unix milliseconds by this leader's clock; `None`: none has come yet.
    pub reported_ms: Option<i64>,
    /// Whether it may get new replicas.
    pub takes_blocks: bool,
    /// Free space in bytes; `None`: it does not say how much it has.
    pub free_space: Option<u64>,
    /// Its failure domains.
    pub place: Place,
    /// Whether its replicas move to other DataServers.
    pub draining: bool,
    /// The good blocks that it has, sorted, without duplicates.
    pub blocks: Arc<[u64]>,
    /// The damaged blocks that it has, sorted, without duplicates. None of them is in `blocks`.
    pub corrupt: Arc<[u64]>,
    /// See [`DataServer::own_from`](super::state::DataServer::own_from).
    pub own_from: Option<BlockId>,
}

impl ReportedServer {
    /// Whether it may have a replica of `block`. `takes_blocks` must hold, too, before it gets one.
    pub fn may_hold(&self, block: BlockId) -> bool {
        self.own_from.is_some_and(|from| from <= block)
    }

    /// Whether its last block report came after `ms`, Unix milliseconds.
    pub fn reported_after(&self, ms: i64) -> bool {
        self.reported_ms.is_some_and(|reported| reported > ms)
    }
}

/// All registered DataServers and their block reports.
#[derive(Clone, Debug, Default)]
pub struct ReplicaMap {
    /// In the order of their numbers.
    servers: Vec<ReportedServer>,
    /// Those whose replicas move to others. Usually none, so that the question costs nothing.
    draining: Vec<ServerId>,
}

impl ReplicaMap {
    /// Creates the map. Each DataServer must be in `servers` once.
    pub fn new(mut servers: Vec<ReportedServer>) -> Self {
        servers.sort_unstable_by_key(|reported| reported.server);
        let draining = servers.iter().filter(|reported| reported.draining);
        let draining = draining.map(|reported| reported.server).collect();
        ReplicaMap { servers, draining }
    }

    /// The DataServers, in the order of their numbers.
    pub fn servers(&self) -> &[ReportedServer] {
        &self.servers
    }

    /// The position of a DataServer in [`ReplicaMap::servers`].
    pub fn position(&self, server: ServerId) -> Option<usize> {
        // Numbers are consecutive and never reused, so the first guess is nearly always right.
        let guess = (server.0 as usize).wrapping_sub(1);
        if self
            .servers
            .get(guess)
            .is_some_and(|found| found.server == server)
        {
            return Some(guess);
        }
        self.servers
            .binary_search_by_key(&server, |reported| reported.server)
            .ok()
    }

    /// What is known of one DataServer.
    pub fn server(&self, server: ServerId) -> Option<&ReportedServer> {
        self.position(server).map(|at| &self.servers[at])
    }

    /// Whether a DataServer has a replica that must move to another one.
    pub fn is_draining(&self, server: ServerId) -> bool {
        self.draining.contains(&server)
    }

    /// The failure domains of some DataServers. Those that registered after this map was made are left out.
    pub fn places<'m>(
        &'m self,
        servers: impl Iterator<Item = ServerId> + Clone + 'm,
    ) -> impl Iterator<Item = Place> + Clone + 'm {
        servers.filter_map(|server| Some(self.server(server)?.place))
    }

    /// The health of a block that was written at `written_ms`, Unix milliseconds by a leader's clock.
    pub fn health(&self, block: &BlockView<'_>, written_ms: i64) -> Health {
        if written_ms == UNDELIVERED {
            return Health::Unreported;
        }
        let mut absences = block
            .missing()
            .map(|server| self.absence(server, block, written_ms));
        if absences.any(|absence| absence == Absence::Unreported) {
            return Health::Unreported;
        }
        match (block.good.len(), block.wanted) {
            (0, 1..) => Health::Missing,
            (good, wanted) if good < wanted => Health::UnderReplicated,
            (good, wanted) if good > wanted => Health::OverReplicated,
            (_, _) => Health::Healthy,
        }
    }

    /// Why `server` reports no good replica of `block`, although the record names it.
    pub fn absence(&self, server: ServerId, block: &BlockView<'_>, written_ms: i64) -> Absence {
        match self.server(server) {
            // It registered after this map was made.
            None => Absence::Unreported,
            Some(reported) if !reported.alive => match reported.status {
                ServerStatus::Down => Absence::Down,
                ServerStatus::Healthy | ServerStatus::Unhealthy => Absence::Silent,
            },
            Some(_) if block.corrupt.contains(&server) => Absence::Damaged,
            Some(reported) if reported.reported_after(written_ms.saturating_add(REPORT_DELAY_MS)) => {
                Absence::Lost
            }
            Some(ReportedServer {
                reported_ms: Some(ms),
                ..
            }) if written_ms.saturating_sub(*ms) > WRONG_CLOCK_MS => Absence::Lost,
            Some(_) => Absence::Unreported,
        }
    }

    /// Goes over all reported blocks with numbers in `blocks`.
    pub fn sweep(&self, blocks: Range<u64>) -> Sweep<'_> {
        Sweep::new(self, blocks)
    }

    /// The blocks of `run` with their replicas. `moved` are the blocks with moved replicas, as
    /// [`ReadTables::moved_in`](super::tables::ReadTables::moved_in) returns them.
    ///
    /// Costs one search in each block report, and O(log holders) per replica.
    pub fn views<'c>(
        &'c self,
        run: &'c BlockRun,
        moved: &'c [(BlockId, Vec<ServerId>)],
    ) -> Views<'c, 'c, Sweep<'c>> {
        let blocks = run.first.0..run.first.0 + run.count;
        Views::new(self.sweep(blocks.clone()), run, blocks, moved)
    }
}

/// A block of a run: the DataServers that should have it, and those that report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockView<'v> {
    /// Its number.
    pub block: BlockId,
    /// The number of replicas that it should have.
    pub wanted: usize,
    /// The DataServers that the record names. Fewer than `wanted` if too few DataServers could take the block.
    pub expected: &'v [ServerId],
    /// The live DataServers that report a good replica.
    pub good: &'v [ServerId],
    /// The live DataServers that report a damaged replica.
    pub corrupt: &'v [ServerId],
}

/// The health of a block, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// It has the right number of good replicas, on any DataServers. If the record names other DataServers, FSCK
    /// corrects the record.
    Healthy,
    /// It has too many good replicas.
    OverReplicated,
    /// Not known yet: a DataServer that should have it has not reported since the block was written. Or it is only at the
    /// MetaServers so far.
    Unreported,
    /// It has too few good replicas, but at least one.
    UnderReplicated,
    /// No live DataServer has a good replica. The block cannot be read.
    Missing,
}

/// Why a DataServer that should have a good replica reports none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// It is permanently down.
    Down,
    /// It sends no heartbeats, but is not yet down.
    Silent,
    /// Its replica is damaged.
    Damaged,
    /// It has no replica, and has reported since the block was written.
    Lost,
    /// It has not reported since the block was written.
    Unreported,
}

impl<'v> BlockView<'v> {
    /// The DataServers that should have a good replica and report none.
    pub fn missing(&self) -> impl Iterator<Item = ServerId> + use<'v> {
        let good = self.good;
        let expected = self.expected.iter().copied();
        expected.filter(move |server| !good.contains(server))
    }

    /// The DataServers that report a replica, good or damaged, and should have none.
    pub fn surplus(&self) -> impl Iterator<Item = ServerId> + use<'v> {
        let expected = self.expected;
        let holders = self.corrupt.iter().chain(self.good).copied();
        holders.filter(move |server| !expected.contains(server))
    }
}
