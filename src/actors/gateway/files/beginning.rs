//! Refuses to read the root directory at a moment before the cluster existed. Any other path is simply not found at
//! such a moment. But the root has no creation time, so it would appear as an empty tree, and a `sync --delete` from it
//! would empty its destination.
//!
//! The state does not record when the cluster was formed. So a moment is accepted if there is any evidence that the
//! cluster existed then: either the age of this node's data directory, or a change in the state. Nodes may disagree
//! about moments before the first change that they can find. Therefore only reads use this check, and commands do not.

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::history::past::children_at;
use minfs_state::domain::state::Stamp;
use minfs_state::domain::tables::{ExpiryKey, ReadTables};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::scanner::ScanError;

/// The maximum number of names in the root that the check examines. This many take a few milliseconds.
const MAX_NAMES: usize = 4096;

/// Refuses a read of the root directory at a moment `at` before the cluster existed. Any other `inode` passes.
/// `member_since_ms` comes from `GatewaySettings`.
pub(super) fn check_existed(
    member_since_ms: i64,
    view: &StateView<'_>,
    inode: InodeId,
    at: Stamp,
) -> Result<(), ScanError> {
    if inode != InodeId::ROOT || at.ms() >= member_since_ms || had_changed(view, at)? {
        return Ok(());
    }
    Err(Refusal::from(refusals::before_cluster(at)).into())
}

/// Whether the state shows a change at `at` or before.
fn had_changed(view: &StateView<'_>, at: Stamp) -> Result<bool, StorageError> {
    let counters = view.counters()?;
    let is_reached = |stamp: Stamp| stamp != Stamp::default() && stamp <= at;
    let first_ended = view.next_to_expire(&ExpiryKey::default())?;
    Ok(at == Stamp::PRESENT
        || is_reached(counters.horizon)
        || is_reached(counters.last_stamp)
        || first_ended.is_some_and(|first| is_reached(first.until))
        // A snapshot is always readable.
        || view.snapshot_in(at, Stamp(at.0.saturating_add(1)))?
        || !children_at(view, InodeId::ROOT, "", at, MAX_NAMES)?.children.is_empty())
}
