//! Reads the bundles of a backup. A damaged bundle does not stop the reading. All damage is collected, and reported
//! with the affected files.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};

use super::bundle::{Bundle, BundledBlock, DAMAGED};
use super::index::Index;
use super::{BUNDLES, Damage, Job, Progress, Report};
use crate::catalog::Catalog;
use crate::cipher::Cipher;
use crate::{BackupLocation, Error, Manifest, Result, blocking};

/// The undamaged blocks of a bundle with their content, sorted by block number.
pub(super) type Blocks = Vec<(BundledBlock, Bytes)>;

/// The result of `Index::by_bundle`: the name of each bundle to read with the blocks needed from it, and the numbers of
/// the needed blocks that are in no bundle.
pub(super) type BundlesToRead = (Vec<(String, Vec<BundledBlock>)>, Vec<u64>);

/// Calls `read` for each wanted block of a bundle. Returns the successful results, and one `Damage` for all failed
/// blocks.
pub(super) fn sort_out<T>(
    bundle: &str,
    wanted: &[BundledBlock],
    read: impl Fn(&BundledBlock) -> std::result::Result<T, String>,
) -> (Vec<(BundledBlock, T)>, Option<Damage>) {
    let mut good = Vec::with_capacity(wanted.len());
    let mut damage = None;
    for block in wanted {
        match read(block) {
            Ok(found) => good.push((*block, found)),
            Err(what) => {
                let damage = damage.get_or_insert_with(|| Damage::new(Some(bundle), what, Vec::new()));
                damage.blocks.push(block.id);
            }
        }
    }
    (good, damage)
}

impl BackupLocation {
    /// Reads the wanted blocks, a few bundles at a time, and passes them to `take`. In the returned report, the names
    /// of the affected files are not filled in yet.
    pub(super) async fn read_blocks<'a>(
        &'a self,
        manifest: &'a Manifest,
        (bundles, lacking): BundlesToRead,
        progress: &'a dyn Progress,
        take: &'a (dyn Fn(Blocks) -> BoxFuture<'a, Result<()>> + Sync),
    ) -> Result<Report> {
        let bytes_of =
            |blocks: &[BundledBlock]| blocks.iter().map(|block| u64::from(block.length)).sum::<u64>();
        progress.expect(bundles.iter().map(|(_, blocks)| bytes_of(blocks)).sum());
        let cipher = &self.cipher_of(manifest)?;
        let reports = stream::iter(bundles).map(|(name, wanted)| async move {
            let all_bytes = bytes_of(&wanted);
            let (mut blocks, mut damage) = self.read_bundle(manifest, cipher, &name, wanted.clone()).await?;
            // A bit may have flipped on the way, so only a block that fails twice is damaged.
            if let Some(first) = damage.take() {
                let failed = wanted
                    .into_iter()
                    .filter(|block| first.blocks.contains(&block.id));
                let again = self
                    .read_bundle(manifest, cipher, &name, failed.collect())
                    .await?;
                blocks.extend(again.0);
                blocks.sort_unstable_by_key(|(block, _)| block.id);
                damage = again.1;
            }
            let counts = (
                blocks.len() as u64,
                blocks
                    .iter()
                    .map(|(_, content)| content.len() as u64)
                    .sum::<u64>(),
            );
            take(blocks).await?;
            progress.moved(all_bytes);
            Ok::<_, Error>((counts, damage))
        });
        let mut reports = reports.buffer_unordered(BUNDLES).boxed();
        let mut all = Report::default();
        while let Some(((blocks, bytes), damage)) = reports.try_next().await? {
            (all.blocks, all.bytes) = (all.blocks + blocks, all.bytes + bytes);
            all.damage.extend(damage);
        }
        all.damage.push(Damage::new(
            None,
            "the cluster did not deliver them when the backup was made",
            lacking,
        ));
        Ok(all)
    }

    async fn read_bundle(
        &self,
        manifest: &Manifest,
        cipher: &Cipher,
        name: &str,
        wanted: Vec<BundledBlock>,
    ) -> Result<(Blocks, Option<Damage>)> {
        let found = self
            .get(name)
            .await
            .map(|found| found.ok_or_else(|| "is missing".to_owned()));
        let found = self.of_one_object(manifest, found).await?;
        let cipher = cipher.clone();
        let name = name.to_owned();
        let sorted = blocking(move || {
            let bundle = found.and_then(|bytes| Bundle::parse(&cipher, &name, bytes));
            sort_out(&name, &wanted, |block| {
                bundle.as_ref().map_err(Clone::clone)?.read(block)
            })
        });
        Ok(sorted.await)
    }

    /// Classifies a failed read by reading the manifest again. If that works, only one object is damaged, and the inner
    /// result has the error. Otherwise the backup location is unavailable or the backup was deleted, and the outer
    /// result fails.
    pub(super) async fn of_one_object<T>(
        &self,
        manifest: &Manifest,
        read: Result<std::result::Result<T, String>>,
    ) -> Result<std::result::Result<T, String>> {
        let read = match read {
            Err(Error::Place { why, .. }) => Err(format!("cannot be read: {why}")),
            read => read?,
        };
        if read.is_err() {
            self.manifest(&manifest.base().name).await?;
        }
        Ok(read)
    }

    /// Reads the state of a backup into a catalog.
    pub(super) async fn catalog(&self, manifest: &Manifest, job: &Job<'_>) -> Result<Box<dyn Catalog>> {
        let mut catalog = (job.catalog)(&job.scratch, manifest.format)?;
        self.read(manifest, |records| catalog.add(&records)).await?;
        Ok(catalog)
    }

    /// Compares the blocks in `index` with their writers' checksums in the backup's metadata. Returns the catalog and the
    /// index, and the sorted blocks that are wrong.
    pub(super) async fn compare(
        &self,
        manifest: &Manifest,
        job: &Job<'_>,
        index: Index,
    ) -> Result<(Box<dyn Catalog>, Index, Vec<u64>)> {
        let catalog = self.catalog(manifest, job).await?;
        blocking(move || {
            let wrong = catalog.wrong_blocks(&|block| index.crc32c(block))?;
            Ok((catalog, index, wrong))
        })
        .await
    }

    /// Fills in `files` for each entry of `damage`, with the names of the files that use its unreadable blocks.
    pub(super) async fn name_files(
        &self,
        manifest: &Manifest,
        job: &Job<'_>,
        damage: &mut [Damage],
    ) -> Result<()> {
        let blocks = damage
            .iter()
            .enumerate()
            .flat_map(|(at, one)| one.blocks.iter().map(move |block| (*block, at)));
        let damage_of: BTreeMap<u64, usize> = blocks.collect();
        if damage_of.is_empty() {
            return Ok(());
        }
        let catalog = self.catalog(manifest, job).await?;
        let mut files = vec![Vec::<String>::new(); damage.len()];
        let files = blocking(move || {
            let blocks: Vec<_> = damage_of.keys().copied().collect();
            catalog.files_with(&blocks, &mut |file, block| {
                let files = &mut files[damage_of[&block]];
                if files.last().is_none_or(|last| last != file) {
                    files.push(file.to_owned());
                }
            })?;
            Ok::<_, Error>(files)
        });
        for (one, files) in damage.iter_mut().zip(files.await?) {
            one.files = files;
        }
        Ok(())
    }

    /// Finalizes a report. Drops the damage about blocks that were never copied and that only the history uses. Also
    /// marks each damaged bundle, so that the next backup copies its blocks again.
    pub(super) async fn conclude(&self, mut report: Report) -> Report {
        report
            .damage
            .retain(|damage| damage.bundle.is_some() || !damage.files.is_empty());
        report.damage.sort_by(|a, b| a.bundle.cmp(&b.bundle));
        for bundle in report.damage.iter().filter_map(|damage| damage.bundle.as_ref()) {
            // Ignore a failure, because the backup location may be read-only.
            let _ = self.put(&format!("{bundle}{DAMAGED}"), Vec::new()).await;
        }
        report
    }
}
