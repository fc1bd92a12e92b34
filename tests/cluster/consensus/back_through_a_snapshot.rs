//! A follower is down until the leader has removed log entries that the follower needs. It then receives a snapshot.
//! The snapshot replaces its old state; the two are not merged.

use minfs_client::Kind;

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::load::list;
use crate::support::wait::until;

#[tokio::test]
async fn a_follower_comes_back_through_a_snapshot() {
    let _turn = shared_turn();
    // With local reads, a node answers from its own state.
    let setup = Setup {
        reads: "local",
        ..Setup::with_snapshots("200ms", 50)
    };
    let (mut cluster, leader) = Cluster::led(setup).await;
    let follower = cluster.others(leader)[0];
    let client = cluster.client(leader).await;
    for directory in ["/kept", "/gone", "/new"] {
        client.create(directory, Kind::Directory).await.unwrap();
    }
    for n in 0..20 {
        client.create(&format!("/kept/{n}"), Kind::File).await.unwrap();
        client.create(&format!("/gone/{n}"), Kind::File).await.unwrap();
    }
    cluster.level().await;
    assert_eq!(list(&cluster, follower, "/gone").await.len(), 20);

    let had = cluster.answers(follower).await.last_log_index.unwrap();
    cluster.kill(follower);
    client.delete("/gone", true).await.unwrap();
    client.delete("/kept/7", false).await.unwrap();
    let mut created = 0;
    until(
        "the leader's log begins after the follower's ends",
        EVENTUALLY,
        async || {
            for _ in 0..20 {
                client
                    .create(&format!("/new/{created:05}"), Kind::File)
                    .await
                    .unwrap();
                created += 1;
            }
            let purged = cluster.status(leader).await?.purged_index?;
            (purged > had + 1).then_some(())
        },
    )
    .await;

    cluster.start(follower);
    cluster.level().await;
    let status = cluster.answers(follower).await;
    assert!(
        status.purged_index > Some(had),
        "the follower came back without a snapshot: {status:?}"
    );
    let trees = [leader, follower].map(|n| tree(&cluster, n));
    let [ours, theirs] = futures::future::join_all(trees).await.try_into().unwrap();
    assert_eq!(ours, theirs);
    assert!(
        !theirs
            .iter()
            .any(|path| path.starts_with("/gone") || path == "/kept/7"),
        "{theirs:?}"
    );
    assert_eq!(theirs.len(), 2 + 19 + created);
    let [ours, theirs] = [cluster.answers(leader).await, cluster.answers(follower).await];
    assert_eq!(ours.inodes, theirs.inodes);

    // The follower's vote counts again: when the other follower is down, a write needs it.
    let other = cluster.others(leader)[1];
    cluster.kill(other);
    client.create("/with-it", Kind::File).await.unwrap();
    cluster.level().await;
    // The state from the snapshot is still there after a restart.
    cluster.kill(follower);
    cluster.start(follower);
    cluster.level().await;
    assert_eq!(tree(&cluster, follower).await, tree(&cluster, leader).await);
}

/// All paths in the state of one node.
async fn tree(cluster: &Cluster, n: usize) -> Vec<String> {
    let client = cluster.client(n).await;
    let mut all = Vec::new();
    let mut left = vec!["/".to_owned()];
    while let Some(directory) = left.pop() {
        for entry in client.list(&directory).await.unwrap() {
            let path = format!("{}/{}", directory.trim_end_matches('/'), entry.name);
            if entry.kind() == Kind::Directory {
                left.push(path.clone());
            }
            all.push(path);
        }
    }
    all.sort_unstable();
    all
}
