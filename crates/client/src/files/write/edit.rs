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
    /// Adds `content` to the end of the file at `path`. Creates the file if it is missing.
    ///
    /// # Errors
    /// Those of [`Self::put`], and [`TransferError::Changed`] if somebody else changed the file meanwhile. Nothing has
    /// changed then, except when the outcome is unknown.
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

    /// Overwrites a part of the file at `path`, from the byte `offset` on. The file grows if the content reaches beyond its
    /// end.
    ///
    /// # Errors
    /// Those of [`Self::append`], and [`Error::InvalidArgument`] if `offset` is beyond the end of the file, or the size of
    /// the content is not known.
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

    /// Cuts the file at `path` after `size` bytes.
    ///
    /// # Errors
    /// Those of [`Self::append`], and [`Error::InvalidArgument`] if the file is shorter.
    pub async fn truncate(&self, path: &str, size: u64) -> Result<(), TransferError> {
        let cut = |has| match size <= has {
            true => Ok(size),
            false => Err(Error::InvalidArgument(format!(
                "the file has {has} bytes, not {size} or more: {path}"
            ))
            .into()),
        };
        self.set_len(path, cut, &|_| ()).await.map(drop)
    }

    /// Gives the file at `path` the size that `new_size` computes from its present one, and returns it. The file is cut, or
    /// extended with zeros, which take space like other bytes.
    ///
    /// # Errors
    /// Those of [`Self::append`], and [`Error::NotFound`] if the file is missing.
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
