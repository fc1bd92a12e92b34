//! Reads and lowers the size that the kernel has cached for a file. FUSE has no notification for either, so the mount
//! calls `statx` on its own file, as a program would. The module `file::pages` explains why this is needed.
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
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statx};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::file::File;
use crate::fs::{Fs, locked};
use crate::processes::this_thread;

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
        size_of(&self.descriptor, AtFlags::STATX_DONT_SYNC)
    }

    /// Makes the kernel request the attributes, and holds `guard` until it has processed the reply. After the kernel
    /// has adopted a smaller size, it waits for the pages that are being read.
    pub(crate) fn revalidate(&self, guard: impl Send + 'static) -> JoinHandle<()> {
        let descriptor = self.descriptor.clone();
        call(self.fs.clone(), self.file.clone(), move || {
            size_of(&descriptor, AtFlags::STATX_FORCE_SYNC);
            drop(guard);
        })
    }
}

fn size_of(descriptor: &OwnedFd, flags: AtFlags) -> Option<u64> {
    let found = statx(descriptor, "", AtFlags::EMPTY_PATH | flags, StatxFlags::SIZE);
    Some(found.ok()?.stx_size)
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
