//! The messages of the surveyor actor.

use std::time::Duration;

use actix::Message;
use minfs_proto::admin::{Condition, Follower};
use minfs_state::domain::upkeep::tolerance::Tolerance;
use minfs_state::storage::StorageError;

/// Asks how many failures the cluster can survive. The answer includes the age of the survey that it is based on. It is
/// `None` if no survey has finished yet, or if this node is not the leader.
#[derive(Clone, Debug, Default, Message)]
#[rtype(result = "Option<(Tolerance, Duration)>")]
pub struct GetTolerance {
    /// Whether to begin a survey although the last one is recent.
    pub afresh: bool,
    /// How long to wait for the survey and for the MetaServers.
    pub within: Duration,
}

/// A server has reported its problems and its data directories. The report replaces that server's last one.
#[derive(Clone, Debug, PartialEq, Message)]
#[rtype(result = "()")]
pub struct ConditionReported {
    /// The number by which the server identifies its reports.
    pub reporter: u64,
    /// What the server has reported.
    pub condition: Condition,
}

/// A follower (`minfs backup follow`) has reported how far behind its copy is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct FollowerReported {
    /// The user who follows.
    pub user: String,
    /// Tells apart the followers of one user. A follower of release 0.7.0 sends 0.
    pub copy: u64,
    /// Whether the user has the right `backup`. Otherwise the user is an administrator.
    pub has_right: bool,
    /// The age of the copy, in milliseconds, or `None` if there is no copy yet.
    pub behind_ms: Option<u64>,
    /// Why the follower cannot go on, or an empty text.
    pub problem: String,
}

/// Asks what servers and followers have reported to this node. Fails if the state cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Result<SiteReports, StorageError>")]
pub struct GetSiteReports;

/// The answer to [`GetSiteReports`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SiteReports {
    /// The unexpired conditions of all servers, merged into one.
    pub condition: Condition,
    /// The followers, sorted by user.
    pub followers: Vec<Follower>,
}
