//! Deliberate bugs. `tests/faults` plants one and checks that it finds it. They exist only with the feature
//! `planted-bugs`, and only in a process whose environment variable `MINFS_PLANTED_BUG` names one.
//!
//! `acknowledge-before-commit` and `read-without-leadership` are in `minfs_actors::raft_node`, `skip-fsync` is in
//! `log_store`.

use std::sync::OnceLock;

/// Whether this process has the named bug.
pub fn is_planted(bug: &str) -> bool {
    static PLANTED: OnceLock<String> = OnceLock::new();
    PLANTED.get_or_init(|| std::env::var("MINFS_PLANTED_BUG").unwrap_or_default()) == bug
}
