//! Which DataServers get new blocks, tested with real processes: not a dead one, not a second one with the same id,
//! and not one with blocks of another cluster. `heartbeat_timeout` is longer than the tests, so no DataServer is
//! excluded because of missing heartbeats. The election timeout is long, too: a new leader would have to learn anew which
//! DataServers have left.
use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use etcd_client::GetOptions;
use minfs_dataserver::testing::WITH_FILE;
use minfs_proto::dfs::DataServerMsg;

use crate::support::blocks::{DataServers, content, impatient};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::etcd::Etcd;
use crate::support::minfs::{done, ended, got, minfs, put};
use crate::support::requests;
use crate::support::wait::{eventually, until};

fn patient() -> Setup {
    Setup {
        election_timeout: "20s",
        cluster: "{ heartbeat_timeout: 1h, permanent_down_threshold: 2h }",
        ..impatient()
    }
}

/// Allocates one file after the other.
struct Stream<'c> {
    cluster: &'c Cluster,
    at: usize,
    files: u32,
}

impl Stream<'_> {
    /// The addresses of the DataServers that get the next `count` files.
    async fn named(&mut self, count: u32) -> BTreeSet<String> {
        let mut named = BTreeSet::new();
        let mut node = self.cluster.raw(self.at);
        for _ in 0..count {
            self.files += 1;
            let request = requests::locations(&format!("/f{}", self.files), 1);
            let answer = node.get_block_locations(request).await.unwrap();
            let blocks = answer.into_inner().block_locations;
            named.extend(blocks.into_iter().flat_map(|block| block.locations));
        }
        named
    }

    /// Waits until four allocations in a row name exactly these DataServers. Then checks 60 more allocations.
    async fn settles_on(&mut self, what: &str, expected: &BTreeSet<String>) {
        let begun = Instant::now();
        eventually(what, async || self.named(4).await == *expected).await;
        println!("{what}: after {:?}", begun.elapsed());
        assert_eq!(self.named(60).await, *expected, "{what}");
    }
}

fn host_port(server: &DataServerMsg) -> String {
    format!("{}:{}", server.host, server.port)
}

fn addresses(data: &DataServers, which: &[usize]) -> BTreeSet<String> {
    which.iter().map(|n| data.addr(*n)).collect()
}

#[tokio::test]
async fn a_killed_data_server_soon_gets_no_more_blocks() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(patient()).await;
    let follower = cluster.others(leader)[0];
    let client = cluster.any_client().await;
    // The DataServers send their heartbeats to the leader, or to a follower that forwards them.
    let mut data = DataServers::new(String::new(), 4);
    for beats_at in [leader, follower] {
        data.report_to(cluster.node(beats_at).grpc_addr.clone());
        for n in 0..4 {
            data.start(n);
        }
        data.alive(&client, 4).await;
        let mut stream = Stream {
            cluster: &cluster,
            at: leader,
            files: beats_at as u32 * 1_000_000,
        };
        let all = addresses(&data, &[0, 1, 2, 3]);
        let rest = addresses(&data, &[0, 1, 3]);
        stream.settles_on("all get blocks", &all).await;
        data.kill(2);
        stream.settles_on("the killed one gets none", &rest).await;
        data.start(2);
        stream.settles_on("it is back", &all).await;
        data.terminate(2).await;
        assert_eq!(
            stream.named(60).await,
            rest,
            "a DataServer that stopped cleanly gets no blocks"
        );
        data.start(2);
        stream.settles_on("it is back again", &all).await;
        for n in 0..4 {
            data.terminate(n).await;
        }
    }
}

#[tokio::test]
async fn data_servers_without_an_etcd_key_get_no_blocks_unless_all_keys_are_gone() {
    let _turn = shared_turn();
    let Some(etcd) = Etcd::start().await else { return };
    let (cluster, leader) = Cluster::led(Setup {
        etcd: vec![etcd.endpoint()],
        ..patient()
    })
    .await;
    let mut data = DataServers::new(cluster.servers(), 4);
    for n in 0..4 {
        // After the first heartbeat there is no second one, which would register the DataServer again.
        data.start_with(n, &["--id", &format!("ds-{n}"), "--heartbeat-interval", "1h"]);
    }
    data.alive(&cluster.any_client().await, 4).await;
    let mut stream = Stream {
        cluster: &cluster,
        at: leader,
        files: 0,
    };
    let all = addresses(&data, &[0, 1, 2, 3]);
    stream
        .settles_on("without a key in etcd all get blocks", &all)
        .await;

    // The keys are written as Go DataServers write them. When these keys are gone, no process writes them again.
    let mut keys = etcd.client().await;
    let key = |n: usize| format!("/dfs/dataServers/ds-{n}");
    for n in 0..4 {
        keys.put(key(n), data.addr(n), None).await.unwrap();
    }
    keys.delete(key(1), None).await.unwrap();
    stream
        .settles_on("the one without a key gets none", &addresses(&data, &[0, 2, 3]))
        .await;
    for n in [0, 2, 3] {
        keys.delete(key(n), None).await.unwrap();
    }
    let left = keys.get("/dfs/dataServers/", Some(GetOptions::new().with_prefix()));
    assert_eq!(left.await.unwrap().count(), 0);
    stream
        .settles_on("without any key in etcd all get blocks again", &all)
        .await;
}

#[tokio::test]
async fn each_data_directory_has_its_own_id_and_a_copy_is_refused() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(patient()).await;
    let client = cluster.any_client().await;
    let servers = cluster.servers();
    let mut data = DataServers::new(servers.clone(), 4);
    for n in 0..3 {
        data.start_with(n, &["--heartbeat-interval", "1s"]);
    }
    data.alive(&client, 3).await;

    // A copy that has not seen its own registration counts as outdated, and would wait for the heartbeat timeout.
    let leader = cluster.leader().await;
    let registered = cluster.answers(leader).await.applied_index;
    until(
        "the directory has seen its registration",
        EVENTUALLY,
        async || {
            let served = fs::read_to_string(data.data_dir(0).join("served")).ok()?;
            (served.split(' ').nth(2)?.parse().ok() >= registered).then_some(())
        },
    )
    .await;

    fs::create_dir(data.data_dir(3)).unwrap();
    for entry in fs::read_dir(data.data_dir(0)).unwrap() {
        let from = entry.unwrap().path();
        if from.is_file() {
            fs::copy(&from, data.data_dir(3).join(from.file_name().unwrap())).unwrap();
        }
    }
    data.start_with(3, &["--heartbeat-interval", "1s"]);
    let there = data.addr(0);
    let copy = data.addr(3);
    let conflict = format!("at {there} and at {copy}");
    eventually("the copy logs the conflict", async || {
        data.log(3).contains(&conflict)
    })
    .await;
    eventually("the leader shows the conflict", async || {
        let shown = done(&servers, &["cluster"]);
        shown.contains("CONFLICT") && shown.contains(&conflict)
    })
    .await;
    assert!(cluster.log(leader).contains(&conflict));
    let known = client.cluster_info().await.unwrap().data_server;
    let known: BTreeSet<_> = known.iter().map(host_port).collect();
    assert_eq!(
        known,
        addresses(&data, &[0, 1, 2]),
        "the copy must not replace the original"
    );

    // The old DataServer has stopped. Without its mark, the one with the same id counts as moved.
    data.kill(0);
    data.kill(3);
    fs::remove_file(data.data_dir(3).join("copy")).unwrap();
    data.start_with(3, &["--heartbeat-interval", "1s"]);
    until("the moved one is registered", EVENTUALLY, async || {
        let known = client.cluster_info().await.ok()?.data_server;
        known.iter().any(|server| host_port(server) == copy).then_some(())
    })
    .await;
}

#[tokio::test]
async fn blocks_of_another_cluster_are_never_deleted_and_never_used() {
    let _turn = shared_turn();
    let old = Cluster::formed(patient()).await;
    let mut data = DataServers::started(&old, 3).await;
    let local = tempfile::tempdir().unwrap();
    let file = |seed: u64| {
        // Each block has a file of its own, which is compared later.
        let path = local.path().join(seed.to_string());
        let bytes = content(seed, WITH_FILE);
        fs::write(&path, &bytes).unwrap();
        (path, bytes)
    };
    for n in 1..=5 {
        put(&old.servers(), &file(n).0, &format!("/{n}"));
    }
    let held = |data: &DataServers| -> Vec<_> {
        let blocks = (0..3)
            .flat_map(|n| data.blocks(n))
            .filter(|(block, _)| *block <= 5);
        blocks
            .map(|(block, path)| (block, fs::read(path).unwrap()))
            .collect()
    };
    eventually("three replicas of five blocks", async || held(&data).len() == 15).await;
    let before = held(&data);
    for n in 0..3 {
        data.terminate(n).await;
    }
    drop(old);

    // All MetaServers have lost their data.
    let new = Cluster::formed(patient()).await;
    let servers = new.servers();
    let client = new.any_client().await;
    data.report_to(servers.clone());
    data.start(0);
    eventually(
        "the DataServer logs that it belongs to another cluster",
        async || {
            let log = data.log(0);
            log.contains("these MetaServers to cluster")
        },
    )
    .await;
    data.terminate(0).await;
    for n in 0..3 {
        // The DataServer behaves like a Go DataServer, which does not know cluster ids.
        fs::remove_file(data.data_dir(n).join("cluster")).unwrap();
        data.start(n);
    }
    data.alive(&client, 3).await;
    let (path, bytes) = file(9);
    let refused = minfs(&servers, &["put", path.to_str().unwrap(), "/9"])
        .spawn()
        .unwrap();
    let refused = ended(refused, "put");
    let why = String::from_utf8(refused.stderr).unwrap();
    assert!(why.contains("healthy DataServers, have 0"), "{why}");
    for command in ["cluster", "fsck"] {
        let shown = done(&servers, &[command]);
        assert!(shown.contains("`minfs cluster --admit ds-0`"), "{shown}");
    }

    done(&servers, &["cluster", "--admit", "ds-0,ds-1,ds-2"]);
    put(&servers, &path, "/9");
    assert!(got(&servers, "/9") == bytes);
    let block = client.locate("/9").await.unwrap().blocks[0].id;
    assert!(block > 5, "block {block} has the number of an old block");
    done(&servers, &["rm", "/9"]);
    eventually("its replicas are deleted", async || {
        (0..3).all(|n| !data.blocks(n).contains_key(&block))
    })
    .await;
    assert!(held(&data) == before, "the old blocks were changed");
}
