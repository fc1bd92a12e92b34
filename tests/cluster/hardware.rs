//! Runs the suites in `tests/hardware/`. `tests/faults/slow_disks.rs` has the elections.

use std::path::Path;
use std::process::Command;

use crate::support::cluster::shared_turn;
use crate::support::mount::MountPoints;
use crate::support::process::program;
use crate::support::s3::modules;
use crate::support::skip::{root_or_skip, skip};

/// Without `tests`, all of the suite.
fn run(suite: &str, tests: &[&str]) {
    if !root_or_skip() || MountPoints::new().is_none() {
        return;
    }
    let _turn = shared_turn();
    let mut python = Command::new("python3");
    python.arg(format!("tests/hardware/{suite}.py"));
    python.arg(program("minfs").with_file_name("")).args(tests);
    assert!(python.status().unwrap().success());
}

#[test]
fn bad_days() {
    run("bad_days", &[]);
}

#[test]
fn secrets_at_start() {
    run("secrets_at_start", &[]);
}

#[test]
fn strangers() {
    run("strangers", &[]);
}

#[test]
fn an_office() {
    if modules().is_some() {
        run("office", &[]);
    }
}

#[test]
fn colleagues_on_laptops() {
    let tests = [
        "a_laptop_leaves_and_returns",
        "every_file_is_hers_and_other_accounts_stay_out",
        "the_unit_of_a_mount_admits_only_root",
        "undo_brings_back_the_previous_content",
        "the_ca_bundle_outlasts_a_public_certificate",
    ];
    run("colleagues", &tests);
}

#[test]
#[ignore = "takes a minute"]
fn colleagues_with_samba_and_a_browser() {
    if !["/usr/sbin/smbd", "/usr/bin/chromium"]
        .iter()
        .all(|path| Path::new(path).exists())
    {
        return skip("Samba or Chromium is missing: run `scripts/setup.sh samba browser`");
    }
    let tests = [
        "three_people_edit_undo_and_lose_a_laptop",
        "the_drive_is_safe_with_debians_settings",
    ];
    run("colleagues", &tests);
}

#[test]
#[ignore = "long: needs LibreOffice, smbtorture and the release build"]
fn office_programs() {
    run("colleagues", &["undo_works_after_real_editors"]);
    run("colleagues", &["smbtorture_passes_what_it_passes_on_ext4"]);
    run(
        "colleagues",
        &["on_one_cpu_a_large_folder_is_listed_within_three_times_of_ext4"],
    );
}

#[test]
#[ignore = "takes five minutes"]
fn slow_links() {
    run("links", &[]);
}

#[test]
#[ignore = "takes two minutes"]
fn several_disks() {
    run("disks", &[]);
}

#[test]
#[ignore = "takes ten minutes, and needs PostgreSQL"]
fn second_site() {
    run("second_site", &[]);
}

#[test]
fn full_disks_at_the_start() {
    run("disk_states", &["full-most-start-coded-encrypted"]);
}

#[test]
#[ignore = "takes half an hour"]
fn all_states_of_disks() {
    run("disk_states", &[]);
}

#[test]
fn an_encrypted_disk() {
    run("encryption", &["only_the_key_opens_the_disk"]);
}

#[test]
#[ignore = "takes three minutes"]
fn encryption() {
    run("encryption", &[]);
}
