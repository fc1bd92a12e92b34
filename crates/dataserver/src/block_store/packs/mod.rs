//! Stores small blocks in *packs*: append-only files named `packs/<number>.pack`.
//!
//! Creating a separate file costs several flushes, which would dominate the time to write a small block. Packs use
//! group commit instead. One thread, the *committer*, appends all waiting blocks to the newest pack and flushes once.
//! Blocks that arrive during a flush share the next one. The block store submits changes through `Packs::commit`, so
//! begin there.
//!
//! Together the packs form a log, ordered by pack number and then by offset, and a block's newest record wins. A
//! deletion appends a *tombstone*: a record without data that marks the block's earlier records as dead. For example:
//!
//! ```text
//! 1.pack:  A  B  C
//! 2.pack:  D  tombstone(A)  C'
//! ```
//!
//! At startup, `Packs::open` replays the records to rebuild the index. Here it finds B in pack 1, and D and the new
//! content of C in pack 2. A closed pack ends with a footer that lists its records, so the replay does not read block
//! data. The price is that A and the old C occupy space until pack 1 is compacted.
//!
//! - `format` defines the on-disk format, and `file` reads one pack.
//! - `committer` is the only writer of packs. It also updates the index entries of packed blocks.
//! - `compaction` reclaims the space of deleted blocks.
//!
//! Invariants:
//!
//! - A change is acknowledged only after it has been flushed.
//! - After a failed flush, or a failed write other than for lack of space, writing continues in a new pack. The flush
//!   is not retried, because the kernel may have dropped the data, and a second flush would falsely succeed.
//! - A tombstone, or a record that replaces another, must be kept as long as the pack with the dead record exists.
//! - The newest pack is never removed, so pack numbers are never reused.
//! - If a block exists both as a file and in a pack, the pack wins. So replacing a packed block with a file is
//!   acknowledged only after the tombstone is flushed. The opposite change is acknowledged only after the file is
//!   removed.

mod committer;
mod compaction;
mod file;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzzing;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use minfs_proto::ids::BlockId;
use tokio::sync::oneshot;

use self::committer::{Active, Committer};
pub use self::compaction::Compaction;
pub(super) use self::compaction::blocks_of;
use self::file::Contents;
pub(super) use self::file::{PackFile, SmallBlockData};
pub(super) use self::format::PackLocation;
use super::disk::Disk;
use super::index::{Blocks, Index, Pack, State};

/// The directory of the packs in a data directory.
const FOLDER: &str = "packs";

/// The maximum amount of data in one flush, in bytes. A single larger job is still written in one flush.
const MAX_FLUSH: usize = 8 << 20;

/// One change of one block.
#[derive(Debug)]
pub(super) enum PackChange {
    /// Stores the block.
    Put(SmallBlockData),
    /// Copies the block into the newest pack for compaction, provided that the block is still at `from`. `replaces` is
    /// the number of a pack that still contains an older record of the block, or 0.
    Move {
        from: PackLocation,
        content: SmallBlockData,
        replaces: u32,
    },
    /// Deletes the block from its pack, and sets its index state to `then`. Does nothing if the block is not packed, or
    /// if `only` is given and the block has moved from there.
    Remove {
        only: Option<PackLocation>,
        then: Option<State>,
    },
    /// Copies a tombstone that is still needed into the newest pack. The index does not change.
    Keep { replaces: u32, before: (u32, u32) },
}

/// Changes that are made in one flush.
#[derive(Debug)]
struct Job {
    changes: Vec<(BlockId, PackChange)>,
    done: oneshot::Sender<io::Result<()>>,
}

/// The queue of jobs for the committer, which is the thread that writes the packs.
#[derive(Debug, Default)]
struct Queue {
    waiting: Mutex<JobQueue>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct JobQueue {
    jobs: VecDeque<Job>,
    closed: bool,
}

impl Queue {
    fn waiting(&self) -> MutexGuard<'_, JobQueue> {
        // A panic cannot leave the queue in an inconsistent state.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for jobs, and takes as many as fit into one flush. Returns `None` once the queue is closed and empty.
    fn take(&self) -> Option<Vec<Job>> {
        let mut waiting = self.waiting();
        while waiting.jobs.is_empty() {
            if waiting.closed {
                return None;
            }
            waiting = self.wake.wait(waiting).unwrap_or_else(PoisonError::into_inner);
        }
        let mut jobs = Vec::new();
        let mut bytes = 0;
        while let Some(size) = waiting.jobs.front().map(Job::bytes)
            && (bytes == 0 || bytes + size <= MAX_FLUSH)
        {
            bytes += size;
            jobs.extend(waiting.jobs.pop_front());
        }
        Some(jobs)
    }

    fn close(&self) {
        self.waiting().closed = true;
        self.wake.notify_one();
    }
}

impl Job {
    fn bytes(&self) -> usize {
        let bytes = |change: &PackChange| match change {
            PackChange::Put(content) | PackChange::Move { content, .. } => content.length as usize,
            PackChange::Remove { .. } | PackChange::Keep { .. } => 0,
        };
        // Add 1, so that jobs without data also count towards the limit.
        1 + self
            .changes
            .iter()
            .map(|(_, change)| bytes(change))
            .sum::<usize>()
    }
}

/// The packs of a data directory. Dropping this value waits for the committer thread to exit.
#[derive(Debug)]
pub(super) struct Packs {
    queue: Arc<Queue>,
    committer: Mutex<Option<JoinHandle<()>>>,
}

impl Packs {
    /// Opens the packs of the data directory `dir`, fills the index, and starts the committer. A new pack is begun when one
    /// has `pack_size` bytes. Also returns the blocks that were found to be damaged.
    ///
    /// # Errors
    /// Fails if a newer release wrote one of the packs, or with an I/O error that names the file.
    pub fn open(
        dir: &Path,
        blocks: Arc<Blocks>,
        disk: Arc<Disk>,
        pack_size: u32,
    ) -> io::Result<(Packs, Vec<BlockId>)> {
        let folder = dir.join(FOLDER);
        let mut newest = None;
        let mut damaged = Vec::new();
        let numbers = file::numbers(&folder)?;
        let last = numbers.last().copied().unwrap_or(0);
        let is_writable = disk.failure().is_none();
        if last > 0 && is_writable {
            // A killed process may have created or removed a pack without flushing the directory.
            minfs_daemon::disk::durable::sync_dir(&folder)?;
        }
        for number in &numbers {
            let Some((pack, contents)) = read(&folder, *number)? else {
                continue;
            };
            let pack = Arc::new(pack);
            damaged.extend(&contents.damaged);
            replay(&mut blocks.index(), &pack, &contents);
            if contents.sealed && *number != last || !is_writable {
                continue;
            }
            let mut active = Active::new(pack, &contents);
            if !contents.sealed {
                // Flush the records that a killed process left behind, or we might report blocks that a power failure
                // could still lose. Do it before writing the footer, because a flush that follows a failed one proves
                // nothing.
                let flushed = active.pack.file.sync_data();
                flushed.map_err(|e| minfs_daemon::disk::durable::with_path(&active.pack.path, &e))?;
            }
            if let Err(e) = active.seal() {
                log::warn!("a pack could not be completed after a crash: {e}");
                continue;
            }
            // A torn record is recognized only while it is in the pack's last group. Behind a newer group, the next
            // recovery would take it for a damaged block that replaces the acknowledged one.
            newest = (!contents.has_gaps()).then_some(active);
        }
        let queue = Arc::<Queue>::default();
        let committer = Committer {
            blocks,
            disk,
            queue: queue.clone(),
            dir: dir.to_owned(),
            pack_size,
            // New records may be appended only to the pack with the highest number.
            active: newest.filter(|active| active.pack.number == last),
            last,
        };
        let thread = std::thread::Builder::new().name("packs".to_owned());
        let packs = Packs {
            queue,
            committer: Mutex::new(Some(thread.spawn(move || committer.run())?)),
        };
        Ok((packs, damaged))
    }

    /// Submits changes to the committer, which applies them in call order. The future completes after the flush. The
    /// changes are applied even if the future is dropped.
    ///
    /// # Errors
    /// Fails if the write or the flush fails. In that case the index is unchanged.
    pub fn commit(
        &self,
        changes: Vec<(BlockId, PackChange)>,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let (done, result) = oneshot::channel();
        let mut waiting = self.queue.waiting();
        if !waiting.closed {
            waiting.jobs.push_back(Job { changes, done });
            drop(waiting);
            self.queue.wake.notify_one();
        }
        async {
            let stopping = |_| Err(io::Error::other("the DataServer is stopping"));
            result.await.unwrap_or_else(stopping)
        }
    }

    /// Finishes the queued changes and stops the committer. Later changes fail.
    pub fn close(&self) {
        self.queue.close();
        let mut committer = self.committer.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(thread) = committer.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for Packs {
    fn drop(&mut self) {
        self.close();
    }
}

/// Lists the packed blocks of a data directory, each with the path of its pack. Does not modify the directory.
#[cfg(any(test, feature = "testing"))]
pub(super) fn list(dir: &Path) -> io::Result<Vec<(u64, std::path::PathBuf)>> {
    let folder = dir.join(FOLDER);
    let mut index = Index::default();
    for number in file::numbers(&folder)? {
        // Skip a pack that cannot be opened: a concurrent compaction may have removed it, after moving its blocks into
        // a later pack.
        if let Ok(Some(pack)) = PackFile::open(&folder, number)
            && let Ok(contents) = pack.contents()
        {
            replay(&mut index, &Arc::new(pack), &contents);
        }
    }
    let blocks = index.packs.keys().flat_map(|number| {
        let path = file::path(&folder, *number);
        let blocks = blocks_of(&index, *number).into_iter();
        blocks.map(move |block| (block.0, path.clone()))
    });
    Ok(blocks.collect())
}

/// Opens a pack and lists its records. Returns `None` if the file is not a readable pack.
fn read(folder: &Path, number: u32) -> io::Result<Option<(PackFile, Contents)>> {
    let Some(pack) = PackFile::open(folder, number)? else {
        let path = file::path(folder, number);
        if std::fs::metadata(&path)?.len() <= format::HEADER.into() {
            // The file contains no records: a crash interrupted the pack's creation.
            match std::fs::remove_file(&path) {
                Err(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem => (),
                removed => removed?,
            }
        } else {
            log::error!(
                "{} is damaged or has another name than it had; its blocks must be copied from other DataServers",
                path.display()
            );
        }
        return Ok(None);
    };
    let contents = pack.contents()?;
    Ok(Some((pack, contents)))
}

/// Adds the records of the next pack to the index.
fn replay(index: &mut Index, pack: &Arc<PackFile>, contents: &Contents) {
    let number = pack.number;
    index.packs.insert(number, Pack::new(pack.clone(), contents.end));
    for head in &contents.heads {
        let older = match index.get(head.block) {
            Some(State::Packed(place)) => Some(place),
            _ => None,
        };
        match (head.place(number), older) {
            (Some(place), _) => _ = index.set(head.block, Some(State::Packed(place))),
            (None, Some(older)) if (older.pack, older.offset) < head.before => {
                _ = index.set(head.block, None)
            }
            (None, _) => continue,
        }
        // The older copy is in a pack that this record does not name as replaced, so a compaction was interrupted. Mark
        // that pack as stale, or the old copy could come back after this record is gone.
        if let Some(older) = older.filter(|older| ![number, head.replaces].contains(&older.pack))
            && let Some(pack) = index.packs.get_mut(&older.pack)
        {
            pack.stale = true;
        }
    }
}
