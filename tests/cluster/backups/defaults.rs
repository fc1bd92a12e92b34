//! What a backup holds, and what a restore brings back, if the user gives no option.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::{NO_CLUSTER, Operator, text};
use crate::single_server::standalone::{Standalone, turn};
use crate::support::wait::eventually;

/// Returns the paths of a data directory and of an empty backup location in `dir`.
pub(super) fn data_and_place(dir: &TempDir) -> (PathBuf, String) {
    let place = dir.path().join("place");
    fs::create_dir(&place).unwrap();
    (dir.path().join("data"), text(&place).to_owned())
}

fn add_settings(data: &Path, settings: &str) {
    let file = data.join("config.yaml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + settings).unwrap();
}

#[tokio::test]
async fn the_command_and_the_schedule_back_up_the_content() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    let scheduled = TempDir::new().unwrap();
    let scheduled = text(scheduled.path());
    let server = Standalone::start(&data, &[]);
    let operator = Operator::of(&server.server);
    let files = operator.put("/home", 1, [10, 1_000_000]);
    operator.ends(0, &["backup", "create", &place]);
    drop(server);

    add_settings(&data, &format!("backup: {{ to: {scheduled} }}\n"));
    let server = Standalone::start(&data, &[]);
    eventually("a backup is made", async || !operator.list(scheduled).is_empty()).await;
    drop(server);
    fs::remove_dir_all(&data).unwrap();
    for place in [&place, scheduled] {
        assert_eq!(operator.extracted(0, place, "/home"), files);
    }
}

#[tokio::test]
async fn a_metadata_only_backup_is_called_so_wherever_it_is_shown() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    drop(Standalone::start(&data, &[]));
    add_settings(
        &data,
        &format!("backup: {{ to: {place}, with_content: false }}\n"),
    );
    let server = Standalone::start(&data, &[]);
    let operator = Operator::of(&server.server);
    eventually("the cluster names the kind of its backups", async || {
        let output = operator.command(&["cluster"]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("backups are metadata only")
    })
    .await;
    let log = fs::read_to_string(data.join("minfs.log")).unwrap();
    assert!(log.contains("a metadata-only backup"), "{log}");

    let whole = operator.json(0, &["backup", "create"]);
    assert_eq!(whole["metadata_only"], false);
    let create = ["backup", "create", "--metadata-only"];
    for command in [&create[..], &["backup", "verify"]] {
        operator.says(0, "metadata only", command);
        assert_eq!(operator.json(0, command)["metadata_only"], true);
    }
    let listed = operator.ends(0, &["backup", "list"]);
    let rows = listed.lines().filter(|line| line.starts_with("backup-"));
    let marked = Vec::from_iter(rows.map(|row| row.contains("metadata-only")));
    assert_eq!(marked, [true, false, true, true], "{listed}");
    operator.says(
        2,
        "cannot be used with",
        &[&create[..], &["--with-content"]].concat(),
    );
}

#[test]
fn a_restore_brings_back_the_settings_but_not_the_schedule() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    let key = dir.path().join("key");
    fs::write(&key, "correct horse").unwrap();
    let scheduled = TempDir::new().unwrap();
    let scheduled = text(scheduled.path());
    drop(Standalone::start(&data, &[]));
    add_settings(
        &data,
        &format!("history: {{ keep: 23h }}\nbackup: {{ to: {scheduled} }}\n"),
    );
    let server = Standalone::start(&data, &[]);
    let create = ["backup", "create", "--key-file", text(&key), &place];
    assert_eq!(
        Operator::of(&server.server).json(0, &create)["has_settings"],
        true
    );
    drop(server);
    fs::remove_dir_all(&data).unwrap();

    let nobody = Operator::of(NO_CLUSTER);
    nobody.says(11, "is encrypted", &["backup", "settings", &place]);
    let all = nobody.ends(0, &["backup", "settings", "--key-file", text(&key), &place]);
    assert!(all.contains("keep: 23h") && all.contains(scheduled), "{all}");
    let _server = Standalone::start(&data, &["--restore", &place, "--key-file", text(&key)]);
    let config = fs::read_to_string(data.join("config.yaml")).unwrap();
    assert!(
        config.ends_with("history:\n  keep: 23h\n") && !config.contains(scheduled),
        "{config}"
    );
}

/// Returns an operator who acts as `user` with a new token, which is stored in `file`.
fn with_new_token(operator: &Operator, user: &str, file: &Path) -> Operator {
    operator.ends(0, &["user", "token", user, "--to", text(file)]);
    operator.clone().with("MINFS_TOKEN_FILE", file)
}

#[tokio::test]
async fn an_encrypted_backup_holds_the_secret_unless_its_user_may_only_back_up() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    let [key, token] = ["key", "token"].map(|name| dir.path().join(name));
    fs::write(&key, "correct horse").unwrap();
    let server = Standalone::start(&data, &[]);
    let operator = Operator::of(&server.server);
    operator.ends(0, &["user", "add", "far"]);
    operator.ends(0, &["user", "grant", "far", "backup", "/"]);
    let far = with_new_token(&operator, "far", &token);

    let vault = TempDir::new().unwrap();
    let vault = text(vault.path());
    let follow = ["backup", "follow", "--key-file", text(&key), vault];
    let mut follower = tokio::process::Command::from(far.command(&follow));
    let mut follower = follower.kill_on_drop(true).spawn().unwrap();
    eventually("the follower has a copy", async || {
        !operator.list(vault).is_empty()
    })
    .await;
    follower.kill().await.unwrap();
    let followed = operator.json(0, &["backup", "list", vault]);
    assert_eq!(followed["backups"][0]["has_secrets_key"], false);

    let plain = TempDir::new().unwrap();
    let plain = operator.json(0, &["backup", "create", text(plain.path())]);
    assert_eq!(plain["has_secrets_key"], false);
    operator.ends(0, &["backup", "create", "--key-file", text(&key), &place]);
    drop(server);
    let secret = fs::read(data.join("security/secrets.key")).unwrap();
    fs::remove_dir_all(&data).unwrap();
    let _server = Standalone::start(&data, &["--restore", &place, "--key-file", text(&key)]);
    assert_eq!(fs::read(data.join("security/secrets.key")).unwrap(), secret);
}

#[test]
fn an_older_backup_brings_back_no_key_that_a_newer_one_knows_as_deleted() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    let key = dir.path().join("key");
    fs::write(&key, "correct horse").unwrap();
    let server = Standalone::start(&data, &[]);
    let operator = Operator::of(&server.server).with("MINFS_BACKUP_KEY_FILE", &key);
    let users = ["anna", "bert", "clara"];
    for user in users {
        operator.ends(0, &["user", "add", user]);
        operator.ends(0, &["user", "grant", user, "read", "/"]);
        with_new_token(&operator, user, &dir.path().join(user));
    }
    let (older, _) = operator.back_up(&place);
    operator.ends(0, &["user", "delete", "anna"]);
    operator.back_up(&place);
    drop(server);

    let restore = |name: &str, more: &[&str]| {
        let options = [&["--restore", &older, "--key-file", text(&key)], more].concat();
        Standalone::start(&dir.path().join(name), &options)
    };
    let admitted = |server: &Standalone| {
        users.map(|user| {
            let user = Operator::of(&server.server).with("MINFS_TOKEN_FILE", &dir.path().join(user));
            user.command(&["ls", "/"]).output().unwrap().status.success()
        })
    };
    let server = restore("first", &[]);
    assert_eq!(admitted(&server), [false, true, true]);
    // The restored site deletes another key before its first backup.
    let operator = Operator::of(&server.server).with("MINFS_BACKUP_KEY_FILE", &key);
    operator.ends(0, &["user", "delete", "bert"]);
    operator.back_up(&place);
    drop(server);
    assert_eq!(admitted(&restore("second", &[])), [false, false, true]);
    assert_eq!(admitted(&restore("third", &["--with-deleted-keys"])), [true; 3]);
}
