//! Every byte that leaves MinFS is the byte that was written.
//!
//! These tests form one table. Its rows are the ways in which content is stored ([`Row`]). Its columns are the readers,
//! the writers and the copiers. In each cell a bit flips on each link, or replicas are wrong but consistent in
//! themselves. Every read must be right or fail, it must be right while a good source exists, and nothing wrong may be
//! stored.
//!
//! With `--nocapture`, each test prints its number of cells. With `MINFS_BIN_DIR`, it tries another release.

mod copiers;
mod disputes;
mod doors;
mod old_blocks;
mod restores;
mod site;

use std::path::Path;

use futures::future::join_all;
use minfs_client::Kind;
use minfs_proto::ids::BlockId;

use self::doors::{DOORS, Door, Doors};
pub use self::site::until_sealed;
use self::site::{Disks, ROWS, Row, SERVERS, Site};
use crate::support::cluster::{Setup, shared_turn};
use crate::support::link::Way;
use crate::support::mount::MountPoints;

const ALL_LINKS: [usize; SERVERS + 1] = [0, 1, 2, 3, 4, 5];

/// The results of the cells that a test has tried.
#[derive(Default)]
struct Table {
    cells: usize,
    failures: Vec<String>,
}

impl Table {
    fn add(&mut self, cell: String, result: Result<(), String>) {
        self.cells += 1;
        self.failures
            .extend(result.err().map(|why| format!("{cell}: {}", why.trim())));
    }

    fn check(self) {
        println!("{} of {} cells fail", self.failures.len(), self.cells);
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
    }
}

/// One MetaServer that converts, repairs and moves nothing unless a test asks for it.
fn setup() -> Setup {
    Setup {
        scheduler: "{ erasure_delay: 1h, fsck_interval: 1s, gc_interval: 1s }",
        ..Setup::with_nodes(1)
    }
}

/// Reads one file, and judges the result.
async fn read(doors: &Doors, door: Door, set: &str, row: Row, has_good_source: bool) -> Result<(), String> {
    let right = row.bytes();
    match doors.read(door, set, row).await {
        Ok(bytes) if bytes == right[door.range(right.len())] => Ok(()),
        Ok(_) => Err("wrong bytes".to_owned()),
        Err(why) if has_good_source => Err(format!("a good source exists, but: {why}")),
        Err(_) => Ok(()),
    }
}

/// Fills the column of each reader for one fault. Each reader has files of its own, in the directory with its name, so
/// that no other reader has found their faults.
async fn read_all(site: &Site, table: &mut Table, fault: &str, rows: &[Row], has_good_source: bool) {
    let doors = site.doors().await;
    for door in DOORS {
        // A backup reads the files of all readers, so it is the last door.
        if door == Door::Backup {
            let verified = match doors.back_up().await {
                Ok(_) => doors.run(&["backup", "verify", "./backup"]).await.map(drop),
                Err(why) if has_good_source => Err(why),
                Err(_) => Ok(()),
            };
            table.add(format!("a backup that succeeds is sound, {fault}"), verified);
        }
        let set = format!("{door:?}");
        let rows = rows.iter().filter(|row| door.reads(**row));
        let cells = rows.map(async |&row| (row, read(&doors, door, &set, row, has_good_source).await));
        for (row, result) in join_all(cells).await {
            table.add(format!("{row:?}, read by {door:?}, {fault}"), result);
        }
    }
}

async fn site_for_readers(former: Option<&Path>) -> Site {
    let mut site = Site::start(setup(), former).await;
    site.fill(&DOORS.map(|door| format!("{door:?}")), &ROWS).await;
    site
}

async fn readers_with_flipped_bits(former: Option<&Path>) {
    let site = site_for_readers(former).await;
    let mut table = Table::default();
    for n in 0..SERVERS {
        site.flip(&[n], Way::Out);
        read_all(&site, &mut table, &format!("link {n} flips"), &ROWS, true).await;
        assert!(site.links[n].flipped() > 0, "nobody has read from DataServer {n}");
    }
    site.flip(&ALL_LINKS, Way::Out);
    read_all(&site, &mut table, "all links flip", &ROWS, false).await;
    site.flip(&[], Way::Out);
    site.meta_link.flip(&[Way::Out]);
    read_all(
        &site,
        &mut table,
        "the MetaServer's link flips",
        &[Row::Inline],
        false,
    )
    .await;
    assert!(site.meta_link.flipped() > 0);

    // The replicas were good all the time, so none may have been taken for wrong.
    site.flip(&[], Way::Out);
    read_all(&site, &mut table, "the links are good again", &ROWS, true).await;
    let shown = site.doors().await.run(&["cluster"]).await;
    let shown = shown.map_or_else(|shown| shown, |shown| String::from_utf8(shown).unwrap());
    let is_named = shown.contains("DataServer ds-0 sends data that fail their checksums");
    table.add(
        "`minfs cluster` names the DataServer".to_owned(),
        is_named.ok_or(shown),
    );
    table.check();
}

async fn readers_with_wrong_replicas(former: Option<&Path>) {
    let mut table = Table::default();
    // Two of three replicas are a wrong majority. Of a coded block, only the parity is right.
    for (fault, wrong) in [
        ("two sources are wrong", 2),
        ("all sources are wrong", usize::MAX),
    ] {
        let mut site = site_for_readers(former).await;
        let before = site.plant(|_, position| position < wrong).await;
        read_all(&site, &mut table, fault, &ROWS, wrong == 2).await;
        if wrong == usize::MAX {
            // For all the cluster knows, the metadata are wrong and the replicas are right.
            let servers = site.client.upkeep().await.unwrap().data_servers;
            let kept: u64 = servers
                .iter()
                .map(|server| server.blocks + server.corrupt_blocks)
                .sum();
            let stored: u64 = before.iter().map(|disk| disk.len() as u64).sum();
            table.add(
                "no last copy is deleted".to_owned(),
                (kept == stored).ok_or(format!("{kept} of {stored}")),
            );
        }
    }
    table.check();
}

/// Returns the DataServer and the id of each replica or shard in `disks` that has wrong bytes. The right bytes are those
/// in `right`. For an id that `right` lacks, they are those on the first disk that has the id.
fn differing(disks: &Disks, right: &Disks) -> Vec<(usize, u64)> {
    let mut found = Vec::new();
    for (n, disk) in disks.iter().enumerate() {
        for (id, bytes) in disk {
            let first = right.iter().chain(disks).find_map(|other| other.get(id));
            found.extend((first != Some(bytes)).then_some((n, *id)));
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn no_reader_delivers_a_flipped_bit() {
    let Some(_fuse) = MountPoints::new() else { return };
    let _turn = shared_turn();
    readers_with_flipped_bits(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_reader_delivers_a_wrong_replica() {
    let Some(_fuse) = MountPoints::new() else { return };
    let _turn = shared_turn();
    readers_with_wrong_replicas(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_writer_stores_a_flipped_bit() {
    let Some(_fuse) = MountPoints::new() else { return };
    let _turn = shared_turn();
    let mut site = Site::start(setup(), None).await;
    let mut table = Table::default();
    let mut written = Vec::new();
    let one_link = (0..SERVERS).map(|n| (format!("link-{n}"), vec![n]));
    let others = [
        ("all-links".to_owned(), ALL_LINKS.to_vec()),
        ("meta-link".to_owned(), Vec::new()),
    ];
    for (fault, links) in one_link.chain(others) {
        let doors = site.doors().await;
        // This waits until the leases of the last, killed mount expire, which can outlast the time limit of the doors.
        for set in DOORS.map(|door| format!("/bucket/{fault}-{door:?}")) {
            site.client.create(&set, Kind::Directory).await.unwrap();
        }
        let flipped = site.flipped();
        for is_coded in [false, true] {
            site.set_coding(is_coded).await;
            site.flip(&links, Way::In);
            if links.is_empty() {
                site.meta_link.flip(&[Way::In]);
            }
            let column = async |door: Door| {
                let rows = ROWS
                    .into_iter()
                    .filter(|row| door.writes(*row) && (*row == Row::Coded) == is_coded);
                let cells = rows.map(async |row| {
                    let set = format!("{fault}-{door:?}");
                    let result = doors.write(door, &set, row).await;
                    (set, row, result, links.len() == 1)
                });
                join_all(cells).await
            };
            let (by_mount, by_others) = tokio::join!(column(Door::Mount), async {
                let cells = join_all([Door::Command, Door::S3].map(column)).await;
                // A mount tries until it succeeds.
                if links.len() != 1 {
                    site.flip(&[], Way::In);
                }
                cells
            });
            written.extend(by_mount.into_iter().chain(by_others.into_iter().flatten()));
        }
        assert!(site.flipped() > flipped, "{fault}");
    }
    site.flip(&[], Way::In);
    let doors = site.doors().await;
    for (set, row, result, has_good_way) in written {
        let result = match result {
            Ok(()) => read(&doors, Door::S3, &set, row, true).await,
            Err(why) if has_good_way => Err(format!("other DataServers work, but: {why}")),
            Err(_) => Ok(()),
        };
        table.add(format!("{row:?}, written by {set}"), result);
    }
    let deep = doors.run(&["--json", "fsck", "--deep"]).await;
    let deep = deep.map_or_else(|shown| shown, |shown| String::from_utf8(shown).unwrap());
    let deep = serde_json::Deserializer::from_str(&deep)
        .into_iter::<serde_json::Value>()
        .next()
        .unwrap()
        .unwrap();
    let problems = deep["deep"]["problems"].as_array().unwrap();
    table.add(
        "fsck --deep".to_owned(),
        problems.is_empty().ok_or(format!("{problems:?}")),
    );
    let wrong = differing(&site.stop(), &Vec::new());
    let wrong = Vec::from_iter(wrong.into_iter().map(|(n, id)| (n, BlockId(id))));
    table.add(
        "all replicas agree".to_owned(),
        wrong.is_empty().ok_or(format!("{wrong:?}")),
    );
    table.check();
}

/// The rows that the last release has written. `scripts/upgrade.sh` builds that release and runs these tests.
mod after_an_upgrade {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "scripts/upgrade.sh builds the former release and runs it"]
    async fn the_table_holds_for_the_blocks_of_the_former_release() {
        let _turn = shared_turn();
        let former = std::env::var_os("MINFS_FORMER_PROGRAMS").expect("scripts/upgrade.sh sets it");
        let former = Some(Path::new(&former));
        readers_with_flipped_bits(former).await;
        readers_with_wrong_replicas(former).await;
        for copier in copiers::COPIERS {
            copiers::column(copier, former).await;
        }
    }
}
