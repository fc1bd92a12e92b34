//! Copies a file inside a cluster or between two clusters. The bytes pass through this process.

use std::io;
use std::path::Path;

use futures::FutureExt;

use minfs_proto::v1::{AttributeChange, Condition};

use super::Work;
use super::commit::Commit;
use super::draft::Draft;
use crate::Error;
use crate::files::open_writes::settled;
use crate::files::{Destination, Files, Opened, Progress, Stored, TransferError};

impl Files {
    /// Copies the file at `from` in `source`, usually another cluster, to `to`, with its permissions and its
    /// modification time. Up to twice the usual number of blocks is in memory. Inside a cluster,
    /// [`Client::copy`](crate::Client::copy) copies without moving data.
    ///
    /// # Errors
    /// Fails if the source file cannot be read (see [`Self::read_to`]) or the copy cannot be written (see
    /// [`Self::put`]). The destination is then unchanged, unless the error is [`Error::OutcomeUnknown`].
    pub async fn copy(
        &self,
        source: &Files,
        from: &str,
        to: &str,
        progress: Progress<'_>,
    ) -> Result<Stored, TransferError> {
        self.copy_to(source, from, &Destination::path(to), progress).await
    }

    /// Copies the file `from` in `source` like [`Self::copy`], but to a [`Destination`], which controls whether a
    /// symbolic link there is followed.
    ///
    /// # Errors
    /// Fails if the source file cannot be read or the copy cannot be written. The destination file is then unchanged,
    /// unless the error is [`Error::OutcomeUnknown`].
    pub async fn copy_to(
        &self,
        source: &Files,
        from: &str,
        to: &Destination,
        progress: Progress<'_>,
    ) -> Result<Stored, TransferError> {
        let opened = source.open_to_copy(from).await?;
        self.copy_opened(from, &opened, to, None, progress).await
    }

    /// Defragments the file at `path` if the servers report that it needs a rewrite: writes it again into consecutive
    /// blocks of equal size. The content and attributes stay the same. Returns whether the file was rewritten.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, or if another client changes it in the meantime.
    pub async fn rewrite(&self, path: &str) -> Result<bool, TransferError> {
        let opened = self.open_to_copy(path).await?;
        if opened.needs_rewrite() {
            let version = opened.node().version;
            let to = Destination::path(path);
            let condition = Some(Condition { version });
            self.copy_opened(path, &opened, &to, condition, &|_| ()).await?;
        }
        Ok(opened.needs_rewrite())
    }

    /// Opens the source of a copy with its own memory budget. With a shared budget, the reads and the uploads that wait
    /// for them could deadlock.
    async fn open_to_copy(&self, path: &str) -> Result<Opened, TransferError> {
        self.with_own_permits().open_paged(path).await
    }

    fn copy_opened<'a>(
        &'a self,
        from: &str,
        opened: &Opened,
        to: &'a Destination,
        condition: Option<Condition>,
        progress: Progress<'a>,
    ) -> Work<'a, Stored> {
        let node = opened.node();
        let size = opened.node().size;
        let commit = Commit {
            to: to.clone(),
            size: Some(size),
            attributes: AttributeChange {
                mode: Some(minfs_proto::modes::plain_mode(node.mode, &node.extended)),
                mtime_ms: Some(node.mtime_ms),
                ..AttributeChange::default()
            },
            condition,
            md5: (!node.md5.is_empty()).then(|| (node.md5.clone(), from.into())),
            then: None,
        };
        let pieces = opened.stream_all();
        let copy = async move {
            self.clear(to, condition).await?;
            let mut draft = Draft::create(self, commit, progress);
            draft.write_stream(pieces, Some(size)).await?;
            Ok(draft.commit().await?.into())
        };
        copy.then(settled).boxed()
    }

    /// Whether the file at `path` has the same content as the file at `from` in `source`; `None` when `path`
    /// does not exist. Compares sizes, then MD5 digests. If a cluster has no MD5 for its file, the file is
    /// read.
    ///
    /// # Errors
    /// Fails if the source file is missing, if either path is a directory, or if a file without a stored MD5 cannot be
    /// read.
    pub async fn is_copy(
        &self,
        path: &str,
        source: &Files,
        from: &str,
        progress: Progress<'_>,
    ) -> Result<Option<bool>, TransferError> {
        let copy = match self.stat_file(path).await {
            Ok(copy) => copy,
            Err(Error::NotFound(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let original = source.stat_file(from).await?;
        if copy.size != original.size {
            return Ok(Some(false));
        }
        let same = copy.size == 0
            || self
                .digest(path, copy.md5, &|_| ())
                .await?
                .eq_ignore_ascii_case(&source.digest(from, original.md5, progress).await?);
        Ok(Some(same))
    }

    /// Returns the MD5 digest of the file at `path`. `known` is the digest that the cluster stores; if it is empty, the
    /// file is read to compute the digest.
    async fn digest(
        &self,
        path: &str,
        known: String,
        progress: Progress<'_>,
    ) -> Result<String, TransferError> {
        if !known.is_empty() {
            return Ok(known);
        }
        let read = self.read_to(path, io::sink(), Path::new(path), progress).await?;
        Ok(read.md5)
    }
}
