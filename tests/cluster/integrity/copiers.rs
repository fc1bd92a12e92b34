//! The columns of the copiers: the jobs with which the cluster itself moves content.

use std::path::Path;
use std::time::{Duration, Instant};

use minfs_proto::ids::BlockId;

use super::doors::{Door, Doors};
use super::site::{Disks, ROWS, Row, SERVERS, Site};
use super::{ALL_LINKS, Table, differing, read, setup};
use crate::support::blocks::checked;
use crate::support::cluster::{Setup, shared_turn};
use crate::support::link::Way;
use crate::support::mount::MountPoints;
use crate::support::wait::eventually;

/// How long a job may take while one DataServer is faulty.
const PATIENCE: Duration = Duration::from_secs(90);

/// The DataServer that is faulty during a job.
const FAULTY: usize = 0;

/// The DataServer whose loss the repair makes up for.
const LOST: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copier {
    Repair,
    Drain,
    Rebalancing,
    Coding,
    Scrub,
    /// `minfs backup repair`, which stores blocks as a restore does.
    Restore,
}

pub const COPIERS: [Copier; 6] = [
    Copier::Repair,
    Copier::Drain,
    Copier::Rebalancing,
    Copier::Coding,
    Copier::Scrub,
    Copier::Restore,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// All links flip until the job has met the fault. Then only the link of [`FAULTY`] flips, on the way out, or none.
    Flips(Way),
    /// All replicas and shards on [`FAULTY`] are wrong.
    Wrong,
}

impl Copier {
    fn faults(self) -> &'static [Fault] {
        match self {
            // The receiver of a copy fetches it, so content goes only out of a DataServer.
            Copier::Repair | Copier::Drain | Copier::Rebalancing => &[Fault::Flips(Way::Out), Fault::Wrong],
            Copier::Coding => &[Fault::Flips(Way::Out), Fault::Flips(Way::In), Fault::Wrong],
            Copier::Scrub => &[Fault::Wrong],
            Copier::Restore => &[Fault::Flips(Way::In)],
        }
    }

    fn setup(self) -> Setup {
        match self {
            Copier::Repair => Setup {
                cluster: "{ heartbeat_timeout: 3s, permanent_down_threshold: 4s }",
                ..setup()
            },
            Copier::Rebalancing => Setup {
                rebalances: true,
                ..setup()
            },
            Copier::Coding => Setup {
                scheduler: "{ erasure_delay: 0s, fsck_interval: 1s, gc_interval: 1s }",
                ..setup()
            },
            Copier::Drain | Copier::Scrub | Copier::Restore => setup(),
        }
    }

    async fn begin(self, site: &mut Site, doors: &Doors) {
        match self {
            Copier::Repair => site.data.kill(LOST),
            Copier::Drain => drop(doors.run(&["node", "drain", "--no-wait", "ds-0"]).await.unwrap()),
            Copier::Rebalancing => site.start_data_server(SERVERS),
            Copier::Coding => site.set_coding(true).await,
            Copier::Scrub | Copier::Restore => {}
        }
    }

    async fn is_done(self, site: &Site, doors: &Doors, sets: &[String], before: &Disks) -> Option<bool> {
        let is_healthy = async || {
            checked(&site.client)
                .await
                .map(|counts| counts.healthy == counts.files)
        };
        let server = async |n: usize| {
            let servers = site.client.upkeep().await.ok()?.data_servers;
            servers.into_iter().find(|server| server.id == format!("ds-{n}"))
        };
        match self {
            Copier::Repair => Some(server(LOST).await?.status == "down" && is_healthy().await?),
            Copier::Drain => Some(server(FAULTY).await?.drained),
            Copier::Rebalancing => Some(site.data.blocks(SERVERS).len() >= 3),
            Copier::Coding => {
                for set in sets {
                    let located = site
                        .client
                        .locate(&format!("/bucket/{}", Row::Replicated.key(set)))
                        .await;
                    located.ok()?.blocks[0].shards.as_ref()?;
                }
                is_healthy().await
            }
            Copier::Scrub => {
                let log = site.data.log(FAULTY);
                let mut planted = before[FAULTY].keys();
                let is_found = |id: u64| log.contains(&format!("block {} is damaged", BlockId(id)));
                Some(planted.all(|id| is_parity(*id) || is_found(*id)) && is_healthy().await?)
            }
            Copier::Restore => {
                doors.run(&["backup", "repair", "./backup"]).await.ok()?;
                is_healthy().await
            }
        }
    }
}

/// Parity has no checksum of its own in the metadata, so the scrub does not find it wrong. `fsck --deep` does.
fn is_parity(id: u64) -> bool {
    BlockId(id)
        .shard()
        .is_some_and(|shard| shard.index >= shard.scheme.data())
}

/// Fills the column of one copier.
pub async fn column(copier: Copier, former: Option<&Path>) {
    let mut table = Table::default();
    for &fault in copier.faults() {
        cells(copier, fault, former, &mut table).await;
    }
    table.check();
}

async fn cells(copier: Copier, fault: Fault, former: Option<&Path>, table: &mut Table) {
    let mut site = Site::start(copier.setup(), former).await;
    // With three files of each row, most DataServers have a part of each row.
    let sets = ["a", "b", "c"].map(str::to_owned);
    let rows = Vec::from_iter(
        ROWS.into_iter()
            .filter(|row| (copier, *row) != (Copier::Coding, Row::Coded)),
    );
    site.fill(&sets, &rows).await;
    let doors = site.doors().await;
    match copier {
        Copier::Restore => drop(doors.back_up().await.unwrap()),
        Copier::Scrub => site.scrub_rate = "8MiB",
        _ => {}
    }
    let before = site
        .plant(|n, _| copier == Copier::Restore || (fault, n) == (Fault::Wrong, FAULTY))
        .await;
    let inline = Vec::from_iter(
        site.data
            .replicas()
            .into_keys()
            .filter(|id| site.row_of(*id) == Some(Row::Inline)),
    );
    let planted = |n: usize, id: u64| match copier {
        // The MetaServer still has the inline content, so it is not lost, and nobody reads its replicas.
        Copier::Restore => inline.contains(&id),
        _ => fault == Fault::Wrong && n == FAULTY && before[n].contains_key(&id),
    };
    if copier == Copier::Restore {
        for (id, file) in (0..SERVERS).flat_map(|n| site.data.blocks(n)) {
            if is_parity(id) {
                std::fs::remove_file(file).unwrap();
            }
        }
        // This finds that the blocks are lost.
        doors.run(&["fsck", "--deep"]).await.unwrap_err();
    }

    if let Fault::Flips(way) = fault {
        site.flip(&ALL_LINKS, way);
    }
    copier.begin(&mut site, &doors).await;
    if let Fault::Flips(way) = fault {
        eventually("bits flip", async || {
            // This fails while links flip. It is repeated, because the restarted DataServers may take no block yet.
            if copier == Copier::Restore {
                drop(doors.run(&["backup", "repair", "./backup"]).await);
            }
            site.flipped() >= 3
        })
        .await;
        site.flip(if way == Way::Out { &[FAULTY] } else { &[] }, way);
    }
    let begun = Instant::now();
    while copier.is_done(&site, &doors, &sets, &before).await != Some(true) && begun.elapsed() < PATIENCE {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let ends = (begun.elapsed() < PATIENCE).then_some(());
    table.add(
        format!("{copier:?} ends, {fault:?}"),
        ends.ok_or("good sources exist, but it does not".to_owned()),
    );

    site.flip(&[], Way::Out);
    let mut results = Vec::new();
    for &row in &rows {
        let mut result = Ok(());
        for set in &sets {
            result = result.and(read(&doors, Door::S3, set, row, true).await);
        }
        results.push((row, result));
    }
    let after = site.stop();
    let mut wrong = differing(&after, &before);
    // The scrub must replace the planted replicas. The other copiers must only not spread them.
    wrong.retain(|&(n, id)| !planted(n, id) || copier == Copier::Scrub && !is_parity(id));
    for (row, result) in results {
        let wrong = Vec::from_iter(wrong.iter().filter(|(_, id)| site.row_of(*id) == Some(row)));
        let stored = wrong.is_empty().ok_or(format!("wrong on the disks: {wrong:?}"));
        table.add(
            format!("{row:?}, copied by {copier:?}, {fault:?}"),
            result.and(stored),
        );
    }
}

macro_rules! columns {
    ($($(#[$attribute:meta])* $name:ident: $copier:ident,)*) => {
        $(
            #[tokio::test(flavor = "multi_thread")]
            $(#[$attribute])*
            async fn $name() {
                let Some(_fuse) = MountPoints::new() else { return };
                let _turn = shared_turn();
                column(Copier::$copier, None).await;
            }
        )*
    };
}

columns! {
    a_repair_stores_nothing_wrong: Repair,
    #[ignore = "long: takes most of a minute"]
    a_drain_stores_nothing_wrong: Drain,
    #[ignore = "long: takes most of a minute"]
    rebalancing_stores_nothing_wrong: Rebalancing,
    #[ignore = "long: takes most of a minute"]
    coding_stores_nothing_wrong: Coding,
    #[ignore = "long: takes most of a minute"]
    the_scrub_replaces_wrong_replicas: Scrub,
    #[ignore = "long: takes most of a minute"]
    a_restore_stores_nothing_wrong: Restore,
}
