//! Whole small files that the kernel has not read yet: neighbours of those that are read, and those whose content is queued.
//!
//! A content belongs to a version of its file, so it needs no lease.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use minfs_client::Node;

use crate::fs::{Fs, locked};
use crate::inodes::Address;

/// The largest such file.
pub(crate) const SMALL: u64 = 256 << 10;

/// The most files and bytes that are fetched together.
const MAX_FILES: usize = 128;
const MAX_BYTES: u64 = 2 << 20;

/// Neighbours are fetched when another file was missing within this time.
const RECENT: Duration = Duration::from_millis(250);

/// What an entry takes beside its bytes.
const OVERHEAD: u64 = 512;

/// A version and its bytes. `None`: the fetch has failed.
type Content = Shared<BoxFuture<'static, Option<(u64, Bytes)>>>;

#[derive(Default)]
pub(crate) struct SmallFiles {
    contents: HashMap<u64, Content>,
    /// The inodes and their bytes, the oldest first.
    order: VecDeque<(u64, u64)>,
    bytes: u64,
    limit: u64,
    /// When a file was missing last, and in which directory.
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

    fn add(&mut self, node: &Node, content: Content) {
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
    /// A version of a small file with its bytes, if they are here or come with its neighbours.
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

    /// A program that comes from a directory beside this one probably goes on to the next ones.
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
                // A copy, because the bytes may share the buffer of a whole answer.
                let data = Bytes::copy_from_slice(&opened.read_at(0, node.size as usize).await.ok()?);
                Some((opened.node().version, data))
            }
            .remote_handle();
            small.add(&node, content.boxed().shared());
            fetches.push(fetch);
        }
        // In one task, so that they share their requests.
        tokio::spawn(join_all(fetches));
    }
}
