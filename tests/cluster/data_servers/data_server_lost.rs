//! A DataServer, a disk or a byte is lost. The files stay readable, and the cluster restores the replicas. When a
//! DataServer comes back, no block of a live file is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use minfs_client::Client;
use tempfile::TempDir;

use crate::support::blocks::{DataServers, checked, content, impatient, read_block};
use crate::support::cluster::{Cluster, EVENTUALLY, shared_turn};
use crate::support::minfs::{done, got, put};
use crate::support::wait::until;

const BLOCK: usize = 4 << 20;

/// A cluster with DataServers and some files.
struct House {
    cluster: Cluster,
    data: DataServers,
    client: Client,
    servers: String,
    files: BTreeMap<String, Vec<u8>>,
    local: TempDir,
}

impl House {
    /// Starts a cluster with four DataServers.
    async fn with(sizes: &[usize]) -> House {
        House::of(4, sizes).await
    }

    async fn of(data_servers: usize, sizes: &[usize]) -> House {
        let cluster = Cluster::formed(impatient()).await;
        let data = DataServers::started(&cluster, data_servers).await;
        let client = cluster.any_client().await;
        let servers = cluster.servers();
        done(&servers, &["mkdir", "/d"]);
        let mut house = House {
            cluster,
            data,
            client,
            servers,
            files: BTreeMap::new(),
            local: tempfile::tempdir().unwrap(),
        };
        for size in sizes {
            house.put(*size);
        }
        house.heals().await;
        house
    }

    /// Writes one more file.
    fn put(&mut self, size: usize) {
        let n = self.files.len();
        let bytes = content(n as u64 + 1, size);
        let from = self.local.path().join(format!("f{n}"));
        fs::write(&from, &bytes).unwrap();
        put(&self.servers, &from, &format!("/d/f{n}"));
        self.files.insert(format!("/d/f{n}"), bytes);
    }

    /// Waits until every file has all its replicas.
    async fn heals(&mut self) {
        let counts = self.data.healthy(&self.client, 4 * EVENTUALLY).await;
        assert_eq!(counts.files, self.files.len() as u64);
    }

    /// Asserts that every file can be read and has its original content.
    fn assert_readable(&self) {
        for (path, bytes) in &self.files {
            assert!(got(&self.servers, path) == *bytes, "{path} has different content");
        }
    }

    /// Waits until upkeep has checked everything at least once more.
    async fn looked_at(&self) {
        for _ in 0..2 {
            let begun = Instant::now();
            until("upkeep checks everything once more", 3 * EVENTUALLY, async || {
                let upkeep = self.client.upkeep().await.ok()?;
                let since = u64::try_from(begun.elapsed().as_millis()).unwrap();
                (upkeep.fsck_ms_ago? < since && upkeep.gc_ms_ago? < since).then_some(())
            })
            .await;
        }
    }

    /// Waits until every block of every file is on exactly three of these disks and no other block is there.
    async fn three_each_on(&self, disks: &[usize]) {
        let blocks: usize = self.files.values().map(|bytes| bytes.len().div_ceil(BLOCK)).sum();
        until("each block lies on three disks", 4 * EVENTUALLY, async || {
            let replicas = self.data.replicas();
            let three = |holders: &Vec<usize>| holders.iter().filter(|n| disks.contains(n)).count() == 3;
            (replicas.len() == blocks && replicas.values().all(three)).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_killed_data_server_is_replaced_and_may_come_back() {
    let _turn = shared_turn();
    let mut house = House::with(&[BLOCK; 12]).await;
    house.data.kill(0);
    let killed = Instant::now();
    house.assert_readable();
    println!("all files read again {:?} after the kill", killed.elapsed());
    house.three_each_on(&[1, 2, 3]).await;
    println!(
        "three replicas of each of 12 blocks {:?} after the kill",
        killed.elapsed()
    );
    house.heals().await;

    // Its blocks now have too many replicas. Upkeep deletes the surplus and nothing else.
    house.data.start(0);
    house.data.alive(&house.client, 4).await;
    house.three_each_on(&[0, 1, 2, 3]).await;
    house.heals().await;
    house.assert_readable();
}

#[tokio::test]
async fn writes_go_on_with_two_of_three_data_servers_and_get_three_replicas_when_it_is_back() {
    let _turn = shared_turn();
    let mut house = House::of(3, &[BLOCK, 1]).await;
    house.data.kill(0);
    house.data.alive(&house.client, 2).await;
    for size in [1, 2 * BLOCK + 1, BLOCK] {
        house.put(size);
    }
    until("every file is under-replicated", EVENTUALLY, async || {
        let counts = checked(&house.client).await?;
        (counts.under_replicated == counts.files).then_some(())
    })
    .await;
    house.assert_readable();

    house.data.start(0);
    house.heals().await;
    house.three_each_on(&[0, 1, 2]).await;
    let said = done(&house.servers, &["fsck"]);
    assert!(
        said.starts_with("HEALTHY: every file has all its replicas"),
        "{said}"
    );
    house.assert_readable();
}

#[tokio::test]
async fn fsck_reports_no_problem_for_files_that_were_just_written() {
    let _turn = shared_turn();
    let mut house = House::of(3, &[]).await;
    for _ in 0..10 {
        house.put(BLOCK + 1);
        // The command exits with 1 when it finds a problem.
        let said = done(&house.servers, &["fsck"]);
        assert!(said.starts_with("HEALTHY: "), "{said}");
    }
    house.heals().await;
}

#[tokio::test]
async fn a_data_server_that_was_away_loses_no_block_of_a_live_file_and_every_block_of_a_deleted_one() {
    let _turn = shared_turn();
    let mut house = House::with(&[BLOCK, 1, 2 * BLOCK, BLOCK, 3, BLOCK]).await;
    let all = house.data.blocks(2);
    house.data.kill(2);
    for path in ["/d/f1", "/d/f2"] {
        done(&house.servers, &["rm", path]);
        house.files.remove(path);
    }
    let kept: Vec<u64> = {
        let mut kept = Vec::new();
        for path in house.files.keys() {
            let blocks = house.client.locate(path).await.unwrap();
            kept.extend(blocks.blocks.iter().map(|block| block.id));
        }
        all.keys().copied().filter(|block| kept.contains(block)).collect()
    };
    assert!(
        kept.len() < all.len(),
        "the DataServer had no block of a deleted file"
    );
    house.data.start(2);
    house.data.alive(&house.client, 4).await;
    until(
        "the blocks of deleted files are gone",
        4 * EVENTUALLY,
        async || {
            let held: Vec<u64> = house.data.blocks(2).into_keys().collect();
            for block in &kept {
                assert!(held.contains(block), "block {block} of a live file is lost");
            }
            (held == kept).then_some(())
        },
    )
    .await;
    house.looked_at().await;
    assert_eq!(house.data.blocks(2).into_keys().collect::<Vec<_>>(), kept);
    house.heals().await;
    house.assert_readable();
}

#[tokio::test]
async fn replicas_that_were_deleted_from_a_disk_are_restored() {
    let _turn = shared_turn();
    let mut house = House::with(&[BLOCK, 100, 2 * BLOCK + 1]).await;
    let before = house.data.replicas();
    let lost = house.data.blocks(1);
    assert!(!lost.is_empty());
    // Small blocks are in one pack.
    for path in lost.values().collect::<BTreeSet<_>>() {
        fs::remove_file(path).unwrap();
    }
    house.assert_readable();
    until("the replicas are back", 4 * EVENTUALLY, async || {
        (house.data.blocks(1).len() == lost.len()).then_some(())
    })
    .await;
    house.heals().await;
    assert_eq!(house.data.replicas(), before, "where they were");
    house.assert_readable();
}

#[tokio::test]
async fn a_damaged_replica_is_never_sent_to_clients_and_is_repaired() {
    let _turn = shared_turn();
    let mut house = House::with(&[BLOCK]).await;
    let bytes = house.files["/d/f0"].clone();
    let block = house.client.locate("/d/f0").await.unwrap().blocks[0].clone();
    let addr = &block.locations[0];
    let damaged: PathBuf = house.data.blocks(house.data.at(addr))[&block.id].clone();
    let good = fs::read(&damaged).unwrap();
    let mut bad = good.clone();
    let middle = bad.len() / 2;
    bad[middle] ^= 0x10;
    fs::write(&damaged, &bad).unwrap();

    let served = read_block(addr, block.id).await;
    let (Ok(served) | Err(served)) = &served;
    assert!(
        bytes.starts_with(served),
        "the DataServer sent {} bytes that are not the file's content",
        served.len()
    );
    house.assert_readable();

    until("the replica is whole again", 4 * EVENTUALLY, async || {
        (read_block(addr, block.id).await.ok()? == bytes).then_some(())
    })
    .await;
    house.heals().await;
    assert_eq!(checked(&house.client).await.unwrap().corrupt, 0);
    assert_eq!(house.cluster.running().len(), 3);
}
