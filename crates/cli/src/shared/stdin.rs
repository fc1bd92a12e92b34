//! Gives the standard input to a command that has the argument `-`.
//!
//! `minfs shell` can read a script from the standard input. A command in that script must not read the same input:
//! `append - FILE` would store the rest of the script, and `sync --delete --exclude-from -` would run without its patterns.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

static CARRIES_SCRIPT: AtomicBool = AtomicBool::new(false);

/// Reserves the standard input for the shell's script, until the process ends.
pub(crate) fn for_script() -> io::Stdin {
    CARRIES_SCRIPT.store(true, Ordering::Relaxed);
    io::stdin()
}

/// Returns the standard input, or an error if the shell reads its script from there.
pub(crate) fn for_data() -> io::Result<io::Stdin> {
    match CARRIES_SCRIPT.load(Ordering::Relaxed) {
        true => Err(io::Error::other(
            "the shell reads its commands from the standard input",
        )),
        false => Ok(io::stdin()),
    }
}
