//! Elections on slow disks, with the default timeouts.

use std::time::{Duration, Instant};

use futures::future::join_all;

use crate::machine::Preload;
use crate::support::cluster::{Cluster, Setup, turn};

/// Returns the time from the kill of the leader until a write is acknowledged. Flushes take so many milliseconds at each node.
async fn failover(flushes_ms: [u64; 3], busy: Duration) -> Duration {
    // Snapshots purge the log, which has flushes of its own.
    let mut cluster = Cluster::new(Setup::with_snapshots("1s", 4));
    let preload = Preload::install(&mut cluster);
    let leader = cluster.form().await;
    let client = cluster.any_client().await;
    let term = cluster.answers(leader).await.term;
    for (after, ms) in flushes_ms.into_iter().enumerate() {
        preload.slow_flushes((leader + after) % 3, Duration::from_millis(ms));
    }
    let began = Instant::now();
    let writers = (0..4).map(async |writer| {
        for n in (0..).take_while(|_| began.elapsed() < busy) {
            client
                .create_with_parents(&format!("/{writer}-{n}"))
                .await
                .unwrap();
        }
    });
    join_all(writers).await;
    assert_eq!(cluster.answers(leader).await.term, term, "the leader has changed");
    if flushes_ms[0] > 100 {
        cluster.logged(leader, "is slow: a flush takes").await;
    }
    cluster.kill(leader);
    let killed = Instant::now();
    client.create_with_parents("/after").await.unwrap();
    killed.elapsed()
}

#[tokio::test]
async fn a_cluster_with_flushes_of_500_ms_keeps_its_leader_and_elects_another() {
    let _turn = turn();
    failover([500; 3], Duration::from_secs(4)).await;
}

#[tokio::test]
#[ignore = "takes three minutes"]
async fn the_time_of_a_failover_follows_the_flushes() {
    let _turn = turn();
    for flushes_ms in [[0; 3], [50; 3], [200; 3], [500; 3], [0, 500, 500], [500, 0, 500]] {
        let mut times = Vec::new();
        for _ in 0..5 {
            times.push(failover(flushes_ms, Duration::from_secs(3)).await);
        }
        times.sort();
        println!("flushes of {flushes_ms:?} ms: {times:.2?}");
        let slowest = flushes_ms.into_iter().max().unwrap();
        assert!(times[2] < Duration::from_millis(1000 + 16 * slowest));
    }
}
