//! When space is short, expires the history of [heavy](minfs_state::domain::history::past_shares) directories first. A
//! directory with a quota is *heavy* if its history is larger than its quota, or larger than all other history
//! together.

use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::history::past_shares::{Share, Shares, Shortage, Sums};
use minfs_state::domain::tables::ExpiryKey;
use minfs_state::storage::{StateReader, StorageError};

use super::proposals::propose_for;
use crate::proposer::Proposer;

/// How many history entries one read transaction examines.
const SLICE: usize = 2000;

/// The maximum number of read transactions in one search. This keeps the search to a few seconds, during which space
/// stays short.
const MAX_SLICES: usize = 500;

/// The maximum number of history entries that expire after one search.
const MAX_ENTRIES: usize = 100_000;

/// Expires the oldest `share` (from 0 to 1) of the history of heavy directories. Returns whether there was any such
/// history.
pub(super) async fn expire(state: StateReader, proposer: Proposer, shortage: Shortage, share: f64) -> bool {
    let entries = match tokio::task::spawn_blocking(move || oldest(&state, shortage, share)).await {
        Ok(Ok(entries)) => entries,
        Ok(Err(error)) => {
            log::error!("the past cannot be read: {error}");
            return false;
        }
        Err(_) => return false, // the node stops
    };
    let done = propose_for(&proposer, &entries, |entries| UpkeepOp::ExpireEarly { entries }).await;
    if !entries.is_empty() {
        log::info!("space is short: {done} past entries below quotas expire early");
    }
    !entries.is_empty()
}

fn oldest(state: &StateReader, shortage: Shortage, share: f64) -> Result<Vec<ExpiryKey>, StorageError> {
    let mut sums = Sums::default();
    search(state, shortage, |found| sums.add(&found))?;
    let Some((heavy, weight)) = sums.heavy() else {
        return Ok(Vec::new());
    };
    let mut entries = Vec::new();
    let mut missing = ((weight as f64 * share) as u64).max(1);
    search(state, shortage, |found| {
        let is_heavy = found
            .owner
            .is_some_and(|(directory, _)| heavy.contains(&directory));
        if is_heavy && missing > 0 && entries.len() < MAX_ENTRIES {
            missing = missing.saturating_sub(found.weight);
            entries.push(found.key);
        }
    })?;
    Ok(entries)
}

fn search(state: &StateReader, shortage: Shortage, mut visit: impl FnMut(Share)) -> Result<(), StorageError> {
    let mut shares = Shares::new(shortage);
    for _ in 0..MAX_SLICES {
        if !state.read(|view| shares.read(view, SLICE, &mut visit))? {
            break;
        }
    }
    Ok(())
}
