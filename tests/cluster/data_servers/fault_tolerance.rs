//! What the cluster says that it survives is true, in real processes on three loopback addresses.

use minfs_client::Client;
use minfs_client::view::{check_files, fault_tolerance};

use crate::support::blocks::{DataServers, content, impatient};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::http::metric;
use crate::support::minfs::{done, ended, got, minfs, put};
use crate::support::wait::{eventually, until};

const HOSTS: [&str; 3] = ["127.0.0.41", "127.0.0.42", "127.0.0.43"];

async fn on_three_hosts(
    cluster: &'static str,
    scheduler: &'static str,
    rebalances: bool,
) -> (Cluster, DataServers, Client) {
    let mut cluster = Cluster::new(Setup {
        cluster,
        scheduler,
        rebalances,
        ..Setup::default()
    });
    HOSTS
        .iter()
        .enumerate()
        .for_each(|(n, host)| cluster.move_node(n, host));
    cluster.write_config("config.yaml", &cluster.all());
    (0..3).for_each(|n| cluster.bootstrap(n));
    cluster.complete().await;
    let data = DataServers::new(cluster.servers(), 3);
    let client = cluster.any_client().await;
    (cluster, data, client)
}

fn start(data: &mut DataServers, n: usize, host: &str, more: &[&str]) {
    let id = format!("ds-{n}");
    let address = data.addr(n).replace("localhost", host);
    let arguments = [
        "--id",
        &id,
        "--listen",
        host,
        "--advertise",
        &address,
        "--heartbeat-interval",
        "300ms",
    ];
    data.start_with(n, &[&arguments, more].concat());
}

fn store(cluster: &Cluster, path: &str, seed: u64) {
    let local = cluster.dir().join("local");
    std::fs::write(&local, content(seed, 100_000)).unwrap();
    put(&cluster.servers(), &local, path);
}

async fn says(client: &Client, line: &str) {
    until(line, EVENTUALLY, async || {
        let said = fault_tolerance(client).await.ok()?.summary;
        (said.starts_with(line) && !said.contains("not confirmed")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_grown_cluster_with_its_snapshots_and_history_survives_its_first_host() {
    let _turn = shared_turn();
    let one = "{ default_replication: 1, min_write_replicas: 1 }";
    let (mut cluster, mut data, client) = on_three_hosts(one, impatient().scheduler, false).await;
    let servers = cluster.servers();
    start(&mut data, 0, HOSTS[0], &[]);
    data.alive(&client, 1).await;
    done(&servers, &["mkdir", "-p", "/a/gone", "/ab"]);
    for (path, seed) in [
        ("/a/gone/kept", 1),
        ("/a/replaced", 2),
        ("/ab/kept", 3),
        ("/a/moved", 4),
    ] {
        store(&cluster, path, seed);
    }
    done(&servers, &["snapshot", "create", "monday"]);
    store(&cluster, "/a/replaced", 5);
    store(&cluster, "/a/deleted", 6);
    done(&servers, &["rm", "-r", "/a/gone", "/ab/kept", "/a/deleted"]);
    (1..3).for_each(|n| start(&mut data, n, HOSTS[n], &[]));
    // Each path covers its own past, and no other.
    for (files, path) in [("5 files", "/a/replaced"), ("3 files", "/a"), ("1 file", "/")] {
        says(
            &client,
            &format!("AT RISK: {files} would be lost with host 127.0.0.41: raise"),
        )
        .await;
        done(&servers, &["replicas", "--set", "3", path]);
    }
    let survives = "Survives the loss of any 1 host or 2 disks";
    says(&client, survives).await;
    for command in ["fsck", "cluster"] {
        assert!(done(&servers, &[command]).contains(survives), "{command}");
        let json: serde_json::Value = serde_json::from_str(&done(&servers, &["--json", command])).unwrap();
        assert_eq!(json["fault_tolerance"]["hosts"], 1, "{command}");
    }

    done(&servers, &["mkdir", "/tmp"]);
    done(&servers, &["mv", "/a/moved", "/tmp/moved"]);
    done(&servers, &["mv", "/tmp/moved", "/moved"]);
    done(&servers, &["replicas", "--set", "1", "/tmp"]);
    let moved = client.replication_info("/moved").await.unwrap();
    assert_eq!(moved.files[0].expected_replicas, 3, "it only was in /tmp");

    done(&servers, &["restore", "/a/deleted"]);
    until("all is healthy", EVENTUALLY, async || {
        check_files(&client, "", 0)
            .await
            .ok()?
            .verdict()
            .is_healthy()
            .then_some(())
    })
    .await;
    cluster.kill(0);
    data.kill(0);
    done(&servers, &["restore", "/a/gone"]);
    for (path, seed) in [
        ("/a/gone/kept", 1),
        ("/moved", 4),
        ("/a/replaced", 5),
        ("/a/deleted", 6),
    ] {
        assert!(got(&servers, path) == content(seed, 100_000), "{path}");
    }
}

#[tokio::test]
async fn replicas_that_a_full_host_crowds_on_another_are_reported_and_spread_again() {
    let _turn = shared_turn();
    let (mut cluster, mut data, client) =
        on_three_hosts("{ default_replication: 2 }", "{ fsck_interval: 1s }", true).await;
    let full = ["--reserved-space", "1000TiB"];
    (0..2).for_each(|n| start(&mut data, n, HOSTS[0], &[]));
    start(&mut data, 2, HOSTS[1], &full);
    until("all have reported", EVENTUALLY, async || {
        let servers = client.upkeep().await.ok()?.data_servers;
        (servers.iter().filter(|server| server.total_capacity > 0).count() == 3).then_some(())
    })
    .await;
    store(&cluster, "/f", 1);
    says(
        &client,
        "AT RISK: 1 file would be lost with host 127.0.0.41: DataServer ds-2 on 127.0.0.42 is full",
    )
    .await;
    until("the metric says so", EVENTUALLY, async || {
        let leader = cluster.leader().await;
        let address = cluster
            .node(leader)
            .monitoring()
            .replace("127.0.0.1", HOSTS[leader]);
        (metric(&address, "minfs_at_risk").await? == 1.0).then_some(())
    })
    .await;
    assert!((0..3).any(|n| cluster.log(n).contains("fewer hosts or zones")));

    data.kill(2);
    start(&mut data, 2, HOSTS[1], &[]);
    says(&client, "Survives the loss of any 1 host or 1 disk.").await;
    (0..2).for_each(|n| data.kill(n));
    assert!(got(&cluster.servers(), "/f") == content(1, 100_000));
}

#[tokio::test]
async fn a_damaged_or_stopped_replica_is_neither_counted_nor_kept() {
    let _turn = shared_turn();
    let (cluster, mut data, client) = on_three_hosts("{ default_replication: 2 }", "{}", false).await;
    let servers = cluster.servers();
    (0..2).for_each(|n| start(&mut data, n, HOSTS[n], &[]));
    data.alive(&client, 2).await;
    let paths = ["/0", "/1", "/2", "/3"];
    paths.iter().for_each(|path| store(&cluster, path, 1));
    done(&servers, &["snapshot", "create", "monday"]);
    done(&servers, &["rm", "/2", "/3"]);
    says(&client, "Survives the loss of any 1 host").await;

    // Without space the replica is not repaired.
    data.kill(0);
    let (_, file) = data.blocks(0).pop_first().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[5000] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    start(&mut data, 0, HOSTS[0], &["--reserved-space", "1000TiB"]);
    until("it is back", EVENTUALLY, async || {
        let servers = client.upkeep().await.ok()?.data_servers;
        servers.iter().any(|server| server.free_space == 0).then_some(())
    })
    .await;
    let deep = ended(minfs(&servers, &["fsck", "--deep"]).spawn().unwrap(), "fsck");
    let said = String::from_utf8_lossy(&deep.stdout);
    assert!(
        said.contains("AT RISK: 1 file would be lost with host 127.0.0.42"),
        "{said}"
    );

    data.kill(0);
    says(&client, "AT RISK: 4 files would be lost").await;
    done(&servers, &["replicas", "--set", "1", "/"]);
    let all = check_files(&client, "", 0).await.unwrap().all();
    assert_eq!((all.files, all.missing), (4, 0));
}

#[tokio::test]
async fn a_factor_is_not_lowered_while_a_replica_is_bad_unnoticed() {
    let _turn = shared_turn();
    let (cluster, mut data, client) = on_three_hosts("{ default_replication: 2 }", "{}", false).await;
    let servers = cluster.servers();
    let no_checks = ["--rescan-interval", "1h", "--scrub-rate", "0"];
    (0..2).for_each(|n| start(&mut data, n, HOSTS[n], &no_checks));
    data.alive(&client, 2).await;
    // Too large for a pack.
    let local = cluster.dir().join("local");
    let stored = content(1, 300 << 10);
    std::fs::write(&local, &stored).unwrap();
    for (path, is_removed) in [("/rotten", false), ("/removed", true)] {
        put(&servers, &local, path);
        says(&client, "Survives the loss of any 1 host").await;
        let (_, file) = data.blocks(0).pop_last().unwrap();
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[5000] ^= 1;
        if is_removed {
            std::fs::remove_file(&file).unwrap();
        } else {
            std::fs::write(&file, bytes).unwrap();
        }
        let lower = || {
            ended(
                minfs(&servers, &["replicas", "--set", "1", path])
                    .spawn()
                    .unwrap(),
                "replicas",
            )
        };
        let refused = lower();
        let said = String::from_utf8_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(6), "{said}");
        assert!(said.contains("cannot be read on 127.0.0.41"), "{said}");
        let info = client.replication_info(path).await.unwrap();
        assert_eq!(info.files[0].expected_replicas, 2);

        eventually("the leader knows", async || lower().status.success()).await;
        assert_eq!(got(&servers, path), stored);
        done(&servers, &["rm", path]);
    }
}

#[tokio::test]
async fn appended_blocks_get_the_factor_of_their_file_and_a_lowering_reads_the_history() {
    let _turn = shared_turn();
    let often = "{ fsck_interval: 1s, gc_interval: 1s }";
    let (cluster, mut data, client) = on_three_hosts("{ default_replication: 2 }", often, false).await;
    let servers = cluster.servers();
    let no_checks = ["--rescan-interval", "1h", "--scrub-rate", "0"];
    (0..3).for_each(|n| start(&mut data, n, HOSTS[n], &no_checks));
    data.alive(&client, 3).await;
    let local = cluster.dir().join("local");
    std::fs::write(&local, content(1, 300 << 10)).unwrap();
    for (path, factor) in [("/low", 1), ("/high", 3)] {
        put(&servers, &local, path);
        done(&servers, &["replicas", "--set", &factor.to_string(), path]);
        done(&servers, &["append", local.to_str().unwrap(), path]);
        until("each block has the factor of its file", EVENTUALLY, async || {
            let blocks = client.locate(path).await.ok()?.blocks;
            blocks
                .iter()
                .all(|block| block.locations.len() == factor)
                .then_some(())
        })
        .await;
    }

    // Only the history has this block.
    let block = client.locate("/high").await.unwrap().blocks.pop().unwrap().id;
    done(&servers, &["rm", "/high"]);
    let file = until("it has its replica", EVENTUALLY, async || {
        data.blocks(0).remove(&block)
    })
    .await;
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[5000] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let refused = ended(
        minfs(&servers, &["replicas", "--set", "1", "/"]).spawn().unwrap(),
        "replicas",
    );
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(
        refused.status.code() == Some(6) && said.contains("/high"),
        "{said}"
    );
}

#[tokio::test]
async fn a_single_server_notices_that_its_backups_are_gone() {
    let _turn = shared_turn();
    let place = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(Setup {
        backup: format!(
            "{{ to: '{}', every: 5m, with_content: true }}",
            place.path().display()
        ),
        ..Setup::with_nodes(1)
    });
    cluster.form().await;
    let monitoring = cluster.node(0).monitoring();
    until("there is a backup", EVENTUALLY, async || {
        metric(&monitoring, "minfs_backup_age_seconds").await
    })
    .await;
    place.close().unwrap();
    until("the loss is shown", EVENTUALLY, async || {
        (metric(&monitoring, "minfs_backup_failed").await? == 1.0).then_some(())
    })
    .await;
}
