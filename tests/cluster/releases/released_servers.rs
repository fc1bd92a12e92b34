//! A stopped `minfs server` of a release opens whole: its disk labels, witness, shards, wrapped keys, SSE-C objects, CA,
//! people of single sign-on with their memberships and claims, events that wait, sealed blocks and an imported bucket. Its
//! invitations still connect, and the steps of its follower can be restored.
//!
//! The programs of the release made the archives in `tests/golden/formats`, with `scripts/record-format.sh`. The checks are in
//! `tests/formats/check.py`. Each runs in namespaces of its own, because the archives name ports and need devices.

use std::process::Command;

use crate::support::cluster::shared_turn;
use crate::support::process::{program, run_ok};
use crate::support::s3::modules;
use crate::support::skip::root_or_skip;

#[test]
fn their_archives_open_whole() {
    let Some(modules) = modules().filter(|_| root_or_skip()) else {
        return;
    };
    let _turn = shared_turn();
    let mut python = Command::new("python3");
    python.arg("tests/formats/check.py").env("PYTHONPATH", modules);
    run_ok(python.arg(program("minfs").with_file_name("")));
}
