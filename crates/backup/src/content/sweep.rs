//! The sweep frees the content that no backup needs. It deletes unused bundles, and rewrites partly used ones. The
//! header of `prune` has an example.
//!
//! Invariant: all backups stay intact after each step, so a sweep may be killed at any time. The next sweep does the
//! rest.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;

use super::bundle::{self, Bundle, DAMAGED, folder};
use super::lease::{Announced, Lease};
use crate::cipher::Cipher;
use crate::directory::TEMPORARY;
use crate::{BackupLocation, Error, Result};

/// A bundle is rewritten if more than this percentage of it is unused.
const MAX_UNUSED: u64 = 10;

/// How many objects are deleted at once.
const DELETES: usize = 16;

/// The objects and blocks that the existing backups need.
#[derive(Default)]
struct Needs {
    /// The names of the backups whose needs have been added.
    names: BTreeSet<String>,
    /// The paths of the metadata and index objects of the backups in `names`.
    objects: BTreeSet<String>,
    /// The folders of the backups that steps may follow. All bundles in them count as needed.
    followed: BTreeSet<String>,
    /// Maps the name of each needed bundle to its cipher, and to the sorted block numbers and lengths of its needed
    /// blocks.
    bundles: BTreeMap<String, (Cipher, Vec<(u64, u32)>)>,
}

impl Needs {
    /// Adds the backups that are new since the last call.
    async fn update(
        &mut self,
        place: &BackupLocation,
        lease: &Lease<'_>,
        objects: &[(String, u64)],
    ) -> Result<()> {
        let mut names = BTreeSet::from_iter(place.names().await?);
        // Also take backup names from the index objects. A directory listing omits a file that cannot be accessed, so
        // only a read proves that a manifest is really gone.
        let folders = objects
            .iter()
            .filter_map(|(object, _)| object.strip_suffix("/index"));
        names.extend(folders.filter_map(|folder| Some(folder.rsplit_once('/')?.1.to_owned())));
        for name in &names - &self.names {
            if let Err(error) = lease.keep().await
                && !error.is_full()
            {
                return Err(error);
            }
            match self.add(place, &name).await {
                Ok(()) => drop(self.names.insert(name)),
                Err(Error::NotFound(_)) => {}
                // The backup only looks damaged because another process is deleting it.
                Err(Error::Damaged { .. })
                    if matches!(place.manifest(&name).await, Err(Error::NotFound(_))) => {}
                Err(Error::Damaged { name, what }) => {
                    let what =
                        format!("{what}. Nothing is freed while it is unknown what it needs: delete it");
                    return Err(Error::Damaged { name, what });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn add(&mut self, place: &BackupLocation, name: &str) -> Result<()> {
        let manifest = place.manifest(name).await?;
        if manifest.content.is_none() {
            return Ok(());
        }
        let cipher = place.cipher_of(&manifest)?;
        self.followed
            .extend(manifest.followed.as_ref().map(|_| manifest.folder()));
        for (bundle, blocks) in place.index(&manifest).await?.by_bundle(|_| true).0 {
            let (_, needed) = self
                .bundles
                .entry(bundle)
                .or_insert_with(|| (cipher.clone(), Vec::new()));
            needed.extend(blocks.iter().map(|block| (block.id, block.length)));
            needed.sort();
            needed.dedup();
            needed.shrink_to_fit();
        }
        self.objects
            .extend([manifest.state(), format!("{}/index", manifest.folder())]);
        Ok(())
    }

    /// Whether an object of this size should be deleted or rewritten.
    fn is_wasteful(&self, object: &str, size: u64, others: &Announced) -> bool {
        let bundle = object.strip_suffix(DAMAGED).unwrap_or(object);
        let is_sparse = |(cipher, blocks): &(Cipher, Vec<(u64, u32)>)| {
            bundle::size(cipher, blocks.iter().map(|(_, length)| *length)) * 100 < size * (100 - MAX_UNUSED)
        };
        !others.uses(bundle)
            && !self.objects.contains(object)
            && !self.followed.contains(folder(object))
            && self.bundles.get(bundle).is_none_or(is_sparse)
    }
}

/// Returns whether `object` has a name that a backup creates. Operators may store other files in the same location, and
/// the sweep must not touch those.
fn is_of_a_backup(object: &str) -> bool {
    let [_, _, backup, file] = object.split('/').collect::<Vec<_>>()[..] else {
        return false;
    };
    let first = file.split('.').next().unwrap_or_default();
    let is_named = first == file || file.ends_with(DAMAGED) || file.ends_with(TEMPORARY);
    let is_part = ["state", "index"].contains(&first) || bundle::is_bundle(&format!("/{first}"));
    crate::time_of(backup).is_some() && is_named && is_part
}

impl BackupLocation {
    /// Deletes or shrinks the objects that no backup needs. Returns the number of bytes freed.
    pub(crate) async fn sweep(&self) -> Result<u64> {
        // List the objects before reading the leases. A backup writes its lease before its first object, so the lease
        // for each listed object is then visible.
        let objects = self.objects("content").await?.into_iter();
        let objects = objects.filter(|(object, _)| is_of_a_backup(object));
        let objects: Vec<_> = objects.map(|(object, listed)| (object, listed.size)).collect();
        if objects.is_empty() {
            return Ok(0);
        }
        let lease = Lease::new(self);
        let freed = self.sweep_among(objects, &lease).await;
        lease.release().await;
        freed
    }

    /// Deletes unused objects until `lease` can be written. That is safe without a lease, because no backup can begin
    /// where there is no room for its own lease.
    async fn make_room(&self, objects: &[(String, u64)], needs: &mut Needs, lease: &Lease<'_>) -> Result<()> {
        let mut candidates = Vec::from_iter(objects.iter().filter(|(object, _)| !object.ends_with(DAMAGED)));
        candidates.sort_by_key(|(_, size)| *size);
        loop {
            let full = match lease.announce(Vec::new(), Vec::new()).await {
                Err(full) if full.is_full() => full,
                announced => return announced,
            };
            let others = lease.others_without_own().await?;
            needs.update(self, lease, objects).await?;
            candidates.retain(|(object, size)| {
                needs.is_wasteful(object, *size, &others) && !needs.bundles.contains_key(object)
            });
            self.remove(&candidates.pop().ok_or(full)?.0).await?;
        }
    }

    async fn sweep_among(&self, mut objects: Vec<(String, u64)>, lease: &Lease<'_>) -> Result<u64> {
        let mut needs = Needs::default();
        // The first pass finds the candidates. The second pass announces them in the lease and checks them again. Only
        // that second check is safe against a concurrent backup.
        for announces in [false, true] {
            let doomed = objects
                .iter()
                .filter(|_| announces)
                .map(|(object, _)| object.clone());
            match lease.announce(Vec::new(), doomed.collect()).await {
                Err(full) if full.is_full() => self.make_room(&objects, &mut needs, lease).await?,
                announced => announced?,
            }
            // Read the leases before the manifests. A backup writes its manifest before it releases its lease, so one
            // of the two is seen.
            let others = lease.others().await?;
            needs.update(self, lease, &objects).await?;
            objects.retain(|(object, size)| needs.is_wasteful(object, *size, &others));
        }
        let (mut sparse, unused): (Vec<_>, Vec<_>) = objects
            .into_iter()
            .partition(|(object, _)| needs.bundles.contains_key(object));
        // Delete the damage markers last, so that a damaged bundle never exists without its marker.
        let (marks, unused): (Vec<_>, Vec<_>) = unused
            .into_iter()
            .partition(|(object, _)| object.ends_with(DAMAGED));
        for some in unused.chunks(DELETES).chain(marks.chunks(DELETES)) {
            lease.keep().await?;
            try_join_all(
                some.iter()
                    .map(|(object, _)| self.remove(object))
                    .collect::<Vec<_>>(),
            )
            .await?;
        }
        let folders: BTreeSet<_> = unused.iter().map(|(object, _)| folder(object)).collect();
        folders.into_iter().for_each(|folder| self.remove_folder(folder));
        let mut freed = unused.iter().map(|(_, size)| size).sum();
        // Rewrite the bundles with the least remaining content first. On a full disk, each rewrite then frees room for
        // the next, larger one.
        sparse.sort_by_cached_key(|(name, _)| {
            needs.bundles[name]
                .1
                .iter()
                .map(|(_, length)| u64::from(*length))
                .sum::<u64>()
        });
        for (name, _) in sparse {
            let (cipher, needed) = &needs.bundles[&name];
            let found = self.get(&name).await?.unwrap_or_default();
            let before = found.len();
            // Leave a bundle with a damaged header untouched.
            let Ok(bundle) = Bundle::parse(cipher, &name, found) else {
                continue;
            };
            let is_needed = |block| needed.binary_search_by_key(&block, |(id, _)| *id).is_ok();
            if bundle
                .blocks(before as u64)
                .any(|block| is_needed(block.id) && bundle.read(block).is_err())
            {
                self.put(&format!("{name}{DAMAGED}"), Vec::new()).await?;
            }
            let smaller = bundle.retain(is_needed);
            freed += before.saturating_sub(smaller.iter().map(|chunk| chunk.len()).sum()) as u64;
            lease.keep().await?;
            self.put(&name, smaller).await.map_err(|error| match error {
                Error::Full { why, .. } => self.full(format!(
                    "{why}: a prune needs 8 MiB to rewrite a bundle. Free them, and repeat it"
                )),
                error => error,
            })?;
        }
        Ok(freed)
    }
}
