//! What DataServers report, next to what the records say: the replica map of one moment.
//!
//! [`ReplicaMap::views`] shows the blocks of one run; gateways explain a file with it. [`ReplicaMap::sweep`] goes once
//! over all reported blocks; [`crate::domain::upkeep::fsck`] and [`super::gc`] use it.
//!
//! Invariant: a report counts only while its DataServer is alive.

use std::ops::Range;

use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::shards::Scheme;

use super::block_set::BlockSet;
use super::regions::Region;
use crate::domain::blocks::failure_domains::{FailureDomains, Spread, counts_of};
use crate::domain::state::{BlockRun, ServerStatus};

mod shards;
mod sweep;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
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
    /// Whether its release knows shards.
    pub takes_shards: bool,
    /// Whether only a lack of space keeps it from taking blocks. It still takes shards, which free more space than they take.
    pub is_full: bool,
    /// Whether the rest of its space should be left to clients.
    pub is_nearly_full: bool,
    /// Free space in bytes; `None`: it does not say how much it has.
    pub free_space: Option<u64>,
    /// Its failure domains.
    pub place: FailureDomains,
    /// Whether its replicas move to other DataServers.
    pub draining: bool,
    /// The good blocks and shards that it has.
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

    /// The regions of those `blocks` of which it reports a replica or a shard. One may come several times.
    pub fn regions(&self, blocks: Range<u64>) -> impl Iterator<Item = Region> {
        let good = self.blocks.whole_regions(blocks.clone()).flatten();
        good.chain(self.corrupt.whole_regions(blocks).flatten())
    }

    /// The regions in which an `earlier` report of it differs.
    pub fn differing<'s>(&'s self, earlier: &'s ReportedServer) -> impl Iterator<Item = Region> {
        let good = self.blocks.differing(&earlier.blocks);
        good.chain(self.corrupt.differing(&earlier.corrupt))
            .map(Region::whole)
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
    /// How many zones and hosts have DataServers that are not down.
    domains: Spread,
    /// See [`ReplicaMap::room_for_shards`].
    room_for_shards: [usize; 4],
    /// How many replicas of a new block clients write. `None`: all that its record names.
    pub written_replicas: Option<usize>,
}

impl ReplicaMap {
    /// Creates the map. Each DataServer must be in `servers` once.
    pub fn new(mut servers: Vec<ReportedServer>) -> Self {
        servers.sort_unstable_by_key(|reported| reported.server);
        let draining = servers.iter().filter(|reported| reported.draining);
        let draining = draining.map(|reported| reported.server).collect();
        let present = servers
            .iter()
            .filter(|reported| reported.status != ServerStatus::Down);
        let count = |key: fn(&ReportedServer) -> u32| counts_of(present.clone().map(key)).len();
        let (zones, hosts) = (count(|it| it.place.zone), count(|it| it.place.host));
        ReplicaMap {
            room_for_shards: ReplicaMap::room_for_shards(present),
            servers,
            draining,
            domains: Spread { zones, hosts },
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
    /// The scheme of its record. `None`: it has replicas.
    pub scheme: Option<Scheme>,
    /// The number of replicas or shards that it should have.
    pub wanted: usize,
    /// The DataServers that the record names. Fewer than `wanted` if too few DataServers could take the block.
    pub expected: &'v [ServerId],
    /// The live DataServers that report a good replica.
    pub good: &'v [ServerId],
    /// The live DataServers that report a damaged replica.
    pub corrupt: &'v [ServerId],
    /// The shards that live DataServers report, of any scheme.
    pub shards: &'v [Fragment],
}

/// A replica or a shard that a DataServer reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// Who has it.
    pub server: ServerId,
    /// `None`: it is a replica.
    pub scheme: Option<Scheme>,
    /// Of a shard. Otherwise 0.
    pub index: usize,
    /// Whether it is not known to be damaged.
    pub is_good: bool,
}

/// The number under which DataServers store a replica of `block`, or its shard `index`.
pub fn number_of(block: BlockId, scheme: Option<Scheme>, index: usize) -> BlockId {
    scheme.map_or(block, |scheme| scheme.shard(block, index))
}

/// The size of each replica or shard of a block of `bytes`.
pub fn fragment_bytes(scheme: Option<Scheme>, bytes: u64) -> u64 {
    scheme.map_or(bytes, |scheme| scheme.shard_bytes(bytes))
}

impl<'v> BlockView<'v> {
    /// How many replicas or shards a reader needs.
    pub fn needed(&self) -> usize {
        self.scheme.map_or(1, Scheme::data)
    }

    /// The number of what the DataServer `index` of the record should have.
    pub fn number(&self, index: usize) -> BlockId {
        number_of(self.block, self.scheme, index)
    }

    /// Whether `server` reports what the DataServer `index` of the record should have: good, or else damaged.
    pub fn reports(&self, server: ServerId, index: usize, is_good: bool) -> bool {
        match (self.scheme, is_good) {
            (None, true) => self.good.contains(&server),
            (None, false) => self.corrupt.contains(&server),
            (scheme, _) => self.shards.contains(&Fragment {
                server,
                scheme,
                index,
                is_good,
            }),
        }
    }

    /// All that DataServers report.
    pub fn fragments(&self) -> impl Iterator<Item = Fragment> + Clone + use<'v> {
        let replicas = |servers: &'v [ServerId], is_good| {
            servers.iter().map(move |&server| Fragment {
                server,
                scheme: None,
                index: 0,
                is_good,
            })
        };
        let shards = self.shards.iter().copied();
        replicas(self.corrupt, false)
            .chain(replicas(self.good, true))
            .chain(shards)
    }

    /// The DataServers that report something of the recorded form: good, or else damaged.
    pub fn servers_with(&self, is_good: bool) -> impl Iterator<Item = ServerId> + Clone + use<'v> {
        let wanted = (self.scheme, is_good);
        let found = self
            .fragments()
            .filter(move |it| (it.scheme, it.is_good) == wanted);
        found.map(|it| it.server)
    }

    /// What DataServers report, good or damaged, and the record does not name.
    pub fn unrecorded(&self) -> impl Iterator<Item = Fragment> + use<'v> {
        let BlockView { scheme, expected, .. } = *self;
        self.fragments().filter(move |it| match it.scheme {
            other if other != scheme => true,
            None => !expected.contains(&it.server),
            Some(_) => expected.get(it.index) != Some(&it.server),
        })
    }

    /// The DataServers that report a replica or a shard, good or damaged, which they should not have.
    pub fn surplus(&self) -> impl Iterator<Item = ServerId> + use<'v> {
        self.unrecorded().map(|it| it.server)
    }
}
