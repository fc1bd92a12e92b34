//! Lists a directory page by page. Each page goes on behind the last name, so names that come and go move no others.
//!
//! An offset counts the entries since the beginning. The last ones are kept for `seekdir`; before them the listing begins again.

use std::collections::VecDeque;
use std::ffi::OsStr;

use fuser::{Errno, FileType, INodeNo, ReplyDirectory};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::attributes::file_type;
use crate::errno::{Result, patiently};
use crate::fs::Fs;
use crate::inodes::{Address, ROOT, What};
use crate::long_names::local_name;

/// The names of one request to the servers.
const PAGE: u32 = 1000;

/// The most entries that are kept before the offset.
const KEPT: u64 = 4096;

pub(crate) struct Entry {
    name: Box<OsStr>,
    number: u64,
    kind: FileType,
}

impl Entry {
    pub(crate) fn directory(name: &OsStr, number: u64) -> Self {
        Self {
            name: name.into(),
            number,
            kind: FileType::Directory,
        }
    }
}

pub(crate) type Listing = Mutex<Window>;

/// Consecutive entries of a directory.
#[derive(Default)]
pub(crate) struct Window {
    /// The offset of the first one.
    start: u64,
    entries: VecDeque<Entry>,
    /// The last name that the servers gave.
    after: String,
    is_complete: bool,
}

impl Window {
    fn end(&self) -> u64 {
        self.start + self.entries.len() as u64
    }

    /// Answers with the entries from `offset` on, as many as fit.
    pub(crate) fn answer(&self, offset: u64, mut reply: ReplyDirectory) {
        let entries = self.entries.iter().zip(self.start + 1..);
        for (entry, next) in entries.skip((offset - self.start) as usize) {
            if reply.add(INodeNo(entry.number), next, entry.kind, &entry.name) {
                break;
            }
        }
        reply.ok();
    }
}

impl Fs {
    /// A window that has `offset`, unless the directory ends before it.
    pub(crate) async fn list(
        &self,
        number: u64,
        handle: u64,
        offset: u64,
    ) -> Result<OwnedMutexGuard<Window>> {
        let mut window = self.listings.get(handle)?.lock_owned().await;
        if offset == 0 || offset < window.start || window.end() == 0 {
            let parent = self
                .inodes()
                .get(number)
                .map_or(number, |inode| inode.place.parent);
            let shown = |number| match (number, self.what(number)) {
                (ROOT, What::Real(root)) => root.inode,
                _ => number,
            };
            *window = Window::default();
            window.entries = [(".", number), ("..", parent)]
                .map(|(name, it)| Entry::directory(name.as_ref(), shown(it)))
                .into();
        }
        while !window.is_complete && window.end() <= offset.max(2) {
            let page = match self.what(number) {
                What::Real(directory) => {
                    let (page, last) = patiently(|| self.page(&directory, &window.after)).await?;
                    window.after = last;
                    page
                }
                What::Past(directory) => {
                    let snapshots = self.list_past(directory, number).await?;
                    window.is_complete = true;
                    snapshots
                }
                What::Link(_) => return Err(Errno::ENOTDIR),
            };
            window.is_complete |= page.len() < PAGE as usize;
            let old = (window.entries.len() as u64).saturating_sub(KEPT);
            window.entries.drain(..old as usize);
            window.start += old;
            window.entries.extend(page);
        }
        Ok(window)
    }

    /// The entries behind the name `after`, and the last name of them.
    async fn page(&self, directory: &Address, after: &str) -> minfs_client::Result<(Vec<Entry>, String)> {
        let pages = self
            .client(directory.tree.moment)
            .pages(directory.target.clone(), "")?;
        let (mut pages, mut entries, mut last) = (pages.after(after, PAGE), Vec::new(), String::new());
        while let Some(nodes) = pages.next().await? {
            entries.extend(nodes.iter().map(|node| Entry {
                number: directory.tree.number(node.inode),
                kind: file_type(node),
                name: local_name(node),
            }));
            last = nodes.into_iter().next_back().map_or(last, |node| node.name);
        }
        Ok((entries, last))
    }
}
