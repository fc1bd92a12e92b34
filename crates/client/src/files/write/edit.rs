//! Changes a part of a file in one call.

use futures::FutureExt;
use minfs_proto::v1::Condition;

use super::commit::Commit;
use super::draft::Draft;
use super::writer::possible;
use crate::Error;
use crate::files::open_writes::settled;
use crate::files::{Content, Destination, Files, Progress, TransferError, WriteOptions};

impl Files {
    /// Appends `content` to the file at `path`, and returns the file's new size. Creates the file if it is missing.
    ///
    /// # Errors
    /// Returns [`TransferError::Changed`] if another client changes the file in the meantime. Also fails if the content
    /// cannot be read or stored (see [`Self::put`]). The file is then unchanged, unless the error is
    /// [`Error::OutcomeUnknown`].
    pub async fn append(
        &self,
        content: Content,
        path: &str,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        match Draft::edit(self, Commit::of(Destination::path(path), &content), progress).await {
            Ok(draft) => {
                let end = draft.extents.len();
                Ok(draft.commit_with(end, content).await?.size)
            }
            Err(TransferError::Meta(Error::NotFound(_))) => {
                let condition = content.condition.or(Some(Condition::MISSING));
                let content = Content { condition, ..content };
                Ok(self.put(content, path, progress).await?.size)
            }
            Err(error) => Err(error),
        }
    }

    /// Overwrites the file at `path` with `content`, starting at the byte `offset`. The file grows if the content
    /// extends past its end. Returns the file's new size.
    ///
    /// # Errors
    /// Fails with [`Error::InvalidArgument`] if `offset` is past the end of the file or the content's size is unknown,
    /// and with [`TransferError::Changed`] if another client changes the file in the meantime. Also fails if the file
    /// is missing, or the content cannot be read or stored.
    pub async fn write_at(
        &self,
        content: Content,
        path: &str,
        offset: u64,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        let draft = Draft::edit(self, Commit::of(Destination::path(path), &content), progress).await?;
        let why = match draft.extents.len() {
            size if offset > size => format!("the file has {size} bytes, and the content begins at {offset}"),
            _ if content.size.is_none() => "the size of the content must be known".to_owned(),
            _ => return Ok(draft.commit_with(offset, content).await?.size),
        };
        Err(Error::InvalidArgument(format!("{why}: {path}")).into())
    }

    /// Shortens the file at `path` to `size` bytes.
    ///
    /// # Errors
    /// Fails with [`Error::InvalidArgument`] if the file is shorter than `size`, and with [`TransferError::Changed`] if
    /// another client changes it in the meantime. Also fails if the file is missing, or its last block cannot be
    /// rewritten.
    pub async fn truncate(&self, path: &str, size: u64) -> Result<(), TransferError> {
        let cut = |has| {
            if size <= has {
                Ok(size)
            } else {
                Err(
                    Error::InvalidArgument(format!("the file has {has} bytes, not {size} or more: {path}"))
                        .into(),
                )
            }
        };
        self.set_len(path, cut, &|_| ()).await.map(drop)
    }

    /// Resizes the file at `path`, and returns the new size, which `new_size` computes from the current size. The file
    /// is truncated or extended with zeros. These zeros take up space like any other data.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if the file is missing, and with [`TransferError::Changed`] if another client
    /// changes it in the meantime. Also fails if the new blocks cannot be stored.
    pub async fn resize(
        &self,
        path: &str,
        new_size: impl FnOnce(u64) -> u64,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        self.set_len(path, |has| possible(new_size(has)), progress).await
    }

    async fn set_len(
        &self,
        path: &str,
        new_size: impl FnOnce(u64) -> Result<u64, TransferError>,
        progress: Progress<'_>,
    ) -> Result<u64, TransferError> {
        let commit = Commit::new(Destination::path(path), WriteOptions::default());
        let mut draft = Draft::edit(self, commit, progress).await?;
        draft.extents.set_len(new_size(draft.extents.len())?);
        Ok(draft.commit().then(settled).await?.size)
    }
}
