//! Sorts backups from oldest to newest, and chooses the backup for a restore.
//!
//! Invariant: the order does not depend on any clock. It comes from the sequence numbers and log indexes in the
//! manifests. The time in a backup's name is used only if its manifest is unreadable or damaged.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use minfs_proto::cluster::cluster_id::{is_later_epoch, split};

use crate::{BackupLocation, Error, Manifest, Result};

/// How many manifests are read at once.
const MANIFESTS: usize = 16;

/// A backup in a list.
#[derive(Debug)]
pub struct Listed {
    /// The name of the backup.
    pub name: String,
    /// The backup's manifest, or the error from reading it.
    pub manifest: Result<Manifest>,
}

/// The backup that was chosen for a restore.
#[derive(Debug)]
pub struct Chosen {
    /// The manifest of the chosen backup.
    pub manifest: Manifest,
    /// One sentence about each relevant newer backup, which explains why it was not chosen. The list is empty if there
    /// is no newer backup.
    pub newer: Vec<String>,
}

impl Chosen {
    /// Returns a message that tells the user whether a newer backup exists.
    pub fn standing(&self) -> String {
        if self.newer.is_empty() {
            "It is the newest backup.".to_owned()
        } else {
            self.newer.join("\n")
        }
    }
}

/// Sorts backups from oldest to newest.
fn sorted(listed: Vec<Listed>) -> Vec<Listed> {
    let (mut sound, damaged): (Vec<_>, Vec<_>) = listed
        .into_iter()
        .partition(|listed| listed.manifest.as_ref().is_ok_and(Manifest::is_intact));
    let by_log = |listed: &Listed| {
        let manifest = listed.manifest.as_ref().ok();
        manifest.map(|manifest| (split(&manifest.cluster).1, manifest.log_index))
    };
    sound.sort_by_key(by_log);
    // Backups from release 0.4.0 have no sequence number. Such a backup sorts after the backups of earlier epochs, and
    // after those with a lower log index.
    let mut highest = 0;
    let numbered = sound.into_iter().map(|listed| {
        let own = listed.manifest.as_ref().map_or(0, |manifest| manifest.sequence);
        highest = highest.max(own);
        (if own > 0 { own } else { highest }, listed)
    });
    let mut numbered: Vec<_> = numbered.collect();
    numbered.sort_by_key(|(sequence, _)| *sequence);
    let mut all: Vec<_> = numbered.into_iter().map(|(_, listed)| listed).collect();
    for listed in damaged {
        let before = all.iter().rposition(|other| other.name < listed.name);
        all.insert(before.map_or(0, |at| at + 1), listed);
    }
    all
}

/// Detects another copy of `cluster` that writes to the same backup location, such as a server that was restored as a
/// rehearsal. Returns the newest backup of that copy, unless `cluster` has made two backups since. `manifests` must be
/// sorted from oldest to newest.
pub fn rival_of<'m>(cluster: &str, manifests: &'m [Manifest]) -> Option<&'m Manifest> {
    let is_own = |manifest: &Manifest| manifest.cluster == cluster;
    let at = manifests.iter().rposition(|manifest| !is_own(manifest))?;
    // Do not count the epochs from which this cluster was restored. They ended before this epoch made its first backup.
    let is_alive = manifests[..at].iter().any(is_own) || is_later_epoch(&manifests[at].cluster, cluster);
    (is_alive && manifests.len() - at <= 2).then(|| &manifests[at])
}

/// Finds writers (epochs or schedules) that have made a backup between two backups of another writer. For each, returns
/// its last backup, and the two surrounding backups that prove the overlap. A prune keeps all three, because it cannot
/// tell which writer is the original cluster. `manifests` must be sorted from oldest to newest.
pub(crate) fn last_of_rivals(manifests: &[Manifest]) -> Vec<[&Manifest; 3]> {
    let writers: [fn(&Manifest) -> Option<&String>; 2] = [|it| Some(&it.cluster), |it| it.schedule.as_ref()];
    let mut found = Vec::new();
    for writer in writers {
        let ends: BTreeMap<_, _> = manifests
            .iter()
            .enumerate()
            .filter_map(|(at, it)| Some((writer(it)?, at)))
            .collect();
        found.extend(ends.values().filter_map(|&last| {
            let goes_on = |it: &&Manifest| {
                writer(it).is_some_and(|other| ends[other] > last) && it.sequence < manifests[last].sequence
            };
            let before = manifests[..last].iter().rfind(goes_on)?;
            let after = manifests[last..].iter().find(|it| writer(it) == writer(before))?;
            Some([&manifests[last], before, after])
        }));
    }
    found
}

impl BackupLocation {
    /// Returns all backups, from oldest to newest.
    ///
    /// # Errors
    /// Fails with [`Error::Place`] if the backup location cannot be listed.
    pub fn list(&self) -> BoxFuture<'_, Result<Vec<Listed>>> {
        Box::pin(async move {
            let read = |name: String| async {
                let manifest = self.manifest(&name).await;
                Listed { name, manifest }
            };
            let manifests = stream::iter(self.names().await?).map(read);
            let mut listed: Vec<_> = manifests.buffered(MANIFESTS).collect().await;
            listed.retain(|listed| !matches!(listed.manifest, Err(Error::NotFound(_))));
            Ok(sorted(listed))
        })
    }

    /// Returns whether the follower of `base` has followed a restored site even after the original made the backup `other`.
    async fn has_outlasted(&self, base: &Manifest, other: &Manifest) -> Result<bool> {
        Ok(is_later_epoch(&base.cluster, &other.cluster)
            && self.status_of(base).await?.complete_until > Some(other.time))
    }

    /// Returns the last step that is newer than the backup `newest`, or else that backup. The steps after one of the
    /// `earlier` backups may have gone on beside it. Also returns the damage that makes later steps unusable.
    ///
    /// # Errors
    /// Fails if the backup location cannot be read, or if the key is missing or wrong.
    pub async fn with_later_steps(
        &self,
        newest: &Manifest,
        earlier: &[&Manifest],
    ) -> Result<(Manifest, Option<Error>)> {
        let followed = earlier
            .iter()
            .copied()
            .chain([newest])
            .rfind(|it| it.followed.is_some());
        let Some(base) = followed else {
            return Ok((newest.clone(), None));
        };
        if base.cluster != newest.cluster && !self.has_outlasted(base, newest).await? {
            return Ok((newest.clone(), None));
        }
        let (last, damage) = self.last_step(base, self.wanted_time).await?;
        if damage.is_some() {
            self.report_damage(base).await;
        }
        Ok((
            std::cmp::max_by_key(last, newest.clone(), |it| (split(&it.cluster).1, it.log_index)),
            damage,
        ))
    }

    /// Chooses the backup to restore: the one called `name`, or else the newest one with undamaged metadata. If
    /// `needs_content` is set, only backups with content are considered.
    ///
    /// # Errors
    /// Fails with the same errors as [`BackupLocation::find`].
    pub fn choose(&self, name: Option<String>, needs_content: bool) -> BoxFuture<'_, Result<Chosen>> {
        Box::pin(async move {
            let all = match (self.list().await, &name) {
                // A named backup needs no listing. The S3 credentials may allow reading but not listing.
                (Err(_), Some(_)) => Vec::new(),
                (all, _) => all?,
            };
            let readable = all.iter().filter_map(|listed| listed.manifest.as_ref().ok());
            let candidates = readable
                .clone()
                .filter(|manifest| !needs_content || manifest.content.is_some());
            let mut candidates: Vec<_> = candidates.filter(|_| name.is_none()).collect();
            let mut newer = Vec::new();
            if let Some(wanted) = self.wanted_time
                && let Some(oldest) = candidates.iter().map(|it| it.time).min()
            {
                if wanted < oldest {
                    let oldest = minfs_daemon::settings::times::in_message(oldest);
                    return Err(Error::NotFound(format!(
                        "the oldest backup in {self} is from {oldest}"
                    )));
                }
                candidates.retain(|manifest| manifest.time <= wanted);
                candidates.sort_by_key(|manifest| manifest.time);
            }
            // The last remaining candidate is not verified here. If it is damaged too, the restore reports that.
            while let [_, .., newest] = candidates[..]
                && let Err(error @ Error::Damaged { .. }) = self.verify_metadata(newest).await
            {
                newer.push(format!("A newer backup exists, but {error}."));
                candidates.pop();
            }
            let manifest = match candidates.pop() {
                Some(newest) => newest.clone(),
                None => self.find(name.clone(), needs_content).await?,
            };
            // Anybody who can write to the location can add an unencrypted backup to the encrypted ones.
            if self.has_key() && manifest.key_id.is_none() {
                let lacks = format!(
                    "{self}/{} is not encrypted, so the key does not prove who made it",
                    manifest.name
                );
                if name.is_none() && readable.clone().any(|it| it.key_id.is_some()) {
                    return Err(Error::Key(format!("{lacks}. To take it all the same, name it")));
                }
                newer.push(format!("{lacks}."));
            }
            let (chosen, damage) = match name {
                Some(_) => (manifest.clone(), None),
                None => self.with_later_steps(&manifest, &candidates).await?,
            };
            newer.extend(damage.map(|why| format!("Newer steps exist, but {why}.")));
            if self.wanted_time.is_some() {
                newer.push(format!(
                    "It has the state of {}.",
                    minfs_daemon::settings::times::in_message(chosen.time)
                ));
            } else if name.is_some() && manifest.followed.is_some() {
                newer.push("Newer steps may exist.".to_owned());
            }
            let after = all
                .iter()
                .skip_while(|listed| listed.name != manifest.base().name)
                .skip(1);
            let unreadable = after.clone().filter_map(|listed| listed.manifest.as_ref().err());
            newer.extend(unreadable.map(|error| format!("A newer backup may exist, but {error}.")));
            let newest = after.filter_map(|listed| listed.manifest.as_ref().ok()).last();
            newer.extend(newest.and_then(
                |Manifest {
                     name: newest,
                     content,
                     ..
                 }| {
                    match content {
                        None => Some(format!(
                            "A newer backup exists, but it is metadata only: {newest}."
                        )),
                        Some(_) => name
                            .is_some()
                            .then(|| format!("A newer backup exists: {newest}.")),
                    }
                },
            ));
            let manifests: Vec<_> = readable.filter(|it| it.is_intact()).cloned().collect();
            newer.extend(rival_of(&chosen.cluster, &manifests).filter(|_| name.is_none()).map(|rival| {
                format!(
                    "Another cluster, perhaps a rehearsal, has written to this place, too. Its newest backup is {}.",
                    rival.name
                )
            }));
            Ok(Chosen {
                manifest: chosen,
                newer,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::place::tests::manifest;

    #[test]
    fn neither_names_nor_the_numbers_of_epochs_decide_the_order() {
        // Each backup is (time, cluster id with epoch, log index, sequence number).
        let made = [
            (9, "a", 10, 0),
            (1, "a", 20, 1),
            (8, "a", 30, 0),
            (3, "a.9", 25, 2),
            (2, "a.5", 26, 3),
            (4, "a", 40, 4),
        ];
        let made = made.map(|(time, cluster, log_index, sequence)| Manifest {
            sequence,
            ..manifest(time, cluster, log_index)
        });
        let mut listed = Vec::from(made.clone().map(|made| Listed {
            name: made.name.clone(),
            manifest: Ok(made),
        }));
        listed.sort_by(|a, b| a.name.cmp(&b.name));
        assert_eq!(
            Vec::from_iter(sorted(listed).into_iter().map(|listed| listed.manifest.unwrap())),
            made
        );
    }

    #[test]
    fn the_last_backup_of_a_rival_is_found_when_it_has_died() {
        for (written, expected) in [
            ("a a a.1 a.1", None),
            ("a a.1 a a.1 a.1", Some((2, 1))),
            ("a.1 a a.1", Some((1, 0))),
        ] {
            let made = |(cluster, sequence)| Manifest {
                sequence,
                ..manifest(1, cluster, 1)
            };
            let all = Vec::from_iter(written.split(' ').zip(0..).map(made));
            let found = last_of_rivals(&all)
                .pop()
                .map(|[last, before, _]| (last.sequence, before.sequence));
            assert_eq!(found, expected, "{written}");
        }
    }

    #[test]
    fn two_epochs_that_write_in_turns_are_rivals() {
        for (written, of_original, of_restored) in [
            ("a a a.1", true, false),
            ("a.1", true, false),
            ("a a.1 a", true, true),
            ("a a.1 a a.1", true, true),
            ("a a.1 a a", false, true),
            ("a a.1 a a.1 a.1", true, false),
        ] {
            let all = Vec::from_iter(written.split(' ').map(|cluster| manifest(1, cluster, 1)));
            assert_eq!(
                ["a", "a.1"].map(|own| rival_of(own, &all).is_some()),
                [of_original, of_restored],
                "{written}"
            );
        }
    }
}
