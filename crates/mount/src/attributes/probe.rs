//! Reads and corrects the attributes that the kernel has cached for a file. FUSE has no notification for either, so the
//! mount makes system calls on its own file. The module `file::pages` explains why this is needed.
//!
//! The file may have been renamed or deleted. So the mount opens it by a name in the root that only its own threads
//! can look up.
//!
//! Invariant: the requests of these threads about the file are answered at once, because the caller may keep pages
//! locked.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use fuser::FileAttr;
use rustix::fs::{
    AtFlags, Mode, OFlags, Statx, StatxFlags, Timespec, Timestamps, UTIME_NOW, open, statx, utimensat,
};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::attributes::Access;
use crate::file::File;
use crate::fs::{Fs, locked};
use crate::requests::processes::this_thread;

#[derive(Default)]
pub(crate) struct Probes {
    pub(crate) mount_point: OnceLock<PathBuf>,
    /// The threads that are in a system call on this mount, each with the file that the call is about.
    threads: Mutex<HashMap<u32, Arc<File>>>,
}

/// A descriptor of one of the mount's own files. It must be short-lived, because it keeps the mount busy.
pub(crate) struct Probe {
    fs: Arc<Fs>,
    file: Arc<File>,
    descriptor: Arc<OwnedFd>,
}

impl Probe {
    /// Returns `None` if the mount cannot reach its mount point, for example after `umount -l`.
    pub(crate) async fn open(fs: &Arc<Fs>, file: &Arc<File>) -> Option<Probe> {
        let path = fs
            .probes
            .mount_point
            .get()?
            .join(format!(".minfs-probe-{}", file.number));
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened = call(fs.clone(), file.clone(), move || open(path, flags, Mode::empty()));
        Some(Probe {
            descriptor: Arc::new(opened.await.ok()?.ok()?),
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
