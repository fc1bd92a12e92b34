//! The health of blocks, and sweeps compared with a search of every report.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::testing::{down, holds, ids, run, silent};
use super::*;
use crate::domain::state::Storage;
use crate::domain::upkeep::judge::{Health, judge};

impl ReplicaMap {
    fn health(&self, view: &BlockView<'_>, since_ms: i64) -> Health {
        judge(self, *view, Storage::Replicated { since_ms }).health
    }
}

fn view<'v>(expected: &'v [ServerId], good: &'v [ServerId], corrupt: &'v [ServerId]) -> BlockView<'v> {
    BlockView {
        scheme: None,
        shards: &[],
        block: BlockId(1),
        wanted: expected.len(),
        expected,
        good,
        corrupt,
    }
}

#[test]
fn only_replicas_that_the_record_names_count() {
    let replica_map = ReplicaMap::new((1..=5).map(|server| holds(server, &[], &[])).collect());
    for (good, corrupt, health, missing, surplus) in [
        (&[1, 2, 3][..], &[][..], Health::Healthy, &[][..], &[][..]),
        (&[1, 2, 4], &[], Health::UnderReplicated, &[3], &[4]),
        (&[1, 2, 3], &[4], Health::Healthy, &[], &[4]),
        (&[1, 2, 3, 4], &[5], Health::OverReplicated, &[], &[5, 4]),
        (&[1, 2], &[3], Health::UnderReplicated, &[3], &[]),
        (&[4], &[], Health::Missing, &[1, 2, 3], &[4]),
        (&[], &[1, 2, 3], Health::Missing, &[1, 2, 3], &[]),
        (&[], &[], Health::Missing, &[1, 2, 3], &[]),
    ] {
        let expected = ids(&[1, 2, 3]);
        let good = ids(good);
        let corrupt = ids(corrupt);
        let view = view(&expected, &good, &corrupt);
        assert_eq!(replica_map.health(&view, 0), health, "{view:?}");
        let judged = judge(&replica_map, view, Storage::Replicated { since_ms: 0 });
        assert_eq!(judged.missing().collect::<Vec<_>>(), ids(missing), "{view:?}");
        assert_eq!(view.surplus().collect::<Vec<_>>(), ids(surplus), "{view:?}");
    }
}

#[test]
fn a_block_is_missing_when_each_expected_server_has_reported_since_the_write_or_is_silent() {
    let unreported = |server| ReportedServer {
        reported_ms: None,
        ..holds(server, &[], &[])
    };
    let judged = 994_999;
    let fresh = 995_000;
    for (third, written_ms, health) in [
        (holds(3, &[], &[]), judged, Health::Missing),
        (holds(3, &[], &[]), fresh, Health::UnderReplicated),
        (unreported(3), judged, Health::UnderReplicated),
        (silent(3, &[1]), judged, Health::Missing),
        (down(3), judged, Health::Missing),
        (holds(4, &[], &[]), judged, Health::UnderReplicated),
    ] {
        let expected = ids(&[1, 2, 3]);
        let replica_map = ReplicaMap::new(vec![down(1), silent(2, &[]), third.clone()]);
        let found = replica_map.health(&view(&expected, &[], &[]), written_ms);
        assert_eq!(found, health, "written at {written_ms}, {third:?}");
    }
    // A reported replica counts at once, good or damaged.
    let replica_map = ReplicaMap::new((1..=3).map(|server| holds(server, &[], &[])).collect());
    let expected = ids(&[1, 2, 3]);
    let good = ids(&[1, 2]);
    let damaged = ids(&[3]);
    let health = |good, corrupt| replica_map.health(&view(&expected, good, corrupt), fresh);
    assert_eq!(health(&expected, &[]), Health::Healthy);
    assert_eq!(health(&good, &damaged), Health::UnderReplicated);
    assert_eq!(health(&good, &[]), Health::Unreported);
}

#[test]
fn a_block_that_was_placed_on_too_few_servers_is_under_replicated() {
    let replica_map = ReplicaMap::new((1..=3).map(|server| holds(server, &[], &[])).collect());
    let two = ids(&[1, 2]);
    let three = ids(&[1, 2, 3]);
    for (good, health) in [(&two, Health::UnderReplicated), (&three, Health::UnderReplicated)] {
        let view = BlockView {
            wanted: 3,
            ..view(&two, good, &[])
        };
        assert_eq!(replica_map.health(&view, 0), health);
    }
}

#[test]
fn a_replica_that_no_client_has_written_is_not_awaited() {
    let mut replica_map = ReplicaMap::new((1..=3).map(|server| holds(server, &[], &[])).collect());
    let expected = ids(&[1, 2, 3]);
    for (written, health) in [(3, Health::Unreported), (1, Health::UnderReplicated)] {
        replica_map.written_replicas = Some(written);
        assert_eq!(replica_map.health(&view(&expected, &[], &[]), 999_000), health);
    }
}

#[test]
fn inline_content_needs_no_data_server() {
    let replica_map = ReplicaMap::new(vec![down(1)]);
    let expected = ids(&[1]);
    let block = judge(&replica_map, view(&expected, &[], &[]), Storage::Inline);
    assert_eq!((block.health, block.gaps()), (Health::UnderReplicated, vec![]));
}

#[test]
fn only_live_data_servers_count() {
    let replica_map = ReplicaMap::new(vec![
        holds(3, &[7], &[8]),
        silent(2, &[7, 8]),
        down(1),
        holds(9, &[8], &[7]),
    ]);
    let run = run(7, 2, 2, &[1, 2]);
    let moved = [(BlockId(8), ids(&[3, 9]))];
    let mut views = replica_map.views(&run, &moved);
    let expected = ids(&[1, 2]);
    let good = ids(&[3]);
    let corrupt = ids(&[9]);
    let first = BlockView {
        block: BlockId(7),
        ..view(&expected, &good, &corrupt)
    };
    assert_eq!(views.next(), Some(first));
    let expected = ids(&[3, 9]);
    let good = ids(&[9]);
    let corrupt = ids(&[3]);
    let second = BlockView {
        block: BlockId(8),
        ..view(&expected, &good, &corrupt)
    };
    assert_eq!(views.next(), Some(second));
    assert_eq!(views.next(), None);
    assert_eq!(replica_map.server(ServerId(9)).unwrap().server, ServerId(9));
    assert_eq!(replica_map.server(ServerId(4)), None);
    assert_eq!(replica_map.server(ServerId(0)), None);
}

/// Random reports. No block is both good and damaged.
fn reports() -> impl Strategy<Value = Vec<ReportedServer>> {
    let blocks = prop::collection::btree_map(0..60u64, prop::bool::weighted(0.8), 0..30);
    let server = (prop::bool::weighted(0.8), blocks);
    prop::collection::vec(server, 0..8).prop_map(|servers| {
        let servers = servers.into_iter().zip(1..);
        servers
            .map(|((alive, blocks), number)| {
                let of = |whole| blocks.iter().filter(move |(_, good)| **good == whole);
                let list = |whole| of(whole).map(|(block, _)| *block).collect::<Vec<_>>();
                ReportedServer {
                    alive,
                    ..holds(number, &list(true), &list(false))
                }
            })
            .collect()
    })
}

proptest! {
    #[test]
    fn a_sweep_finds_the_same_as_a_search_of_every_report(servers in reports(), from in 0..30u64, len in 0..40u64) {
        let mut found: BTreeMap<u64, (Vec<ServerId>, Vec<ServerId>)> = BTreeMap::new();
        for reported in servers.iter().filter(|reported| reported.alive) {
            for block in reported.blocks.iter().filter(|block| (from..from + len).contains(block)) {
                found.entry(block).or_default().0.push(reported.server);
            }
            for block in reported.corrupt.iter().filter(|block| (from..from + len).contains(block)) {
                found.entry(block).or_default().1.push(reported.server);
            }
        }
        let replica_map = ReplicaMap::new(servers);
        let mut sweep = replica_map.sweep(from..from + len);
        for (block, (good, corrupt)) in &found {
            prop_assert_eq!(sweep.peek(), Some(BlockId(*block)));
            let held = Held { shards: &[], block: BlockId(*block), good, corrupt };
            prop_assert_eq!(sweep.next_below(BlockId(u64::MAX)), Some(held));
        }
        prop_assert_eq!(sweep.next_below(BlockId(u64::MAX)), None);

        // Skipped blocks do not come, and all others do.
        let mut sweep = replica_map.sweep(from..from + len);
        for end in [0, from, from + len / 2, from + 1, from + len / 2 + 3] {
            sweep.pass_over(BlockId(end));
        }
        let passed = from + len / 2 + 3;
        for (block, (good, corrupt)) in found.range(passed..) {
            let held = Held { shards: &[], block: BlockId(*block), good, corrupt };
            prop_assert_eq!(sweep.next_below(BlockId(u64::MAX)), Some(held));
        }
        prop_assert_eq!(sweep.next_below(BlockId(u64::MAX)), None);

        // One sweep over several runs gives the same views as one sweep per run.
        let mut sweep = replica_map.sweep(0..u64::MAX);
        for first in [5, 20, 21, 40] {
            let run = run(first, if first == 20 { 1 } else { 11 }, 1, &[1, 2]);
            let blocks = first..first + run.count;
            let mut alone = replica_map.views(&run, &[]);
            let mut views = Views::new(&mut sweep, &run, blocks, &[]);
            while let Some(view) = alone.next() {
                prop_assert_eq!(views.next(), Some(view));
            }
            prop_assert_eq!(views.next(), None);
        }
    }
}
