//! Writes whole files: first the blocks; then the file appears in one step.

use std::io;

use futures::future::join;
use md5::{Digest, Md5};
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::v1::{AttributeChange, Compose, Condition, Finalize, Put};
use tokio::task::spawn_blocking;

use super::content::Content;
use super::cutter::{ContentReader, Payload};
use super::destination::Destination;
use super::open_writes::settled;
use super::write::Written;
use super::{Files, Progress, TransferError, hex, joined};
use crate::changes::{checked, finalization, putting};
use crate::{Error, Operation, Reason};

/// Up to so many bytes, a file is small.
const SMALL: u64 = MAX_BLOCK_BYTES as u64;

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

impl Files {
    /// Writes `content` to the file at `path`. Creates the file, or replaces it in one step.
    ///
    /// # Errors
    /// Nothing has changed then, except with [`Error::OutcomeUnknown`].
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
    pub async fn put_to(
        &self,
        content: Content,
        to: &Destination,
        progress: Progress<'_>,
    ) -> Result<Stored, TransferError> {
        settled(self.write_and_publish(content, to, progress).await).await
    }

    async fn write_and_publish(
        &self,
        mut content: Content,
        to: &Destination,
        progress: Progress<'_>,
    ) -> Result<Stored, TransferError> {
        self.clear(to, content.condition).await?;
        let source = std::mem::replace(&mut content.source, Box::new(io::empty()));
        let (source, size) = self.measured(source, content.size, &content.name).await?;
        let Some(size @ ..=SMALL) = size.filter(|_| !self.options.read_back) else {
            let written = self
                .write_measured(&to.target, source, size, &content.name, progress)
                .await?;
            if self.options.read_back {
                self.read_back(&to.target.path, &written).await?;
            }
            return self.publish(content, to, written).await;
        };
        // It is read first: a slow source must not delay other files.
        let read = match content.is_in_memory {
            true => ContentReader::read_all(source, size),
            false => joined(spawn_blocking(move || ContentReader::read_all(source, size)).await),
        };
        let payload = read.map_err(TransferError::local(&content.name))?;
        let stored = self.put_small(content, to, payload).await?;
        progress(i64::try_from(size).unwrap_or(i64::MAX));
        Ok(stored)
    }

    /// The same for a small file that was read.
    async fn put_small(
        &self,
        content: Content,
        to: &Destination,
        Payload { data, crc32c }: Payload,
    ) -> Result<Stored, TransferError> {
        let (bytes, rounds) = (data.len(), &self.requests.rounds);
        let small = Written {
            inline: Some(data.clone()),
            size: bytes as u64,
            crc32c,
            ..Written::default()
        };
        let needs_block = !self.goes_inline(small.size);
        if !needs_block && !rounds.are_busy() {
            let md5 = hex(&Md5::digest(&data));
            return self.publish(content, to, Written { md5, ..small }).await;
        }
        let given_up = || Error::OutcomeUnknown("the request was given up".to_owned());
        let (files, to) = (self.clone(), to.clone());
        let put = async move {
            let (written, md5) = join(
                files.write_small(&to.target, &small),
                files.requests.rounds.md5(data),
            )
            .await;
            let md5 = md5.ok_or_else(given_up)?;
            files.publish(content, &to, Written { md5, ..written? }).await
        };
        rounds.run(bytes, needs_block, put).await.ok_or_else(given_up)?
    }

    /// Checks what was written for `content`, and gives it to the file.
    async fn publish(
        &self,
        content: Content,
        to: &Destination,
        written: Written,
    ) -> Result<Stored, TransferError> {
        let (size, md5) = (written.size, written.md5.clone());
        if let Some(expected) = content.md5
            && !expected.eq_ignore_ascii_case(&md5)
        {
            return Err(TransferError::Damaged(format!(
                "{}: damaged: MD5 {md5} instead of {expected}",
                content.name.display()
            )));
        }

        let (_, missing) = self
            .finish_any(to, &written, content.attributes, content.condition)
            .await?;
        Ok(Stored {
            size,
            md5,
            under_replicated_blocks: written.under_replicated_blocks + missing,
        })
    }

    /// The file at `path`, for which this content was written, gets it in one step. A missing file is created. Returns the
    /// new version.
    ///
    /// # Errors
    /// Nothing has changed then, except with [`Error::OutcomeUnknown`].
    /// [`Error::NotFound`] (the directory was deleted, or the servers have freed the blocks),
    /// [`Error::FailedPrecondition`] (a quota is exceeded, or the file has another version),
    /// [`Error::AlreadyExists`] (there must be no file),
    /// [`Error::Unavailable`] (also: too few DataServers stored the content of a small file).
    pub async fn finish(
        &self,
        path: &str,
        written: &Written,
        attributes: AttributeChange,
        condition: Option<Condition>,
    ) -> crate::Result<u64> {
        let to = Destination::path(path);
        let finished = self.finish_any(&to, written, attributes, condition).await;
        finished.map(|(version, _)| version).map_err(|error| match error {
            TransferError::Meta(error) => error,
            other => Error::Unavailable(other.to_string()),
        })
    }

    /// The same. Also returns the number of blocks that were written only now and have too few replicas.
    async fn finish_any(
        &self,
        to: &Destination,
        written: &Written,
        attributes: AttributeChange,
        condition: Option<Condition>,
    ) -> Result<(u64, u64), TransferError> {
        let Some(content) = &written.inline else {
            let version = self.finish_written(to, written, attributes, condition).await?;
            return Ok((version, 0));
        };
        let put = |condition| {
            let put = Put {
                content: content.clone(),
                md5: written.md5.clone(),
                crc32c: written.crc32c,
                attributes: Some(attributes.clone()),
                condition,
                ..Put::default()
            };
            putting(to.target.clone(), put)
        };
        match self.commit(to, condition, put).await {
            Err(error) if takes_no_content(&error) => (),
            put => return Ok((put?, 0)),
        }
        let written = self.write_small(&to.target, written).await?;
        let version = self.finish_written(to, &written, attributes, condition).await?;
        self.requests.contents_were_refused();
        Ok((version, written.under_replicated_blocks))
    }

    /// The file gets content that DataServers have.
    async fn finish_written(
        &self,
        to: &Destination,
        written: &Written,
        attributes: AttributeChange,
        condition: Option<Condition>,
    ) -> crate::Result<u64> {
        let write = |condition| {
            let (attributes, md5, crc32c) = (
                Some(attributes.clone()),
                written.md5.clone(),
                Some(written.crc32c),
            );
            if let [allocated] = &written.allocations[..] {
                let finalize = Finalize {
                    size: written.size,
                    md5,
                    crc32c,
                    attributes,
                    condition,
                    ..Finalize::default()
                };
                return finalization(to.target.clone(), allocated, finalize);
            }
            Ok(Operation::Compose(Compose {
                target: Some(checked(to.target.clone())?),
                parts: written.parts().collect(),
                md5,
                crc32c,
                attributes,
                condition,
            }))
        };
        self.commit(to, condition, write)
            .await
            .inspect(|_| written.keep())
    }

    /// Reads the written blocks back and compares them, before the file becomes visible.
    async fn read_back(&self, path: &str, written: &Written) -> Result<(), TransferError> {
        let blocks = written.blocks().cloned().collect();
        self.check_blocks(path, blocks, written.crc32c).await
    }
}

/// Whether the MetaServers refuse only to take the content themselves, so that DataServers may still take it.
fn takes_no_content(error: &Error) -> bool {
    // To a server of the release 0.2.0, `put` is an invalid argument. If the request is wrong, the other way says so, too.
    matches!(
        error.reason(),
        Some(Reason::InlineRefused | Reason::FormatNotRaised | Reason::InvalidArgument | Reason::Other)
    )
}
