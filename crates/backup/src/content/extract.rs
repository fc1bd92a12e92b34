//! Extracts a file or a tree from a backup into the local file system. No cluster is needed.
//!
//! The extraction first creates all directories and empty files. Then it reads each needed bundle once, and writes each
//! block into all files that use it.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::local_tree::{Extraction, LocalTree};
use super::{Damage, Job, Report};
use crate::{BackupLocation, Error, Manifest, Result, blocking};

impl BackupLocation {
    /// Extracts a file or a tree from a backup with content.
    ///
    /// Returns the report, the number of extracted entries, and a message for each entry or attribute that the local
    /// file system has refused. Everything else is extracted.
    ///
    /// # Errors
    /// Fails if the backup cannot be read, or the destination cannot be written. Nothing is left at the destination
    /// then. Damaged bundles are listed in the report instead of causing an error.
    pub fn extract<'a>(
        &'a self,
        manifest: &'a Manifest,
        extraction: Extraction,
        job: &'a Job<'a>,
    ) -> BoxFuture<'a, Result<(Report, u64, Vec<String>)>> {
        Box::pin(async move {
            let (catalog, mut index, mut wrong) =
                self.compare(manifest, job, self.index(manifest).await?).await?;
            let keeps_damaged = extraction.keeps_damaged;
            let tree = Arc::new(blocking(move || LocalTree::create(&*catalog, &extraction)).await?);
            let unlisted = Vec::from_iter(tree.blocks().filter(|block| index.position(*block).is_none()));
            wrong.retain(|block| tree.needs(*block));
            let wrong = index.take_wrong(&wrong);
            let (bundles, mut lacking) = index.by_bundle(|block| tree.needs(block));
            lacking.extend(unlisted);
            drop(index);
            let take = |blocks| {
                let tree = tree.clone();
                blocking(move || tree.write(&blocks)).boxed()
            };
            let mut report = self
                .read_blocks(manifest, (bundles, lacking), job.progress, &take)
                .await?;
            report.damage.extend(wrong);
            let mut damaged = BTreeSet::new();
            for Damage { blocks, files, .. } in &mut report.damage {
                let affected: BTreeSet<_> = blocks.iter().flat_map(|block| tree.files_with(*block)).collect();
                *files = affected.iter().flat_map(|file| tree.paths_of(*file)).collect();
                damaged.extend(affected.into_iter().filter(|_| !keeps_damaged));
            }
            let tree = Arc::into_inner(tree)
                .ok_or_else(|| Error::NotMoved("a file is still being written".to_owned()))?;
            let (names, refused) = blocking(move || tree.finish(&damaged)).await?;
            Ok((self.conclude(report).await, names, refused))
        })
    }
}
