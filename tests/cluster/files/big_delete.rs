//! The delete of a large directory tree is answered at once. Other requests stay fast while the records are removed
//! in the background, after the tree has expired.
//!
//! `MINFS_TREE_FILES` sets the number of files in the tree (20,000 by default).

use std::time::{Duration, Instant};

use minfs_client::{Kind, Operation};
use minfs_proto::dfs::FileType;
use minfs_proto::v1::Create;

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, turn};

/// The number of files in each directory.
const WIDTH: usize = 1000;

#[tokio::test]
async fn deleting_a_large_tree_is_answered_at_once_and_other_requests_stay_fast() {
    let _turn = turn();
    let files: usize = std::env::var("MINFS_TREE_FILES").map_or(20_000, |files| files.parse().unwrap());
    let setup = Setup {
        history: "{ keep: 0 }",
        ..Setup::default()
    };
    let (cluster, leader) = Cluster::led(setup).await;
    let client = cluster.client(leader).await;
    client.create("/beside", FileType::File).await.unwrap();
    client.create("/tree", FileType::Directory).await.unwrap();
    for d in 0..files.div_ceil(WIDTH) {
        let create = |path: String, kind: Kind| {
            Operation::Create(Create {
                target: Some(path.as_str().into()),
                kind: kind.into(),
                ..Create::default()
            })
        };
        client
            .change(create(format!("/tree/{d}"), Kind::Directory))
            .await
            .unwrap();
        let names =
            (d * WIDTH..files.min((d + 1) * WIDTH)).map(|n| create(format!("/tree/{d}/{n}"), Kind::File));
        for created in client.change_each(names.collect()).await.unwrap() {
            created.unwrap();
        }
    }

    let undisturbed = stats(&client, 200, async || true).await;
    let begun = Instant::now();
    client.delete("/tree", true).await.unwrap();
    let deleting = begun.elapsed();

    // The records are removed in one go, which begins within a second.
    let mut begun_to_reclaim = false;
    let of_leader = cluster.any_client().await;
    let meanwhile = stats(&client, usize::MAX, async || {
        let reclaiming = of_leader.upkeep().await.unwrap().reclaiming;
        begun_to_reclaim |= reclaiming;
        reclaiming || !begun_to_reclaim
    })
    .await;
    let reclaiming = begun.elapsed();
    println!(
        "{files} files: deleted in {deleting:?}, reclaimed in {reclaiming:?}; stat before {}, meanwhile {}",
        told(&undisturbed),
        told(&meanwhile)
    );
    assert!(deleting < Duration::from_secs(1), "deleting took {deleting:?}");
    let slowest = meanwhile.last().unwrap();
    assert!(*slowest < Duration::from_secs(1), "a stat took {slowest:?}");
    assert!(
        meanwhile.len() > 10,
        "the records were removed before the test could measure"
    );
}

/// Sends one stat after the other as long as `go_on` is true. Returns the duration of each, sorted.
async fn stats(
    client: &minfs_client::Client,
    most: usize,
    mut go_on: impl AsyncFnMut() -> bool,
) -> Vec<Duration> {
    let begun = Instant::now();
    let mut took = Vec::new();
    while took.len() < most && go_on().await {
        let asked = Instant::now();
        client.stat("/beside").await.unwrap();
        took.push(asked.elapsed());
        assert!(begun.elapsed() < 10 * EVENTUALLY, "reclaiming does not end");
    }
    took.sort_unstable();
    took
}

fn told(sorted: &[Duration]) -> String {
    let at = |share: usize| sorted[(sorted.len() - 1) * share / 100];
    format!(
        "{:?} median, {:?} p99, {:?} at most ({} of them)",
        at(50),
        at(99),
        at(100),
        sorted.len()
    )
}
