//! Checks the judge and the tolerance against a simulated reader in random clusters, and tests the summary line.

use std::time::Instant;

use minfs_proto::ids::BlockId;
use proptest::prelude::*;

use super::*;
use crate::domain::blocks::failure_domains::{FailureDomains, spread};
use crate::domain::state::{UsedRun, WriteState};
use crate::domain::upkeep::balance::Relocations;
use crate::domain::upkeep::fsck::{Fsck, FsckSettings, Policy};
use crate::domain::upkeep::judge::judge;
use crate::domain::upkeep::replica_map::ReportedServer;
use crate::domain::upkeep::replica_map::testing::{down, holds, run, silent};
use crate::domain::upkeep::slices::{RunPart, RunSlice};

/// Each file has one block. Two hosts are in each zone.
#[derive(Clone, Debug)]
struct World {
    servers: Vec<ReportedServer>,
    files: Vec<UsedRun>,
    /// The host of each MetaServer, and whether it runs.
    voters: Vec<(u32, bool)>,
}

fn file(block: u64, replication: u32, servers: &[u32]) -> UsedRun {
    let write = WriteState::Written {
        at_ms: 0,
        size: 4,
        references: 1,
    };
    UsedRun {
        run: run(block, 1, replication, servers),
        write,
    }
}

impl World {
    /// What a reader does: it asks the DataServers of the record.
    fn reads(&self, file: &UsedRun, is_lost: impl Fn(&ReportedServer) -> bool) -> bool {
        let mut asked = file
            .run
            .servers
            .iter()
            .map(|server| &self.servers[server.0 as usize - 1]);
        asked.any(|it| it.alive && !it.has_left && !is_lost(it) && it.blocks.contains(file.run.first.0))
    }

    fn judged<T>(&self, file: &UsedRun, ask: impl FnOnce(&ReplicaMap, Judgement<'_>) -> T) -> T {
        let map = ReplicaMap::new(self.servers.clone());
        let mut views = map.views(&file.run, &[]);
        ask(&map, judge(&map, views.next().unwrap(), file.storage()))
    }

    fn tolerance(&self, backup: Backup) -> Tolerance {
        self.tolerance_as(backup, false)
    }

    fn tolerance_as(&self, backup: Backup, recovers: bool) -> Tolerance {
        let mut all = Exposure::default();
        for file in &self.files {
            let mut one = Exposure::default();
            self.judged(file, |map, block| one.add_block(map, block));
            all.add(one);
        }
        let disk = |it: &ReportedServer| Disk {
            server: it.server,
            id: format!("d{}", it.server),
            host: format!("h{}", it.place.host),
            zone: format!("z{}", it.place.zone),
            runs: it.runs(),
            obstacle: if it.draining {
                Some(Obstacle::Drained)
            } else {
                (it.runs() && !it.takes_blocks).then_some(Obstacle::Full)
            },
        };
        let voter = |(&(host, answers), number): (&(u32, bool), u32)| Voter {
            name: format!("m{number}"),
            host: format!("h{host}"),
            defect: (!answers).then_some(Defect::Silent),
        };
        let site = Site {
            recovers,
            directories: BTreeMap::new(),
            data_servers: self.servers.iter().map(disk).collect(),
            voters: self.voters.iter().zip(1..).map(voter).collect(),
            replication: 3,
            backup,
        };
        Tolerance::of(&site, &all)
    }

    /// Carries out one plan of repairs and drains.
    fn repair(&mut self) {
        let map = ReplicaMap::new(self.servers.clone());
        let none = Relocations::new();
        let settings = FsckSettings {
            policy: Policy::OFF,
            max_copies: 99,
            max_moves: 99,
            max_surplus: 99,
            epoch_from: BlockId(0),
        };
        let part = |used: &UsedRun| RunPart {
            used: used.clone(),
            blocks: used.run.first.0..used.run.first.0 + 1,
        };
        let slice = RunSlice {
            parts: self.files.iter().map(part).collect(),
            ..RunSlice::default()
        };
        let mut fsck = Fsck::new(&map, &none, settings);
        fsck.check(&slice, &mut Default::default(), Instant::now());
        let plan = fsck.finish();
        for moved in plan.moves {
            let record = &mut self.files[moved.block.0 as usize - 1].run.servers;
            record.retain(|server| Some(*server) != moved.from);
            record.push(moved.to);
        }
        let removed = plan.surplus.iter().map(|it| (it.server, it.block, false));
        for (server, block, has) in removed.chain(plan.copies.iter().map(|it| (it.to, it.block, true))) {
            let blocks = &mut self.servers[server.0 as usize - 1].blocks;
            let others = blocks.iter().filter(|other| *other != block.0);
            *blocks = BTreeSet::from_iter(others.chain(has.then_some(block.0)))
                .into_iter()
                .collect();
        }
    }
}

fn world() -> impl Strategy<Value = World> {
    let held = prop::collection::vec(prop::bool::weighted(0.85), 3);
    let server = (0..6u32, 0..16u8, held);
    let record = (prop::sample::subsequence(vec![1, 2, 3, 4, 5, 6], 1..=4), 0..2u32);
    let voters = prop::collection::vec((0..6u32, prop::bool::weighted(0.95)), 1..6);
    (
        prop::collection::vec(server, 6),
        prop::collection::vec(record, 1..4),
        voters,
    )
        .prop_map(|(servers, records, voters)| {
            let server = |((host, state, held), number): ((u32, u8, Vec<bool>), u32)| {
                let blocks = Vec::from_iter((1..=3).filter(|block| held[*block as usize - 1]));
                let mut server = match state {
                    0 => down(number),
                    1 => silent(number, &blocks),
                    _ => holds(number, &blocks, &[]),
                };
                (server.has_left, server.draining) = (matches!(state, 2 | 3), matches!(state, 4 | 5));
                server.takes_blocks &= !server.draining;
                server.place = FailureDomains { zone: host / 2, host };
                server
            };
            let files = records
                .iter()
                .zip(1..)
                .map(|((on, lacks), block)| file(block, on.len() as u32 + lacks, on));
            World {
                servers: servers.into_iter().zip(1..).map(server).collect(),
                files: files.collect(),
                voters,
            }
        })
}

/// Every set of at most so many of the numbers 0 to 6, as a test of membership.
fn sets(most: usize) -> impl Iterator<Item = impl Fn(u32) -> bool + Copy> {
    let sets = (1..128u32).filter(move |set| set.count_ones() as usize <= most);
    sets.map(|set| move |number: u32| set >> number & 1 == 1)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    #[test]
    fn a_stop_that_the_judge_permits_leaves_a_readable_block_readable(world in world()) {
        for file in &world.files {
            let is_readable = world.reads(file, |_| false);
            prop_assert_eq!(world.judged(file, |_, block| block.health != Health::Missing), is_readable);
            for stops in sets(2).filter(|_| is_readable) {
                let left = world.judged(file, |_, block| block.left_without(|server| stops(server.0)));
                prop_assert_eq!(left != Some(0), world.reads(file, |it| stops(it.server.0)));
            }
        }
    }

    #[test]
    fn a_lower_factor_leaves_a_readable_block_readable(world in world(), replicas in 1..4usize) {
        for file in &world.files {
            let mut lowered = file.clone();
            if let Some(order) = world.judged(file, |_, block| block.order_to_keep(replicas)) {
                lowered.run.servers = order;
            }
            lowered.run.servers.truncate(replicas);
            prop_assert_eq!(world.reads(&lowered, |_| false), world.reads(file, |_| false));
        }
    }

    #[test]
    fn a_lower_factor_keeps_different_zones_and_hosts(world in world()) {
        for file in &world.files {
            let (kept, all) = world.judged(file, |map, block| {
                let order = block.order_to_keep(2).unwrap_or_else(|| block.view.expected.to_vec());
                let kept = block.sources().filter(|server| order.iter().take(2).any(|it| it == server));
                (spread(map.places(kept)), spread(map.places(block.sources())))
            });
            prop_assert_eq!((kept.zones, kept.hosts), (all.zones.min(2), all.hosts.min(2)));
        }
    }

    #[test]
    fn no_removal_and_no_drain_takes_a_source_from_readers(mut world in world()) {
        let sources = |world: &World| {
            let of = |file| (1..=6).filter(|only| world.reads(file, |it| it.server.0 != *only)).count();
            Vec::from_iter(world.files.iter().map(of))
        };
        for _ in 0..4 {
            let before = sources(&world);
            world.repair();
            prop_assert!(sources(&world).iter().zip(&before).all(|(after, before)| after >= before));
        }
    }

    #[test]
    fn each_loss_within_the_tolerance_loses_nothing(world in world()) {
        let tolerance = world.tolerance(Backup::Unknown);
        let survives = |is_lost: &dyn Fn(u32) -> bool| {
            let voters = world.voters.iter().filter(|(host, runs)| *runs && !is_lost(*host));
            voters.count() * 2 > world.voters.len()
                && world.files.iter().all(|file| world.reads(file, |it| is_lost(it.place.host)))
        };
        prop_assert!(sets(tolerance.hosts).all(|lost| survives(&lost)));
        prop_assert!(!sets(tolerance.hosts + 1).all(|lost| survives(&lost)), "it survives more");
        prop_assert!(sets(tolerance.zones).all(|lost| survives(&|host| lost(host / 2))));
        for lost in sets(tolerance.disks) {
            prop_assert!(world.files.iter().all(|file| world.reads(file, |it| lost(it.server.0))));
        }
        prop_assert_eq!(tolerance.summary.contains(" 1 host or"), tolerance.hosts == 1);
    }
}

/// DataServers and MetaServers on these hosts of one zone, and two files on the first `replicas` DataServers.
fn site(disks: &[u32], voters: &[u32], replicas: u32) -> World {
    let server = |(&host, number)| ReportedServer {
        place: FailureDomains { zone: 0, host },
        ..holds(number, &[1, 2], &[])
    };
    let on = Vec::from_iter(1..=replicas);
    World {
        servers: disks.iter().zip(1..).map(server).collect(),
        files: vec![file(1, replicas, &on), file(2, replicas, &on)],
        voters: voters.iter().map(|host| (*host, true)).collect(),
    }
}

#[test]
fn the_line_names_the_loss_and_what_to_do() {
    let three = &[1, 2, 3];
    let mut full = site(&[1, 1, 2], three, 2);
    let mut short = site(three, three, 3);
    let mut zoned = site(three, three, 2);
    full.servers[2].takes_blocks = false;
    short.voters[2].1 = false;
    zoned.servers[2].place.zone = 1;
    let mut drained = full.clone();
    let mut two_in_a_zone = site(&[1, 2, 3, 4], three, 4);
    drained.servers[2].draining = true;
    (
        two_in_a_zone.servers[2].place.zone,
        two_in_a_zone.servers[3].place.zone,
    ) = (1, 2);
    for (world, begins) in [
        (
            drained,
            "AT RISK: 2 files would be lost with host h1: DataServer d3 on h2 is drained",
        ),
        (
            two_in_a_zone,
            "AT RISK: The MetaServers would have no majority without zone z0: run three",
        ),
        (
            site(three, three, 3),
            "Survives the loss of any 1 host or 2 disks (at most 1 MetaServer).",
        ),
        (
            site(three, &[1, 2, 3, 4, 5], 3),
            "Survives the loss of any 2 hosts or 2 disks.",
        ),
        (
            site(&[1; 3], &[1; 3], 2),
            "Survives the loss of any 1 disk. All files would be lost with host h1",
        ),
        (
            site(&[1; 3], &[1; 3], 1),
            "AT RISK: 2 files would be lost with DataServer d1: raise the replication",
        ),
        (
            full,
            "AT RISK: 2 files would be lost with host h1: DataServer d3 on h2 is full",
        ),
        (
            zoned,
            "AT RISK: 2 files would be lost with zone z0: wait for rebalancing",
        ),
        (
            short,
            "AT RISK: The MetaServers would have no majority without host h1: start MetaServer m3.",
        ),
        (
            site(three, &[1, 2, 2], 3),
            "AT RISK: The MetaServers would have no majority without host h2: run three",
        ),
        (
            site(three, &[1], 3),
            "AT RISK: All files would be lost with the only MetaServer",
        ),
        (
            site(&[1], &[1], 1),
            "AT RISK: This is a single server, and no backup is known",
        ),
    ] {
        let line = world.tolerance(Backup::Unknown).summary;
        assert!(line.starts_with(begins), "{line}");
    }
    let of_one_server = |count| site(&vec![1; count], &vec![1; count], 3).tolerance_as(Backup::Unknown, true);
    assert_eq!([3, 5].map(|count| of_one_server(count).disks), [1, 2]);
    let failing = site(&[1], &[1], 1).tolerance(Backup::Failing);
    assert!(failing.at_risk && failing.summary.contains("backup has failed"));
    assert!(site(&[1], &[1], 1).tolerance(Backup::SameDisk).at_risk);
    assert!(!site(&[1], &[1], 1).tolerance(Backup::Elsewhere).at_risk);
}
