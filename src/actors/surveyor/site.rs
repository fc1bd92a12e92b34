//! Keeps what other programs report to this MetaServer about the site. The reports are kept only in memory.
//!
//! - A *condition* lists the current problems and the data directories of a server. It expires quickly.
//! - A *follower* (`minfs backup follow`) reports how far behind its copy is.
//!
//! The gateway passes the reports to the surveyor, because the fault tolerance depends on both kinds. The status and the
//! metrics of this node show them, too.
//!
//! Invariant: a follower that falls silent falls behind. A user with the right `backup` counts as a follower even
//! without a report, so a restart of this node does not hide a follower that has stopped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::admin::{Condition, Follower};
use minfs_state::domain::state::Index;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};
use prost::Message;

use super::messages::FollowerReported;

/// How long a condition stays valid.
pub(super) const LASTS: Duration = Duration::from_secs(10);

/// The maximum number of servers whose conditions are kept.
const MAX_REPORTERS: usize = 1024;
/// The maximum number of problems, and of directories, in one condition.
const MAX_ENTRIES: usize = 128;
/// The maximum length of each text in a condition, in characters.
const MAX_CHARS: usize = 1000;

/// An administrator who has followed without the right `backup` is forgotten after this much silence.
pub(super) const FORGOTTEN_AFTER: Duration = Duration::from_hours(24);

/// A copy counts as a backup of the site while it is less than this far behind.
pub(super) const RECENT: Duration = Duration::from_hours(1);

/// The problems and data directories that each server has last reported to this MetaServer.
#[derive(Default)]
pub(super) struct Conditions(BTreeMap<u64, (Instant, Condition)>);

impl Conditions {
    pub fn record(
        &mut self,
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
        self.0
            .retain(|other, (at, _)| *other != reporter && now < *at + LASTS);
        if self.0.len() < MAX_REPORTERS {
            self.0.insert(reporter, (now, condition));
        }
    }

    /// Merges all unexpired reports into one, with at most `MAX_ENTRIES` problems and as many directories.
    pub fn all(&self, now: Instant) -> Condition {
        let current = || {
            self.0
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

/// What this node knows about one follower.
struct Known {
    since: Instant,
    has_right: bool,
    /// When the follower last reported, or `None` if it has not reported to this node.
    reported: Option<Instant>,
    /// How far behind the copy was at that time, or `None` if there was no copy.
    behind_ms: Option<u64>,
    problem: String,
}

impl Known {
    fn new(since: Instant) -> Self {
        Known {
            since,
            has_right: false,
            reported: None,
            behind_ms: None,
            problem: String::new(),
        }
    }

    fn shown(&self, user: &str, now: Instant) -> Follower {
        let age_ms = |at: Instant| now.saturating_duration_since(at).as_millis() as u64;
        let silent_ms = self.reported.map_or(u64::MAX, age_ms);
        Follower {
            user: user.to_owned(),
            behind_ms: self
                .behind_ms
                .map_or(age_ms(self.since), |ms| ms.saturating_add(silent_ms)),
            has_copy: self.behind_ms.is_some(),
            problem: self.problem.clone(),
            silent_ms,
        }
    }
}

/// The followers, by user.
#[derive(Default)]
pub(super) struct Followers(BTreeMap<String, Known>);

impl Followers {
    pub fn record(&mut self, report: FollowerReported, now: Instant) {
        let known = self.0.entry(report.user).or_insert_with(|| Known::new(now));
        known.has_right = report.has_right;
        known.reported = Some(now);
        known.behind_ms = report.behind_ms;
        known.problem = format!("{:.500}", report.problem);
    }

    /// Returns whether a user with the right `backup` has a recent copy. An administrator's copy may be on this machine.
    pub fn have_recent_copy(&self, now: Instant) -> bool {
        self.0
            .iter()
            .filter(|(_, known)| known.has_right)
            .map(|(user, known)| known.shown(user, now))
            .any(|follower| follower.has_copy && Duration::from_millis(follower.behind_ms) < RECENT)
    }

    /// Returns how far behind each follower is. First adds and removes followers according to the rights in `state`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn all(&mut self, state: &StateReader, now: Instant) -> Result<Vec<Follower>, StorageError> {
        let entitled = state.read(|view| view.indexed(Index::Follower, "", 1000))?;
        self.0.retain(|user, known| {
            let is_recent = known.reported.is_some_and(|at| now < at + FORGOTTEN_AFTER);
            entitled.iter().any(|(_, name)| name == user) || !known.has_right && is_recent
        });
        for (_, name) in entitled {
            self.0.entry(name).or_insert_with(|| Known::new(now)).has_right = true;
        }
        Ok(self
            .0
            .iter()
            .map(|(user, known)| known.shown(user, now))
            .collect())
    }
}
