//! Runs the current executable as a helper process. The child's `argv[0]` selects which helper it is.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{existing, watchdog};

/// Whether this program has called [`run_child_if_called`]. A program that does not call it cannot act as a helper, so
/// it must not be started as one.
static KNOWS_CHILDREN: AtomicBool = AtomicBool::new(false);

/// If this process was started as one of the mount's helpers, runs the helper and exits. Otherwise returns immediately.
///
/// Call this first in `main`. [`Existing`](super::Existing) depends on it, and so does the mount's watchdog on systems
/// without `/bin/sh`.
pub fn run_child_if_called() {
    std::process::exit(match std::env::args_os().next() {
        Some(name) if name == watchdog::NAME => watchdog::run().is_err().into(),
        Some(name) if name == existing::SYNC => existing::run_sync(),
        Some(_) | None => return KNOWS_CHILDREN.store(true, Ordering::Relaxed),
    })
}

pub(super) fn child(name: &str) -> io::Result<Command> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name);
    let known = KNOWS_CHILDREN.load(Ordering::Relaxed).then_some(command);
    known.ok_or_else(|| io::Error::other(format!("this program cannot run as {name}")))
}
