//! The replica map: the block reports of all DataServers at one moment, for comparison with the records.
//!
//! Begin with [`ReplicaMap`] and [`BlockView`]. [`ReplicaMap::views`] shows the recorded and the reported replicas of
//! each block in one block run; the MetaServer's services use it to describe a file. [`ReplicaMap::sweep`] iterates
//! once over all reported blocks; [`crate::domain::upkeep::fsck`] and [`super::gc`] use it.
//!
//! Invariant: a report counts only while its DataServer is alive.

use std::ops::Range;

use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::{BlockId, ServerId};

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
    /// The number of the DataServer.
    pub server: ServerId,
    /// The DataServer's health as recorded in the replicated state.
    pub status: ServerStatus,
    /// Whether the DataServer sends heartbeats.
    pub alive: bool,
    /// Whether the DataServer is known to have stopped, although its next heartbeat is not overdue yet.
    pub has_left: bool,
    /// When the last block report arrived, in Unix milliseconds by this leader's clock. `None` until the leader has the
    /// DataServer's complete list; `blocks` is empty until then.
    pub reported_ms: Option<i64>,
    /// Whether the DataServer may get new replicas.
    pub takes_blocks: bool,
    /// Whether the DataServer's release supports erasure-coded shards.
    pub takes_shards: bool,
    /// Whether lack of space is the only reason why the DataServer takes no blocks. It still takes shards, because
    /// erasure coding frees more space than it uses.
    pub is_full: bool,
    /// Whether the DataServer has so little free space that the rest should be left for client writes.
    pub is_nearly_full: bool,
    /// The free space in bytes, or `None` if the DataServer does not report it.
    pub free_space: Option<u64>,
    /// The zone and the host of the DataServer.
    pub place: FailureDomains,
    /// Whether the DataServer is being drained, so that its replicas move to other DataServers.
    pub draining: bool,
    /// The good blocks and shards that the DataServer reports.
    pub blocks: BlockSet,
    /// The damaged blocks that the DataServer reports. None of them is in `blocks`.
    pub corrupt: BlockSet,
    /// See [`DataServer::own_from`](crate::domain::state::DataServer::own_from).
    pub own_from: Option<BlockId>,
}

impl ReportedServer {
    /// Returns whether the DataServer is running and can answer readers.
    pub fn runs(&self) -> bool {
        self.alive && !self.has_left
    }

    /// Returns whether this cluster may use the block number `block` on this DataServer, where lower numbers can belong
    /// to another cluster (see `own_from`). To get a new replica, the DataServer also needs `takes_blocks`.
    pub fn may_hold(&self, block: BlockId) -> bool {
        self.own_from.is_some_and(|from| from <= block)
    }

    /// Iterates over the regions within `blocks` in which the DataServer reports a replica or a shard. A region may
    /// appear several times.
    pub fn regions(&self, blocks: Range<u64>) -> impl Iterator<Item = Region> {
        let good = self.blocks.whole_regions(blocks.clone()).flatten();
        good.chain(self.corrupt.whole_regions(blocks).flatten())
    }

    /// Iterates over the regions in which this report differs from an `earlier` report of the same DataServer.
    pub fn differing<'s>(&'s self, earlier: &'s ReportedServer) -> impl Iterator<Item = Region> {
        let good = self.blocks.differing(&earlier.blocks);
        good.chain(self.corrupt.differing(&earlier.corrupt))
            .map(Region::whole)
    }

    /// Returns whether the DataServer's last block report arrived after `ms`, Unix milliseconds.
    pub fn reported_after(&self, ms: i64) -> bool {
        self.reported_ms.is_some_and(|reported| reported > ms)
    }
}

/// All registered DataServers and their block reports.
#[derive(Clone, Debug, Default)]
pub struct ReplicaMap {
    /// The DataServers, sorted by their `ServerId`.
    servers: Vec<ReportedServer>,
    /// The DataServers that are being drained. The list is usually empty, which makes `is_draining` very cheap.
    draining: Vec<ServerId>,
    /// How many zones and hosts have DataServers that are not down.
    domains: Spread,
    /// For 1 to 4 parity shards, how many shards of one block the failure domains can safely hold. See
    /// [`ReplicaMap::room_for_shards`].
    room_for_shards: [usize; 4],
    /// How many replicas of a new block a client writes. `None` means all replicas in the block's record.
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
        let zones = count(|it| it.place.zone);
        let hosts = count(|it| it.place.host);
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

    /// Returns the index of a DataServer in [`ReplicaMap::servers`], or `None` if the map does not contain it.
    pub fn position(&self, server: ServerId) -> Option<usize> {
        // DataServer numbers start at 1, are consecutive and are never reused, so the first guess is nearly always
        // right.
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

    /// Returns the status and the block report of one DataServer, or `None` if the map does not contain it.
    pub fn server(&self, server: ServerId) -> Option<&ReportedServer> {
        self.position(server).map(|at| &self.servers[at])
    }

    /// Returns whether `server` is being drained, so that its replicas must move to other DataServers.
    pub fn is_draining(&self, server: ServerId) -> bool {
        self.draining.contains(&server)
    }

    /// Iterates over the zone and host of each of `servers`. Skips DataServers that registered after this map was
    /// built.
    pub fn places<'m>(
        &'m self,
        servers: impl Iterator<Item = ServerId> + Clone + 'm,
    ) -> impl Iterator<Item = FailureDomains> + Clone + 'm {
        servers.filter_map(|server| Some(self.server(server)?.place))
    }

    /// Returns a cursor over all reported blocks whose numbers are in `blocks`, in ascending order.
    pub fn sweep(&self, blocks: Range<u64>) -> Sweep<'_> {
        Sweep::new(self, blocks)
    }

    /// Iterates over the blocks of `run`, each with its recorded and reported replicas. `moved` lists the blocks whose
    /// replicas were moved, as [`ReadTables::moved_in`](crate::domain::tables::ReadTables::moved_in) returns them.
    ///
    /// The cost is one search in each block report, plus O(log n) per replica if n DataServers hold blocks of the run.
    pub fn views<'c>(
        &'c self,
        run: &'c BlockRun,
        moved: &'c [(BlockId, Vec<ServerId>)],
    ) -> Views<'c, 'c, Sweep<'c>> {
        let blocks = run.first.0..run.first.0 + run.count;
        Views::new(self.sweep(blocks.clone()), run, blocks, moved)
    }
}

/// A block of a block run: the DataServers that should have it, and those that report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockView<'v> {
    /// The number of the block.
    pub block: BlockId,
    /// The erasure coding scheme in the block's record, or `None` if the block is replicated.
    pub scheme: Option<Scheme>,
    /// The number of replicas or shards that the block should have.
    pub wanted: usize,
    /// The DataServers that the block's record lists. There are fewer than `wanted` if too few DataServers could take
    /// the block.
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
    /// The DataServer that holds the replica or shard.
    pub server: ServerId,
    /// The scheme of a shard, or `None` for a replica.
    pub scheme: Option<Scheme>,
    /// The index of a shard within its scheme, or 0 for a replica.
    pub index: usize,
    /// `false` if the DataServer reports the replica or shard as damaged.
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

    /// Returns the number under which the replica or shard at position `index` of the record is stored.
    pub fn number(&self, index: usize) -> BlockId {
        number_of(self.block, self.scheme, index)
    }

    /// Returns whether `server` reports the replica or shard at position `index` of the record. `is_good` selects
    /// whether to look for a good copy or a damaged copy.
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

    /// Iterates over all reported replicas and shards of the block, good and damaged.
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

    /// Iterates over the DataServers that report the block in its recorded form (replicas, or shards of the recorded
    /// scheme). `is_good` selects good or damaged copies.
    pub fn servers_with(&self, is_good: bool) -> impl Iterator<Item = ServerId> + Clone + use<'v> {
        let wanted = (self.scheme, is_good);
        let found = self
            .fragments()
            .filter(move |it| (it.scheme, it.is_good) == wanted);
        found.map(|it| it.server)
    }

    /// Iterates over the reported replicas and shards, good or damaged, that the record does not list.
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
