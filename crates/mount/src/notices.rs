//! Tells the kernel to drop what it keeps. Most of that can wait for requests to this mount, so it happens on other threads.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use fuser::{FileType, Filesystem, INodeNo, Notifier, Session};
use minfs_client::proto::ids::ID_LIMIT;
use tokio::task::spawn_blocking;

use crate::fs::locked;
use crate::inodes::{Inode, Place};

/// `FUSE_NOTIFY_PRUNE` of Linux 6.18, which fuser lacks.
const PRUNE: u32 = 9;

#[derive(Default)]
pub(crate) struct Notices {
    kernel: Mutex<Option<Arc<(Notifier, File)>>>,
    /// The kernel can expire a name without detaching it.
    pub(crate) expires: AtomicBool,
}

impl Notices {
    pub(crate) fn connect<F: Filesystem>(&self, session: &Session<F>) -> io::Result<()> {
        let device = session.as_fd().try_clone_to_owned()?.into();
        *locked(&self.kernel) = Some(Arc::new((session.notifier(), device)));
        Ok(())
    }

    /// Closes the device. As long as it is open, the kernel waits for answers.
    pub(crate) fn disconnect(&self) {
        *locked(&self.kernel) = None;
    }

    async fn send(&self, notice: impl FnOnce(&Notifier, &File) -> io::Result<()> + Send + 'static) {
        let Some(kernel) = locked(&self.kernel).clone() else {
            return;
        };
        if let Ok(Err(error)) = spawn_blocking(move || notice(&kernel.0, &kernel.1)).await {
            log::debug!("the kernel refuses a notice: {error}");
        }
    }

    /// Drops the pages of a file if `drops`; the kernel first writes those that `mmap` has changed. Then stores its `last` byte,
    /// which raises the kernel's size. `guard` is held until that has ended. `resizing` is held as long as the kernel may ignore a
    /// size: without a byte that is only at the beginning, although the rest waits for pages that are being read.
    pub(crate) async fn show(
        &self,
        number: u64,
        drops: bool,
        last: Option<(u64, u8)>,
        (guard, resizing): (impl Send + 'static, impl Send + 'static),
    ) {
        self.send(move |notifier, _| {
            let (_guard, _resizing, number) = (guard, last.map(|_| resizing), INodeNo(number));
            if drops {
                notifier.inval_inode(number, 0, 0)?;
            }
            let Some((offset, byte)) = last else {
                return Ok(());
            };
            notifier.store(number, offset, &[byte])?;
            // The byte may be overwritten by now.
            notifier.inval_inode(number, offset as i64, 1)
        })
        .await;
    }

    /// Drops the pages that have these bytes.
    pub(crate) async fn drop_range(&self, number: u64, range: std::ops::Range<u64>) {
        let (offset, length) = (range.start, range.end - range.start);
        self.send(move |notifier, _| notifier.inval_inode(INodeNo(number), offset as i64, length as i64))
            .await;
    }

    /// Makes the kernel ask for the attributes of an inode again. That never waits.
    pub(crate) fn drop_attributes(&self, number: u64) {
        if let Some(kernel) = &*locked(&self.kernel) {
            // It fails if the kernel has forgotten the inode.
            let _ = kernel.0.inval_inode(INodeNo(number), -1, 0);
        }
    }

    pub(crate) fn can_expire(&self) -> bool {
        self.expires.load(Ordering::Relaxed)
    }

    /// Makes it look these names up again.
    pub(crate) async fn expire_names(&self, names: Vec<Place>) {
        self.send(move |notifier, _| {
            let each = names
                .iter()
                .map(|place| notifier.expire_entry(INodeNo(place.parent), &place.local_name()));
            // All are sent, also behind one that the kernel has forgotten.
            Vec::from_iter(each).into_iter().collect()
        })
        .await;
    }

    /// Makes the kernel forget those of `inodes` that are not in use.
    pub(crate) async fn drop_inodes(&self, inodes: Vec<(u64, Inode)>) {
        self.send(move |notifier, device| {
            if prune(device, inodes.iter().map(|(number, _)| *number)).is_ok() {
                return Ok(());
            }
            // This also hits names in use. A working directory would lose its path, and a mount on it would be detached.
            let may_go = |(number, inode): &&(u64, Inode)| {
                inode.attr.kind != FileType::Directory || *number >= ID_LIMIT
            };
            for (_, Inode { place, .. }) in inodes.iter().filter(may_go) {
                notifier.inval_entry(INodeNo(place.parent), &place.local_name())?;
            }
            Ok(())
        })
        .await;
    }
}

/// Sends `fuse_out_header`, `fuse_notify_prune_out` and the numbers.
fn prune(mut device: &File, numbers: impl ExactSizeIterator<Item = u64>) -> io::Result<()> {
    let count = numbers.len() as u32;
    let words = [32 + 8 * count, PRUNE, 0, 0, count, 0, 0, 0].into_iter();
    let message = words
        .flat_map(u32::to_ne_bytes)
        .chain(numbers.flat_map(u64::to_ne_bytes));
    device.write_all(&message.collect::<Vec<_>>())
}
