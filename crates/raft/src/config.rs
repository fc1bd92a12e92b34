//! The configuration of openraft, made from MinFS's Raft settings when a node starts.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, ConfigError, SnapshotPolicy};

/// The Raft settings that an operator can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSettings {
    /// The time between two heartbeats of the leader.
    pub heartbeat: Duration,
    /// The shortest time without a heartbeat after which a follower starts an election.
    pub election_min: Duration,
    /// The longest time without a heartbeat before a follower starts an election. It is also the length of the leader's
    /// lease: for this long after a heartbeat, followers refuse to vote for another node. So a dead leader is replaced
    /// about `election_max` plus `election_min..election_max` after its last heartbeat.
    pub election_max: Duration,
    /// How many log entries stay in the log after a snapshot covers them. A node that was away for a short time gets these
    /// entries instead of a snapshot.
    pub entries_kept: u64,
    /// Whether the node may stand for election immediately after it starts. See [`super::lease`].
    pub elects: bool,
}

impl Default for RaftSettings {
    fn default() -> Self {
        RaftSettings {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            entries_kept: 1000,
            elects: true,
        }
    }
}

/// The configuration of openraft for these settings.
///
/// # Errors
/// The times contradict each other: `election_min` must be longer than `heartbeat` and shorter than `election_max`.
pub fn openraft_config(settings: &RaftSettings) -> Result<Arc<Config>, ConfigError> {
    let config = Config {
        cluster_name: "minfs".to_owned(),
        heartbeat_interval: millis(settings.heartbeat),
        election_timeout_min: millis(settings.election_min),
        election_timeout_max: millis(settings.election_max),
        enable_elect: settings.elects,
        // Do not limit the total time of a snapshot transfer. The receiver and the connection detect a stalled
        // transfer.
        install_snapshot_timeout: u32::MAX.into(),
        // The actor `raft_node` triggers snapshots, by time and by number of entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: settings.entries_kept,
        // An entry has up to 1,024 commands. The log store limits the bytes of a request.
        max_payload_entries: 256,
        // With leader restore, a restarted leader would stand for election at once, even while `elects` is false.
        enable_leader_restore: Some(false),
        // A leader that has lost its majority, but still reaches some followers, keeps them from electing a new leader.
        // So such a leader alternates between staying silent for this long and retrying for this long. This is the
        // shortest value that openraft accepts: long enough for the lease on a follower to expire, and for one
        // election.
        quorum_loss_probe_interval: Some(2 * millis(settings.election_max)),
        // Without pre-votes, a node that was disconnected would depose the leader when it returns.
        enable_pre_vote: Some(true),
        // A follower's log must never shrink. That could only happen after a lost disk, and such a node comes back with
        // a new node id.
        allow_log_reversion: None,
        backoff: Some("100ms".to_owned()),
        ..Config::default()
    };
    config.validate().map(Arc::new)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
