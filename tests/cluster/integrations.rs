//! Runs the suites in `tests/integrations/`: `minfs apply`, volumes of Kubernetes, single sign-on and events.

use std::process::Command;

use crate::support::cluster::shared_turn;
use crate::support::mount::MountPoints;
use crate::support::process::program;
use crate::support::s3::modules;
use crate::support::skip::root_or_skip;

/// `tests` are names for `python3 -m unittest`. Whatever they start or mount ends with their namespaces.
fn run(tests: &[&str]) {
    let _turn = shared_turn();
    if !root_or_skip() {
        return;
    }
    let (Some(_), Some(modules)) = (MountPoints::new(), modules()) else {
        return;
    };
    let output = Command::new("unshare")
        .args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
        .args(["python3", "-W", "ignore", "-m", "unittest"])
        .args(tests)
        .current_dir("tests/integrations")
        .env("PYTHONPATH", modules)
        .env("MINFS_BIN_DIR", program("minfs").parent().unwrap())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");
    println!("{printed}");
}

#[test]
fn apply_and_single_sign_on() {
    run(&["test_apply", "test_sign_on"]);
}

#[test]
fn volumes() {
    run(&["test_volumes"]);
}

#[test]
fn events() {
    run(&["test_events.Events"]);
}

#[test]
#[ignore = "long: each killed gateway keeps the lock for ten seconds"]
fn events_give_the_listing_whatever_is_killed() {
    run(&["test_events.Random"]);
}
