//! `minfs mirror` copies a tree of some thousand entries, and the leader is killed during the copy. Then `minfs diff`
//! finds no difference through any node.

use std::fs;

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::minfs;
use crate::support::wait::until;

const DIRECTORIES: usize = 100;
const FILES: usize = 20;

#[tokio::test]
async fn a_mirror_is_complete_although_the_leader_was_killed() {
    let _turn = shared_turn();
    let tree = tempfile::tempdir().unwrap();
    for n in 0..DIRECTORIES {
        let directory = tree.path().join(format!("{}/{n}", n % 7));
        fs::create_dir_all(&directory).unwrap();
        for file in 0..FILES {
            fs::write(directory.join(format!("file {file}")), b"").unwrap();
        }
    }
    let local = tree.path().to_str().unwrap();
    let entries = u64::try_from(DIRECTORIES * (FILES + 1)).unwrap();

    let (mut cluster, leader) = Cluster::led(Setup::default()).await;
    let mut mirror = minfs(&cluster.servers(), &["mirror", local, "/copy"])
        .spawn()
        .unwrap();
    cluster
        .until_status(leader, "has a third of the tree", |status| {
            status.inodes > entries / 3
        })
        .await;
    cluster.kill(leader);
    let rest = cluster.others(leader);
    let status = cluster.status(rest[0]).await.unwrap();
    assert!(
        status.inodes < entries,
        "the mirror was over before the leader died: {status:?}"
    );
    until("the mirror ends", 3 * EVENTUALLY, async || {
        mirror.try_wait().unwrap()
    })
    .await;
    let output = mirror.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    println!("{}", String::from_utf8_lossy(&output.stdout).trim());

    cluster.start(leader);
    cluster.complete().await;
    for n in cluster.all() {
        let mut diff = minfs(&cluster.node(n).grpc_addr, &["diff", local, "/copy"])
            .spawn()
            .unwrap();
        until(&format!("diff through node {n} ends"), EVENTUALLY, async || {
            diff.try_wait().unwrap()
        })
        .await;
        let output = diff.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(0), "through node {n}: {output:?}");
    }
    // A second run finds that everything is there.
    let again = minfs(&cluster.servers(), &["mirror", local, "/copy"])
        .output()
        .unwrap();
    assert!(again.status.success(), "{again:?}");
}
