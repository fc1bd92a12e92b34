//! Stores the *conditions* that other servers report to this MetaServer: their current problems and their data
//! directories. The reports are kept only in memory, and expire quickly.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::admin::Condition;
use prost::Message;
use tokio::sync::watch;

/// How long a report stays valid.
const LASTS: Duration = Duration::from_secs(10);

/// The maximum number of servers whose reports are kept.
const MAX_REPORTERS: usize = 1024;
/// The maximum number of problems, and of directories, in one report.
const MAX_ENTRIES: usize = 128;
/// The maximum length of each text in a report, in characters.
const MAX_CHARS: usize = 1000;

/// The problems and data directories that each server has last reported to this MetaServer.
#[derive(Default)]
pub(super) struct Conditions(watch::Sender<BTreeMap<u64, (Instant, Condition)>>);

impl Conditions {
    pub fn record(
        &self,
        reporter: u64,
        Condition {
            problems,
            directories,
            needs_both_disks,
            entrance,
        }: Condition,
        now: Instant,
    ) {
        let short = |text: String| String::from_iter(text.chars().take(MAX_CHARS));
        let directories = directories.into_iter().take(MAX_ENTRIES);
        let condition = Condition {
            problems: problems.into_iter().take(MAX_ENTRIES).map(short).collect(),
            directories: directories.map(|(name, dir)| (short(name), short(dir))).collect(),
            needs_both_disks,
            entrance: entrance.filter(|it| it.encoded_len() <= MAX_ENTRIES * MAX_CHARS),
        };
        self.0.send_modify(|all| {
            all.retain(|other, (at, _)| *other != reporter && now < *at + LASTS);
            if all.len() < MAX_REPORTERS {
                all.insert(reporter, (now, condition));
            }
        });
    }

    /// Merges all unexpired reports into one, with at most `MAX_ENTRIES` problems and as many directories.
    pub fn all(&self, now: Instant) -> Condition {
        let reports = self.0.borrow();
        let current = || {
            reports
                .values()
                .filter(|(at, _)| now < *at + LASTS)
                .map(|(_, it)| it)
        };
        let directories = current().flat_map(|it| it.directories.clone());
        Condition {
            problems: current()
                .flat_map(|it| it.problems.clone())
                .take(MAX_ENTRIES)
                .collect(),
            directories: directories.take(MAX_ENTRIES).collect(),
            needs_both_disks: current().any(|it| it.needs_both_disks),
            entrance: current().find_map(|it| it.entrance.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_replaces_the_last_one_of_its_reporter_and_expires() {
        let (conditions, now) = (Conditions::default(), Instant::now());
        let with = |problem: &str| Condition {
            problems: vec![problem.to_owned()],
            ..Condition::default()
        };
        conditions.record(1, with("old"), now);
        conditions.record(2, with("other"), now);
        conditions.record(1, with("new"), now + LASTS / 2);
        assert_eq!(conditions.all(now + LASTS / 2).problems, ["new", "other"]);
        assert_eq!(conditions.all(now + LASTS).problems, ["new"]);
    }
}
