//! Reads and corrects the attributes that the kernel has cached for a file. FUSE has no notification for either, so the
//! mount makes system calls on its own file. The module `file::pages` explains why this is needed.
//!
//! The file may have been renamed or deleted. So the mount opens it by a name in the root that only its own threads
//! can look up. If the mount point was moved, covered or detached, or if the root is locked or waits for the servers, the
//! mount borrows a program's descriptor from `/proc` instead.
//!
//! Invariant: the requests of these threads about the file are answered at once, because the caller may keep pages
//! locked.

use std::collections::HashMap;
use std::fs::read_dir;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use fuser::FileAttr;
use futures::FutureExt;
use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, Statx, StatxFlags, Timespec, Timestamps, UTIME_NOW, open, statx, utimensat,
};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::attributes::Access;
use crate::file::File;
use crate::fs::{Fs, locked};
use crate::requests::processes::this_thread;

/// How long a probe waits for the way through the mount's root, before it also looks in `/proc`.
const ROOT_WITHIN: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Probes {
    /// The mount point, and the major and minor number of the mount's device.
    mount_point: OnceLock<(PathBuf, (u32, u32))>,
    /// The threads that are in a system call on this mount, each with the file that the call is about.
    threads: Mutex<HashMap<u32, Arc<File>>>,
}

impl Probes {
    /// Records that the file system has just been mounted at `directory`. This sends no request.
    pub(crate) fn note_mounted(&self, directory: &Path) {
        if let Ok(path) = std::path::absolute(directory)
            && let Ok(root) = statx(CWD, &path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO)
        {
            self.mount_point.get_or_init(|| (path, device_of(&root)));
        }
    }
}

fn device_of(found: &Statx) -> (u32, u32) {
    (found.stx_dev_major, found.stx_dev_minor)
}

/// Opens the inode `number` on `device` through a descriptor of one of the threads `users`.
fn borrow(users: &[u32], device: (u32, u32), number: u64) -> Option<OwnedFd> {
    let is_meant = |found: Statx| device_of(&found) == device && found.stx_ino == number;
    let tables = users
        .iter()
        .rev()
        .filter_map(|thread| read_dir(format!("/proc/{thread}/fd")).ok());
    let links = tables.flatten().flatten().map(|entry| entry.path());
    links
        .filter(|link| statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).is_ok_and(is_meant))
        .filter_map(|link| open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok())
        // The program may have used the descriptor's number for another file in between.
        .find(|opened| stat(opened, AtFlags::STATX_DONT_SYNC).is_some_and(is_meant))
}

/// A descriptor of one of the mount's own files. It must be short-lived, because it keeps the mount busy.
pub(crate) struct Probe {
    fs: Arc<Fs>,
    file: Arc<File>,
    descriptor: Arc<OwnedFd>,
}

impl Probe {
    /// Returns `None` if the mount can reach neither its mount point nor a program's descriptor.
    pub(crate) async fn open(fs: &Arc<Fs>, file: &Arc<File>) -> Option<Probe> {
        let (mount_point, device) = fs.probes.mount_point.get()?.clone();
        let number = file.number;
        let path = mount_point.join(format!(".minfs-probe-{number}"));
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let by_root = call(fs.clone(), file.clone(), move || {
            open(path, flags, Mode::empty()).ok()
        });
        let mut by_root = by_root.map(|opened| opened.ok().flatten());
        let in_time = timeout(ROOT_WITHIN, &mut by_root).await;
        let is_slow = in_time.is_err();
        let mut descriptor = in_time.ok().flatten();
        // A descriptor from an id-mapped mount would show other owners.
        if descriptor.is_none() && !fs.allows_id_mapping {
            let users = file.users();
            descriptor = spawn_blocking(move || borrow(&users, device, number))
                .await
                .ok()?;
        }
        if descriptor.is_none() && is_slow {
            descriptor = by_root.await;
        }
        Some(Probe {
            descriptor: Arc::new(descriptor?),
            fs: fs.clone(),
            file: file.clone(),
        })
    }

    /// Returns the kernel's cached size. This sends no request, and never blocks.
    pub(crate) fn size(&self) -> Option<u64> {
        Some(stat(&self.descriptor, AtFlags::STATX_DONT_SYNC)?.stx_size)
    }

    pub(crate) fn access(&self) -> Option<Access> {
        let cached = stat(&self.descriptor, AtFlags::STATX_DONT_SYNC)?;
        Some((cached.stx_mode & 0o7777, cached.stx_uid, cached.stx_gid))
    }

    /// Makes the kernel send a `setattr`, which the mount does not carry out. That call takes the inode's lock between
    /// two writes, and the kernel never ignores its reply. It fails if the mount's user may not write the file.
    pub(crate) fn touch(&self) -> JoinHandle<()> {
        let descriptor = self.descriptor.clone();
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_NOW,
        };
        let times = Timestamps {
            last_access: now,
            last_modification: now,
        };
        call(self.fs.clone(), self.file.clone(), move || {
            let _ = utimensat(descriptor, "", &times, AtFlags::EMPTY_PATH);
        })
    }

    /// Makes the kernel request the attributes, and holds `guard` until it has processed the reply. After the kernel
    /// has adopted a smaller size, it waits for the pages that are being read.
    pub(crate) fn revalidate(&self, guard: impl Send + 'static) -> JoinHandle<()> {
        let descriptor = self.descriptor.clone();
        call(self.fs.clone(), self.file.clone(), move || {
            stat(&descriptor, AtFlags::STATX_FORCE_SYNC);
            drop(guard);
        })
    }
}

fn stat(descriptor: &OwnedFd, flags: AtFlags) -> Option<Statx> {
    statx(
        descriptor,
        "",
        AtFlags::EMPTY_PATH | flags,
        StatxFlags::BASIC_STATS,
    )
    .ok()
}

fn call<T: Send + 'static>(
    fs: Arc<Fs>,
    file: Arc<File>,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    spawn_blocking(move || {
        locked(&fs.probes.threads).insert(this_thread(), file);
        let result = work();
        locked(&fs.probes.threads).remove(&this_thread());
        result
    })
}

impl Fs {
    /// Returns the attributes to reply with, if `thread` is a probe of this mount.
    pub(crate) fn probed_by(&self, thread: u32) -> Option<FileAttr> {
        let file = locked(&self.probes.threads).get(&thread).cloned()?;
        Some(self.shown(file.attr_for_probe()))
    }
}
