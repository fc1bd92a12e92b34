//! Runs the leader's passes and orders on a real state with simulated DataServers, while the erasure coding scheme
//! changes.
//!
//! In half of the runs, a client writes the file as shards. Its writes stop after any number of shards, and the missing
//! shards may arrive late.
//!
//! Orders are carried out late and in any order. Disks are wiped, the leader changes, and the state is restored from a
//! backup. After each step every block must be readable, and after each deletion it must still have a complete set of
//! replicas or shards. In the end, each block must be stored only in the wanted form.

use std::collections::BTreeMap;

use minfs_proto::data::reports::{BlockChanges, digest_of};
use minfs_proto::data::shards::Scheme;
use minfs_state::domain::blocks::failure_domains::{FailureDomains, spread};
use minfs_state::domain::blocks::placement::plan_shards;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::Outcome;
use minfs_state::domain::state::{Erasure, Storage};
use minfs_state::domain::upkeep::balance::Relocations;
use minfs_state::domain::upkeep::fsck::{FsckPlan, FsckSettings, Ledger, Policy, Replica};
use minfs_state::domain::upkeep::replica_map::testing::holds;
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, ReportedServer, number_of};
use minfs_state::domain::upkeep::slices::read_runs;
use minfs_state::storage::testing::plan_of;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::super::health::Space;
use super::super::leader_view::{Heartbeat, Report};
use super::super::orders::{LiveServer, LiveServers};
use super::*;
use crate::testing::{allocate, finalize, register_data_server};

const SERVERS: u32 = 7;
const BLOCKS: u64 = 2;
const SIZE: u64 = 1 << 20;

/// The planted bugs that the simulation must detect. Each breaks one rule of `docs/decisions/0043-erasure-coding.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// Replicas are deleted as soon as the block's record lists shards.
    TrustsTheRecord,
    /// Shards count as well distributed even if they are on one host.
    IgnoresHosts,
    /// A record that lists only deleted replicas is not switched to the shards that exist.
    IgnoresOtherForms,
    /// A block report includes blocks that the DataServer is about to delete.
    ReportsDoomed,
    /// A write succeeds with only the minimum number of shards that a reader needs.
    AcknowledgesTooEarly,
    /// A writer's shards are placed without regard to hosts.
    WritesIgnoreHosts,
    /// The leader waits forever for a shard that the writer has skipped.
    AwaitsUnwritten,
}

#[derive(Default)]
struct Simulated {
    disk: BTreeSet<u64>,
    /// The pending orders, by block or shard number. A later order replaces an earlier one.
    orders: BTreeMap<u64, DataServerCommand>,
    /// Deletes that have begun, and that no order can stop.
    deleting: BTreeSet<u64>,
    sequence: u64,
}

struct World {
    state: TestState,
    /// All commands so far. A backup is modelled as a prefix of this list.
    log: Vec<Op>,
    servers: BTreeMap<ServerId, Simulated>,
    view: LeaderView,
    ledger: Ledger,
    /// The number of commands up to the creation of the file. Every backup includes them.
    written: usize,
    /// The first block of the file.
    first: u64,
    /// Shards that a writer has given up, and that may still arrive.
    late: Vec<(ServerId, u64)>,
    /// A plan that has not been carried out yet, and whether a replica or shard was lost since it was made.
    planned: Option<(FsckPlan, bool)>,
    /// Whether a disk was wiped, and its blocks may not have been repaired.
    is_hurt: bool,
    now: Instant,
    now_ms: i64,
    dice: StdRng,
    bug: Option<Bug>,
}

/// Returns the host of a DataServer. DataServers 1 to 3 share one host, and 4 and 5 share another.
fn host_of(server: ServerId) -> u32 {
    [0, 1, 1, 1, 2, 2, 3, 4][server.0 as usize]
}

fn new_view() -> LeaderView {
    let orders = Orders::new(u64::MAX, 0).converting_at(u64::MAX);
    LeaderView::new(1, Instant::now(), orders, watch::Sender::default())
}

fn schemes() -> [Option<Scheme>; 4] {
    ["off", "2+1", "2+2", "4+2"].map(|name| name.parse().ok())
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> World {
        let mut world = World {
            state: TestState::empty(),
            log: Vec::new(),
            servers: (1..=SERVERS)
                .map(|n| (ServerId(n), Simulated::default()))
                .collect(),
            view: new_view(),
            ledger: Ledger::with_regions_per_pass(3),
            written: 0,
            first: 0,
            late: Vec::new(),
            planned: None,
            is_hurt: false,
            now: Instant::now(),
            now_ms: 1_700_000_100_000,
            dice: StdRng::seed_from_u64(seed),
            bug,
        };
        (1..=SERVERS).for_each(|n| drop(world.apply(register_data_server(n))));
        if seed.is_multiple_of(2) || !world.write_shards() {
            world.write(None);
        }
        world.written = world.log.len();
        world
    }

    /// Returns whether the write was acknowledged.
    fn write_shards(&mut self) -> bool {
        let scheme = schemes()[self.dice.random_range(1..4)];
        let replication = 3;
        self.apply(UpkeepOp::SetErasure(
            scheme.map(|scheme| Erasure::new(scheme, replication)),
        ));
        self.write(scheme)
    }

    /// Writes the file as a client does. Returns whether the write was acknowledged.
    fn write(&mut self, scheme: Option<Scheme>) -> bool {
        let mut plan = plan_of(SIZE, 3, &[1, 4, 6, 7]);
        if let Some(scheme) = scheme {
            let place = |server: ServerId| FailureDomains {
                zone: 0,
                host: if self.bug == Some(Bug::WritesIgnoreHosts) {
                    server.0
                } else {
                    host_of(server)
                },
            };
            let eligible = Vec::from_iter(self.servers.keys().map(|server| (*server, place(*server))));
            let domains = spread(eligible.iter().map(|(_, place)| *place));
            let start = self.dice.random_range(0..7);
            plan = plan_shards(&eligible, domains, scheme, &plan, BLOCKS * SIZE, start).unwrap();
        }
        let Some(Outcome::Allocated { inode, blocks }) =
            self.apply(allocate("/f", BLOCKS * SIZE, Some(plan)))
        else {
            panic!("no blocks");
        };
        let mut stored = Vec::new();
        let mut late = Vec::new();
        let mut is_acknowledged = true;
        for block in blocks.blocks() {
            let mut all = Vec::from_iter(
                blocks
                    .placed(block)
                    .enumerate()
                    .map(|(index, to)| (to, number_of(block, scheme, index).0)),
            );
            all.shuffle(&mut self.dice);
            if let Some(scheme) = scheme {
                let lowest = if self.dice.random_bool(0.8) {
                    scheme.data()
                } else {
                    0
                };
                late.extend(all.split_off(self.dice.random_range(lowest..=scheme.width())));
                is_acknowledged &= all.len()
                    >= scheme.write_quorum() - usize::from(self.bug == Some(Bug::AcknowledgesTooEarly));
            }
            stored.extend(all);
        }
        self.first = blocks.first.0;
        if is_acknowledged {
            stored
                .iter()
                .for_each(|(server, number)| self.server(*server).disk.extend([*number]));
            (self.is_hurt, self.late) = (!late.is_empty(), late);
            self.apply(finalize("/f", inode, BLOCKS * SIZE)).unwrap();
            self.now_ms = self.now_ms.max(self.written_ms());
        } else {
            // The shards of the failed write become garbage. Garbage collection is covered by another simulation.
            self.apply(UpkeepOp::AbandonWrites {
                runs: vec![blocks.first],
            });
        }
        is_acknowledged
    }

    fn blocks(&self) -> impl Iterator<Item = BlockId> + use<> {
        (self.first..self.first + BLOCKS).map(BlockId)
    }

    fn written_ms(&self) -> i64 {
        match self
            .state
            .reader()
            .read(|view| view.run_of(BlockId(self.first)))
            .unwrap()
            .unwrap()
            .storage()
        {
            Storage::Replicated { since_ms } | Storage::Coded { since_ms } => since_ms,
            other => panic!("{other:?}"),
        }
    }

    /// An acknowledged block survives the loss of any disk. With all its shards or replicas, it survives the loss of any host.
    fn check_write(&self) -> Result<(), String> {
        let survives = |block, is_lost: &dyn Fn(ServerId) -> bool| self.margin(block, is_lost).is_some();
        let is_safe = |block| {
            self.servers
                .keys()
                .all(|lost| survives(block, &|server| server == *lost))
                && (self.is_hurt || (1..=4).all(|host| survives(block, &|server| host_of(server) == host)))
        };
        self.blocks()
            .all(is_safe)
            .ok_or_else(|| "one loss would lose a new block".to_owned())
    }

    fn apply(&mut self, op: impl Into<Op>) -> Option<Outcome> {
        self.log.push(op.into());
        self.state.apply(self.log.last()?.clone()).ok()
    }

    fn server(&mut self, server: ServerId) -> &mut Simulated {
        self.servers.get_mut(&server).unwrap()
    }

    fn wanted(&self) -> Option<Erasure> {
        self.state.reader().read(|view| view.counters()).unwrap().erasure
    }

    /// The scheme in a block's record, and what the record says that each DataServer has.
    fn recorded(&self, block: BlockId) -> (Option<Scheme>, Vec<(ServerId, u64)>) {
        let read = self.state.reader().read(|view| {
            let run = view.run_of(block)?.unwrap().run;
            Ok((run.scheme, replicas_of(view, &run, block)?))
        });
        let (scheme, servers) = read.unwrap();
        let number = |(index, server)| (server, number_of(block, scheme, index).0);
        (scheme, servers.into_iter().enumerate().map(number).collect())
    }

    /// Returns how many more disks a block could lose after the DataServers that `is_lost` selects, in its most
    /// redundant form. Returns `None` if the block is already unreadable.
    fn margin(&self, block: BlockId, is_lost: impl Fn(ServerId) -> bool) -> Option<usize> {
        let holders = |number: BlockId| {
            self.servers
                .iter()
                .filter(|(id, it)| !is_lost(**id) && it.disk.contains(&number.0))
                .count()
        };
        let of = |form: Option<Scheme>| match form {
            None => holders(block).checked_sub(1),
            Some(scheme) => {
                let shards = (0..scheme.width()).filter(|index| holders(scheme.shard(block, *index)) > 0);
                shards.count().checked_sub(scheme.data())
            }
        };
        schemes().into_iter().filter_map(of).max()
    }

    fn replica_map(&self) -> ReplicaMap {
        let reported = |&server: &ServerId| {
            let reported = self.view.reported(server);
            let mut it = holds(server.0, &[], &[]);
            it.reported_ms = reported.map(|(_, at_ms)| match self.bug {
                Some(Bug::AwaitsUnwritten) => self.written_ms(),
                _ => at_ms,
            });
            it.blocks = reported
                .map(|([blocks, _], _)| blocks.clone())
                .unwrap_or_default();
            it.place.host = if self.bug == Some(Bug::IgnoresHosts) {
                server.0
            } else {
                host_of(server)
            };
            it
        };
        ReplicaMap::new(self.servers.keys().map(reported).collect())
    }

    fn live(&self) -> LiveServers {
        let map = self.replica_map();
        let live = |it: &ReportedServer| LiveServer {
            addr: it.server.0.to_string(),
            blocks: it.blocks.clone(),
            corrupt: it.corrupt.clone(),
        };
        map.servers()
            .iter()
            .filter(|it| it.reported_ms.is_some())
            .map(|it| (it.server, live(it)))
            .collect()
    }

    fn beat(&mut self, server: ServerId) {
        let hides = self.bug != Some(Bug::ReportsDoomed);
        let it = self.server(server);
        let is_doomed = |number: &u64| {
            it.deleting.contains(number)
                || matches!(it.orders.get(number), Some(DataServerCommand::Delete(_)))
        };
        let good = Vec::from_iter(
            it.disk
                .iter()
                .copied()
                .filter(|number| !(hides && is_doomed(number))),
        );
        it.sequence += 1;
        let changes = BlockChanges {
            sequence: it.sequence,
            digest: good
                .iter()
                .map(|number| digest_of(*number, false))
                .fold(0, u64::wrapping_add),
            page: Some(0..=u64::MAX),
            good,
            ..BlockChanges::default()
        };
        (self.now, self.now_ms) = (self.now + Duration::from_secs(1), self.now_ms + 1000);
        let report = Report::Changes(1, changes);
        let space = Space::default();
        let heartbeat = Heartbeat {
            at: self.now,
            at_ms: self.now_ms,
            report,
            space,
            connection: 1,
            disk_failure: None,
        };
        if self.view.keep(server, heartbeat) {
            self.planned.iter_mut().for_each(|(_, is_void)| *is_void = true);
        }
        let live = self.live();
        for order in self.view.orders.hand_out(server, &live, self.now) {
            // A delivered shard may arrive at any later time, or never.
            if let DataServerCommand::Deliver { shard, to } = order {
                self.late.push((ServerId(to.parse().unwrap()), shard.0));
                continue;
            }
            let (DataServerCommand::Delete(block)
            | DataServerCommand::Rebuild(block)
            | DataServerCommand::Copy { block, .. }) = order
            else {
                panic!("{order:?}");
            };
            self.server(server).orders.insert(block.0, order);
        }
    }

    /// Makes a DataServer carry out its pending orders. Deletions are only started, not finished.
    fn work(&mut self, server: ServerId) {
        for (number, order) in std::mem::take(&mut self.server(server).orders) {
            let has = |(server, number): &(ServerId, u64)| {
                self.servers
                    .get(server)
                    .is_some_and(|it| it.disk.contains(number))
            };
            let is_made = match &order {
                _ if self.servers[&server].deleting.contains(&number) => {
                    self.server(server).orders.insert(number, order);
                    continue;
                }
                DataServerCommand::Copy { from, .. } => has(&(ServerId(from.parse().unwrap()), number)),
                DataServerCommand::Rebuild(number) => {
                    let (scheme, places) = self.recorded(number.whole());
                    places.iter().filter(|place| has(place)).count()
                        >= scheme.map_or(places.len(), Scheme::data)
                }
                _ => {
                    self.server(server).deleting.insert(number);
                    false
                }
            };
            self.server(server).disk.extend(is_made.then_some(number));
        }
    }

    fn end_deletes(&mut self, server: ServerId) -> Result<(), String> {
        for number in std::mem::take(&mut self.server(server).deleting) {
            self.server(server).disk.remove(&number);
            let block = BlockId(number).whole();
            let survives = |host| self.margin(block, |server| host_of(server) == host).is_some();
            if self.margin(block, |_| false).is_none() || !self.is_hurt && !(1..=4).all(survives) {
                return Err(format!(
                    "{server} has deleted {:?}, which block {block} needs",
                    BlockId(number).shard()
                ));
            }
        }
        Ok(())
    }

    fn plan(&mut self) {
        let map = self.replica_map();
        let state = self.state.reader();
        let policy = Policy {
            erasure: self.wanted(),
            replication: 0,
            now_ms: self.now_ms,
            delay_ms: 0,
        };
        let settings = FsckSettings {
            policy,
            max_copies: 100,
            max_moves: 100,
            max_surplus: 100,
            epoch_from: BlockId(0),
        };
        let records = state.changed_blocks(self.ledger.seen_records());
        let read = &mut |blocks, bounds| state.read(|view| read_runs(view, blocks, bounds));
        let checked = self
            .ledger
            .check(&map, records, settings, &Relocations::new(), self.now, read);
        let mut plan = checked.unwrap().plan;
        for block in self.blocks() {
            let (scheme, places) = self.recorded(block);
            if self.bug == Some(Bug::TrustsTheRecord) && scheme.is_some() {
                plan.keepers.clear();
                plan.surplus.retain(|it| it.block != block);
                plan.surplus
                    .extend(self.servers.keys().map(|&server| Replica { server, block }));
            }
            let is_missing = places
                .iter()
                .all(|(server, number)| map.server(*server).is_none_or(|it| !it.blocks.contains(*number)));
            if self.bug == Some(Bug::IgnoresOtherForms) && is_missing {
                plan.switches.clear();
            }
        }
        self.planned = Some((plan, false));
    }

    /// Carries out the plan, or only its orders.
    fn carry_out(&mut self, commits: bool) {
        let Some((plan, is_void)) = self.planned.take() else {
            return;
        };
        let copies = plan
            .copies
            .into_iter()
            .chain(plan.conversions.into_values().flatten());
        let repairs = copies.map(repair_of);
        let surplus = plan.surplus.iter().filter(|_| !is_void);
        let surplus = Vec::from_iter(surplus.map(|&Replica { server, block }| Removal { server, block }));
        let live = self.live();
        self.view.orders.await_keepers(&surplus, &plan.keepers, self.now);
        self.view
            .orders
            .repair(repairs.collect(), surplus, &live, self.now);
        for moved in plan.moves.into_iter().filter(|_| commits) {
            let block = moved.block;
            let to = moved.to;
            self.apply(match moved.from {
                Some(from) => UpkeepOp::MoveReplica { block, from, to },
                None => UpkeepOp::AddReplica { block, to },
            });
        }
        if commits && !plan.switches.is_empty() {
            self.apply(UpkeepOp::SetStorage { runs: plan.switches });
        }
    }

    fn change_leader(&mut self) {
        (self.view, self.ledger, self.planned) = (new_view(), Ledger::with_regions_per_pass(3), None);
    }

    fn step(&mut self, slow: ServerId) -> Result<(), String> {
        let server = ServerId(self.dice.random_range(1..=SERVERS));
        match self.dice.random_range(0..1000) {
            0..12 => {
                let scheme = *schemes().choose(&mut self.dice).unwrap();
                self.apply(UpkeepOp::SetErasure(scheme.map(|scheme| Erasure::new(scheme, 3))));
            }
            12..17 => self.change_leader(),
            17..21 => {
                self.log
                    .truncate(self.dice.random_range(self.written..=self.log.len()));
                self.state = TestState::empty();
                self.log.iter().for_each(|op| drop(self.state.apply(op.clone())));
                self.change_leader();
            }
            // The leader learns of the wiped disk before it orders the next deletion. Otherwise that deletion would
            // amount to a second loss, which no rule could prevent.
            21..23
                if self
                    .servers
                    .values()
                    .all(|it| it.deleting.is_empty() && it.orders.is_empty()) =>
            {
                if self
                    .blocks()
                    .all(|block| self.margin(block, |other| other == server).is_some())
                {
                    self.server(server).disk.clear();
                    self.is_hurt = true;
                    self.beat(server);
                }
            }
            23..130 if self.planned.is_none() => self.plan(),
            130..250 => {
                let commits = self.dice.random_bool(0.9);
                self.carry_out(commits);
            }
            250..500 => self.work(server),
            500..650 if server != slow => self.end_deletes(server)?,
            650..800 if !self.late.is_empty() => self.arrive(),
            _ => self.beat(server),
        }
        Ok(())
    }

    /// A shard that a writer or another DataServer has sent arrives, or is lost.
    fn arrive(&mut self) {
        let (server, number) = self.late.swap_remove(self.dice.random_range(0..self.late.len()));
        let arrives = self.dice.random_bool(0.8);
        self.server(server).disk.extend(arrives.then_some(number));
    }

    /// Whether each block has the wanted form where its record says, and nothing else is stored.
    fn is_at_rest(&self) -> bool {
        let (forms, places): (Vec<_>, Vec<_>) = self.blocks().map(|block| self.recorded(block)).unzip();
        let stored = self
            .servers
            .iter()
            .flat_map(|(id, it)| it.disk.iter().map(|number| (*id, *number)));
        let wanted = self.wanted().map(|it| it.scheme);
        forms.iter().all(|form| *form == wanted)
            && places
                .iter()
                .all(|places| places.len() == wanted.map_or(3, Scheme::width))
            && BTreeSet::from_iter(stored) == BTreeSet::from_iter(places.concat())
    }

    fn run(mut self) -> Result<(), String> {
        self.check_write()?;
        for _ in 0..4 {
            // Pick one DataServer whose deletions hang.
            let slow = ServerId(self.dice.random_range(1..=SERVERS));
            (0..400).try_for_each(|_| self.step(slow))?;
        }
        for _ in 0..100 {
            for server in (1..=SERVERS).map(ServerId) {
                self.beat(server);
                self.work(server);
                self.end_deletes(server)?;
            }
            self.carry_out(true);
            self.plan();
            if self.is_at_rest() {
                return Ok(());
            }
        }
        let disks = Vec::from_iter(self.servers.iter().map(|(id, it)| (id, &it.disk)));
        Err(format!(
            "no rest at {:?}: {:x?} {:x?} {disks:x?}",
            self.wanted(),
            self.recorded(BlockId(self.first)),
            self.recorded(BlockId(self.first + 1))
        ))
    }
}

/// Set `MINFS_SIMULATED_SEEDS` to run more random seeds.
#[test]
fn no_block_is_lost_and_each_gets_the_wanted_form() {
    let seeds = std::env::var("MINFS_SIMULATED_SEEDS").map_or(10, |seeds| seeds.parse().unwrap());
    let failed =
        Vec::from_iter((0..seeds).filter_map(|seed| Some((seed, World::new(seed, None).run().err()?))));
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
#[ignore = "takes half a minute"]
fn the_simulation_of_coding_finds_planted_bugs() {
    for (bug, harm) in [
        (Bug::TrustsTheRecord, "has deleted"),
        (Bug::IgnoresHosts, "has deleted"),
        (Bug::IgnoresOtherForms, "no rest"),
        (Bug::ReportsDoomed, "has deleted"),
        (Bug::AcknowledgesTooEarly, "a new block"),
        (Bug::WritesIgnoreHosts, "a new block"),
        (Bug::AwaitsUnwritten, "no rest"),
    ] {
        let is_found = |seed| {
            World::new(seed, Some(bug))
                .run()
                .is_err_and(|why| why.contains(harm))
        };
        assert!((0..400).any(is_found), "{bug:?}");
    }
}
