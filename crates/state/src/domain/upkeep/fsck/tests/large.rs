//! Measures a pass over a large cluster.

use super::*;
use crate::domain::upkeep::gc::{Gc, GcSettings, KnownOrphans, Now};
use crate::domain::upkeep::slices::{Named, NamedSlice};

/// How long a pass over a large cluster takes: 1,000 DataServers of 10,000 blocks, each a file of its own.
/// Run with `cargo test --release -p minfs-state --lib a_large_cluster -- --ignored --nocapture`.
#[test]
#[ignore = "a measurement"]
fn a_large_cluster_takes_seconds() {
    const SERVERS: u32 = 1_000;
    const BLOCKS: u64 = 10_000 * SERVERS as u64 / 3;
    let mut lists = vec![Vec::new(); SERVERS as usize];
    let servers_of = |block: u64| {
        let first = (block * 7 % u64::from(SERVERS)) as u32;
        [0, 1, 2].map(|j| (first + j) % SERVERS + 1)
    };
    for block in 1..=BLOCKS {
        for server in servers_of(block) {
            lists[server as usize - 1].push(block);
        }
    }
    let servers = lists.into_iter().zip(1..).map(|(blocks, server)| match server {
        17 => down(server),
        _ => holds(server, &blocks, &[]),
    });
    let replica_map = ReplicaMap::new(servers.collect());
    let slices: Vec<RunSlice> = (1..=BLOCKS)
        .collect::<Vec<_>>()
        .chunks(2_000)
        .map(|chunk| RunSlice {
            parts: chunk
                .iter()
                .map(|block| whole(written(run(*block, 1, 3, &servers_of(*block)), LONG_AGO)))
                .collect(),
            ..RunSlice::default()
        })
        .collect();

    let begun = Instant::now();
    let none = Relocations::new();
    let mut fsck = Fsck::new(&replica_map, &none, SETTINGS);
    let mut open = OpenWrites::default();
    for slice in &slices {
        fsck.check(slice, &mut open, begun);
    }
    let plan = fsck.finish();
    println!("fsck: {:?} for {:?}", begun.elapsed(), plan.counts);
    assert_eq!(plan.counts.blocks, BLOCKS);
    assert_eq!(
        plan.copies.len(),
        plan.counts.under_replicated.min(10_000) as usize
    );

    let begun = Instant::now();
    let (mut orphans, allowed) = (KnownOrphans::default(), std::collections::BTreeSet::new());
    let settings = GcSettings {
        report_margin: Duration::from_secs(15),
        orphan_grace: Duration::from_secs(7200),
        epoch_from: BlockId(0),
        mass_delete_share: 0.2,
        max_removals: 1,
        max_releases: 1,
        max_orphans: 1,
    };
    let now = Now {
        instant: begun,
        unix_ms: 1_000_000,
    };
    let mut gc = Gc::new(&replica_map, settings, now, &mut orphans, &allowed);
    for slice in &slices {
        let named = slice.parts.iter().map(|part| Named {
            blocks: part.blocks.clone(),
            garbage: None,
        });
        gc.check(&NamedSlice {
            named: named.collect(),
            next_block: BLOCKS + 1,
            next: Some(BlockId(1)),
        });
    }
    println!("gc: {:?} for {:?}", begun.elapsed(), gc.finish().counts);
}
