//! `minfs fsck` says only what is true: about replicas that moved since a backup, snapshots, and content.

use std::fs;

use minfs_client::proto::dfs::FileType;
use minfs_dataserver::testing::{declared, peer, read, write};
use serde_json::Value;

use super::restored::restore;
use crate::integrity::until_sealed;
use crate::support::blocks::{DataServers, content, delete_request, impatient};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, ended, got, minfs, put};
use crate::support::requests;
use crate::support::wait::{eventually, until};

/// More than the MetaServers take inline.
const SIZE: usize = 100_000;

/// One MetaServer that gives no DataServer up while a test runs.
fn patient_cluster() -> Cluster {
    let mut cluster = Cluster::new(Setup {
        cluster: "{ heartbeat_timeout: 5m, permanent_down_threshold: 10m, default_replication: 2 }",
        scheduler: "{ fsck_interval: 5m, gc_interval: 5m }",
        ..Setup::with_nodes(1)
    });
    cluster.bootstrap(0);
    cluster
}

/// Puts a file of one block. Returns the block.
async fn put_file(cluster: &Cluster, path: &str, seed: u64) -> u64 {
    let local = cluster.dir().join("local");
    fs::write(&local, content(seed, SIZE)).unwrap();
    put(&cluster.servers(), &local, path);
    cluster.any_client().await.locate(path).await.unwrap().blocks[0].id
}

/// Like [`put_file`], by the calls of the Java SDK. `seed_at` gives the content for the address of each replica.
async fn put_without_checksum(cluster: &Cluster, path: &str, seed_at: impl Fn(&str) -> u64) -> u64 {
    cluster.create(path, FileType::File).await;
    let request = requests::locations(path, SIZE as i64);
    let allocated = cluster
        .raw(0)
        .get_block_locations(request)
        .await
        .unwrap()
        .into_inner();
    let block = &allocated.block_locations[0];
    for addr in &block.locations {
        write_replica(addr, block.block_id, content(seed_at(addr), SIZE)).await;
    }
    let request = requests::finalize(path, allocated.inode, SIZE as i64, "");
    cluster.raw(0).finalize_write(request).await.unwrap();
    block.block_id
}

/// The exit code and the output.
fn fsck(cluster: &Cluster, arguments: &[&str]) -> (i32, String) {
    let mut fsck = minfs(&cluster.servers(), &[&["fsck"], arguments].concat());
    let output = ended(fsck.spawn().unwrap(), "fsck");
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

async fn delete_replica(addr: &str, block_id: u64) {
    let request = delete_request(block_id);
    peer(addr).delete_block(request).await.unwrap();
}

/// Replaces a replica with one that is sound for its DataServer.
async fn write_replica(addr: &str, block_id: u64, bytes: Vec<u8>) {
    // Repair may bring the right one back in between.
    until("the replica is replaced", EVENTUALLY, async || {
        delete_replica(addr, block_id).await;
        write(&peer(addr), declared(block_id, &[], &bytes), &bytes)
            .await
            .ok()
    })
    .await;
}

#[tokio::test]
async fn fsck_names_the_files_of_snapshots_and_deep_finds_one_wrong_replica() {
    let _turn = shared_turn();
    let cluster = patient_cluster();
    let servers = cluster.servers();
    let mut data = DataServers::started(&cluster, 2).await;
    done(&servers, &["mkdir", "-p", "/dir/sub"]);
    let in_deleted_directory = put_file(&cluster, "/dir/sub/a", 1).await;
    let replaced = put_file(&cluster, "/b", 2).await;
    done(&servers, &["snapshot", "create", "monday"]);
    put_file(&cluster, "/dir/newer", 3).await;
    done(&servers, &["rm", "-r", "/dir"]);
    let present = put_file(&cluster, "/b", 4).await;
    let (exit, said) = fsck(&cluster, &["--deep", "--json"]);
    let said: Value = serde_json::from_str(&said).unwrap();
    let counts = [
        &said["kept"]["files"],
        &said["deep"]["files"],
        &said["deep"]["changed"],
    ];
    assert_eq!(
        (exit, counts.map(|count| count.as_u64().unwrap())),
        (0, [2, 3, 0]),
        "{said}"
    );

    write_replica(&data.addr(0), present, content(9, SIZE)).await;
    for n in 0..2 {
        write_replica(&data.addr(n), replaced, content(9, SIZE)).await;
        delete_replica(&data.addr(n), in_deleted_directory).await;
    }
    let (exit, said) = fsck(&cluster, &["--deep"]);
    assert_eq!(exit, 10, "{said}");
    for line in [
        "DATA DAMAGED: 1 file",
        "AT RISK: 2 files are damaged or cannot be read.",
        "/b (in snapshot monday): damaged: ",
        "/dir/sub/a (in snapshot monday): block",
    ] {
        assert!(said.contains(line), "{line}: {said}");
    }
    assert!(!fsck(&cluster, &["--deep", "/b"]).1.contains("/dir"));

    (0..2).for_each(|n| data.kill(n));
    let said = until("no file can be read", EVENTUALLY, async || {
        let (exit, said) = fsck(&cluster, &[]);
        (exit == 1).then_some(said)
    });
    let said = said.await;
    assert!(
        said.starts_with("DATA MISSING") && said.contains("/dir/sub/a (in snapshot monday): missing"),
        "{said}"
    );
}

#[tokio::test]
async fn deep_fails_for_a_missing_replica_of_a_file_that_was_written_just_now() {
    let _turn = shared_turn();
    let cluster = patient_cluster();
    let data = DataServers::started(&cluster, 2).await;
    let block = put_file(&cluster, "/new", 1).await;
    // Repair may bring the replica back before the check reads it.
    let found = until("the check misses the replica", EVENTUALLY, async || {
        delete_replica(&data.addr(0), block).await;
        Some(fsck(&cluster, &["--deep"])).filter(|(_, said)| said.contains("1 replicas are missing"))
    });
    let (exit, said) = found.await;
    assert_eq!(exit, 1, "{said}");
}

#[tokio::test]
async fn a_snapshot_is_checked_and_replicated_after_its_deleted_directory_has_expired() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup {
        nodes: 1,
        cluster: "{ default_replication: 1 }",
        ..impatient()
    });
    cluster.bootstrap(0);
    let servers = cluster.servers();
    let data = DataServers::started(&cluster, 2).await;
    done(&servers, &["mkdir", "-p", "/dir/sub"]);
    let block = put_file(&cluster, "/dir/sub/a", 1).await;
    done(&servers, &["snapshot", "create", "monday"]);
    done(&servers, &["rm", "-r", "/dir"]);
    let holder = data.addr(usize::from(replica(&data.addr(0), block).await.is_none()));
    write_replica(&holder, block, content(9, SIZE)).await;
    eventually("the damaged file is found in the expired directory", async || {
        let said = fsck(&cluster, &["--deep"]).1;
        said.contains("/(deleted directory ") && said.contains("/a (in snapshot monday): damaged")
    })
    .await;

    write_replica(&holder, block, content(1, SIZE)).await;
    done(&servers, &["replicas", "--set", "2", "/"]);
    for n in 0..2 {
        until("both DataServers have the block", EVENTUALLY, async || {
            replica(&data.addr(n), block).await
        })
        .await;
    }
}

/// The content of a replica, if its DataServer has one.
async fn replica(addr: &str, block_id: u64) -> Option<Vec<u8>> {
    read(&peer(addr), block_id).await.ok()
}

#[tokio::test]
async fn deep_has_a_replica_replaced_that_a_checksum_or_the_operator_shows_wrong() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup {
        scheduler: "{ fsck_interval: 1s }",
        ..Setup::with_nodes(1)
    });
    cluster.bootstrap(0);
    let servers = cluster.servers();
    let mut data = DataServers::started(&cluster, 3).await;
    let client = cluster.any_client().await;
    // The checksum overrules a majority.
    let summed = put_file(&cluster, "/summed", 1).await;
    let unsummed = put_without_checksum(&cluster, "/unsummed", |_| 2).await;
    // The present file has no checksum of its own, and the majority of this block is wrong.
    let shared = cluster.dir().join("shared");
    fs::write(&shared, content(3, 4 << 20)).unwrap();
    put(&servers, &shared, "/shared");
    done(&servers, &["cp", "minfs:/shared", "minfs:/longer"]);
    done(&servers, &["append", shared.to_str().unwrap(), "/longer"]);
    done(&servers, &["rm", "/shared"]);
    let shared = client.locate("/longer").await.unwrap().blocks[0].id;
    data.healthy(&client, EVENTUALLY).await;
    until_sealed(&client).await;
    for n in 0..2 {
        write_replica(&data.addr(n), shared, content(9, 4 << 20)).await;
    }
    for (n, block) in [(0, summed), (1, summed), (2, unsummed)] {
        write_replica(&data.addr(n), block, content(9, SIZE)).await;
    }
    let (exit, said) = fsck(&cluster, &["--deep"]);
    assert!(exit != 10 && !said.contains("DAMAGED"), "{said}");
    assert!(said.contains("/longer: can be read, but block"), "{said}");
    assert!(got(&servers, "/longer") == content(3, 4 << 20).repeat(2));
    for (n, (block, seed)) in (0..3).flat_map(|n| [(n, (summed, 1)), (n, (unsummed, 2))]) {
        let repaired = until("the replica is back", EVENTUALLY, async || {
            replica(&data.addr(n), block).await
        });
        assert!(
            repaired.await == content(seed, SIZE),
            "block {block} on DataServer {n}"
        );
    }

    // No checksum says which replica is right, so none is deleted. A majority can be wrong.
    let seed_at = |addr: &str| if addr == data.addr(2) { 2 } else { 9 };
    let disputed = put_without_checksum(&cluster, "/disputed", seed_at).await;
    let (exit, said) = fsck(&cluster, &["--deep"]);
    assert!(
        exit == 10 && said.contains("/disputed: damaged: the replicas of block") && said.contains("--trust"),
        "{said}"
    );
    // The DataServers refuse to serve the block as soon as the leader has marked it as disputed.
    assert_eq!(data.replicas()[&disputed], [0, 1, 2]);
    let (exit, said) = fsck(&cluster, &["--deep", "--trust", "ds-2", "/disputed"]);
    assert_ne!(exit, 10, "{said}");
    for n in 0..3 {
        until("the replica is right", EVENTUALLY, async || {
            replica(&data.addr(n), disputed)
                .await
                .filter(|bytes| *bytes == content(2, SIZE))
        })
        .await;
    }
    assert!(got(&servers, "/summed") == content(1, SIZE));
}

#[tokio::test]
async fn after_a_restore_moved_blocks_are_read_and_newer_ones_held_back_without_a_wait_for_lost_data_servers()
{
    let _turn = shared_turn();
    let mut cluster = patient_cluster();
    let servers = cluster.servers();
    let client = cluster.any_client().await;
    let mut data = DataServers::new(servers.clone(), 3);
    (0..2).for_each(|n| data.start(n));
    data.alive(&client, 2).await;
    let moved = put_file(&cluster, "/moved", 1).await;
    let place = cluster.dir().join("backups");
    fs::create_dir(&place).unwrap();
    done(
        &servers,
        &["backup", "create", "--metadata-only", place.to_str().unwrap()],
    );
    let newer = put_file(&cluster, "/newer", 2).await;
    data.start(2);
    data.alive(&client, 3).await;
    cluster.kill(0);
    write_replica(&data.addr(2), moved, content(1, SIZE)).await;
    write_replica(&data.addr(2), newer, content(2, SIZE)).await;
    (0..2).for_each(|n| data.kill(n));

    cluster.wipe(0);
    assert!(
        restore(&cluster, &cluster.node(0).name, cluster.data_dir(0), &place)
            .status
            .success()
    );
    cluster.start(0);
    until("the record and the count are right", EVENTUALLY, async || {
        let located = client.locate("/moved").await.ok()?;
        let held_back = client
            .upkeep()
            .await
            .ok()?
            .data_servers
            .iter()
            .map(|server| server.held_back)
            .sum::<u64>();
        (located.blocks[0].locations.contains(&data.addr(2)) && held_back == 1).then_some(())
    })
    .await;
    assert!(got(&servers, "/moved") == content(1, SIZE));
}
