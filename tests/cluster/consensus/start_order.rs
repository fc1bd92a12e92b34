//! The first start of a cluster. The nodes start in any order. `--bootstrap` is given to one node, to two nodes, or
//! again after a restart. A cluster of one node works. A cluster never accepts a node of another cluster.

use std::time::Duration;

use minfs_proto::admin::Role;
use minfs_proto::dfs::FileType;
use tonic::Code;

use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::load::list;
use crate::support::requests;

/// Asserts that every node takes a write and that every node then shows all files.
async fn works(cluster: &Cluster, prefix: &str) {
    for n in cluster.running() {
        cluster.touch(n, &format!("/{prefix}-{n}")).await;
    }
    for n in cluster.running() {
        let seen = list(cluster, n, "/").await;
        for written in cluster.running() {
            let path = format!("/{prefix}-{written}");
            assert!(
                seen.contains(&path),
                "{path} is not seen through node {n}: {seen:?}"
            );
        }
    }
}

#[tokio::test]
async fn the_bootstrap_node_starts_last() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::default());
    cluster.start(1);
    cluster.start(2);
    for n in [1, 2] {
        let status = cluster.answers(n).await;
        assert_eq!(
            (status.role(), status.cluster_id.as_str()),
            (Role::Learner, ""),
            "{status:?}"
        );
    }
    let request = requests::create("/early", FileType::File);
    let refused = cluster.raw(1).create_node(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    cluster.bootstrap(0);
    cluster.complete().await;
    works(&cluster, "file").await;
}

#[tokio::test]
async fn the_bootstrap_node_starts_first_and_waits_for_all() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::default());
    cluster.bootstrap(0);
    let alone = cluster.answers(0).await;
    assert_eq!(
        (alone.role(), alone.leader),
        (Role::Learner, None),
        "one node of three must not form a cluster"
    );
    cluster.start(1);
    // The third node may have data. So two of three nodes do not form a cluster without it, and they log which node
    // is missing.
    let missing = format!("waiting for {}", cluster.node(2).name);
    for n in [0, 1] {
        cluster.logged(n, &missing).await;
        assert_eq!(cluster.answers(n).await.cluster_id, "");
    }
    cluster.start(2);
    cluster.complete().await;
    works(&cluster, "three").await;
}

#[tokio::test]
async fn bootstrap_on_two_nodes_and_bootstrap_again() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::default());
    cluster.bootstrap(2);
    cluster.bootstrap(1);
    cluster.start(0);
    cluster.complete().await;
    works(&cluster, "first").await;
    let mut before = Vec::new();
    for n in cluster.all() {
        let status = cluster.answers(n).await;
        before.push((status.cluster_id, status.incarnation));
    }
    assert!(
        before.iter().all(|(id, _)| *id == before[0].0 && !id.is_empty()),
        "{before:?}"
    );

    // `--bootstrap` is given again: to one node of a running cluster, and then to all nodes.
    cluster.kill(1);
    cluster.bootstrap(1);
    cluster.complete().await;
    works(&cluster, "second").await;
    for n in cluster.all() {
        cluster.terminate(n).await;
    }
    for n in cluster.all() {
        cluster.bootstrap(n);
    }
    cluster.complete().await;
    works(&cluster, "third").await;
    for (n, before) in before.into_iter().enumerate() {
        let status = cluster.answers(n).await;
        assert_eq!((status.cluster_id, status.incarnation), before);
        assert_eq!(list(&cluster, n, "/").await.len(), 9);
    }
}

#[tokio::test]
async fn a_cluster_of_one_node_works() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::with_nodes(1)).await;
    works(&cluster, "before").await;
    cluster.kill(0);
    cluster.start(0);
    cluster.leader().await;
    works(&cluster, "after").await;
    assert_eq!(list(&cluster, 0, "/").await, ["/after-0", "/before-0"]);
}

#[tokio::test]
async fn a_node_of_another_cluster_is_not_accepted() {
    let _turn = shared_turn();
    // Node 2 forms its own cluster and stops. Then nodes 0 and 1 form a cluster. Their configuration names node 2 as
    // the third member. Node 2 does not know them.
    let mut cluster = Cluster::new(Setup::default());
    cluster.write_config("alone.yaml", &[2]);
    cluster.start_with(2, "alone.yaml", &["--bootstrap"]);
    cluster
        .until_status(2, "leads itself", |status| status.role() == Role::Leader)
        .await;
    cluster.touch(2, "/mine").await;
    let other = cluster.answers(2).await.cluster_id;
    cluster.terminate(2).await;
    cluster.write_config("two.yaml", &[0, 1]);
    for n in [0, 1] {
        cluster.start_with(n, "two.yaml", &["--bootstrap"]);
    }
    cluster.votes(&[0, 1]).await;
    for n in [0, 1] {
        cluster.terminate(n).await;
        cluster.start(n);
    }
    let leader = cluster.leader().await;

    cluster.start_with(2, "alone.yaml", &["--bootstrap"]);
    cluster
        .logged(leader, &format!("belongs to cluster {other}"))
        .await;
    // With the shared configuration, node 2 finds the other two nodes as well.
    cluster.terminate(2).await;
    cluster.start(2);
    let ours = cluster.answers(leader).await.cluster_id;
    cluster
        .logged(
            2,
            &format!("belongs to cluster {ours}, this node to cluster {other}"),
        )
        .await;

    // Both clusters continue separately.
    cluster
        .until_status(2, "leads itself", |status| status.role() == Role::Leader)
        .await;
    cluster.leader_of(&[0, 1]).await;
    cluster.touch(0, "/theirs").await;
    // Nothing may change in this time. It is long enough for several membership checks by each leader.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.touch(1, "/theirs-too").await;
    cluster.touch(2, "/mine-too").await;
    assert_eq!(list(&cluster, 0, "/").await, ["/theirs", "/theirs-too"]);
    assert_eq!(list(&cluster, 1, "/").await, ["/theirs", "/theirs-too"]);
    assert_eq!(list(&cluster, 2, "/").await, ["/mine", "/mine-too"]);
    let ours = cluster.answers(0).await;
    let foreign = cluster.answers(2).await;
    assert_eq!(foreign.cluster_id, other);
    assert_ne!(ours.cluster_id, other);
    assert_eq!(ours.members.len(), 2, "{ours:?}");
    assert_eq!(foreign.members.len(), 1, "{foreign:?}");
}
