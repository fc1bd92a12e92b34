//! Epochs: after a recovery or a restore, the state lacks what was written last. [`super::apply`] calls this rule as the
//! first command then.
//!
//! Invariant: numbers of inodes and blocks never repeat. DataServers may still hold blocks of what the state lacks. Their
//! numbers are skipped, so no new block replaces them. Garbage collection deletes no block from before the epoch that no
//! record names, unless an operator allows it.

use minfs_proto::ids::ID_LIMIT;

use super::command::{Applied, Outcome, Refusal};
use super::tables::Tables;

/// How many numbers an epoch skips: the blocks of 4 EiB. There is room for eight million epochs.
pub const SKIPPED: u64 = 1 << 40;

/// Begins an epoch: skips `skip` numbers of inodes and of blocks.
pub(super) fn begin<T: Tables>(tables: &mut T, skip: u64) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    let next = |number: u64| number.checked_add(skip).filter(|next| *next < ID_LIMIT);
    let (Some(inode), Some(block)) = (next(counters.next_inode), next(counters.next_block)) else {
        return Ok(Err(Refusal::about_servers(
            "there are no numbers left for another epoch",
        )));
    };
    counters.next_inode = inode;
    counters.next_block = block;
    counters.epoch_from = block;
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Changed))
}
