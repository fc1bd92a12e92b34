//! Versions of objects with real servers: they outlive the past, count for quotas, and go by lifecycle rules. The steps through
//! S3 are in `tests/s3/versions.py`.

use std::fs::File;
use std::time::{Duration, SystemTime};

use minfs_client::Error;

use crate::s3::gateway::python;
use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, put};
use crate::support::process::run_ok;
use crate::support::s3_gateway::{Gateway, KEY};
use crate::support::wait::{eventually, until};

async fn cluster_without_a_past() -> (Cluster, DataServers) {
    let cluster = Cluster::formed(Setup {
        history: "{ keep: 0 }",
        ..Setup::with_nodes(1)
    })
    .await;
    let data_servers = DataServers::started(&cluster, 3).await;
    (cluster, data_servers)
}

/// Returns `false` if Python's modules are not installed.
fn steps(gateway: &Gateway, steps: &[&str]) -> bool {
    let command = python(gateway, "tests/s3/versions.py");
    command.is_some_and(|mut command| {
        run_ok(command.arg(&gateway.endpoint).args(steps));
        true
    })
}

/// Waits for a name that expires after all that has ended so far.
pub async fn until_the_past_has_expired(cluster: &Cluster) {
    done(&cluster.servers(), &["mkdir", "/last"]);
    done(&cluster.servers(), &["rm", "/last"]);
    let client = cluster.any_client().await;
    eventually("the past has expired", async || {
        matches!(client.history("/last").await, Err(Error::NotFound(_)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_stay_when_the_past_expires() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_without_a_past().await;
    let servers = cluster.servers();
    let gateway = Gateway::start(&servers, &[]);
    if !steps(
        &gateway,
        &[
            "the_version_null",
            "folders",
            "reads_while_others_write",
            "writes_at_once",
            "write",
        ],
    ) {
        return;
    }
    let local = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&local, b"minfs").unwrap();
    put(&servers, local.path(), "/kept/k/%self");
    done(&servers, &["rm", "-r", "/kept/dir"]);
    let said = done(&servers, &["quota", "/kept", "--bytes", "90020"]);
    assert!(
        said.contains("bytes: 90014 (90009 in noncurrent versions), at most 90020"),
        "{said}"
    );
    until_the_past_has_expired(&cluster).await;
    let checked: serde_json::Value =
        serde_json::from_str(&done(&servers, &["--json", "fsck", "--deep", "/kept"])).unwrap();
    assert_eq!(checked["kept"]["bytes"], 90009, "{checked}");
    assert_eq!(checked["deep"]["changed"], 0, "{checked}");
    steps(&gateway, &["all_are_there"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn lifecycle_rules_count_from_when_a_version_was_stored_or_replaced() {
    let _turn = shared_turn();
    let (mut cluster, _data_servers) = cluster_without_a_past().await;
    let servers = cluster.servers();
    let client = cluster.any_client().await;
    let local = tempfile::NamedTempFile::new().unwrap();
    let long_ago = SystemTime::now() - Duration::from_hours(100 * 24);
    File::open(&local).unwrap().set_modified(long_ago).unwrap();
    done(&servers, &["mkdir", "/rules"]);
    put(&servers, local.path(), "/rules/old-mtime");
    let gateway = Gateway::start(&servers, &[]);
    if !steps(&gateway, &["set_rules"]) {
        return;
    }
    // A gateway applies the rules when it starts. The loader expands `$LIB`.
    let environment = [
        ("MINFS_ACCESS_KEY", KEY[0]),
        ("MINFS_SECRET_KEY", KEY[1]),
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
        ("FAKETIME", "+10d"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let ahead = Gateway::start_with(&servers, &[], &environment);
    let has_expired = async || client.find("/then/old").await.ok()?.is_none().then_some(());
    until("the rule of the last bucket is applied", EVENTUALLY, has_expired).await;
    drop(ahead);
    steps(&gateway, &["nothing_has_expired"]);

    // Ten days pass for the MetaServer, too.
    cluster.kill(0);
    for (name, value) in &environment[2..] {
        cluster.environment(0, name, value.as_ref());
    }
    cluster.start(0);
    cluster.leader().await;
    done(&servers, &["mkdir", "/later"]);
    let _ahead = Gateway::start_with(&servers, &[], &environment);
    eventually("the last rule is applied", async || {
        matches!(
            client.stat_version("/rules", "marker/k", "").await,
            Err(Error::NotFound(_))
        )
    })
    .await;
    steps(
        &gateway,
        &["rules_were_applied", "a_date_in_the_future_proves_nothing"],
    );
}
