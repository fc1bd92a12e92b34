//! The messages of the scheduler: its timers, the requests of operators, and notices about mount sessions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix::Message;
use minfs_proto::ids::ServerId;
use minfs_state::domain::state::{Erasure, SessionId, Stamp};
use minfs_state::domain::upkeep::balance::ServerUse;
use minfs_state::domain::upkeep::fsck::FsckCounts;
use minfs_state::domain::upkeep::gc::{GcCounts, UnrecordedBlocks};

/// A timer message that triggers a health check of the DataServers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct HealthCheckDue;

/// A timer message that triggers the expiry of history, the review of open writes, and the cleanup of sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct ReclaimDue;

/// A timer message that triggers the check for recalled leases which mounts have not given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct LeaseCheckDue;

/// A timer message that triggers an FSCK pass, which compares the reported replicas with the block records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct FsckDue;

/// A timer message that makes the scheduler check whether a pass must begin early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct EarlyPassCheckDue;

/// A timer message that triggers a garbage collection pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct GcDue;

/// Asks for the results of upkeep, for operators. The answer of nodes that do not lead is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "UpkeepStatus")]
pub struct GetUpkeepStatus;

/// The latest results of the scheduler's work. This is the answer to [`GetUpkeepStatus`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpkeepStatus {
    /// The last complete pass of FSCK in this leadership.
    pub fsck: Option<FsckSummary>,
    /// How much each DataServer stores, according to the last complete FSCK pass.
    pub servers: BTreeMap<ServerId, ServerUse>,
    /// The erasure coding setting at the time of the last complete FSCK pass.
    pub erasure: Option<Erasure>,
    /// How many replicas are waiting to be copied to another DataServer for rebalancing.
    pub relocations: usize,
    /// The last complete pass of garbage collection in this leadership.
    pub gc: Option<GcSummary>,
    /// Whether expired records are being freed.
    pub reclaiming: bool,
    /// The time since each session was last renewed at this leader.
    pub silences: BTreeMap<SessionId, Duration>,
}

/// The result of a pass of FSCK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FsckSummary {
    /// When the pass finished reading the state.
    pub finished: Instant,
    /// How long the pass took.
    pub took: Duration,
    /// How many blocks the pass found in each condition.
    pub counts: FsckCounts,
    /// The size of the content of all blocks, in bytes. Replicas and shared blocks count once.
    pub bytes: u64,
}

/// The result of a pass of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcSummary {
    /// When the pass finished reading the state.
    pub finished: Instant,
    /// How long the pass took.
    pub took: Duration,
    /// How much garbage the pass found.
    pub counts: GcCounts,
    /// The DataServers that have blocks without a record, and how many.
    pub unrecorded: BTreeMap<ServerId, UnrecordedBlocks>,
}

/// Allows the deletion of the orphaned blocks that garbage collection is holding back for an operator's decision. The
/// answer is the number of blocks, which is 0 if none are held back or this node does not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "u64")]
pub struct AllowMassDelete;

/// Reports that a mount has renewed its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct SessionRenewed {
    /// The session.
    pub session: SessionId,
    /// The stamp that the mount acknowledges: it has pinned every file that it looked up before this stamp and still
    /// needs.
    pub acknowledged: Stamp,
    /// True if the session has an open lease recall, but the MetaServers have no space for the changes that the mount
    /// must commit first.
    pub waits_for_space: bool,
}

/// Reports that a mount wants a file lock which another session holds. The answer is true if the holder had been silent
/// for too long, and its session was ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "bool")]
pub struct LockWanted {
    /// The session that has the lock.
    pub holder: SessionId,
}
