//! Downloads a whole file to a local file or to any other sink.
//!
//! The content is verified against the file's CRC-32C, or against its MD5 if the cluster stores no CRC-32C.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};

use futures::TryStreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::errors::refusals;
use minfs_proto::v1::{Kind, Node};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::Opened;
use super::located::{Located, changed};
use super::pieces::{ReadAhead, pieces};
use crate::Error;
use crate::client::missing_content;
use crate::files::blocks::Piece;
use crate::files::hash::{ContentHash, is_hole};
use crate::files::temporary::TemporaryFile;
use crate::files::{Files, LocalPath, Preserve, Progress, TransferError, joined};
use crate::namespace::{FileToLocate, by_name};

/// How many times a download restarts because the file has changed. A file that a mount is writing changes about once a
/// second.
const RESTARTS: u32 = 3;

type Fetching<'f> = BoxFuture<'f, Result<Fetched, TransferError>>;

/// The result of a successful download.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// The size in bytes.
    pub size: u64,
    /// The MD5 digest of the content, in hex. With [`Files::without_digests`], it is empty if the cluster stores no MD5
    /// for the file.
    pub md5: String,
    /// Whether the content was compared with a checksum. False when the cluster has none for the file.
    pub verified: bool,
}

impl Files {
    /// Downloads the file at `path` to the local file `local`. A client from [`Client::at`](crate::Client::at)
    /// downloads the version of that moment.
    ///
    /// `local` is created or replaced only when the download is complete. The modification time and holes are
    /// preserved, and a newly created file also gets the remote file's permissions. If the download fails because
    /// another client has changed the file, it restarts, up to three times.
    ///
    /// # Errors
    /// On any error, `local` is left unchanged.
    ///
    /// - [`TransferError::Meta`] if the file is missing ([`Error::NotFound`]) or is a directory
    ///   ([`Error::FailedPrecondition`]).
    /// - [`TransferError::Local`] if the local file cannot be written.
    /// - [`TransferError::DataServers`] if no replica of a block can be read.
    /// - [`TransferError::Changed`] if the file keeps changing during the download.
    /// - [`TransferError::Damaged`] if the content does not match its checksum.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(files: minfs_client::files::Files) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::path::Path;
    ///
    /// let progress = |bytes: i64| println!("{bytes} more bytes");
    /// let fetched = files.get("/reports/june.csv", Path::new("june.csv"), &progress).await?;
    /// println!("downloaded {} bytes with the MD5 {}", fetched.size, fetched.md5);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get(
        &self,
        path: &str,
        local: &Path,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        self.get_to(path, &LocalPath::new(local), Preserve::Time, progress)
            .await
    }

    /// Downloads the file at `path` into a local directory tree, keeping the attributes that `preserve` selects. A
    /// symbolic link below the root of `local` is never followed; a link at the destination is replaced.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or damaged, if it keeps changing, or if the local file cannot be
    /// written. [`Self::get`] lists the variants. If the only failure is that the owner cannot be set, the downloaded
    /// file is kept.
    pub async fn get_to(
        &self,
        path: &str,
        local: &LocalPath,
        preserve: Preserve,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        self.download(path, local, preserve, progress).await
    }

    fn download<'f>(
        &'f self,
        path: &'f str,
        local: &'f LocalPath,
        preserve: Preserve,
        progress: Progress<'f>,
    ) -> Fetching<'f> {
        Box::pin(async move {
            let mut opened = self.open_paged(path).await?;
            let mut restarts = 0;
            loop {
                let moved = AtomicI64::new(0);
                let counted = |bytes| {
                    moved.fetch_add(bytes, Ordering::Relaxed);
                    progress(bytes);
                };
                let error = match opened.save(local, preserve, &counted).await {
                    Ok(fetched) => return Ok(fetched),
                    Err(error @ (TransferError::Local { .. } | TransferError::Meta(_))) => return Err(error),
                    Err(error) => error,
                };
                let now = self.open_paged(path).await?;
                if now.node() == opened.node() {
                    return Err(error);
                }
                if restarts == RESTARTS {
                    return Err(changed(path));
                }
                progress(-moved.into_inner());
                (opened, restarts) = (now, restarts + 1);
            }
        })
    }

    /// Writes the content of the file at `path` to `sink`, in order. Error messages call the sink `name`.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable, damaged or changed during the read, or if writing to `sink` fails.
    /// `sink` may already have received part of the content, or all of it in the case of [`TransferError::Damaged`].
    pub async fn read_to(
        &self,
        path: &str,
        sink: impl Write + Send + 'static,
        name: &Path,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        let opened = self.open_paged(path).await?;
        match opened.write_to(Box::new(sink), name, progress).await {
            Err(TransferError::DataServers(_) | TransferError::Damaged(_))
                if self.open_paged(path).await?.node() != opened.node() =>
            {
                Err(changed(path))
            }
            fetched => fetched,
        }
    }

    /// Returns the attributes of a file like [`Self::stat_file`], in a request that concurrent callers share. It does not
    /// set [`Node::is_being_written`].
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `path` does not exist, and [`Error::FailedPrecondition`] if it is a directory.
    #[doc(hidden)]
    pub async fn stat_file_in_batch(&self, path: &str) -> Result<Node, Error> {
        let no_blocks = FileToLocate::to_read(by_name(path), Some((0..0).into()));
        let located = self.requests.locate(&self.client, no_blocks).await?;
        located.node.ok_or_else(|| missing_content("Locate"))
    }

    /// The attributes of a file.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `path` does not exist, and [`Error::FailedPrecondition`] if it is a directory.
    pub async fn stat_file(&self, path: &str) -> Result<Node, Error> {
        let node = self.client.stat(path).await?;
        match node.kind() {
            Kind::File | Kind::Symlink => Ok(node),
            Kind::Directory => Err(refusals::is_a_directory(path).into()),
        }
    }
}

impl Opened {
    pub(super) fn whole(&self) -> BoxStream<'static, Result<Piece, TransferError>> {
        pieces(
            self.files.clone(),
            self.file.clone(),
            0..u64::MAX,
            ReadAhead::Blocks,
        )
    }

    fn hash(&self) -> ContentHash {
        hash_for(self.node(), self.files.returns_digests)
    }

    /// Returns whether the file consists of one small block. Such a file is saved in a single blocking task, because
    /// switching threads would take longer than the I/O itself.
    fn is_small(&self) -> bool {
        matches!(self.blocks(), [block] if block.size == self.node().size && block.size <= MAX_BLOCK_BYTES as u64)
    }

    /// Downloads the content to a temporary file, and moves that file to `local`. The future owns the temporary file,
    /// so cancelling the download removes it.
    async fn save(
        &self,
        local: &LocalPath,
        preserve: Preserve,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        let name = local.path();
        let local = local.clone();
        let file = self.file.clone();
        if self.is_small() {
            let pieces = self.whole().try_collect::<Vec<_>>().await?;
            let hash = self.hash();
            let saved = spawn_blocking(move || {
                let temporary = TemporaryFile::beside(&local)?;
                let hash = write_all(&mut temporary.file()?, hash, &mut pieces.into_iter())?;
                let fetched = verified(&file, hash);
                if fetched.is_ok() {
                    temporary.persist(&file.node, preserve)?;
                }
                Ok(fetched)
            });
            let saved = joined(saved.await);
            progress(self.node().size.cast_signed());
            return saved.map_err(TransferError::local(&name))?;
        }
        let made = spawn_blocking(move || {
            let temporary = TemporaryFile::beside(&local)?;
            Ok((temporary.file()?, temporary))
        });
        let (sink, temporary) = joined(made.await).map_err(TransferError::local(&name))?;
        let fetched = self
            .write_to(Box::new(Sparse::new(sink)), &name, progress)
            .await?;
        let persisted = spawn_blocking(move || temporary.persist(&file.node, preserve)).await;
        joined(persisted).map_err(TransferError::local(&name))?;
        Ok(fetched)
    }

    /// Writes the content to `sink`, on another thread. Error messages call the sink `name`.
    pub(in crate::files) fn write_to<'f>(
        &'f self,
        mut sink: Box<dyn Write + Send>,
        name: &'f Path,
        progress: Progress<'f>,
    ) -> Fetching<'f> {
        Box::pin(async move {
            let mut blocks = self.whole();
            let hash = self.hash();
            // Wait for the first block before starting the blocking task, so that many small downloads do not occupy
            // many threads.
            let first = blocks.try_next().await?;
            let mut length = first.as_ref().map_or(0, |first| first.data.length);
            let (sender, mut receiver) = mpsc::channel(1);
            let writing = spawn_blocking(move || {
                let rest = std::iter::from_fn(|| receiver.blocking_recv());
                write_all(&mut sink, hash, &mut first.into_iter().chain(rest))
            });
            let sending = async move {
                loop {
                    progress(length.cast_signed());
                    let Some(block) = blocks.try_next().await? else {
                        break;
                    };
                    length = block.data.length;
                    if sender.send(block).await.is_err() {
                        break;
                    }
                }
                Ok(())
            };
            let sent: Result<(), TransferError> = sending.await;
            // Report an error of the sink first: it is the reason why no more blocks could be sent.
            let hash = joined(writing.await).map_err(TransferError::local(name))?;
            sent.and_then(|()| verified(&self.file, hash))
        })
    }
}

/// A writer for a new local file that seeks over holes, so that they take no disk space.
struct Sparse {
    file: File,
    ends_with_hole: bool,
}

impl Sparse {
    fn new(file: File) -> Self {
        Self {
            file,
            ends_with_hole: false,
        }
    }
}

impl Write for Sparse {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.ends_with_hole = is_hole(bytes);
        if self.ends_with_hole {
            self.file.seek_relative(bytes.len() as i64).map(|()| bytes.len())
        } else {
            self.file.write(bytes)
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.ends_with_hole {
            let size = self.file.stream_position()?;
            self.file.set_len(size)?;
        }
        self.file.flush()
    }
}

/// Chooses the checksums that a read computes. The MD5 is slow, so it is computed in two cases only: the file has no other checksum
/// to compare, or the caller `wants_md5` and the cluster has not stored one.
pub(super) fn hash_for(node: &Node, wants_md5: bool) -> ContentHash {
    let needs_md5 = if node.md5.is_empty() {
        wants_md5
    } else {
        node.crc32c.is_none()
    };
    if needs_md5 {
        ContentHash::with_md5()
    } else {
        ContentHash::crc32c_only()
    }
}

/// Compares the checksums of the content that was read with those of the file.
pub(super) fn verified(file: &Located, hash: ContentHash) -> Result<Fetched, TransferError> {
    let Node {
        size,
        md5: expected,
        crc32c,
        ..
    } = &file.node;
    file.check(hash.crc32c())?;
    let md5 = hash.md5().unwrap_or_else(|| expected.clone());
    if !expected.is_empty() && !expected.eq_ignore_ascii_case(&md5) {
        return Err(file.damaged(&format!("MD5 {md5} instead of {expected}")));
    }
    Ok(Fetched {
        size: *size,
        md5,
        verified: !expected.is_empty() || crc32c.is_some() || *size == 0,
    })
}

/// Writes `pieces`, which are consecutive parts of a file's content, to `sink`. Returns `hash` with the written bytes
/// added.
fn write_all(
    sink: &mut dyn Write,
    mut hash: ContentHash,
    pieces: &mut dyn Iterator<Item = Piece>,
) -> io::Result<ContentHash> {
    for piece in pieces {
        hash.add_block(&piece.data);
        piece
            .data
            .chunks
            .iter()
            .try_for_each(|chunk| sink.write_all(chunk))?;
    }
    sink.flush()?;
    Ok(hash)
}
