//! A follower's copy is complete when the follower says so, and the source knows how far behind it is.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use super::{Operator, files_in, size_of, text};
use crate::single_server::standalone::{Standalone, turn};
use crate::support::process::Running;
use crate::support::wait::eventually;

fn follow(operator: &Operator, vault: &Path) -> Running {
    let mut command = operator.command(&["backup", "follow", "--every", "1s", text(vault)]);
    Running(command.spawn().unwrap())
}

#[tokio::test]
async fn a_follower_replaces_what_somebody_has_deleted_from_its_copy() {
    let _turn = turn();
    let [data, vault] = [(); 2].map(|()| TempDir::new().unwrap());
    let vault = vault.path();
    let server = Standalone::start(data.path(), &[]);
    let operator = Operator::of(&server.server);
    let has_backups = async |count| {
        eventually("the follower has made a backup", async || {
            operator.list(text(vault)).len() >= count
        })
        .await;
    };
    let _follower = follow(&operator, vault);
    has_backups(1).await;
    let files = operator.put("/home", 1, [300_000]);
    let step = || {
        let mut objects = files_in(vault).into_iter();
        objects.find(|it| {
            it.starts_with(vault.join("steps"))
                && text(it.file_name().unwrap().as_ref()).starts_with("backup-")
        })
    };
    eventually("a step has the file", async || {
        let to = TempDir::new().unwrap();
        let extract = operator
            .command(&[
                "backup",
                "extract",
                text(vault),
                "/home/0/file-0",
                text(to.path()),
            ])
            .output();
        extract.unwrap().status.success() && size_of(to.path()) == 300_000
    })
    .await;

    fs::remove_file(step().unwrap()).unwrap();
    has_backups(2).await;
    assert_eq!(operator.extracted(0, text(vault), "/home"), files);
    let mut objects = files_in(&vault.join("content")).into_iter();
    let bundle = objects.find(|it| it.metadata().unwrap().len() > 300_000);
    fs::remove_file(bundle.unwrap()).unwrap();
    has_backups(3).await;
    assert_eq!(operator.extracted(0, text(vault), "/home"), files);
}

#[tokio::test]
async fn neither_another_follower_nor_a_restart_hides_a_stopped_follower() {
    let _turn = turn();
    let [data, first, second] = [(); 3].map(|()| TempDir::new().unwrap());
    let server = Standalone::start(data.path(), &[]);
    let operator = Operator::of(&server.server);
    let lag = || {
        let shown = operator.command(&["cluster", "--json"]).output().unwrap().stdout;
        serde_json::from_slice::<serde_json::Value>(&shown).unwrap()["followers"][0]["behind_seconds"]
            .as_u64()
    };
    let stopped = follow(&operator, first.path());
    let _running = follow(&operator, second.path());
    eventually("both followers have reported a copy", async || {
        fs::read_to_string(data.path().join("meta/raft/followers")).is_ok_and(|it| it.lines().count() == 2)
    })
    .await;
    drop(stopped);
    eventually("the lag grows", async || lag() >= Some(8)).await;
    drop(server);
    let _server = Standalone::start(data.path(), &[]);
    assert!(lag() >= Some(8));
}
