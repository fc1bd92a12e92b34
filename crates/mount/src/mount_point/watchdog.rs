//! Aborts the FUSE connection when the mount dies. It blocks.
//!
//! The kernel does that by itself when `/dev/fuse` is closed. But a notice can wait in the kernel for a request to this mount, and
//! SIGKILL does not end that wait. The device would stay open for ever, and `sync` would hang on the whole machine.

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

/// A shell, so that `killall minfs` spares it. It needs the signal, because a thread that hangs also keeps the pipe open.
const SCRIPT: &str = "trap '' HUP INT QUIT TERM; trap 'echo 1; exit' USR1; read line; echo 1";

pub(super) const NAME: &str = "fuse-watchdog";

/// The watchdog where there is no shell.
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

/// The file `abort` of one connection. It never reaches a later connection with the same number.
pub(crate) struct Abort(OwnedFd);

/// A child process. It aborts the connection when this value is dropped, or when the thread that called `Abort::watch` dies.
pub(crate) struct Watchdog(Child);

impl Abort {
    /// Opens the file for the new mount at `directory`, a canonical path. `covered` is the device that `directory` had without the mount.
    /// The mount does not answer yet, so this must send it no request.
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
            // A signal to the process group spares it, too.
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
        // This closes the pipe first.
        let _ = self.0.wait();
    }
}
