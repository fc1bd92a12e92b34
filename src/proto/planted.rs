//! Deliberate bugs. `tests/faults`, `tests/power_loss.rs` and `tests/undo` plant one and check that they find it. The bugs
//! exist only with the feature `planted-bugs`, and only in a process whose environment variable `MINFS_PLANTED_BUG` names
//! one. To find them all, search for `is_planted`.

use std::sync::OnceLock;

/// Whether this process has the named bug.
pub fn is_planted(bug: &str) -> bool {
    static PLANTED: OnceLock<String> = OnceLock::new();
    PLANTED.get_or_init(|| std::env::var("MINFS_PLANTED_BUG").unwrap_or_default()) == bug
}
