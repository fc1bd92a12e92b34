//! The log after a normal restart has no error and no warning, because the operator has nothing to do.

use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::load::Load;

/// The lines of a log that need an operator's attention: errors and warnings.
fn alarms(log: &str) -> Vec<&str> {
    log.lines()
        .filter(|line| {
            [" ERROR ", " WARN ", "panicked"]
                .iter()
                .any(|alarm| line.contains(alarm))
        })
        .collect()
}

#[tokio::test]
async fn a_normal_restart_logs_no_error_and_no_warning() {
    let _turn = shared_turn();
    // On a busy disk, the nodes would rightly warn of slow flushes.
    let mut cluster = Cluster::formed(Setup {
        in_memory: true,
        ..Setup::default()
    })
    .await;
    let load = Load::start(&cluster, "/load", &cluster.all(), 2).await;
    load.goes_on(20).await;
    for _ in 0..2 {
        let leader = cluster.leader().await;
        for n in [cluster.others(leader)[0], leader] {
            cluster.terminate(n).await;
            load.goes_on_through(&cluster.running(), 10).await;
            cluster.start(n);
            cluster.level().await;
            load.goes_on_through(&cluster.all(), 10).await;
        }
    }
    load.stop().await;
    for n in cluster.all() {
        cluster.terminate(n).await;
    }
    cluster.start_each(cluster.all());
    cluster.level().await;
    for n in cluster.all() {
        cluster.terminate(n).await;
    }
    let said: Vec<_> = cluster.all().into_iter().map(|n| (n, cluster.log(n))).collect();
    for (n, log) in &said {
        println!("--- node {n}\n{}", alarms(log).join("\n"));
    }
    assert!(said.iter().all(|(_, log)| alarms(log).is_empty()));
}
