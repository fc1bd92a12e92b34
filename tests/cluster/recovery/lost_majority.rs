//! Two of three MetaServers are lost for good. The last one becomes a cluster of its own, without the newest files. Nothing
//! that it has is lost, no number is used twice, and no old data are mixed in.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Output;
use std::time::Instant;

use minfs_proto::admin::Role;

use super::{file, metaserver, put_files, text};
use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, got};
use crate::support::wait::{eventually, until};

/// Runs `metaserver recover` and types an answer.
fn recover(data_dir: &Path, answer: &str) -> Output {
    metaserver(&["recover", "--data-dir", data_dir.to_str().unwrap()], answer)
}

#[tokio::test]
async fn one_of_three_nodes_becomes_a_cluster_of_its_own() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup {
        cluster: "{ heartbeat_timeout: 3s, permanent_down_threshold: 6s, default_replication: 2 }",
        scheduler: "{ fsck_interval: 1s, gc_interval: 1s, write_lease: 1s, orphan_grace: 2s }",
        history: "{ keep: 0 }",
        ..Setup::default()
    })
    .await;
    let mut data = DataServers::started(&cluster, 3).await;
    let servers = cluster.servers();
    put_files(&data, &servers, "kept", 5);
    cluster.level().await;

    // The newest files are on nodes `a` and `b` only.
    let [a, b, last] = [0, 1, 2];
    cluster.kill(last);
    let unknown = put_files(&data, &servers, "unknown", 3);
    assert!(!unknown.is_empty());
    let refused = recover(cluster.data_dir(last), "yes\n");
    assert!(
        !refused.status.success(),
        "the others have a majority: {}",
        text(&refused)
    );
    assert!(
        text(&refused).contains(&cluster.node(a).name),
        "{}",
        text(&refused)
    );
    cluster.kill(a);
    cluster.kill(b);
    cluster.wipe(b);

    let refused = recover(cluster.data_dir(last), "no\n");
    assert!(
        !refused.status.success() && text(&refused).contains("nothing was changed"),
        "{}",
        text(&refused)
    );
    let refused = recover(&cluster.dir().join("nowhere"), "yes\n");
    assert!(
        !refused.status.success() && text(&refused).contains("nowhere"),
        "{}",
        text(&refused)
    );
    let begun = Instant::now();
    let recovered = recover(cluster.data_dir(last), "yes\n");
    println!("{}", text(&recovered));
    assert!(recovered.status.success());
    cluster.start(last);
    cluster
        .until_status(last, "leads itself", |status| status.role() == Role::Leader)
        .await;
    let refused = recover(cluster.data_dir(last), "yes\n");
    assert!(!refused.status.success(), "it runs: {}", text(&refused));

    // Clients and DataServers go on.
    let client = cluster.any_client().await;
    data.alive(&client, 3).await;
    println!(
        "the cluster serves {:?} after the recovery began",
        begun.elapsed()
    );
    for n in 0..5 {
        assert_eq!(got(&servers, &format!("/kept-{n}")), file("kept", n));
    }
    let new = put_files(&data, &servers, "new", 5);
    assert!(new.iter().all(|block| *block > 1 << 40), "{new:?}");
    for n in 0..5 {
        assert_eq!(got(&servers, &format!("/new-{n}")), file("new", n));
    }

    // Blocks of files that the cluster does not know stay until the operator says otherwise.
    until("the blocks are held back", EVENTUALLY, async || {
        let upkeep = client.upkeep().await.ok()?;
        let held_back: u64 = upkeep.data_servers.iter().map(|server| server.held_back).sum();
        (held_back >= unknown.len() as u64).then_some(())
    })
    .await;
    let there: BTreeSet<_> = data.replicas().into_keys().collect();
    assert!(unknown.is_subset(&there), "{unknown:?} {there:?}");
    done(&servers, &["fsck", "--allow-mass-delete"]);
    eventually("the blocks are deleted", async || {
        let there: BTreeSet<_> = data.replicas().into_keys().collect();
        unknown.is_disjoint(&there)
    })
    .await;

    // An empty node is refilled. One with old data stops by itself.
    cluster.start(b);
    cluster
        .until_status(last, "has two voters", |status| {
            status.members.iter().filter(|member| member.voter).count() == 2
        })
        .await;
    cluster.start(a);
    cluster
        .logged(a, "the cluster was recovered without this node")
        .await;
    until("it has stopped", EVENTUALLY, async || cluster.ended(a)).await;
    cluster.wipe(a);
    cluster.start(a);
    cluster.complete_and_level().await;
    cluster.kill(last);
    for n in 0..5 {
        assert_eq!(got(&servers, &format!("/kept-{n}")), file("kept", n));
    }
}
