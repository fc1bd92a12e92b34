//! Deletes backups.
//!
//! Invariant: a prune deletes a backup only if a newer one stays that holds as much, and has just been found sound.

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_proto::cluster_id::without_epoch;

use crate::order::last_of_rivals;
use crate::retention::{rank, series};
use crate::{Error, Keep, Manifest, Place, Result};

/// What a prune may delete.
#[derive(Debug, Default)]
pub struct Outdated {
    /// The backups, the oldest first.
    pub names: Vec<String>,
    /// Why others stay that seem outdated.
    pub reasons: Vec<String>,
}

/// What was deleted.
#[derive(Debug, Default)]
pub struct Deleted {
    /// The backups.
    pub names: Vec<String>,
    /// The bytes of bundles that no backup needed any more.
    pub freed_bytes: u64,
}

impl Place {
    /// The backups that `keep` does not keep, and that a sound one replaces.
    ///
    /// # Errors
    /// [`Error::Place`].
    pub fn outdated<'a>(&'a self, keep: &'a Keep) -> BoxFuture<'a, Result<Outdated>> {
        self.outdated_at(keep, chrono::Utc::now())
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
                    // The oldest differs least from those that go, so it is the quickest to check.
                    let newer = all.iter().skip_while(|other| *other != last).skip(1);
                    if self
                        .has_sound(newer.filter(replaces).collect(), &doomed, &mut damaged)
                        .await?
                    {
                        break;
                    }
                    reasons.push(format!(
                        "{} stays: no newer backup that holds as much is sound",
                        last.name
                    ));
                    outdated.retain(|other| *other != last);
                    doomed.pop();
                }
            }
            // No rule can judge a damaged manifest, and nothing is freed while it is there. It goes with a newer backup.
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

    /// Whether one of the `candidates` is sound wherever one of the `doomed` may be. Adds those that are not to `damaged`.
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
                // Without the key, no content is deleted.
                Ok(()) | Err(Error::Key(_)) => return Ok(true),
                Err(Error::Damaged { .. } | Error::NotFound(_) | Error::Place { .. }) => {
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
    /// [`Error::NotFound`], and those of [`Place::delete_all`].
    pub async fn delete(&self, client: &Client, name: &str) -> Result<Deleted> {
        let deleted = self.delete_all(client, &[name.to_owned()]).await?;
        // An interrupted deletion leaves only bundles.
        match deleted.names.is_empty() && deleted.freed_bytes == 0 {
            true => Err(Error::NotFound(format!("there is no backup {name} in {self}"))),
            false => Ok(deleted),
        }
    }

    /// Deletes these backups, and frees all content that no other one needs. Of a backup without content it also deletes the
    /// snapshot: only that needs the cluster.
    ///
    /// # Errors
    /// [`Error::Key`], [`Error::Place`], [`Error::Cluster`]; [`Error::Damaged`]: it is not known what a backup needs. It can be
    /// repeated.
    pub fn delete_all<'a>(
        &'a self,
        client: &'a Client,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<Deleted>> {
        Box::pin(async move {
            let (listed, states) = (self.list().await?, self.names_with(".state").await?);
            let readable = || listed.iter().filter_map(|listed| listed.manifest.as_ref().ok());
            for stays in readable().filter(|manifest| {
                manifest.content.is_some() && manifest.is_intact() && !names.contains(&manifest.name)
            }) {
                self.check_key(stays)?;
            }
            let (mut deleted, mut snapshots) = (Deleted::default(), Vec::new());
            for name in names {
                if !states.contains(name) && !listed.iter().any(|listed| listed.name == *name) {
                    continue;
                }
                self.remove(&format!("{name}.json")).await?;
                match readable().find(|manifest| manifest.name == *name && manifest.content.is_some()) {
                    // On a full disk this makes room for the sweep.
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
                    // The cluster has deleted it already.
                    Ok(()) | Err(minfs_client::Error::NotFound(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            deleted.freed_bytes = freed?;
            Ok(deleted)
        })
    }
}
