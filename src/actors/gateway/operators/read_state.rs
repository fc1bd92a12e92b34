//! Handles `ReadState`, which streams the whole state of this node at one moment, for a backup.
//!
//! The handler creates a snapshot, and sends the state as it was immediately after that snapshot's log entry. So the
//! snapshot protects exactly the blocks that the files in the sent state use.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use minfs_backup::records::write_record;
use minfs_backup::{Hold, Key};
use minfs_proto::admin::read_state_response::Content;
use minfs_proto::admin::{ReadStateRequest, ReadStateResponse, StateSummary, StoredBlocks};
use minfs_proto::cluster::state_hash::Record;
use minfs_proto::ids::InodeId;
use minfs_security::Secrets;
use minfs_state::background;
use minfs_state::domain::access::rights::Access;
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::command::{ClientOp, Outcome, Refusal};
use minfs_state::domain::state::{Right, Stamp, UsedRun, WriteState};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::{DeliveredContents, StateView, stored_run};
use minfs_state::storage::{Progress, StorageError};
use tokio::sync::mpsc;
use tonic::Status;
use tonic::codegen::BoxStream;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;
use crate::raft_node::messages::NodeStatus;

/// The approximate size of the records in one message of the stream, in bytes.
const PIECE_BYTES: usize = 256 << 10;

/// The maximum number of entries for stored blocks in one message of the stream.
const PIECE_BLOCKS: usize = 16_384;

/// How many messages may be queued for the client.
const PIECES: usize = 4;

/// Before a state of up to this many bytes is copied, its database file is loaded into the page cache, because the
/// kernel may have evicted parts of that file, especially inline content.
const PRELOADED_BYTES: u64 = 512 << 20;

/// The maximum length of [`ReadStateRequest::copier`], in bytes.
const MAX_COPIER: usize = 40;

pub(super) type Pieces = mpsc::Sender<Result<ReadStateResponse, Status>>;

/// Creates a snapshot, and streams the state as it was at that snapshot.
pub(super) async fn read_state(
    backend: &Backend,
    call: &Call,
    ReadStateRequest { copier, key_id }: ReadStateRequest,
) -> Result<BoxStream<ReadStateResponse>, Failure> {
    if copier.len() > MAX_COPIER || !copier.chars().all(|c| c.is_ascii_alphanumeric() || c == '.') {
        let why = format!("the copier must have at most {MAX_COPIER} letters, digits and points");
        return Err(Refusal::invalid_argument(why).into());
    }
    let backup = new_name(backend);
    let with_content = !copier.is_empty();
    let name = if with_content {
        Hold::new(backup, copier).to_string()
    } else {
        backup
    };
    backend.recaller.ask_mounts_to_flush(call).await?;
    let (view, summary) = capture(backend, call, name).await?;
    stream_whole(backend, call, view, summary, key_id, with_content)
}

/// Creates the snapshot `name` without recalling a lease, and returns the state as it was at that snapshot.
pub(super) async fn capture(
    backend: &Backend,
    call: &Call,
    name: String,
) -> Result<(StateView<'static>, StateSummary), Failure> {
    let neighbours = &backend.neighbours;
    let copied = neighbours.store.copy_at_snapshot(call, name.clone()).await?;
    let create = ClientOp::CreateSnapshot {
        name: name.clone(),
        at: Stamp::PRESENT,
    };
    let at = match neighbours.raft_node.propose(call, create).await? {
        Outcome::SnapshotCreated { at } => at,
        other => return Err(Failure::reused_request_id(&other)),
    };
    let status = neighbours.raft_node.status(call).await?;
    let view = copied.await?;
    if view.counters()?.last_stamp != at {
        // The leader runs an older release, which put other changes into the same log entry as the snapshot.
        return Err(Failure::NotReady(
            "the leader cannot name a moment for a backup: upgrade it",
        ));
    }
    let mut summary = summary(status, &view, name, at)?;
    summary.replication = backend.settings.replication;
    Ok((view, summary))
}

/// Streams all records of `view`.
pub(super) fn stream_whole(
    backend: &Backend,
    call: &Call,
    view: StateView<'static>,
    mut summary: StateSummary,
    key_id: String,
    with_content: bool,
) -> Result<BoxStream<ReadStateResponse>, Failure> {
    summary.settings.clone_from(&backend.settings.config_text);
    let backup = summary.snapshot.clone();
    log::info!(
        "reading the state at log entry {} for {backup}",
        summary.log_index
    );
    let secret = backend
        .settings
        .security
        .secrets
        .clone()
        .filter(|_| !key_id.is_empty());
    let key_file = backend.settings.backup_key_file.clone();
    let access = Access::of(&view, &call.requester.subject, backend.clock.unix_ms())?;
    let is_administrator = access.is_ok_and(|access| access.check_path(Right::Administer, "/").is_ok());
    let state = backend.scanner.state.clone();
    Ok(stream_of(backend, move |client| {
        // Load a small state into the page cache first. The client receives the first message (the summary) only
        // afterwards.
        if state.bytes_on_disk() <= PRELOADED_BYTES {
            state.preload();
        }
        if let Some(secrets) = secret {
            match key_file.and_then(|file| seal_secret(&secrets, &file, &summary.cluster_id, &key_id)) {
                Some(sealed) => summary.sealed_secret = sealed,
                None if is_administrator => summary.secret = secrets.file().to_vec(),
                // With the secret, a user who may only back up could decrypt the keys of the administrators.
                None => log::info!(
                    "{backup} lacks {}, because its user is no administrator, and its key is not backup.key_file",
                    Secrets::FILE
                ),
            }
        }
        send_state(&view, summary, with_content, client)
    }))
}

/// Encrypts `secrets.key` with the key in `key_file`. Returns `None` unless that is the key `key_id` of the backup.
fn seal_secret(secrets: &Secrets, key_file: &Path, cluster: &str, key_id: &str) -> Option<Vec<u8>> {
    let key = Key::read(key_file).inspect_err(|error| log::warn!("{error} (backup.key_file)"));
    key.ok()?.seal_secret(cluster, key_id, secrets.file())
}

/// Runs `produce` on a thread with low priority, and streams what it sends.
pub(super) fn stream_of(
    backend: &Backend,
    produce: impl FnOnce(&Pieces) -> Result<(), StorageError> + Send + 'static,
) -> BoxStream<ReadStateResponse> {
    let (send, pieces) = mpsc::channel(PIECES);
    tokio::spawn(background::run("backup", move || {
        if let Err(error) = produce(&send) {
            log::error!("the state cannot be read for a backup: {error}");
            let _ = send.blocking_send(Err(Status::unavailable(error.to_string())));
        }
    }));
    let pieces = stream::unfold(pieces, |mut pieces| async move {
        let piece = pieces.recv().await?;
        Some((piece, pieces))
    });
    pieces.take_until(backend.stopped()).boxed()
}

/// Returns a name for a new backup, based on the current time. Backups that start in the same millisecond get different
/// names, or they would share their objects.
pub(super) fn new_name(backend: &Backend) -> String {
    // If the clock was set back by more than a second, use the clock again instead of counting up from the last name.
    let now = backend.clock.unix_ms();
    let next = |last: i64| {
        if (now..now + 1000).contains(&last) {
            last + 1
        } else {
            now
        }
    };
    let (Ok(last) | Err(last)) = backend
        .last_backup_ms
        .try_update(Relaxed, Relaxed, |last| Some(next(last)));
    minfs_backup::name_at(next(last))
}

fn summary(
    status: NodeStatus,
    view: &StateView<'_>,
    snapshot: String,
    at: Stamp,
) -> Result<StateSummary, StorageError> {
    let root = view.directory(InodeId::ROOT)?;
    let totals = root.map(|root| root.totals).unwrap_or_default();
    let Progress { applied, format, .. } = view.progress()?;
    Ok(StateSummary {
        snapshot,
        time_ms: view.counters()?.corrections.time_of(at),
        node: status.name,
        cluster_id: status.cluster_id.unwrap_or_default(),
        log_index: applied.unwrap_or_default().index,
        hash: view.state_hash()?.unwrap_or_default().to_bytes().to_vec(),
        files: totals.files,
        bytes: totals.bytes,
        format,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        members: status.raft.members.into_iter().map(super::member).collect(),
        ..StateSummary::default()
    })
}

/// Sends the summary and then all records. Blocks while the client is not reading, and stops if the client disconnects.
fn send_state(
    view: &StateView<'_>,
    mut summary: StateSummary,
    with_content: bool,
    client: &Pieces,
) -> Result<(), StorageError> {
    // Leave out inline content that DataServers already store, because a backup with content copies those blocks
    // anyway. Including it would add up to 64 MiB to each backup.
    let left_out = if with_content {
        view.delivered_contents()?
    } else {
        DeliveredContents::default()
    };
    summary.hash = left_out
        .removed_from(view.state_hash()?.unwrap_or_default())
        .to_bytes()
        .to_vec();
    let mut sender = RecordSender::begin(view, summary, with_content, client);
    view.for_each_record(|record| {
        if left_out.contains(record) {
            return Ok(true);
        }
        sender.add(record, &left_out)
    })?;
    sender.flush();
    Ok(())
}

/// Packs records, and the blocks that they describe, into the messages of a stream.
pub(super) struct RecordSender<'a, 'v> {
    view: &'a StateView<'v>,
    client: &'a Pieces,
    with_content: bool,
    piece: Vec<u8>,
    blocks: Vec<StoredBlocks>,
    checksums: ChecksumReader,
}

impl<'a, 'v> RecordSender<'a, 'v> {
    /// Sends the summary.
    pub fn begin(
        view: &'a StateView<'v>,
        summary: StateSummary,
        with_content: bool,
        client: &'a Pieces,
    ) -> Self {
        // If the client is gone, the next message shows that.
        let _ = client.blocking_send(Ok(ReadStateResponse {
            content: Some(Content::Summary(summary)),
            blocks: Vec::new(),
        }));
        RecordSender {
            view,
            client,
            with_content,
            piece: Vec::new(),
            blocks: Vec::new(),
            checksums: ChecksumReader::default(),
        }
    }

    /// Adds a record. Returns whether the client is still there.
    pub fn add(&mut self, record: Record<'_>, delivered: &DeliveredContents) -> Result<bool, StorageError> {
        write_record(&mut self.piece, record);
        if self.with_content
            && let Some(used) = stored_run(record)?
        {
            let mut checksums = std::mem::take(&mut self.checksums);
            for stored in stored_blocks(self.view, &mut checksums, &used, delivered.crc32c(used.run.first)) {
                self.blocks.push(stored?);
                if self.blocks.len() == PIECE_BLOCKS && !self.flush() {
                    return Ok(false);
                }
            }
            self.checksums = checksums;
        }
        Ok(self.piece.len() < PIECE_BYTES || self.flush())
    }

    /// Sends what was added. Returns whether the client is still there.
    pub fn flush(&mut self) -> bool {
        let content = Some(Content::Records(Bytes::from(std::mem::take(&mut self.piece))));
        let blocks = std::mem::take(&mut self.blocks);
        self.client
            .blocking_send(Ok(ReadStateResponse { content, blocks }))
            .is_ok()
    }
}

/// Describes each block of a written run with its writer's checksum. `of_content` is the checksum of the run's inline
/// content, if it has any.
fn stored_blocks(
    view: &StateView<'_>,
    checksums: &mut ChecksumReader,
    used: &UsedRun,
    of_content: Option<u32>,
) -> impl Iterator<Item = Result<StoredBlocks, StorageError>> {
    let written_ms = match used.write {
        WriteState::Written { at_ms, .. } => at_ms,
        WriteState::Open(_) => 0,
    };
    used.run.blocks().map(move |block| {
        Ok(StoredBlocks {
            first: block.0,
            count: 1,
            written_ms,
            block_size: used.run.block_size,
            size: used.bytes_of(block),
            crc32c: checksums.of(view, block)?.or(of_content),
        })
    })
}
