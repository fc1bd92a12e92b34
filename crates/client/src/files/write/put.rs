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
use crate::files::{Content, Files, Progress, Source, TransferError, joined, pace};

/// A file that was written.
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
    /// Nothing has changed then, except with [`Error::OutcomeUnknown`](crate::Error::OutcomeUnknown).
    ///
    /// - [`TransferError::Local`]: the content cannot be read, its length is not the announced one, or its local file
    ///   changed while it was read.
    /// - [`TransferError::DataServers`]: too few DataServers stored a block.
    /// - [`TransferError::Damaged`]: the content does not have the expected digest.
    /// - [`TransferError::Meta`]: the parent directory does not exist, `path` is a directory, a quota is
    ///   exceeded, there are too few DataServers, or the condition of the content is not fulfilled.
    pub async fn put(
        &self,
        content: Content,
        path: &str,
        progress: Progress<'_>,
    ) -> Result<Stored, TransferError> {
        self.put_to(content, &Destination::path(path), progress).await
    }

    /// The same for any destination.
    ///
    /// # Errors
    /// Those of [`Self::put`].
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
            let (mut source, mut done) = (content.source, 0);
            loop {
                let room = self.reserve(offset + done).await? as u64;
                let left = content.size.map(|size| size - done);
                // One more byte shows that the source has grown.
                let wanted = left.map_or(room, |left| room.min(left.saturating_add(1)));
                let piece = match content.is_in_memory && wanted <= SMALL + 1 {
                    true => read(source, wanted, left),
                    false => joined(spawn_blocking(move || read(source, wanted, left)).await),
                };
                let data;
                (source, data) = piece.map_err(TransferError::local(&content.name))?;
                let length = data.len() as u64;
                pace::wait(self.log.files.pace.as_deref(), length).await;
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

/// Reads `wanted` bytes, or fewer if the source ends. `left`: how many it must have, if that is known.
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
