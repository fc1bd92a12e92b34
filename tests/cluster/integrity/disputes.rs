//! Blocks without a checksum whose replicas differ.

use md5::{Digest, Md5};
use minfs_client::Operation;
use minfs_client::view::check_files;
use minfs_dataserver::testing::{metadata, peer, write};
use minfs_proto::v1::{Block, Finalize};

use super::doors::{DOORS, Door};
use super::setup;
use super::site::{Row, Site, until_sealed};
use crate::support::blocks::{DataServers, content, read_block};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, got};
use crate::support::mount::MountPoints;
use crate::support::wait::{eventually, until};

const PATH: &str = "/bucket/set/Replicated";

/// Stores a file whose last block is right only in the replicas with the positions `right`. Returns that block, and the
/// operation that completes the file without any checksum.
pub(super) async fn store_at(site: &Site, path: &str, bytes: &[u8], right: &[usize]) -> (Block, Finalize) {
    let mut allocated = site.client.allocate(path, bytes.len() as u64).await.unwrap();
    let mut rest = bytes;
    for block in &allocated.blocks {
        let part = rest.split_off(..rest.len().min(block.size as usize)).unwrap();
        for (n, addr) in block.locations.iter().enumerate() {
            let data = if rest.is_empty() && !right.contains(&n) {
                &content(99, part.len())
            } else {
                part
            };
            let written = write(&peer(addr), metadata(block.id, &[addr]), data).await;
            assert!(written.unwrap().success);
        }
    }
    let finalize = Finalize {
        target: Some(path.into()),
        inode: allocated.inode,
        first_block: allocated.blocks[0].id,
        size: bytes.len() as u64,
        ..Finalize::default()
    };
    (allocated.blocks.pop().unwrap(), finalize)
}

async fn store(site: &Site, right: &[usize]) -> (Block, Finalize) {
    done(&site.cluster.servers(), &["mkdir", "/bucket/set"]);
    store_at(site, PATH, &Row::Replicated.bytes(), right).await
}

fn md5() -> String {
    Md5::digest(Row::Replicated.bytes())
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn with_small_blocks() -> Setup {
    Setup {
        scheduler: "{ block_size: 400000, fsck_interval: 1s, gc_interval: 1s }",
        ..setup()
    }
}

async fn until_disputed(site: &Site) {
    until("the block is disputed", EVENTUALLY, async || {
        let counts = check_files(&site.client, "", 0).await.ok()?.counts;
        (counts.disputed_blocks == 1).then_some(())
    })
    .await;
}

/// Waits until all replicas are right, and checks the file.
async fn assert_mended(site: &Site) {
    until_sealed(&site.client).await;
    let doors = site.doors().await;
    until("all replicas are right", 3 * EVENTUALLY, async || {
        doors.run(&["fsck", "--deep"]).await.ok()
    })
    .await;
    assert!(got(&site.cluster.servers(), PATH) == Row::Replicated.bytes());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_md5_of_the_file_decides_against_a_majority() {
    let Some(_fuse) = MountPoints::new() else { return };
    let _turn = shared_turn();
    let site = Site::start(with_small_blocks(), None).await;
    let (_, finalize) = store(&site, &[1]).await;
    site.client
        .change(Operation::Finalize(Finalize {
            md5: md5(),
            ..finalize
        }))
        .await
        .unwrap();
    assert_mended(&site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_checksum_nobody_reads_until_an_operator_decides() {
    let Some(_fuse) = MountPoints::new() else { return };
    let _turn = shared_turn();
    let site = Site::start(setup(), None).await;
    let (block, finalize) = store(&site, &[1]).await;
    site.client.change(Operation::Finalize(finalize)).await.unwrap();
    eventually("the block is disputed", async || {
        let counts = check_files(&site.client, "", 0).await.unwrap().counts;
        (counts.disputed_blocks, counts.missing) == (1, 1)
    })
    .await;

    let doors = site.doors().await;
    doors.back_up().await.unwrap_err();
    for door in DOORS {
        assert!(
            doors.read(door, "set", Row::Replicated).await.is_err(),
            "{door:?}"
        );
    }
    // A reader that overlooks the dispute must find no replica.
    let located = site.client.locate(PATH).await.unwrap().blocks.pop().unwrap();
    assert!(located.locations.is_empty(), "{located:?}");
    for addr in &block.locations {
        assert!(read_block(addr, block.id).await == Err(Vec::new()), "{addr}");
    }
    let shown = doors.run(&["fsck"]).await.unwrap_err();
    assert!(
        shown.contains("1 block is disputed") && shown.contains(PATH),
        "{shown}"
    );
    let shown = doors.run(&["fsck", "--deep"]).await.unwrap_err();
    assert!(shown.contains("--trust"), "{shown}");

    let shown = doors
        .run(&["fsck", "--deep", "--trust", &block.locations[1], PATH])
        .await
        .unwrap_err();
    assert!(shown.contains("can be read, but"), "{shown}");
    assert_mended(&site).await;
    super::read(&doors, Door::Mount, "set", Row::Replicated, true)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn right_replicas_that_return_replace_the_copies_of_a_wrong_one() {
    let Some(_fuse) = MountPoints::new() else { return };
    let _turn = shared_turn();
    for (crc32c, md5) in [
        (Some(crc32c::crc32c(&Row::Replicated.bytes())), String::new()),
        (None, md5()),
        (None, String::new()),
    ] {
        let has_checksum = crc32c.is_some() || !md5.is_empty();
        let impatient = Setup {
            cluster: "{ heartbeat_timeout: 2s, permanent_down_threshold: 3s }",
            ..with_small_blocks()
        };
        let mut site = Site::start(impatient, None).await;
        let (block, finalize) = store(&site, &[1, 2]).await;
        let right = [1, 2].map(|n| {
            site.links
                .iter()
                .position(|link| link.addr == block.locations[n])
                .unwrap()
        });
        right.into_iter().for_each(|n| site.data.kill(n));
        site.client
            .change(Operation::Finalize(Finalize {
                crc32c,
                md5,
                ..finalize
            }))
            .await
            .unwrap();
        // As after an upgrade, the blocks are older than the leader.
        site.cluster.kill(0);
        site.cluster.start(0);
        until(
            "the repair has copied the wrong replica",
            3 * EVENTUALLY,
            async || {
                let located = site.client.locate(PATH).await.ok()?.blocks.pop()?;
                let now = located.withheld.map_or(located.locations, |it| it.locations);
                (now.iter().filter(|addr| !block.locations.contains(addr)).count() == 2).then_some(())
            },
        )
        .await;
        if has_checksum {
            site.cluster.logged(0, "does not match its checksum").await;
        }

        right.into_iter().for_each(|n| site.start_data_server(n));
        if !has_checksum {
            until_disputed(&site).await;
            let trust = ["fsck", "--deep", "--trust", &block.locations[1], PATH];
            let doors = site.doors().await;
            until("the operator's choice is accepted", EVENTUALLY, async || {
                doors.run(&trust).await.ok()
            })
            .await;
        }
        assert_mended(&site).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_from_a_backup_says_that_a_disputed_block_stays_unreadable() {
    let Some(_fuse) = MountPoints::new() else { return };
    let _turn = shared_turn();
    let mut site = Site::start(setup(), None).await;
    let doors = site.doors().await;
    let (block, finalize) = store(&site, &[1]).await;
    // While the right replica is away, the others agree, so the backup copies one of them.
    let right = site
        .links
        .iter()
        .position(|link| link.addr == block.locations[1])
        .unwrap();
    site.data.kill(right);
    site.client.change(Operation::Finalize(finalize)).await.unwrap();
    doors.back_up().await.unwrap();
    site.start_data_server(right);
    until_disputed(&site).await;
    let shown = doors.run(&["backup", "repair", "./backup"]).await.unwrap_err();
    assert!(shown.contains("disputed"), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_surplus_replica_is_kept_while_no_recorded_replica_answers() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup {
        cluster: "{ default_replication: 1 }",
        ..setup()
    })
    .await;
    let client = cluster.any_client().await;
    let mut data = DataServers::new(cluster.servers(), 3);
    // The first DataServer sends heartbeats, but nobody listens at the address that it advertises.
    data.start_with(0, &["--advertise", &data.addr(2)]);
    data.alive(&client, 1).await;
    let allocated = client.allocate("/f", 100_000).await.unwrap();
    let block = allocated.blocks[0].id;
    data.start(1);
    data.alive(&client, 2).await;
    for n in [0, 1] {
        let server = peer(&data.addr(n));
        let bytes = content(1, 100_000);
        let written = write(&server, metadata(block, &[]), &bytes).await;
        assert!(written.unwrap().success);
    }
    let finalize = Finalize {
        target: Some("/f".into()),
        inode: allocated.inode,
        first_block: block,
        size: 100_000,
        ..Finalize::default()
    };
    client.change(Operation::Finalize(finalize)).await.unwrap();
    until("the deletion is refused", 3 * EVENTUALLY, async || {
        data.log(1).contains("is kept").then_some(())
    })
    .await;
    assert!(data.blocks(1).contains_key(&block));
}
