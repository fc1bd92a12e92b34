//! The store actor: the only writer of the state on disk.
//!
//! Raft's state machine sends it the messages of `raft::ports`. The store applies log entries in order, with one
//! transaction per message. It copies and verifies snapshots on background threads and handles messages meanwhile.
//!
//! Invariant: after [`AppliedIndex`] shows an entry, every new read transaction sees its changes.

use std::io;

use actix::prelude::*;
use minfs_raft::convert::{FromProto, ToProto};
use minfs_raft::ports::{
    AppliedState, ApplyEntries, BuildSnapshot, GetAppliedState, GetCurrentSnapshot, InstallSnapshot, Snapshot,
};
use minfs_raft::state_machine::StateMachinePort;
use minfs_raft::types::{BatchOutcome, Entry, EntryPayload, LogId, StoredMembership};
use minfs_state::background;
use minfs_state::domain::command::{Applied, ClientOp};
use minfs_state::encoding::decode_batch;
use minfs_state::storage::snapshot::SnapshotFile;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{LogRecord, Progress, RecordContent, Storage, StorageError};
use tokio::sync::{oneshot, watch};

#[cfg(test)]
mod tests;

/// The index of the last applied log entry, always up to date; `None` before the first.
pub type AppliedIndex = watch::Receiver<Option<u64>>;

/// A watch channel with the format version of the state. The leader writes no command that needs a newer format.
pub type ClusterFormat = watch::Receiver<u32>;

/// Flushes the state to disk and closes it. Nothing can be applied afterwards. Sent once, when the server stops.
#[derive(Debug, Message)]
#[rtype(result = "io::Result<()>")]
pub struct CloseStore;

/// Asks for a view of the state at the moment when the named snapshot is created. Send this before the command that
/// creates the snapshot.
///
/// The reply is a channel on which the view arrives later. The channel is closed instead if the store stops, or
/// installs a Raft snapshot.
#[derive(Debug, Message)]
#[rtype(result = "oneshot::Receiver<StateView<'static>>")]
pub struct CopyAtSnapshot {
    /// The name of the snapshot.
    pub name: String,
}

/// The actor that applies committed log entries to the state, and builds and installs Raft snapshots.
pub struct StoreActor {
    /// The state on disk. `None` after `CloseStore`.
    storage: Option<Storage>,
    /// The pending `CopyAtSnapshot` requests: the name of each snapshot, and the channel for the view.
    copies: Vec<(String, oneshot::Sender<StateView<'static>>)>,
    applied: watch::Sender<Option<u64>>,
    format: watch::Sender<u32>,
}

impl StoreActor {
    /// Creates the actor for an open storage. Also returns a watch channel with the index of the last applied log
    /// entry.
    ///
    /// # Errors
    /// The applied index cannot be read.
    pub fn new(storage: Storage) -> io::Result<(Self, AppliedIndex)> {
        let applied = storage.progress()?.applied.map(|id| id.index);
        let (applied, index) = watch::channel(applied);
        Ok((
            StoreActor {
                format: watch::Sender::new(storage.format()),
                storage: Some(storage),
                copies: Vec::new(),
                applied,
            },
            index,
        ))
    }

    /// Returns a watch channel with the format version of the state.
    pub fn watch_format(&self) -> ClusterFormat {
        self.format.subscribe()
    }

    fn publish_format(&self) -> io::Result<()> {
        let now = self.open()?.format();
        self.format
            .send_if_modified(|format| std::mem::replace(format, now) != now);
        Ok(())
    }

    fn open(&self) -> io::Result<&Storage> {
        self.storage.as_ref().ok_or_else(closed)
    }

    fn open_mut(&mut self) -> io::Result<&mut Storage> {
        self.storage.as_mut().ok_or_else(closed)
    }

    /// Applies log entries. If an entry creates a snapshot for which a `CopyAtSnapshot` is pending, sends a view of the
    /// state before it applies the next entry.
    fn apply(&mut self, mut records: &[LogRecord]) -> io::Result<Vec<Vec<Applied>>> {
        let mut outcomes = Vec::new();
        self.copies.retain(|(_, copy)| !copy.is_closed());
        while !self.copies.is_empty() {
            let created = records.iter().enumerate().find_map(|(n, record)| {
                let mut copies = self.copies.iter();
                copies
                    .position(|(name, _)| creates(record, name))
                    .map(|copy| (n, copy))
            });
            let Some((n, copy)) = created else { break };
            let (first, rest) = records.split_at(n + 1);
            outcomes.extend(self.open_mut()?.apply(first)?);
            let (_, copy) = self.copies.swap_remove(copy);
            // The requester may have stopped waiting.
            let _ = copy.send(self.open()?.owned_view()?);
            records = rest;
        }
        if !records.is_empty() {
            outcomes.extend(self.open_mut()?.apply(records)?);
        }
        Ok(outcomes)
    }

    fn publish_applied_index(&self) -> io::Result<()> {
        let applied = self.open()?.progress()?.applied.map(|id| id.index);
        self.applied.send_replace(applied);
        Ok(())
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the store is closed")
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

/// Returns the recipients through which Raft's state machine calls the store actor.
pub fn state_port(store: &Addr<StoreActor>) -> StateMachinePort {
    StateMachinePort {
        applied: store.clone().recipient(),
        apply: store.clone().recipient(),
        build_snapshot: store.clone().recipient(),
        install_snapshot: store.clone().recipient(),
        current_snapshot: store.clone().recipient(),
    }
}

impl Actor for StoreActor {
    type Context = Context<Self>;
}

impl Handler<GetAppliedState> for StoreActor {
    type Result = io::Result<AppliedState>;

    fn handle(&mut self, _: GetAppliedState, _: &mut Self::Context) -> Self::Result {
        let Progress {
            applied, membership, ..
        } = self.open()?.progress()?;
        Ok(AppliedState {
            last_applied: applied.map(LogId::from_proto).transpose().map_err(invalid)?,
            membership: membership
                .map(StoredMembership::from_proto)
                .transpose()
                .map_err(invalid)?
                .unwrap_or_default(),
        })
    }
}

impl Handler<ApplyEntries> for StoreActor {
    type Result = io::Result<Vec<BatchOutcome>>;

    fn handle(&mut self, ApplyEntries(entries): ApplyEntries, _: &mut Self::Context) -> Self::Result {
        let records: Vec<_> = entries.into_iter().map(log_record).collect();
        let last = records.last().map(|record| record.log_id.index);
        let outcomes = self.apply(&records)?;
        self.publish_format()?;
        if last.is_some() {
            self.applied.send_replace(last);
        }
        Ok(outcomes.into_iter().map(BatchOutcome).collect())
    }
}

/// Whether a log entry creates the snapshot of this name.
fn creates(record: &LogRecord, snapshot: &str) -> bool {
    let RecordContent::Batch(bytes) = &record.content else {
        return false;
    };
    // An entry that does not decode fails when it is applied.
    let commands = decode_batch(bytes).unwrap_or_default();
    let mut ops = commands.iter().flat_map(|command| command.op.client_ops());
    ops.any(|op| matches!(op, ClientOp::CreateSnapshot { name, .. } if name == snapshot))
}

impl Handler<CopyAtSnapshot> for StoreActor {
    type Result = MessageResult<CopyAtSnapshot>;

    fn handle(&mut self, CopyAtSnapshot { name }: CopyAtSnapshot, _: &mut Self::Context) -> Self::Result {
        let (copy, copied) = oneshot::channel();
        self.copies.push((name, copy));
        MessageResult(copied)
    }
}

fn log_record(entry: Entry) -> LogRecord {
    let content = match entry.payload {
        EntryPayload::Blank => RecordContent::Blank,
        EntryPayload::Normal(batch) => RecordContent::Batch(batch.0),
        EntryPayload::Membership(membership) => RecordContent::Membership(membership.to_proto()),
    };
    LogRecord {
        log_id: entry.log_id.to_proto(),
        content,
    }
}

impl Handler<BuildSnapshot> for StoreActor {
    type Result = ResponseFuture<io::Result<Snapshot>>;

    fn handle(&mut self, _: BuildSnapshot, _: &mut Self::Context) -> Self::Result {
        let build = self.open().map(Storage::build_snapshot);
        Box::pin(async move {
            let build = build?;
            snapshot(in_background(move || build.run()).await?)
        })
    }
}

impl Handler<InstallSnapshot> for StoreActor {
    type Result = ResponseActFuture<Self, io::Result<()>>;

    fn handle(&mut self, InstallSnapshot(snapshot): InstallSnapshot, _: &mut Self::Context) -> Self::Result {
        let meta = snapshot.to_proto();
        let received = SnapshotFile {
            meta,
            path: snapshot.data.path,
        };
        let prepare = self.open().map(|storage| storage.prepare_install(received));
        let prepared = async move {
            let prepare = prepare?;
            in_background(move || prepare.run()).await
        };
        Box::pin(prepared.into_actor(self).map(|prepared, actor, _| {
            actor.open_mut()?.install(prepared?)?;
            actor.publish_format()?;
            // Fail the pending `CopyAtSnapshot` requests, because the Raft snapshot may have skipped the entries that
            // they wait for.
            actor.copies.clear();
            actor.publish_applied_index()
        }))
    }
}

impl Handler<GetCurrentSnapshot> for StoreActor {
    type Result = io::Result<Option<Snapshot>>;

    fn handle(&mut self, _: GetCurrentSnapshot, _: &mut Self::Context) -> Self::Result {
        self.open()?.current_snapshot()?.map(snapshot).transpose()
    }
}

impl Handler<CloseStore> for StoreActor {
    type Result = io::Result<()>;

    fn handle(&mut self, _: CloseStore, _: &mut Self::Context) -> Self::Result {
        match self.storage.take() {
            Some(storage) => Ok(storage.close()?),
            None => Ok(()),
        }
    }
}

/// Runs long disk work on a background thread.
async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> io::Result<T> {
    Ok(background::run("snapshot", work).await??)
}

fn snapshot(SnapshotFile { mut meta, path }: SnapshotFile) -> io::Result<Snapshot> {
    meta.last_membership
        .get_or_insert_with(|| StoredMembership::default().to_proto());
    minfs_raft::convert::snapshot_from_meta(meta, path).map_err(invalid)
}
