//! Prunes and deletes backups.
//!
//! # How a prune works
//!
//! Deleting old backups is dangerous in three ways. A wrong clock can make all backups look old. The newer backups may
//! be damaged. And backups share bundles of blocks, so a backup's folder cannot simply be removed. A prune therefore
//! has three steps:
//!
//! - `retention` selects the backups that no rule keeps, in a way that tolerates a wrong clock.
//! - `BackupLocation::outdated` looks for a replacement for those backups: a newer backup of the same cluster that is kept, and
//!   is at least as complete. (A backup without content never replaces one with content.) It verifies the replacement.
//!   If none passes, the old backup stays.
//! - `BackupLocation::delete_all` deletes the manifests. Then the *sweep* reads the indexes of all remaining backups, deletes
//!   unused bundles, and rewrites bundles that are more than 10% unused.
//!
//! For example, with the rule "keep the last backup":
//!
//! ```text
//! backup   needs blocks  bundle  before  after
//! Monday   1 2 3         A       1 2     1          (rewritten)
//! Tuesday  1 4           B       3       (deleted)
//!                        C       4       4
//! ```
//!
//! To verify Tuesday, the prune reads its metadata and block 4. It does not read block 1: if that block is damaged,
//! keeping Monday would not help. Bundle A keeps its name when it is rewritten, so Tuesday's index stays valid.
//!
//! Invariant: a prune deletes a backup only if a newer, equally complete backup remains and has just been verified.
//! Without the encryption key, nothing can be verified, and then no content is deleted.
//!
//! The trade-off is that a prune reads a part of the backups, and leaves up to a tenth of each bundle unused. It frees
//! no bundles while the manifest or the index of a remaining backup is damaged.

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_proto::cluster::cluster_id::without_epoch;

use crate::order::last_of_rivals;
use crate::retention::{rank, series};
use crate::{BackupLocation, Error, Keep, Manifest, Result};

/// The backups that a prune may delete.
#[derive(Debug, Default)]
pub struct Outdated {
    /// The names of the backups to delete, from oldest to newest.
    pub names: Vec<String>,
    /// Messages that explain why other backups are kept although they seem outdated.
    pub reasons: Vec<String>,
}

/// The result of deleting backups.
#[derive(Debug, Default)]
pub struct Deleted {
    /// The names of the deleted backups.
    pub names: Vec<String>,
    /// The number of bytes that were freed because no backup needs them any more.
    pub freed_bytes: u64,
}

impl BackupLocation {
    /// Returns the backups that may be deleted: no rule in `keep` retains them, and a verified newer backup replaces
    /// them.
    ///
    /// # Errors
    /// Fails with [`Error::Place`] if the backup location cannot be read.
    pub fn outdated<'a>(&'a self, keep: &'a Keep) -> BoxFuture<'a, Result<Outdated>> {
        Box::pin(async move {
            let mut outdated = self.outdated_at(keep, chrono::Utc::now()).await?;
            for name in outdated.names.clone() {
                let base = match self.manifest(&name).await {
                    Ok(base) if base.followed.is_some() => base,
                    Err(error @ Error::Place { .. }) => return Err(error),
                    Ok(_) | Err(_) => continue,
                };
                if self.status_of(&base).await?.is_kept() {
                    outdated.names.retain(|other| *other != name);
                    outdated.reasons.push(format!(
                        "{name} stays: its steps are younger than the --keep of its follower"
                    ));
                }
            }
            Ok(outdated)
        })
    }

    pub(crate) fn outdated_at<'a>(
        &'a self,
        keep: &'a Keep,
        now: chrono::DateTime<chrono::Utc>,
    ) -> BoxFuture<'a, Result<Outdated>> {
        Box::pin(async move {
            let listed = self.list().await?;
            let all: Vec<_> = listed
                .iter()
                .filter_map(|listed| listed.manifest.as_ref().ok().cloned())
                .collect();
            let (mut outdated, doubts) = keep.outdated(&all, now);
            let mut reasons = Vec::from_iter(doubts.then(|| {
                "the last gap between backups is much longer than the others, and does not count for their age: is a clock wrong?".to_owned()
            }));
            for kept @ [last, ..] in last_of_rivals(&all) {
                if outdated.contains(&last) {
                    reasons.push(format!("{} stays: it is the last backup of another server that wrote here. Delete it by hand", last.name));
                }
                outdated.retain(|other| !kept.contains(other));
            }
            let mut damaged = Vec::new();
            for mut doomed in series(outdated.clone()).into_iter().rev() {
                while let Some(&last) = doomed.last() {
                    let replaces = |other: &&Manifest| {
                        rank(other) >= rank(last)
                            && without_epoch(&other.cluster) == without_epoch(&last.cluster)
                            && !outdated.contains(other)
                    };
                    // Try the oldest replacement first. It shares the most blocks with the backups to delete, so it is
                    // the quickest to verify.
                    let newer = all.iter().skip_while(|other| *other != last).skip(1);
                    if self
                        .has_sound(newer.filter(replaces).collect(), &doomed, &mut damaged)
                        .await?
                    {
                        break;
                    }
                    reasons.push(format!(
                        "{} stays: each newer backup that could replace it is damaged, or needs a key that is not given",
                        last.name
                    ));
                    outdated.retain(|other| *other != last);
                    doomed.pop();
                }
            }
            // The rules cannot be applied to a damaged manifest, but the sweep frees nothing while it exists. So delete
            // it as soon as a newer backup is deleted.
            let goes = |name: &String| outdated.iter().any(|manifest| manifest.name == *name);
            let end = listed
                .iter()
                .rposition(|listed| goes(&listed.name))
                .map_or(0, |last| last + 1);
            let names = listed[..end]
                .iter()
                .filter(|listed| goes(&listed.name) || matches!(listed.manifest, Err(Error::Damaged { .. })));
            let names = names.map(|listed| listed.name.clone()).collect();
            Ok(Outdated { names, reasons })
        })
    }

    /// Returns whether any of the `candidates` passes verification as a replacement for the `doomed` backups. Adds the
    /// candidates that fail to `damaged`.
    async fn has_sound<'m>(
        &self,
        candidates: Vec<&'m Manifest>,
        doomed: &[&Manifest],
        damaged: &mut Vec<&'m Manifest>,
    ) -> Result<bool> {
        for candidate in candidates {
            if damaged.contains(&candidate) {
                continue;
            }
            match self.verify_against(candidate, doomed).await {
                Ok(()) => return Ok(true),
                // Without the key, the candidate cannot be verified. Accepting it is safe, because `delete_all` refuses
                // to run without the key of a remaining backup with content. So only a dry run uses this result.
                Err(Error::Key(_)) if candidate.content.is_some() => return Ok(true),
                Err(Error::Key(_) | Error::Damaged { .. } | Error::NotFound(_) | Error::Place { .. }) => {
                    damaged.push(candidate)
                }
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Deletes one backup.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if the backup does not exist, and otherwise like [`BackupLocation::delete_all`].
    pub async fn delete(&self, client: &Client, name: &str) -> Result<Deleted> {
        let deleted = self.delete_all(client, &[name.to_owned()]).await?;
        // An interrupted deletion may have left only bundles. Freeing those counts as success.
        if deleted.names.is_empty() && deleted.freed_bytes == 0 {
            return Err(Error::NotFound(format!("there is no backup {name} in {self}")));
        }
        Ok(deleted)
    }

    /// Deletes these backups, and frees all content that no remaining backup needs. For a backup without content, it
    /// also deletes the backup's snapshot. Only that step needs the cluster.
    ///
    /// # Errors
    /// Fails with [`Error::Key`], [`Error::Place`] or [`Error::Cluster`] if the key, the backup location or the cluster
    /// is unusable. Fails with [`Error::Damaged`] if a remaining backup is so damaged that its blocks are unknown. The
    /// call can safely be repeated.
    pub fn delete_all<'a>(
        &'a self,
        client: &'a Client,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<Deleted>> {
        Box::pin(async move {
            let listed = self.list().await?;
            let states = self.names_with(".state").await?;
            let readable = || listed.iter().filter_map(|listed| listed.manifest.as_ref().ok());
            for stays in readable().filter(|manifest| {
                manifest.content.is_some() && manifest.is_intact() && !names.contains(&manifest.name)
            }) {
                self.check_key(stays)?;
            }
            let mut deleted = Deleted::default();
            let mut snapshots = Vec::new();
            for name in names {
                if !states.contains(name) && !listed.iter().any(|listed| listed.name == *name) {
                    continue;
                }
                self.remove_steps(name).await?;
                self.remove(&format!("{name}.json")).await?;
                match readable().find(|manifest| manifest.name == *name && manifest.content.is_some()) {
                    // Remove the metadata right away. On a full disk, this makes room for the sweep.
                    Some(manifest) => self.remove(&manifest.state()).await?,
                    None => self.remove(&format!("{name}.state")).await?,
                }
                let is_plain = |manifest: &Manifest| manifest.name == *name && manifest.content.is_none();
                snapshots.extend((states.contains(name) || readable().any(is_plain)).then_some(name));
                deleted.names.push(name.clone());
            }
            self.remove_leftovers(client).await;
            let freed = self.sweep().await;
            for name in snapshots {
                match client.delete_snapshot(name).await {
                    // `NotFound` means that the cluster has already deleted the snapshot.
                    Ok(()) | Err(minfs_client::Error::NotFound(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            deleted.freed_bytes = freed?;
            Ok(deleted)
        })
    }
}
