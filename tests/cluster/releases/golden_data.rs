//! Opens a data directory of another build, reads it and writes to it.
//!
//! A stopped server left the data in `tests/golden/data`. `tree.txt` next to it contains what its clients saw before.
//! When you raise `OLDEST_FORMAT` in `src/encoding.rs`, make both again with `cargo test --test cluster golden_data --
//! --ignored`. Make the fuzzer's inputs again with `MINFS_WRITE_SEEDS=1 cargo test --lib fuzzing`.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, copy_directory, shared_turn};
use crate::support::data_servers::Fleet;
use crate::support::requests;
use crate::support::wait::until;
use minfs::encoding::FORMAT;
use minfs_proto::dfs::{FileType, GetBlockLocationsResponse, GetNodeInfoRequest, StatInfo};
use minfs_proto::v1;
use minfs_proto::v1::file_system_client::FileSystemClient;

/// The default size of a block.
const BLOCK: i64 = 4 << 20;

/// With these settings, no DataServer is declared lost and nothing is cleaned up during a test, and snapshots are
/// frequent.
fn setup() -> Setup {
    Setup {
        names: vec!["golden"],
        snapshot_interval: "100ms",
        snapshot_threshold: 40,
        cluster: "{ permanent_down_threshold: 1h }",
        ..Setup::with_nodes(1)
    }
}

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

async fn create(cluster: &Cluster, path: &str, kind: FileType) {
    let request = requests::create(path, kind);
    cluster.raw(0).create_node(request).await.unwrap();
}

async fn delete(cluster: &Cluster, path: &str) {
    let request = requests::delete(path, true);
    cluster.raw(0).delete_node(request).await.unwrap();
}

/// Brings a deleted directory back.
async fn restore(cluster: &Cluster, path: &str) {
    let restore = v1::Restore {
        from: Some(path.into()),
        to: None,
    };
    let request = requests::change([v1::operation::Operation::Restore(restore)]);
    let mut files = FileSystemClient::new(cluster.channel(0));
    files.change(request).await.unwrap();
}

async fn locations(cluster: &Cluster, path: &str, size: i64) -> GetBlockLocationsResponse {
    let request = requests::locations(path, size);
    let answer = cluster.raw(0).get_block_locations(request).await;
    answer.unwrap().into_inner()
}

async fn write(cluster: &Cluster, path: &str, size: i64, md5: &str) {
    let inode = locations(cluster, path, size).await.inode;
    let request = requests::finalize(path, inode, size, md5);
    cluster.raw(0).finalize_write(request).await.unwrap();
}

/// Everything that clients see, one line for each file or directory.
async fn tree(cluster: &Cluster) -> String {
    let mut text = String::new();
    let mut open = vec!["/".to_owned()];
    while let Some(directory) = open.pop() {
        let request = requests::list(&directory);
        let answer = cluster.raw(0).list_directory(request).await.unwrap();
        for StatInfo { path, .. } in answer.into_inner().nodes {
            let request = GetNodeInfoRequest { path: path.clone() };
            let answer = cluster.raw(0).get_node_info(request).await.unwrap();
            let info = answer.into_inner().stat_info.unwrap();
            let kind = info.r#type();
            let StatInfo { size, mtime, md5, .. } = info;
            write!(text, "{path} {kind:?} {size} {mtime} {md5:?}").unwrap();
            if kind == FileType::Directory {
                open.push(path);
            } else if !info.replica_data.is_empty() {
                for block in locations(cluster, &path, 0).await.block_locations {
                    write!(text, " {}@{}", block.block_id, block.locations.join("+")).unwrap();
                }
            }
            text.push('\n');
        }
    }
    text
}

/// Waits until the newest snapshot does not contain the end of the log, and the log does not contain the oldest
/// entries.
async fn some_in_snapshot_some_in_log(cluster: &mut Cluster) {
    let purged = cluster.answers(0).await.purged_index.unwrap_or(0);
    let mut n = 0;
    until(
        "the log has lost its oldest entries and goes on after the snapshot",
        EVENTUALLY,
        async || {
            create(cluster, &format!("/many/{n:04}"), FileType::File).await;
            n += 1;
            let status = cluster.status(0).await?;
            let behind = status.applied_index? - status.snapshot_index?;
            (status.purged_index? >= purged + 20 && behind >= 5).then_some(())
        },
    )
    .await;
}

#[tokio::test]
async fn data_of_another_build_can_be_read_and_changed() {
    let _turn = shared_turn();
    let expected = fs::read_to_string(golden().join("tree.txt")).unwrap();
    assert!(expected.lines().count() > 30, "{expected}");
    for rebooted in [false, true] {
        println!("rebooted: {rebooted}");
        let mut cluster = Cluster::new(setup());
        copy_directory(&golden().join("data"), cluster.data_dir(0));
        if rebooted {
            // Without a clean stop, the node does not trust its state. It rebuilds the state from the snapshot and
            // the log.
            let file = cluster.data_dir(0).join("lmdb/STATE");
            let clean = fs::read_to_string(&file).unwrap();
            assert!(clean.contains("clean yes"), "{clean}");
            fs::write(file, clean.replace("clean yes", "clean no")).unwrap();
        }
        cluster.start(0);
        cluster.complete().await;
        assert_eq!(tree(&cluster).await, expected, "rebooted: {rebooted}");

        // The past is in the data, too.
        restore(&cluster, "/gone").await;
        let gone = tree(&cluster).await;
        assert_eq!(gone.lines().filter(|line| line.starts_with("/gone/")).count(), 30);

        let fleet = Fleet::start(&cluster, 4).await;
        delete(&cluster, "/many").await;
        write(&cluster, "/docs/overwritten", 3 * BLOCK, "third").await;
        create(&cluster, "/many", FileType::Directory).await;
        some_in_snapshot_some_in_log(&mut cluster).await;
        fleet.stop().await;
        let expected = tree(&cluster).await;
        assert!(cluster.terminate(0).await.success());
        cluster.start(0);
        cluster.complete().await;
        assert_eq!(tree(&cluster).await, expected, "rebooted: {rebooted}");
    }
}

#[tokio::test]
async fn data_in_an_older_format_stop_the_start_and_stay_as_they_are() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(setup());
    copy_directory(&golden().join("data"), cluster.data_dir(0));
    let file = cluster.data_dir(0).join("raft/identity");
    let identity = fs::read_to_string(&file).unwrap();
    let older = identity.replace("version=5\n", "version=4\n");
    assert_ne!(older, identity);
    fs::write(&file, &older).unwrap();
    cluster.start(0);
    let ended = until("the node ends by itself", EVENTUALLY, async || cluster.ended(0)).await;
    assert!(!ended.success(), "{ended}");
    let log = cluster.log(0);
    let why = format!(
        "written in format 4, this server reads the formats 5 to {FORMAT}: start the release that wrote it"
    );
    assert!(log.contains(&why), "{log}");
    assert_eq!(fs::read_to_string(&file).unwrap(), older);
}

/// Makes the golden data with this build.
#[tokio::test]
#[ignore = "replaces tests/golden/data"]
async fn write_golden_data() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(setup());
    cluster.form().await;
    let fleet = Fleet::start(&cluster, 4).await;
    for path in [
        "/docs",
        "/docs/deep",
        "/docs/deep/er",
        "/gone",
        "/many",
        "/umlaut-\u{e4}\u{f6}",
    ] {
        create(&cluster, path, FileType::Directory).await;
    }
    for n in 0..30 {
        create(&cluster, &format!("/gone/{n}"), FileType::File).await;
    }
    write(&cluster, "/docs/one", 1, "one byte").await;
    write(
        &cluster,
        "/docs/deep/er/four",
        4 * BLOCK - 1,
        "0123456789abcdef0123456789abcdef",
    )
    .await;
    write(&cluster, "/docs/overwritten", 5 * BLOCK, "first").await;
    write(&cluster, "/docs/overwritten", 2 * BLOCK, "second").await;
    create(&cluster, "/docs/empty", FileType::File).await;
    locations(&cluster, "/docs/being-written", 3 * BLOCK).await;
    delete(&cluster, "/gone").await;
    some_in_snapshot_some_in_log(&mut cluster).await;
    write(&cluster, "/docs/last", 7, "last").await;
    fleet.stop().await;
    let tree = tree(&cluster).await;
    assert!(cluster.terminate(0).await.success());
    fs::remove_dir_all(golden().join("data")).unwrap();
    copy_directory(cluster.data_dir(0), &golden().join("data"));
    fs::write(golden().join("tree.txt"), tree).unwrap();
}
