//! Recovers a node whose state is ahead of its log.
//!
//! A node applies an entry as soon as a majority has it on disk. If its own disk is busy, that may be before its own
//! log has the entry. If the process is killed at that moment, the entry is in the state but not in the log. At the
//! next start, openraft then purges the log up to the last applied entry.
//!
//! So `minfs::node` calls this module to take a snapshot before it starts openraft. Invariant (decision 0002): the log
//! is never purged beyond a flushed snapshot, because the state alone does not survive a power loss.

use std::io;

use openraft::storage::{LogState, RaftLogStorage};

use super::log_store::LogStore;
use super::ports::{BuildSnapshot, GetAppliedState, GetCurrentSnapshot};
use super::state_machine::{StateMachinePort, retry_while_disk_full, send};
use super::types::LogId;

/// Makes a snapshot of the state if the log lacks entries that the state has. Waits while the disk is full. Returns whether
/// it made one.
///
/// # Errors
/// The log or the state cannot be read, or the snapshot cannot be written.
pub async fn snapshot_if_ahead_of_log(log: &mut LogStore, state: &StateMachinePort) -> io::Result<bool> {
    let LogState {
        last_purged_log_id: purged,
        last_log_id: last,
    } = log.get_log_state().await?;
    let applied = send(&state.applied, GetAppliedState).await?.last_applied;
    let snapshot = send(&state.current_snapshot, GetCurrentSnapshot).await?;
    let covered = snapshot.and_then(|snapshot| snapshot.meta.last_log_id);
    // `purged > covered` can occur because an older release may have purged the log without taking such a snapshot.
    let lacks = applied > last || purged > covered;
    if !lacks || applied <= covered {
        return Ok(false);
    }
    let shown = |id: Option<LogId>| id.map_or_else(|| "nothing".to_owned(), |id| id.to_string());
    log::warn!(
        "the state is ahead of the log: applied is {}, the log ends at {} and is purged up to {}, the newest snapshot \
         covers {}: the process was killed before it had written the log; taking a snapshot of the state",
        shown(applied),
        shown(last),
        shown(purged),
        shown(covered)
    );
    retry_while_disk_full(&state.build_snapshot, BuildSnapshot).await?;
    Ok(true)
}
