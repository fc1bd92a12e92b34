//! Runs the suites in `tests/integrations/`: `minfs apply`, restores, volumes of Kubernetes, single sign-on and events.

use std::process::Command;

use crate::support::cluster::shared_turn;
use crate::support::mount::MountPoints;
use crate::support::process::{program, run_ok};
use crate::support::s3::modules;
use crate::support::skip::root_or_skip;

/// Runs `unittest`. A suite that hangs would hold up all later tests, so it prints the stacks of its threads and fails.
const RUNNER: &str = "import faulthandler, unittest; faulthandler.dump_traceback_later(600, exit=True); unittest.main(None, verbosity=2)";

/// `tests` are names for `python3 -m unittest`. Whatever they start or mount ends with their namespaces. Each suite has a network of
/// its own: while one restarts its `minfs server`, a new server of another suite would take the ports.
fn run(tests: &[&str]) {
    let _turn = shared_turn();
    if !root_or_skip() {
        return;
    }
    let (Some(_), Some(modules)) = (MountPoints::new(), modules()) else {
        return;
    };
    let mut command = Command::new("unshare");
    command
        .args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ])
        .args(["sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"])
        .args(["python3", "-W", "ignore", "-c", RUNNER])
        .args(tests)
        .current_dir("tests/integrations")
        .env("PYTHONPATH", modules)
        .env("MINFS_BIN_DIR", program("minfs").parent().unwrap());
    println!("{}", run_ok(&mut command));
}

#[test]
fn apply_and_single_sign_on() {
    run(&["test_apply", "test_sign_on"]);
}

#[test]
fn restores_and_moves() {
    run(&["test_restores", "test_moves", "test_databases"]);
}

#[test]
fn policies_at_all_doors() {
    run(&["test_doors"]);
}

#[test]
fn followers() {
    run(&["test_follow"]);
}

#[test]
#[ignore = "long: takes a minute of CPU time"]
fn imports() {
    run(&["test_import"]);
}

#[test]
#[ignore = "long: takes a minute of CPU time"]
fn imports_from_other_vendors() {
    run(&["test_vendors"]);
}

#[test]
fn like_minio() {
    run(&["test_like_minio"]);
}

#[test]
fn cost_of_s3_requests() {
    run(&["test_waste.S3Requests"]);
}

#[test]
#[ignore = "long: takes a minute of CPU time"]
fn waste_of_mounts() {
    run(&["test_waste.Mounts"]);
}

#[test]
#[ignore = "long: takes a minute of CPU time"]
fn limits() {
    run(&["test_limits"]);
}

#[test]
#[ignore = "long: takes a minute of CPU time"]
fn volumes() {
    run(&["test_volumes"]);
}

#[test]
#[ignore = "long: takes a minute of CPU time"]
fn events() {
    run(&["test_events.Events"]);
}

#[test]
#[ignore = "long: each killed gateway keeps the lock for ten seconds"]
fn events_give_the_listing_whatever_is_killed() {
    run(&["test_events.Random", "test_events.Refused"]);
}
