//! The README's first command: `minfs server` stores a file, keeps it across a crash, and undoes a change.

use crate::support::blocks::content;
use crate::support::cluster::shared_turn;
use crate::support::minfs::{done, got, put};
use crate::support::standalone::Standalone;

#[test]
fn a_change_from_before_a_crash_can_be_undone() {
    let _turn = shared_turn();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let local = dir.path().join("local");
    let first = Standalone::start(&data, &[]);
    for seed in [1, 2] {
        std::fs::write(&local, content(seed, 400_000)).unwrap();
        put(&first.server, &local, "/report");
    }
    drop(first);

    let second = Standalone::start(&data, &[]);
    assert!(got(&second.server, "/report") == content(2, 400_000));
    done(&second.server, &["restore", "/report"]);
    assert!(got(&second.server, "/report") == content(1, 400_000));
}
