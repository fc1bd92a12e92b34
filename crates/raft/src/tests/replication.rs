//! Clusters elect leaders, replicate entries and send snapshots.

use super::cluster::{Cluster, TestNode, unfinished_snapshots};

#[actix_rt::test]
async fn three_nodes_elect_a_leader_and_agree() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut last = 0;
    for i in 0..50 {
        last = leader.write(format!("batch {i}")).await;
    }
    let big = leader.write(vec![1; 9 << 20]).await; // larger than a read, a flow control window and a frame
    assert!(big > last);
    for node in &cluster.nodes {
        node.applied(big).await;
        let batches = node.batches().await;
        assert_eq!(batches.len(), 51);
        assert_eq!(batches[49], "batch 49");
        assert_eq!(batches[50].len(), 9 << 20);
    }
}

#[actix_rt::test]
async fn a_restarted_node_catches_up_with_many_concurrent_writes() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await.id();
    let victim = cluster.nodes.iter().position(|node| node.id() != leader).unwrap();
    let (dir, node) = cluster.nodes.remove(victim).stop().await;

    let leader = cluster.leader().await;
    let writes = (0..300).map(|i| leader.write(vec![i as u8; 100_000]));
    let last = *futures::future::join_all(writes).await.iter().max().unwrap();

    let back = TestNode::start_in(dir, &node.name, &node.raft_addr, None).await;
    back.applied(last).await;
    assert_eq!(back.batches().await, leader.batches().await);
    assert_eq!(back.batches().await.len(), 300);
}

#[actix_rt::test]
async fn another_node_leads_after_the_leader_has_stopped() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await.id();
    cluster
        .nodes
        .iter()
        .find(|node| node.id() == old)
        .unwrap()
        .write("before")
        .await;
    let position = cluster.nodes.iter().position(|node| node.id() == old).unwrap();
    let (_dir, _node) = cluster.nodes.remove(position).stop().await;
    for node in &cluster.nodes {
        node.metrics("another leader", |m| {
            m.current_leader.is_some_and(|leader| leader != old)
        })
        .await;
    }
    let leader = cluster.leader().await;
    let index = leader.write("after").await;
    for node in &cluster.nodes {
        node.applied(index).await;
        assert_eq!(node.batches().await, ["before", "after"]);
    }
}

#[actix_rt::test]
async fn leadership_is_transferred_on_request() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    leader.write("before").await;
    let successor = cluster
        .nodes
        .iter()
        .find(|node| node.id() != leader.id())
        .unwrap();
    leader
        .raft
        .trigger()
        .transfer_leader(successor.id())
        .await
        .unwrap();
    for node in &cluster.nodes {
        node.metrics("the successor leads", |m| {
            m.current_leader == Some(successor.id())
        })
        .await;
    }
    assert_eq!(cluster.leader().await.id(), successor.id());
    successor.write("after").await;
    assert_eq!(successor.batches().await, ["before", "after"]);
}

#[actix_rt::test]
async fn a_late_learner_gets_a_snapshot() {
    let cluster = Cluster::start(1).await;
    let leader = &cluster.nodes[0];
    leader
        .metrics("leads", |m| m.current_leader == Some(leader.id()))
        .await;
    for i in 0..5 {
        leader.write(vec![i; 1 << 20]).await;
    }
    let covered = leader.write("the last in the snapshot").await;
    leader.raft.trigger().snapshot().await.unwrap();
    leader
        .metrics("snapshot", |m| m.snapshot.is_some_and(|id| id.index >= covered))
        .await;
    leader.raft.trigger().purge_log(covered).await.unwrap();
    leader
        .metrics("purged", |m| m.purged.is_some_and(|id| id.index >= covered))
        .await;
    leader.write("after the snapshot").await;

    let late = TestNode::start("meta-late", Some(cluster.id)).await;
    leader
        .raft
        .add_learner(late.id(), late.node.clone(), true)
        .await
        .unwrap();
    let index = leader.write("to all").await;
    late.applied(index).await;
    assert_eq!(late.batches().await, leader.batches().await);
    late.metrics("installed a snapshot", |m| {
        m.snapshot.is_some_and(|id| id.index >= covered)
    })
    .await;
    assert_eq!(unfinished_snapshots(late.dir.path()), Vec::<String>::new());
}
