//! Checks that the bundles of a backup have its blocks.

use futures::future::{self, BoxFuture};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use rand::seq::SliceRandom;

use super::read::sort_out;
use super::{Job, Report};
use crate::{Error, Manifest, Place, Result};

/// How many headers are read at once.
const HEADERS: usize = 16;

impl Place {
    /// Checks the state and the index of a backup with content, and the header and size of each bundle. Reads a random `share` of
    /// the bundles, from 0 to 1, and compares their blocks with the checksums.
    ///
    /// # Errors
    /// Those of [`Place::verify`]. Damaged bundles are in the report.
    pub fn verify_content<'a>(
        &'a self,
        manifest: &'a Manifest,
        share: f64,
        job: &'a Job<'a>,
    ) -> BoxFuture<'a, Result<Report>> {
        Box::pin(async move {
            self.verify(manifest).await?;
            let (mut bundles, lacking) = self.index(manifest).await?.by_bundle(|_| true);
            bundles.shuffle(&mut rand::rng());
            let unread =
                bundles.split_off(((bundles.len() as f64 * share).ceil() as usize).min(bundles.len()));
            bundles.sort_by(|a, b| a.0.cmp(&b.0));
            let take = |_| future::ok(()).boxed();
            let mut report = self.read_blocks(manifest, (bundles, lacking), job, &take).await?;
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
            report.damage.extend(damage.into_iter().flatten());
            self.name_files(manifest, job, &mut report.damage).await?;
            Ok(self.conclude(report).await)
        })
    }
}
