//! Decides which backups stay, and deletes the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chrono::{DateTime, Datelike, TimeDelta, Utc};
use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_proto::cluster_id::without_epoch;

use crate::manifest::{Manifest, time_of};
use crate::place::{is_in_future, newest_among, newest_by_log};
use crate::{Error, Place, Result};

/// Which backups stay. Each rule keeps some, and the newest one always stays. Days, weeks and months are those of UTC, and count
/// only if they have a backup.
#[derive(Clone, Copy, Debug, Default)]
pub struct Keep {
    /// All that are younger.
    pub within: Duration,
    /// So many of the newest ones.
    pub last: usize,
    /// The newest one of so many days.
    pub daily: usize,
    /// The same for weeks, which begin on Monday.
    pub weekly: usize,
    /// The same for months.
    pub monthly: usize,
    /// All with content.
    pub all_with_content: bool,
}

/// What was deleted.
#[derive(Debug, Default)]
pub struct Deleted {
    /// The backups.
    pub names: Vec<String>,
    /// The bytes of bundles that no backup needed any more.
    pub freed_bytes: u64,
}

/// A state without a manifest is left alone for so long at least: it may be that of a backup that is being made.
const UNFINISHED: Duration = Duration::from_secs(24 * 3600);

fn before(now: DateTime<Utc>, age: Duration) -> DateTime<Utc> {
    let age = TimeDelta::from_std(age).ok();
    age.and_then(|age| now.checked_sub_signed(age))
        .unwrap_or(DateTime::<Utc>::MIN_UTC)
}

impl Keep {
    /// The backups that no rule keeps. `manifests` are in the order of their names.
    fn outdated(&self, manifests: &[Manifest], now: DateTime<Utc>) -> Vec<String> {
        // A backup that holds less must not displace one that holds more.
        let mut series: BTreeMap<_, Vec<Manifest>> = BTreeMap::new();
        for manifest in manifests {
            let is_whole = manifest
                .content
                .as_ref()
                .map(|content| content.unreadable_files == 0);
            series
                .entry((without_epoch(&manifest.cluster), is_whole))
                .or_default()
                .push(manifest.clone());
        }
        let mut kept: BTreeSet<&str> = newest_ones(manifests).collect();
        for ((_, is_whole), backups) in &series {
            kept.extend(self.counted(backups));
            kept.extend(newest_ones(backups).filter(|_| *is_whole == Some(true)));
        }
        let limit = before(now, self.within);
        let is_old = |manifest: &Manifest| time_of(&manifest.name).is_some_and(|begun| begun < limit);
        // The age of a backup whose name is in the future is that of the next one.
        let is_outlived = |own: &Manifest| {
            is_in_future(&own.name) && manifests.iter().any(|later| is_old(later) && later.is_after(own))
        };
        let outdated = manifests.iter().filter(|manifest| {
            let is_kept =
                kept.contains(&*manifest.name) || self.all_with_content && manifest.content.is_some();
            !is_kept && (is_old(manifest) || is_outlived(manifest))
        });
        outdated.map(|manifest| manifest.name.clone()).collect()
    }

    /// Those of a series that the rules with a number keep.
    fn counted<'m>(&self, series: &'m [Manifest]) -> Vec<&'m str> {
        type Period = fn(DateTime<Utc>) -> (i32, i64);
        let rules: [(usize, Period); 4] = [
            (self.last, |time| (0, time.timestamp_millis())),
            (self.daily, |time| (time.year(), time.ordinal().into())),
            (self.weekly, |time| {
                (time.iso_week().year(), time.iso_week().week().into())
            }),
            (self.monthly, |time| (time.year(), time.month().into())),
        ];
        let kept = rules.into_iter().flat_map(|(count, period)| {
            let mut names: Vec<_> = series.iter().rev().map(|manifest| &*manifest.name).collect();
            names.retain(|name| !is_in_future(name));
            names.dedup_by_key(|name| time_of(name).map(period));
            names.into_iter().take(count)
        });
        kept.collect()
    }
}

/// The newest backup by the clocks, and by the log.
fn newest_ones(manifests: &[Manifest]) -> impl Iterator<Item = &str> {
    let newest = [newest_among(manifests), newest_by_log(manifests)];
    newest.into_iter().flatten().map(|manifest| &*manifest.name)
}

impl Place {
    /// The backups that `keep` does not keep, and what is left of backups without content that were not finished.
    ///
    /// # Errors
    /// [`Error::Place`].
    pub fn outdated<'a>(&'a self, keep: &'a Keep) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            let (states, manifests, now) = (
                self.names_with(".state").await?,
                self.manifests().await?,
                Utc::now(),
            );
            let mut outdated = keep.outdated(&manifests, now);
            let (limit, newest) = (before(now, keep.within.max(UNFINISHED)), self.newest().await?);
            outdated.extend(states.into_iter().filter(|name| {
                let is_backup = manifests.iter().any(|manifest| manifest.name == *name);
                !is_backup
                    && Some(name) != newest.as_ref()
                    && time_of(name).is_some_and(|begun| begun < limit)
            }));
            outdated.sort();
            Ok(outdated)
        })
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
            for stays in
                readable().filter(|manifest| manifest.content.is_some() && !names.contains(&manifest.name))
            {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Content;
    use crate::place::tests::manifest;

    const HOUR: i64 = 3_600_000;

    /// Wednesday, 2025-01-01, 00:00.
    const NEW_YEAR: i64 = 1_735_689_600_000;

    fn whole(hour: i64) -> Manifest {
        let content = Some(Content::default());
        Manifest {
            content,
            ..manifest(NEW_YEAR + hour * HOUR, "a", hour as u64)
        }
    }

    /// The days and hours of the backups that stay, an hour after the last one.
    fn kept(keep: Keep, all: &[Manifest]) -> Vec<String> {
        let now = time_of(&all.last().unwrap().name).unwrap() + TimeDelta::hours(1);
        let outdated = keep.outdated(all, now);
        let kept = all.iter().filter(|manifest| !outdated.contains(&manifest.name));
        kept.map(|manifest| manifest.name[11..18].to_owned()).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_backup_of_its_periods() {
        // Twice a day, until Tuesday, March 11.
        let all: Vec<_> = (0..140).map(|n| whole(12 * n)).collect();
        let none = Keep::default();
        let within = Duration::from_secs(26 * 3600);
        for (keep, expected) in [
            (none, "0311T12"),
            (Keep { last: 2, ..none }, "0311T00 0311T12"),
            (Keep { within, ..none }, "0310T12 0311T00 0311T12"),
            (Keep { daily: 3, ..none }, "0309T12 0310T12 0311T12"),
            (Keep { weekly: 3, ..none }, "0302T12 0309T12 0311T12"),
            (
                Keep {
                    last: 2,
                    monthly: 9,
                    ..none
                },
                "0131T12 0228T12 0311T00 0311T12",
            ),
        ] {
            assert_eq!(kept(keep, &all).join(" "), expected, "{keep:?}");
        }
    }

    #[test]
    fn no_backup_displaces_one_that_holds_more_or_is_of_another_cluster() {
        let mut all: Vec<_> = (0..8).map(whole).collect();
        all[0].cluster = "b".to_owned();
        all[4].content.as_mut().unwrap().unreadable_files = 1;
        for manifest in &mut all[5..] {
            manifest.content = None;
        }
        let none = Keep::default();
        assert_eq!(kept(none, &all), ["0101T00", "0101T03", "0101T07"]);
        assert_eq!(kept(Keep { last: 2, ..none }, &all).len(), 6);
        assert_eq!(
            kept(
                Keep {
                    all_with_content: true,
                    ..none
                },
                &all
            )
            .len(),
            6
        );
    }
}
