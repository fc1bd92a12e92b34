//! The messages of the auditor.

use std::time::Duration;

use actix::Message;
use minfs_state::domain::apply::state_hash::{Hashes, StateHash};

/// A timer message that makes the auditor compare this node's state hashes with those of its peers.
#[derive(Clone, Copy, Debug, Message)]
#[rtype(result = "()")]
pub struct CompareDue;

/// Asks for the status of verifications. A verification reads the whole state of this node.
#[derive(Clone, Copy, Debug, Message)]
#[rtype(result = "VerifyStatus")]
pub struct VerifyState {
    /// Begin a verification, unless one is running.
    pub begin: bool,
}

/// The answer to [`VerifyState`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VerifyStatus {
    /// The number of the verification that began last; 0 before the first.
    pub begun: u64,
    /// How many records the running verification has read. `None` when none is running.
    pub records_so_far: Option<u64>,
    /// The last verification that ended.
    pub last: Option<Verification>,
    /// The state hashes after the last log entries.
    pub recent: Hashes,
}

/// The result of a verification.
#[derive(Clone, Debug, PartialEq)]
pub struct Verification {
    /// The sequence number of this verification. The first verification after the node starts has number 1.
    pub number: u64,
    /// The last log entry that the state had applied.
    pub applied: Option<u64>,
    /// The stored and the recomputed hash, or the reason why the state could not be read.
    pub found: Result<HashComparison, String>,
    /// How long the verification took.
    pub took: Duration,
}

/// The two hashes of one state. They must be equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashComparison {
    /// The hash that is stored with the state, and updated incrementally by every applied command.
    pub recorded: StateHash,
    /// The hash that the verification computed from all records.
    pub computed: StateHash,
    /// The number of records.
    pub records: u64,
}
