//! MetaServers are added, removed, replaced and moved while clients write and nodes are killed. No request fails and
//! nothing is lost. What would harm is refused, and the message names what is in the way.

use std::fs;

use minfs_proto::admin::Role;
use minfs_proto::dfs::FileType;

use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, ended, minfs, node, put, refused, succeeds};
use crate::support::wait::{eventually, until};
use crate::support::writers::Writers;

/// Waits until a removed node has stopped by itself.
async fn stops(cluster: &mut Cluster, n: usize) {
    eventually("the removed node has stopped", async || {
        let ended = cluster.ended(n);
        ended.is_some_and(|status| status.success()) || !cluster.running().contains(&n)
    })
    .await;
    assert!(
        cluster.log(n).contains("was removed from the cluster"),
        "{}",
        cluster.log(n)
    );
}

#[tokio::test]
#[ignore = "takes a quarter of a minute"]
async fn three_nodes_become_five_and_then_three_others() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let writers = Writers::start(&cluster, 3).await;
    writers.go_on(30).await;
    for _ in 0..2 {
        let new = cluster.start_new().await;
        let address = cluster.node(new).grpc_addr.clone();
        let said = succeeds(&cluster, &["add", &address]).await;
        assert_eq!(said, format!("{} votes\n", cluster.node(new).name));
    }
    cluster.votes(&[0, 1, 2, 3, 4]).await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    writers.go_on(30).await;
    cluster.start_again(leader);
    cluster.complete().await;

    // The leader is one of those that leave.
    let leader = cluster.leader().await;
    let other = cluster.others(leader)[0];
    for n in [leader, other] {
        let name = cluster.node(n).name.clone();
        succeeds(&cluster, &["remove", &name]).await;
        stops(&mut cluster, n).await;
        writers.go_on(30).await;
    }
    let left = cluster.running();
    cluster.votes(&left).await;
    // They are a majority of three, and not of five.
    cluster.kill(left[0]);
    writers.go_on(30).await;
    cluster.start_again(left[0]);
    cluster.level().await;
    let files = writers.lost_nothing(&cluster, &left).await;
    println!("3 → 5 → 3 nodes: {files} files written, no request failed");

    // A removed node that starts again finds out and stops.
    cluster.start_again(other);
    stops(&mut cluster, other).await;
}

#[tokio::test]
#[ignore = "takes a quarter of a minute"]
async fn every_node_is_replaced_by_one_with_another_name() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let writers = Writers::start(&cluster, 3).await;
    for old in 0..3 {
        let new = cluster.start_new().await;
        let address = cluster.node(new).grpc_addr.clone();
        let name = cluster.node(old).name.clone();
        succeeds(&cluster, &["replace", "--no-wait", &name, &address]).await;
        // A later leader carries it out.
        let leader = cluster.leader_of(&cluster.running()).await;
        cluster.kill(leader);
        writers.go_on(20).await;
        cluster.start_again(leader);
        stops(&mut cluster, old).await;
        let members: Vec<_> = (old + 1..=new).collect();
        cluster.votes(&members).await;
    }
    let files = writers.lost_nothing(&cluster, &[3, 4, 5]).await;
    println!("3 replaced nodes: {files} files written, no request failed");
}

#[tokio::test]
async fn every_node_moves_and_only_its_own_configuration_says_so() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let writers = Writers::start(&cluster, 3).await;
    for moved in cluster.all() {
        cluster.kill(moved);
        writers.go_on(20).await;
        // Another port, and for one node another host.
        cluster.move_node(moved, ["127.0.0.1", "127.0.0.3", "127.0.0.1"][moved]);
        let config = format!("moved-{moved}.yaml");
        cluster.write_config(&config, &[moved]);
        cluster.start_with(moved, &config, &[]);
        cluster.all_know(moved).await;
        cluster.complete().await;
        writers.learn(&cluster.node(moved).grpc_addr).await;
        writers.go_on(20).await;
    }
    let files = writers.lost_nothing(&cluster, &[0, 1, 2]).await;
    println!("3 moved nodes: {files} files written, no request failed");
}

#[tokio::test]
async fn a_data_server_is_safe_to_stop_while_others_have_its_blocks() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::default()).await;
    let mut data = DataServers::started(&cluster, 4).await;
    let dir = tempfile::tempdir().unwrap();
    let local = dir.path().join("file");
    fs::write(&local, content(1, 5 << 20)).unwrap();
    put(&cluster.servers(), &local, "/file");
    let holders = data.replicas().into_values().next().unwrap();
    let client = cluster.any_client().await;
    data.healthy(&client, EVENTUALLY).await;
    let last = data.addr(holders[0]);
    let safe = async |expected: i32, why: &str| {
        eventually(why, async || {
            let output = node(&cluster, &["safe-to-stop", &last]).await;
            let said = String::from_utf8(output.stdout).unwrap();
            output.status.code() == Some(expected) && said.contains(why)
        })
        .await;
    };
    safe(0, "can be stopped").await;
    data.kill(holders[1]);
    safe(1, "blocks would have a single replica left").await;
    data.kill(holders[2]);
    safe(1, "blocks could not be read").await;
    safe(1, "writes need 2 DataServers").await;
}

#[tokio::test]
async fn with_two_replicas_a_stop_is_refused_only_while_it_would_harm() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup {
        cluster: "{ default_replication: 2, min_write_replicas: 2, heartbeat_timeout: 2s }",
        ..Setup::with_nodes(1)
    })
    .await;
    let mut data = DataServers::new(cluster.servers(), 3);
    (0..2).for_each(|n| data.start(n));
    let client = cluster.any_client().await;
    data.alive(&client, 2).await;
    let local = cluster.dir().join("file");
    fs::write(&local, content(1, 100_000)).unwrap();
    put(&cluster.servers(), &local, "/file");
    let first = data.addr(0);
    let says = async |options: &[&str], exit: i32, readable: bool, (list, text): (&str, &str)| {
        until(text, EVENTUALLY, async || {
            let output = node(&cluster, &[&["safe-to-stop", "--json", &first], options].concat()).await;
            let said: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
            let is_right = output.status.code() == Some(exit) && said["readable"] == readable;
            (is_right && said[list].to_string().contains(text)).then_some(())
        })
        .await;
    };
    says(&[], 1, true, ("problems", "writes need 2 DataServers")).await;
    says(
        &["--allow-degraded"],
        0,
        true,
        ("warnings", "writes need 2 DataServers"),
    )
    .await;
    data.start(2);
    says(&[], 0, true, ("warnings", "have no spare replica")).await;
    (1..3).for_each(|n| data.kill(n));
    says(&["--allow-degraded"], 1, false, ("problems", "could not be read")).await;
}

#[tokio::test]
async fn what_would_harm_is_refused() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let names: Vec<_> = cluster.nodes().map(|node| node.name.clone()).collect();
    succeeds(&cluster, &["safe-to-stop", &names[0]]).await;
    refused(&cluster, &["remove", "meta-1"], 3, "no MetaServer meta-1").await;
    refused(&cluster, &["safe-to-stop", "meta-1"], 3, "no DataServer meta-1").await;

    // A node with data of another cluster.
    let other = cluster.start_new().await;
    let address = cluster.node(other).grpc_addr.clone();
    cluster.terminate(other).await;
    refused(&cluster, &["add", &address], 6, "start it first").await;
    let config = format!("{}.yaml", cluster.node(other).name);
    cluster.start_with(other, &config, &["--bootstrap"]);
    cluster
        .until_status(other, "leads itself", |status| status.role() == Role::Leader)
        .await;
    let servers: Vec<_> = (0..3).map(|n| cluster.node(n).grpc_addr.as_str()).collect();
    let output = ended(
        minfs(&servers.join(","), &["node", "add", &address])
            .spawn()
            .unwrap(),
        "add",
    );
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("belongs to cluster"),
        "{output:?}"
    );
    cluster.terminate(other).await;

    // One node is down: the others are needed.
    let leader = cluster.leader_of(&[0, 1, 2]).await;
    let [down, up] = [0, 1, 2].into_iter().filter(|n| *n != leader).collect::<Vec<_>>()[..] else {
        unreachable!()
    };
    cluster.kill(down);
    refused(&cluster, &["remove", &names[up]], 5, &names[down]).await;
    refused(&cluster, &["safe-to-stop", &names[up]], 1, "no majority").await;
    succeeds(&cluster, &["remove", &names[down]]).await;
    let list = succeeds(&cluster, &["list"]).await;
    assert!(
        !list.contains(&names[down]) && list.contains(&names[up]),
        "{list}"
    );
}

#[tokio::test]
async fn all_nodes_move_at_the_same_time() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let client = cluster.any_client().await;
    client.create("/before", FileType::File).await.unwrap();
    for n in cluster.all() {
        cluster.terminate(n).await;
        cluster.move_node(n, "127.0.0.4");
    }
    cluster.write_config("config.yaml", &cluster.all());
    cluster.start_each(cluster.all());
    cluster.level().await;
    let client = cluster.any_client().await;
    client.create("/after", FileType::File).await.unwrap();
}

#[tokio::test]
async fn an_added_node_that_lost_its_disk_forms_no_cluster() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::with_nodes(2)).await;
    let new = cluster.start_new().await;
    succeeds(&cluster, &["add", &cluster.node(new).grpc_addr]).await;
    let ours = cluster.answers(new).await.cluster_id;
    // Its configuration lists only itself, and has the default wait.
    let config = format!("{}.yaml", cluster.node(new).name);
    let text = fs::read_to_string(cluster.dir().join(&config)).unwrap();
    fs::write(
        cluster.dir().join(&config),
        text.replace("  bootstrap_wait: 0s\n", ""),
    )
    .unwrap();

    // The only other node that runs has no majority, so it cannot refill this one.
    let leader = cluster.leader_of(&[0, 1, new]).await;
    let off = if leader == 1 { 1 } else { 0 };
    cluster.kill(off);
    cluster.kill(new);
    cluster.wipe(new);
    cluster.start_with(new, &config, &["--bootstrap"]);
    cluster
        .logged(new, &format!("it is a member of cluster {ours}"))
        .await;

    // With the option of the unit file it also waits while nobody can call it.
    cluster.kill(1 - off);
    cluster.kill(new);
    cluster.wipe(new);
    let unit = include_str!("../../../ops/metaserver.service");
    let start = unit.lines().find(|line| line.starts_with("ExecStart=")).unwrap();
    let options: Vec<_> = start
        .split(' ')
        .filter(|word| word.starts_with("--bootstrap"))
        .collect();
    cluster.start_with(new, &config, &options);
    cluster.logged(new, "or start one of them with --bootstrap").await;

    cluster.start(0);
    cluster.start(1);
    cluster.complete().await;
    assert_eq!(cluster.answers(new).await.cluster_id, ours);
}

#[tokio::test]
async fn a_replacement_ends_when_the_asked_leader_leaves() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let name = cluster.node(0).name.clone();
    let asked = cluster.node(0).grpc_addr.clone();
    refused(&cluster, &["replace", &name, &asked], 5, "its own place").await;
    let new = cluster.start_new().await;
    let said = done(&asked, &["node", "replace", &name, &cluster.node(new).grpc_addr]);
    assert!(said.contains("votes in the place of"), "{said}");
    let address = &cluster.node(new).grpc_addr;
    let repeated = done(address, &["node", "replace", &name, address]);
    assert!(repeated.contains("votes already"), "{repeated}");
}

#[tokio::test]
async fn the_servers_of_a_host_or_zone_are_judged_together() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::default());
    for (n, host) in ["127.0.0.11", "127.0.0.12", "127.0.0.13"].into_iter().enumerate() {
        cluster.move_node(n, host);
    }
    cluster.write_config("config.yaml", &cluster.all());
    for n in cluster.all() {
        cluster.start_with(n, "config.yaml", &["--bootstrap-with-peers"]);
    }
    cluster.complete().await;
    let mut data = DataServers::new(cluster.servers(), 4);
    for (n, (host, zone)) in [(11, "a"), (11, "a"), (12, "a"), (13, "b")]
        .into_iter()
        .enumerate()
    {
        let addr = data.addr(n);
        let addr = format!("127.0.0.{host}:{}", addr.rsplit_once(':').unwrap().1);
        data.start_with(
            n,
            &[
                "--id",
                &format!("d{n}"),
                "--advertise",
                &addr,
                "--zone",
                zone,
                "--heartbeat-interval",
                "1s",
            ],
        );
    }
    let client = cluster.any_client().await;
    data.alive(&client, 4).await;
    until("the zones are recorded", EVENTUALLY, async || {
        let servers = client.upkeep().await.ok()?.data_servers;
        servers.iter().all(|server| !server.zone.is_empty()).then_some(())
    })
    .await;
    let local = cluster.dir().join("file");
    fs::write(&local, content(1, 300_000)).unwrap();
    put(&cluster.servers(), &local, "/file");
    let names: Vec<_> = cluster.nodes().map(|node| node.name.clone()).collect();
    until("all replicas are reported", EVENTUALLY, async || {
        let servers = client.upkeep().await.ok()?.data_servers;
        (servers.iter().map(|server| server.blocks).sum::<u64>() == 3).then_some(())
    })
    .await;

    // Each host has one replica of the block.
    let said = succeeds(&cluster, &["safe-to-stop", "--host", "127.0.0.11"]).await;
    assert_eq!(
        said,
        format!("127.0.0.11 ({}, d0, d1) can be stopped\n", names[0])
    );
    succeeds(&cluster, &["safe-to-stop", "--host", "127.0.0.12"]).await;
    for why in ["no majority", "writes need 2"] {
        refused(&cluster, &["safe-to-stop", "--zone", "a"], 1, why).await;
    }
    eventually("the replicas are reported", async || {
        let output = node(&cluster, &["safe-to-stop", "--zone", "a", "b"]).await;
        String::from_utf8(output.stdout)
            .unwrap()
            .contains("1 blocks could not be read")
    })
    .await;
    for (first, second, code, why) in [
        (&*names[0], &*names[1], 1, "no majority"),
        ("--zone", "c", 3, "no DataServer is in the zone"),
        ("--host", "127.0.0.14", 3, "no server is on the host"),
        ("d0", "d9", 3, "no DataServer d9"),
    ] {
        refused(&cluster, &["safe-to-stop", first, second], code, why).await;
    }

    let in_maintenance = async || {
        let servers = client.upkeep().await.unwrap().data_servers;
        servers.iter().filter(|server| server.maintenance_ms > 0).count()
    };
    refused(&cluster, &["maintenance", "--for", "1h", "d0", "d9"], 3, "d9").await;
    assert_eq!(in_maintenance().await, 0);
    let output = node(&cluster, &["maintenance", "--for", "1h", "--zone", "a"]).await;
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("no majority"),
        "{output:?}"
    );
    assert_eq!(in_maintenance().await, 3);
    succeeds(&cluster, &["maintenance", "--end", "--host", "127.0.0.11"]).await;
    assert_eq!(in_maintenance().await, 1);
}

#[tokio::test]
async fn one_wrong_clock_does_not_move_the_time_of_the_cluster() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    cluster.kill(0);
    for (name, value) in [
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME", "+365d"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ] {
        cluster.environment(0, name, value.as_ref());
    }
    cluster.start(0);
    cluster
        .logged(0, "differs from those of the other MetaServers")
        .await;
    if let leader @ (1 | 2) = cluster.complete().await {
        // The third node misses a change, so only node 0 can win the next election.
        let third = 3 - leader;
        cluster.kill(third);
        let client = cluster.client(leader).await;
        client.create("/missed", FileType::File).await.unwrap();
        cluster.kill(leader);
        cluster.start_again(third);
        assert_eq!(cluster.leader_of(&[0, third]).await, 0);
        cluster.start_again(leader);
        cluster.complete().await;
    }
    let client = cluster.client(0).await;
    client.create("/file", FileType::File).await.unwrap();
    let changed = client.last_change("/").await.unwrap().unix_ms();
    assert!(
        (changed - chrono::Utc::now().timestamp_millis()).abs() < 60_000,
        "{changed}"
    );
}
