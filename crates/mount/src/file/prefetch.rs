//! Prefetches for a program that reads many files: the block locations of a file's neighbours, and the content of the
//! small ones. `read` asks here before it locates a file. The cache also holds small files whose content is still queued.
//!
//! A cold file costs two round trips, one with known locations costs one, and a prefetched one costs none. But a program
//! that reads a large data set in random order uses few neighbours before they are evicted. So each prefetch spends
//! *credit*, which only reads earn:
//!
//! | the program reads | credit for content | credit for locations |
//! |---|---|---|
//! | a prefetched file | 4/3 of its size | 1/16 of its size |
//! | another file | 1/16 of its size | 1/16 of its size |
//!
//! A reader in order therefore gets ever larger batches, and after the first credit, prefetches add at most 0.4 times
//! the bytes that were read.
//! There is one exception: if a program has read an eighth of a directory tree that fits into the cache, it probably reads
//! all of it, and content needs no credit.
//!
//! Invariant: each entry is tagged with the file's version, which is checked on use.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use minfs_client::Node;
use minfs_client::files::Opened;
use minfs_client::proto::blocks::MAX_INLINE_BYTES;

use crate::fs::{Fs, locked};
use crate::inodes::Address;

/// The maximum size of a file that counts as small, in bytes.
pub(crate) const SMALL: u64 = 256 << 10;

/// The largest file whose locations are prefetched, in bytes. For a larger file, one saved round trip matters little.
const LOCATED: u64 = 16 << 20;

/// The maximum number of files and of bytes in one prefetch.
const MAX_FILES: usize = 200;
const MAX_BYTES: u64 = 2 << 20;

/// Content is prefetched when two files are read within this time.
const RECENT: Duration = Duration::from_millis(250);

/// After this time without reads, the next read counts as the start of other work.
const IDLE: Duration = Duration::from_secs(10);

/// The credit with which work starts, in bytes.
const FIRST_CREDIT: u64 = 512 << 10;

/// The estimated bytes that the locations of a file take on the network, and in memory.
const LOCATION_BYTES: u64 = 256;
const LOCATION_MEMORY: u64 = 2 << 10;

/// The estimated memory use of cached content in addition to its bytes.
const OVERHEAD: u64 = 512;

/// A running or finished fetch. It yields `None` if it has failed, and dropping it cancels it.
type Fetch<T> = Shared<BoxFuture<'static, Option<T>>>;

/// What was prefetched of a file.
pub(super) enum Prefetched {
    /// The version and the whole content.
    Content(u64, Bytes),
    Locations(Arc<Opened>),
}

/// The fetches of one kind, by inode.
struct Cache<T> {
    fetches: HashMap<u64, Fetch<T>>,
    /// The inode and memory use of each entry, oldest first, for eviction.
    order: VecDeque<(u64, u64)>,
    bytes: u64,
    limit: u64,
    /// The bytes that may still be prefetched.
    credit: u64,
}

impl<T: Clone> Cache<T> {
    fn new(limit: u64) -> Self {
        Cache {
            fetches: HashMap::new(),
            order: VecDeque::new(),
            bytes: 0,
            limit,
            credit: 0,
        }
    }

    fn has(&self, node: &Node) -> bool {
        self.fetches.contains_key(&node.inode)
    }

    fn add(&mut self, inode: u64, bytes: u64, fetch: Fetch<T>) {
        self.fetches.insert(inode, fetch);
        self.order.push_back((inode, bytes));
        self.bytes += bytes;
        while self.bytes > self.limit
            && let Some((oldest, bytes)) = self.order.pop_front()
        {
            self.fetches.remove(&oldest);
            self.bytes -= bytes;
        }
    }

    fn earn(&mut self, bytes: u64) {
        self.credit = self.credit.saturating_add(bytes).min(2 * MAX_BYTES);
    }

    /// Takes `bytes` from the credit. Returns `false` if it is too small.
    fn spend(&mut self, bytes: u64) -> bool {
        let is_enough = bytes <= self.credit;
        if is_enough {
            self.credit -= bytes;
        }
        is_enough
    }
}

pub(crate) struct Prefetcher {
    contents: Cache<(u64, Bytes)>,
    locations: Cache<Arc<Opened>>,
    /// When the last file was read.
    read: Option<Instant>,
    /// The directory of that file, and the directory that was read before that one.
    directories: [u64; 2],
    /// The directories that contain all files of the present work, innermost first.
    scope: Vec<u64>,
    /// The bytes that the present work has read.
    bytes_read: u64,
    /// The inode in the middle of the last prefetched batch. When a program reads that file, the next batch starts.
    middle: Option<u64>,
}

impl Prefetcher {
    /// The limits are bytes of memory.
    pub(crate) fn new(content_limit: u64, location_limit: u64) -> Self {
        Prefetcher {
            contents: Cache::new(content_limit),
            locations: Cache::new(location_limit),
            read: None,
            directories: [0; 2],
            scope: Vec::new(),
            bytes_read: 0,
            middle: None,
        }
    }

    pub(super) fn keep(&mut self, node: &Node, data: Bytes) {
        if node.size <= SMALL {
            let content = std::future::ready(Some((node.version, data)));
            self.contents
                .add(node.inode, node.size + OVERHEAD, content.boxed().shared());
        }
    }

    /// Records that a program reads `node`, which lies below the directories `path`. Returns the time since the last read.
    fn note_read(&mut self, node: &Node, path: Vec<u64>) -> Duration {
        let pause = self
            .read
            .replace(Instant::now())
            .map_or(Duration::MAX, |at| at.elapsed());
        if path[0] != self.directories[0] {
            self.directories = [path[0], self.directories[0]];
        }
        if pause > IDLE {
            self.scope = path;
            self.bytes_read = 0;
            self.contents.credit = FIRST_CREDIT;
            self.locations.credit = FIRST_CREDIT;
        } else {
            let pairs = self.scope.iter().rev().zip(path.iter().rev());
            let common = pairs.take_while(|(one, other)| one == other).count();
            self.scope.drain(..self.scope.len() - common);
        }
        // The program may read only a part of a large file.
        let size = node.size.min(SMALL);
        self.bytes_read += size;
        let is_hit = self.contents.has(node);
        self.contents
            .earn(if is_hit { size + size / 3 } else { size / 16 });
        self.locations.earn(size / 16);
        pause
    }
}

/// The fetches that start together. They run in one task, so that the client combines them into batched requests.
#[derive(Default)]
struct Batch(Vec<BoxFuture<'static, ()>>);

impl Batch {
    fn add<T: Clone + Send + 'static>(
        &mut self,
        fetch: impl Future<Output = Option<T>> + Send + 'static,
    ) -> Fetch<T> {
        let (task, result) = fetch.remote_handle();
        self.0.push(task.boxed());
        result.boxed().shared()
    }
}

impl Fs {
    /// Returns what has been prefetched of `file`, and prefetches its neighbours if that is worthwhile.
    pub(super) async fn prefetched(self: &Arc<Self>, file: &Address) -> Option<Prefetched> {
        let node = self.leases.node(file)?;
        let mut path = vec![file.target.directory];
        for place in self.places_up_from(file.target.directory) {
            path.push(self.inode_of(place.parent));
        }
        let (content, locations) = {
            let mut prefetcher = locked(&self.prefetcher);
            let pause = prefetcher.note_read(&node, path);
            let runs_out = !prefetcher.contents.has(&node) || prefetcher.middle == Some(node.inode);
            if pause < IDLE && runs_out && node.size <= LOCATED {
                self.prefetch(&mut prefetcher, file, &node, pause);
            }
            (
                prefetcher.contents.fetches.remove(&file.inode),
                prefetcher.locations.fetches.remove(&file.inode),
            )
        };
        match content {
            Some(content) => content
                .await
                .map(|(version, data)| Prefetched::Content(version, data)),
            None => locations?.await.map(Prefetched::Locations),
        }
    }

    /// Returns `file` and the neighbours that the kernel has not cached. If the program has come from an earlier sibling of
    /// the file's directory, it is probably walking a tree, so the following directories are included.
    fn candidates(&self, prefetcher: &Prefetcher, file: &Address) -> Vec<(Address, Node)> {
        let [place, before] = prefetcher
            .directories
            .map(|it| Some(self.inodes().get(it)?.place.clone()));
        let above = place
            .filter(|it| before.is_some_and(|before| before.parent == it.parent && before.name < it.name));
        let mut files = self.leases.neighbours(file, above.as_ref(), 2 * MAX_FILES);
        let mut inodes = self.inodes();
        files.retain(|(_, node)| {
            let has_pages = inodes
                .get(node.inode)
                .is_some_and(|it| it.pages == Some(node.version));
            (1..=LOCATED).contains(&node.size)
                && !prefetcher.contents.has(node)
                && (node.inode == file.inode || !has_pages)
        });
        files.truncate(MAX_FILES);
        files
    }

    fn prefetch(
        self: &Arc<Self>,
        prefetcher: &mut Prefetcher,
        file: &Address,
        wanted: &Node,
        pause: Duration,
    ) {
        let scope = prefetcher
            .scope
            .first()
            .and_then(|top| self.leases.node(&Address::of_directory(file.tree, *top)));
        let fits =
            scope.is_some_and(|top| top.size <= prefetcher.contents.limit.min(8 * prefetcher.bytes_read));
        let wants_content =
            pause < RECENT && wanted.size <= SMALL && (fits || prefetcher.contents.credit >= wanted.size);
        let wants_locations = !prefetcher.contents.has(wanted) && !prefetcher.locations.has(wanted);
        if !wants_content && !wants_locations {
            return;
        }
        let candidates = self.candidates(prefetcher, file);
        let contents = &mut prefetcher.contents;
        let locations = &mut prefetcher.locations;
        let mut content_room = if wants_content {
            MAX_BYTES.min(contents.limit / 2)
        } else {
            0
        };
        let mut location_room = if wants_locations { locations.limit / 2 } else { 0 };
        let mut batch = Batch::default();
        let mut with_content = Vec::new();
        for (address, node) in candidates {
            let is_wanted = node.inode == wanted.inode;
            if node.size <= SMALL.min(content_room) && (is_wanted || fits || contents.spend(node.size)) {
                content_room -= node.size;
                let located = locations.fetches.remove(&node.inode).map(FutureExt::boxed);
                let located = located.unwrap_or_else(|| self.clone().locate_ahead(address, 0).boxed());
                let fetch = batch.add(content_of(located, node.size));
                contents.add(node.inode, node.size + OVERHEAD, fetch);
                with_content.push(node.inode);
                continue;
            }
            // The MetaServers may answer with the content of a tiny file.
            let inline = if node.size <= MAX_INLINE_BYTES as u64 {
                node.size
            } else {
                0
            };
            let memory = LOCATION_MEMORY + inline;
            if memory <= location_room && !locations.has(&node) && locations.spend(LOCATION_BYTES + inline) {
                location_room -= memory;
                let fetch = batch.add(self.clone().locate_ahead(address, inline));
                locations.add(node.inode, memory, fetch);
            }
        }
        prefetcher.middle = with_content.get(with_content.len() / 2).copied();
        tokio::spawn(join_all(batch.0));
    }

    /// Locates a file. `deposit` is the credit that was spent in case the answer has the content.
    async fn locate_ahead(self: Arc<Self>, address: Address, deposit: u64) -> Option<Arc<Opened>> {
        let asked = self.leases.settled(address.inode).await;
        let opened = self.transfers.open_handle(address.handle()).await.ok()?;
        self.leases.keep(&address, opened.node(), asked);
        if opened.blocks().iter().all(|block| block.content.is_empty()) {
            locked(&self.prefetcher).locations.earn(deposit);
        }
        (opened.node().inode == address.inode).then(|| Arc::new(opened))
    }
}

/// Returns the version and the whole content of a file. Returns `None` if the read fails, or if the size differs from `size`.
async fn content_of(located: BoxFuture<'static, Option<Arc<Opened>>>, size: u64) -> Option<(u64, Bytes)> {
    let opened = located.await.filter(|it| it.node().size == size)?;
    // Copy the bytes, because a slice could keep the buffer of a whole batched response in memory.
    let data = Bytes::copy_from_slice(&opened.read_at(0, size as usize).await.ok()?);
    Some((opened.node().version, data))
}
