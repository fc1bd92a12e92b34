//! Caches the whole content of small files until the kernel reads them. The cache holds prefetched neighbours of
//! recently read files, and files whose content is still queued for commit.
//!
//! Each entry is tagged with the file's version, which is checked on use. So this cache needs no lease.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use minfs_client::Node;

use crate::fs::{Fs, locked};
use crate::inodes::Address;

/// The maximum size of a file that counts as small, in bytes.
pub(crate) const SMALL: u64 = 256 << 10;

/// The maximum number of files and bytes in one prefetch.
const MAX_FILES: usize = 128;
const MAX_BYTES: u64 = 2 << 20;

/// Prefetching starts when two cache misses occur within this time.
const RECENT: Duration = Duration::from_millis(250);

/// The estimated memory use of a cache entry in addition to its content, in bytes.
const OVERHEAD: u64 = 512;

/// A future that yields a file's version and content, or `None` if the fetch failed.
type FetchedVersion = Shared<BoxFuture<'static, Option<(u64, Bytes)>>>;

#[derive(Default)]
pub(crate) struct SmallFiles {
    contents: HashMap<u64, FetchedVersion>,
    /// The inode and memory use of each entry, oldest first, for eviction.
    order: VecDeque<(u64, u64)>,
    bytes: u64,
    limit: u64,
    /// The time and the directory of the last cache miss.
    missed: Option<(Instant, u64)>,
}

impl SmallFiles {
    pub(crate) fn new(limit: u64) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    pub(super) fn keep(&mut self, node: &Node, data: Bytes) {
        if node.size <= SMALL {
            self.add(
                node,
                std::future::ready(Some((node.version, data))).boxed().shared(),
            );
        }
    }

    fn add(&mut self, node: &Node, content: FetchedVersion) {
        self.contents.insert(node.inode, content);
        self.order.push_back((node.inode, node.size + OVERHEAD));
        self.bytes += node.size + OVERHEAD;
        while self.bytes > self.limit
            && let Some((oldest, bytes)) = self.order.pop_front()
        {
            self.contents.remove(&oldest);
            self.bytes -= bytes;
        }
    }
}

impl Fs {
    /// Returns the version and content of a small file, if it is cached or is worth prefetching together with its
    /// neighbours.
    pub(super) async fn small_file(&self, file: &Address) -> Option<(u64, Bytes)> {
        self.leases.node(file).filter(|node| node.size <= SMALL)?;
        let content = {
            let mut small = locked(&self.small_files);
            if !small.contents.contains_key(&file.inode) {
                let last = small.missed.replace((Instant::now(), file.target.directory));
                let (_, last) = last.filter(|(at, _)| at.elapsed() < RECENT)?;
                self.fetch_neighbours(&mut small, file, last);
            }
            small.contents.remove(&file.inode)?
        };
        content.await
    }

    /// Prefetches `file` and the small files next to it. `last` is the directory of the previous cache miss. If that is
    /// an earlier sibling of the file's directory, the program is probably walking a tree, so the following directories
    /// are included.
    fn fetch_neighbours(&self, small: &mut SmallFiles, file: &Address, last: u64) {
        let [place, before] =
            [file.target.directory, last].map(|it| Some(self.inodes().get(it)?.place.clone()));
        let above = place
            .filter(|it| before.is_some_and(|before| before.parent == it.parent && before.name < it.name));
        let (mut fetches, mut room) = (Vec::new(), MAX_BYTES.min(small.limit / 2));
        for (address, node) in self.leases.neighbours(file, above.as_ref(), MAX_FILES) {
            let has_pages = node.inode != file.inode
                && self
                    .inodes()
                    .get(node.inode)
                    .is_some_and(|it| it.pages == Some(node.version));
            if has_pages
                || small.contents.contains_key(&node.inode)
                || !(1..=SMALL.min(room)).contains(&node.size)
            {
                continue;
            }
            room -= node.size;
            let (files, leases) = (self.transfers.clone(), self.leases.clone());
            let (fetch, content) = async move {
                let asked = leases.settled(address.inode).await;
                let opened = files
                    .open_handle(address.handle())
                    .await
                    .ok()
                    .filter(|it| it.node().size == node.size)?;
                leases.keep(&address, opened.node(), asked);
                // Copy the bytes, because a slice could keep the buffer of a whole batched response in memory.
                let data = Bytes::copy_from_slice(&opened.read_at(0, node.size as usize).await.ok()?);
                Some((opened.node().version, data))
            }
            .remote_handle();
            small.add(&node, content.boxed().shared());
            fetches.push(fetch);
        }
        // Run all fetches in one task, so that the client combines them into batched requests.
        tokio::spawn(join_all(fetches));
    }
}
