//! The queue of *orders*: the blocks that each DataServer must copy or delete.
//!
//! The scheduler plans the orders, and the leader sends them in its answers to heartbeats. DataServers do not
//! acknowledge an order. Instead, a later block report shows whether it was carried out. [`Orders`] is pure: the caller
//! passes the time and the live DataServers. `handlers` connects it to the actor. Begin reading at `Orders::repair`,
//! which accepts a plan, and `Orders::hand_out`, which builds an answer.
//!
//! Invariants:
//!
//! - The bytes being copied are limited in total, per target and per source. The most urgent copies are sent first. If
//!   one of the first `KEPT_PLACES` copies only waits for its target's next heartbeat, capacity is reserved for it, so
//!   that less urgent copies cannot take that capacity.
//! - A copy is in progress until its target reports the block, until it times out, or until it cannot succeed. It
//!   cannot succeed if its source or target has stopped or lost its disk, or if its source has lost the block.
//!   Meanwhile the copy is not ordered again, even if a new plan chooses another target.
//! - Relocations (for rebalancing) and conversions (for erasure coding) are sent after all other copies, and `pace`
//!   throttles them.
//! - A removal is sent only if the latest plan for that replica contains it, and the DataServer's last report shows the
//!   block. If one plan copies a block to a DataServer and another plan removes it there, the later plan wins. Within
//!   one plan, the copy wins.
//! - A surplus replica is removed only if no replica was lost since the plan was made, and only after the remaining
//!   replicas or shards have been reported again. Such a report omits blocks that the DataServer is about to delete
//!   because of an earlier order.

mod handlers;
mod pace;
mod removals;
mod rewrites;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::upkeep::block_set::BlockSet;
use minfs_state::domain::upkeep::replica_map::fragment_bytes;

use self::pace::Pace;
use self::removals::Removals;
pub use self::rewrites::Rewrites;
use super::messages::{DataServerCommand, OrderCounts, Removal, Repair};

/// The maximum number of bytes being copied to one DataServer, and also from one DataServer. Copies are ordered only in
/// answers to heartbeats, every 5 to 10 s, so one answer must contain enough work for that whole interval.
pub const MAX_BYTES_PER_SERVER: u64 = 256 << 20;

/// The minimum size, in bytes, that a copy counts for against the limits. Even a small copy costs a request and some
/// flushes. As a result, at most 1,024 copies to one DataServer are in progress.
pub const MIN_COPY_BYTES: u64 = 256 << 10;

/// After this time a copy counts as failed. To finish all copies of one answer in time, a DataServer must copy 4.3
/// MiB/s, or 17 small blocks per second.
pub const COPY_TIMEOUT: Duration = Duration::from_mins(1);

/// The timeout for repairing a shard with a `Deliver` order, after which the shard is ordered again. It is short,
/// because the block lacks redundancy meanwhile. A conversion gets the longer [`COPY_TIMEOUT`], because a DataServer
/// slows conversions down in favour of its clients.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of queued copies. Further copies are dropped, and the next plan finds them again.
pub const MAX_WAITING: usize = 10_000;

/// How many queued copies for other DataServers are examined, to reserve capacity for them, when a heartbeat is
/// answered. If every heartbeat examined the whole queue, hundreds of heartbeats would stall Raft's thread.
const KEPT_PLACES: usize = 256;

/// A DataServer that is alive and has reported.
#[derive(Clone, Debug)]
pub struct LiveServer {
    /// The DataServer's address, as `host:port`.
    pub addr: String,
    /// The undamaged blocks that the DataServer reported.
    pub blocks: BlockSet,
    /// The damaged blocks that the DataServer reported.
    pub corrupt: BlockSet,
}

impl LiveServer {
    fn has(&self, block: BlockId) -> bool {
        self.blocks.contains(block.0)
    }

    fn has_even_damaged(&self, block: BlockId) -> bool {
        self.has(block) || self.corrupt.contains(block.0)
    }
}

/// The DataServers that are alive and have reported.
pub type LiveServers = BTreeMap<ServerId, LiveServer>;

/// A copy under way.
#[derive(Clone, Copy, Debug)]
struct Copying {
    /// The source of the copy, or `None` if the data is computed by erasure coding or decoding.
    from: Option<ServerId>,
    /// How many bytes the copy counts for against the limits.
    bytes: u64,
    expires: Instant,
    is_relocation: bool,
}

/// The copies and removals that are queued or in progress, for all DataServers.
#[derive(Debug)]
pub struct Orders {
    /// The maximum number of bytes being copied at once in the whole cluster.
    max_copying: u64,
    /// The copy orders that were not sent yet, the most urgent first. None of them is in `copying`. Each pair of target
    /// and block occurs at most once.
    waiting: Vec<Repair>,
    /// The copies under way, by target and block.
    copying: BTreeMap<(ServerId, BlockId), Copying>,
    relocations: Pace,
    /// The DataServers whose disks have failed during this term. They are the last choice as sources, because such a
    /// disk can appear to recover and then fail again on every read.
    unreliable: HashSet<ServerId>,
    conversions: Pace,
    surplus: Removals,
    /// For each surplus replica, the replicas or shards that must be reported again before it is removed, and the time
    /// when that wait began.
    keepers: BTreeMap<Removal, (Vec<(ServerId, BlockId)>, Instant)>,
    /// When the last report of each DataServer arrived.
    heard: BTreeMap<ServerId, Instant>,
    garbage: Removals,
}

impl Orders {
    /// Creates an empty queue. At most `max_copying` bytes will be copied at once. Each DataServer sends and receives
    /// relocated replicas at `relocation_rate`, in bytes per second.
    pub fn new(max_copying: u64, relocation_rate: u64) -> Self {
        Orders {
            max_copying,
            waiting: Vec::new(),
            copying: BTreeMap::new(),
            relocations: Pace::new(relocation_rate),
            conversions: Pace::new(0),
            surplus: Removals::default(),
            keepers: BTreeMap::new(),
            unreliable: HashSet::new(),
            heard: BTreeMap::new(),
            garbage: Removals::default(),
        }
    }

    /// Sets the rate, in bytes per second, at which each DataServer reads blocks to convert them to or from erasure
    /// coding.
    pub fn converting_at(self, rate: u64) -> Self {
        let conversions = Pace::new(rate);
        Orders { conversions, ..self }
    }

    /// Replaces the queued copy and delete orders of the previous FSCK pass with `repairs` and `surplus`.
    pub fn repair(&mut self, repairs: Vec<Repair>, surplus: Vec<Removal>, live: &LiveServers, now: Instant) {
        self.expire(now);
        let mut elsewhere = self.copying_elsewhere(&repairs, live);
        let mut planned = HashSet::new();
        self.waiting.clear();
        for mut repair in repairs {
            repair.from.sort_by_key(|source| self.unreliable.contains(source));
            let key = (repair.to, repair.block);
            self.garbage.drop_one(repair.to, repair.block);
            if !planned.insert(key) || self.copying.contains_key(&key) {
                continue;
            }
            if let Some(copies) = elsewhere.get_mut(&repair.block).filter(|copies| **copies > 0) {
                *copies -= 1;
            } else if self.waiting.len() < MAX_WAITING {
                self.waiting.push(repair);
            }
        }
        let surplus: Vec<Removal> = surplus
            .into_iter()
            .filter(|removal| !planned.contains(&(removal.server, removal.block)))
            .collect();
        self.cancel_copies(&surplus);
        self.surplus.replace(surplus);
    }

    /// Delays each removal in `surplus` until the DataServers that keep the block (`keepers`) have reported again. If a
    /// later plan repeats the removal with the same keepers, the wait does not restart.
    pub fn await_keepers(
        &mut self,
        surplus: &[Removal],
        keepers: &BTreeMap<BlockId, Vec<ServerId>>,
        now: Instant,
    ) {
        let mut last = std::mem::take(&mut self.keepers);
        let mut of_blocks = HashMap::<_, Vec<_>>::new();
        for (&kept, servers) in keepers {
            of_blocks
                .entry(kept.whole())
                .or_default()
                .extend(servers.iter().map(|server| (*server, kept)));
        }
        for removal in surplus {
            if let Some(servers) = of_blocks.get(&removal.block.whole()) {
                assert!(
                    !servers.contains(&(removal.server, removal.block)),
                    "a plan removes a replica that it relies on: {removal:?}"
                );
                let same = last.remove(removal).filter(|(known, _)| known == servers);
                self.keepers
                    .insert(*removal, same.unwrap_or_else(|| (servers.clone(), now)));
            }
        }
    }

    /// Notes the time at which a DataServer's report arrived, whether or not the report changed anything.
    pub fn heard(&mut self, server: ServerId, at: Instant) {
        self.heard.insert(server, at);
    }

    /// Replaces the delete orders of the previous pass of garbage collection with orders to delete `replicas`.
    pub fn remove_garbage(&mut self, replicas: Vec<Removal>) {
        self.cancel_copies(&replicas);
        self.garbage.replace(replicas);
    }

    /// Counts, for each block, the copies in progress to live DataServers that are not targets in `plan`. Each such
    /// copy makes one copy of the plan unnecessary.
    fn copying_elsewhere(&self, plan: &[Repair], live: &LiveServers) -> HashMap<BlockId, usize> {
        if self.copying.is_empty() {
            return HashMap::new();
        }
        let planned: HashSet<_> = plan.iter().map(|repair| (repair.to, repair.block)).collect();
        let mut elsewhere = HashMap::new();
        for key @ (to, block) in self.copying.keys() {
            if live.contains_key(to) && !planned.contains(key) {
                *elsewhere.entry(*block).or_default() += 1;
            }
        }
        elsewhere
    }

    /// Cancels the copies of replicas that a later plan removes.
    fn cancel_copies(&mut self, removals: &[Removal]) {
        if self.waiting.is_empty() && self.copying.is_empty() {
            return;
        }
        let removed: HashSet<_> = removals
            .iter()
            .map(|removal| (removal.server, removal.block))
            .collect();
        self.waiting
            .retain(|repair| !removed.contains(&(repair.to, repair.block)));
        self.copying.retain(|key, _| !removed.contains(key));
    }

    /// Ends the copies that a report of `server` settles: copies that have arrived there, and copies whose source is
    /// `server` although it lacks the block. Returns how many copies arrived. Copies for rebalancing are not counted,
    /// because recording them is not urgent.
    pub fn reported(&mut self, server: ServerId, blocks: &BlockSet) -> usize {
        let mut arrived = 0;
        self.copying.retain(|(to, block), copying| {
            let is_there = || blocks.contains(block.0);
            let has_arrived = *to == server && is_there();
            arrived += usize::from(has_arrived && (!copying.is_relocation || copying.from.is_none()));
            !has_arrived && (copying.from != Some(server) || is_there())
        });
        arrived
    }

    /// Notes that a DataServer's disk has failed. Cancels the copy orders for that DataServer, and makes it the last
    /// choice as a source of copies.
    pub fn disk_failed(&mut self, server: ServerId) {
        self.unreliable.insert(server);
        self.waiting.retain(|repair| repair.to != server);
        self.interrupted(server);
    }

    /// Forgets the copies in progress to and from a DataServer, because they will not finish. The next plan can then
    /// order them again without waiting for their timeout.
    pub fn interrupted(&mut self, server: ServerId) {
        self.copying
            .retain(|(to, _), copying| *to != server && copying.from != Some(server));
    }

    /// Whether a DataServer was ordered to delete a block.
    pub fn has_ordered_removal(&self, server: ServerId, block: BlockId) -> bool {
        self.surplus.was_sent(server, block) || self.garbage.was_sent(server, block)
    }

    /// Cancels all removals of surplus replicas. Call this when a replica may have been lost, because a surplus replica
    /// may then be needed. The next plan decides again which replicas are surplus.
    pub fn drop_surplus(&mut self) {
        self.surplus = Removals::default();
        self.keepers.clear();
    }

    /// Returns whether any copy or delete orders are queued for a DataServer. They may not be ready to send yet.
    pub fn any_for(&self, server: ServerId) -> bool {
        self.waiting.iter().any(|repair| repair.to == server)
            || self.surplus.any_for(server)
            || self.garbage.any_for(server)
    }

    /// Returns whether repairs or erasure-coding conversions are queued for a DataServer. Copies for rebalancing do not
    /// count.
    pub fn repairs_wait_for(&self, server: ServerId) -> bool {
        let mut waiting = self.waiting.iter();
        waiting.any(|repair| {
            repair.to == server
                && (!repair.is_relocation || repair.from.is_empty() && self.conversions.is_on())
        })
    }

    /// Returns the copy and delete orders for the answer to a heartbeat of `server`, and marks them as sent.
    pub fn hand_out(&mut self, server: ServerId, live: &LiveServers, now: Instant) -> Vec<DataServerCommand> {
        let Some(receiver) = live.get(&server) else {
            return Vec::new();
        };
        self.expire(now);
        let waits = |block| {
            self.keepers
                .get(&Removal { server, block })
                .is_some_and(|(keepers, since)| {
                    keepers.iter().any(|(keeper, kept)| {
                        self.heard.get(keeper).is_none_or(|at| at <= since)
                            || live.get(keeper).is_none_or(|it| !it.has(*kept))
                    })
                })
        };
        let mut removals = self
            .surplus
            .hand_out(server, receiver, removals::MAX_PER_ANSWER, now, waits);
        let room = removals::MAX_PER_ANSWER - removals.len();
        removals.extend(self.garbage.hand_out(server, receiver, room, now, |_| false));
        let once: BTreeSet<BlockId> = removals.into_iter().collect();
        let mut commands: Vec<_> = once.into_iter().map(DataServerCommand::Delete).collect();
        let copies = self.copies_to(server, live, now);
        for copy in &copies {
            if let DataServerCommand::Copy { block, .. } | DataServerCommand::Rebuild(block) = copy {
                assert!(
                    !receiver.has(*block),
                    "a copy of block {block} would replace a good replica"
                );
            }
        }
        commands.extend(self.deliveries(&copies, live, now));
        commands.extend(copies);
        commands
    }

    /// Returns `Deliver` orders, so that a DataServer which rebuilds one shard also computes the other missing shards
    /// of the same block. The block is then read only once.
    fn deliveries(
        &mut self,
        orders: &[DataServerCommand],
        live: &LiveServers,
        now: Instant,
    ) -> Vec<DataServerCommand> {
        let form = |number: BlockId| number.shard().map(|shard| (shard.block, shard.scheme));
        let rebuilt = BTreeSet::from_iter(orders.iter().filter_map(|order| match order {
            DataServerCommand::Rebuild(number) => form(*number),
            _ => None,
        }));
        if rebuilt.is_empty() {
            return Vec::new();
        }
        let is_delivered = |repair: &mut Repair| {
            let lacks = live
                .get(&repair.to)
                .is_some_and(|receiver| !receiver.has(repair.block));
            lacks && repair.from.is_empty() && form(repair.block).is_some_and(|it| rebuilt.contains(&it))
        };
        let deliver = |repair: Repair| {
            let copying = Copying {
                from: None,
                bytes: fragment_bytes(form(repair.block).map(|(_, scheme)| scheme), repair.bytes),
                expires: now
                    + if repair.is_relocation {
                        COPY_TIMEOUT
                    } else {
                        DELIVERY_TIMEOUT
                    },
                is_relocation: repair.is_relocation,
            };
            self.copying.insert((repair.to, repair.block), copying);
            let shard = repair.block;
            let to = live[&repair.to].addr.clone();
            DataServerCommand::Deliver { shard, to }
        };
        self.waiting.extract_if(.., is_delivered).map(deliver).collect()
    }

    /// Takes the copies that `server` can start within the limits from the queue, and marks them as in progress.
    fn copies_to(&mut self, server: ServerId, live: &LiveServers, now: Instant) -> Vec<DataServerCommand> {
        let mut to = Load::default();
        let mut from = Load::default();
        let mut room = self.max_copying;
        for ((target, _), copying) in &self.copying {
            to.add(*target, copying.bytes);
            copying
                .from
                .into_iter()
                .for_each(|source| from.add(source, copying.bytes));
            room = room.saturating_sub(copying.bytes);
        }
        // Count a block that exceeds the limits as exactly the limit. Otherwise it would never be copied.
        let most = MAX_BYTES_PER_SERVER.min(self.max_copying);
        let mut copies = Vec::new();
        let mut of_others = 0;
        let copying = &mut self.copying;
        let relocations = &mut self.relocations;
        let conversions = &mut self.conversions;
        self.waiting.retain(|repair| {
            let Repair {
                block,
                to: target,
                is_relocation,
                ..
            } = *repair;
            let pace = if repair.from.is_empty() {
                &mut *conversions
            } else {
                &mut *relocations
            };
            let in_pace = |server| !is_relocation || pace.has_room(server, now);
            // Skip the rest of a long queue cheaply once the capacity is used up, or enough copies for other targets
            // were examined.
            of_others += usize::from(target != server);
            if room == 0 || target != server && of_others > KEPT_PLACES {
                return true;
            }
            let Some(receiver) = live.get(&target) else {
                return true;
            };
            if receiver.has(block) {
                return false;
            }
            let bytes = repair.bytes.max(MIN_COPY_BYTES).min(most);
            if room < bytes {
                // Smaller copies that are less urgent must not overtake this one.
                room = 0;
                return true;
            }
            if !to.has_room(target, bytes) || !in_pace(target) {
                return true;
            }
            let has_room = |source: &&ServerId| from.has_room(**source, bytes) && in_pace(**source);
            let sources = repair.from.iter().filter(has_room);
            let mut holders = sources.filter_map(|source| Some((*source, live.get(source)?)));
            let (source, holder) = holders.find(|(_, holder)| holder.has(block)).unzip();
            if source.is_none() && !repair.from.is_empty() {
                return true;
            }
            // Capacity is also reserved for a copy to another target, which is sent with that target's next heartbeat.
            room -= bytes;
            to.add(target, bytes);
            source.into_iter().for_each(|source| from.add(source, bytes));
            if target != server {
                return true;
            }
            for paced in source.into_iter().chain([target]).filter(|_| is_relocation) {
                pace.add(paced, bytes, now);
            }
            let expires = now + COPY_TIMEOUT;
            copying.insert(
                (target, block),
                Copying {
                    from: source,
                    bytes,
                    expires,
                    is_relocation,
                },
            );
            copies.push(holder.map_or(DataServerCommand::Rebuild(block), |holder| {
                DataServerCommand::Copy {
                    block,
                    from: holder.addr.clone(),
                }
            }));
            false
        });
        copies
    }

    fn expire(&mut self, now: Instant) {
        self.copying.retain(|(to, block), copying| {
            let in_time = now < copying.expires;
            if !in_time {
                log::debug!("block {block} was not copied to DataServer number {to} in time");
            }
            in_time
        });
    }

    /// Counts the running and waiting orders. Relocations are not counted as repairs.
    pub fn counts(&self, now: Instant) -> OrderCounts {
        let copying = self.copying.values();
        let copying = copying.filter(|copying| now < copying.expires && !copying.is_relocation);
        let waiting = self.waiting.iter().filter(|repair| !repair.is_relocation);
        OrderCounts {
            repairs_running: copying.count(),
            repairs_waiting: waiting.count(),
            removals_waiting: self.surplus.waiting() + self.garbage.waiting(),
        }
    }
}

/// The bytes being copied to (or from) each DataServer, indexed by the DataServer's number. The numbers count up from
/// 1, so a vector is enough.
#[derive(Default)]
struct Load(Vec<u64>);

impl Load {
    fn add(&mut self, server: ServerId, bytes: u64) {
        let at = server.0 as usize;
        if self.0.len() <= at {
            self.0.resize(at + 1, 0);
        }
        self.0[at] += bytes;
    }

    fn has_room(&self, server: ServerId, bytes: u64) -> bool {
        self.0.get(server.0 as usize).copied().unwrap_or(0) + bytes <= MAX_BYTES_PER_SERVER
    }
}
