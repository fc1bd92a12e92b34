//! Reads a file: fetches several blocks at once from DataServers and delivers them in order.
//!
//! When one replica fails, the block is read from another one. At the end, length and CRC-32C must match those of the
//! file; its MD5, if the cluster has no CRC-32C.

use std::io::{self, Write};
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt;
use minfs_proto::refusals;
use minfs_proto::v1::{Block as BlockMessage, Kind, Node};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::data_servers::{DataServers, ReadFailure};
use super::hash::{BlockData, ContentHash};
use super::local_path::LocalPath;
use super::located::{Blocks, Located, Placed, changed};
use super::temporary::{Preserve, TemporaryFile};
use super::{Files, Progress, TransferError, joined};
use crate::Error;

/// The number of attempts with all replicas of a block.
const ROUNDS: u32 = 3;

/// A file that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// The size in bytes.
    pub size: u64,
    /// The MD5 digest of the content, in hex.
    pub md5: String,
    /// Whether the content was compared with a checksum. False when the cluster has none for the file.
    pub verified: bool,
}

/// A block in memory.
struct Block {
    data: BlockData,
    permit: super::Permit,
}

impl Files {
    /// Downloads the file at `path`, as it is at the moment of the client, to `local`. `local` appears, or is
    /// replaced, when the file is complete. A new local file gets the permissions of the file; its modification time
    /// is always kept. If another client replaces the remote file during the download, the download starts again
    /// once.
    ///
    /// # Errors
    /// `local` is unchanged then. [`TransferError::Local`], [`TransferError::DataServers`] (no replica of a
    /// block can be read), [`TransferError::Changed`], [`TransferError::Damaged`], [`Error::NotFound`],
    /// [`Error::FailedPrecondition`] (`path` is a directory).
    pub async fn get(
        &self,
        path: &str,
        local: &Path,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        self.get_to(path, &LocalPath::new(local), Preserve::Time, progress)
            .await
    }

    /// The same for a file in a tree: a symbolic link below the root of `local` is replaced, never followed.
    ///
    /// # Errors
    /// Those of [`Self::get`]. If only the owner cannot be set, the file is there.
    pub async fn get_to(
        &self,
        path: &str,
        local: &LocalPath,
        preserve: Preserve,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        let mut located = self.locate_first(path).await?;
        let mut restarted = false;
        loop {
            let moved = AtomicI64::new(0);
            let counted = |bytes| {
                moved.fetch_add(bytes, Ordering::Relaxed);
                progress(bytes);
            };
            let fetched = self.get_once(path, &located, local, preserve, &counted).await;
            let error = match fetched {
                Ok(fetched) => return Ok(fetched),
                Err(error @ (TransferError::Local { .. } | TransferError::Meta(_))) => return Err(error),
                Err(error) => error,
            };
            let now = self.locate_first(path).await?;
            if now.node == located.node {
                return Err(error);
            }
            if restarted {
                return Err(changed(path));
            }
            progress(-moved.into_inner());
            (located, restarted) = (now, true);
        }
    }

    /// The temporary file belongs to this future, so it is removed when the download is interrupted.
    async fn get_once(
        &self,
        path: &str,
        located: &Located,
        local: &LocalPath,
        preserve: Preserve,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        let (name, local, node) = (local.path(), local.clone(), located.node.clone());
        if let Some(block) = located.only_block() {
            // All that may block is done in one step, because each change of threads takes longer than that.
            let path_of_file = path.to_owned();
            let keep = move |data: BlockData| {
                let temporary = TemporaryFile::beside(&local)?;
                let (length, hash) = write_small(temporary.file()?, hash_for(&node), &data)?;
                let fetched = verified(&path_of_file, &node, length, hash);
                if fetched.is_ok() {
                    temporary.persist(&node, preserve)?;
                }
                Ok(fetched)
            };
            return self.read_small(path, block, &name, progress, keep).await?;
        }
        let made = spawn_blocking(move || {
            let temporary = TemporaryFile::beside(&local)?;
            Ok((temporary.file()?, temporary))
        });
        let (file, temporary) = joined(made.await).map_err(TransferError::local(&name))?;
        let fetched = self.read(path, located, file, &name, progress).await?;
        let persisted = spawn_blocking(move || temporary.persist(&node, preserve)).await;
        joined(persisted).map_err(TransferError::local(&name))?;
        Ok(fetched)
    }

    /// Reads a small block, and calls `keep` with its content where it may block. Errors of `keep` name `name`.
    async fn read_small<T: Send + 'static>(
        &self,
        path: &str,
        block: &BlockMessage,
        name: &Path,
        progress: Progress<'_>,
        keep: impl FnOnce(BlockData) -> io::Result<T> + Send + 'static,
    ) -> Result<T, TransferError> {
        let data = read_block(&self.data_servers, block, 0, self.options.pause).await;
        let data = data.map_err(|error| error.of_file(path))?;
        let kept = joined(spawn_blocking(move || keep(data)).await);
        progress(i64::try_from(block.size).unwrap_or(i64::MAX));
        kept.map_err(TransferError::local(name))
    }

    /// Writes the content of the file at `path` to `sink`, in order. Error messages call the sink `name`.
    ///
    /// # Errors
    /// Those of [`Self::get`]. `sink` may have received a part of the content, or all of it in the case of
    /// [`TransferError::Damaged`].
    pub async fn read_to(
        &self,
        path: &str,
        sink: impl Write + Send + 'static,
        name: &Path,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        let located = self.locate_first(path).await?;
        let fetched = self.read(path, &located, sink, name, progress).await;
        match fetched {
            Err(TransferError::DataServers(_) | TransferError::Damaged(_))
                if self.locate_first(path).await?.node != located.node =>
            {
                Err(changed(path))
            }
            fetched => fetched,
        }
    }

    /// The attributes of a file.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (`path` is a directory).
    pub async fn stat_file(&self, path: &str) -> Result<Node, Error> {
        let node = self.client.stat(path).await?;
        match node.kind() {
            Kind::File | Kind::Symlink => Ok(node),
            Kind::Directory => Err(refusals::is_a_directory(path).into()),
        }
    }

    pub(super) async fn read(
        &self,
        path: &str,
        located: &Located,
        sink: impl Write + Send + 'static,
        name: &Path,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        let node = &located.node;
        let hash = hash_for(node);
        let (length, hash) = match located.only_block() {
            Some(block) => {
                let keep = |data| write_small(sink, hash, &data);
                self.read_small(path, block, name, progress, keep).await?
            }
            None => {
                let (blocks, to) = (located.blocks_in(path, 0, u64::MAX), (sink, hash));
                self.read_in_order(path, blocks, to, name, progress).await?
            }
        };
        verified(path, node, length, hash)
    }

    /// Reads blocks and writes them to `sink` in order. Returns their total length, and their checksums.
    pub(super) async fn read_in_order(
        &self,
        path: &str,
        blocks: Blocks,
        (sink, hash): (impl Write + Send + 'static, ContentHash),
        name: &Path,
        progress: Progress<'_>,
    ) -> Result<(u64, ContentHash), TransferError> {
        let (sender, receiver) = mpsc::channel(1);
        let writing = spawn_blocking(move || write_all(sink, hash, receiver));
        let sent = self.send_blocks(path, blocks, sender, progress).await;
        // Report an error of the sink first: it is the reason why no more blocks could be sent.
        let written = joined(writing.await).map_err(TransferError::local(name))?;
        sent?;
        Ok(written)
    }

    async fn send_blocks(
        &self,
        path: &str,
        blocks: Blocks,
        sender: mpsc::Sender<Block>,
        progress: Progress<'_>,
    ) -> Result<(), TransferError> {
        // Each block has its own task, so that reading continues while the sink is slow: DataServers close
        // the connection to a reader that stops reading.
        let mut delivered = 0;
        let blocks = blocks.map(move |placed| {
            let placed: Placed = placed?;
            let known = std::mem::replace(&mut delivered, placed.end()).saturating_sub(placed.offset);
            Ok((placed, known))
        });
        let reads = blocks.then(async |next: Result<(Placed, u64), TransferError>| {
            let (Placed { block, index, .. }, known) = next?;
            let permit = self.permit(block.size).await?;
            let (servers, pause) = (self.data_servers.clone(), self.options.pause);
            Ok(AbortOnDrop(tokio::spawn(async move {
                let data = read_block(&servers, &block, index, pause).await?.skip(known);
                Ok(Block { data, permit })
            })))
        });
        let blocks = reads
            .map(async |task: Result<AbortOnDrop<_>, TransferError>| task?.await)
            .buffered(self.options.jobs);
        let mut blocks = std::pin::pin!(blocks);
        while let Some(block) = blocks.next().await {
            let block = block.map_err(|error| error.of_file(path))?;
            let length = block.data.length;
            if sender.send(block).await.is_err() {
                break;
            }
            progress(i64::try_from(length).unwrap_or(i64::MAX));
        }
        Ok(())
    }
}

/// What to compute of a file's content: the MD5 only if the cluster has no CRC-32C to compare, or no MD5 to return.
pub(super) fn hash_for(node: &Node) -> ContentHash {
    match node.crc32c.is_some() && !node.md5.is_empty() {
        true => ContentHash::crc32c_only(),
        false => ContentHash::with_md5(),
    }
}

/// Compares the length and the checksums of the content that was read with those of the file.
pub(super) fn verified(
    path: &str,
    node: &Node,
    length: u64,
    hash: ContentHash,
) -> Result<Fetched, TransferError> {
    let (size, expected) = (node.size, Some(&node.md5).filter(|md5| !md5.is_empty()));
    if length != size {
        return Err(TransferError::Damaged(format!(
            "{path}: damaged: {length} bytes instead of {size}"
        )));
    }
    let crc32c = hash.crc32c();
    if let Some(expected) = node.crc32c.filter(|expected| *expected != crc32c) {
        return Err(TransferError::Damaged(format!(
            "{path}: damaged: CRC-32C {crc32c:08x} instead of {expected:08x}"
        )));
    }
    let md5 = hash.md5().unwrap_or_else(|| node.md5.clone());
    if let Some(expected) = expected.filter(|expected| !expected.eq_ignore_ascii_case(&md5)) {
        return Err(TransferError::Damaged(format!(
            "{path}: damaged: MD5 {md5} instead of {expected}"
        )));
    }
    Ok(Fetched {
        size,
        md5,
        verified: expected.is_some() || node.crc32c.is_some() || size == 0,
    })
}

/// Writes the only block of a file. Returns its length and its checksums.
fn write_small(
    mut sink: impl Write,
    mut hash: ContentHash,
    data: &BlockData,
) -> io::Result<(u64, ContentHash)> {
    write_block(&mut sink, &mut hash, data)?;
    sink.flush()?;
    Ok((data.length, hash))
}

fn write_block(sink: &mut impl Write, hash: &mut ContentHash, data: &BlockData) -> io::Result<()> {
    hash.add_block(data);
    data.chunks.iter().try_for_each(|chunk| sink.write_all(chunk))
}

/// Writes blocks until there are no more. Returns their total length and their checksums.
fn write_all(
    mut sink: impl Write,
    mut hash: ContentHash,
    mut blocks: mpsc::Receiver<Block>,
) -> io::Result<(u64, ContentHash)> {
    let mut length = 0;
    while let Some(Block { data, permit }) = blocks.blocking_recv() {
        write_block(&mut sink, &mut hash, &data)?;
        length += data.length;
        drop((data, permit));
    }
    sink.flush()?;
    Ok((length, hash))
}

/// Reads block `index` of a file: a MetaServer has sent it already, or any replica has it.
pub(super) async fn read_block(
    servers: &DataServers,
    block: &BlockMessage,
    index: u64,
    pause: Duration,
) -> Result<BlockData, TransferError> {
    if !block.content.is_empty() {
        let mut data = BlockData::default();
        data.push(block.content.clone());
        return Ok(data);
    }

    let mut errors = Vec::new();
    for round in 0..ROUNDS {
        if round > 0 {
            tokio::time::sleep(pause * round).await;
        }

        errors.clear();
        let mut retry = false;
        for addr in &servers.replicas_to_read(block, index) {
            let error = match servers.read(addr, block).await {
                Ok(data) => return Ok(data),
                Err(ReadFailure::NotFound) => "the DataServer does not have it".to_string(),
                Err(ReadFailure::Corrupt(message) | ReadFailure::Expired(message)) => message,
                Err(ReadFailure::Unavailable(message)) => {
                    servers.mark_failed(addr);
                    retry = true;
                    message
                }
            };
            log::debug!("block {} from {addr}: {error}", block.id);
            errors.push(format!("{addr}: {error}"));
        }
        if !retry {
            break;
        }
    }
    let errors = match errors.is_empty() {
        true => "no DataServer has it".to_string(),
        false => errors.join("; "),
    };
    let id = block.id;
    Err(TransferError::DataServers(format!(
        "block {id} cannot be read: {errors}"
    )))
}

/// A task that is aborted when its handle is dropped.
pub(super) struct AbortOnDrop<T>(JoinHandle<Result<T, TransferError>>);

impl<T> AbortOnDrop<T> {
    pub(super) fn new(task: JoinHandle<Result<T, TransferError>>) -> Self {
        Self(task)
    }
}

impl<T> Future for AbortOnDrop<T> {
    type Output = Result<T, TransferError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let done = std::task::ready!(Pin::new(&mut self.0).poll(context));
        Poll::Ready(done.unwrap_or_else(|died| Err(TransferError::DataServers(died.to_string()))))
    }
}

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
