//! The transfer of a snapshot from one node's disk to another's, in chunks.
//!
//! The network client sends with [`send_chunks`]. The server receives with [`receive`].
//!
//! The receiver sets the rate. After each step it flushes the file, and then pauses for as long as the step took. The flow
//! control of the connection slows the sender down.
//!
//! Invariant: when [`receive`] succeeds, the file has the announced length and checksum, and it is flushed. In all other
//! cases the file is removed.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use minfs_daemon::disk::durable::with_path;
use minfs_proto::raft as pb;
use minfs_state::background::{FLUSH_BYTES, pause_after};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::Xxh3;

use super::convert::ToProto;
use super::ports::{Snapshot, SnapshotData};
use super::types::Vote;

/// The size of one chunk, in bytes. It is kept small because a chunk is encoded or decoded in one step, on a thread
/// that also serves clients.
const CHUNK_BYTES: usize = 128 << 10;

/// How long the sender may take for the next chunk.
pub(super) const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// The prefix of the names of files that are being received.
const INCOMING: &str = "incoming-";

/// The first message of a transfer.
pub(super) fn header(vote: Vote, snapshot: &Snapshot) -> pb::SnapshotChunk {
    let header = pb::SnapshotHeader {
        vote: Some(vote.to_proto()),
        meta: Some(snapshot.to_proto()),
    };
    pb::SnapshotChunk {
        content: Some(pb::snapshot_chunk::Content::Header(header)),
    }
}

/// Opens the file of a snapshot to send it.
///
/// # Errors
/// Returns the I/O error, with the path added. `NotFound` means that a newer snapshot has replaced this one.
pub(super) async fn open(data: &SnapshotData) -> io::Result<File> {
    File::open(&data.path)
        .await
        .map_err(|e| with_path(&data.path, &e))
}

/// Sends the header and then the file in chunks. Returns early when the receiver is dropped.
///
/// # Errors
/// Fails if the file cannot be read. The error includes the path.
pub(super) async fn send_chunks(
    header: pb::SnapshotChunk,
    mut file: File,
    path: &Path,
    out: mpsc::Sender<pb::SnapshotChunk>,
) -> io::Result<()> {
    if out.send(header).await.is_err() {
        return Ok(());
    }
    loop {
        let chunk = read_chunk(&mut file).await.map_err(|e| with_path(path, &e))?;
        if chunk.is_empty() {
            return Ok(());
        }
        let chunk = pb::SnapshotChunk {
            content: Some(pb::snapshot_chunk::Content::Data(chunk)),
        };
        if out.send(chunk).await.is_err() {
            return Ok(());
        }
    }
}

async fn read_chunk(file: &mut File) -> io::Result<Bytes> {
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
    while chunk.len() < CHUNK_BYTES {
        let room = CHUNK_BYTES - chunk.len();
        if file.take(room as u64).read_buf(&mut chunk).await? == 0 {
            break;
        }
    }
    Ok(chunk.freeze())
}

/// Why a snapshot was not received.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    /// The data does not match the length or checksum that the sender announced, or a chunk is invalid.
    #[error("{0}")]
    Malformed(String),
    /// The connection failed.
    #[error("{0}")]
    Broken(tonic::Status),
    /// This node cannot write the file.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// A file that is being received. Dropping this removes the file, unless it was moved.
#[derive(Debug)]
pub(super) struct Incoming {
    path: PathBuf,
}

impl Incoming {
    /// Chooses a new name in the snapshot folder.
    pub(super) fn new(snapshots: &Path) -> Self {
        let unique: u64 = rand::random();
        Incoming {
            path: snapshots.join(format!("{INCOMING}{unique:016x}.tmp")),
        }
    }

    /// The path of the file.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        match std::fs::remove_file(&self.path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                log::warn!("cannot remove {}: {e}", self.path.display());
            }
            _ => (),
        }
    }
}

/// Removes the files that unfinished transfers left behind before this process started.
///
/// # Errors
/// Fails if the folder cannot be read, or a file cannot be removed. The error includes the path.
pub(super) fn remove_leftovers(snapshots: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(snapshots).map_err(|e| with_path(snapshots, &e))? {
        let entry = entry.map_err(|e| with_path(snapshots, &e))?;
        if entry.file_name().to_string_lossy().starts_with(INCOMING) {
            std::fs::remove_file(entry.path()).map_err(|e| with_path(&entry.path(), &e))?;
        }
    }
    Ok(())
}

/// Receives the file that `announced` describes from `chunks`, and writes it to the file of `incoming`.
///
/// # Errors
/// Fails if the length or checksum differs from the announced one, if the connection breaks, or if the file cannot be
/// written.
pub(super) async fn receive<C>(
    announced: &SnapshotData,
    incoming: &Incoming,
    mut chunks: C,
) -> Result<(), ReceiveError>
where
    C: Stream<Item = Result<pb::SnapshotChunk, tonic::Status>> + Unpin,
{
    let at = |e: io::Error| with_path(incoming.path(), &e);
    let mut file = File::create_new(incoming.path()).await.map_err(at)?;
    let mut left = announced.bytes;
    let mut checksum = Xxh3::new();
    let mut unflushed = 0;
    let mut begun = Instant::now();
    let late = |_| {
        ReceiveError::Broken(tonic::Status::deadline_exceeded(
            "no further snapshot chunk within 30 s",
        ))
    };
    while let Some(chunk) = timeout(CHUNK_TIMEOUT, chunks.next()).await.map_err(late)? {
        let Some(pb::snapshot_chunk::Content::Data(data)) = chunk.map_err(ReceiveError::Broken)?.content
        else {
            return Err(ReceiveError::Malformed("a chunk without data".to_owned()));
        };
        left = left.checked_sub(data.len() as u64).ok_or_else(|| {
            ReceiveError::Malformed(format!("more than the {} bytes announced", announced.bytes))
        })?;
        checksum.update(&data);
        file.write_all(&data).await.map_err(at)?;
        unflushed += data.len();
        if unflushed >= FLUSH_BYTES {
            file.sync_data().await.map_err(at)?;
            sleep(pause_after(begun.elapsed())).await;
            (unflushed, begun) = (0, Instant::now());
        }
    }
    if left > 0 {
        let message = format!("{left} of the {} bytes announced are missing", announced.bytes);
        return Err(ReceiveError::Malformed(message));
    }
    if checksum.digest() != announced.checksum {
        let message = format!(
            "checksum {:016x}, announced was {:016x}",
            checksum.digest(),
            announced.checksum
        );
        return Err(ReceiveError::Malformed(message));
    }
    file.sync_all().await.map_err(at)?;
    Ok(())
}
