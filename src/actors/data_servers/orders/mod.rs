//! The orders for the DataServers: which blocks each one must copy and delete.
//!
//! The scheduler plans them. They go out in the answers to heartbeats, since MetaServers never call DataServers.
//! DataServers send no acknowledgement: a later block report shows whether an order was carried out. [`Orders`] is
//! pure: the caller passes the time, and the DataServers that are alive. `handlers` connects it with the actor.
//!
//! Invariants:
//! - The bytes of the copies under way are bounded: in all, to one DataServer, and from one. The most urgent copies go
//!   first. A copy that can go out with the next heartbeat of its target keeps its place in front of the later ones,
//!   if it is among the first `KEPT_PLACES`.
//! - A copy is under way until its target reports the block, until it expires, or until it cannot arrive: its source or its
//!   target has stopped or lost its disk, or its source has lost the block. It is not ordered again meanwhile.
//!   If a new plan names another target, it waits for the copy under way.
//! - Relocations and conversions go out after all other copies, and at the rates of `pace`.
//! - A removal goes out only if the last plan for this replica says so, and the last report of the DataServer shows the
//!   block. If one plan wants a block copied to a DataServer and another one wants it removed there, the later plan
//!   counts. Within one plan, the copy counts.
//! - Surplus replicas are removed only if no replica was lost since they were found, and only after the DataServers of the
//!   replicas or shards that stay have reported them again. Such a report leaves out what an earlier order is about to delete.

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

/// The most bytes of copies under way to one DataServer, and from one. New copies go out only with heartbeats, every 5
/// to 10 s, so one answer has the work for all that time.
pub const MAX_BYTES_PER_SERVER: u64 = 256 << 20;

/// Every copy counts for at least so many bytes, because even a small one costs a request and some flushes. So at most
/// 1,024 copies to one DataServer are under way.
pub const MIN_COPY_BYTES: u64 = 256 << 10;

/// After this time a copy counts as failed. All copies that the DataServer got with the same answer must be done by
/// then: it needs 4.3 MiB/s, or 17 small blocks a second.
pub const COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// After this time a shard that another DataServer should deliver is ordered again, if it is a repair. DataServers of 0.5.0
/// deliver none. A conversion has [`COPY_TIMEOUT`], because a DataServer slows it down for its clients.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The most copies that wait. The next plan finds the others again.
pub const MAX_WAITING: usize = 10_000;

/// A heartbeat looks at so many copies for other DataServers. With all, hundreds of heartbeats would hold up Raft's thread.
const KEPT_PLACES: usize = 256;

/// A DataServer that is alive and has reported.
#[derive(Clone, Debug)]
pub struct LiveServer {
    /// `host:port`.
    pub addr: String,
    /// The blocks that it reported.
    pub blocks: BlockSet,
    /// The damaged blocks that it reported.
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
    /// `None`: it is rebuilt.
    from: Option<ServerId>,
    /// What it counts for.
    bytes: u64,
    expires: Instant,
    is_relocation: bool,
}

/// See the module.
#[derive(Debug)]
pub struct Orders {
    /// The most bytes of copies under way, in all.
    max_copying: u64,
    /// The copies that were not sent yet, the most urgent first. None of them is in `copying`. Each pair of target and
    /// block is there once.
    waiting: Vec<Repair>,
    /// The copies under way, by target and block.
    copying: BTreeMap<(ServerId, BlockId), Copying>,
    relocations: Pace,
    /// The DataServers whose disks have failed under this leader. Such a disk may seem to recover, and fail at each read again.
    unreliable: HashSet<ServerId>,
    conversions: Pace,
    surplus: Removals,
    /// For each surplus replica, the replicas or shards that stay, and since when.
    keepers: BTreeMap<Removal, (Vec<(ServerId, BlockId)>, Instant)>,
    /// When the last report of each DataServer arrived.
    heard: BTreeMap<ServerId, Instant>,
    garbage: Removals,
}

impl Orders {
    /// No orders. At most `max_copying` bytes will be copied at once. Each DataServer sends and receives relocated replicas
    /// at `relocation_rate`, in bytes per second.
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

    /// The same, and each DataServer reads blocks at `rate` to give them another form.
    pub fn converting_at(self, rate: u64) -> Self {
        let conversions = Pace::new(rate);
        Orders { conversions, ..self }
    }

    /// Replaces the orders of the last pass of FSCK.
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

    /// Makes each removal of `surplus` wait for a report of the `keepers` of its block. A plan that repeats it does not restart the wait.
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
                let same = last.remove(removal).filter(|(known, _)| known == servers);
                self.keepers
                    .insert(*removal, same.unwrap_or_else(|| (servers.clone(), now)));
            }
        }
    }

    /// A report of a DataServer has arrived, changed or not.
    pub fn heard(&mut self, server: ServerId, at: Instant) {
        self.heard.insert(server, at);
    }

    /// Replaces the orders of the last pass of garbage collection.
    pub fn remove_garbage(&mut self, replicas: Vec<Removal>) {
        self.cancel_copies(&replicas);
        self.garbage.replace(replicas);
    }

    /// How many copies of each block are under way to live DataServers that `plan` does not name as targets. The plan
    /// needs as many copies less.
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

    /// A DataServer reported `blocks`. Returns how many copies under way have arrived, without relocations:
    /// these have time. A copy ends if its source does not have the block.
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

    /// The disk of a DataServer has failed: it takes no copies, and is the last choice as a source.
    pub fn disk_failed(&mut self, server: ServerId) {
        self.unreliable.insert(server);
        self.waiting.retain(|repair| repair.to != server);
        self.interrupted(server);
    }

    /// The copies to a DataServer and from it will not arrive. The next plan need not wait until they expire.
    pub fn interrupted(&mut self, server: ServerId) {
        self.copying
            .retain(|(to, _), copying| *to != server && copying.from != Some(server));
    }

    /// Whether a DataServer was ordered to delete a block.
    pub fn has_ordered_removal(&self, server: ServerId, block: BlockId) -> bool {
        self.surplus.was_sent(server, block) || self.garbage.was_sent(server, block)
    }

    /// Drops the removals of surplus replicas. To be called when a replica may be lost: a surplus one may be needed
    /// then. The next plan decides.
    pub fn drop_surplus(&mut self) {
        self.surplus = Removals::default();
        self.keepers.clear();
    }

    /// Whether there may be orders for a DataServer.
    pub fn any_for(&self, server: ServerId) -> bool {
        self.waiting.iter().any(|repair| repair.to == server)
            || self.surplus.any_for(server)
            || self.garbage.any_for(server)
    }

    /// Whether copies that are no relocations wait for a DataServer.
    pub fn repairs_wait_for(&self, server: ServerId) -> bool {
        let mut waiting = self.waiting.iter();
        waiting.any(|repair| {
            repair.to == server
                && (!repair.is_relocation || repair.from.is_empty() && self.conversions.is_on())
        })
    }

    /// The orders for the answer to a heartbeat of `server`.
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
        commands.extend(self.deliveries(&copies, live, now));
        commands.extend(copies);
        commands
    }

    /// Lets the DataServer that makes a shard also make the other shards that its block lacks. So the block is read only once.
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
            let (shard, to) = (repair.block, live[&repair.to].addr.clone());
            DataServerCommand::Deliver { shard, to }
        };
        self.waiting.extract_if(.., is_delivered).map(deliver).collect()
    }

    fn copies_to(&mut self, server: ServerId, live: &LiveServers, now: Instant) -> Vec<DataServerCommand> {
        let (mut to, mut from) = (Load::default(), Load::default());
        let mut room = self.max_copying;
        for ((target, _), copying) in &self.copying {
            to.add(*target, copying.bytes);
            copying
                .from
                .into_iter()
                .for_each(|source| from.add(source, copying.bytes));
            room = room.saturating_sub(copying.bytes);
        }
        // A block that is larger than the bounds counts for as much as they allow, or it would never be copied.
        let most = MAX_BYTES_PER_SERVER.min(self.max_copying);
        let (mut copies, mut of_others) = (Vec::new(), 0);
        let (copying, relocations, conversions) =
            (&mut self.copying, &mut self.relocations, &mut self.conversions);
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
            // The rest of a long queue costs nothing.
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
            // This also reserves the room of copies that go out with the heartbeats of other targets.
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

    /// How many orders there are. Relocations are no repairs.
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

/// The bytes of copies to each DataServer, or from each, by its number. Those count up from 1.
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
