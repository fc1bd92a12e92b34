//! Gives the standard input to a command that has the argument `-`.
//!
//! `minfs shell` can read a script from the standard input. A command in that script must not read the same input:
//! `append - FILE` would store the rest of the script, and `sync --delete --exclude-from -` would run without its patterns.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};

static CARRIES_SCRIPT: AtomicBool = AtomicBool::new(false);

/// Takes the standard input away from the commands, and returns it as the shell's script.
///
/// Any option that names a file can also reach the standard input, as `/dev/stdin` or through a link. So descriptor 0 is
/// replaced with a socket, which Linux refuses to open by a path. `/dev/null` would pass for an empty file instead.
pub(crate) fn for_script() -> io::Result<File> {
    let script = io::stdin().as_fd().try_clone_to_owned()?;
    let unreadable = UnixDatagram::unbound()?;
    unreadable.set_nonblocking(true)?;
    // SAFETY: descriptor 0 is open, because it was just duplicated, and `ManuallyDrop` keeps it open.
    let mut input = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(0) });
    rustix::io::dup2(&unreadable, &mut input)?;
    CARRIES_SCRIPT.store(true, Ordering::Relaxed);
    Ok(script.into())
}

/// Returns the standard input, or an error if the shell reads its script from there.
pub(crate) fn for_data() -> io::Result<io::Stdin> {
    if CARRIES_SCRIPT.load(Ordering::Relaxed) {
        return Err(io::Error::other(
            "the shell reads its commands from the standard input",
        ));
    }
    Ok(io::stdin())
}
