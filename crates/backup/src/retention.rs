//! Which backups the rules keep. It is pure.
//!
//! Invariant: one wrong reading of a clock makes no backup outdated. So an age is a sum of the gaps between backups, and a gap that
//! is much longer than the others is not believed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chrono::{DateTime, Datelike, Utc};
use minfs_proto::cluster_id::without_epoch;

use crate::manifest::{Manifest, time_of};

/// Without a schedule, every gap up to this length is believed.
const DAY: Duration = Duration::from_secs(24 * 3600);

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
    /// The usual time between two backups. `None`: the median.
    pub every: Option<Duration>,
}

/// A backup must not displace one with a higher number: 2 with all content, 1 with a part of it, 0 without.
pub(crate) fn rank(manifest: &Manifest) -> u8 {
    manifest
        .content
        .as_ref()
        .map_or(0, |content| 1 + u8::from(content.unreadable_files == 0))
}

/// The backups in groups of one cluster and one rank.
pub(crate) fn series<'m>(manifests: impl IntoIterator<Item = &'m Manifest>) -> Vec<Vec<&'m Manifest>> {
    let mut series = BTreeMap::<_, Vec<_>>::new();
    for manifest in manifests {
        let key = (without_epoch(&manifest.cluster), rank(manifest));
        series.entry(key).or_default().push(manifest);
    }
    series.into_values().collect()
}

fn time(manifest: &Manifest) -> DateTime<Utc> {
    time_of(&manifest.name).unwrap_or_default()
}

impl Keep {
    /// The backups that no rule keeps, and whether a gap was not believed. `manifests`: the oldest first.
    pub(crate) fn outdated<'m>(
        &self,
        manifests: &'m [Manifest],
        now: DateTime<Utc>,
    ) -> (Vec<&'m Manifest>, bool) {
        let Some(newest) = manifests.last() else {
            return (Vec::new(), false);
        };
        let times: Vec<_> = manifests.iter().map(time).chain([now]).collect();
        // `None`: the clock went back.
        let gaps = Vec::from_iter(times.windows(2).map(|pair| (pair[1] - pair[0]).to_std().ok()));
        let mut sorted: Vec<_> = gaps.iter().flatten().collect();
        sorted.sort();
        let median = sorted.get(sorted.len().saturating_sub(1) / 2).copied().copied();
        let usual = self.every.unwrap_or(median.unwrap_or_default().max(DAY / 2));
        let is_jump = |at: usize| gaps[at].is_none_or(|gap| gap > usual.saturating_mul(2));
        // The time of the newest backup is believed when another one has followed.
        let is_in_doubt = |at: usize| at + 2 >= gaps.len() && is_jump(at);
        // The gap after a clock that went back may be the way from there.
        let is_doubled = |at: usize| at > 0 && gaps[at - 1].is_none() || gaps.get(at + 1) == Some(&None);
        let (mut kept, mut age) = (BTreeSet::from([&*newest.name]), Duration::ZERO);
        for (at, manifest) in manifests.iter().enumerate().rev() {
            age += match gaps[at] {
                Some(gap) if !is_jump(at) => gap,
                Some(_) if !is_in_doubt(at) && !is_doubled(at) => usual,
                Some(_) | None => Duration::ZERO,
            };
            let is_young = age < self.within;
            kept.extend((is_young || self.all_with_content && rank(manifest) > 0).then_some(&*manifest.name));
        }
        // Either end of a step back may be wrong, and so may the newest backup after a jump.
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
            // A backup whose time may be wrong takes the period of no other one.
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

    /// Those of a series that the rules for days, weeks and months keep.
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
        let (outdated, _) = keep.outdated(all, now);
        let kept = all.iter().filter(|manifest| !outdated.contains(manifest));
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
    fn one_wrong_clock_makes_no_backup_outdated_and_ends_no_prune() {
        let (within, every) = (Duration::from_secs(30 * 3600), Duration::from_secs(6 * 3600));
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
