//! The state machine that openraft calls. It passes each call as a message to the store actor, which owns the state.
//!
//! openraft owns the [`StateMachine`], and `minfs::node` connects it to the store through a [`StateMachinePort`].
//!
//! The leader waits for a follower to flush new entries, but not for it to apply them. So a follower gives priority to
//! answering the leader, and applies afterwards.
//!
//! Invariants: the proposer of an entry gets its outcome only after the transaction that applies the entry has
//! committed. If the store's mailbox is closed, openraft stops with an error, because a node must not continue without
//! its state.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use actix::{Message, Recipient};
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};

use super::log_store::LogStore;
use super::ports::{
    ApplyEntries, BuildSnapshot, GetAppliedState, GetCurrentSnapshot, InstallSnapshot, Snapshot, SnapshotData,
};
use super::types::{BatchOutcome, Entry, EntryPayload, LogId, SnapshotMeta, StoredMembership, TypeConfig};

/// A transaction takes no more entries once their payloads reach this many bytes. The limit matters only for a node
/// that is catching up, and keeps it from loading its whole log into memory.
const MAX_APPLY_BYTES: usize = 4 << 20;

/// The maximum number of entries in one transaction. It also bounds the memory of a node that is catching up.
const MAX_APPLY_ENTRIES: usize = 1024;

/// The pause between two attempts to write the state to a full disk.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(1);

/// How long a follower postpones applying entries, at most, to let a running flush finish first. The limit keeps a slow
/// disk from delaying clients that read from this follower.
const MAX_FLUSH_WAIT: Duration = Duration::from_millis(2);

/// The recipients of the messages in [`ports`](super::ports).
#[derive(Clone)]
pub struct StateMachinePort {
    /// Returns what has been applied.
    pub applied: Recipient<GetAppliedState>,
    /// Applies committed entries.
    pub apply: Recipient<ApplyEntries>,
    /// Makes a snapshot.
    pub build_snapshot: Recipient<BuildSnapshot>,
    /// Replaces the state with a snapshot.
    pub install_snapshot: Recipient<InstallSnapshot>,
    /// Returns the newest snapshot.
    pub current_snapshot: Recipient<GetCurrentSnapshot>,
}

/// The state machine that openraft calls.
#[derive(Clone)]
pub struct StateMachine {
    port: StateMachinePort,
    log: LogStore,
}

impl StateMachine {
    /// Passes the entries of `log` to the owner of the state behind `port`.
    pub fn new(port: StateMachinePort, log: LogStore) -> Self {
        StateMachine { port, log }
    }

    async fn apply_pending(&self, pending: &mut Pending) -> io::Result<()> {
        if pending.entries.is_empty() {
            return Ok(());
        }
        let Pending {
            entries, responders, ..
        } = std::mem::take(pending);
        if responders.iter().all(Option::is_none) {
            self.wait_for_flush().await;
        }
        let expected = entries.len();
        let outcomes = retry_while_disk_full(&self.port.apply, ApplyEntries(entries)).await?;
        if outcomes.len() != expected {
            let message = format!("{} outcomes for {expected} entries", outcomes.len());
            return Err(io::Error::other(message));
        }
        answer(responders, outcomes);
        Ok(())
    }

    /// Waits briefly for the running flush of the log, so that this follower acknowledges new entries to the leader
    /// before it spends time applying older entries.
    async fn wait_for_flush(&self) {
        let flushed = self.log.flushed();
        if tokio::time::timeout(MAX_FLUSH_WAIT, flushed).await.is_ok() {
            // First run the tasks that the end of the flush has woken.
            tokio::task::yield_now().await;
        }
    }
}

/// The entries of the next transaction, and the proposers that wait for them.
#[derive(Default)]
struct Pending {
    entries: Vec<Entry>,
    responders: Vec<Option<ApplyResponder<TypeConfig>>>,
    bytes: usize,
}

impl Pending {
    fn add(&mut self, (entry, responder): EntryResponder<TypeConfig>) {
        if let EntryPayload::Normal(batch) = &entry.payload {
            self.bytes += batch.0.len();
        }
        self.entries.push(entry);
        self.responders.push(responder);
    }

    fn is_full(&self) -> bool {
        self.bytes >= MAX_APPLY_BYTES || self.entries.len() >= MAX_APPLY_ENTRIES
    }
}

fn answer(responders: Vec<Option<ApplyResponder<TypeConfig>>>, outcomes: Vec<BatchOutcome>) {
    for (responder, outcome) in responders.into_iter().zip(outcomes) {
        if let Some(responder) = responder {
            responder.send(outcome);
        }
    }
}

/// Sends a message to the store actor, and returns its reply. A closed mailbox is reported as an I/O error.
pub(super) async fn send<M, T>(recipient: &Recipient<M>, message: M) -> io::Result<T>
where
    M: Message<Result = io::Result<T>> + Send + 'static,
    T: Send + 'static,
{
    recipient.send(message).await.map_err(|e| {
        let name = std::any::type_name::<M>().rsplit("::").next().unwrap_or_default();
        io::Error::other(format!(
            "the state machine has stopped, {name} was not answered: {e}"
        ))
    })?
}

/// Sends a message, and repeats it while the disk is full. Such a failure changes nothing, so a repeat is safe. Any other
/// error is final.
pub(super) async fn retry_while_disk_full<M, T>(recipient: &Recipient<M>, message: M) -> io::Result<T>
where
    M: Message<Result = io::Result<T>> + Clone + Send + 'static,
    T: Send + 'static,
{
    let mut reported = false;
    loop {
        match send(recipient, message.clone()).await {
            Err(e) if e.kind() == io::ErrorKind::StorageFull => {
                if !reported {
                    log::error!(
                        "the disk is full: this node applies no log entries until there is space: {e}"
                    );
                    reported = true;
                }
                tokio::time::sleep(FULL_DISK_PAUSE).await;
            }
            Ok(answer) => {
                if reported {
                    log::info!("there is disk space again: this node applies log entries");
                }
                return Ok(answer);
            }
            failed => return failed,
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = StateMachine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = send(&self.port.applied, GetAppliedState).await?;
        Ok((state.last_applied, state.membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut pending = Pending::default();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            pending.add((self.log.filled(entry)?, responder));
            if pending.is_full() {
                self.apply_pending(&mut pending).await?;
            }
        }
        self.apply_pending(&mut pending).await
    }

    async fn get_snapshot_builder(&mut self) -> StateMachine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> io::Result<()> {
        retry_while_disk_full(
            &self.port.install_snapshot,
            InstallSnapshot(Snapshot {
                meta: meta.clone(),
                data,
            }),
        )
        .await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<OpenraftSnapshot>> {
        Ok(send(&self.port.current_snapshot, GetCurrentSnapshot)
            .await?
            .map(into_openraft))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<OpenraftSnapshot> {
        match send(&self.port.build_snapshot, BuildSnapshot).await {
            // Returning an error would stop openraft. Return an empty snapshot instead, which openraft ignores.
            Err(e) if e.kind() == io::ErrorKind::StorageFull => {
                log::error!("cannot make a snapshot, the disk is full: {e}");
                Ok(empty_snapshot())
            }
            built => Ok(into_openraft(built?)),
        }
    }
}

/// A snapshot in openraft's type.
pub(super) type OpenraftSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

fn into_openraft(snapshot: Snapshot) -> OpenraftSnapshot {
    OpenraftSnapshot {
        meta: snapshot.meta,
        snapshot: snapshot.data,
    }
}

/// The result when no snapshot could be made. openraft ignores a snapshot that is not newer than its last one.
fn empty_snapshot() -> OpenraftSnapshot {
    OpenraftSnapshot {
        meta: SnapshotMeta::default(),
        snapshot: SnapshotData {
            path: PathBuf::new(),
            bytes: 0,
            checksum: 0,
            version: 0,
            state_hash: Vec::new(),
        },
    }
}
