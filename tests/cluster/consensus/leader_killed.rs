//! The leader is killed with SIGKILL under load, several times. Writes continue through the other nodes within two
//! seconds, and no acknowledged change is lost. `faults/slow_disks.rs` tests what slow flushes add to that time.
//!
//! `MINFS_FAILOVERS=10` kills ten leaders. The default is three.

use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, FAILOVER, Setup, turn};
use crate::support::load::Load;

/// The number of clients for each node.
const CLIENTS: usize = 4;

#[tokio::test]
async fn no_acknowledged_change_is_lost_when_leaders_are_killed_under_load() {
    let _turn = turn();
    let failovers = std::env::var("MINFS_FAILOVERS").map_or(3, |count| count.parse().unwrap());
    let mut cluster = Cluster::formed(Setup {
        in_memory: true,
        ..Setup::default()
    })
    .await;
    let load = Load::start(&cluster, "/load", &cluster.all(), CLIENTS).await;
    let mut elections = Vec::new();
    let mut pauses = Vec::new();
    for round in 1..=failovers {
        let leader = cluster.leader().await;
        load.goes_on_through(&cluster.all(), 20).await;
        let term = cluster.answers(leader).await.term;
        let rest = cluster.others(leader);

        let killed = Instant::now();
        cluster.kill(leader);
        // The old leader may still have answered a request that began before this moment.
        let dead = Instant::now();
        cluster.new_leader(&rest, term).await;
        let elected = killed.elapsed();
        let writes = load.first_after(dead).await - killed;
        load.goes_on_through(&rest, 10).await;
        println!("failover {round}: a new leader after {elected:.2?}, the first write after {writes:.2?}");
        elections.push(elected);
        pauses.push(writes);

        cluster.start(leader);
        cluster.level().await;
    }
    let done = load.stop().await;
    println!(
        "{} creates acknowledged, {} failed; leader: {}; first write: {}",
        done.book.acknowledged.len(),
        done.book.failed.len(),
        summary(&mut elections),
        summary(&mut pauses),
    );
    done.is_seen_through(&cluster, &cluster.all()).await;
    let slow: Vec<_> = pauses.iter().filter(|pause| **pause > FAILOVER).collect();
    assert!(
        slow.is_empty(),
        "writes waited longer than {FAILOVER:?}: {slow:?}"
    );
}

fn summary(times: &mut [Duration]) -> String {
    times.sort_unstable();
    let least = times[0];
    let median = times[times.len() / 2];
    let most = times[times.len() - 1];
    format!("least {least:.2?}, median {median:.2?}, most {most:.2?}")
}
