//! Changes of files and directories.
//!
//! Every change is an [`Operation`]. [`Client::change`] sends one, [`Client::change_each`] and
//! [`Client::change_all`] send many in one request. The other functions here build the usual operations.

use futures::future::BoxFuture;
use minfs_proto::path::CleanPath;
use minfs_proto::v1::{
    Allocate, Allocated, AttributeChange, ChangeRequest, ChangeResponse, Compose, Copy, Create,
    CreateSnapshot, Delete, DeleteForever, DeleteSnapshot, FilePart, Finalize, Kind,
    Operation as OperationMessage, OperationResult, Part, Put, Quota, Rename, Replace, Restore, Restored,
    SetAttributes, SetReplicas, SetRules, Target, part,
};

use super::client::{Client, missing_content};
use super::moment::Moment;
use super::rpc;
use super::{Error, Operation, Outcome, Result};

/// The most operations of one request.
pub const MAX_OPERATIONS: usize = minfs_proto::limits::MAX_OPERATIONS;

impl Client {
    /// Carries out one change.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::AlreadyExists`], [`Error::FailedPrecondition`] and
    /// [`Error::InvalidArgument`] say why the change was refused.
    pub async fn change(&self, operation: Operation) -> Result<Outcome> {
        let mut results = self.send(vec![operation], false).await?;
        results.pop().ok_or_else(|| missing_content("Change"))?
    }

    /// Carries out up to [`MAX_OPERATIONS`] changes in their order, each by itself. Returns the result of
    /// each.
    ///
    /// # Errors
    /// The request as a whole failed, see [the crate documentation](crate#errors).
    pub async fn change_each(&self, operations: Vec<Operation>) -> Result<Vec<Result<Outcome>>> {
        match self.send(operations.clone(), false).await {
            // The servers refuse the whole request if one operation is malformed. Then nothing has happened.
            Err(mistake) if mistake.is_user_mistake() => {
                let mut results = Vec::with_capacity(operations.len());
                if operations.len() == 1 {
                    return Ok(vec![Err(mistake)]);
                }
                for operation in operations {
                    results.push(match self.change(operation).await {
                        Err(error) if !error.is_user_mistake() => return Err(error),
                        result => result,
                    });
                }
                Ok(results)
            }
            results => results,
        }
    }

    /// Carries out up to [`MAX_OPERATIONS`] changes in one moment, or none of them.
    ///
    /// # Errors
    /// Those of [`Self::change`]: the first refusal. Nothing has changed then.
    pub async fn change_all(&self, operations: Vec<Operation>) -> Result<Vec<Outcome>> {
        self.send(operations, true).await?.into_iter().collect()
    }

    /// Sends a request. Returns the result of each operation.
    pub(super) fn send(
        &self,
        operations: Vec<Operation>,
        atomic: bool,
    ) -> BoxFuture<'_, Result<Vec<Result<Outcome>>>> {
        Box::pin(async move {
            let count = operations.len();
            if count == 0 {
                return Ok(Vec::new());
            }
            let operations = operations.into_iter().map(|operation| OperationMessage {
                operation: Some(operation),
            });
            let request = ChangeRequest {
                operations: operations.collect(),
                atomic,
            };
            let ChangeResponse { results } = rpc::change(self, request).await?;
            if results.len() != count {
                return Err(missing_content("Change"));
            }
            Ok(results.into_iter().map(result_of).collect())
        })
    }

    /// Creates an empty file or a directory. The parent directory must exist.
    ///
    /// # Errors
    /// [`Error::NotFound`] (no parent), [`Error::AlreadyExists`], [`Error::FailedPrecondition`] (the parent
    /// is a file, or a quota is exceeded).
    pub async fn create(&self, target: impl Into<Target>, kind: impl Into<Kind>) -> Result<()> {
        let create = Create {
            target: Some(checked(target)?),
            kind: kind.into().into(),
            ..Create::default()
        };
        self.change(Operation::Create(create)).await.map(drop)
    }

    /// Creates a symbolic link to the path `to`, which need not exist. A relative path begins at the directory
    /// of the link.
    ///
    /// # Errors
    /// Those of [`Self::create`].
    pub async fn create_link(&self, target: impl Into<Target>, to: &str) -> Result<()> {
        let create = Create {
            target: Some(checked(target)?),
            kind: Kind::Symlink.into(),
            link_to: to.to_owned(),
            attributes: None,
        };
        self.change(Operation::Create(create)).await.map(drop)
    }

    /// Creates the directory `path` and its missing parents. Returns the directories that it created, parents
    /// first. An existing directory is not an error.
    ///
    /// # Errors
    /// [`Error::AlreadyExists`] when `path` exists and is not a directory, and the errors of
    /// [`Self::create`].
    pub async fn create_with_parents(&self, path: &str) -> Result<Vec<String>> {
        let clean = CleanPath::parse(path).map_err(|invalid| Error::InvalidArgument(invalid.to_string()))?;
        if self.is_directory(clean.as_str()).await? {
            return Ok(Vec::new());
        }
        let ends = clean.as_str().match_indices('/').skip(1).map(|(end, _)| end);
        let ends = ends.chain((!clean.is_root()).then(|| clean.as_str().len()));
        let paths: Vec<&str> = ends.map(|end| &clean.as_str()[..end]).collect();
        let create = |path: &&str| {
            Operation::Create(Create {
                target: Some((*path).into()),
                kind: Kind::Directory.into(),
                ..Create::default()
            })
        };
        let mut created = Vec::new();
        for chunk in paths.chunks(MAX_OPERATIONS) {
            let results = self.change_each(chunk.iter().map(create).collect()).await?;
            for (path, result) in chunk.iter().zip(results) {
                match result {
                    Ok(_) => created.push((*path).to_owned()),
                    Err(Error::AlreadyExists(_)) if *path != clean.as_str() => (),
                    Err(taken @ Error::AlreadyExists(_)) => match self.is_directory(path).await? {
                        true => (),
                        false => return Err(taken),
                    },
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(created)
    }

    async fn is_directory(&self, path: &str) -> Result<bool> {
        match self.at(Moment::PRESENT).stat(path).await {
            Ok(node) => Ok(node.kind() == Kind::Directory),
            Err(Error::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes a file, a link or an empty directory. With `recursive` it deletes a directory and everything
    /// below it. The past keeps all of it for a time, see [`Self::restore`].
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (the directory is not empty),
    /// [`Error::InvalidArgument`] (the root).
    pub async fn delete(&self, target: impl Into<Target>, recursive: bool) -> Result<()> {
        let target = Some(checked(target)?);
        let delete = Delete { target, recursive };
        self.change(Operation::Delete(delete)).await.map(drop)
    }

    /// Gives a file or directory another name or directory, in one step.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::AlreadyExists`] (with [`Replace::No`]), [`Error::FailedPrecondition`]
    /// (what is at `to` cannot be replaced, or a quota is exceeded), [`Error::InvalidArgument`] (a directory
    /// into itself).
    pub async fn rename(
        &self,
        from: impl Into<Target>,
        to: impl Into<Target>,
        replace: Replace,
    ) -> Result<()> {
        let rename = Rename {
            from: Some(checked(from)?),
            to: Some(checked(to)?),
            replace: replace.into(),
        };
        self.change(Operation::Rename(rename)).await.map(drop)
    }

    /// Changes permissions, owner, times or extended attributes. What a link points to is changed, not the
    /// link.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidArgument`].
    pub async fn set_attributes(&self, target: impl Into<Target>, attributes: AttributeChange) -> Result<()> {
        let set = SetAttributes {
            target: Some(checked(target)?),
            attributes: Some(attributes),
        };
        self.change(Operation::SetAttributes(set)).await.map(drop)
    }

    /// Limits what may be below a directory.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (not a directory).
    pub async fn set_quota(&self, target: impl Into<Target>, quota: Quota) -> Result<()> {
        let set = SetRules {
            target: Some(checked(target)?),
            quota: Some(quota),
            keeps_versions: None,
        };
        self.change(Operation::SetRules(set)).await.map(drop)
    }

    /// Changes how many replicas the blocks of a file have. The servers make or delete them in the background.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidArgument`] (not 1 to 32), [`Error::FailedPrecondition`] (a directory).
    pub async fn set_replicas(&self, file: impl Into<Target>, replicas: u32) -> Result<()> {
        let set = SetReplicas {
            target: Some(checked(file)?),
            replicas,
        };
        self.change(Operation::SetReplicas(set)).await.map(drop)
    }

    /// Copies a file or link, or a directory without its content, as it was at the moment of this client. No
    /// data is moved: both have the same blocks. With `replace`, the copy may take the place of a file.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::AlreadyExists`], [`Error::FailedPrecondition`] (the moment has expired,
    /// or a quota is exceeded).
    pub async fn copy(&self, from: impl Into<Target>, to: impl Into<Target>, replace: bool) -> Result<()> {
        let copy = Copy {
            from: Some(checked(from)?),
            at: self.moment().number(),
            to: Some(checked(to)?),
            replace,
            ..Copy::default()
        };
        self.change(Operation::Copy(copy)).await.map(drop)
    }

    /// Makes room for `size` bytes (more than 0) of a new version of a file. The file changes when the write is
    /// finalized. The servers free the blocks if that never happens. [`Files`](crate::files::Files) does all of it.
    ///
    /// The room counts for quotas at once. It may be less than `size`: see [`Allocate`].
    ///
    /// # Errors
    /// [`Error::NotFound`] (no parent), [`Error::FailedPrecondition`] (too few healthy DataServers, a directory
    /// is there, or a quota is exceeded), [`Error::InvalidArgument`] (no file may have so many bytes).
    pub async fn allocate(&self, target: impl Into<Target>, size: u64) -> Result<Allocated> {
        self.allocate_behind(target, 0, size).await
    }

    /// Makes room for a further part of a new version. `before` bytes of it are in earlier allocations.
    ///
    /// # Errors
    /// Those of [`Self::allocate`].
    pub async fn allocate_behind(
        &self,
        target: impl Into<Target>,
        before: u64,
        size: u64,
    ) -> Result<Allocated> {
        allocated(self.change(allocation(target, before, size)?).await?)
    }

    /// Ends a write: the file at `target` has the written content now, in one step. `content` has its size, its
    /// digest and its attributes, and may name the version that it replaces. Returns the new version.
    ///
    /// # Errors
    /// [`Error::NotFound`] (the servers have freed the blocks), [`Error::FailedPrecondition`] (a quota is exceeded, or
    /// the file has another version), [`Error::AlreadyExists`] (there must be no file).
    pub async fn finalize(
        &self,
        target: impl Into<Target>,
        allocated: &Allocated,
        content: Finalize,
    ) -> Result<u64> {
        let finalize = finalization(target, allocated, content)?;
        finalized(self.change(finalize).await?)
    }

    /// Gives the file at `target` content that exists already: whole blocks of files, and writes that are not finalized. No
    /// data is moved. A missing file is created. Returns the new version.
    ///
    /// # Errors
    /// Those of [`Self::finalize`].
    pub async fn compose(&self, target: impl Into<Target>, content: Compose) -> Result<u64> {
        let compose = Compose {
            target: Some(checked(target)?),
            ..content
        };
        finalized(self.change(Operation::Compose(compose)).await?)
    }

    /// Makes one file of several, in this order. They stay as they are. No data is moved.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (one is a directory, or a quota is exceeded).
    pub async fn join(&self, sources: &[Target], target: impl Into<Target>) -> Result<()> {
        let whole = |file: &Target| {
            let file = FilePart {
                file: Some(checked(file.clone())?),
                at: self.moment().number(),
                ..FilePart::default()
            };
            let part = Some(part::Part::File(file));
            Ok(Part { part })
        };
        let compose = Compose {
            parts: sources.iter().map(whole).collect::<Result<_>>()?,
            ..Compose::default()
        };
        self.compose(target, compose).await.map(drop)
    }

    /// Deletes what is at `target`, and all that the past has of it, also under snapshots. It may be deleted already.
    /// Copies stay.
    ///
    /// # Errors
    /// Those of [`Self::delete`].
    pub async fn delete_forever(&self, target: impl Into<Target>, recursive: bool) -> Result<()> {
        let target = Some(checked(target)?);
        let delete = DeleteForever { target, recursive };
        self.change(Operation::DeleteForever(delete)).await.map(drop)
    }

    /// Brings back what was deleted last under the name `from`, with everything that was below it. If a file
    /// exists there now, its version before comes back. `to` is the place that it gets; `None`: where it was.
    ///
    /// # Errors
    /// [`Error::NotFound`] (nothing was deleted, or it has expired), [`Error::AlreadyExists`].
    pub async fn restore(&self, from: impl Into<Target>, to: Option<Target>) -> Result<Restored> {
        let restore = Restore {
            from: Some(checked(from)?),
            to: to.map(checked).transpose()?,
        };
        match self.change(Operation::Restore(restore)).await? {
            Outcome::Restored(restored) => Ok(restored),
            _ => Err(missing_content("Restore")),
        }
    }

    /// Names the moment of this client. It stays readable until the snapshot is deleted.
    ///
    /// # Errors
    /// [`Error::AlreadyExists`], [`Error::FailedPrecondition`] (the moment has expired).
    pub async fn create_snapshot(&self, name: &str) -> Result<Moment> {
        let create = CreateSnapshot {
            name: name.to_owned(),
            at: self.moment().number(),
        };
        match self.change(Operation::CreateSnapshot(create)).await? {
            Outcome::SnapshotCreated(created) => Ok(Moment::of_change(created.at)),
            _ => Err(missing_content("CreateSnapshot")),
        }
    }

    /// Deletes a snapshot. What only it kept expires.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn delete_snapshot(&self, name: &str) -> Result<()> {
        let name = name.to_owned();
        self.change(Operation::DeleteSnapshot(DeleteSnapshot { name }))
            .await
            .map(drop)
    }
}

/// See [`Client::allocate_behind`].
pub(super) fn allocation(target: impl Into<Target>, before: u64, size: u64) -> Result<Operation> {
    Ok(Operation::Allocate(Allocate {
        target: Some(checked(target)?),
        size,
        before,
        ..Allocate::default()
    }))
}

/// The blocks in the outcome of an [`allocation`].
pub(super) fn allocated(outcome: Outcome) -> Result<Allocated> {
    match outcome {
        Outcome::Allocated(allocated) if !allocated.blocks.is_empty() => Ok(allocated),
        _ => Err(missing_content("Allocate")),
    }
}

/// The new version in the outcome of a [`finalization`] or a composition.
pub(super) fn finalized(outcome: Outcome) -> Result<u64> {
    match outcome {
        Outcome::Finalized(finalized) => Ok(finalized.version),
        _ => Err(missing_content("Finalize")),
    }
}

/// See [`Client::finalize`].
pub(super) fn finalization(
    target: impl Into<Target>,
    allocated: &Allocated,
    content: Finalize,
) -> Result<Operation> {
    Ok(Operation::Finalize(Finalize {
        target: Some(checked(target)?),
        inode: allocated.inode,
        first_block: allocated.blocks.first().map_or(0, |block| block.id),
        ..content
    }))
}

/// Writes a small file with its content.
pub(super) fn putting(target: impl Into<Target>, put: Put) -> Result<Operation> {
    Ok(Operation::Put(Put {
        target: Some(checked(target)?),
        ..put
    }))
}

/// The servers accept a path without a slash at its beginning. From the root, that is more likely a mistake.
pub(super) fn checked(target: impl Into<Target>) -> Result<Target> {
    let target = target.into();
    if target.directory == 0 && !target.path.starts_with('/') {
        let path = &target.path;
        return Err(Error::InvalidArgument(format!("path is not absolute: {path:?}")));
    }
    Ok(target)
}

pub(super) fn result_of(result: OperationResult) -> Result<Outcome> {
    match result.result {
        Some(Outcome::Refusal(refusal)) => Err(refusal.into()),
        Some(outcome) => Ok(outcome),
        None => Err(missing_content("Change")),
    }
}
