//! The leader's copy of the list of blocks that one DataServer stores.
//!
//! # The problem
//!
//! The leader must know every block of every DataServer, to repair lost replicas and to delete garbage. A DataServer
//! can store millions of blocks, so a full list in every heartbeat is expensive. Sending only the changes is cheap, but
//! a single lost report would leave the leader's list wrong forever, and a new leader has no list at all.
//!
//! # The idea
//!
//! Each report contains the blocks that changed, and a *digest* of all blocks on the DataServer
//! ([`minfs_proto::data::reports`]). The digest is a wrapping sum of one hash per block, so adding or removing a block
//! updates it in constant time. The leader applies the changes to its list, and compares the two digests. If they are
//! equal, the DataServer is *in step*.
//!
//! If they differ, the leader asks for the full list, one page at a time. A page replaces everything that the leader
//! knows about one range of block numbers. Reports with a page also carry changes, so earlier pages stay up to date.
//! Paging stops as soon as the digests match. If they still differ after the last page, paging starts again at 0.
//!
//! ```text
//! report  content             on the DataServer  leader's list  result
//! 1       added 7             {5, 7}             {5, 7}         in step
//! 2       removed 5           {7}                {5, 7}         the report is lost
//! 3       added 9             {7, 9}             {5, 7, 9}      digests differ: ask for a page
//! 4       page from 0: 7, 9   {7, 9}             {7, 9}         in step again
//! ```
//!
//! Each report has a sequence number, so the leader ignores a report that arrives late or twice. Old DataServers send
//! their full list in every heartbeat, and are always in step.
//!
//! # Invariants
//!
//! - No block is listed as both good and damaged.
//! - While a DataServer is not in step, the leader does not use its list at all.
//!
//! # The trade-off
//!
//! The digest shows that the lists differ, but not where. So one lost change can cost a transfer of the whole list. In
//! return, a lost report, a restart and a new leader are all handled by the same mechanism.

use minfs_proto::data::heartbeat::BlockIds;
use minfs_proto::data::reports::{BlockChanges, digest_of};
use minfs_state::domain::upkeep::block_set::BlockSet;

/// The blocks that a DataServer has reported. A clone is cheap.
#[derive(Clone, Debug, Default)]
pub struct BlockReport {
    good: BlockSet,
    corrupt: BlockSet,
    /// The blocks that the last report names as gone.
    pub just_gone: BlockSet,
    /// The digest of the good and the damaged blocks together. See [`digest_of`].
    digest: u64,
    is_in_step: bool,
    /// The block number at which the next page of the full list must begin.
    next_page: u64,
    /// The number of the DataServer process that sent the last report of changes, and the sequence number of that
    /// report.
    last_changes: Option<(u64, u64)>,
    /// The digest of the last full list in its encoded form. Most lists equal the previous list, and this digest lets
    /// the leader skip decoding them.
    last_list: Option<u128>,
}

/// The differences between a DataServer's block report and its previous report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportChange {
    /// How many blocks are new.
    pub added: usize,
    /// The blocks that are gone, sorted.
    pub removed: Vec<u64>,
    /// How many blocks are newly damaged.
    pub corrupted: usize,
}

impl ReportChange {
    /// Returns whether no block was added, removed or newly damaged.
    pub fn is_none(&self) -> bool {
        *self == ReportChange::default()
    }
}

fn sorted(mut blocks: Vec<u64>) -> Vec<u64> {
    blocks.sort_unstable();
    blocks
}

impl BlockReport {
    /// Returns the good blocks and the damaged blocks, or `None` if the leader's list does not match the DataServer's
    /// digest.
    pub fn blocks(&self) -> Option<[&BlockSet; 2]> {
        self.is_in_step.then_some([&self.good, &self.corrupt])
    }

    /// Returns the block number at which the DataServer must begin the next page of its list, or `None` if no page is
    /// needed.
    pub fn list_from(&self) -> Option<u64> {
        (!self.is_in_step).then_some(self.next_page)
    }

    /// Returns the digest of the blocks in the leader's list.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Replaces all blocks with a full list from the DataServer, and returns what changed. The running time grows with
    /// the length of the list.
    pub fn replace(&mut self, blocks: &BlockIds) -> ReportChange {
        let list = Some(blocks.digest());
        if list == self.last_list {
            return ReportChange::default();
        }
        (self.last_list, self.is_in_step, self.next_page) = (list, true, 0);
        self.edit(&BlockChanges {
            good: sorted(blocks.numbers()),
            page: Some(0..=u64::MAX),
            ..BlockChanges::default()
        })
    }

    /// Applies a report of changes from the DataServer process with the number `process`. Returns `None`, and changes
    /// nothing, if the report is late or a duplicate.
    pub fn change(&mut self, process: u64, changes: &BlockChanges) -> Option<ReportChange> {
        if (self.last_changes).is_some_and(|last| last.0 == process && last.1 >= changes.sequence) {
            return None;
        }
        (self.last_changes, self.last_list) = (Some((process, changes.sequence)), None);
        let change = self.edit(changes);
        self.is_in_step = self.digest == changes.digest;
        self.next_page = match &changes.page {
            _ if self.is_in_step => 0,
            // The last page ends at `u64::MAX`, so the addition wraps and paging restarts at 0.
            Some(page) if *page.start() == self.next_page => page.end().wrapping_add(1),
            Some(_) | None => self.next_page,
        };
        Some(change)
    }

    /// Applies `changes` to both sets of blocks, updates the digest, and returns what changed.
    fn edit(&mut self, changes: &BlockChanges) -> ReportChange {
        let BlockChanges {
            good, corrupt, page, ..
        } = changes;
        self.just_gone = changes.gone[..].into();
        let named = [good, corrupt, &changes.gone].into_iter().flatten().copied();
        let named = named.filter(|block| page.as_ref().is_none_or(|page| !page.contains(block)));
        let named = sorted(named.collect());
        // A block that is reported as both good and damaged counts as good, because the DataServer can read it.
        let corrupt = corrupt
            .iter()
            .copied()
            .filter(|block| good.binary_search(block).is_err());
        let mut change = ReportChange::default();
        let digest = &mut self.digest;
        let mut count = |block, is_corrupt, has_come| {
            *digest = if has_come {
                digest.wrapping_add(digest_of(block, is_corrupt))
            } else {
                digest.wrapping_sub(digest_of(block, is_corrupt))
            };
            match (is_corrupt, has_come) {
                (false, true) => change.added += 1,
                (false, false) => change.removed.push(block),
                (true, has_come) => change.corrupted += usize::from(has_come),
            }
        };
        let good_changed = |block, has_come| count(block, false, has_come);
        self.good.edit(page.clone(), &named, good, good_changed);
        let corrupt_changed = |block, has_come| count(block, true, has_come);
        (self.corrupt).edit(page.clone(), &named, &Vec::from_iter(corrupt), corrupt_changed);
        change
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lists(report: &BlockReport) -> Option<[Vec<u64>; 2]> {
        Some(report.blocks()?.map(|set| set.iter().collect()))
    }

    #[test]
    fn the_order_and_repetitions_in_a_report_do_not_matter() {
        let mut report = BlockReport::default();
        for (sent, added, removed, blocks) in [
            (vec![], 0, vec![], vec![]),
            (vec![3, 1, 2], 3, vec![], vec![1, 2, 3]),
            (vec![3, 1, 2], 0, vec![], vec![1, 2, 3]),
            (vec![1, 2, 3], 0, vec![], vec![1, 2, 3]),
            (vec![1, 1, 2, 3, 3], 0, vec![], vec![1, 2, 3]),
            (vec![4, 2, 4], 1, vec![1, 3], vec![2, 4]),
            (vec![2, 4], 0, vec![], vec![2, 4]),
            (vec![], 0, vec![2, 4], vec![]),
            (vec![u64::MAX, 0], 2, vec![], vec![0, u64::MAX]),
        ] {
            let change = report.replace(&sent.clone().into());
            let expected = ReportChange {
                added,
                removed,
                corrupted: 0,
            };
            assert_eq!(change, expected, "{sent:?}");
            assert_eq!(lists(&report), Some([blocks, vec![]]), "{sent:?}");
        }
    }

    #[test]
    fn a_block_is_either_good_or_damaged() {
        let mut report = BlockReport::default();
        for (blocks, sent, corrupt, removed, corrupted) in [
            (vec![1, 2], vec![9, 4, 9], vec![4, 9], vec![], 2),
            (vec![1, 2], vec![9, 4], vec![4, 9], vec![], 0),
            (vec![1, 2], vec![2, 9], vec![9], vec![], 0),
            (vec![2, 1], vec![1, 2], vec![], vec![], 0),
            (vec![1], vec![2], vec![2], vec![2], 1),
            (vec![1, 2], vec![2], vec![], vec![], 0),
        ] {
            let change = report.edit(&BlockChanges {
                good: sorted(blocks.clone()),
                corrupt: sorted(sent.clone()),
                page: Some(0..=u64::MAX),
                ..BlockChanges::default()
            });
            assert_eq!(
                Vec::from_iter(report.corrupt.iter()),
                corrupt,
                "{blocks:?} {sent:?}"
            );
            assert_eq!(change.removed, removed, "{blocks:?} {sent:?}");
            assert_eq!(change.corrupted, corrupted, "{blocks:?} {sent:?}");
        }
    }

    #[test]
    fn another_digest_asks_for_pages_and_half_a_list_counts_for_nothing() {
        let mut report = BlockReport::default();
        let mut send = |sequence, good: &[u64], gone: &[u64], page, all: &[u64]| {
            let digests = all.iter().map(|block| digest_of(*block, false));
            let changes = BlockChanges {
                sequence,
                good: good.to_vec(),
                gone: gone.to_vec(),
                page,
                digest: digests.fold(0, u64::wrapping_add),
                ..BlockChanges::default()
            };
            let is_taken = report.change(1, &changes).is_some();
            (is_taken, report.list_from(), lists(&report).map(|[good, _]| good))
        };
        assert_eq!(send(1, &[], &[], None, &[1, 5, 9]), (true, Some(0), None));
        assert_eq!(
            send(2, &[1, 5], &[], Some(0..=8), &[1, 5, 9]),
            (true, Some(9), None)
        );
        let whole = (true, None, Some(vec![5, 9]));
        assert_eq!(send(3, &[9], &[1], Some(9..=u64::MAX), &[5, 9]), whole);
        // A late report would bring block 1 back, with a digest that fits.
        assert_eq!(
            send(2, &[1], &[], None, &[1, 5, 9]),
            (false, None, Some(vec![5, 9]))
        );
        // The report that said that block 5 is gone was lost.
        assert_eq!(send(5, &[7], &[], None, &[7, 9]), (true, Some(0), None));
        let whole = (true, None, Some(vec![7, 9]));
        assert_eq!(send(6, &[7, 9], &[], Some(0..=u64::MAX), &[7, 9]), whole);
    }
}
