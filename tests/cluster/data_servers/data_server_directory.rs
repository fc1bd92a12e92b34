//! What a DataServer's directory says at a start: whether it is a new disk, and where the MetaServers are.

use std::fs;

use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::http::get;
use crate::support::minfs::{done, put, succeeds};
use crate::support::wait::until;

async fn says(data: &DataServers, n: usize, status: u16, text: &str) {
    until(text, EVENTUALLY, async || {
        let (said, why) = get(&data.monitoring(n), "/ready").await?;
        (said == status && why.contains(text)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_empty_directory_waits_for_its_disk_or_for_one_command() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let servers = cluster.servers();
    let mut data = DataServers::started(&cluster, 3).await;
    for n in 0..3 {
        data.terminate(n).await;
        fs::rename(data.data_dir(n), data.data_dir(n).with_extension("disk")).unwrap();
    }
    data.start(0);
    data.start_with(1, &[]);
    data.start(2);
    for n in 0..3 {
        says(&data, n, 503, &format!("`minfs cluster --admit ds-{n}`")).await;
    }
    let shown = done(&servers, &["cluster"]);
    assert_eq!(shown.matches("EMPTY DIRECTORY").count(), 3, "{shown}");

    // Two disks are new, one of them with a new id. The third is mounted late.
    done(&servers, &["cluster", "--admit", "ds-0,ds-1"]);
    let mount_point = data.data_dir(2);
    fs::rename(mount_point, mount_point.with_extension("hidden")).unwrap();
    fs::rename(mount_point.with_extension("disk"), mount_point).unwrap();
    for n in 0..3 {
        says(&data, n, 200, "ready").await;
    }
    let local = cluster.dir().join("file");
    fs::write(&local, content(1, 100_000)).unwrap();
    put(&servers, &local, "/file");
    assert_eq!(Vec::from_iter(data.replicas().into_values()), [[0, 1, 2]]);
    let shown = done(&servers, &["cluster"]);
    assert!(!shown.contains("EMPTY DIRECTORY"), "{shown}");
}

#[tokio::test]
async fn a_data_server_finds_an_added_meta_server_after_its_restart() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let mut data = DataServers::started(&cluster, 1).await;
    let new = cluster.start_new().await;
    let address = cluster.node(new).grpc_addr.clone();
    succeeds(&cluster, &["add", &address]).await;
    let port = format!(":{}\n", cluster.node(new).grpc_port());
    until("the DataServer has stored the address", EVENTUALLY, async || {
        let stored = fs::read_to_string(data.data_dir(0).join("metaservers")).ok()?;
        stored.contains(&port).then_some(())
    })
    .await;
    data.kill(0);
    succeeds(&cluster, &["remove", &cluster.node(0).name]).await;
    cluster.kill(0);
    data.start(0);
    says(&data, 0, 200, "ready").await;
}
