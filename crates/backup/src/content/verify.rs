//! Verifies that the bundles of a backup contain all of its blocks, undamaged.

use futures::future::{self, BoxFuture};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use rand::seq::SliceRandom;

use super::bundle::{self, DAMAGED, folder};
use super::read::sort_out;
use super::{Job, Report};
use crate::{BackupLocation, Error, Manifest, Result};

/// The number of bundle headers that are read concurrently.
const HEADERS: usize = 16;

impl BackupLocation {
    /// Verifies the stored metadata of a backup, and its block index if the backup has content.
    pub(crate) async fn verify_metadata(&self, manifest: &Manifest) -> Result<()> {
        self.verify(manifest).await?;
        match manifest.content {
            Some(_) => self.index(manifest).await.map(drop),
            None => Ok(()),
        }
    }

    /// Checks that a backup is intact enough to replace the backups in `others`. Blocks that it shares with all of them
    /// are not read, because damage to such a block affects all of these backups equally.
    pub(crate) async fn verify_against(&self, manifest: &Manifest, others: &[&Manifest]) -> Result<()> {
        self.verify(manifest).await?;
        if others.iter().all(|other| other.content.is_none()) {
            return Ok(());
        }
        let index = self.index(manifest).await?;
        let cipher = self.cipher_of(manifest)?;
        let objects = self.objects(folder(&manifest.folder())).await?;
        let is_damaged = |bundle: &str| Error::damaged(&manifest.name, format!("its bundle {bundle}"));
        for (name, blocks) in index.by_bundle(|_| true).0 {
            let least = bundle::size(&cipher, blocks.iter().map(|block| block.length));
            if objects.get(&name).is_none_or(|found| found.size < least)
                || objects.contains_key(&format!("{name}{DAMAGED}"))
            {
                return Err(is_damaged(&name));
            }
        }
        let mut is_own = vec![false; index.entries.len()];
        for other in others {
            let other = match self.index(other).await {
                Err(Error::Damaged { .. }) => continue,
                other => other?,
            };
            for (own, entry) in is_own.iter_mut().zip(&index.entries) {
                let theirs = other
                    .position(entry.block.id)
                    .and_then(|at| other.bundle_of(&other.entries[at]));
                *own |= theirs != index.bundle_of(entry);
            }
        }
        let (bundles, _) = index.by_bundle(|block| index.position(block).is_some_and(|at| is_own[at]));
        let take = |_| future::ok(()).boxed();
        let report = self
            .read_blocks(manifest, (bundles, Vec::new()), &(), &take)
            .await?;
        match self.conclude(report).await.damage.first() {
            Some(damage) => Err(is_damaged(damage.bundle.as_deref().unwrap_or_default())),
            None => Ok(()),
        }
    }

    /// Verifies the metadata and the index of a backup with content, and the header and size of each bundle. Compares
    /// the checksums in the index with those of the writers. Also reads random bundles completely, until it has at least
    /// the fraction `share` (from 0 to 1) of the bytes, and verifies the checksums of their blocks.
    ///
    /// # Errors
    /// Fails with the same errors as [`BackupLocation::verify`]. Damaged bundles are listed in the report instead of causing an
    /// error.
    pub fn verify_content<'a>(
        &'a self,
        manifest: &'a Manifest,
        share: f64,
        job: &'a Job<'a>,
    ) -> BoxFuture<'a, Result<Report>> {
        Box::pin(async move {
            self.verify(manifest).await?;
            let (_, mut index, wrong) = self.compare(manifest, job, self.index(manifest).await?).await?;
            let wrong = index.take_wrong(&wrong);
            let (mut bundles, lacking) = { index }.by_bundle(|_| true);
            bundles.shuffle(&mut rand::rng());
            // Bundles differ in size, so a share of their number could have almost none of the bytes.
            let sizes = bundles
                .iter()
                .map(|(_, blocks)| blocks.iter().map(|block| block.length as f64).sum());
            let mut left = share * sizes.clone().sum::<f64>();
            let sampled = sizes.take_while(|size: &f64| {
                let is_wanted = share > 0.0 && left >= 0.0;
                left -= size;
                is_wanted
            });
            let unread = bundles.split_off(sampled.count());
            bundles.sort_by(|a, b| a.0.cmp(&b.0));
            let take = |_| future::ok(()).boxed();
            let mut report = self
                .read_blocks(manifest, (bundles, lacking), job.progress, &take)
                .await?;
            let cipher = &self.cipher_of(manifest)?;
            let damage = stream::iter(unread).map(|(name, wanted)| async move {
                let header = self
                    .of_one_object(manifest, self.header(cipher, &name).await)
                    .await?;
                let find = |block: &_| {
                    header
                        .as_ref()
                        .map_err(Clone::clone)
                        .and_then(|(header, size)| header.find(block, *size))
                };
                Ok::<_, Error>(sort_out(&name, &wanted, find).1)
            });
            let damage: Vec<_> = damage.buffer_unordered(HEADERS).boxed().try_collect().await?;
            report.damage.extend(damage.into_iter().flatten().chain(wrong));
            self.name_files(manifest, job, &mut report.damage).await?;
            Ok(self.conclude(report).await)
        })
    }
}
