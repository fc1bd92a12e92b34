//! Nodes with full disks: what they refuse and accept, and that they do not stop.

use minfs_state::space::SpaceStatus;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};

use super::cluster::{Cluster, TestNode, until};
use crate::testing::DiskIsFull;
use crate::types::TypeConfig;

impl TestNode {
    fn now(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    fn has_space(&self, yes: bool) {
        self.space
            .send_replace(SpaceStatus::with(if yes { 100 } else { 1 }, 100));
    }

    /// Returns how many messages its state has refused for a full disk.
    async fn disk_is_full(&self, yes: bool) -> usize {
        self.store.send(DiskIsFull(yes)).await.unwrap()
    }
}

#[actix_rt::test]
async fn a_follower_with_a_full_disk_refuses_writes_until_there_is_space() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let first = leader.write("before").await;
    let follower = cluster.nodes.iter().find(|n| n.id() != leader.id()).unwrap();
    follower.applied(first).await;
    let term = leader.now().current_term;
    let had = follower.now().last_log_index;

    follower.has_space(false);
    let mut last = 0;
    for i in 0..20 {
        last = leader.write(format!("without it {i}")).await;
    }
    // Meanwhile the full node receives many heartbeats, and remains a follower.
    for node in cluster.nodes.iter().filter(|n| n.id() != follower.id()) {
        node.applied(last).await;
    }
    assert_eq!(follower.now().last_log_index, had, "it accepted none of them");
    assert_eq!(follower.now().state, ServerState::Follower);

    follower.has_space(true);
    follower.applied(last).await;
    assert_eq!(follower.batches().await, leader.batches().await);
    assert_eq!(
        (leader.now().current_term, leader.now().state),
        (term, ServerState::Leader),
        "there was no election"
    );
}

#[actix_rt::test]
async fn full_followers_take_an_entry_that_nobody_else_can_commit() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for follower in cluster.nodes.iter().filter(|n| n.id() != leader.id()) {
        follower.space.send_replace(SpaceStatus::with(1 << 20, 1 << 30));
    }
    leader.write("the leader did not know yet").await;
    assert_eq!(leader.batches().await, ["the leader did not know yet"]);
}

#[actix_rt::test]
async fn a_cluster_with_full_disks_elects_a_leader_and_serves_reads() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let old = leader.id();
    let index = leader.write("before").await;
    for node in &cluster.nodes {
        node.applied(index).await;
        node.has_space(false);
    }
    let position = cluster.nodes.iter().position(|n| n.id() == old).unwrap();
    cluster.nodes.remove(position).raft.shutdown().await.unwrap();
    for node in &cluster.nodes {
        node.metrics("another leader", |m| m.current_leader.is_some_and(|id| id != old))
            .await;
    }
    // `leader` returns only once a majority has the new leader's first entry.
    let leader = cluster.leader().await;
    assert_eq!(leader.batches().await, ["before"]);
}

#[actix_rt::test]
async fn a_node_applies_nothing_while_its_disk_is_full_and_does_not_stop() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let index = leader.write("before").await;
    let follower = cluster.nodes.iter().find(|n| n.id() != leader.id()).unwrap();
    follower.applied(index).await;
    follower.disk_is_full(true).await;
    let index = leader.write("after").await;
    // The follower keeps trying to apply the entry.
    until(|| async { (follower.disk_is_full(true).await > 1).then_some(()) }).await;
    assert!(follower.now().last_applied.is_some_and(|id| id.index < index));
    follower.disk_is_full(false).await;
    follower.applied(index).await;
    assert_eq!(follower.batches().await, ["before", "after"]);
}

#[actix_rt::test]
async fn a_snapshot_fails_on_a_full_disk_and_succeeds_later() {
    let cluster = Cluster::start(1).await;
    let node = cluster.leader().await;
    let index = node.write("all there is").await;
    node.disk_is_full(true).await;
    node.raft.trigger().snapshot().await.unwrap();
    until(|| async { (node.disk_is_full(true).await > 0).then_some(()) }).await;
    assert_eq!(node.now().snapshot, None);
    // openraft ignores a trigger until it has handled the end of the failed snapshot.
    let covered = until(|| async {
        node.disk_is_full(false).await;
        node.raft.trigger().snapshot().await.unwrap();
        node.now().snapshot
    })
    .await;
    assert_eq!(covered.index, index);
    assert!(node.now().running_state.is_ok());
    node.write("and more").await;
}
