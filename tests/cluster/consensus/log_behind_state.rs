//! A node is killed while its log on disk is behind its state. It has applied entries that the other nodes have on
//! their disks and its own slow disk has not. After the restart, these entries do not depend on the state alone.

use std::fs;

use minfs_proto::dfs::FileType;

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, copy_directory, shared_turn};
use crate::support::load::list;
use crate::support::wait::until;

#[tokio::test]
async fn entries_missing_in_the_log_are_saved_in_a_snapshot_before_new_entries_are_appended() {
    let _turn = shared_turn();
    // With local reads, a node answers from its own state.
    let setup = Setup {
        reads: "local",
        ..Setup::with_snapshots("200ms", 50)
    };
    let (mut cluster, leader) = Cluster::led(setup).await;
    let follower = cluster.others(leader)[0];
    let client = cluster.client(leader).await;
    client.create("/d", FileType::Directory).await.unwrap();
    let mut created = 0;
    until("the follower has a snapshot", EVENTUALLY, async || {
        let path = format!("/d/{created:05}");
        client.create(&path, FileType::File).await.unwrap();
        created += 1;
        cluster.status(follower).await?.snapshot_index
    })
    .await;
    cluster.level().await;

    // A copy of the log as it is on the disk now. The node applies later entries, but this copy does not have them.
    cluster.kill(follower);
    let log = cluster.data_dir(follower).join("raft/log");
    let aside = cluster.dir().join("log-aside");
    copy_directory(&log, &aside);
    cluster.start(follower);
    cluster.level().await;
    for n in 0..5 {
        let path = format!("/d/late-{n}");
        client.create(&path, FileType::File).await.unwrap();
    }
    cluster.level().await;
    cluster.kill(follower);
    fs::remove_dir_all(&log).unwrap();
    copy_directory(&aside, &log);

    cluster.start(follower);
    cluster.logged(follower, "taking a snapshot of the state").await;
    cluster.complete_and_level().await;
    assert_eq!(list(&cluster, follower, "/d").await.len(), created + 5);
    let status = cluster.answers(follower).await;
    assert!(status.snapshot_index >= status.purged_index, "{status:?}");

    // The node's vote counts again, and it can restart again.
    let other = cluster.others(leader)[1];
    cluster.kill(other);
    client.create("/d/with-it", FileType::File).await.unwrap();
    cluster.kill(follower);
    cluster.start(follower);
    cluster.start(other);
    cluster.level().await;
    assert_eq!(list(&cluster, follower, "/d").await.len(), created + 6);
}
