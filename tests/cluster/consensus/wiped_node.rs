//! A node that lost its disk is a new node (design rule 9). The cluster recognises it and does not count its vote.
//! The node receives the data and then votes again, without an operator.

use std::time::Duration;

use minfs_proto::admin::Role;
use minfs_proto::dfs::FileType;
use tonic::Code;

use crate::support::cluster::{Cluster, Setup, members, shared_turn};
use crate::support::load::{Load, list};
use crate::support::requests;

#[tokio::test]
async fn a_wiped_node_becomes_a_voter_again() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let load = Load::start(&cluster, "/load", &cluster.all(), 2).await;
    load.goes_on(60).await;
    let leader = cluster.leader().await;
    // First a follower is wiped, then the leader.
    for wiped in [cluster.others(leader)[0], leader] {
        let before = cluster.answers(wiped).await;
        cluster.kill(wiped);
        cluster.wipe(wiped);
        load.goes_on(30).await;
        let rest = cluster.others(wiped);
        let leader = cluster.leader_of(&rest).await;
        cluster.start(wiped);

        let name = cluster.node(wiped).name.clone();
        let after = cluster
            .until_status(wiped, "votes as a new incarnation", |status| {
                members(status).get(&name) == Some(&(status.incarnation, true))
            })
            .await;
        assert_ne!(after.incarnation, before.incarnation);
        assert_eq!(after.cluster_id, before.cluster_id);
        let filled = format!("(incarnation {}) as a learner", after.incarnation);
        let promoted = format!("(incarnation {}) has caught up and votes", after.incarnation);
        let log = cluster.log(leader);
        let at = |text: &str| {
            log.find(text)
                .unwrap_or_else(|| panic!("the leader did not log {text:?}"))
        };
        assert!(at(&filled) < at(&promoted), "a learner first, and then a voter");
        // The old incarnation is no member any more.
        cluster.complete().await;
        load.goes_on_through(&cluster.all(), 20).await;

        // The new incarnation's vote counts: when another node is down, a write needs it.
        let other = cluster.others(leader).into_iter().find(|n| *n != wiped).unwrap();
        cluster.kill(other);
        load.goes_on_through(&[wiped], 5).await;
        cluster.start(other);
        cluster.level().await;
    }
    let done = load.stop().await;
    done.is_seen_through(&cluster, &cluster.all()).await;
}

#[tokio::test]
async fn a_wiped_voter_does_not_elect_a_stale_leader() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    // Node A leads, and node C is behind.
    let a = cluster.leader().await;
    let [b, c] = cluster.others(a).try_into().unwrap();
    let client = cluster.client(a).await;
    client.create("/before", FileType::File).await.unwrap();
    cluster.level().await;
    let c_has = cluster.answers(c).await.last_log_index.unwrap();
    cluster.kill(c);
    for n in 0..20 {
        let path = format!("/acknowledged-{n:02}");
        client.create(&path, FileType::File).await.unwrap();
    }
    let term = cluster.answers(a).await.term;
    // Node B is wiped, and node A is killed.
    cluster.kill(b);
    cluster.wipe(b);
    cluster.kill(a);

    // Node C and the empty node B run.
    cluster.start(c);
    cluster.start(b);
    let fresh = cluster.answers(b).await;
    assert_eq!(
        (fresh.role(), fresh.last_log_index.unwrap_or(0)),
        (Role::Learner, 0),
        "{fresh:?}"
    );
    // Node C has its old log. It gets no heartbeat from A and starts an election.
    cluster
        .until_status(c, "knows no leader", |status| {
            status.leader.is_none() && status.last_log_index == Some(c_has)
        })
        .await;
    // C must not win. The test waits several times as long as an election takes.
    let begun = std::time::Instant::now();
    while begun.elapsed() < Duration::from_secs(4) {
        for n in [b, c] {
            let status = cluster.answers(n).await;
            assert_ne!(status.role(), Role::Leader, "{status:?}");
            assert_eq!(status.leader, None, "{status:?}");
            assert_eq!(
                status.last_log_index.unwrap_or(0),
                if n == c { c_has } else { 0 },
                "{status:?}"
            );
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut at_b = cluster.raw(b);
    let mut at_c = cluster.raw(c);
    let create = requests::create("/lost", FileType::File);
    let stat = requests::stat("/acknowledged-00");
    let (written, read) = tokio::join!(at_b.create_node(create), at_c.get_node_info(stat));
    for refused in [written.unwrap_err(), read.unwrap_err()] {
        std::assert_matches!(
            refused.code(),
            Code::Unavailable | Code::DeadlineExceeded,
            "{refused:?}"
        );
    }

    // Node A starts again.
    cluster.start(a);
    cluster.complete().await;
    assert!(cluster.answers(a).await.term > term);
    for n in cluster.all() {
        let seen = list(&cluster, n, "/").await;
        assert_eq!(seen.len(), 21, "through node {n}: {seen:?}");
    }
    // All three nodes vote: any two of them are a majority.
    for n in cluster.all() {
        cluster.kill(n);
        let rest = cluster.others(n);
        cluster.leader_of(&rest).await;
        cluster.touch(rest[0], &format!("/without-{n}")).await;
        cluster.start(n);
        cluster.level().await;
    }
}
