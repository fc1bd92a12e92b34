//! Lists a directory page by page. Each page continues after the last name of the previous page, so concurrent
//! creations and deletions never cause other names to be skipped or repeated.
//!
//! A directory offset is the number of entries from the start. The most recent entries are kept for `seekdir`. Seeking
//! further back restarts the listing.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use fuser::{Errno, FileType};
use futures::FutureExt;
use minfs_client::Node;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::attributes::file_type;
use crate::errno::Result;
use crate::fs::Fs;
use crate::inodes::{InodeKind, ROOT};
use crate::names::long_names::local_name;

/// The number of entries that one request fetches from the servers.
pub(crate) const PAGE: usize = 1000;

/// The maximum number of already listed entries that are kept for `seekdir`.
const KEPT: u64 = 4096;

#[derive(Clone)]
pub(crate) struct ReaddirEntry {
    pub(crate) name: Box<OsStr>,
    pub(crate) number: u64,
    pub(crate) kind: FileType,
}

impl ReaddirEntry {
    pub(crate) fn of(number: u64, node: &Node) -> Self {
        Self {
            name: local_name(node),
            number,
            kind: file_type(node),
        }
    }

    pub(crate) fn directory(name: &OsStr, number: u64) -> Self {
        Self {
            name: name.into(),
            number,
            kind: FileType::Directory,
        }
    }
}

/// The state of one open directory handle.
pub(crate) struct Listing {
    window: Arc<Mutex<Window>>,
    /// The logical clock of [`Losses`](crate::servers::losses::Losses) at the last `fsync` of this handle.
    pub(crate) synced: AtomicU64,
}

/// Consecutive entries of a directory.
#[derive(Default)]
pub(crate) struct Window {
    /// The directory offset of the first element of `entries`.
    start: u64,
    entries: VecDeque<ReaddirEntry>,
    /// The last name fetched so far. The next page of the listing starts after this name.
    after: String,
    is_complete: bool,
}

impl Window {
    fn end(&self) -> u64 {
        self.start + self.entries.len() as u64
    }

    /// Returns the entries starting at the directory offset `offset`. Each entry is paired with the offset of the
    /// following entry.
    pub(crate) fn entries_from(&self, offset: u64) -> impl Iterator<Item = (&ReaddirEntry, u64)> {
        let entries = self.entries.iter().zip(self.start + 1..);
        entries.skip((offset - self.start) as usize)
    }
}

impl Fs {
    /// Opens a directory, and returns its handle.
    pub(crate) async fn open_directory(self: &Arc<Self>, number: u64) -> u64 {
        let window = Arc::default();
        let synced = self.losses().now().into();
        if number == ROOT {
            // `df` opens the mount point, and must not wait for servers that are away.
            match &self.contact {
                Some(contact) => _ = contact.unless_quiet(self.store_closed().map(Ok)).await,
                None => self.store_closed().await,
            }
        }
        self.listings.add(Listing { window, synced })
    }

    /// Returns a window of entries that includes `offset`, unless the directory has fewer entries.
    pub(crate) async fn list(
        self: &Arc<Self>,
        number: u64,
        handle: u64,
        offset: u64,
    ) -> Result<OwnedMutexGuard<Window>> {
        let mut window = self.listings.get(handle)?.window.clone().lock_owned().await;
        if offset == 0 || offset < window.start || window.end() == 0 {
            let parent = self
                .inodes()
                .get(number)
                .map_or(number, |inode| inode.place.parent);
            let shown = |number| match (number, self.what(number)) {
                (ROOT, InodeKind::Real(root)) => root.inode,
                _ => number,
            };
            *window = Window::default();
            window.entries = [(".", number), ("..", parent)]
                .map(|(name, it)| ReaddirEntry::directory(name.as_ref(), shown(it)))
                .into();
        }
        while !window.is_complete && window.end() <= offset.max(2) {
            let page = match self.what(number) {
                InodeKind::Real(directory) => {
                    let (page, last) = self.page(&directory, &window.after).await?;
                    let place = self.inodes().get(number).map(|inode| inode.place.clone());
                    if let Some(place) = place.filter(|_| window.after.is_empty()) {
                        self.list_ahead(&directory, &place);
                    }
                    window.after = last;
                    self.leases.note_listing(self.inode_of(number));
                    page
                }
                InodeKind::Past(directory) => {
                    let snapshots = self.list_past(directory, number).await?;
                    window.is_complete = true;
                    snapshots
                }
                InodeKind::Link(_) => return Err(Errno::ENOTDIR),
            };
            window.is_complete |= page.len() < PAGE;
            let old = (window.entries.len() as u64).saturating_sub(KEPT);
            window.entries.drain(..old as usize);
            window.start += old;
            window.entries.extend(page);
        }
        Ok(window)
    }
}
