//! Stores the blocks on this DataServer's disk.
//!
//! The services, the orders, the scrubber and the heartbeats all use [`BlockStore`], so begin there. Small blocks are
//! appended to shared files called *packs*. Each larger block is a separate file.
//!
//! - `packs` stores the small blocks.
//! - `files`, `layout` and `footer` manage the block files, their paths and their format.
//! - `write` writes one block of any size, and `batch` writes or deletes several blocks at once.
//! - `read` reads a block, and verifies the data before returning it.
//! - `rescan` detects changes that other programs made to the files.
//! - `index` and `sorted` hold the list of blocks in memory.
//! - `space` measures the free space, and `disk` detects disk failures.
//!
//! Functions that are not `async` may block the thread, so asynchronous callers must use `spawn_blocking`. The
//! exceptions are [`BlockStore::write`], [`BlockStore::read_cached`] and the functions that only query the index.
//!
//! Invariants:
//!
//! - A file below `blocks/`, or a record in a pack, is complete and durable before any caller learns of it.
//! - The store computes no checksum for a block that arrives. Its caller passes those that it has compared with the
//!   writer's.
//! - Data that does not match its checksum is never returned. Only [`BlockReader::into_file`] leaves the check to its
//!   caller.
//! - While no thread holds a block's lock (`Inner::lock`), the index matches the block files, unless another program
//!   changed the directory.

mod batch;
mod buffers;
mod direct;
mod disk;
mod files;
mod footer;
mod index;
mod layout;
mod packs;
mod read;
mod rescan;
mod sorted;
mod space;
#[cfg(test)]
mod tests;
mod write;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use minfs_daemon::disk::durable::{self, DirectoryLock};
use minfs_daemon::observability::metrics::Durations;
use minfs_proto::ids::BlockId;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

pub(crate) use self::buffers::Buffer;
pub(crate) use self::disk::{Disk, DiskFailure};
pub(crate) use self::footer::read_cached;
pub use self::footer::{CHUNK, Checksums, Damage, MAX_BLOCK};
pub use self::index::Inventory;
use self::index::{Blocks, Index, State};
use self::layout::Layout;
pub use self::packs::Compaction;
use self::packs::Packs;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use self::packs::fuzzing::fuzz_pack;
pub(crate) use self::read::CachedFile;
pub use self::read::{BlockReader, ReadError, WHOLE};
pub use self::rescan::Rescanned;
pub use self::space::{Space, space};
pub use self::write::BlockWriter;

/// The number of striped locks. A block's id determines which lock protects it.
const STRIPES: usize = 64;

/// Blocks smaller than this many bytes are stored in packs. At this size, a pack needs a third of the CPU time of a
/// separate file, and the disk becomes the bottleneck. Larger blocks would gain less, and would make compaction more
/// expensive (see `docs/decisions/0020-packs.md`).
pub const PACKED_BELOW: u64 = 256 << 10;

/// The blocks of one data directory. Clones share the state.
#[derive(Debug, Clone)]
pub struct BlockStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    layout: Layout,
    /// The disk space to keep free, in bytes.
    reserve: u64,
    /// Measures the disk. Tests replace [`space()`], because other programs change the free space of a real disk.
    measure: fn(&Path, Option<u64>) -> io::Result<Space>,
    /// Blocks smaller than this go into packs. Normally [`PACKED_BELOW`].
    packed_below: u64,
    /// The size of a full pack in bytes.
    pack_size: u32,
    /// The total size of the disk in bytes, measured when the store was opened.
    total: u64,
    disk: Arc<Disk>,
    blocks: Arc<Blocks>,
    packs: Packs,
    /// The striped block locks, which [`Inner::lock`] chooses from.
    stripes: [Mutex<()>; STRIPES],
    /// The number for the next temporary file name.
    next_temporary: AtomicU64,
    flushes: Durations,
    slow: minfs_daemon::disk::slow_disk::SlowDisk,
    closed: AtomicBool,
    /// The lock on the directory, held while the store is open.
    process_lock: Mutex<Option<DirectoryLock>>,
}

impl BlockStore {
    /// Opens a data directory: creates it if necessary, removes partial files left by a crash, and builds the index.
    /// Block data is not read, except for the newest pack after a crash.
    ///
    /// `reserve` is the disk space to keep free, in bytes, or `None` for the default. It is raised to at least the size
    /// of one pack. On a read-only file system, the blocks can be read, but the disk counts as failed.
    ///
    /// # Errors
    /// Fails if another process is using the directory, or with an I/O error that names the file.
    pub fn open(dir: &Path, reserve: Option<u64>) -> io::Result<BlockStore> {
        BlockStore::open_with(dir, reserve, PACKED_BELOW, None)
    }

    /// Like `open`, but with a custom size limit for packed blocks and a custom pack size.
    fn open_with(
        dir: &Path,
        reserve: Option<u64>,
        packed_below: u64,
        pack_size: Option<u32>,
    ) -> io::Result<BlockStore> {
        let layout = Layout::new(dir);
        let (process_lock, read_only) = match prepare(dir, &layout) {
            Ok(lock) => (lock, None),
            Err(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem && layout.blocks.is_dir() => {
                let lock = DirectoryLock::take(File::open(dir.join("lock"))?)
                    .map_err(|_| io::Error::other(format!("data directory {} is in use", dir.display())))?;
                (lock, Some(e))
            }
            Err(e) => return Err(e),
        };
        let total = space(dir, reserve)?.total;
        let pack_size = pack_size.unwrap_or_else(|| space::pack_size(total));
        let blocks = Arc::<Blocks>::default();
        let disk = Arc::new(Disk::new(dir, blocks.clone())?);
        if let Some(e) = read_only {
            disk.fail(e.to_string(), true);
        }
        let (packs, damaged) = Packs::open(dir, blocks.clone(), disk.clone(), pack_size)?;
        let store = BlockStore {
            inner: Arc::new(Inner {
                dir: dir.to_owned(),
                layout,
                reserve: space::reserve(total, reserve).max(pack_size.into()),
                measure: space,
                packed_below,
                pack_size,
                total,
                disk,
                blocks,
                packs,
                stripes: [(); STRIPES].map(Mutex::new),
                next_temporary: AtomicU64::new(0),
                flushes: Durations::default(),
                slow: Default::default(),
                closed: AtomicBool::new(false),
                process_lock: Mutex::new(Some(process_lock)),
            }),
        };
        store.inner.list()?;
        // Reading a damaged block moves it into quarantine.
        for block in damaged {
            let _ = store.read(block);
        }
        Ok(store)
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// Returns the reason why the disk counts as failed, or `None` if it is healthy.
    pub fn failure(&self) -> Option<String> {
        self.inner.disk.failure().map(|failure| failure.why)
    }

    /// The health of the disk.
    pub(crate) fn disk(&self) -> &Arc<Disk> {
        &self.inner.disk
    }

    /// Returns the ids of all blocks that are currently stored, both intact and damaged.
    pub fn inventory(&self) -> Inventory {
        self.inner.index().inventory()
    }

    /// Returns how many blocks are intact, and how many are damaged.
    pub fn counts(&self) -> (usize, usize) {
        self.inner.index().counts()
    }

    /// Whether the block exists and is not known to be damaged.
    pub fn has(&self, block: BlockId) -> bool {
        matches!(
            self.inner.index().get(block),
            Some(State::File(_) | State::Packed(_))
        )
    }

    /// Returns the next block after `block`, in order of ids, that is not known to be damaged. The scrubber uses this
    /// to iterate over the store.
    pub fn next_after(&self, block: BlockId) -> Option<BlockId> {
        self.inner.index().next_good(block)
    }

    /// Returns a receiver for a counter that increases whenever the [`Inventory`] changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.blocks.changes.subscribe()
    }

    /// Returns the histogram of the time from receiving a block's last byte until the block is durable.
    pub fn flushes(&self) -> Durations {
        self.inner.flushes.clone()
    }

    /// Returns the total and free disk space. For a failed disk, reports no free space without accessing the disk.
    ///
    /// # Errors
    /// Fails if the operating system reports an I/O error.
    pub fn space(&self) -> io::Result<Space> {
        match self.inner.disk.failure() {
            Some(_) => Ok(self.no_space()),
            None => self.inner.space(),
        }
    }

    /// Returns the disk's size with zero free space, for reporting an unusable disk.
    pub(crate) fn no_space(&self) -> Space {
        Space {
            total: self.inner.total,
            free: 0,
        }
    }

    /// Starts to write a block of `expected` bytes, after a check of the free disk space. An existing block
    /// with this id stays until the new one is complete. Does not wait for the disk.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::StorageFull`] if the disk is nearly full, with [`io::ErrorKind::ReadOnlyFilesystem`]
    /// if it has failed, or with another I/O error.
    pub fn write(&self, block: BlockId, expected: u64) -> io::Result<BlockWriter> {
        BlockWriter::begin(self.inner.clone(), block, expected)
    }

    /// Opens a block for reading. A block that proves damaged is quarantined and reported.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&self, block: BlockId) -> Result<BlockReader, ReadError> {
        self.read_range(block, &WHOLE)
    }

    /// Opens a block for reading the byte range `range`, clipped to the block's length. Only the chunks that overlap
    /// the range are read.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_range(&self, block: BlockId, range: &Range<u64>) -> Result<BlockReader, ReadError> {
        BlockReader::open(&self.inner, block, range, None)
    }

    /// Compares the stored checksums of a replica or shard with `expected`, the writer's checksum of the block, and
    /// quarantines it if they differ.
    ///
    /// # Errors
    /// Fails with [`ReadError::Damaged`] if they differ. See [`ReadError`] for the other cases.
    pub fn compare(&self, block: BlockId, expected: u32) -> Result<(), ReadError> {
        BlockReader::open(&self.inner, block, &(0..0), Some(expected)).map(drop)
    }

    /// Reads a short range from the page cache without blocking, which is faster than switching to another thread. If
    /// this returns `None`, use [`Self::read_range`].
    pub fn read_cached(&self, block: BlockId, range: &Range<u64>) -> Option<BlockReader> {
        BlockReader::cached(&self.inner, block, range)
    }

    /// Opens a block's file for repeated reads from the page cache. Returns `None` if that would need disk I/O, or if
    /// the block is in a pack.
    pub(crate) fn open_cached(&self, block: BlockId) -> Option<CachedFile> {
        CachedFile::open(&self.inner, block)
    }

    /// Compares the files on disk with the in-memory index, and updates the index for changes that other programs made.
    /// [`Rescanned`] counts those changes.
    ///
    /// # Errors
    /// Fails with an I/O error that names the directory.
    pub fn rescan(&self) -> io::Result<Rescanned> {
        self.inner.rescan()
    }

    /// Starts to compact one pack, to reclaim the space of deleted small blocks. Returns `None` if no pack contains
    /// enough dead data. At most one compaction may run at a time.
    ///
    /// # Errors
    /// Fails if the operating system reports an I/O error.
    pub fn compact(&self) -> io::Result<Option<Compaction>> {
        match self.inner.disk.failure() {
            Some(_) => Ok(None),
            None => Compaction::begin(self.inner.clone()),
        }
    }

    /// Returns the total size of all packs, and the part of it that live blocks use, in bytes.
    pub fn packed_bytes(&self) -> (u64, u64) {
        let index = self.inner.index();
        let packs = index.packs.values();
        packs.fold((0, 0), |(all, live), pack| {
            (all + u64::from(pack.end), live + u64::from(pack.live))
        })
    }

    /// Closes the store. No further block can be completed, and another process can open the directory.
    pub fn close(&self) {
        self.inner.closed.store(true, Ordering::SeqCst);
        // Wait for every thread that is completing a block.
        for stripe in &self.inner.stripes {
            drop(stripe.lock().unwrap_or_else(PoisonError::into_inner));
        }
        self.inner.packs.close();
        let mut lock = self
            .inner
            .process_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *lock = None;
    }
}

impl Inner {
    fn index(&self) -> MutexGuard<'_, Index> {
        self.blocks.index()
    }

    fn space(&self) -> io::Result<Space> {
        (self.measure)(&self.dir, Some(self.reserve))
    }

    /// Locks a block, so that its file and its index entry can be changed atomically.
    fn lock(&self, block: BlockId) -> MutexGuard<'_, ()> {
        let stripe = &self.stripes[(block.0 % STRIPES as u64) as usize];
        stripe.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }
}

/// Creates and locks a data directory, and removes partial files.
fn prepare(dir: &Path, layout: &Layout) -> io::Result<DirectoryLock> {
    durable::create_dir_all(dir)?;
    let process_lock = durable::lock_directory(dir)?;
    minfs_daemon::disk::private::close_data_directory(dir, &layout::ENTRIES);
    durable::create_dir_all(&layout.blocks)?;
    durable::create_dir_all(&layout.temporary)?;
    files::clear(&layout.temporary)?;
    Ok(process_lock)
}

/// Lists the blocks of a data directory, each with the path of its file or pack. This works while another process is
/// using the directory.
#[cfg(any(test, feature = "testing"))]
pub(super) fn list(dir: &Path) -> io::Result<std::collections::BTreeMap<u64, PathBuf>> {
    let mut found = std::collections::BTreeMap::new();
    let mut on_file = |block: BlockId, kind, entry: &std::fs::DirEntry| {
        if kind == layout::Kind::Good {
            found.insert(block.0, entry.path());
        }
        Ok(())
    };
    Layout::new(dir).walk(&mut on_file, |_| ())?;
    found.extend(packs::list(dir)?);
    Ok(found)
}

/// Duplicates a result for another caller, because `io::Error` does not implement `Clone`.
fn copy(result: &io::Result<()>) -> io::Result<()> {
    match result {
        Ok(()) => Ok(()),
        Err(e) => Err(io::Error::new(e.kind(), e.to_string())),
    }
}

fn is_closed_error() -> io::Error {
    io::Error::other("the DataServer is stopping")
}

/// Runs a blocking operation on another thread.
async fn on_thread<T: Send + 'static>(job: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let done = spawn_blocking(job).await;
    done.unwrap_or_else(|ended| Err(io::Error::other(ended)))
}
