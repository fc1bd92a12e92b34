//! A leader loses its connection to both followers but not to its clients. It stops acknowledging writes and
//! answering linearizable reads. The others elect a new leader and continue. When the connection is back, the old
//! leader becomes a follower, and its unacknowledged writes are not visible. The same holds for a leader that is
//! paused and continues later.

use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt, join_all};
use minfs_proto::admin::Role;
use minfs_proto::dfs::{FileType, GetLeaderRequest, GetNodeInfoRequest};
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, FAILOVER, Setup, turn};
use crate::support::load::{Load, list};
use crate::support::network::Network;
use crate::support::requests;
use crate::support::wait::eventually;

/// The server's time limit of 5 s, and some extra time for a busy machine.
const BOUND: Duration = Duration::from_millis(5500);

/// A request, the time until its answer, and the answer.
type Answer = BoxFuture<'static, (String, Duration, Result<(), Status>)>;

/// Sends ten writes and ten reads to one node.
fn asks(cluster: &Cluster, n: usize, name: &str) -> Vec<Answer> {
    let one = |number| {
        let mut client = cluster.raw(n);
        let path = format!("/{name}-{number}");
        async move {
            let begun = Instant::now();
            if number % 2 == 0 {
                let request = requests::create(&path, FileType::File);
                let answer = client.create_node(request).await.map(drop);
                (format!("the write of {path}"), begun.elapsed(), answer)
            } else {
                let request = requests::stat("/load");
                let answer = client.get_node_info(request).await.map(drop);
                ("a read".to_owned(), begun.elapsed(), answer)
            }
        }
        .boxed()
    };
    (0..20).map(one).collect()
}

async fn all_refused(asked: Vec<Answer>) {
    for (what, took, answer) in join_all(asked).await {
        match answer {
            Ok(()) => panic!("{what} succeeded at a leader without followers"),
            Err(status) => {
                let honest = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
                assert!(honest, "{what}: {status:?}");
            }
        }
        assert!(took <= BOUND, "{what} was answered only after {took:?}");
    }
}

#[tokio::test]
async fn a_leader_without_followers_acknowledges_nothing() {
    let _turn = turn();
    let Some(network) = Network::new(3) else { return };
    let (mut cluster, leader) = Cluster::led(Setup {
        places: network.places(),
        ..Setup::default()
    })
    .await;
    let rest = cluster.others(leader);
    let term = cluster.answers(leader).await.term;
    let load = Load::start(&cluster, "/load", &cluster.all(), 2).await;
    load.goes_on_through(&cluster.all(), 20).await;

    // The old leader still appends these writes to its own log. They reach no other node.
    network.cut(leader);
    let cut = Instant::now();
    let early = tokio::spawn(all_refused(asks(&cluster, leader, "early")));
    let (_, new_term) = cluster.new_leader(&rest, term).await;
    let elected = cut.elapsed();
    // From here on there is another leader. Every answer of the old one could be wrong now.
    let moment = Instant::now();
    let late = all_refused(asks(&cluster, leader, "late"));
    let on = load.goes_on_through(&rest, 20);
    tokio::join!(late, on);
    early.await.unwrap();
    // The node knows that it does not lead any more.
    eventually("the isolated node names no leader", async || {
        let answer = cluster
            .raw(leader)
            .get_leader(GetLeaderRequest {})
            .await
            .unwrap()
            .into_inner();
        answer.leader.is_none()
    })
    .await;
    println!("cut off: the others had a leader after {elected:.2?}");
    assert!(elected <= FAILOVER, "{elected:?}");

    network.heal(leader);
    let healed = Instant::now();
    let status = cluster
        .until_status(leader, "follows", |status| {
            status.role() == Role::Follower && status.term >= new_term
        })
        .await;
    println!(
        "healed: it follows in term {} after {:.2?}",
        status.term,
        healed.elapsed()
    );
    cluster.level().await;
    load.goes_on_through(&cluster.all(), 20).await;
    let done = load.stop().await;
    let too_late: Vec<_> = done
        .book
        .acknowledged
        .iter()
        .filter(|ack| ack.node == leader && ack.asked >= moment && ack.answered < healed)
        .collect();
    assert!(
        too_late.is_empty(),
        "acknowledged by a leader that was cut off: {too_late:#?}"
    );
    done.is_seen_through(&cluster, &cluster.all()).await;
    let trees = [
        list(&cluster, 0, "/load").await,
        list(&cluster, 1, "/load").await,
        list(&cluster, 2, "/load").await,
    ];
    assert!(trees[0] == trees[1] && trees[1] == trees[2], "the nodes differ");
    for n in cluster.all() {
        assert_eq!(
            list(&cluster, n, "/").await,
            ["/load"],
            "unacknowledged writes are seen through node {n}"
        );
    }
}

/// Pauses a leader that has unanswered requests. When it continues, it does not know yet that there is a new leader.
async fn sleeper(mode: &'static str) {
    let mut cluster = Cluster::formed(Setup {
        reads: mode,
        ..Setup::default()
    })
    .await;
    let mut leader = cluster.leader().await;
    for round in 0..3 {
        let rest = cluster.others(leader);
        let term = cluster.answers(leader).await.term;
        // The connection is open before the leader is paused.
        let mut at_sleeper = cluster.raw(leader);
        let path = format!("/while-asleep-{round}");
        let request = GetNodeInfoRequest { path: path.clone() };
        assert_eq!(
            at_sleeper
                .get_node_info(request.clone())
                .await
                .unwrap_err()
                .code(),
            Code::NotFound
        );
        cluster.pause(leader);
        let (next, _) = cluster.new_leader(&rest, term).await;
        cluster.touch(next, &path).await;
        let reads = (0..8).map(|_| {
            let mut client = at_sleeper.clone();
            let request = request.clone();
            tokio::spawn(async move { client.get_node_info(request).await })
        });
        let reads: Vec<_> = reads.collect();
        // Gives the requests time to leave the client. If some have not left, the test is weaker but not wrong.
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.resume(leader);
        for read in reads {
            match read.await.unwrap() {
                Ok(_) => {}
                Err(status) => {
                    let honest = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
                    assert!(honest, "stale answer with {mode} reads: {status:?}");
                }
            }
        }
        leader = cluster.leader().await;
    }
}

#[tokio::test]
async fn a_paused_leader_answers_no_stale_read() {
    let _turn = turn();
    sleeper("linearizable").await;
}

#[tokio::test]
async fn a_leader_whose_lease_expired_in_a_pause_answers_no_stale_read() {
    let _turn = turn();
    sleeper("lease").await;
}
