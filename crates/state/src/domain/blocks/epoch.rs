//! Starts a new *epoch* after a recovery or restore of the cluster. `apply` runs this rule as the first command
//! afterwards.
//!
//! A recovered state lacks the most recent writes, but DataServers may still hold their blocks. They may also hold
//! blocks from *lost epochs*: other recoveries that started from the same state. The state has no record of those
//! epochs, the clock may be wrong, and DataServers may be offline. So a new epoch jumps ahead to a random inode and
//! block number ([`skip`]). If a DataServer reports blocks above that number, the leader skips past them, too
//! ([`skip_past`]). Garbage collection deletes an orphaned block from an earlier epoch only if an operator allows it.
//!
//! Invariant: inode numbers and block numbers are never reused.
//!
//! Moving a MetaServer also skips block numbers ([`skip_for_move`]). Somebody might start its old data directory again,
//! together with the old directories of other members, and so form a second cluster. The skip ensures that the clients
//! of the second cluster write no block whose number the real cluster uses.

use minfs_proto::ids::{BlockId, ID_LIMIT, PATCHED_FROM};

use super::extents;
use crate::domain::command::{Applied, Outcome, Refusal};
use crate::domain::formats::WITH_PATCHED_BLOCKS;
use crate::domain::state::Counters;
use crate::domain::tables::Tables;

/// The minimum count of inode and block numbers that the cluster skips when it starts a new epoch after a recovery.
/// That many blocks of 4 MiB hold 4 EiB, so the previous epoch cannot have used more.
const SKIPPED: u64 = 1 << 40;

/// A new epoch also skips a random count of inode and block numbers. That count is less than `1 / SPREAD_SHARE` of the
/// unused numbers, which is about 2^50 at first. That leaves room for more than 90,000 epochs.
const SPREAD_SHARE: u64 = 1 << 13;

/// The blocks of lost epochs (other recoveries from the same state) are assumed to lie within the next `1 / LOST_SHARE`
/// of the unused block numbers. That range covers 256 lost epochs.
const LOST_SHARE: u64 = 1 << 5;

/// Returns how many inode and block numbers the cluster skips after a recovery, or `None` if too few numbers are left.
/// `random` must be uniformly distributed.
pub fn skip(counters: &Counters, random: u64) -> Option<u64> {
    let left = PATCHED_FROM.saturating_sub(counters.next_inode.max(counters.next_block));
    let spread = (left / SPREAD_SHARE).max(SKIPPED);
    (left >= 4 * SKIPPED).then(|| SKIPPED + random % spread)
}

/// Returns how many block numbers are skipped when a MetaServer moves. `random` must be uniformly distributed.
///
/// The gap protects against a second cluster that is started by accident from the old data directories. Such a cluster
/// gets no heartbeats from DataServers, so it allocates blocks only for a few seconds after each election and never
/// uses up the gap.
pub fn skip_for_move(random: u64) -> u64 {
    (1 << 32) + random % SKIPPED
}

/// Skips `skip` block numbers. Blocks in the gap are treated like blocks from an earlier epoch: they are deleted only
/// if an operator allows it.
pub(crate) fn skip_blocks<T: Tables>(tables: &mut T, skip: u64) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    let next = counters.next_block.saturating_add(skip);
    if next < stored_limit(&counters) {
        (counters.next_block, counters.epoch_from) = (next, next);
        tables.put_counters(counters)?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Returns the exclusive upper bound for the block numbers of stored (not patched) blocks.
pub(crate) fn stored_limit(counters: &Counters) -> u64 {
    if counters.format >= WITH_PATCHED_BLOCKS {
        PATCHED_FROM
    } else {
        ID_LIMIT
    }
}

/// Returns the exclusive upper bound of the block numbers that this cluster may have allocated, including in lost
/// epochs that the state does not record.
pub fn own_numbers_end(counters: &Counters) -> u64 {
    match counters.epoch_from {
        0 => counters.next_block,
        _ => counters.next_block + ID_LIMIT.saturating_sub(counters.next_block) / LOST_SHARE,
    }
}

/// Returns how many inode and block numbers to skip in order to get past the blocks of lost epochs (other recoveries
/// from the same state), plus a random [`skip`]. `last_below` returns the highest block number below its argument that
/// a DataServer has reported. Returns `None` if no reported block has reached the next free block number, or if too few
/// numbers are left.
pub fn skip_past(counters: &Counters, last_below: impl Fn(u64) -> Option<u64>, random: u64) -> Option<u64> {
    let highest = last_below(own_numbers_end(counters))?;
    Some(highest.checked_sub(counters.next_block)? + skip(counters, random)?)
}

/// Returns whether `block` was allocated before the current epoch, that is, before the last recovery, restore or move
/// of a MetaServer.
pub fn is_earlier(counters: &Counters, block: BlockId) -> bool {
    block.0 < counters.epoch_from
}

/// Begins a new epoch after a recovery or restore: advances the next inode number and the next block number by `skip`.
pub(crate) fn begin<T: Tables>(tables: &mut T, skip: u64) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    let limit = stored_limit(&counters);
    let next = |number: u64| number.checked_add(skip).filter(|next| *next < limit);
    let (Some(inode), Some(block)) = (next(counters.next_inode), next(counters.next_block)) else {
        return Ok(Err(Refusal::about_servers(
            "there are no numbers left for another epoch",
        )));
    };
    counters.next_inode = inode;
    counters.next_block = block;
    counters.epoch_from = block;
    // If there are no patched blocks yet, this counter stays 0: the first patched block derives its number from
    // `epoch_from`.
    if counters.patched_blocks > 0 {
        counters.patched_blocks += skip / extents::SHARE;
    }
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Changed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(next: u64) -> Counters {
        Counters {
            next_inode: next,
            next_block: next,
            epoch_from: next,
            ..Counters::default()
        }
    }

    #[test]
    fn epochs_from_one_state_begin_far_apart() {
        let skips = [0, 1 << 45, u64::MAX].map(|random| skip(&Counters::default(), random).unwrap());
        assert_eq!(skips[..2], [SKIPPED, SKIPPED + (1 << 45)]);
        assert!(skips.iter().all(|skip| *skip < 1 << 51), "{skips:?}");
    }

    #[test]
    fn numbers_last_for_many_epochs_and_stay_below_the_limit() {
        let mut next = 1;
        let mut epochs = 0;
        let mut random = 1u64;
        while let Some(skipped) = skip(&at(next), random) {
            (next, epochs) = (next + skipped, epochs + 1);
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        }
        assert!(epochs > 90_000, "{epochs}");
        assert!(
            next <= PATCHED_FROM - 2 * SKIPPED,
            "the last epoch has numbers, too"
        );
    }

    #[test]
    fn only_blocks_that_a_lost_epoch_can_have_are_skipped() {
        let next = 1 << 45;
        let foreign = 1 << 60;
        let past = |counters, reports: &[&[u64]]| {
            let last_below = |end| reports.concat().into_iter().filter(|block| *block < end).max();
            skip_past(&counters, last_below, 0)
        };
        assert_eq!(past(at(next), &[&[1, next - 1], &[foreign], &[]]), None);
        assert_eq!(past(at(next), &[&[next]]), Some(SKIPPED));
        let reports: [&[u64]; 2] = [&[1, next + 5], &[next + 9, foreign]];
        assert_eq!(past(at(next), &reports), Some(SKIPPED + 9));
        assert_eq!(past(Counters::default(), &reports), None, "the first epoch");
    }
}
