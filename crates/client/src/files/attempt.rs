//! The time limits and the failures of one attempt to transfer a block. All transports share them.
//!
//! Invariant: every attempt ends. A DataServer counts as failed if it transfers no data for a while, or if its transfer
//! rate is lower than that of any realistic network link.

use std::time::Duration;

use minfs_net::link::{Movement, unless_silent};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::memory::NO_MEMORY;
use crate::meta_servers::retry::describe;

/// How many times a read goes through the whole list of replicas or shards before it fails.
pub(super) const ROUNDS: u32 = 3;

/// The lowest acceptable average rate for a whole block; a slower DataServer counts as failed. DataServers require the
/// same rate of their clients.
const MIN_BYTES_PER_SECOND: u64 = 4 << 10;

/// Why one DataServer did not deliver a block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ReadFailure {
    /// The DataServer does not have the block.
    #[error("the DataServer does not have it")]
    NotFound,
    /// The DataServer has a damaged block.
    #[error("{0}")]
    Corrupt(String),
    /// The answer does not match a checksum. Either it was damaged on its way, or the replica is wrong.
    #[error("{0}")]
    Mismatch(String),
    /// The answer is a part of a block without its remainder, so it cannot be compared with the writer's checksum.
    #[error("the DataServer is too old to prove a part of a block")]
    Unproven,
    /// The ticket that authorizes the read of the block has expired.
    #[error("{0}")]
    Expired(String),
    /// The DataServer cannot be reached, or stopped sending.
    #[error("{0}")]
    Unavailable(String),
    /// This process has no memory for the block. The DataServer was not asked.
    #[error("{NO_MEMORY}")]
    NoMemory,
}

impl ReadFailure {
    pub(super) fn unavailable(error: impl ToString) -> Self {
        ReadFailure::Unavailable(error.to_string())
    }

    /// Returns whether the replica is missing or wrong, so that waiting for this DataServer is pointless.
    pub(super) fn is_loss(&self) -> bool {
        matches!(
            self,
            ReadFailure::NotFound | ReadFailure::Corrupt(_) | ReadFailure::Mismatch(_)
        )
    }

    /// Returns whether another attempt at the same DataServer may succeed.
    pub(super) fn may_pass(&self) -> bool {
        matches!(self, ReadFailure::Unavailable(_) | ReadFailure::Mismatch(_))
    }
}

/// Runs an attempt to transfer `length` bytes, and fails it if it is too slow or none of `signs` shows progress for
/// twice `stall`. The limit is doubled because the receiver may itself wait for `stall` before it gives up on another
/// replica.
pub(super) async fn while_moving<T>(
    stall: Duration,
    length: u64,
    signs: &[&Movement],
    attempt: impl Future<Output = T>,
) -> Result<T, String> {
    let silence = stall * 2;
    let limit = time_limit(stall, length);
    match timeout(limit, unless_silent(silence, signs, attempt)).await {
        Ok(done) => done.ok_or_else(|| format!("no answer for {silence:?}")),
        Err(_) => Err(format!("not complete within {limit:?}")),
    }
}

/// How long an attempt to transfer `length` bytes may take.
pub(super) fn time_limit(stall: Duration, length: u64) -> Duration {
    stall * 2 + Duration::from_secs(length / MIN_BYTES_PER_SECOND)
}

pub(super) fn wrong_length(block_id: u64, got: &str, length: u64) -> ReadFailure {
    ReadFailure::Corrupt(format!("block {block_id} has {got}{length} bytes"))
}

pub(super) fn read_failure(status: &Status) -> ReadFailure {
    match status.code() {
        Code::NotFound => ReadFailure::NotFound,
        Code::DataLoss => ReadFailure::Corrupt(describe(status)),
        Code::Unauthenticated => ReadFailure::Expired(describe(status)),
        _ => ReadFailure::Unavailable(describe(status)),
    }
}
