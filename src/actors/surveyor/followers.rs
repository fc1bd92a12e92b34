//! Keeps how far behind the *followers* (`minfs backup follow`) are that report to this MetaServer.
//!
//! Invariant: a follower that falls silent falls behind. A restart of this node does not hide that, because the last
//! reports are also in a file. Nor does another follower of the same user, because the user's oldest copy is shown. A
//! user with the right `backup` counts as a follower even without a report.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use minfs_daemon::disk::durable;
use minfs_proto::admin::Follower;
use minfs_raft::clock::own_ms;
use minfs_state::domain::state::Index;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};

use super::messages::FollowerReported;

/// An administrator who has followed without the right `backup` is forgotten after this much silence.
pub(super) const FORGOTTEN_AFTER: Duration = Duration::from_hours(24);

/// A silent follower is forgotten after this time, if another follower of its user has reported later.
const REPLACED_AFTER: Duration = Duration::from_hours(7 * 24);

/// A copy counts as a backup of the site while it is less than this far behind.
pub(super) const RECENT: Duration = Duration::from_hours(1);

/// The file is written this often. So after a restart, a stopped follower seems further behind by up to this time.
const STORE_EVERY: Duration = Duration::from_secs(20);

/// The maximum number of followers that are told apart for one user.
const MAX_COPIES: usize = 16;

/// The last report of one follower.
struct Known {
    /// When this node first knew of the follower.
    since: Instant,
    /// When this node got the report, or read it from the file.
    seen: Instant,
    /// How old the report was at that time. It is `u64::MAX` if there has been no report.
    age_ms: u64,
    report: FollowerReported,
}

impl Known {
    fn new(report: FollowerReported, age_ms: u64, now: Instant) -> Known {
        Known {
            since: now,
            seen: now,
            age_ms,
            report,
        }
    }

    fn shown(&self, now: Instant) -> Follower {
        let ms_since = |at: Instant| now.saturating_duration_since(at).as_millis() as u64;
        let silent_ms = self.age_ms.saturating_add(ms_since(self.seen));
        let behind_ms = self.report.behind_ms.map(|ms| ms.saturating_add(silent_ms));
        Follower {
            user: self.report.user.clone(),
            behind_ms: behind_ms.unwrap_or(ms_since(self.since)),
            has_copy: behind_ms.is_some(),
            problem: self.report.problem.clone(),
            silent_ms,
        }
    }

    fn silence(&self, now: Instant) -> Duration {
        Duration::from_millis(self.shown(now).silent_ms)
    }

    /// Returns the follower's line in the file, if it has a copy.
    fn line(&self, now: Instant) -> Option<String> {
        let FollowerReported {
            user,
            copy,
            has_right,
            ..
        } = &self.report;
        let behind_ms = self.report.behind_ms?;
        let reported_ms = own_ms().saturating_sub_unsigned(self.shown(now).silent_ms);
        Some(format!("{copy} {reported_ms} {behind_ms} {has_right} {user}\n"))
    }

    fn parse(line: &str, now: Instant) -> Option<Known> {
        let [copy, reported_ms, behind_ms, has_right, user] = Vec::from_iter(line.splitn(5, ' '))[..] else {
            return None;
        };
        let report = FollowerReported {
            user: user.to_owned(),
            copy: copy.parse().ok()?,
            has_right: has_right.parse().ok()?,
            behind_ms: Some(behind_ms.parse().ok()?),
            problem: String::new(),
        };
        // If the clock was set back, the copy must not seem new.
        Some(Known::new(
            report,
            own_ms().abs_diff(reported_ms.parse().ok()?),
            now,
        ))
    }
}

/// The followers of each user.
#[derive(Default)]
pub(super) struct Followers {
    by_user: BTreeMap<String, Vec<Known>>,
    file: Option<PathBuf>,
    stored_at: Option<Instant>,
}

impl Followers {
    /// Reads the reports that an earlier run has stored in `file`. Without them, the followers have no known copy.
    pub fn open(file: Option<PathBuf>, now: Instant) -> Followers {
        let text = file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        let mut followers = Followers {
            file,
            ..Followers::default()
        };
        for known in text
            .iter()
            .flat_map(|text| text.lines())
            .filter_map(|line| Known::parse(line, now))
        {
            followers
                .by_user
                .entry(known.report.user.clone())
                .or_default()
                .push(known);
        }
        followers
    }

    pub fn record(&mut self, mut report: FollowerReported, now: Instant) {
        report.problem = format!("{:.500}", report.problem);
        let copies = self.by_user.entry(report.user.clone()).or_default();
        let before = copies.extract_if(.., |it| it.report.copy == report.copy).last();
        // A follower without an id may be this one before its upgrade, and one without a copy may have been a mistake.
        copies.retain(|it| it.report.copy != 0 && it.report.behind_ms.is_some());
        copies.truncate(MAX_COPIES - 1);
        let had_copy = before.as_ref().is_some_and(|it| it.report.behind_ms.is_some());
        let is_news = had_copy != report.behind_ms.is_some();
        copies.push(Known {
            since: before.map_or(now, |it| it.since),
            ..Known::new(report, 0, now)
        });
        if is_news || self.stored_at.is_none_or(|at| now >= at + STORE_EVERY) {
            self.store(now);
        }
    }

    /// Writes the file on another thread, so that a slow disk holds up no request.
    fn store(&mut self, now: Instant) {
        let Some(file) = self.file.clone() else {
            return;
        };
        self.stored_at = Some(now);
        let text = String::from_iter(self.by_user.values().flatten().filter_map(|it| it.line(now)));
        tokio::task::spawn_blocking(move || {
            if let Err(error) = durable::replace_file(&file, text.as_bytes()) {
                log::debug!("the reports of the followers are not stored: {error}");
            }
        });
    }

    /// Returns whether a user with the right `backup` has a recent copy. An administrator's copy may be on this machine.
    pub fn have_recent_copy(&self, now: Instant) -> bool {
        let entitled = self
            .by_user
            .values()
            .flatten()
            .filter(|known| known.report.has_right);
        entitled
            .map(|known| known.shown(now))
            .any(|follower| follower.has_copy && Duration::from_millis(follower.behind_ms) < RECENT)
    }

    /// Returns the follower of each user that is furthest behind. First adds and removes followers according to the rights
    /// in `state`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn all(&mut self, state: &StateReader, now: Instant) -> Result<Vec<Follower>, StorageError> {
        let entitled = state.read(|view| view.indexed(Index::Follower, "", 1000))?;
        let mut has_forgotten = false;
        self.by_user.retain(|user, copies| {
            let count = copies.len();
            let shortest = copies.iter().map(|it| it.silence(now)).min().unwrap_or_default();
            if entitled.iter().any(|(_, name)| name == user) {
                copies.retain(|it| it.silence(now) <= REPLACED_AFTER.max(shortest));
            } else {
                copies.retain(|it| !it.report.has_right && it.silence(now) < FORGOTTEN_AFTER);
            }
            has_forgotten |= copies.len() < count;
            !copies.is_empty()
        });
        if has_forgotten {
            self.store(now);
        }
        for (_, user) in entitled {
            let none = FollowerReported {
                user: user.clone(),
                ..FollowerReported::default()
            };
            let copies = self
                .by_user
                .entry(user)
                .or_insert_with(|| vec![Known::new(none, u64::MAX, now)]);
            for known in copies {
                known.report.has_right = true;
            }
        }
        let worst = |copies: &Vec<Known>| {
            copies
                .iter()
                .map(|it| it.shown(now))
                .max_by_key(|it| it.behind_ms)
        };
        Ok(self.by_user.values().filter_map(worst).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestState;

    fn report(copy: u64) -> FollowerReported {
        FollowerReported {
            user: "admin".to_owned(),
            copy,
            behind_ms: Some(500),
            ..FollowerReported::default()
        }
    }

    fn lags(followers: &mut Followers, now: Instant) -> Vec<u64> {
        let all = followers.all(&TestState::empty().reader(), now).unwrap();
        all.iter().map(|it| it.behind_ms).collect()
    }

    #[test]
    fn a_second_follower_of_a_user_does_not_hide_a_stopped_one() {
        let began = Instant::now();
        let later = began + Duration::from_secs(100);
        let mut followers = Followers::default();
        followers.record(report(0), began);
        followers.record(report(1), began);
        followers.record(report(2), later);
        assert_eq!(lags(&mut followers, later), [100_500]);
        followers.record(report(1), later);
        assert_eq!(lags(&mut followers, later), [500]);
    }

    #[test]
    fn a_restart_does_not_hide_a_stopped_follower() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("followers");
        let now = Instant::now();
        let line = Known::new(report(1), 3_600_000, now).line(now).unwrap();
        std::fs::write(&file, line + "damaged\n").unwrap();
        let [lag] = lags(&mut Followers::open(Some(file), now), now)[..] else {
            panic!("the file has one follower");
        };
        assert!((3_600_500..3_700_000).contains(&lag), "{lag}");
    }
}
