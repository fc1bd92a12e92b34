//! A follower's lease holds across its restart, also if its election timeout changes.

use std::fs;
use std::time::{Duration, Instant};

use minfs_proto::dfs::GetNodeInfoRequest;

use crate::support::cluster::{Cluster, Setup, shared_turn};

/// 40 % of the election timeouts, 5 s and 500 ms.
const LONG_LEASE: Duration = Duration::from_secs(2);
const SHORT_LEASE: Duration = Duration::from_millis(200);

/// A cluster with the long lease, and its leader.
async fn formed() -> (Cluster, usize) {
    let mut cluster = Cluster::formed(Setup {
        reads: "lease",
        election_timeout: "5s",
        ..Setup::default()
    })
    .await;
    let config = fs::read_to_string(cluster.dir().join("config.yaml")).unwrap();
    let config = config.replace("election_timeout: 5s", "election_timeout: 500ms");
    fs::write(cluster.dir().join("short.yaml"), config).unwrap();
    let leader = cluster.leader().await;
    (cluster, leader)
}

fn restart_with_short_lease(cluster: &mut Cluster, n: usize) {
    cluster.kill(n);
    cluster.start_with(n, "short.yaml", &[]);
}

#[tokio::test]
async fn followers_that_restart_elect_nobody_while_their_leader_has_its_lease() {
    let _turn = shared_turn();
    let (mut cluster, leader) = formed().await;
    let rest = cluster.others(leader);
    let term = cluster.answers(leader).await.term;
    let before_the_lease = Instant::now();
    cluster.touch(leader, "/a").await;
    cluster.pause(leader);
    rest.iter()
        .for_each(|n| restart_with_short_lease(&mut cluster, *n));
    cluster.new_leader(&rest, term).await;
    assert!(before_the_lease.elapsed() > LONG_LEASE);
}

#[tokio::test]
async fn a_leader_trusts_no_longer_lease_than_its_followers_grant() {
    let _turn = shared_turn();
    let (mut cluster, leader) = formed().await;
    let rest = cluster.others(leader);
    for n in &rest {
        restart_with_short_lease(&mut cluster, *n);
        cluster
            .until_status(*n, "follows", |status| status.leader.is_some())
            .await;
    }
    rest.iter().for_each(|n| cluster.kill(*n));
    tokio::time::sleep(SHORT_LEASE).await;
    let mut request = tonic::Request::new(GetNodeInfoRequest { path: "/".to_owned() });
    request.set_timeout(Duration::from_millis(500));
    cluster.raw(leader).get_node_info(request).await.unwrap_err();
}
