//! Runs the leader's reports, passes and orders on a real state, with simulated DataServers on an unreliable network.
//!
//! Reports are lost, repeated and delayed. DataServers lose blocks, stop and return, and the leader changes. Each plan
//! must equal the plan of a full pass over all blocks. No removal may delete a needed replica, and in the end all
//! blocks must have their replicas.

use std::collections::BTreeMap;

use minfs_proto::data::reports::{BlockChanges, digest_of};
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::Outcome;
use minfs_state::domain::upkeep::balance::Relocations;
use minfs_state::domain::upkeep::fsck::{Fsck, FsckPlan, FsckSettings, Ledger, Policy};
use minfs_state::domain::upkeep::gc::{Collector, GcInput, GcPlan, GcSettings, Now};
use minfs_state::domain::upkeep::regions::{ChangedRecords, REGION_BLOCKS};
use minfs_state::domain::upkeep::replica_map::testing::holds;
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, ReportedServer};
use minfs_state::domain::upkeep::slices::{SLICE, read_named, read_runs};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::super::health::Space;
use super::super::leader_view::{Heartbeat, Report};
use super::super::orders::{LiveServer, LiveServers};
use super::*;
use crate::testing::{allocate, delete, expire_all, finalize, register_data_server};

const SERVERS: u32 = 5;
const PAGE: usize = 8;

/// Settings that allow only a few copies per plan, so that a plan must prioritize.
const FSCK: FsckSettings = FsckSettings {
    policy: Policy::OFF,
    max_copies: 4,
    max_moves: 1000,
    max_surplus: 1000,
    epoch_from: BlockId(0),
};

const GC: GcSettings = GcSettings {
    report_margin: Duration::ZERO,
    late_writes: Duration::ZERO,
    orphan_grace: Duration::ZERO,
    mass_delete_share: 1.0,
    epoch_from: BlockId(0),
    max_removals: 1000,
    max_releases: 1000,
    max_orphans: 1000,
};

/// The planted bugs that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The leader does not compare digests, so it treats a partial list as complete, and does not notice lost reports.
    TrustsItsList,
    /// The leader applies a report that arrives out of order.
    TakesLateReports,
    /// The passes get no notice of changed records.
    MissesRecords,
    /// A plan is carried out although a replica was lost since.
    KeepsOldSurplus,
}

/// The blocks of a DataServer, and whether each is damaged.
type Disk = BTreeMap<u64, bool>;

#[derive(Default)]
struct Simulated {
    disk: Disk,
    unreported: BTreeSet<u64>,
    list_from: Option<u64>,
    sequence: u64,
    is_down: bool,
    /// The sequence number of the newest report that this leader has received, and the disk's content at that time.
    told: (u64, Disk),
}

impl Simulated {
    fn set(&mut self, block: u64, state: Option<bool>) {
        match state {
            Some(is_corrupt) => self.disk.insert(block, is_corrupt),
            None => self.disk.remove(&block),
        };
        self.unreported.insert(block);
    }

    fn report(&mut self) -> (BlockChanges, Disk) {
        self.sequence += 1;
        let digests = self
            .disk
            .iter()
            .map(|(block, is_corrupt)| digest_of(*block, *is_corrupt));
        let mut changes = BlockChanges {
            sequence: self.sequence,
            digest: digests.fold(0, u64::wrapping_add),
            ..BlockChanges::default()
        };
        let mut named = std::mem::take(&mut self.unreported);
        if let Some(from) = self.list_from.take() {
            let mut listed = self.disk.range(from..).map(|(block, _)| *block);
            named.extend(listed.by_ref().take(PAGE));
            changes.page = Some(from..=listed.next().map_or(u64::MAX, |next| next - 1));
        }
        for block in named {
            match self.disk.get(&block) {
                Some(false) => changes.good.push(block),
                Some(true) => changes.corrupt.push(block),
                None => changes.gone.push(block),
            }
        }
        (changes, self.disk.clone())
    }
}

struct World {
    state: TestState,
    servers: BTreeMap<ServerId, Simulated>,
    view: LeaderView,
    ledger: Ledger,
    collector: Collector,
    /// A plan on its way to the registry, and whether a replica was lost since it was made.
    planned: Option<(FsckPlan, bool)>,
    late: Vec<(ServerId, (BlockChanges, Disk))>,
    files: Vec<(String, BlockRun)>,
    now: Instant,
    now_ms: i64,
    /// How many records the passes have read.
    records: usize,
    dice: StdRng,
    bug: Option<Bug>,
}

fn new_view() -> LeaderView {
    LeaderView::new(
        1,
        Instant::now(),
        Orders::new(u64::MAX, 0),
        watch::Sender::default(),
    )
}

macro_rules! ensure {
    ($holds:expr, $($why:tt)*) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($why)*));
        }
    };
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> World {
        let state = TestState::empty();
        (1..=SERVERS).for_each(|n| drop(state.apply(register_data_server(n)).unwrap()));
        World {
            state,
            servers: (1..=SERVERS)
                .map(|n| (ServerId(n), Simulated::default()))
                .collect(),
            view: new_view(),
            ledger: Ledger::with_regions_per_pass(3),
            collector: Collector::default(),
            planned: None,
            late: Vec::new(),
            files: Vec::new(),
            now: Instant::now(),
            now_ms: 1_700_000_000_000,
            records: 0,
            dice: StdRng::seed_from_u64(seed),
            bug,
        }
    }

    fn server(&mut self, server: ServerId) -> &mut Simulated {
        self.servers.get_mut(&server).unwrap()
    }

    fn any_server(&mut self) -> ServerId {
        ServerId(self.dice.random_range(1..=SERVERS))
    }

    fn allocate(&mut self, path: &str, blocks: u64) -> (minfs_proto::ids::InodeId, BlockRun) {
        let first = self.dice.random_range(0..SERVERS);
        let plan = AllocationPlan {
            block_size: 1,
            replication: 3,
            servers: (0..SERVERS)
                .map(|n| ServerId((first + n) % SERVERS + 1))
                .collect(),
            scheme: None,
        };
        match self.state.apply(allocate(path, blocks, Some(plan))).unwrap() {
            Outcome::Allocated { inode, blocks } => (inode, blocks),
            other => panic!("{other:?}"),
        }
    }

    /// Writes a file. Some lie across the border of two regions.
    fn write(&mut self, skips: bool) {
        if skips {
            let next = self
                .state
                .reader()
                .read(|view| view.counters())
                .unwrap()
                .next_block;
            let (_, skipped) = self.allocate("/skipped", REGION_BLOCKS - (next + 2) % REGION_BLOCKS);
            self.delete("/skipped");
            let runs = vec![skipped.first];
            self.state
                .apply(UpkeepOp::ReleaseGarbage { runs }.into())
                .unwrap();
        }
        let path = format!("/{}", self.dice.random::<u64>());
        let blocks = self.dice.random_range(1..5);
        let (inode, run) = self.allocate(&path, blocks);
        for block in run.blocks() {
            run.placed(block)
                .for_each(|server| self.server(server).set(block.0, Some(false)));
        }
        self.state.apply(finalize(&path, inode, blocks)).unwrap();
        self.files.push((path, run));
    }

    fn delete(&mut self, path: &str) {
        self.state.apply(delete(path)).unwrap();
        self.state.apply(expire_all()).unwrap();
    }

    fn replica_map(&self) -> ReplicaMap {
        let reported = |(&server, simulated): (&ServerId, &Simulated)| {
            let reported = self.view.reported(server);
            let [blocks, corrupt] = reported
                .map(|(sets, _)| sets.map(Clone::clone))
                .unwrap_or_default();
            ReportedServer {
                status: if simulated.is_down {
                    ServerStatus::Down
                } else {
                    ServerStatus::Healthy
                },
                alive: !simulated.is_down,
                takes_blocks: !simulated.is_down,
                reported_ms: reported.map(|(_, at_ms)| at_ms),
                blocks,
                corrupt,
                ..holds(server.0, &[], &[])
            }
        };
        ReplicaMap::new(self.servers.iter().map(reported).collect())
    }

    fn live(&self) -> LiveServers {
        let map = self.replica_map();
        let live = map
            .servers()
            .iter()
            .filter(|it| it.alive && it.reported_ms.is_some());
        let live_server = |it: &ReportedServer| LiveServer {
            addr: it.server.0.to_string(),
            blocks: it.blocks.clone(),
            corrupt: it.corrupt.clone(),
        };
        live.map(|it| (it.server, live_server(it))).collect()
    }

    /// A replica may be lost, so plans for surplus replicas are void.
    fn note_loss(&mut self) {
        if let Some((_, is_void)) = &mut self.planned {
            *is_void = self.bug != Some(Bug::KeepsOldSurplus);
        }
    }

    /// The leader gets a report. The DataServer carries out the answer.
    fn deliver(&mut self, server: ServerId, (mut changes, disk): (BlockChanges, Disk)) -> Result<(), String> {
        if changes.sequence > self.server(server).told.0 {
            self.server(server).told = (changes.sequence, disk);
        }
        match self.bug {
            Some(Bug::TrustsItsList) => {
                let mut report = self.view.report(server).cloned().unwrap_or_default();
                report.change(1, &changes);
                changes.digest = report.digest();
            }
            Some(Bug::TakesLateReports) => changes.sequence = self.now_ms as u64,
            Some(Bug::MissesRecords | Bug::KeepsOldSurplus) | None => (),
        }
        (self.now, self.now_ms) = (self.now + Duration::from_secs(1), self.now_ms + 100);
        let heartbeat = Heartbeat {
            at: self.now,
            at_ms: self.now_ms,
            report: Report::Changes(1, changes),
            space: Space::default(),
            connection: 1,
            disk_failure: None,
        };
        if self.view.keep(server, heartbeat) {
            self.note_loss();
        }
        if let Some(([good, corrupt], _)) = self.view.reported(server) {
            let known = good
                .iter()
                .map(|it| (it, false))
                .chain(corrupt.iter().map(|it| (it, true)));
            ensure!(
                Disk::from_iter(known) == self.servers[&server].told.1,
                "the list of {server} is wrong"
            );
        }
        self.server(server).list_from = self.view.report(server).and_then(|report| report.list_from());
        let live = self.live();
        for order in self.view.orders.hand_out(server, &live, self.now) {
            match order {
                DataServerCommand::Delete(block) => {
                    self.check_removal(server, block)?;
                    self.server(server).set(block.0, None);
                }
                DataServerCommand::Copy { block, from } => {
                    if self.server(ServerId(from.parse().unwrap())).disk.get(&block.0) == Some(&false) {
                        self.server(server).set(block.0, Some(false));
                    }
                }
                other => panic!("{other:?}"),
            }
        }
        Ok(())
    }

    fn check_removal(&self, server: ServerId, block: BlockId) -> Result<(), String> {
        let recorded = self.state.reader().read(|view| match view.run_of(block)? {
            Some(used) => replicas_of(view, &used.run, block).map(Some),
            None => Ok(None),
        });
        let keeps = |other: &ServerId| {
            let simulated = &self.servers[other];
            *other != server && !simulated.is_down && simulated.told.1.get(&block.0) == Some(&false)
        };
        let recorded = recorded.unwrap().unwrap_or_default();
        ensure!(
            recorded.iter().all(keeps),
            "{server} deletes block {block}, which {recorded:?} should have"
        );
        Ok(())
    }

    fn beat(&mut self, server: ServerId) -> Result<(), String> {
        let report = self.server(server).report();
        self.deliver(server, report)
    }

    fn changed_records(&self, since: Option<u64>) -> ChangedRecords {
        let mut changed = self.state.reader().changed_blocks(since);
        if self.bug == Some(Bug::MissesRecords) {
            changed.regions.iter_mut().for_each(Vec::clear);
        }
        changed
    }

    /// Returns whether no region is outdated.
    fn fsck(&mut self) -> Result<bool, String> {
        let map = self.replica_map();
        let state = self.state.reader();
        let none = Relocations::new();
        let records = self.changed_records(self.ledger.seen_records());
        let count = &mut self.records;
        let read = &mut |blocks, bounds| {
            let slice = state.read(|view| read_runs(view, blocks, bounds));
            slice.inspect(|slice| *count += 1 + slice.parts.len())
        };
        let checked = self
            .ledger
            .check(&map, records, FSCK, &none, self.now, read)
            .unwrap();
        let mut plan = checked.plan;
        plan.moves.sort_by_key(|it| it.block);
        plan.surplus.sort_by_key(|it| it.block);
        if checked.is_current {
            let mut all = Fsck::new(&map, &none, FSCK);
            let slice = state.read(|view| read_runs(view, 1..u64::MAX, SLICE)).unwrap();
            all.check(&slice, &mut Default::default(), self.now);
            let all = all.finish();
            ensure!(slice.next.is_none() && plan == all, "{plan:?} is not {all:?}");
        }
        for moved in std::mem::take(&mut plan.moves) {
            let block = moved.block;
            let from = moved.from.unwrap();
            let to = moved.to;
            self.state
                .apply(UpkeepOp::MoveReplica { block, from, to }.into())
                .unwrap();
        }
        self.planned = Some((plan, false));
        Ok(checked.is_current)
    }

    fn give_orders(&mut self) {
        let Some((plan, is_void)) = self.planned.take() else {
            return;
        };
        let surplus = removals(&plan.surplus, !is_void);
        let live = self.live();
        self.view.orders.await_keepers(&surplus, &plan.keepers, self.now);
        let repairs = plan.copies.into_iter().map(repair_of).collect();
        self.view.orders.repair(repairs, surplus, &live, self.now);
    }

    fn gc(&mut self) -> Result<GcPlan, String> {
        let map = self.replica_map();
        let state = self.state.reader();
        let next_block = state.read(|view| view.counters()).unwrap().next_block;
        let now = Now {
            instant: self.now,
            unix_ms: self.now_ms,
        };
        let pass = |collector: &mut Collector, records, count: &mut usize| {
            let read = &mut |stretch| {
                let slice = state.read(|view| read_named(view, stretch, SLICE));
                slice.inspect(|slice| *count += 1 + slice.named.len())
            };
            let input = GcInput {
                replica_map: &map,
                records,
                next_block,
            };
            collector.check(input, GC, &BTreeSet::new(), now, read).unwrap()
        };
        let records = self.changed_records(self.collector.seen_records());
        let mut plan = pass(&mut self.collector, records, &mut self.records);
        let all = pass(&mut Collector::default(), ChangedRecords::default(), &mut 0);
        // In its first pass an orphan is only counted.
        let orphans = std::mem::take(&mut plan.orphans);
        ensure!(plan == all, "{plan:?} is not {all:?}");
        self.view.orders.remove_garbage(removals(&plan.removals, true));
        let runs = plan.releases.clone();
        self.state
            .apply(UpkeepOp::ReleaseGarbage { runs }.into())
            .unwrap();
        self.state
            .apply(UpkeepOp::DiscardOrphans { orphans }.into())
            .unwrap();
        Ok(plan)
    }

    fn step(&mut self) -> Result<(), String> {
        let server = self.any_server();
        let file = self.dice.random_range(0..self.files.len());
        let block = self.files[file].1.first.0;
        match self.dice.random_range(0..100) {
            0..3 => self.write(false),
            3..5 if self.files.len() > 8 => {
                let (path, _) = self.files.swap_remove(file);
                self.delete(&path);
            }
            5..13 if self.server(server).disk.contains_key(&block) => {
                let is_damaged = self.dice.random_bool(0.5);
                self.server(server).set(block, is_damaged.then_some(true));
            }
            // A surplus replica, and an orphan.
            5..13 => self.server(server).set(block, Some(false)),
            13 => self
                .server(server)
                .set(block.saturating_sub(9).max(1), Some(false)),
            14 | 15 => {
                let is_down = !self.server(server).is_down && self.servers.values().all(|it| !it.is_down);
                self.servers.values_mut().for_each(|it| it.is_down = false);
                self.server(server).is_down = is_down;
                self.view.orders.drop_surplus();
                self.note_loss();
            }
            16 if self.dice.random_bool(0.3) => {
                (self.view, self.planned) = (new_view(), None);
                (self.ledger, self.collector) = Default::default();
                self.servers
                    .values_mut()
                    .for_each(|it| it.told = Default::default());
            }
            17..22 => {
                let report = self.server(server).report();
                self.late.push((server, report.clone()));
                if self.dice.random_bool(0.5) && !self.server(server).is_down {
                    self.deliver(server, report)?;
                }
            }
            22..26 => {
                if let Some((server, report)) = self.late.pop().filter(|(it, _)| !self.servers[it].is_down) {
                    self.deliver(server, report)?;
                }
            }
            26..32 if self.planned.is_none() => drop(self.fsck()?),
            32..40 => self.give_orders(),
            40..44 => drop(self.gc()?),
            _ if !self.server(server).is_down => self.beat(server)?,
            _ => (),
        }
        Ok(())
    }

    /// Runs the simulation without faults until nothing is left to do.
    fn settle(&mut self) -> Result<(), String> {
        self.servers.values_mut().for_each(|it| it.is_down = false);
        self.now_ms += 60_000;
        for _ in 0..200 {
            (1..=SERVERS).try_for_each(|server| self.beat(ServerId(server)))?;
            let is_current = self.fsck()?;
            let garbage = self.gc()?;
            let counts = self.planned.as_ref().unwrap().0.counts;
            let is_done = counts.under_replicated + counts.over_replicated + counts.unreported == 0;
            self.give_orders();
            if is_current && is_done && garbage == GcPlan::default() {
                return Ok(());
            }
        }
        Err("it does not come to rest".to_owned())
    }

    fn run(mut self) -> Result<(), String> {
        (0..20).for_each(|n| self.write(n % 2 == 0));
        (0..600).try_for_each(|_| self.step())?;
        self.settle()?;
        for block in self.files.iter().flat_map(|(_, run)| run.blocks()) {
            let good = self
                .servers
                .values()
                .filter(|it| it.disk.get(&block.0) == Some(&false));
            ensure!(
                [0, 3].contains(&good.count()),
                "block {block} has another number of replicas"
            );
        }
        Ok(())
    }
}

fn removals(replicas: &[minfs_state::domain::upkeep::fsck::Replica], are_valid: bool) -> Vec<Removal> {
    let valid = replicas.iter().filter(|_| are_valid);
    valid
        .map(|it| Removal {
            server: it.server,
            block: it.block,
        })
        .collect()
}

/// Set `MINFS_SIMULATED_SEEDS` to run more random seeds.
#[test]
fn plans_are_those_of_a_full_pass_and_remove_no_needed_replica() {
    let seeds = std::env::var("MINFS_SIMULATED_SEEDS").map_or(40, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        assert_eq!(World::new(seed, None).run(), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_simulation_finds_planted_bugs() {
    for bug in [
        Bug::TrustsItsList,
        Bug::TakesLateReports,
        Bug::MissesRecords,
        Bug::KeepsOldSurplus,
    ] {
        assert!(
            (0..400).any(|seed| World::new(seed, Some(bug)).run().is_err()),
            "{bug:?}"
        );
    }
}

#[test]
fn a_pass_reads_as_much_at_a_hundred_times_the_blocks() {
    let [young, old] = [3, 300].map(|regions| {
        let mut world = World::new(1, None);
        (0..regions).for_each(|_| world.write(true));
        world.settle().unwrap();
        world.records = 0;
        for _ in 0..10 {
            world.write(false);
            world.settle().unwrap();
        }
        world.records
    });
    assert!(old <= 2 * young, "{young} records, then {old}");
}
