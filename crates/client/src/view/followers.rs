//! Describes how far behind the copy of `minfs backup follow` is.

use std::fmt;

use minfs_proto::admin;
use serde::Serialize;

/// A follower that is more than this many seconds behind needs attention.
const STALLED_AFTER: u64 = 60;

/// A copy of the cluster that `minfs backup follow` keeps.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Follower {
    /// The user as whom it reads.
    pub user: String,
    /// Every change that is older than this is in the copy. `None` if it has not reported a complete copy.
    pub behind_seconds: Option<u64>,
    /// Whether it needs attention.
    pub is_stalled: bool,
    /// What keeps it from following, if that is known.
    pub problem: Option<String>,
}

impl From<&admin::Follower> for Follower {
    fn from(known: &admin::Follower) -> Follower {
        let seconds = known.behind_ms.div_ceil(1000);
        let problem = if known.silent_ms / 1000 >= STALLED_AFTER {
            Some(format!(
                "it does not report. Start `minfs backup follow`, or end this with `minfs user revoke {} /`",
                known.user
            ))
        } else {
            Some(known.problem.clone()).filter(|problem| !problem.is_empty())
        };
        Follower {
            user: known.user.clone(),
            behind_seconds: known.has_copy.then_some(seconds),
            is_stalled: seconds > STALLED_AFTER || !known.problem.is_empty(),
            problem,
        }
    }
}

impl fmt::Display for Follower {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.behind_seconds {
            Some(seconds) => write!(f, "the follower {} is {seconds} s behind", self.user)?,
            None => write!(f, "the follower {} has not confirmed a copy yet", self.user)?,
        }
        self.problem
            .iter()
            .try_for_each(|problem| write!(f, ": {problem}"))
    }
}
