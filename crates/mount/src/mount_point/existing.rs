//! Unmounts or remounts a mount that another process serves. All functions here block.
//!
//! The kernel does not ask a FUSE file system to sync before either operation. So this module calls `fsync` on the
//! mount's root, which waits until all buffered writes are committed.

use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use std::{fs, io};

use fuser::MountOption;
use minfs_daemon::host::mounts;
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount_remount};
use rustix::process::getuid;
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};

use super::children::child;
use super::{FS_TYPE, NO_SYMFOLLOW, config, refused};
use crate::attributes::xattrs::ALL_STORED;
use crate::{Error, Options};

/// How long a lazy or forced unmount waits for buffered writes. It is short, because people use these options when the
/// servers are unreachable.
const HURRIED: Duration = Duration::from_secs(5);

/// The name of the child process that syncs a mount. Its exit code is the errno of `fsync`.
pub(super) const SYNC: &str = "fuse-sync";

/// The child process adds this offset to its exit code if it failed before it could call `fsync`.
const NOT_ASKED: i32 = 128;

/// A MinFS mount found in the kernel's mount table. A program that uses this type must call
/// [`run_child_if_called`](crate::run_child_if_called) at startup.
#[derive(Debug)]
pub struct Existing {
    directory: PathBuf,
    /// The mount's options and its superblock's options, from `/proc/self/mountinfo`.
    options: HashMap<String, Option<String>>,
}

/// Whether the buffered writes of a mount are stored.
#[derive(Debug)]
pub enum Stored {
    /// All writes are stored, or there is nothing to wait for because the mount's process has exited.
    Yes,
    /// The mount could not be reached, or did not answer in time. Its process continues to store the writes.
    Unknown(io::Error),
    /// Some buffered writes were lost.
    Lost(io::Error),
}

pub(super) fn run_sync() -> i32 {
    let directory = PathBuf::from(std::env::args_os().nth(1).unwrap_or_default());
    let Ok(mount) = Existing::find(&directory) else {
        return NOT_ASKED + Errno::INVAL.raw_os_error();
    };
    mount.become_its_user();
    // Skip the sync if the mount has nothing to store. Opening the root needs the servers, and a clean mount should be
    // able to unmount while they are unreachable.
    if rustix::fs::getxattr(&mount.directory, ALL_STORED, &mut [0; 0][..]).is_ok() {
        return 0;
    }
    match mount.open_root().map(rustix::fs::fsync) {
        Ok(Ok(())) | Err(Errno::NOTCONN) => 0,
        // A personal mount stops waiting for its servers, but keeps its writes.
        Err(errno) | Ok(Err(errno @ Errno::HOSTDOWN)) => NOT_ASKED + errno.raw_os_error(),
        Ok(Err(errno)) => errno.raw_os_error(),
    }
}

impl Existing {
    /// Finds the MinFS mount at `directory`. This sends no FUSE request, so it also works if the mount's process has
    /// died.
    ///
    /// # Errors
    /// Fails with [`Error::Kernel`] if there is no MinFS mount at `directory`.
    pub fn at(directory: &Path) -> Result<Self, Error> {
        Self::find(directory).map_err(|error| refused(directory, error))
    }

    fn find(directory: &Path) -> io::Result<Self> {
        let opened = rustix::fs::open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let descriptor = opened.as_raw_fd();
        let about = fs::read_to_string(format!("/proc/self/fdinfo/{descriptor}"))?;
        let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:"));
        let id = id.and_then(|id| id.trim().parse().ok());
        let mount = mounts::current()?
            .into_iter()
            .find(|it| Some(it.mnt_id) == id && it.fs_type == FS_TYPE)
            .ok_or_else(|| io::Error::other("not a mount of MinFS"))?;
        Ok(Self {
            directory: fs::read_link(format!("/proc/self/fd/{descriptor}"))?,
            options: mount
                .mount_options
                .into_iter()
                .chain(mount.super_options)
                .collect(),
        })
    }

    /// Waits until the buffered writes are stored.
    pub fn sync(&self) -> Stored {
        let interrupted = |_| Stored::Unknown(io::ErrorKind::Interrupted.into());
        self.store().recv().unwrap_or_else(interrupted)
    }

    /// Waits until the buffered writes are stored, and then unmounts, even if writes were lost. `lazy` and `force` have
    /// the same meaning as in umount(8).
    pub fn unmount(&self, lazy: bool, force: bool) -> (Stored, Result<(), Error>) {
        let storing = self.store();
        let stored = storing.recv_timeout(if lazy || force { HURRIED } else { Duration::MAX });
        let mut flags = UnmountFlags::NOFOLLOW;
        flags.set(UnmountFlags::DETACH, lazy);
        flags.set(UnmountFlags::FORCE, force);
        let mut detached = self.detach(flags);
        // Our own pending sync keeps the mount busy. The first forced attempt aborts that sync, so try again once it
        // has ended.
        if force && detached.is_err() && storing.recv_timeout(HURRIED).is_ok() {
            detached = self.detach(flags);
        }
        (
            stored.unwrap_or_else(|_| Stored::Unknown(io::ErrorKind::TimedOut.into())),
            detached.map_err(|error| refused(&self.directory, error)),
        )
    }

    /// Changes the mount's read-only state and kernel flags. The `suid`, `dev` and `exec` settings are kept unless
    /// `options` mentions them. When switching to read-only, also waits until the buffered writes are stored.
    ///
    /// # Errors
    /// Fails with [`Error::Option`] for an unknown option, or with [`Error::Kernel`] if the kernel rejects the remount.
    pub fn remount(&self, mut options: Options) -> Result<Stored, Error> {
        let kept = self
            .options
            .keys()
            .filter(|it| ["nosuid", "nodev", "noexec", NO_SYMFOLLOW].contains(&it.as_str()));
        // mount(8) passes all current options back in, including these two, which cannot be changed.
        let is_fixed = |it: &String| it.starts_with("user_id=") || it.starts_with("group_id=");
        let named = options.mount_options.iter().filter(|it| !is_fixed(it));
        options.mount_options = kept.chain(named).cloned().collect();
        let flags = config(&options)?.mount_options.into_iter().map(|it| match it {
            MountOption::RO => MountFlags::RDONLY,
            MountOption::NoSuid => MountFlags::NOSUID,
            MountOption::NoDev => MountFlags::NODEV,
            MountOption::NoExec => MountFlags::NOEXEC,
            MountOption::Sync => MountFlags::SYNCHRONOUS,
            MountOption::NoAtime => MountFlags::NOATIME,
            _ => MountFlags::empty(),
        });
        let mut flags: MountFlags = flags.collect();
        flags.set(MountFlags::NOSYMFOLLOW, options.has(NO_SYMFOLLOW));
        let began = Instant::now();
        let changed = loop {
            match mount_remount(&self.directory, flags, "") {
                // Retry briefly: a deleted file keeps the mount busy until the FUSE server has processed its last
                // `close`.
                Err(Errno::BUSY) if began.elapsed() < Duration::from_secs(1) => {
                    std::thread::sleep(Duration::from_millis(10))
                }
                changed => break changed,
            }
        };
        changed.map_err(|errno| refused(&self.directory, errno.into()))?;
        Ok(if options.read_only {
            self.sync()
        } else {
            Stored::Yes
        })
    }

    /// Detaches the mount if its process has exited. Programs that still use the old mount keep getting `ENOTCONN`.
    pub(super) fn remove_if_dead(&self) {
        // Use `statfs`, because the kernel never answers it from a cache.
        let is_dead = matches!(rustix::fs::statfs(&self.directory), Err(Errno::NOTCONN));
        if is_dead && self.detach(UnmountFlags::DETACH).is_ok() {
            log::info!("removed the remains of a mount at {}", self.directory.display());
        }
    }

    /// Returns the user and group that created the mount.
    fn owner(&self) -> Option<(Uid, Gid)> {
        let id = |name: &str| self.options.get(name)?.as_ref()?.parse().ok();
        Some((Uid::from_raw(id("user_id")?), Gid::from_raw(id("group_id")?)))
    }

    /// Syncs the mount's root in a child process. A thread would not do: a wait for a directory lock cannot be
    /// interrupted by any signal, so it could keep this process from exiting.
    fn store(&self) -> Receiver<Stored> {
        let (tell, told) = channel();
        let command = child(SYNC);
        let directory = self.directory.clone();
        std::thread::spawn(move || {
            let ended = command.and_then(|mut it| {
                it.arg(directory)
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .status()
            });
            let _ = tell.send(match ended.map(|status| status.code()) {
                Ok(Some(0)) => Stored::Yes,
                Ok(Some(errno @ ..NOT_ASKED)) => Stored::Lost(io::Error::from_raw_os_error(errno)),
                Ok(Some(code)) => Stored::Unknown(io::Error::from_raw_os_error(code - NOT_ASKED)),
                Ok(None) => Stored::Unknown(io::ErrorKind::Interrupted.into()),
                Err(error) => Stored::Unknown(error),
            });
        });
        told
    }

    /// Switches to the mount owner's uid and gid, because without `allow_other` a FUSE mount denies access even to
    /// root. If the switch fails, the next access reports the error.
    fn become_its_user(&self) {
        if let Some((uid, gid)) = self.owner().filter(|_| !self.options.contains_key("allow_other")) {
            let _ = set_thread_res_gid(gid, gid, gid).and_then(|()| set_thread_res_uid(uid, uid, uid));
        }
    }

    fn open_root(&self) -> rustix::io::Result<OwnedFd> {
        let opened = rustix::fs::open(&self.directory, OFlags::DIRECTORY, Mode::empty());
        if opened.is_err() {
            // Fall back to `statfs`, which also waits for the writes and needs no read permission. It cannot report
            // lost writes, though.
            let _ = rustix::fs::statfs(&self.directory);
        }
        opened
    }

    fn detach(&self, flags: UnmountFlags) -> io::Result<()> {
        let (program, option, lazy) = match rustix::mount::unmount(&self.directory, flags) {
            Err(Errno::PERM) if self.owner().is_some_and(|it| it.0 == getuid()) => {
                ("fusermount3", "-u", "-z")
            }
            // An entry in `/etc/fstab` may permit this user to unmount through umount(8).
            Err(Errno::PERM) => ("umount", "--internal-only", "--lazy"),
            done => return Ok(done?),
        };
        let mut command = Command::new(program);
        command
            .arg(option)
            .args(flags.contains(UnmountFlags::DETACH).then_some(lazy));
        let ended = command.arg(&self.directory).output();
        let ended = ended.map_err(|error| io::Error::other(format!("{program}: {error}")))?;
        if ended.status.success() {
            Ok(())
        } else {
            Err(io::Error::other(String::from_utf8_lossy(&ended.stderr).trim()))
        }
    }
}
