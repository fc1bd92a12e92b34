//! The messages of the scheduler: its timers, and the questions of operators.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix::Message;
use minfs_proto::ids::ServerId;
use minfs_state::domain::state::{Erasure, SessionId, Stamp};
use minfs_state::domain::upkeep::balance::ServerUse;
use minfs_state::domain::upkeep::fsck::FsckCounts;
use minfs_state::domain::upkeep::gc::{GcCounts, UnrecordedBlocks};

/// It is time to check the health of the DataServers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct HealthCheckDue;

/// It is time to look for past entries that have expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct ReclaimDue;

/// It is time to look for leases that are not given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct LeaseCheckDue;

/// It is time to compare all replicas with the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct FsckDue;

/// It is time to check whether a pass must begin early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct EarlyPassCheckDue;

/// It is time to collect garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct GcDue;

/// Asks for the results of upkeep, for operators. The answer of nodes that do not lead is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "UpkeepStatus")]
pub struct GetUpkeepStatus;

/// See [`GetUpkeepStatus`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpkeepStatus {
    /// The last complete pass of FSCK in this leadership.
    pub fsck: Option<FsckSummary>,
    /// What it found on each DataServer.
    pub servers: BTreeMap<ServerId, ServerUse>,
    /// The setting of erasure coding that it had.
    pub erasure: Option<Erasure>,
    /// How many replicas wait for their copies on other DataServers.
    pub relocations: usize,
    /// The last complete pass of garbage collection in this leadership.
    pub gc: Option<GcSummary>,
    /// Whether expired records are being freed.
    pub reclaiming: bool,
    /// For how long this leader has not heard of each session.
    pub silences: BTreeMap<SessionId, Duration>,
}

/// The result of a pass of FSCK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FsckSummary {
    /// When it had read everything.
    pub finished: Instant,
    /// How long that took.
    pub took: Duration,
    /// Its counts.
    pub counts: FsckCounts,
    /// The size of the content of all blocks, in bytes. Replicas and shared blocks count once.
    pub bytes: u64,
}

/// The result of a pass of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcSummary {
    /// When it had read everything.
    pub finished: Instant,
    /// How long that took.
    pub took: Duration,
    /// Its counts.
    pub counts: GcCounts,
    /// The DataServers that have blocks without a record, and how many.
    pub unrecorded: BTreeMap<ServerId, UnrecordedBlocks>,
}

/// An operator allows the deletes that are held back now. The answer is their number: 0 if none are held back, or this
/// node does not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "u64")]
pub struct AllowMassDelete;

/// The client of a session is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct SessionRenewed {
    /// The session.
    pub session: SessionId,
    /// It has pinned each file that it found before this stamp and still needs.
    pub acknowledged: Stamp,
    /// One of its leases is recalled, and the MetaServers have no space for the changes that it must commit first.
    pub waits_for_space: bool,
}

/// A lock is in somebody's way. The answer is whether its session was silent, and has been ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "bool")]
pub struct LockWanted {
    /// The session that has the lock.
    pub holder: SessionId,
}
