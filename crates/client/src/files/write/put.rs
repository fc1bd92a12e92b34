//! Writes a whole file from a [`Content`].

use std::io::{self, Read};

use futures::FutureExt;

use tokio::task::spawn_blocking;

use super::Work;
use super::commit::{Commit, Committed};
use super::destination::Destination;
use super::draft::Draft;
use super::upload::SMALL;
use crate::files::open_writes::settled;
use crate::files::{Content, Files, Progress, Source, TransferError, joined};

/// The result of a successful upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The size in bytes.
    pub size: u64,
    /// The MD5 digest of the content, in hex.
    pub md5: String,
    /// The number of blocks with fewer replicas than wanted. The servers create the missing ones.
    pub under_replicated_blocks: u64,
}

impl From<Committed> for Stored {
    fn from(committed: Committed) -> Self {
        Self {
            size: committed.size,
            md5: committed.md5.unwrap_or_default(),
            under_replicated_blocks: committed.under_replicated_blocks,
        }
    }
}

impl Files {
    /// Writes `content` to the file at `path`. Creates the file, or replaces it in one step.
    ///
    /// # Errors
    /// On an error the file is unchanged, unless the error is [`Error::OutcomeUnknown`](crate::Error::OutcomeUnknown).
    ///
    /// - [`TransferError::Local`] if the content cannot be read, does not have the announced size, or changes while it
    ///   is read.
    /// - [`TransferError::DataServers`] if too few DataServers stored a block.
    /// - [`TransferError::Damaged`] if the content does not have the expected digest.
    /// - [`TransferError::Meta`] if the parent directory is missing, `path` is a directory, a quota would be exceeded,
    ///   too few DataServers are healthy, or [`Content::condition`] is not met.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(files: minfs_client::files::Files) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::path::Path;
    ///
    /// use minfs_client::files::Content;
    /// use minfs_client::proto::v1::Condition;
    ///
    /// // Upload a local file.
    /// let content = Content::open(Path::new("june.csv")).await?;
    /// files.put(content, "/reports/june.csv", &|_| ()).await?;
    ///
    /// // Upload bytes from memory, and fail if the file already exists.
    /// let mut content = Content::new(Box::new("hello".as_bytes()), Some(5), "greeting");
    /// content.condition = Some(Condition::MISSING);
    /// files.put(content, "/hello.txt", &|_| ()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put(
        &self,
        content: Content,
        path: &str,
        progress: Progress<'_>,
    ) -> Result<Stored, TransferError> {
        self.put_to(content, &Destination::path(path), progress).await
    }

    /// Uploads `content` like [`Self::put`], but to a [`Destination`], which controls whether a symbolic link there is
    /// followed.
    ///
    /// # Errors
    /// Fails if the content cannot be read or has the wrong digest, if too few DataServers store it, or if the
    /// MetaServers refuse the file. [`Self::put`] lists the variants.
    pub fn put_to<'a>(
        &'a self,
        content: Content,
        to: &'a Destination,
        progress: Progress<'a>,
    ) -> Work<'a, Stored> {
        Box::pin(async move {
            self.clear(to, content.condition).await?;
            let draft = Draft::create(self, Commit::of(to.clone(), &content), progress);
            Ok(draft.commit_with(0, content).await?.into())
        })
    }
}

impl<'p> Draft<'p> {
    /// Writes the bytes of `content` from `offset` on, and commits.
    pub(super) fn commit_with(mut self, offset: u64, content: Content) -> Work<'p, Committed> {
        let write = async move {
            let mut source = content.source;
            let mut done = 0;
            loop {
                let room = self.reserve(offset + done).await? as u64;
                let left = content.size.map(|size| size - done);
                // Try to read one extra byte, to detect a source that has grown.
                let wanted = left.map_or(room, |left| room.min(left.saturating_add(1)));
                let piece = if content.is_in_memory && wanted <= SMALL + 1 {
                    read(source, wanted, left)
                } else {
                    joined(spawn_blocking(move || read(source, wanted, left)).await)
                };
                let data;
                (source, data) = piece.map_err(TransferError::local(&content.name))?;
                let length = data.len() as u64;
                self.log.files.wait_for_rate(length).await;
                self.write(offset + done, data.into()).await?;
                if length < wanted {
                    return self.commit().await;
                }
                done += length;
            }
        };
        write.then(settled).boxed()
    }
}

/// Reads `wanted` bytes, or fewer if the source ends. `left` is the number of bytes that should remain in the source,
/// if known; a mismatch is an error.
fn read(mut source: Source, wanted: u64, left: Option<u64>) -> io::Result<(Source, Vec<u8>)> {
    let mut data = Vec::with_capacity(usize::try_from(wanted).map_err(io::Error::other)?);
    let length = source.by_ref().take(wanted).read_to_end(&mut data)? as u64;
    match left {
        Some(left) if length > left => Err(io::Error::other("the file became longer while it was read")),
        Some(left) if length < left.min(wanted) => Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the file became shorter while it was read",
        )),
        _ => Ok((source, data)),
    }
}
