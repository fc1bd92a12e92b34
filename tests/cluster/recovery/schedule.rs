//! Backups on a schedule, to a real S3 server: they are made, read back, deleted when they are old, and shown to the monitoring.

use std::path::Path;

use super::text;
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::http::metric;
use crate::support::minfs::{ended, minfs};
use crate::support::s3::S3;
use crate::support::wait::{eventually, until};

#[tokio::test]
async fn the_leader_makes_backups_and_deletes_old_ones() {
    let _turn = shared_turn();
    let Some(mut s3) = S3::start("disaster").await else {
        return;
    };
    let mut cluster = Cluster::new(Setup {
        history: "{ keep: 2s }",
        backup: "{ to: 's3://disaster/minfs', every: 1s, keep: 3s, with_content: false }".to_owned(),
        ..Setup::with_nodes(1)
    });
    let environment = s3.environment();
    for (name, value) in &environment {
        cluster.environment(0, name, Path::new(value));
    }
    cluster.form().await;
    let servers = cluster.servers();
    let run = |arguments: &[&str]| {
        let mut command = minfs(&servers, arguments);
        let output = ended(command.envs(environment.clone()).spawn().unwrap(), arguments[1]);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output));
        text(&output)
    };
    let names = |list: &str| -> Vec<String> {
        let words = list.split_whitespace().filter(|word| word.starts_with("backup-"));
        words.map(str::to_owned).collect()
    };

    let first = until("there are two backups", EVENTUALLY, async || {
        let found = names(&run(&["backup", "list"]));
        (found.len() >= 2).then(|| (found[0].clone(), found[found.len() - 1].clone()))
    });
    // The first one is deleted soon.
    let (first, last) = first.await;
    assert!(run(&["backup", "verify", &last]).contains(&last));
    assert!(run(&["backup", "verify"]).contains("sound"));
    // On a busy machine, one snapshot can expire before the next backup has begun.
    eventually("a backup has a snapshot", async || {
        run(&["snapshot", "list"]).contains("backup-")
    })
    .await;
    eventually("the first backup and its snapshot are deleted", async || {
        let found = names(&run(&["backup", "list", "s3://disaster/minfs/"]));
        assert!(!found.is_empty());
        let left = names(&run(&["snapshot", "list"]));
        !found.contains(&first) && !left.contains(&first)
    })
    .await;

    for command in [&["backup", "create", "--metadata-only"][..], &["backup", "list"]] {
        assert!(run(command).contains("holds no content"));
        assert!(run(&[command, &["--json"]].concat()).contains("has_content"));
    }
    let mut without_keys = minfs(&servers, &["backup", "list"]);
    let without_keys = without_keys
        .env_clear()
        .env("HOME", "/nonexistent")
        .spawn()
        .unwrap();
    let said = text(&ended(without_keys, "list"));
    assert!(
        said.contains("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY are not set"),
        "{said}"
    );

    let monitoring = cluster.node(0).monitoring();
    let age = metric(&monitoring, "minfs_backup_age_seconds").await.unwrap();
    assert!(age < 20.0, "{age}");
    assert_eq!(metric(&monitoring, "minfs_backup_failed").await, Some(0.0));
    assert_eq!(metric(&monitoring, "minfs_backup_metadata_only").await, Some(1.0));
    // A backup that is under way would retry for five minutes. One that begins without its place fails at once.
    cluster.kill(0);
    s3.kill();
    cluster.start_again(0);
    until("the failure is shown", EVENTUALLY * 2, async || {
        (metric(&monitoring, "minfs_backup_failed").await? == 1.0).then_some(())
    })
    .await;
    cluster
        .logged(0, "no backup was made: s3://disaster/minfs: ")
        .await;
}
