//! Plans rebalancing: the moves of replicas to other DataServers. The FSCK ledger calls it after a pass. Begin with
//! [`Balance`].
//!
//! A replica moves for one of two reasons: the replicas of its block cover fewer failure domains than they could, or
//! its DataServer is fuller than others. Fullness (the *share*) is the size of the replicas that the records place on a
//! DataServer, divided by the space that it has for blocks. So disks of different sizes, and disks that also hold other
//! data, fill up at the same time.
//!
//! The plan only creates copies. [`super::fsck`] updates the record once a copy exists, and then removes the old
//! replica. So a block never has fewer replicas during a move.
//!
//! Invariant: each move either improves the spread of its block, or keeps the spread and brings the fullness of two
//! DataServers closer together. So no plan undoes an earlier plan, and rebalancing terminates.

use std::collections::BTreeMap;

use minfs_proto::ids::{BlockId, ServerId};

use super::judge::judge;
use super::replica_map::{BlockView, ReplicaMap, ReportedServer, Sweep, Views, fragment_bytes};
use super::slices::RunSlice;
use crate::domain::blocks::failure_domains::{FailureDomains, Spread, spread, spread_of};
use crate::domain::state::ServerStatus;

#[cfg(test)]
mod tests;

/// Two DataServers count as balanced when the fullness of the emptier one is at least this fraction of the other's
/// fullness. This keeps all DataServers within 5 % of each other.
const EVEN_ENOUGH: f64 = 0.96;

/// The statistics that an FSCK pass collects for one DataServer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerUse {
    /// The size of the replicas that the DataServer reports, in bytes.
    pub held_bytes: u64,
    /// The size of the replicas that the records assign to the DataServer, in bytes.
    pub placed_bytes: u64,
    /// The number of blocks that the records assign to the DataServer, excluding blocks of open writes.
    pub placed_blocks: u64,
    /// The number of blocks of open writes that are assigned to the DataServer. They are counted only while it is being
    /// drained.
    pub open_blocks: u64,
    /// The number of unreadable blocks whose last replica may be on this DataServer.
    pub missing: u64,
    /// Whether the DataServer was down during the pass.
    pub down: bool,
    /// Whether the DataServer was being drained during the pass.
    pub draining: bool,
}

impl ServerUse {
    /// Creates statistics for a DataServer, with all counts at zero.
    pub fn new(reported: &ReportedServer) -> Self {
        ServerUse {
            down: reported.status == ServerStatus::Down,
            draining: reported.draining,
            ..ServerUse::default()
        }
    }
}

/// The planned moves of replicas, by block.
pub type Relocations = BTreeMap<BlockId, Relocation>;

/// The move of one replica to another DataServer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relocation {
    /// The DataServer that gives the replica away.
    pub from: ServerId,
    /// The DataServer that receives the replica.
    pub to: ServerId,
    /// The number of the block, or of the shard that moves.
    pub fragment: BlockId,
    /// The size of the replica or shard, in bytes.
    pub bytes: u64,
    /// The DataServers that have a good replica; the copy can be made from each of them.
    pub holders: Vec<ServerId>,
}

/// The space usage of one DataServer, assuming that all planned moves are done.
#[derive(Clone, Copy, Debug)]
struct Space {
    placed: u64,
    /// The capacity for blocks in bytes: the space that blocks use plus the free space.
    total: u64,
}

impl Space {
    fn share(self) -> f64 {
        self.placed as f64 / self.total.max(1) as f64
    }
}

/// The builder of one rebalancing plan.
pub struct Balance<'c> {
    replica_map: &'c ReplicaMap,
    sweep: Sweep<'c>,
    /// The space of each DataServer, indexed like the replica map. `None` if the DataServer is not alive or does not
    /// report its free space.
    space: Vec<Option<Space>>,
    /// The DataServers that accept new replicas, as indices into `ReplicaMap::servers`. The emptiest comes first.
    targets: Vec<usize>,
    /// The number of zones and hosts that have a live DataServer.
    all: Spread,
    /// Whether the choice of DataServers can affect how many failure domains a block covers.
    has_domains: bool,
    limit: usize,
    planned: Relocations,
}

impl<'c> Balance<'c> {
    /// Starts a plan with at most `limit` moves, including the unfinished moves in `pending`. `servers` contains the
    /// statistics that FSCK collected with the same replica map.
    pub fn new(
        replica_map: &'c ReplicaMap,
        servers: &[ServerUse],
        pending: Relocations,
        limit: usize,
    ) -> Self {
        let reported = || replica_map.servers().iter().zip(servers);
        let space = reported().map(|(reported, found)| {
            let free = reported.free_space.filter(|_| reported.alive)?;
            Some(Space {
                placed: found.placed_bytes,
                total: found.held_bytes.saturating_add(free),
            })
        });
        let space: Vec<_> = space.collect();
        let takes = |at: &usize| space[*at].is_some() && replica_map.servers()[*at].takes_blocks;
        let targets: Vec<usize> = (0..space.len()).filter(takes).collect();
        // Count all live DataServers, not only the targets: two replicas may also share a host whose DataServers accept
        // no new blocks.
        let alive = replica_map.servers().iter().filter(|reported| reported.alive);
        let all = spread(alive.clone().map(|reported| reported.place));
        let has_domains = all.zones > 1 || all.hosts > 1 && all.hosts < alive.count();
        let mut balance = Balance {
            replica_map,
            sweep: replica_map.sweep(0..u64::MAX),
            space,
            targets,
            all,
            has_domains,
            limit,
            planned: Relocations::new(),
        };
        for (block, relocation) in pending {
            balance.plan(block, relocation);
        }
        balance.sort_targets();
        balance
    }

    /// Returns whether planning should continue: the plan is below its limit of moves, and there may still be a replica
    /// to move.
    pub fn goes_on(&self) -> bool {
        let shares = self.space.iter().flatten().map(|space| space.share());
        let fullest = shares.fold(0.0, f64::max);
        let emptiest = self.targets.first().and_then(|at| self.space[*at]);
        let uneven = emptiest.is_some_and(|emptiest| emptiest.share() < fullest * EVEN_ENOUGH);
        self.planned.len() < self.limit && (uneven || self.has_domains)
    }

    /// Returns the number of replica moves in the plan.
    pub fn planned(&self) -> usize {
        self.planned.len()
    }

    /// Plans moves for the blocks in `slice`. Slices must be passed in block order.
    pub fn check(&mut self, slice: &RunSlice) {
        for part in &slice.parts {
            if !part.used.storage().is_stored() {
                continue;
            }
            // Take the sweep out of `self`, because `views` borrows it while `consider` needs `&mut self`.
            let mut sweep = std::mem::take(&mut self.sweep);
            let moved = slice.moved_from(part.blocks.start);
            let mut views = Views::new(&mut sweep, &part.used.run, part.blocks.clone(), moved);
            while let Some(view) = views.next() {
                let block = judge(self.replica_map, view, part.used.storage());
                if block.is_settled() && block.removable().next().is_none() {
                    self.consider(&view, fragment_bytes(view.scheme, part.used.bytes_of(view.block)));
                }
            }
            self.sweep = sweep;
        }
    }

    /// Returns the planned moves.
    pub fn finish(self) -> Relocations {
        self.planned
    }

    /// Plans to move one replica of a healthy block, if that spreads the block over more failure domains or fills the
    /// DataServers more evenly. Replicas on draining DataServers are moved by FSCK instead.
    fn consider(&mut self, view: &BlockView<'_>, bytes: u64) {
        if self.planned.len() >= self.limit || self.planned.contains_key(&view.block) {
            return;
        }
        let now = spread_of(
            view.scheme,
            self.replica_map.places(view.expected.iter().copied()),
        );
        let evenly = (0..view.wanted).map(|index| FailureDomains {
            zone: (index % self.all.zones.max(1)) as u32,
            host: (index % self.all.hosts.max(1)) as u32,
        });
        let best = spread_of(view.scheme, evenly);
        let better = if now < best {
            self.to_better_domain(view, now)
        } else {
            None
        };
        if let Some((from, to)) = better.or_else(|| self.to_emptier_server(view, now, bytes)) {
            let mut holders = view.scheme.map_or_else(|| view.good.to_vec(), |_| vec![from]);
            let turns = view.block.0 % holders.len() as u64;
            holders.rotate_left(turns as usize);
            let relocation = Relocation {
                fragment: view.number(view.expected.iter().take_while(|server| **server != from).count()),
                from,
                to,
                bytes,
                holders,
            };
            self.plan(view.block, relocation);
            self.sort_targets();
        }
    }

    /// Finds the replica move that spreads a block best over zones and hosts, and returns its source and target.
    /// Returns `None` if no move improves on the current spread, `now`.
    fn to_better_domain(&self, view: &BlockView<'_>, now: Spread) -> Option<(ServerId, ServerId)> {
        let moves = view.expected.iter().flat_map(|from| {
            let targets = self.targets.iter().filter(|at| self.can_take(view, **at));
            targets.map(move |at| (*from, *at))
        });
        let moves = moves.map(|(from, at)| (self.spread_after(view, from, at), from, at));
        let better = moves.filter(|(spread, ..)| *spread > now);
        // Keep the first of equally good moves. The targets are sorted, so that move has the emptiest target.
        let best = better.reduce(|best, other| if other.0 > best.0 { other } else { best });
        best.map(|(_, from, at)| (from, self.replica_map.servers()[at].server))
    }

    /// Finds a replica move to an emptier DataServer that does not worsen the block's spread over zones and hosts. The
    /// fullest DataServer with a replica is tried first as the source.
    fn to_emptier_server(
        &self,
        view: &BlockView<'_>,
        now: Spread,
        bytes: u64,
    ) -> Option<(ServerId, ServerId)> {
        let holder = |server: &ServerId| {
            let space = self.space[self.replica_map.position(*server)?]?;
            Some((*server, space))
        };
        let mut holders: Vec<_> = view.expected.iter().filter_map(holder).collect();
        holders.sort_by(|(_, a), (_, b)| b.share().total_cmp(&a.share()));
        holders.into_iter().find_map(|(from, space)| {
            let targets = self.targets.iter().copied();
            let mut emptier = targets.take_while(|at| self.space[*at].is_some_and(|to| closer(space, to, 0)));
            let at = emptier.find(|at| {
                self.can_take(view, *at)
                    && self.space[*at].is_some_and(|to| closer(space, to, bytes))
                    && self.spread_after(view, from, *at) >= now
            });
            Some((from, self.replica_map.servers()[at?].server))
        })
    }

    fn can_take(&self, view: &BlockView<'_>, at: usize) -> bool {
        let target = &self.replica_map.servers()[at];
        target.may_hold(view.block)
            && (view.scheme.is_none() || target.takes_shards)
            && !view.expected.contains(&target.server)
    }

    /// Returns how well a block would be spread over zones and hosts after its replica moves from `from` to the
    /// DataServer with the index `to`.
    fn spread_after(&self, view: &BlockView<'_>, from: ServerId, to: usize) -> Spread {
        let stay = view.expected.iter().copied().filter(|server| *server != from);
        let to = self.replica_map.servers()[to].place;
        spread_of(view.scheme, self.replica_map.places(stay).chain([to]))
    }

    fn plan(&mut self, block: BlockId, relocation: Relocation) {
        let Relocation { from, to, bytes, .. } = relocation;
        let space_of = |server| self.replica_map.position(server);
        if let Some(Some(space)) = space_of(from).map(|at| &mut self.space[at]) {
            space.placed = space.placed.saturating_sub(bytes);
        }
        if let Some(Some(space)) = space_of(to).map(|at| &mut self.space[at]) {
            space.placed = space.placed.saturating_add(bytes);
        }
        self.planned.insert(block, relocation);
    }

    fn sort_targets(&mut self) {
        let space = &self.space;
        let share = |at: usize| space[at].map_or(1.0, Space::share);
        self.targets.sort_by(|&a, &b| share(a).total_cmp(&share(b)));
    }
}

/// Returns whether `from` is significantly fuller than `to`, and would still be at least as full after `bytes` have
/// moved.
fn closer(from: Space, to: Space, bytes: u64) -> bool {
    let after = |space: Space, placed| Space { placed, ..space }.share();
    to.share() < from.share() * EVEN_ENOUGH
        && after(to, to.placed.saturating_add(bytes)) <= after(from, from.placed.saturating_sub(bytes))
}
