//! Packs: files with many small blocks each, `packs/<number>.pack`.
//!
//! A file of its own costs a small block several flushes. Blocks in a pack share one: the *committer* is a thread that
//! appends everything that waits to the newest pack and flushes it once. What comes meanwhile waits for the next flush.
//!
//! - `format`: the bytes of a pack
//! - `file`: one pack on the disk
//! - `committer`: the only one that writes, and the only one that changes the index entries of packed blocks
//! - `compaction`: frees the space of deleted blocks
//! - `unpack`: makes files of all packed blocks, for the release before
//!
//! The order of the records is the truth: packs by their number, then records by their position. The newest record of a
//! block counts. A *tombstone* is a record without data. It says that all earlier records of its block are dead.
//!
//! Invariants:
//!
//! - A caller gets its answer after the flush, never before.
//! - After a failed write or flush, nothing is appended to this pack any more, and the flush is not repeated: the system
//!   may have dropped the data, and a second flush would succeed without them. The next pack goes on.
//! - A tombstone, or a block that replaces another one, is needed while the pack with the dead record exists. Compaction
//!   keeps it that long.
//! - The newest pack is never removed, so no number is used twice.
//! - If a block has a file and is also in a pack, the pack is right. Who replaces a packed block by a file is answered
//!   after the tombstone is flushed. Who packs a block that had a file is answered after the file was removed.

mod committer;
mod compaction;
mod file;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzzing;
#[cfg(test)]
mod tests;
mod unpack;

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
pub(super) use self::file::{Content, PackFile};
pub(super) use self::format::Place;
use super::disk::Disk;
use super::index::{Blocks, Index, Pack, State};
use super::layout::Layout;

/// The directory of the packs in a data directory.
const FOLDER: &str = "packs";

/// The most data for one flush, in bytes. A single job may have more.
const MAX_FLUSH: usize = 8 << 20;

/// One change of one block.
#[derive(Debug)]
pub(super) enum Change {
    /// Stores the block.
    Put(Content),
    /// Stores a copy of the block, if it is still at `from`. `replaces` is that of the copied record.
    Move {
        from: Place,
        content: Content,
        replaces: u32,
    },
    /// Removes the block from its pack; its new state is `then`. Does nothing if it is in no pack, or not at `only`.
    Remove {
        only: Option<Place>,
        then: Option<State>,
    },
    /// Repeats a tombstone that is still needed. Changes nothing.
    Keep { replaces: u32, before: (u32, u32) },
}

/// Changes that are made in one flush.
#[derive(Debug)]
struct Job {
    changes: Vec<(BlockId, Change)>,
    done: oneshot::Sender<io::Result<()>>,
}

/// The jobs that wait for the committer.
#[derive(Debug, Default)]
struct Queue {
    waiting: Mutex<Waiting>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct Waiting {
    jobs: VecDeque<Job>,
    closed: bool,
}

impl Queue {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        // A panic cannot leave the queue in an inconsistent state.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for jobs, and takes as many as one flush may have. `None`: the queue is closed and empty.
    fn take(&self) -> Option<Vec<Job>> {
        let mut waiting = self.waiting();
        while waiting.jobs.is_empty() {
            if waiting.closed {
                return None;
            }
            waiting = self.wake.wait(waiting).unwrap_or_else(PoisonError::into_inner);
        }
        let (mut jobs, mut bytes) = (Vec::new(), 0);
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
        let bytes = |change: &Change| match change {
            Change::Put(content) | Change::Move { content, .. } => content.length as usize,
            Change::Remove { .. } | Change::Keep { .. } => 0,
        };
        // A job without data counts, too.
        1 + self
            .changes
            .iter()
            .map(|(_, change)| bytes(change))
            .sum::<usize>()
    }
}

/// The packs of a data directory. Dropping it waits for the committer.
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
    /// Those of the operating system, with the file name, and a pack of a newer release.
    pub fn open(
        dir: &Path,
        blocks: Arc<Blocks>,
        disk: Arc<Disk>,
        pack_size: u32,
    ) -> io::Result<(Packs, Vec<BlockId>)> {
        let folder = dir.join(FOLDER);
        let (mut newest, mut damaged) = (None, Vec::new());
        let numbers = file::numbers(&folder)?;
        let last = numbers.last().copied().unwrap_or(0);
        let is_writable = disk.failure().is_none();
        if last > 0 && is_writable {
            Layout::new(dir).exclude_former_releases()?;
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
                // Without the flush, blocks of a killed process might be reported that a power failure still removes. It comes
                // before the footer, because a flush after a failed one proves nothing.
                let flushed = active.pack.file.sync_data();
                flushed.map_err(|e| minfs_daemon::durable::with_path(&active.pack.path, &e))?;
            }
            if let Err(e) = active.seal() {
                log::warn!("a pack could not be completed after a crash: {e}");
                continue;
            }
            newest = Some(active);
        }
        let queue = Arc::<Queue>::default();
        let committer = Committer {
            blocks,
            disk,
            queue: queue.clone(),
            dir: dir.to_owned(),
            pack_size,
            // Only the last pack is continued.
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

    /// Makes these changes together with those of other callers, in order of the calls. The changes are made even if
    /// nobody waits for the result.
    ///
    /// # Errors
    /// Those of the operating system. The index is unchanged then.
    pub fn commit(&self, changes: Vec<(BlockId, Change)>) -> impl Future<Output = io::Result<()>> + use<> {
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

    /// Makes the changes that wait, and no further ones.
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

/// The packed blocks of a data directory, and the pack of each one. Changes nothing.
#[cfg(any(test, feature = "testing"))]
pub(super) fn list(dir: &Path) -> io::Result<Vec<(u64, std::path::PathBuf)>> {
    let (folder, mut index) = (dir.join(FOLDER), Index::default());
    for number in file::numbers(&folder)? {
        // A compaction may have removed it. Its blocks are in a later pack then.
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

/// Opens a pack and finds its records. `None`: it has none that can be read.
fn read(folder: &Path, number: u32) -> io::Result<Option<(PackFile, Contents)>> {
    let Some(pack) = PackFile::open(folder, number)? else {
        let path = file::path(folder, number);
        match std::fs::metadata(&path)?.len() <= format::HEADER.into() {
            // A crash interrupted its creation.
            true => match std::fs::remove_file(&path) {
                Err(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem => (),
                removed => removed?,
            },
            false => log::error!(
                "{} is damaged or has another name than it had; its blocks must be copied from other DataServers",
                path.display()
            ),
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
        // The older record is dead, but nothing says so any more when this record is gone.
        if let Some(older) = older.filter(|older| ![number, head.replaces].contains(&older.pack))
            && let Some(pack) = index.packs.get_mut(&older.pack)
        {
            pack.stale = true;
        }
    }
}
