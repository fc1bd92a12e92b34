//! Erases paths for good. The servers plan the operations, and this module carries them out.
//!
//! Invariant: an erasure succeeds only if nothing holds the content any more, under any name and at any moment.

use futures::future::BoxFuture;
use minfs_proto::v1::erasure_step::Step;
use minfs_proto::v1::{PlanErasureRequest, Target};

use super::changes::checked;
use crate::client::missing_content;
use crate::{Client, Error, Operation, Result};

/// The maximum number of paths or operations in one request. It stays within the size limit even with long paths.
const BATCH: usize = 400;

/// The plan for erasing some paths, which [`Client::plan_erasure`] returns.
#[derive(Debug)]
pub struct Erasure {
    paths: Vec<ErasedPath>,
    /// The operations in their order, each with the index of its path.
    operations: Vec<(usize, Operation)>,
}

#[derive(Debug)]
struct ErasedPath {
    target: Target,
    holders: Vec<String>,
    error: Option<Error>,
}

impl ErasedPath {
    fn result(self) -> Result<()> {
        if let Some(error) = self.error {
            return Err(error);
        }
        if self.holders.is_empty() {
            return Ok(());
        }
        Err(Error::FailedPrecondition(format!(
            "the erasure of {} is not complete: its content is also in {}",
            self.target.path,
            self.holders.join(", ")
        )))
    }
}

impl Client {
    /// Permanently deletes the entry at `target`, with its earlier versions and its former names, also from snapshots.
    /// This also works for an entry that is already deleted. See [`Self::plan_erasure`] for many paths.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if there is nothing to delete, and [`Error::InvalidArgument`] for the root directory.
    /// Returns [`Error::FailedPrecondition`] for a non-empty directory without `recursive`, and if a copy or another name
    /// still holds the content. In the latter case the path itself is erased.
    pub async fn delete_forever(&self, target: impl Into<Target>, recursive: bool) -> Result<()> {
        let erasure = self.plan_erasure(vec![target.into()], recursive).await?;
        let mut results = erasure.carry_out(self).await?;
        results.pop().ok_or_else(|| missing_content("PlanErasure"))?
    }

    /// Finds everything that the paths have had, and what else holds their content. This changes nothing. If something
    /// shares content with the paths, the servers read their whole state to find it.
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`] for a relative path, and [`Error::Unavailable`] if no MetaServer answers.
    pub fn plan_erasure(&self, targets: Vec<Target>, recursive: bool) -> BoxFuture<'_, Result<Erasure>> {
        Box::pin(async move {
            let mut erasure = Erasure {
                paths: Vec::new(),
                operations: Vec::new(),
            };
            for targets in targets.chunks(BATCH) {
                let targets: Vec<_> = targets.iter().cloned().map(checked).collect::<Result<_>>()?;
                let first = erasure.paths.len();
                erasure.paths.extend(targets.iter().map(|target| ErasedPath {
                    target: target.clone(),
                    holders: Vec::new(),
                    error: None,
                }));
                let client = self.linearizable();
                let pages = client.all_pages(PlanErasureRequest { targets, recursive }, |server, request| {
                    Box::pin(async move { server.files().plan_erasure(request).await })
                });
                for step in pages.await?.into_iter().flat_map(|page| page.steps) {
                    erasure.add(first + step.target as usize, step.step)?;
                }
            }
            Ok(erasure)
        })
    }
}

impl Erasure {
    fn add(&mut self, index: usize, step: Option<Step>) -> Result<()> {
        let malformed = || missing_content("PlanErasure");
        let path = self.paths.get_mut(index).ok_or_else(malformed)?;
        match step.ok_or_else(malformed)? {
            Step::Operation(operation) => self
                .operations
                .push((index, operation.operation.ok_or_else(malformed)?)),
            Step::Holder(holder) => path.holders.push(holder),
            Step::Refusal(refusal) => path.error = Some(refusal.into()),
        }
        Ok(())
    }

    /// Returns the result that each path would have.
    pub fn preview(self) -> Vec<Result<()>> {
        self.paths.into_iter().map(ErasedPath::result).collect()
    }

    /// Erases the paths, and returns the result of each, as [`Client::delete_forever`] does.
    ///
    /// # Errors
    /// Fails if the MetaServers do not answer. Some entries may be erased by then. Another erasure finds the rest.
    pub fn carry_out(mut self, client: &Client) -> BoxFuture<'_, Result<Vec<Result<()>>>> {
        Box::pin(async move {
            // `DeleteForever` removes the entries through which the former names are found. So it comes last, and only
            // if everything else has succeeded.
            let (last, first): (Vec<_>, Vec<_>) = std::mem::take(&mut self.operations)
                .into_iter()
                .partition(|(_, operation)| matches!(operation, Operation::DeleteForever(_)));
            for batch in first.chunks(BATCH).chain(last.chunks(BATCH)) {
                let wanted = batch
                    .iter()
                    .filter(|(index, _)| self.paths[*index].error.is_none());
                let (indexes, operations): (Vec<_>, Vec<_>) = wanted.cloned().unzip();
                if operations.is_empty() {
                    continue;
                }
                for (index, result) in indexes.into_iter().zip(client.change_each(operations).await?) {
                    match result {
                        // The entry has expired meanwhile, or was erased together with a directory.
                        Ok(_) | Err(Error::NotFound(_)) => {}
                        Err(error) => drop(self.paths[index].error.get_or_insert(error)),
                    }
                }
            }
            self.verify(client).await?;
            Ok(self.preview())
        })
    }

    /// Searches again, because others may have changed the paths since the plan was made.
    async fn verify(&mut self, client: &Client) -> Result<()> {
        let is_erased = |path: &&mut ErasedPath| path.error.is_none() && path.holders.is_empty();
        let erased = Vec::from_iter(self.paths.iter_mut().filter(is_erased));
        let targets = Vec::from_iter(erased.iter().map(|path| path.target.clone()));
        let again = client.plan_erasure(targets, true).await?;
        for (path, again) in erased.into_iter().zip(again.paths) {
            if again.error.is_none() {
                let why = format!(
                    "{} was changed during its erasure: erase it again",
                    path.target.path
                );
                path.error = Some(Error::FailedPrecondition(why));
            }
        }
        Ok(())
    }
}
