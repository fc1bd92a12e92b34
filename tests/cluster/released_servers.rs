//! A stopped `minfs server` of a release opens whole: its disk labels, witness, shards, wrapped keys, SSE-C objects, CA,
//! people of single sign-on with their memberships, and events that wait. Its invitations still connect.
//!
//! The programs of the release made the archives in `tests/golden/formats`, with `scripts/record-format.sh`. The checks are in
//! `tests/formats/check.py`. Each runs in namespaces of its own, because the archives name ports and need devices.

use std::process::Command;

use crate::support::cluster::shared_turn;
use crate::support::process::program;
use crate::support::s3::modules;
use crate::support::skip::root_or_skip;

fn check(name: &str) {
    if !root_or_skip() {
        return;
    }
    let Some(modules) = modules() else {
        return;
    };
    let _turn = shared_turn();
    let output = Command::new("python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/check.py"))
        .arg(program("minfs").with_file_name(""))
        .arg(name)
        .env("PYTHONPATH", modules)
        .output()
        .unwrap();
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
}

macro_rules! checks {
    ($($name:ident,)*) => {
        $(
            #[test]
            fn $name() {
                check(stringify!($name));
            }
        )*
    };
}

checks! {
    disks_are_known_by_their_labels,
    coded_files_are_read_without_any_one_disk,
    sse_c_objects_open_only_with_their_key,
    a_person_signs_in_as_the_same_user,
    events_go_on_from_the_cursor,
    an_encrypted_directory_opens_only_with_its_key,
    the_witness_decides_which_disk_is_current,
    an_old_invitation_connects_to_the_same_authority,
    people_keep_their_memberships_and_keys,
}
