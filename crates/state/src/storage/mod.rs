//! Stores the replicated state on disk, in LMDB. No other module uses LMDB, except `convert` for the files of format 3.
//!
//! Begin reading at [`Storage::apply`], which applies committed log entries.
//!
//! - [`Storage`] is the only writer. The store actor owns it.
//! - [`StateReader`] reads the state in an LMDB read transaction on the calling thread. The caller first needs a read
//!   permit from `actors::raft_node`, which confirms that this node is up to date.
//! - [`tables`] defines the tables and keys, and explains how the history is stored. `codec` encodes the values.
//! - `generation` wraps one LMDB database. `state_dir` decides which database is current and whether it can be trusted.
//! - [`snapshot`] writes the Raft snapshots from which a new or lagging node gets its state.
//! - [`scratch`] provides a temporary state for inspecting a backup.
//!
//! LMDB is configured not to flush its writes. That is safe because the database can be rebuilt from the newest Raft
//! snapshot and the Raft log, which are both flushed. If only the process crashes, the kernel still holds all written
//! pages. If the machine crashes, the database is removed and rebuilt (see `state_dir`). So log entries must never be
//! purged until a flushed snapshot covers them.
//!
//! Invariant: a node never serves a state that was found damaged, and never builds a snapshot of such a state.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use minfs_proto::raft as pb;
use tokio::sync::watch;

use crate::domain::apply::apply;
use crate::domain::command::Applied;
use crate::domain::state::SessionId;
use crate::domain::tables::ReadTables;
use crate::domain::upkeep::regions::{ChangedRecords, RecordChanges};
use crate::encoding;

pub mod changes;
mod codec;
pub mod costs;
mod error;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod fuzzing;
mod generation;
pub mod journal;
pub mod scratch;
pub mod snapshot;
mod state_dir;
pub mod tables;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;

use changes::{Recalls, RecentChanges};
pub use error::{REFILL_HINT, StorageError};
use generation::Generation;
use state_dir::{OpenedState, StateDir, VerifyWhen};
use tables::view::{ScanResult, StateView};

/// One committed log entry, as the storage needs it.
#[derive(Clone, Debug)]
pub struct LogRecord {
    /// The entry's position in the log.
    pub log_id: pb::LogId,
    /// The entry's content.
    pub content: RecordContent,
}

/// The content of a [`LogRecord`].
#[derive(Clone, Debug)]
pub enum RecordContent {
    /// An empty entry, which a new leader appends at the start of its term.
    Blank,
    /// An encoded `CommandBatch`.
    Batch(bytes::Bytes),
    /// A new membership.
    Membership(pb::Membership),
}

/// How much of the Raft log has been applied to the state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Progress {
    /// The last applied entry.
    pub applied: Option<pb::LogId>,
    /// The last membership among the applied entries.
    pub membership: Option<pb::StoredMembership>,
    /// The format of the state.
    pub format: u32,
}

/// The only handle that can modify this node's replicated state. It applies log entries and installs Raft snapshots.
pub struct Storage {
    dir: StateDir,
    current: Arc<ArcSwap<Generation>>,
    changes: watch::Sender<RecentChanges>,
    changed_blocks: watch::Sender<RecordChanges>,
    recalls: Arc<Recalls>,
    journal: journal::Journal,
    /// Cleared while the state is known to have no clock corrections.
    may_have_corrections: Arc<AtomicBool>,
    costs: costs::ApplyCosts,
    snapshots: snapshot::SnapshotStore,
}

/// The size of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateSize {
    /// The bytes that the records occupy. The database file may be larger than this, but a Raft snapshot is not.
    pub bytes: u64,
    /// The maximum total size of the state's records, in bytes.
    pub limit: u64,
}

/// Where the state is, and how large it may grow.
#[derive(Clone, Debug)]
pub struct StorageOptions {
    /// The data directory. The state is in `lmdb/`, snapshots are in `raft/snapshots/`.
    pub dir: PathBuf,
    /// The maximum size of the state in bytes. LMDB's map is larger, so a caller that respects this limit never reaches
    /// the end of the map. The map is address space; it uses neither memory nor disk.
    pub map_size: u64,
    /// Whether to verify the state and the newest Raft snapshot when the storage is opened.
    pub verify: bool,
}

impl Storage {
    /// Opens the state. If the state is missing or damaged, creates a new state that contains only the root directory;
    /// openraft then fills it from the newest snapshot and the log.
    ///
    /// # Errors
    /// Fails if the directory cannot be used, the state is in an unsupported format, or the Raft snapshot is damaged.
    pub fn open(options: &StorageOptions) -> Result<Self, StorageError> {
        let (storage, _) = Self::open_with(options, VerifyWhen::BeforeUse)?;
        Ok(storage)
    }

    /// Opens the state like [`Storage::open`], but postpones the verification if the state was closed cleanly and is
    /// larger than `small` bytes. It then also returns an [`UnverifiedState`]. The caller must run
    /// [`UnverifiedState::verify`] while the state is in use, and stop the node if the verification fails.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Storage::open`].
    pub fn open_verify_later(
        options: &StorageOptions,
        small: u64,
    ) -> Result<(Self, Option<UnverifiedState>), StorageError> {
        Self::open_with(options, VerifyWhen::LaterIfLarger(small))
    }

    fn open_with(
        options: &StorageOptions,
        verify: VerifyWhen,
    ) -> Result<(Self, Option<UnverifiedState>), StorageError> {
        let snapshots = snapshot::SnapshotStore::open(&options.dir.join("raft").join("snapshots"))?;
        let verify = if options.verify { verify } else { VerifyWhen::Never };
        let verify_snapshot = || {
            if options.verify {
                snapshots.verify_current()
            } else {
                Ok(())
            }
        };
        let OpenedState {
            dir,
            generation,
            unverified,
        } = StateDir::open(
            &options.dir.join("lmdb"),
            options.map_size,
            verify,
            &verify_snapshot,
        )?;
        let generation = Arc::new(generation);
        let unverified = unverified.then(|| UnverifiedState {
            generation: generation.clone(),
            snapshots: snapshots.clone(),
        });
        let last_stamp = generation.view()?.counters()?.last_stamp;
        let storage = Storage {
            dir,
            current: Arc::new(ArcSwap::new(generation)),
            changes: watch::Sender::new(RecentChanges::since(last_stamp)),
            changed_blocks: watch::Sender::default(),
            recalls: Arc::default(),
            journal: journal::Journal::default(),
            may_have_corrections: Arc::new(true.into()),
            costs: costs::ApplyCosts::default(),
            snapshots,
        };
        Ok((storage, unverified))
    }

    /// Returns a handle to the list of callers whose commands were slow to apply.
    pub fn costs(&self) -> costs::ApplyCosts {
        self.costs.clone()
    }

    /// Returns a handle for reading the state.
    pub fn reader(&self) -> StateReader {
        StateReader {
            current: self.current.clone(),
            changes: self.changes.subscribe(),
            changed_blocks: self.changed_blocks.subscribe(),
            recalls: self.recalls.clone(),
            journal: self.journal.clone(),
            may_have_corrections: self.may_have_corrections.clone(),
        }
    }

    /// Returns how much of the Raft log has been applied to the state.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn progress(&self) -> Result<Progress, StorageError> {
        self.reader().read(|view| view.progress())
    }

    /// Applies committed entries in one transaction. Their effects, the counters, the applied index, the membership and
    /// the state hash after each entry become visible together or not at all. Returns the outcomes of each entry's
    /// commands.
    ///
    /// # Errors
    /// Fails if an entry cannot be decoded or the database fails. No entry is applied then, and the node must stop.
    pub fn apply(&mut self, records: &[LogRecord]) -> Result<Vec<Vec<Applied>>, StorageError> {
        let generation = self.current.load();
        let mut txn = generation.write()?;
        *txn.page() = self.journal.new_page();
        let mut last_change = 0;
        let mut outcomes = Vec::with_capacity(records.len());
        for record in records {
            let mut is_news = false;
            outcomes.push(match &record.content {
                RecordContent::Blank => Vec::new(),
                RecordContent::Batch(bytes) => {
                    let commands = encoding::decode_batch(bytes).map_err(|source| StorageError::Decode {
                        what: format!("log entry {}", record.log_id.index),
                        source,
                    })?;
                    is_news = commands.iter().any(|command| journal::is_news(&command.op));
                    let mut spent = 0;
                    self.costs
                        .measure(&commands, |command| apply(&mut txn, command, &mut spent))?
                }
                RecordContent::Membership(membership) => {
                    txn.put_membership(&pb::StoredMembership {
                        log_id: Some(record.log_id),
                        membership: Some(membership.clone()),
                    })?;
                    Vec::new()
                }
            });
            if is_news || txn.has_changed_names() {
                last_change = record.log_id.index;
            }
            txn.end_entry(&record.log_id)?;
        }
        if let Some(first) = records.first() {
            // This comes before the commit, so that the journal is never behind a reader of the state.
            self.journal.add(
                first.log_id.index.saturating_sub(1),
                txn.page().take(),
                last_change,
            );
        }
        let changes = txn.take_changes();
        let format = txn.format();
        let recalled = std::mem::take(&mut txn.recalled);
        let blocks = std::mem::take(&mut txn.changed_blocks);
        self.may_have_corrections
            .store(!txn.counters()?.corrections.all().is_empty(), Ordering::SeqCst);
        txn.commit()?;
        // Notify others only after the commit, so that a task that wakes up and reads the state sees the changes.
        if !blocks.is_empty() {
            self.changed_blocks.send_modify(|changed| changed.add(&blocks));
        }
        recalled
            .into_iter()
            .for_each(|session| self.recalls.of(session).notify_waiters());
        self.dir.set_format_soon(format);
        if !changes.is_empty() {
            self.changes
                .send_modify(|recent| changes.into_iter().for_each(|changed| recent.add(changed)));
        }
        Ok(outcomes)
    }

    /// Returns the current format of the state. Every member of the cluster can read this format.
    pub fn format(&self) -> u32 {
        self.dir.format()
    }

    /// Returns a long-lived view of the current state, for a backup. Later writes do not change the view.
    ///
    /// # Errors
    /// LMDB cannot open a transaction.
    pub fn owned_view(&self) -> Result<StateView<'static>, StorageError> {
        self.current.load().owned_view()
    }

    /// Writes records from a backup into a new state. Each record is a table number, a key and a value. The state must
    /// not be used until all records of the backup are written.
    ///
    /// # Errors
    /// The disk is full, or a table does not exist.
    pub fn put_records<'r>(
        &mut self,
        records: impl Iterator<Item = (u8, &'r [u8], &'r [u8])>,
    ) -> Result<(), StorageError> {
        self.current.load().put_records(records)?;
        // Record the backup's format, so that a release that is too old for it refuses to start with the restored
        // state.
        self.dir.set_format(self.progress()?.format)
    }

    /// Calls `write` to fill a new state, and marks the log as applied up to the entry `applied`.
    ///
    /// # Errors
    /// Fails if `write` fails or the disk is full. The state then stays empty.
    pub fn fill(
        &mut self,
        applied: &pb::LogId,
        write: impl FnOnce(&mut tables::StateTxn<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let generation = self.current.load();
        let mut txn = generation.write()?;
        write(&mut txn)?;
        txn.end_entry(applied)?;
        txn.commit()
    }

    /// Returns a job that builds a Raft snapshot of the current state. Call [`snapshot::BuildSnapshot::run`] on a
    /// background thread.
    pub fn build_snapshot(&self) -> snapshot::BuildSnapshot {
        self.snapshots.build(self.current.load_full())
    }

    /// Returns a job that verifies a received Raft snapshot, keeps it as the newest snapshot, and creates a database
    /// from it. Call [`snapshot::PrepareSnapshot::run`] on a background thread, and pass the result to
    /// [`Storage::install`].
    pub fn prepare_install(&self, received: snapshot::SnapshotFile) -> snapshot::PrepareSnapshot {
        self.snapshots.prepare(received, self.dir.next())
    }

    /// Replaces the state with a database that was created from a Raft snapshot. Reads in progress continue on the old
    /// state.
    ///
    /// # Errors
    /// Fails if the file `STATE` cannot be rewritten. The old state then stays in use.
    pub fn install(&mut self, prepared: snapshot::PreparedSnapshot) -> Result<(), StorageError> {
        let view = prepared.generation.view()?;
        self.dir.switch_to(prepared.number, view.progress()?.format)?;
        let last_stamp = view.counters()?.last_stamp;
        drop(view);
        self.may_have_corrections.store(true, Ordering::SeqCst);
        self.journal.add(0, None, 0);
        let old = self.current.swap(Arc::new(prepared.generation));
        old.remove_when_unused();
        // A snapshot does not say which names differ from the old state, so start a new, empty list of recent changes.
        self.changes.send_replace(RecentChanges::since(last_stamp));
        self.changed_blocks.send_modify(RecordChanges::forget);
        Ok(())
    }

    /// Returns the newest Raft snapshot on disk, if there is one.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn current_snapshot(&self) -> Result<Option<snapshot::SnapshotFile>, StorageError> {
        self.snapshots.current()
    }

    /// Flushes the state and records a clean shutdown. The next start can then use the state even if the machine has
    /// rebooted.
    ///
    /// # Errors
    /// Fails if the state cannot be flushed. That is safe: the next start then trusts the state only if the machine has
    /// not rebooted.
    pub fn close(self) -> Result<(), StorageError> {
        self.dir.close_cleanly(&self.current.load())
    }
}

/// A postponed verification of the state, which is already in use, and of the newest Raft snapshot.
pub struct UnverifiedState {
    generation: Arc<Generation>,
    snapshots: snapshot::SnapshotStore,
}

impl UnverifiedState {
    /// Verifies the state and the newest Raft snapshot. Call this on a background thread. A damaged state is marked, so
    /// that the next start rebuilds it.
    ///
    /// # Errors
    /// Returns `Damaged` if the state or the snapshot is damaged; the node must then stop. Also returns LMDB and I/O
    /// errors.
    pub fn verify(&self) -> Result<(), StorageError> {
        let state = self
            .generation
            .verify()
            .and_then(|_| self.generation.walk_pages());
        match state {
            Err(error) if error.is_damage() => {
                self.generation.mark_damaged()?;
                Err(StorageError::Damaged {
                    path: self.generation.data_file(),
                    what: format!(
                        "{}; the next start rebuilds it from the newest snapshot and the log",
                        error.damage()
                    ),
                })
            }
            Err(error) => Err(error),
            Ok(()) => self.snapshots.verify_current(),
        }
    }
}

/// A reader of the state. Cheap to clone.
#[derive(Clone)]
pub struct StateReader {
    current: Arc<ArcSwap<Generation>>,
    changes: watch::Receiver<RecentChanges>,
    changed_blocks: watch::Receiver<RecordChanges>,
    recalls: Arc<Recalls>,
    journal: journal::Journal,
    may_have_corrections: Arc<AtomicBool>,
}

impl StateReader {
    /// The journal of the recently changed records.
    pub fn journal(&self) -> &journal::Journal {
        &self.journal
    }

    /// Reads from one immutable view of the state: the newest that was committed before this call. `read` must not
    /// block.
    ///
    /// # Errors
    /// Fails if `read` fails or LMDB cannot open a transaction.
    pub fn read<R>(
        &self,
        read: impl FnOnce(&StateView<'_>) -> Result<R, StorageError>,
    ) -> Result<R, StorageError> {
        let generation = self.current.load_full();
        let view = generation.view()?;
        read(&view)
    }

    /// Returns the clock corrections. Each answer needs them and most clusters have none, so that case reads no record.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn corrections(&self) -> Result<Vec<minfs_proto::v1::ClockCorrection>, StorageError> {
        if !self.may_have_corrections.load(Ordering::SeqCst) {
            return Ok(Vec::new());
        }
        self.read(|view| Ok(view.counters()?.corrections.all().to_vec()))
    }

    /// Returns a channel with the recently changed names, which the writer updates after each transaction.
    pub fn changes(&self) -> watch::Receiver<RecentChanges> {
        self.changes.clone()
    }

    /// Returns which block records have changed since an earlier call. [`RecordChanges::since`] explains the argument.
    pub fn changed_blocks(&self, since: Option<u64>) -> ChangedRecords {
        self.changed_blocks.borrow().since(since)
    }

    /// Returns a future that completes the next time a lease of `session` is recalled. It may also complete spuriously,
    /// so the caller must check the state.
    pub fn next_recall(&self, session: SessionId) -> impl Future<Output = ()> {
        self.recalls.of(session).notified()
    }

    /// Returns the current size and the maximum size of the state.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn size(&self) -> Result<StateSize, StorageError> {
        self.current.load_full().size()
    }

    /// Size of the state's file, in bytes.
    pub fn bytes_on_disk(&self) -> u64 {
        self.current.load().bytes_on_disk()
    }

    /// Reads every record and computes the state hash again, see [`StateView::scan`]. Run it on a background thread.
    /// Also returns up to which log entry the scanned state was applied.
    ///
    /// # Errors
    /// The state is damaged and cannot be scanned.
    pub fn scan(&self, progress: impl FnMut(u64)) -> Result<(Progress, ScanResult), StorageError> {
        self.read(|view| Ok((view.progress()?, view.scan(progress)?)))
    }

    /// Loads the database file into the page cache, to speed up a full scan that follows. Call this on a background
    /// thread.
    pub fn preload(&self) {
        self.current.load_full().preload();
    }

    /// The file that holds the state.
    pub fn file(&self) -> PathBuf {
        self.current.load().data_file()
    }

    /// Marks the state as damaged: the next start removes it and rebuilds it.
    ///
    /// # Errors
    /// The mark cannot be written.
    pub fn mark_damaged(&self) -> Result<(), StorageError> {
        self.current.load().mark_damaged()
    }

    /// Marks the state as different from that of the peers. Every later start fails with the message `why`, because
    /// this node's snapshot and log may be wrong, too.
    ///
    /// # Errors
    /// The mark cannot be written.
    pub fn mark_diverged(&self, why: &str) -> Result<(), StorageError> {
        self.current.load().mark_diverged(why)
    }
}
