//! A time before the cluster existed is refused. It does not look like a cluster without files.

use std::fs::{self, File};
use std::time::SystemTime;

use chrono::Utc;
use minfs_client::{Error, Moment};

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, minfs};
use crate::support::wait::until;

/// A time after everything that has happened, and before everything that follows.
async fn between_changes() -> String {
    let now = Utc::now();
    let passed = async || (Utc::now().timestamp_millis() > now.timestamp_millis()).then_some(());
    until("the millisecond is over", EVENTUALLY, passed).await;
    now.to_rfc3339()
}

#[track_caller]
fn refused(servers: &str, arguments: &[&str], code: i32, why: &str) {
    let output = minfs(servers, arguments).output().unwrap();
    crate::single_server::first_steps::refused(&output, code, why);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_takes_it_for_an_empty_tree() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let servers = cluster.servers();
    let local = tempfile::tempdir().unwrap();
    fs::write(local.path().join("precious"), "mine").unwrap();
    let out = local.path().to_str().unwrap();

    let empty = between_changes().await;
    done(&servers, &["mkdir", "/first"]);
    let with_first = between_changes().await;
    done(&servers, &["rm", "/first"]);
    let empty_again = between_changes().await;
    done(&servers, &["mkdir", "-p", "/p/below"]);

    for at in ["2001-01-01T00:00:00Z", "1h ago", "100years"] {
        for command in [
            &["sync", "--delete", "minfs:/", out][..],
            &["sync", "--delete", "minfs:/p", out],
            &["sync", "--delete", "minfs:/", "minfs:/p"],
            &["cp", "-r", "minfs:/", out],
            &["ls", "/"],
            &["du", "/"],
            &["stat", "/"],
            &["cat", "/f"],
            &["restore", "/", "--to", "/then"],
            &["snapshot", "create", "early"],
        ] {
            refused(
                &servers,
                &[command, &["--at", at]].concat(),
                5,
                "before the cluster existed",
            );
        }
    }
    let listed = cluster.any_client().await.at(Moment::time(1000)).list("/").await;
    std::assert_matches!(listed, Err(Error::FailedPrecondition(_)));
    // The cluster existed, but the source did not.
    refused(
        &servers,
        &["sync", "--delete", "--at", &with_first, "minfs:/p", out],
        3,
        "/p",
    );
    assert_eq!(fs::read(local.path().join("precious")).unwrap(), b"mine");
    assert_eq!(done(&servers, &["ls", "-R", "/"]), "/p\n/p/below\n");
    assert_eq!(done(&servers, &["ls", "--at", &empty, "/"]), "");

    // Nodes that have replaced the first ones know only the state.
    for n in cluster.all() {
        assert!(cluster.terminate(n).await.success());
        let identity = File::open(cluster.data_dir(n).join("raft/identity")).unwrap();
        identity.set_modified(SystemTime::now()).unwrap();
    }
    cluster.start_each(cluster.all());
    cluster.complete().await;
    assert_eq!(done(&servers, &["ls", "--at", &with_first, "/"]), "first\n");
    assert_eq!(done(&servers, &["ls", "--at", &empty_again, "/"]), "");
    refused(
        &servers,
        &["ls", "--at", "1h ago", "/"],
        5,
        "before the cluster existed",
    );
}
