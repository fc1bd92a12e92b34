//! Starts this program again as a child process, whose name says what it does.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{existing, watchdog};

/// Whether this program calls [`run_child_if_called`]. Any other one must not be started again.
static KNOWS_CHILDREN: AtomicBool = AtomicBool::new(false);

/// Call it first in `main`. [`Existing`](super::Existing) needs that, and so does the watchdog of a mount where there is no
/// `/bin/sh`. In their child processes it does not return.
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
