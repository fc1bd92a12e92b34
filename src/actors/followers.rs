//! Keeps what the followers (`minfs backup follow`) have reported to this node, for its status and its metrics.
//!
//! Invariant: a follower that falls silent falls behind. A user with the right `backup` counts as a follower even
//! without a report, so a restart of this node does not hide a follower that has stopped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::admin::{Follower, ReportFollowerRequest};
use minfs_state::domain::state::Index;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};
use tokio::sync::watch;

/// An administrator who has followed without the right `backup` is forgotten after this much silence.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(24 * 3600);

/// A copy counts as a backup of the site while it is less than this far behind.
const RECENT: Duration = Duration::from_secs(3600);

struct Known {
    since: Instant,
    has_right: bool,
    report: Option<(Instant, ReportFollowerRequest)>,
}

impl Default for Known {
    fn default() -> Self {
        Known {
            since: Instant::now(),
            has_right: false,
            report: None,
        }
    }
}

/// The followers, by user. Clones share them.
#[derive(Clone, Default)]
pub struct Followers(watch::Sender<BTreeMap<String, Known>>);

impl Followers {
    pub(crate) fn record(&self, user: &str, has_right: bool, report: &ReportFollowerRequest) {
        let report = ReportFollowerRequest {
            behind_ms: report.behind_ms,
            problem: format!("{:.500}", report.problem),
            ..ReportFollowerRequest::default()
        };
        self.0.send_modify(|all| {
            let known = all.entry(user.to_owned()).or_default();
            known.has_right = has_right;
            known.report = Some((Instant::now(), report));
        });
    }

    /// Returns whether a user with the right `backup` has a recent copy. An administrator's copy may be on this machine.
    pub fn have_recent_copy(&self) -> bool {
        let is_recent = |(at, report): &(Instant, ReportFollowerRequest)| {
            report
                .behind_ms
                .is_some_and(|ms| Duration::from_millis(ms) + at.elapsed() < RECENT)
        };
        self.0
            .borrow()
            .values()
            .any(|known| known.has_right && known.report.as_ref().is_some_and(is_recent))
    }

    /// Returns how far behind each follower is.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn all(&self, state: &StateReader) -> Result<Vec<Follower>, StorageError> {
        let entitled = state.read(|view| view.indexed(Index::Follower, "", 1000))?;
        self.0.send_modify(|all| {
            all.retain(|user, known| {
                let is_recent = known
                    .report
                    .as_ref()
                    .is_some_and(|(at, _)| at.elapsed() < FORGOTTEN_AFTER);
                entitled.iter().any(|(_, name)| name == user) || !known.has_right && is_recent
            });
            for (_, name) in entitled {
                all.entry(name).or_default().has_right = true;
            }
        });
        let follower = |(user, known): (&String, &Known)| {
            let age_ms = |at: Instant| at.elapsed().as_millis() as u64;
            let (silent_ms, report) = known
                .report
                .clone()
                .map_or((u64::MAX, Default::default()), |(at, it)| (age_ms(at), it));
            Follower {
                user: user.clone(),
                behind_ms: report
                    .behind_ms
                    .map_or(age_ms(known.since), |ms| ms.saturating_add(silent_ms)),
                has_copy: report.behind_ms.is_some(),
                problem: report.problem,
                silent_ms,
            }
        };
        Ok(self.0.borrow().iter().map(follower).collect())
    }
}
