//! Stores the Raft log (the entries, the vote and the commit index) in `<dir>/raft/log/`.
//!
//! openraft owns one [`LogStore`], and its replication tasks read from clones. Begin reading at `Log::append`.
//!
//! # The problem
//!
//! Every change in the cluster waits for a flush of this log, so appending must be fast. But Raft also removes entries
//! at both ends of the log, and whatever was flushed must survive a power loss at any moment.
//!
//! # The idea
//!
//! The log is an append-only sequence of checksummed records (`record`). Even the removal of entries is a record. Each
//! record is applied to the in-memory `index`, and then queued for the `writer` thread. Entries that arrive during a
//! flush share the next flush. Recent entries are cached, so only older entries are read from disk.
//!
//! The sequence is split into files, called *chunks*. A chunk is named after the position of its first byte in the
//! sequence. It begins with a checkpoint, which repeats the vote and the other values that older chunks established.
//! For example, with shortened names:
//!
//! ```text
//! r-0.wal     Checkpoint | Vote | Entry 0, Entry 1 | Commit 1, Entry 2
//! r-900.wal   Checkpoint | Commit 2, Entry 3, Entry 4 | Truncate after 3 | Purge up to 2 | zeros
//! ```
//!
//! Each `|` marks a flush. This log contains only entry 3. `r-0.wal` is deleted once the `Purge` record is flushed, and
//! the vote survives in the second checkpoint.
//!
//! At startup, `chunks` rebuilds the index by replaying all records. If the newest chunk ends in an unreadable record,
//! `tail` decides whether that is an interrupted write, which is cut off, or damage, which keeps the node from
//! starting.
//!
//! # Invariants
//!
//! - An entry counts as stored only after it is flushed. Entries that are found at startup are flushed again before
//!   they count.
//! - A write begins only after the previous write is flushed, so a power loss can tear only the last write.
//! - After a write error, all waiting and later writes fail. openraft then stops with a storage error, and so does the
//!   node.
//!
//! # The trade-off
//!
//! Disk space is freed only in whole chunks, and a start must read the whole log. In return, there is no index on disk
//! to keep consistent.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures::Stream;
use minfs_daemon::disk::durable::{self, DirectoryLock};
use minfs_daemon::observability::metrics::Durations;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{LogIdOptionExt, OptionalSend};
use tokio::sync::oneshot;

use super::patience::Patience;
use super::types::{Batch, Entry, EntryPayload, LogId, TypeConfig, Vote};

pub(super) mod chunks;
#[cfg(any(test, feature = "testing"))]
pub(super) mod fuzzing;
mod index;
pub(super) mod record;
mod tail;
mod writer;

use index::{EntryLocation, Index};
use minfs_daemon::disk::free_space::{FreeSpace, NEEDED_INODES};
use record::{Checkpoint, FILE_FORMAT, Record};
use writer::{Callback, Job, Write, Writer};

/// The maximum number of bytes that a limited read returns, unless a single entry is larger. This determines the size
/// of an append request. Small requests are better, because they are pipelined, and because the leader's lease counts
/// from the time when a request was sent.
const MAX_READ_BYTES: u64 = 1 << 20;

/// An append waits while more than this many bytes are unflushed. Otherwise a leader with a hanging disk would fill its
/// memory, because its followers keep committing without it.
const MAX_UNFLUSHED_BYTES: u64 = 64 << 20;

/// How much of the log is in one file, and how much in memory.
#[derive(Clone, Debug)]
pub struct LogLimits {
    /// A new file is started when the current file has this many bytes. Only whole files are deleted.
    pub chunk_bytes: u64,
    /// A new file is also started when the current file has this many records.
    pub chunk_records: usize,
    /// How many bytes of the most recent entries are cached in memory.
    pub cache_bytes: u64,
}

impl LogLimits {
    /// Returns limits for a log that keeps about `entries` entries after a snapshot. Only whole files can be deleted,
    /// so each file is limited to about four times that many records.
    pub fn keeping(entries: u64) -> Self {
        let default = LogLimits::default();
        let records = usize::try_from(entries.saturating_mul(4)).unwrap_or(usize::MAX);
        LogLimits {
            chunk_records: records.clamp(16, default.chunk_records),
            ..default
        }
    }
}

impl Default for LogLimits {
    fn default() -> Self {
        LogLimits {
            chunk_bytes: 64 << 20,
            chunk_records: 100_000,
            cache_bytes: 8 << 20,
        }
    }
}

/// The log of one node. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

struct Inner {
    dir: Arc<Path>,
    log: Mutex<Log>,
    flushes: Durations,
    patience: Patience,
    /// This field comes last, so that the lock is released only after the writer thread has finished.
    _lock: DirectoryLock,
}

/// The in-memory index of the Raft log, together with the writer of its files.
///
/// Invariant: the writer gets exactly the records that the index has applied, in the same order.
struct Log {
    dir: Arc<Path>,
    index: Index,
    writer: Writer,
    limits: LogLimits,
    /// The commit index to write with the next entries.
    committed: Option<LogId>,
}

impl Log {
    fn open(dir: &Arc<Path>, limits: LogLimits, flushes: Durations) -> io::Result<Log> {
        let mut index = chunks::load(dir)?;
        if index.end == 0 {
            index.begin_chunk();
        }
        let writer = Writer::start(dir.clone(), index.newest_chunk().0, index.end, &limits, flushes)?;
        let mut log = Log {
            dir: dir.clone(),
            index,
            writer,
            limits,
            committed: None,
        };
        if log.index.state.format.is_none() {
            log.checkpoint()?;
        }
        Ok(log)
    }

    /// Applies `records` to the index, appends them to `write`, and queues that for the writer thread. If a record is
    /// invalid, the records before it are still written.
    fn push(
        &mut self,
        mut write: Write,
        records: impl IntoIterator<Item = Record>,
        callback: Option<Callback>,
    ) -> io::Result<()> {
        let applied = records.into_iter().try_for_each(|record| {
            let start = write.bytes.len();
            write.has_entries = matches!(record, Record::Entry(_));
            record.encode(&mut write.bytes);
            let applied = self.index.apply(record, write.bytes.len() - start);
            applied.inspect_err(|_| write.bytes.truncate(start))
        });
        write.callbacks.extend(callback.filter(|_| applied.is_ok()));
        self.writer.push(Job::Write(write));
        applied
    }

    fn checkpoint(&mut self) -> io::Result<()> {
        let state = Checkpoint {
            format: Some(FILE_FORMAT),
            ..self.index.state
        };
        self.push(Write::new(), [Record::Checkpoint(state)], None)
    }

    fn end_full_chunk(&mut self) -> io::Result<()> {
        let (chunk, records) = self.index.newest_chunk();
        if records < self.limits.chunk_records && self.index.end - chunk < self.limits.chunk_bytes {
            return Ok(());
        }
        // If the file system is out of inodes, keep appending to the current file. Failing to create a file would stop
        // the node, and then nothing could be deleted to free inodes.
        if FreeSpace::of(&self.dir).is_ok_and(|disk| disk.inodes < NEEDED_INODES) {
            return Ok(());
        }
        self.index.begin_chunk();
        self.writer.push(Job::NextChunk);
        self.checkpoint()
    }

    /// Queues entries for writing. All entries that arrive during one flush share the next flush.
    fn append(&mut self, entries: impl Iterator<Item = Entry>, callback: Callback) -> io::Result<()> {
        let (write, committed) = match self.writer.take_open_write() {
            Some(write) => (write, None),
            // Start each write with the commit index, even if it is unchanged. After a crash, this record shows `tail`
            // where a write began.
            None => {
                let state = &self.index.state;
                let new = self.committed.take().filter(|new| Some(*new) <= state.last);
                (Write::new(), state.committed.max(new))
            }
        };
        let records = committed
            .map(Record::Commit)
            .into_iter()
            .chain(entries.map(Record::Entry));
        self.push(write, records, Some(callback))?;
        self.end_full_chunk()?;
        let flushed = *self.writer.flushed.borrow();
        self.index.evict(flushed.saturating_sub(self.limits.cache_bytes));
        Ok(())
    }

    /// Queues one record that is not an entry. Files that have become unnecessary are deleted after the record is
    /// flushed.
    fn write(&mut self, record: Record, callback: Callback) -> io::Result<()> {
        self.push(Write::new(), [record], Some(callback))?;
        self.end_full_chunk()?;
        for chunk in self.index.take_unused_chunks() {
            self.writer.push(Job::Delete(chunk));
        }
        Ok(())
    }
}

impl LogStore {
    /// Opens the log in `dir`, or makes an empty one. Reads the whole log. Removes an unfinished write at its end.
    ///
    /// # Errors
    /// The directory cannot be used, or another process uses it. [`io::ErrorKind::InvalidData`]: the log is damaged or has
    /// another format.
    pub fn open(dir: &Path, limits: LogLimits) -> io::Result<Self> {
        let with_path = |e: io::Error| in_dir(dir, &e);
        durable::create_dir_all(dir)?;
        // The name must stay `LOCK`, because earlier releases reject any other extra file in this directory.
        let file = File::create(dir.join("LOCK")).map_err(with_path)?;
        let _lock = DirectoryLock::take(file).map_err(|e| with_path(io::Error::other(e)))?;
        let dir = Arc::from(dir);
        let flushes = Durations::default();
        let log = Mutex::new(Log::open(&dir, limits, flushes.clone()).map_err(with_path)?);
        Ok(LogStore {
            inner: Arc::new(Inner {
                dir,
                log,
                flushes,
                patience: Patience::default(),
                _lock,
            }),
        })
    }

    fn lock(&self) -> io::Result<MutexGuard<'_, Log>> {
        // After a panic inside a write the log may be inconsistent.
        self.inner
            .log
            .lock()
            .map_err(|_| self.error(io::Error::other("an earlier write panicked")))
    }

    /// How long writes take until they are on the disk.
    pub fn flushes(&self) -> Durations {
        self.inner.flushes.clone()
    }

    /// Returns how many bytes of the log follow the entry with this index.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let log = self.inner.log.lock();
        log.map_or(u64::MAX, |log| log.index.bytes_after(index))
    }

    /// Returns the `Patience` that tracks how long votes take to flush.
    pub fn patience(&self) -> Patience {
        self.inner.patience.clone()
    }

    fn error(&self, e: io::Error) -> io::Error {
        in_dir(&self.inner.dir, &e)
    }

    /// Waits until the appends that have begun are flushed or have failed.
    pub(super) async fn flushed(&self) {
        self.flushed_except(0).await;
    }

    /// Waits until the appends that have begun are flushed, except for at most their last `bytes` bytes.
    async fn flushed_except(&self, bytes: u64) {
        let Ok((end, mut flushed)) = self.lock().map(|log| (log.index.end, log.writer.flushed.clone()))
        else {
            return;
        };
        // An error means that a write has failed, so there is nothing more to wait for.
        let _ = flushed.wait_for(|flushed| *flushed + bytes >= end).await;
    }

    /// Writes one record to the log, and waits until it is flushed.
    async fn write_flushed(&self, record: Record) -> io::Result<()> {
        let (sender, flushed) = oneshot::channel();
        // Sending fails only if the caller has stopped waiting.
        let callback = Box::new(|result| drop(sender.send(result)));
        self.lock()?.write(record, callback).map_err(|e| self.error(e))?;
        flushed
            .await
            .map_err(|_| self.error(io::Error::other("its writer has stopped")))?
    }

    /// Reads the entries `start..end`, up to `limit` bytes, but at least one entry.
    fn read(&self, start: u64, end: u64, limit: u64) -> io::Result<Vec<Entry>> {
        let log = self.lock()?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut reader = chunks::Reader::default();
        for (place, length) in log.index.find(start..end) {
            bytes += length as u64;
            if bytes > limit && !entries.is_empty() {
                break;
            }
            entries.push(match place {
                EntryLocation::Memory(entry) => entry.clone(),
                EntryLocation::Disk { chunk, offset } => {
                    reader.entry(&self.inner.dir, chunk, offset, length)?
                }
            });
        }
        Ok(entries)
    }

    /// Returns the entries `start..end`, each batch without its commands.
    fn without_commands(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let stored = self.lock()?.index.entries();
        let mut entries = Vec::new();
        for index in start.max(stored.start)..end.min(stored.end) {
            let batch_id = self.lock()?.index.batch_id(index);
            match batch_id {
                Some(log_id) => entries.push(Entry {
                    log_id,
                    payload: EntryPayload::Normal(Batch(Bytes::new())),
                }),
                None => entries.extend(self.read(index, index + 1, 0)?),
            }
        }
        Ok(entries)
    }

    /// Returns an entry of `entries_stream` with its commands.
    ///
    /// # Errors
    /// The log cannot be read, or does not have the entry.
    pub(super) fn filled(&self, entry: Entry) -> io::Result<Entry> {
        let is_empty = matches!(&entry.payload, EntryPayload::Normal(batch) if batch.0.is_empty());
        if !is_empty {
            return Ok(entry);
        }
        let id = entry.log_id;
        match self.read(id.index, id.index + 1, 0)?.pop() {
            Some(stored) if stored.log_id == id => Ok(stored),
            _ => Err(self.error(io::Error::other(format!("the committed entry {id} is missing")))),
        }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = half_open(&range);
        self.read(start, end, u64::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, MAX_READ_BYTES)
    }

    // openraft reads the entries for the state machine through this stream, and holds 2,048 or more of them in memory. With
    // their commands, that could be gigabytes. So each batch is empty here, and the state machine calls `filled` for it.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = half_open(&range);
        let entries = match self.without_commands(start, end) {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            Err(e) => vec![Err(e)],
        };
        futures::stream::iter(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.lock()?.index.state.vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.lock()?.index.state;
        Ok(LogState {
            last_purged_log_id: state.purged,
            last_log_id: state.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let flush = self.write_flushed(Record::Vote(*vote));
        self.inner.patience.flush(flush).await
    }

    // Only remember the commit index here, and write it with the next entries, because waking the writer thread is
    // comparatively expensive. A node that loses the index learns it again from the leader. The stored index never
    // decreases. An index beyond the end of the log is not stored, because the snapshot records it.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut log = self.lock()?;
        log.committed = log.committed.max(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.lock()?.index.state.committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.flushed_except(MAX_UNFLUSHED_BYTES).await;
        let callback = Box::new(|result| flushed.io_completed(result));
        self.lock()?
            .append(entries.into_iter(), callback)
            .map_err(|e| self.error(e))
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        if last_log_id >= self.lock()?.index.state.last {
            return Ok(());
        }
        self.write_flushed(Record::Truncate(last_log_id)).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        if log_id.index < self.lock()?.index.state.purged.next_index() {
            return Ok(());
        }
        // Do not wait for the flush, because Raft would send no heartbeats meanwhile. If the purge is lost in a crash,
        // it is repeated at the next start.
        let written = self.lock()?.write(Record::Purge(log_id), Box::new(drop));
        written.map_err(|e| self.error(e))
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

fn in_dir(dir: &Path, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("raft log {}: {e}", dir.display()))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::types::LeaderId;

    #[tokio::test]
    async fn appends_wait_while_too_much_is_not_flushed() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = LogStore::open(dir.path(), LogLimits::default()).unwrap();
        let (resume, paused) = std::sync::mpsc::channel::<()>();
        let pause_writer = Box::new(move |_| _ = paused.recv());
        log.lock()
            .unwrap()
            .write(Record::Vote(Vote::new(1, 1)), pause_writer)
            .unwrap();
        let payload = EntryPayload::Normal(Batch(vec![1; MAX_UNFLUSHED_BYTES as usize / 8].into()));
        let entry = |index| {
            [Entry {
                log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, index),
                payload: payload.clone(),
            }]
        };
        for index in 0..8 {
            log.append(entry(index), IOFlushed::noop()).await.unwrap();
        }
        let mut next = log.append(entry(8), IOFlushed::noop()).boxed();
        assert!((&mut next).now_or_never().is_none());
        drop(resume);
        next.await.unwrap();
    }
}
