//! Who has access after the restore of an older backup.

use std::fs;

use serde_json::Value;
use tempfile::TempDir;

use super::defaults::data_and_place;
use super::{Operator, text};
use crate::single_server::standalone::{Standalone, turn};

fn run_all(server: &Standalone, commands: &[&str]) {
    for command in commands {
        Operator::of(&server.server).ends(0, &Vec::from_iter(command.split(' ')));
    }
}

/// Returns a line for each user with her grants and the number of her keys.
fn users_of(server: &Standalone) -> Vec<String> {
    let line = |user: &Value| {
        let grants = user["grants"].as_array().unwrap().iter();
        let grants = String::from_iter(grants.map(|it| format!(" {} {},", it["right"], it["path"])));
        let keys = user["keys"].as_array().unwrap().len();
        format!("{}:{grants} {keys} keys", user["name"]).replace('"', "")
    };
    let listed = Operator::of(&server.server).json(0, &["user", "list"]);
    let others = listed["users"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["name"] != "admin");
    others.map(line).collect()
}

#[test]
fn deleted_users_and_revoked_rights_do_not_come_back() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    let server = Standalone::start(&data, &[]);
    run_all(
        &server,
        &["user add anna", "user add bert", "user add clara", "user add far"],
    );
    run_all(
        &server,
        &[
            "user grant anna write /a",
            "user grant clara write /c",
            "user grant far backup /",
        ],
    );
    run_all(
        &server,
        &["user grant bert administer /b", "user grant bert read /x"],
    );
    let before = users_of(&server);
    let (older, _) = Operator::of(&server.server).back_up(&place);
    run_all(&server, &["user delete anna", "user revoke far /"]);
    run_all(&server, &["user grant bert read /b", "user revoke bert /x"]);
    // A grant that a wider one has replaced is no revocation.
    run_all(&server, &["user grant clara write /", "user revoke clara /c"]);
    Operator::of(&server.server).back_up(&place);
    drop(server);

    let server = Standalone::start(&dir.path().join("first"), &["--restore", &older]);
    assert_eq!(
        users_of(&server),
        ["bert: read /b, 0 keys", "clara: write /c, 0 keys", "far: 0 keys"]
    );
    let shown = Operator::of(&server.server)
        .command(&["cluster"])
        .output()
        .unwrap();
    assert!(!String::from_utf8_lossy(&shown.stdout).contains("the follower far"));
    drop(server);
    let server = Standalone::start(
        &dir.path().join("second"),
        &["--restore", &older, "--with-deleted-keys"],
    );
    assert_eq!(users_of(&server), before);
}

#[test]
fn a_bucket_that_was_closed_stays_closed_and_a_later_opening_does_not_count() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    let server = Standalone::start(&data, &[]);
    run_all(&server, &["mkdir /closed", "mkdir /kept", "mkdir /opened"]);
    run_all(&server, &["public --on /closed", "public --on /kept"]);
    let (older, _) = Operator::of(&server.server).back_up(&place);
    run_all(&server, &["public --off /closed", "public --on /opened"]);
    Operator::of(&server.server).back_up(&place);
    drop(server);

    let server = Standalone::start(&dir.path().join("restored"), &["--restore", &older]);
    let is_public = |path: &str| Operator::of(&server.server).json(0, &["public", path])["read"] == true;
    assert_eq!(
        ["/closed", "/kept", "/opened"].map(is_public),
        [false, true, false]
    );
}

#[test]
fn what_a_restored_site_never_had_does_not_count_as_deleted() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    let key = dir.path().join("key");
    fs::write(&key, "correct horse").unwrap();
    let operator = |server: &Standalone| Operator::of(&server.server).with("MINFS_BACKUP_KEY_FILE", &key);
    let restore = |name: &str, backup: &str| {
        Standalone::start(
            &dir.path().join(name),
            &["--restore", backup, "--key-file", text(&key)],
        )
    };
    let server = Standalone::start(&data, &[]);
    run_all(&server, &["user add anna", "user key anna"]);
    let (oldest, _) = operator(&server).back_up(&place);
    run_all(
        &server,
        &["user add bert", "user key bert", "user grant bert read /b"],
    );
    let (newer, _) = operator(&server).back_up(&place);
    drop(server);

    // The log of the restored site grows beyond that of the newer backup.
    let server = restore("first", &oldest);
    run_all(&server, &["mkdir -p /a"; 30]);
    run_all(&server, &["user delete anna"]);
    operator(&server).back_up(&place);
    drop(server);
    assert_eq!(users_of(&restore("second", &newer)), ["bert: read /b, 1 keys"]);
}

#[test]
fn a_uid_that_a_newer_backup_knows_is_not_given_out_again() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let (data, place) = data_and_place(&dir);
    let server = Standalone::start(&data, &[]);
    let (older, _) = Operator::of(&server.server).back_up(&place);
    run_all(
        &server,
        &["user add ida --uid 70000", "user add hans", "user delete hans"],
    );
    Operator::of(&server.server).back_up(&place);
    drop(server);

    let server = Standalone::start(&dir.path().join("restored"), &["--restore", &older]);
    run_all(&server, &["user add jon"]);
    let listed = Operator::of(&server.server).json(0, &["user", "list"]);
    let jon = listed["users"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["name"] == "jon");
    assert_eq!(jon.unwrap()["uid"], 70_002);
}
