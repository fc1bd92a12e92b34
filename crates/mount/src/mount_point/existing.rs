//! Unmounts and remounts a mount of another process. It blocks.
//!
//! The kernel tells a mount of neither, so an `fsync` of its root waits for its buffered writes.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use std::{fs, io};

use fuser::MountOption;
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount_remount};
use rustix::process::getuid;
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};

use super::children::child;
use super::{config, refused};
use crate::xattrs::ALL_STORED;
use crate::{Error, Options};

/// How long a lazy or forced unmount waits. People use them when the servers are away.
const HURRIED: Duration = Duration::from_secs(5);

/// The name of the child process that syncs a mount. Its exit code is the errno of `fsync`.
pub(super) const SYNC: &str = "fuse-sync";

/// It adds this to the errno of an earlier step.
const NOT_ASKED: i32 = 128;

/// A MinFS mount, as the kernel lists it. Its user must call [`run_child_if_called`](crate::run_child_if_called).
#[derive(Debug)]
pub struct Existing {
    directory: PathBuf,
    /// Those of the mount and of its file system.
    options: Vec<String>,
}

/// Whether the buffered writes of a mount are stored.
#[derive(Debug)]
pub enum Stored {
    /// They are, or the mount's process had ended.
    Yes,
    /// The mount could not be asked, or has not answered in time. It goes on storing.
    Unknown(io::Error),
    /// Some are lost.
    Lost(io::Error),
}

pub(super) fn run_sync() -> i32 {
    let directory = PathBuf::from(std::env::args_os().nth(1).unwrap_or_default());
    let Ok(mount) = Existing::find(&directory) else {
        return NOT_ASKED + Errno::INVAL.raw_os_error();
    };
    mount.become_its_user();
    // Opening the root needs the servers. So a mount that has nothing to store is not synced, and can end while they are away.
    if rustix::fs::getxattr(&mount.directory, ALL_STORED, &mut [0; 0][..]).is_ok() {
        return 0;
    }
    match mount.open_root().map(rustix::fs::fsync) {
        Ok(Ok(())) | Err(Errno::NOTCONN) => 0,
        Ok(Err(errno)) => errno.raw_os_error(),
        Err(errno) => NOT_ASKED + errno.raw_os_error(),
    }
}

impl Existing {
    /// The mount at `directory`. This sends it no request, so it may be dead.
    ///
    /// # Errors
    /// [`Error::Kernel`]: there is none.
    pub fn at(directory: &Path) -> Result<Self, Error> {
        Self::find(directory).map_err(|error| refused(directory, error))
    }

    fn find(directory: &Path) -> io::Result<Self> {
        let opened = rustix::fs::open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let descriptor = opened.as_raw_fd();
        let about = fs::read_to_string(format!("/proc/self/fdinfo/{descriptor}"))?;
        let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:"));
        let mounts = fs::read("/proc/self/mountinfo")?;
        let mounts = String::from_utf8_lossy(&mounts);
        let is_it = |line: &&str| line.split(' ').next() == id.map(str::trim);
        let line = mounts
            .lines()
            .find(is_it)
            .filter(|it| it.contains(" - fuse.minfs "));
        let line = line.ok_or_else(|| io::Error::other("not a mount of MinFS"))?;
        let lists = line.split(' ').nth(5).into_iter().chain(line.rsplit(' ').next());
        Ok(Self {
            directory: fs::read_link(format!("/proc/self/fd/{descriptor}"))?,
            options: lists.flat_map(|it| it.split(',')).map(str::to_owned).collect(),
        })
    }

    /// Waits until the buffered writes are stored.
    pub fn sync(&self) -> Stored {
        let interrupted = |_| Stored::Unknown(io::ErrorKind::Interrupted.into());
        self.store().recv().unwrap_or_else(interrupted)
    }

    /// Waits until the buffered writes are stored, and unmounts it, also after a loss. `lazy` and `force` are those of umount(8).
    pub fn unmount(&self, lazy: bool, force: bool) -> (Stored, Result<(), Error>) {
        let storing = self.store();
        let stored = storing.recv_timeout(if lazy || force { HURRIED } else { Duration::MAX });
        let mut flags = UnmountFlags::NOFOLLOW;
        flags.set(UnmountFlags::DETACH, lazy);
        flags.set(UnmountFlags::FORCE, force);
        let mut detached = self.detach(flags);
        // The wait itself keeps the mount busy, until the first attempt aborts it.
        if force && detached.is_err() && storing.recv_timeout(HURRIED).is_ok() {
            detached = self.detach(flags);
        }
        (
            stored.unwrap_or_else(|_| Stored::Unknown(io::ErrorKind::TimedOut.into())),
            detached.map_err(|error| refused(&self.directory, error)),
        )
    }

    /// Sets `read_only` and the options for the kernel. `suid`, `dev` and `exec` stay unless they are named. A mount that becomes
    /// read-only has stored its buffered writes afterwards.
    ///
    /// # Errors
    /// [`Error::Option`], [`Error::Kernel`].
    pub fn remount(&self, mut options: Options) -> Result<Stored, Error> {
        let kept = self
            .options
            .iter()
            .filter(|it| ["nosuid", "nodev", "noexec"].contains(&it.as_str()));
        // mount(8) repeats what the kernel lists.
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
        let (flags, began) = (flags.collect(), Instant::now());
        let changed = loop {
            match mount_remount(&self.directory, flags, "") {
                // The kernel keeps a deleted file until the mount has heard of its last `close`.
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

    /// Unmounts it if its process has ended. Programs that still use it keep getting `ENOTCONN`.
    pub(super) fn remove_if_dead(&self) {
        // statfs has no cache.
        let is_dead = matches!(rustix::fs::statfs(&self.directory), Err(Errno::NOTCONN));
        if is_dead && self.detach(UnmountFlags::DETACH).is_ok() {
            log::info!("removed the remains of a mount at {}", self.directory.display());
        }
    }

    /// Who has mounted it.
    fn owner(&self) -> Option<(Uid, Gid)> {
        let id = |name: &str| {
            self.options
                .iter()
                .find_map(|it| it.strip_prefix(name)?.parse().ok())
        };
        Some((Uid::from_raw(id("user_id=")?), Gid::from_raw(id("group_id=")?)))
    }

    /// Syncs the root in a child process. A thread could keep this process from ending: no signal ends a wait for the lock
    /// of a directory.
    fn store(&self) -> Receiver<Stored> {
        let (tell, told) = channel();
        let (command, directory) = (child(SYNC), self.directory.clone());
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

    /// Without `allow_other`, a mount refuses even root. If the ids may not be changed, the next call says so.
    fn become_its_user(&self) {
        if let Some((uid, gid)) = self
            .owner()
            .filter(|_| !self.options.iter().any(|it| it == "allow_other"))
        {
            let _ = set_thread_res_gid(gid, gid, gid).and_then(|()| set_thread_res_uid(uid, uid, uid));
        }
    }

    fn open_root(&self) -> rustix::io::Result<OwnedFd> {
        let opened = rustix::fs::open(&self.directory, OFlags::DIRECTORY, Mode::empty());
        if opened.is_err() {
            // It waits, too, and needs no right to read. But it reports no loss.
            let _ = rustix::fs::statfs(&self.directory);
        }
        opened
    }

    fn detach(&self, flags: UnmountFlags) -> io::Result<()> {
        let (program, option, lazy) = match rustix::mount::unmount(&self.directory, flags) {
            Err(Errno::PERM) if self.owner().is_some_and(|it| it.0 == getuid()) => {
                ("fusermount3", "-u", "-z")
            }
            // /etc/fstab may allow it.
            Err(Errno::PERM) => ("umount", "--internal-only", "--lazy"),
            done => return Ok(done?),
        };
        let mut command = Command::new(program);
        command
            .arg(option)
            .args(flags.contains(UnmountFlags::DETACH).then_some(lazy));
        let ended = command.arg(&self.directory).output();
        let ended = ended.map_err(|error| io::Error::other(format!("{program}: {error}")))?;
        match ended.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(String::from_utf8_lossy(&ended.stderr).trim())),
        }
    }
}
