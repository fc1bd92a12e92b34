//! Gets a file or a tree out of a backup, without a cluster.
//!
//! It makes all names first, and then reads each bundle once, whichever files have its blocks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::local_tree::LocalTree;
use super::{Damage, Job, Report};
use crate::{Error, Manifest, Place, Result, blocking};

/// What to extract.
#[derive(Clone, Debug)]
pub struct Extraction {
    /// A file or directory of the backup.
    pub path: String,
    /// As this snapshot of the backup has it.
    pub snapshot: Option<String>,
    /// What it becomes. A file goes into a directory that exists; a directory needs an empty one.
    pub to: PathBuf,
    /// Files with blocks that cannot be read are not left out. They have zeros there.
    pub keeps_damaged: bool,
}

impl Place {
    /// Extracts a file or a tree of a backup with content. Also returns the number of names, and what this machine has refused: names
    /// and attributes. Everything else is there.
    ///
    /// # Errors
    /// All of [`Error`] but those of a cluster. Nothing is left at the destination then. Damaged bundles are in the report.
    pub fn extract<'a>(
        &'a self,
        manifest: &'a Manifest,
        extraction: Extraction,
        job: &'a Job<'a>,
    ) -> BoxFuture<'a, Result<(Report, u64, Vec<String>)>> {
        Box::pin(async move {
            let index = self.index(manifest).await?;
            let catalog = self.catalog(manifest, job).await?;
            let keeps_damaged = extraction.keeps_damaged;
            let tree = Arc::new(blocking(move || LocalTree::create(&*catalog, &extraction)).await?);
            let (bundles, mut lacking) = index.by_bundle(|block| tree.needs(block));
            lacking.extend(tree.blocks().filter(|block| index.position(*block).is_none()));
            drop(index);
            let take = |blocks| {
                let tree = tree.clone();
                blocking(move || tree.write(&blocks)).boxed()
            };
            let mut report = self
                .read_blocks(manifest, (bundles, lacking), job.progress, &take)
                .await?;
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
