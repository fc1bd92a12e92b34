//! DataServers are drained, stopped for a while, forgotten and filled, in real processes. No block ever has fewer replicas
//! than it should have because of that, and what would harm is refused.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use minfs_client::Client;
use minfs_proto::admin::DataServerUpkeep;

use crate::support::blocks::{DataServers, checked, content, impatient};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, got, put, refused, succeeds};
use crate::support::process::run_ok;
use crate::support::wait::{eventually, until};

/// With balancing.
fn balancing() -> Setup {
    Setup {
        scheduler: "{ fsck_interval: 1s, gc_interval: 1s }",
        rebalances: true,
        ..impatient()
    }
}

/// Starts DataServer `n`. It gets its orders quickly.
fn start(data: &mut DataServers, n: usize, more: &[&str]) {
    let id = format!("ds-{n}");
    let arguments = ["--id", &id, "--heartbeat-interval", "300ms"];
    data.start_with(n, &[&arguments, more].concat());
}

/// Writes `count` files of one block each. Their names begin with `/NAME-`.
async fn write(cluster: &Cluster, name: &str, count: u64) {
    write_of_size(cluster, name, count, 10_000).await;
}

async fn write_of_size(cluster: &Cluster, name: &str, count: u64, size: usize) {
    let servers = cluster.servers();
    let name = name.to_owned();
    let write = move || {
        let local = tempfile::tempdir().unwrap();
        for n in 0..count {
            fs::write(local.path().join(format!("{name}-{n}")), content(n, size)).unwrap();
        }
        done(&servers, &["sync", local.path().to_str().unwrap(), "minfs:/"]);
    };
    tokio::task::spawn_blocking(write).await.unwrap();
}

async fn server(client: &Client, id: &str) -> Option<DataServerUpkeep> {
    let upkeep = client.upkeep().await.ok()?;
    upkeep.data_servers.into_iter().find(|server| server.id == id)
}

/// A busy disk can cause elections. Each new leader restarts the heartbeat timeouts.
async fn becomes(client: &Client, id: &str, status: &str) {
    until(&format!("{id} is {status}"), 3 * EVENTUALLY, async || {
        (server(client, id).await?.status == status).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_drained_server_can_go_while_clients_write_and_the_leader_dies() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(balancing()).await;
    let client = cluster.any_client().await;
    let mut data = DataServers::new(cluster.servers(), 4);
    for n in 0..3 {
        start(&mut data, n, &[]);
    }
    // The disk of the fourth one is full.
    start(&mut data, 3, &["--reserved-space", "1000TiB"]);
    data.alive(&client, 4).await;
    write(&cluster, "old", 60).await;
    data.healthy(&client, EVENTUALLY).await;

    refused(
        &cluster,
        &["drain", "ds-9"],
        3,
        "no DataServer has the id or address",
    )
    .await;
    let leader = cluster.leader().await;
    let name = cluster.node(leader).name.clone();
    refused(
        &cluster,
        &["drain", &name],
        3,
        "is a MetaServer, not a DataServer",
    )
    .await;
    let few = "blocks have 3 replicas, and 2 of the 3 other DataServers take blocks";
    refused(&cluster, &["drain", "ds-0"], 5, few).await;
    refused(&cluster, &["forget", "ds-0"], 5, "ds-0 is alive").await;
    data.kill(3);
    start(&mut data, 3, &[]);
    until("ds-3 has space", EVENTUALLY, async || {
        (server(&client, "ds-3").await?.free_space > 0).then_some(())
    })
    .await;

    let stop = Arc::<AtomicBool>::default();
    let writer = async {
        let mut rounds = 0;
        while !stop.load(Ordering::Relaxed) {
            write(&cluster, &format!("new{rounds}"), 5).await;
            rounds += 1;
        }
        rounds
    };
    let drained = async {
        succeeds(&cluster, &["drain", "--no-wait", "ds-0"]).await;
        // SIGKILL. The cluster is borrowed by the writer.
        let pid = cluster.process(leader).to_string();
        run_ok(std::process::Command::new("kill").args(["-9", &pid]));
        let said = succeeds(&cluster, &["drain", "ds-0"]).await;
        assert!(said.contains("ds-0 can go"), "{said}");
        stop.store(true, Ordering::Relaxed);
    };
    let (rounds, ()) = tokio::join!(writer, drained);
    assert!(rounds > 0);
    let said = succeeds(&cluster, &["safe-to-stop", "ds-0"]).await;
    assert!(said.contains("can be stopped"), "{said}");

    cluster.kill(leader);
    cluster.start_again(leader);

    data.kill(0);
    let counts = checked(&client).await.unwrap();
    assert_eq!((counts.under_replicated, counts.missing), (0, 0), "{counts:?}");
    becomes(&client, "ds-0", "down").await;
    until("ds-0 is forgotten", EVENTUALLY, async || {
        // The leader first checks all blocks once more.
        client
            .change_data_server(
                "ds-0",
                minfs_proto::admin::change_data_server_request::Change::Forget(false),
            )
            .await
            .ok()
    })
    .await;
    assert!(!done(&cluster.servers(), &["cluster"]).contains("ds-0"));
    start(&mut data, 0, &[]);
    becomes(&client, "ds-0", "healthy").await;
    data.healthy(&client, EVENTUALLY).await;
}

#[tokio::test]
async fn nothing_is_copied_because_of_a_maintenance() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(impatient()).await;
    let client = cluster.any_client().await;
    let mut data = DataServers::new(cluster.servers(), 5);
    (0..5).for_each(|n| start(&mut data, n, &[]));
    data.alive(&client, 5).await;
    // Not inline: the leader delivers such content again, to other DataServers, if one stops before it has confirmed it.
    write_of_size(&cluster, "f", 50, 20_000).await;
    data.healthy(&client, EVENTUALLY).await;
    refused(
        &cluster,
        &["maintenance", "ds-1", "--for", "2d"],
        5,
        "at most 24 hours",
    )
    .await;
    succeeds(&cluster, &["maintenance", "ds-1", "--for", "1h"]).await;
    data.kill(1);
    let away: BTreeSet<u64> = data.blocks(1).into_keys().collect();
    // This one is lost a moment later, so its blocks are copied later than those of the first one would be.
    data.kill(2);
    becomes(&client, "ds-2", "down").await;
    let live = |data: &DataServers, block: &u64| {
        let holders = data.replicas().remove(block).unwrap_or_default();
        holders.into_iter().filter(|n| ![1, 2].contains(n)).count()
    };
    let all: BTreeSet<u64> = data.replicas().into_keys().collect();
    eventually("the blocks of the lost one are copied", async || {
        let complete = |block: &u64| live(&data, block) >= 3 - usize::from(away.contains(block));
        all.iter().all(complete)
    })
    .await;
    assert!(
        away.iter().all(|block| live(&data, block) == 2),
        "a block of ds-1 was copied"
    );
    assert_eq!(server(&client, "ds-1").await.unwrap().status, "unhealthy");
    let shown = done(&cluster.servers(), &["cluster"]);
    assert!(
        shown.contains("maintenance, 1h left") || shown.contains("maintenance, 59m left"),
        "{shown}"
    );

    succeeds(&cluster, &["maintenance", "ds-1", "--end"]).await;
    becomes(&client, "ds-1", "down").await;
    data.healthy(&client, EVENTUALLY).await;
}

#[tokio::test]
async fn new_servers_are_filled_and_blocks_move_to_other_zones() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(balancing()).await;
    let client = cluster.any_client().await;
    let mut data = DataServers::new(cluster.servers(), 6);
    for n in 0..3 {
        start(&mut data, n, &["--zone", "a"]);
    }
    data.alive(&client, 3).await;
    write(&cluster, "f", 60).await;
    data.healthy(&client, EVENTUALLY).await;
    for (n, zone) in [(3, "a"), (4, "b"), (5, "b")] {
        start(&mut data, n, &["--zone", zone]);
    }
    let zone_of = |n: &usize| if *n < 4 { "a" } else { "b" };
    until(
        "all are filled, and each block is in both zones",
        3 * EVENTUALLY,
        async || {
            let counts = checked(&client).await?;
            assert_eq!((counts.under_replicated, counts.missing), (0, 0), "{counts:?}");
            let replicas = data.replicas();
            let zones = |holders: &Vec<usize>| holders.iter().map(zone_of).collect::<BTreeSet<_>>().len();
            let spread = replicas
                .values()
                .all(|holders| holders.len() == 3 && zones(holders) == 2);
            let held: Vec<usize> = (0..6).map(|n| data.blocks(n).len()).collect();
            let even = held.iter().max()? - held.iter().min()? <= 2;
            (spread && even).then_some(())
        },
    )
    .await;
    write(&cluster, "new", 10).await;
    for n in 0..10 {
        let file = client.locate(&format!("/new-{n}")).await.unwrap();
        let holders = file.blocks[0].locations.iter().map(|addr| data.at(addr));
        let zones: BTreeSet<_> = holders.map(|n| zone_of(&n)).collect();
        assert_eq!(zones.len(), 2);
    }
    let local = tempfile::tempdir().unwrap();
    let path = local.path().join("last");
    fs::write(&path, content(7, 5_000_000)).unwrap();
    put(&cluster.servers(), &path, "/last");
    assert!(got(&cluster.servers(), "/last") == content(7, 5_000_000));
}
