//! A watchdog process that aborts the FUSE connection when the mount's process dies. The functions here block.
//!
//! Normally the kernel aborts the connection when `/dev/fuse` is closed. But a thread that is sending a notification
//! can be stuck in the kernel, waiting for a request that this same mount must answer, and SIGKILL does not end that
//! wait. The device would then stay open forever, and `sync` would hang on the whole machine.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, makedev, open, openat, statx};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use rustix::process::{Signal, set_parent_process_death_signal, setsid};
use tokio::signal::unix::{SignalKind, signal};

use super::children::child;

/// The watchdog is a shell script, so that `killall minfs` does not kill it. It writes `1` to the abort file when its
/// input pipe closes or the parent-death signal (USR1) arrives. The pipe alone is not enough, because a stuck thread
/// keeps it open.
const SCRIPT: &str = "trap '' HUP INT QUIT TERM; trap 'echo 1; exit' USR1; read line; echo 1";

pub(super) const NAME: &str = "fuse-watchdog";

/// Does the job of `SCRIPT` on systems without `/bin/sh`.
pub(super) fn run() -> io::Result<()> {
    rustix::thread::set_name(c"fuse-watchdog")?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let watched = runtime.block_on(do_as_script());
    runtime.shutdown_background();
    watched
}

async fn do_as_script() -> io::Result<()> {
    let mut orphaned = signal(SignalKind::user_defined1())?;
    for ignored in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM] {
        drop(signal(SignalKind::from_raw(ignored.as_raw()))?);
    }
    tokio::select! {
        _ = orphaned.recv() => {}
        _ = tokio::task::spawn_blocking(|| io::stdin().read_line(&mut String::new())) => {}
    }
    io::stdout().write_all(b"1\n")
}

/// The open `abort` control file of one FUSE connection. Unlike its path, the descriptor cannot affect a later
/// connection that reuses the number.
pub(crate) struct Abort(OwnedFd);

/// A child process. It aborts the connection when this value is dropped, or when the thread that called `Abort::watch` dies.
pub(crate) struct Watchdog(Child);

impl Abort {
    /// Opens the abort file of the new mount at the canonical path `directory`. `covered` is the directory's device
    /// number from before the mount. The mount is not serving yet, so this function must not cause a FUSE request.
    pub(super) fn open(directory: &Path, covered: u64) -> io::Result<Self> {
        let root = statx(CWD, directory, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        if makedev(root.stx_dev_major, root.stx_dev_minor) == covered {
            return Err(io::Error::other("it is not mounted any more"));
        }
        let name = format!("{}/abort", root.stx_dev_minor);
        let path = format!("/sys/fs/fuse/connections/{name}");
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        let file = open(&path, flags, Mode::empty()).or_else(|error| {
            let own = private_fusectl().and_then(|all| openat(all, name, flags, Mode::empty()));
            own.map_err(|_| io::Error::other(format!("{path}: {error}")))
        });
        file.map(Self)
    }

    pub(crate) fn watch(self) -> io::Result<Watchdog> {
        let mut shell = Command::new("/bin/sh");
        let started = self.start(shell.args(["-c", SCRIPT, NAME]));
        started.or_else(|no_shell| self.start(&mut child(NAME).map_err(|_| no_shell)?))
    }

    fn start(&self, command: &mut Command) -> io::Result<Watchdog> {
        command.env_clear().current_dir("/");
        command
            .stdin(Stdio::piped())
            .stdout(self.0.try_clone()?)
            .stderr(Stdio::null());
        let detach = || {
            // Start a new Unix session, so that a signal to the mount's process group does not kill the watchdog.
            setsid()?;
            Ok(set_parent_process_death_signal(Some(Signal::USR1))?)
        };
        // SAFETY: `detach` only makes two system calls. It allocates no memory and takes no lock.
        let started = unsafe { command.pre_exec(detach) }.spawn();
        started
            .map(Watchdog)
            .map_err(|error| io::Error::other(format!("{}: {error}", command.get_program().display())))
    }
}

/// Mounts fusectl without a mount point, which needs root. Machines without systemd often have no fusectl mounted.
fn private_fusectl() -> rustix::io::Result<OwnedFd> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // `wait` first closes the child's input pipe, which makes the watchdog abort the connection and exit.
        let _ = self.0.wait();
    }
}
