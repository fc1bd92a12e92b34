//! Decides which backups the retention rules keep. This module does no I/O, and reads no clock.
//!
//! Invariant: a single wrong clock reading never makes a backup outdated. So the age of a backup is the sum of the gaps
//! between the backups that follow it, and a gap of more than twice the usual length is not trusted. It counts as one
//! usual gap at most. For example, if backups are daily and the clock jumps ahead by a year, the earlier backups age by
//! a day at most.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chrono::{DateTime, Datelike, Utc};
use minfs_proto::cluster::cluster_id::without_epoch;

use crate::manifest::{Manifest, time_of};

/// If the interval of the schedule is unknown, every gap between backups of up to this length is trusted.
const DAY: Duration = Duration::from_hours(24);

/// The retention rules. A backup is kept if any rule keeps it, and the newest backup is always kept. Days, weeks and
/// months are in UTC, and only those that contain a backup are counted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Keep {
    /// Keeps all backups that are younger than this.
    pub within: Duration,
    /// Keeps this number of newest backups.
    pub last: usize,
    /// Keeps the newest backup of each day, for this number of days.
    pub daily: usize,
    /// Keeps the newest backup of each week, for this number of weeks. A week begins on Monday.
    pub weekly: usize,
    /// Keeps the newest backup of each month, for this number of months.
    pub monthly: usize,
    /// Whether to keep all backups that have content.
    pub all_with_content: bool,
    /// The usual interval between two backups. If `None`, the median of the actual gaps is used.
    pub every: Option<Duration>,
}

/// Returns how complete a backup is: 2 with all content, 1 with a part of the content, and 0 with only metadata. A
/// backup never replaces one with a higher rank.
pub(crate) fn rank(manifest: &Manifest) -> u8 {
    manifest
        .content
        .as_ref()
        .map_or(0, |content| 1 + u8::from(content.unreadable_files == 0))
}

/// Groups the backups by cluster and by rank.
pub(crate) fn series<'m>(manifests: impl IntoIterator<Item = &'m Manifest>) -> Vec<Vec<&'m Manifest>> {
    let mut series = BTreeMap::<_, Vec<_>>::new();
    for manifest in manifests {
        let key = (without_epoch(&manifest.cluster), rank(manifest));
        series.entry(key).or_default().push(manifest);
    }
    series.into_values().collect()
}

fn time(manifest: &Manifest) -> DateTime<Utc> {
    manifest
        .followed
        .as_ref()
        .map(|it| it.at)
        .or(time_of(&manifest.name))
        .unwrap_or_default()
}

impl Keep {
    /// Returns the backups that no rule keeps, and whether a recent gap was distrusted as a possible clock error.
    /// `manifests` must be sorted from oldest to newest.
    pub(crate) fn outdated<'m>(
        &self,
        manifests: &'m [Manifest],
        now: DateTime<Utc>,
    ) -> (Vec<&'m Manifest>, bool) {
        let Some(newest) = manifests.last() else {
            return (Vec::new(), false);
        };
        let times: Vec<_> = manifests.iter().map(time).chain([now]).collect();
        // A gap is `None` where the clock went backwards.
        let gaps = Vec::from_iter(times.windows(2).map(|pair| (pair[1] - pair[0]).to_std().ok()));
        let mut sorted: Vec<_> = gaps.iter().flatten().collect();
        sorted.sort();
        let median = sorted.get(sorted.len().saturating_sub(1) / 2).copied().copied();
        let usual = self.every.unwrap_or(median.unwrap_or_default().max(DAY / 2));
        let is_jump = |at: usize| gaps[at].is_none_or(|gap| gap > usual.saturating_mul(2));
        // Distrust a long gap just before or after the newest backup, until another backup has confirmed that time.
        let is_in_doubt = |at: usize| at + 2 >= gaps.len() && is_jump(at);
        // A long gap next to a backward step may be the other half of the same clock error, so it does not count.
        let is_doubled = |at: usize| at > 0 && gaps[at - 1].is_none() || gaps.get(at + 1) == Some(&None);
        let mut kept = BTreeSet::from([&*newest.name]);
        let mut age = Duration::ZERO;
        let mut age_of_next = Duration::ZERO;
        for (at, manifest) in manifests.iter().enumerate().rev() {
            // The steps after a follower's backup reach up to its next backup.
            let has_young_steps = manifest.followed.is_some() && age_of_next < self.within;
            age += match gaps[at] {
                Some(gap) if !is_jump(at) => gap,
                Some(_) if !is_in_doubt(at) && !is_doubled(at) => usual,
                Some(_) | None => Duration::ZERO,
            };
            if manifest.followed.is_some() {
                age_of_next = age;
            }
            let is_young = age < self.within || has_young_steps;
            kept.extend((is_young || self.all_with_content && rank(manifest) > 0).then_some(&*manifest.name));
        }
        // The time may be wrong for both backups around a backward step, and for the newest backup if it follows a
        // jump.
        let ends_of_steps = (0..gaps.len())
            .filter(|at| gaps[*at].is_none())
            .flat_map(|at| [at, at + 1]);
        let after_jump = (gaps.len() > 1 && is_jump(gaps.len() - 2)).then_some(gaps.len() - 1);
        let doubted: Vec<_> = ends_of_steps
            .chain(after_jump)
            .filter_map(|at| manifests.get(at))
            .collect();
        for backups in series(manifests) {
            let whole = backups.last().filter(|last| rank(last) == 2);
            let last = backups.iter().rev().take(self.last).chain(whole);
            kept.extend(last.map(|manifest| &*manifest.name));
            // Also apply the rules without the doubtful backups, so that a wrong date never takes another backup's day,
            // week or month.
            let believed = backups
                .iter()
                .copied()
                .filter(|manifest| !doubted.contains(manifest));
            kept.extend(self.of_periods(believed.clone().filter(|manifest| time(manifest) <= now)));
            kept.extend(self.of_periods(believed));
            kept.extend(self.of_periods(backups.iter().copied()));
        }
        let is_kept = |manifest: &&Manifest| kept.contains(&*manifest.name);
        let is_old = |manifest: &Manifest| (now - time(manifest)).to_std().is_ok_and(|age| age > self.within);
        let doubts =
            !self.within.is_zero() && (0..gaps.len()).any(is_in_doubt) && manifests.iter().any(is_old);
        (
            manifests.iter().filter(|manifest| !is_kept(manifest)).collect(),
            doubts,
        )
    }

    /// Returns the names of the backups in `series` that the daily, weekly and monthly rules keep.
    fn of_periods<'m>(&self, series: impl DoubleEndedIterator<Item = &'m Manifest> + Clone) -> Vec<&'m str> {
        type Period = fn(DateTime<Utc>) -> (i32, u32);
        let rules: [(usize, Period); 3] = [
            (self.daily, |time| (time.year(), time.ordinal())),
            (self.weekly, |time| {
                (time.iso_week().year(), time.iso_week().week())
            }),
            (self.monthly, |time| (time.year(), time.month())),
        ];
        let kept = rules.into_iter().flat_map(|(count, period)| {
            let mut seen = BTreeSet::new();
            let newest = series
                .clone()
                .rev()
                .filter(move |manifest| seen.insert(period(time(manifest))));
            newest.take(count)
        });
        kept.map(|manifest| &*manifest.name).collect()
    }
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;
    use crate::ContentSummary;
    use crate::place::tests::manifest;

    const HOUR: i64 = 3_600_000;

    /// Wednesday, 2025-01-01, 00:00.
    const NEW_YEAR: i64 = 1_735_689_600_000;

    fn whole(hour: i64) -> Manifest {
        let content = Some(ContentSummary::default());
        Manifest {
            content,
            ..manifest(NEW_YEAR + hour * HOUR, "a", hour as u64)
        }
    }

    /// Returns the day and hour of each backup that is kept by a prune one hour after the last backup.
    fn kept(keep: Keep, all: &[Manifest]) -> Vec<String> {
        let now = time_of(&all.last().unwrap().name).unwrap() + TimeDelta::hours(1);
        let (outdated, _) = keep.outdated(all, now);
        let kept = all.iter().filter(|manifest| !outdated.contains(manifest));
        kept.map(|manifest| manifest.name[11..18].to_owned()).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_backup_of_its_periods() {
        // Make two backups a day, until Tuesday, March 11.
        let all: Vec<_> = (0..140).map(|n| whole(12 * n)).collect();
        let none = Keep::default();
        let within = Duration::from_hours(26);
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
    fn one_wrong_clock_makes_no_backup_outdated_and_ends_no_prune() {
        let within = Duration::from_hours(30);
        let every = Duration::from_hours(6);
        for every in [None, Some(every)] {
            let keep = Keep {
                within,
                every,
                daily: 4,
                ..Keep::default()
            };
            let outdated = |all: &[Manifest], now| {
                Vec::from_iter(keep.outdated(all, now).0.iter().map(|old| old.log_index))
            };
            let right: Vec<_> = (0..40).map(|n| whole(6 * n)).collect();
            let expected = outdated(&right, time(&right[39]));
            for hours in [-8760, -100, 100, 8760] {
                let mut all = right.clone();
                let wrong = time(&all[39]) + TimeDelta::hours(hours);
                assert!(
                    outdated(&all, wrong).iter().all(|old| expected.contains(old)),
                    "{hours}"
                );
                all.push(Manifest {
                    name: crate::name_at(wrong.timestamp_millis()),
                    ..whole(235)
                });
                assert!(
                    outdated(&all, wrong).iter().all(|old| expected.contains(old)),
                    "{hours}"
                );
                all.extend((40..60).map(|n| whole(6 * n)));
                assert!(all.len() - outdated(&all, time(&all[60])).len() <= 8, "{hours}");
            }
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
