//! Sends FUSE notifications that invalidate the kernel's caches. Most notifications can block until this mount has
//! answered other requests, so they run on the blocking thread pool.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use fuser::{FileType, Filesystem, INodeNo, Notifier, Session};
use minfs_client::proto::ids::ID_LIMIT;
use tokio::task::spawn_blocking;

use crate::fs::locked;
use crate::inodes::{ChildName, Inode};
use crate::names::spelling::Spelling;

#[derive(Default)]
pub(crate) struct Notices {
    kernel: Mutex<Option<Notifier>>,
    /// Whether the kernel supports `FUSE_HAS_EXPIRE_ONLY`, which marks a cached name for revalidation without detaching
    /// it.
    pub(crate) expires: AtomicBool,
    /// How the kernel spells names, both in notices and in its requests.
    pub(crate) spelling: Spelling,
}

impl Notices {
    pub(crate) fn new(spelling: Spelling) -> Self {
        Self {
            spelling,
            ..Self::default()
        }
    }

    pub(crate) fn connect<F: Filesystem>(&self, session: &Session<F>) {
        *locked(&self.kernel) = Some(session.notifier());
    }

    /// Drops this reference to the FUSE device. While the device is open, the kernel keeps waiting for replies.
    pub(crate) fn disconnect(&self) {
        *locked(&self.kernel) = None;
    }

    /// Runs `notice` to its end, even if the caller is cancelled. Returns `None` if it fails.
    pub(crate) async fn send<T: Send + 'static>(
        &self,
        notice: impl FnOnce(&Notifier) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let kernel = locked(&self.kernel).clone()?;
        let sent = spawn_blocking(move || notice(&kernel)).await.ok()?;
        sent.inspect_err(|error| log::debug!("the kernel refuses a notice: {error}"))
            .ok()
    }

    /// Invalidates the pages that overlap `range`.
    pub(crate) async fn drop_range(&self, number: u64, range: std::ops::Range<u64>) {
        let offset = range.start;
        let length = range.end - range.start;
        self.send(move |notifier| notifier.inval_inode(INodeNo(number), offset as i64, length as i64))
            .await;
    }

    /// Invalidates the kernel's cached attributes of an inode. This notification never blocks.
    pub(crate) fn drop_attributes(&self, number: u64) {
        if let Some(kernel) = &*locked(&self.kernel) {
            // Ignore the error that occurs if the kernel has already forgotten the inode.
            let _ = kernel.inval_inode(INodeNo(number), -1, 0);
        }
    }

    pub(crate) fn can_expire(&self) -> bool {
        self.expires.load(Ordering::Relaxed)
    }

    /// Makes the kernel look these names up again before their next use.
    pub(crate) async fn expire_names(&self, names: Vec<ChildName>) {
        let spelling = self.spelling;
        self.send(move |notifier| {
            let each = names.iter().map(|place| {
                notifier.expire_entry(INodeNo(place.parent), &spelling.shown(&place.local_name()))
            });
            // Collect first, so that an error for an already forgotten name does not stop the remaining notifications.
            Vec::from_iter(each).into_iter().collect::<io::Result<()>>()
        })
        .await;
    }

    /// Makes the kernel forget those of `inodes` that are not in use.
    pub(crate) async fn drop_inodes(&self, inodes: Vec<(u64, Inode)>) {
        let spelling = self.spelling;
        self.send(move |notifier| {
            let numbers: Vec<_> = inodes.iter().map(|(number, _)| INodeNo(*number)).collect();
            if notifier.prune(&numbers).is_ok() {
                return Ok(());
            }
            // Before Linux 6.18, invalidate the names instead. That also affects names in use, so skip real directories:
            // a working directory would lose its path, and a file system mounted there would be detached.
            let may_go = |(number, inode): &&(u64, Inode)| {
                inode.attr.kind != FileType::Directory || *number >= ID_LIMIT
            };
            for (_, Inode { place, .. }) in inodes.iter().filter(may_go) {
                notifier.inval_entry(INodeNo(place.parent), &spelling.shown(&place.local_name()))?;
            }
            Ok(())
        })
        .await;
    }
}
