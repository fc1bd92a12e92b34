//! The usual work of a cluster, through each kind of client. `scripts/build-optimized.sh` records which code runs in it.
//!
//! The compiler makes that code fast, and all other code small. So work whose speed matters belongs here. All servers stop
//! cleanly, because a killed program records nothing. `MINFS_TRAINING_FILES` is the number of files of each step.

use std::fs;

use futures::{StreamExt, TryStreamExt, stream};
use minfs_client::files::{Files, TransferOptions};
use minfs_client::{Client, Kind, Replace};
use minfs_proto::dfs::{FileType, GetNodeInfoRequest};
use object_store::{ObjectStore, ObjectStoreExt};

use crate::support::blocks::{DataServers, content, put_bytes};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::done;
use crate::support::requests;
use crate::support::s3_gateway::{self, Gateway};

fn count() -> usize {
    std::env::var("MINFS_TRAINING_FILES").map_or(20, |count| count.parse().unwrap())
}

/// The content of the nth file. Most files are small.
fn bytes(n: usize) -> Vec<u8> {
    let size = match n {
        0 => 9 << 20,
        _ if n.is_multiple_of(4) => 17_000 + n % 20_000,
        _ => n * 31 % 5000,
    };
    content(n as u64, size)
}

/// Does `work` for each file: for the first half one after the other, then for many at once.
async fn for_each_file(work: impl AsyncFn(usize)) {
    let half = count() / 2;
    for (files, at_once) in [(0..half, 1), (half..count(), 48)] {
        stream::iter(files)
            .for_each_concurrent(at_once, |n| work(n))
            .await;
    }
}

async fn through_the_library(client: &Client) {
    let files = Files::new(client.clone(), TransferOptions::default());
    let local = tempfile::tempdir().unwrap();
    client.create("/library", Kind::Directory).await.unwrap();
    let path = |n| format!("/library/{n}");
    for_each_file(async |n| {
        put_bytes(&files, &path(n), &bytes(n)).await;
    })
    .await;
    for_each_file(async |n| {
        let copy = local.path().join(n.to_string());
        files.get(&path(n), &copy, &|_| ()).await.unwrap();
        assert!(fs::read(copy).unwrap() == bytes(n), "file {n} differs");
        client.stat(&path(n)).await.unwrap();
        client
            .rename(&path(n), &path(count() + n), Replace::default())
            .await
            .unwrap();
    })
    .await;
    assert_eq!(client.list("/library").await.unwrap().len(), count());
}

/// The calls of the first protocol, to all nodes. No blocks are written.
async fn as_an_old_client(cluster: &Cluster) {
    cluster
        .any_client()
        .await
        .create("/old", Kind::Directory)
        .await
        .unwrap();
    let nodes: Vec<_> = cluster.all().into_iter().map(|n| cluster.raw(n)).collect();
    let node = |n: usize| nodes[n % nodes.len()].clone();
    let path = |n| format!("/old/{n}");
    for_each_file(async |n| {
        let size = 5 << 20;
        let create = requests::create(&path(n), FileType::File);
        node(n).create_node(create).await.unwrap();
        let allocate = requests::locations(&path(n), size);
        let inode = node(n)
            .get_block_locations(allocate)
            .await
            .unwrap()
            .into_inner()
            .inode;
        let finalize = requests::finalize(&path(n), inode, size, &format!("{n:032x}"));
        node(n).finalize_write(finalize).await.unwrap();
        let found = node(n + 1)
            .get_node_info(GetNodeInfoRequest { path: path(n) })
            .await;
        assert_eq!(found.unwrap().into_inner().stat_info.unwrap().size, size);
    })
    .await;
    for n in 0..20 {
        let listed = node(n).list_directory(requests::list("/old")).await;
        assert_eq!(listed.unwrap().into_inner().nodes.len(), count());
    }
    for_each_file(async |n| {
        let delete = requests::delete(&path(n), false);
        node(n).delete_node(delete).await.unwrap();
    })
    .await;
}

async fn through_s3(servers: &str) {
    done(servers, &["mkdir", "/bucket"]);
    let gateway = Gateway::start(servers, &[]);
    let bucket = s3_gateway::client(&gateway.endpoint, "bucket");
    for_each_file(async |n| {
        let key = format!("{}/{n}", n % 7).into();
        bucket.put(&key, bytes(n).into()).await.unwrap();
        let got = bucket.get(&key).await.unwrap().bytes().await.unwrap();
        assert!(got == bytes(n), "object {key} differs");
    })
    .await;
    let listed: Vec<_> = bucket.list(None).try_collect().await.unwrap();
    assert_eq!(listed.len(), count());
    gateway.stop();
}

/// Copies the files of [`through_the_library`] out and in again.
fn through_the_command(servers: &str, options: &[&str]) {
    let local = tempfile::tempdir().unwrap();
    let local = local.path().to_str().unwrap();
    let minfs = |arguments: &[&str]| done(servers, &[options, arguments].concat());
    minfs(&["cp", "-r", "minfs:/library", local]);
    minfs(&["cp", "-r", local, "minfs:/copy"]);
    assert_eq!(minfs(&["ls", "/copy/library"]).lines().count(), count());
    minfs(&["cluster", "--verify"]);
}

async fn stop(mut cluster: Cluster, mut data: DataServers) {
    for n in 0..data.len() {
        data.terminate(n).await;
    }
    for n in cluster.all() {
        assert!(cluster.terminate(n).await.success());
    }
}

#[tokio::test]
async fn an_open_cluster_serves_each_kind_of_client() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::default()).await;
    let mut data = DataServers::started(&cluster, 4).await;
    let client = cluster.any_client().await;
    through_the_library(&client).await;
    through_s3(&cluster.servers()).await;
    data.healthy(&client, EVENTUALLY).await;
    through_the_command(&cluster.servers(), &[]);
    as_an_old_client(&cluster).await;
    stop(cluster, data).await;
}

#[tokio::test]
async fn a_secured_cluster_serves_the_library_and_the_command() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::default());
    let data = DataServers::secured(&mut cluster, 4, &[]).await;
    through_the_library(&cluster.any_client().await).await;
    let certificate = cluster.security_dir("admin");
    through_the_command(
        &cluster.servers(),
        &["--security-dir", certificate.to_str().unwrap()],
    );
    stop(cluster, data).await;
}
