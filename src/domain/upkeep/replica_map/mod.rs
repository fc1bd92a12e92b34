//! What DataServers report, next to what the records say: the replica map of one moment.
//!
//! [`ReplicaMap::views`] shows the blocks of one run; gateways explain a file with it. [`ReplicaMap::sweep`] goes once
//! over all reported blocks; [`crate::domain::upkeep::fsck`] and [`super::gc`] use it.
//!
//! Invariant: a report counts only while its DataServer is alive.

use std::ops::{Range, RangeBounds};

use minfs_proto::ids::{BlockId, ServerId};

use super::block_set::BlockSet;
use super::regions::Region;
use crate::domain::blocks::failure_domains::FailureDomains;
use crate::domain::state::{BlockRun, ServerStatus};

mod sweep;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

pub use self::sweep::{Held, Sweep, Views};

/// What the leader knows of one registered DataServer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedServer {
    /// Its number.
    pub server: ServerId,
    /// Its replicated status.
    pub status: ServerStatus,
    /// Whether it sends heartbeats.
    pub alive: bool,
    /// Whether it has stopped, although its last heartbeat is not overdue yet.
    pub has_left: bool,
    /// When its last block report came, Unix milliseconds by this leader's clock; `None`: the leader does not have
    /// its whole list yet, and `blocks` is empty.
    pub reported_ms: Option<i64>,
    /// Whether it may get new replicas.
    pub takes_blocks: bool,
    /// Free space in bytes; `None`: it does not say how much it has.
    pub free_space: Option<u64>,
    /// Its failure domains.
    pub place: FailureDomains,
    /// Whether its replicas move to other DataServers.
    pub draining: bool,
    /// The good blocks that it has.
    pub blocks: BlockSet,
    /// The damaged blocks that it has. None of them is in `blocks`.
    pub corrupt: BlockSet,
    /// See [`DataServer::own_from`](crate::domain::state::DataServer::own_from).
    pub own_from: Option<BlockId>,
}

impl ReportedServer {
    /// Whether it answers readers now.
    pub fn runs(&self) -> bool {
        self.alive && !self.has_left
    }

    /// Whether it may have a replica of `block`. `takes_blocks` must hold, too, before it gets one.
    pub fn may_hold(&self, block: BlockId) -> bool {
        self.own_from.is_some_and(|from| from <= block)
    }

    /// The regions in which it reports blocks, among these.
    pub fn regions(&self, within: impl RangeBounds<Region> + Clone) -> impl Iterator<Item = Region> {
        self.blocks
            .regions(within.clone())
            .chain(self.corrupt.regions(within))
    }

    /// The regions in which an `earlier` report of it differs.
    pub fn differing<'s>(&'s self, earlier: &'s ReportedServer) -> impl Iterator<Item = Region> {
        let good = self.blocks.differing(&earlier.blocks);
        good.chain(self.corrupt.differing(&earlier.corrupt))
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
    /// How many replicas of a new block clients write. `None`: all that its record names.
    pub written_replicas: Option<usize>,
}

impl ReplicaMap {
    /// Creates the map. Each DataServer must be in `servers` once.
    pub fn new(mut servers: Vec<ReportedServer>) -> Self {
        servers.sort_unstable_by_key(|reported| reported.server);
        let draining = servers.iter().filter(|reported| reported.draining);
        let draining = draining.map(|reported| reported.server).collect();
        ReplicaMap {
            servers,
            draining,
            written_replicas: None,
        }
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
    ) -> impl Iterator<Item = FailureDomains> + Clone + 'm {
        servers.filter_map(|server| Some(self.server(server)?.place))
    }

    /// Goes over all reported blocks with numbers in `blocks`.
    pub fn sweep(&self, blocks: Range<u64>) -> Sweep<'_> {
        Sweep::new(self, blocks)
    }

    /// The blocks of `run` with their replicas. `moved` are the blocks with moved replicas, as
    /// [`ReadTables::moved_in`](crate::domain::tables::ReadTables::moved_in) returns them.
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

impl<'v> BlockView<'v> {
    /// The DataServers that report a replica, good or damaged, and should have none.
    pub fn surplus(&self) -> impl Iterator<Item = ServerId> + use<'v> {
        let expected = self.expected;
        let holders = self.corrupt.iter().chain(self.good).copied();
        holders.filter(move |server| !expected.contains(server))
    }
}
