//! A cluster without clients uses little processor time: its nodes only send and receive heartbeats.

use std::time::Duration;

use crate::support::cluster::{Cluster, Setup, turn};

/// How long the test watches the cluster.
const WATCHED: Duration = Duration::from_secs(3);

#[tokio::test]
async fn an_idle_node_uses_little_of_the_processor_also_beside_a_dead_one() {
    let _turn = turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    cluster.complete().await;
    assert_idle(&cluster).await;
    let dead = cluster.leader().await;
    cluster.kill(dead);
    cluster.leader_of(&cluster.others(dead)).await;
    assert_idle(&cluster).await;
}

async fn assert_idle(cluster: &Cluster) {
    let running = cluster.running().into_iter();
    let before = Vec::from_iter(running.map(|n| (n, cluster.processor_time(n))));
    // This sleep is the time of the measurement. The test shows that almost nothing happens in it.
    tokio::time::sleep(WATCHED).await;
    for (n, before) in before {
        let used = cluster.processor_time(n) - before;
        println!("node {n} used {used:?} of {WATCHED:?}");
        assert!(
            used < WATCHED / 4,
            "node {n} used {used:?} of {WATCHED:?} doing nothing"
        );
    }
}
