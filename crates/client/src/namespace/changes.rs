//! Changes of files and directories.
//!
//! Every change is an [`Operation`]. [`Client::change`] sends one, [`Client::change_each`] and
//! [`Client::change_all`] send many in one request. The other functions here build the usual operations.

use futures::future::BoxFuture;
use minfs_proto::path::CleanPath;
use minfs_proto::v1::{
    Allocate, Allocated, AttributeChange, ChangeRequest, ChangeResponse, Compose, Copy, Create,
    CreateSnapshot, Delete, DeleteSnapshot, FilePart, Finalize, Kind, Operation as OperationMessage,
    OperationResult, Part, Put, Quota, Rename, Replace, SetAttributes, SetReplicas, SetRules, Target, part,
};

use crate::client::{Client, missing_content};
use crate::moment::Moment;
use crate::{Error, Operation, Outcome, Result, rpc};

/// The maximum number of operations in one request.
pub const MAX_OPERATIONS: usize = minfs_proto::limits::MAX_OPERATIONS;

impl Client {
    /// Carries out one change.
    ///
    /// # Errors
    /// If the servers refuse the change, returns [`Error::NotFound`], [`Error::AlreadyExists`],
    /// [`Error::FailedPrecondition`] or [`Error::InvalidArgument`]. [`Error::reason`] gives the precise reason.
    pub async fn change(&self, operation: Operation) -> Result<Outcome> {
        let mut results = self.send(vec![operation], false).await?;
        results.pop().ok_or_else(|| missing_content("Change"))?
    }

    /// Carries out up to [`MAX_OPERATIONS`] changes in order, and returns one result per change. Each change succeeds
    /// or fails independently of the others.
    ///
    /// # Errors
    /// Returns an error only if the request as a whole fails, for example because the cluster is unavailable. See [the
    /// crate documentation](crate#errors).
    pub async fn change_each(&self, operations: Vec<Operation>) -> Result<Vec<Result<Outcome>>> {
        match self.send(operations.clone(), false).await {
            // The servers refuse the whole request if one operation is malformed, and change nothing. Send the
            // operations one by one, so that only the malformed operation fails.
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

    /// Carries out up to [`MAX_OPERATIONS`] changes atomically: either all of them happen, or none does.
    ///
    /// # Errors
    /// If the servers refuse any operation, returns the first refusal, and nothing is changed.
    ///
    /// # Examples
    ///
    /// Delete a file only if nobody has changed it since it was examined:
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use minfs_client::proto::v1::{Delete, Require};
    /// use minfs_client::{Operation, Reason};
    ///
    /// let path = "/reports/june.csv";
    /// let version = client.stat(path).await?.version;
    /// let operations = vec![
    ///     Operation::Require(Require { target: Some(path.into()), version }),
    ///     Operation::Delete(Delete { target: Some(path.into()), recursive: false }),
    /// ];
    /// match client.change_all(operations).await {
    ///     Ok(_) => println!("deleted"),
    ///     Err(error) if error.reason() == Some(Reason::ConditionFailed) => println!("kept, because it has changed"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn change_all(&self, operations: Vec<Operation>) -> Result<Vec<Outcome>> {
        self.send(operations, true).await?.into_iter().collect()
    }

    /// Sends a request. Returns the result of each operation.
    pub(crate) fn send(
        &self,
        operations: Vec<Operation>,
        atomic: bool,
    ) -> BoxFuture<'_, Result<Vec<Result<Outcome>>>> {
        Box::pin(async move {
            let count = operations.len();
            if count == 0 {
                return Ok(Vec::new());
            }
            let operations = operations.into_iter().map(|mut operation| {
                minfs_proto::data::checksum::protect(&mut operation);
                OperationMessage {
                    operation: Some(operation),
                }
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
    /// Returns [`Error::NotFound`] if the parent is missing, [`Error::AlreadyExists`] if the name is taken, and
    /// [`Error::FailedPrecondition`] if the parent is a file or a quota would be exceeded.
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
    /// Returns [`Error::NotFound`] if the link's parent is missing, [`Error::AlreadyExists`] if the name is taken, and
    /// [`Error::FailedPrecondition`] if the parent is a file or a quota would be exceeded.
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
    /// Returns [`Error::AlreadyExists`] if `path` exists and is not a directory, and [`Error::FailedPrecondition`] if a
    /// parent is a file or a quota would be exceeded.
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
                    Err(taken @ Error::AlreadyExists(_)) => {
                        if !self.is_directory(path).await? {
                            return Err(taken);
                        }
                    }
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

    /// Deletes a file, a link or an empty directory. With `recursive`, deletes a directory and everything below it.
    /// Deleted entries stay in the history for a limited time, during which [`Self::restore`] can bring them back.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `target` does not exist, [`Error::FailedPrecondition`] for a non-empty directory
    /// without `recursive`, and [`Error::InvalidArgument`] for the root directory.
    pub async fn delete(&self, target: impl Into<Target>, recursive: bool) -> Result<()> {
        let target = Some(checked(target)?);
        let delete = Delete { target, recursive };
        self.change(Operation::Delete(delete)).await.map(drop)
    }

    /// Renames or moves a file or directory atomically.
    ///
    /// # Errors
    /// - [`Error::NotFound`] if `from` or the parent of `to` does not exist.
    /// - [`Error::AlreadyExists`] if `to` exists and `replace` is [`Replace::No`].
    /// - [`Error::FailedPrecondition`] if the entry at `to` cannot be replaced, or a quota would be exceeded.
    /// - [`Error::InvalidArgument`] if a directory would be moved into itself.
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

    /// Changes the permissions, owner, times or extended attributes of an entry. Symbolic links are followed.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `target` does not exist, and [`Error::InvalidArgument`] if the path or an
    /// attribute is invalid.
    pub async fn set_attributes(&self, target: impl Into<Target>, attributes: AttributeChange) -> Result<()> {
        let set = SetAttributes {
            target: Some(checked(target)?),
            attributes: Some(attributes),
        };
        self.change(Operation::SetAttributes(set)).await.map(drop)
    }

    /// Sets the quota of a directory, which limits the bytes and the number of entries below it.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `target` does not exist, and [`Error::FailedPrecondition`] if it is not a
    /// directory.
    pub async fn set_quota(&self, target: impl Into<Target>, quota: Quota) -> Result<()> {
        let set = SetRules {
            target: Some(checked(target)?),
            quota: Some(quota),
            keeps_versions: None,
        };
        self.change(Operation::SetRules(set)).await.map(drop)
    }

    /// Sets the replication factor of a file. The servers create or delete replicas in the background.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `file` does not exist, [`Error::InvalidArgument`] unless `replicas` is between 1
    /// and 32, and [`Error::FailedPrecondition`] if `file` is a directory.
    pub async fn set_replicas(&self, file: impl Into<Target>, replicas: u32) -> Result<()> {
        let set = SetReplicas {
            target: Some(checked(file)?),
            replicas,
        };
        self.change(Operation::SetReplicas(set)).await.map(drop)
    }

    /// Copies a file, a link, or a directory without its content. The source is read at this client's moment (see
    /// [`Self::at`]). No data is transferred, because the copy shares the blocks of the source. With `replace`, the
    /// copy may overwrite an existing file, whose owner it keeps. A new copy belongs to the calling user, except that
    /// the administrator's copy keeps the source's owner.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the source is missing, [`Error::AlreadyExists`] if the destination is taken, and
    /// [`Error::FailedPrecondition`] if the moment has expired from the history or a quota would be exceeded.
    pub async fn copy(&self, from: impl Into<Target>, to: impl Into<Target>, replace: bool) -> Result<()> {
        let copy = Copy {
            from: Some(checked(from)?),
            at: self.moment().number(),
            to: Some(checked(to)?),
            replace,
            is_own: true,
            ..Copy::default()
        };
        self.change(Operation::Copy(copy)).await.map(drop)
    }

    /// Allocates blocks for `size` bytes (more than 0) of a new version of a file. The file changes only when the write
    /// is finalized; if that never happens, the servers free the blocks. Most programs use
    /// [`Files`](crate::files::Files), which allocates, writes and finalizes for them.
    ///
    /// The allocated space counts against quotas immediately. The servers may allocate less than `size`: see
    /// [`Allocate`].
    ///
    /// # Errors
    /// - [`Error::NotFound`] if the parent directory is missing.
    /// - [`Error::FailedPrecondition`] if too few DataServers are healthy, `target` is a directory, or a quota would be
    ///   exceeded.
    /// - [`Error::InvalidArgument`] if `size` exceeds the maximum file size.
    pub async fn allocate(&self, target: impl Into<Target>, size: u64) -> Result<Allocated> {
        self.allocate_behind(target, 0, size).await
    }

    /// Allocates blocks for `size` more bytes of a new file version whose first `before` bytes are in earlier
    /// allocations.
    ///
    /// # Errors
    /// - [`Error::NotFound`] if the parent directory is missing.
    /// - [`Error::FailedPrecondition`] if too few DataServers are healthy, `target` is a directory, or a quota would be
    ///   exceeded.
    /// - [`Error::InvalidArgument`] if `before + size` exceeds the maximum file size.
    pub async fn allocate_behind(
        &self,
        target: impl Into<Target>,
        before: u64,
        size: u64,
    ) -> Result<Allocated> {
        allocated(self.change(allocation(target, before, size)?).await?)
    }

    /// Completes a write: atomically makes the `allocated` blocks the content of the file at `target`, and returns the
    /// new version. `content` gives the file's size, digest and attributes, and may include a condition on the version
    /// to replace.
    ///
    /// # Errors
    /// - [`Error::NotFound`] if the servers have already freed the blocks.
    /// - [`Error::FailedPrecondition`] if a quota would be exceeded, or the file's version does not match the
    ///   condition.
    /// - [`Error::AlreadyExists`] if the condition requires a new file, but the file exists.
    pub async fn finalize(
        &self,
        target: impl Into<Target>,
        allocated: &Allocated,
        content: Finalize,
    ) -> Result<u64> {
        let finalize = finalization(target, allocated, content)?;
        finalized(self.change(finalize).await?)
    }

    /// Builds the file at `target` from data that is already in the cluster: whole blocks of existing files, and writes
    /// that are not finalized. No data is transferred. Creates the file if it is missing, and returns the new version.
    ///
    /// # Errors
    /// - [`Error::NotFound`] if a source file is missing, or the servers have already freed the blocks of a write.
    /// - [`Error::FailedPrecondition`] if a quota would be exceeded, or the file's version does not match the
    ///   condition.
    /// - [`Error::AlreadyExists`] if the condition requires a new file, but the file exists.
    pub async fn compose(&self, target: impl Into<Target>, content: Compose) -> Result<u64> {
        let compose = Compose {
            target: Some(checked(target)?),
            ..content
        };
        finalized(self.change(Operation::Compose(compose)).await?)
    }

    /// Concatenates the files `sources` into the file `target`. The sources are unchanged, and no data is transferred.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if a source is missing, and [`Error::FailedPrecondition`] if a source is a directory
    /// or a quota would be exceeded.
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

    /// Creates a snapshot of the file system as this client reads it: the present state, or the moment chosen with
    /// [`Self::at`]. Returns the snapshot's moment, which stays readable until the snapshot is deleted.
    ///
    /// # Errors
    /// Returns [`Error::AlreadyExists`] if the name is taken, and [`Error::FailedPrecondition`] if the moment has
    /// expired from the history.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let snapshot = client.create_snapshot("before-cleanup").await?;
    /// client.delete("/reports", true).await?;
    ///
    /// // The snapshot still contains the deleted files. Copy one of them back.
    /// client.at(snapshot).copy("/reports/june.csv", "/june.csv", false).await?;
    /// client.delete_snapshot("before-cleanup").await?;
    /// # Ok(())
    /// # }
    /// ```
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

    /// Deletes a snapshot. Old versions that were kept only for this snapshot then expire.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no snapshot has this name.
    pub async fn delete_snapshot(&self, name: &str) -> Result<()> {
        let name = name.to_owned();
        self.change(Operation::DeleteSnapshot(DeleteSnapshot { name }))
            .await
            .map(drop)
    }
}

/// Builds the `Allocate` operation that [`Client::allocate_behind`] sends.
pub(crate) fn allocation(target: impl Into<Target>, before: u64, size: u64) -> Result<Operation> {
    Ok(Operation::Allocate(Allocate {
        target: Some(checked(target)?),
        size,
        before,
        ..Allocate::default()
    }))
}

/// Extracts the allocated blocks from the outcome of an [`allocation`].
pub(crate) fn allocated(outcome: Outcome) -> Result<Allocated> {
    match outcome {
        Outcome::Allocated(allocated) if !allocated.blocks.is_empty() => Ok(allocated),
        _ => Err(missing_content("Allocate")),
    }
}

/// Extracts the file's new version from the outcome of a [`finalization`] or of a `Compose` operation.
pub(crate) fn finalized(outcome: Outcome) -> Result<u64> {
    match outcome {
        Outcome::Finalized(finalized) => Ok(finalized.version),
        _ => Err(missing_content("Finalize")),
    }
}

/// Builds the `Finalize` operation that [`Client::finalize`] sends.
pub(crate) fn finalization(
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

/// Builds a `Put` operation, which carries the content of a small file in the request itself.
pub(crate) fn putting(target: impl Into<Target>, put: Put) -> Result<Operation> {
    Ok(Operation::Put(Put {
        target: Some(checked(target)?),
        ..put
    }))
}

/// Converts `target`, and rejects a relative path that has no base directory. The servers would resolve such a path
/// from the root, but it is more likely a mistake of the caller.
pub(crate) fn checked(target: impl Into<Target>) -> Result<Target> {
    let target = target.into();
    if target.directory == 0 && !target.path.starts_with('/') {
        let path = &target.path;
        return Err(Error::InvalidArgument(format!("path is not absolute: {path:?}")));
    }
    Ok(target)
}

pub(crate) fn result_of(result: OperationResult) -> Result<Outcome> {
    match result.result {
        Some(Outcome::Refusal(refusal)) => Err(refusal.into()),
        Some(outcome) => Ok(outcome),
        None => Err(missing_content("Change")),
    }
}
