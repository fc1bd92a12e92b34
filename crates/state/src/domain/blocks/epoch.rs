//! Epochs: after a recovery or a restore, the state lacks what was written last. `apply` calls this rule as the
//! first command then.
//!
//! Invariant: numbers of inodes and blocks never repeat. DataServers may still hold blocks of what the state lacks, and of other
//! epochs that began from the same state. Nothing records those epochs: the clock may be wrong, and DataServers may be off. So
//! an epoch begins at a random number ([`skip`]). When a DataServer reports blocks above that number, the leader skips them,
//! too ([`skip_past`]). Garbage collection deletes no block from before the epoch that no file has, unless an operator allows it.
//!
//! The move of a MetaServer skips block numbers, too ([`skip_for_move`]). Its old data directory may start again with those of other
//! members, and form a second cluster. The clients of that cluster then write no block whose number this one uses.

use minfs_proto::ids::{BlockId, ID_LIMIT, PATCHED_FROM};

use super::extents;
use crate::domain::command::{Applied, Outcome, Refusal};
use crate::domain::formats::WITH_PATCHED_BLOCKS;
use crate::domain::state::Counters;
use crate::domain::tables::Tables;

/// The fewest numbers that an epoch skips: the blocks of 4 EiB. The epoch before it cannot have used more.
const SKIPPED: u64 = 1 << 40;

/// An epoch begins within one part in so many of the numbers that are left: at first within 2^50. That leaves room for more
/// than 90,000 epochs.
const SPREAD_SHARE: u64 = 1 << 13;

/// Lost epochs lie within one part in so many of the numbers that are left. That is room for 256 of them.
const LOST_SHARE: u64 = 1 << 5;

/// How many numbers a new epoch skips. `random` must be uniform. `None`: too few numbers are left.
pub fn skip(counters: &Counters, random: u64) -> Option<u64> {
    let left = PATCHED_FROM.saturating_sub(counters.next_inode.max(counters.next_block));
    let spread = (left / SPREAD_SHARE).max(SKIPPED);
    (left >= 4 * SKIPPED).then(|| SKIPPED + random % spread)
}

/// How many block numbers the move of a MetaServer skips. `random` must be uniform. A second cluster gets no heartbeats, so it
/// allocates only for some seconds after each election, and never reaches the end of these numbers.
pub fn skip_for_move(random: u64) -> u64 {
    (1 << 32) + random % SKIPPED
}

/// Skips block numbers. Blocks in the gap count as those of an earlier epoch, so only an operator lets them be deleted.
pub(crate) fn skip_blocks<T: Tables>(tables: &mut T, skip: u64) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    let next = counters.next_block.saturating_add(skip);
    if next < stored_limit(&counters) {
        (counters.next_block, counters.epoch_from) = (next, next);
        tables.put_counters(counters)?;
    }
    Ok(Ok(Outcome::Changed))
}

/// The limit for the numbers of stored blocks (exclusive).
pub(crate) fn stored_limit(counters: &Counters) -> u64 {
    match counters.format >= WITH_PATCHED_BLOCKS {
        true => PATCHED_FROM,
        false => ID_LIMIT,
    }
}

/// The end of the block numbers that this cluster can have allocated, also in epochs that its state knows nothing of.
pub fn own_numbers_end(counters: &Counters) -> u64 {
    match counters.epoch_from {
        0 => counters.next_block,
        _ => counters.next_block + ID_LIMIT.saturating_sub(counters.next_block) / LOST_SHARE,
    }
}

/// Like [`skip`], but beyond the blocks of lost epochs. `last_below` gives the highest reported block below a number. `None`: there
/// is none above the next block.
pub fn skip_past(counters: &Counters, last_below: impl Fn(u64) -> Option<u64>, random: u64) -> Option<u64> {
    let highest = last_below(own_numbers_end(counters))?;
    Some(highest.checked_sub(counters.next_block)? + skip(counters, random)?)
}

/// Whether `block` was allocated before the present epoch.
pub fn is_earlier(counters: &Counters, block: BlockId) -> bool {
    block.0 < counters.epoch_from
}

/// Begins an epoch: skips `skip` numbers of inodes and of blocks.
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
    // Without any, the first one gets its number from `epoch_from`.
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
        let (mut next, mut epochs, mut random) = (1, 0, 1u64);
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
        let (next, foreign) = (1 << 45, 1 << 60);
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
