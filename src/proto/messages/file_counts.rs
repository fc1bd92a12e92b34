//! Adds up the [`FileCounts`] of several pages.

use crate::admin::FileCounts;

impl FileCounts {
    /// Adds the counts of one page.
    pub fn add(&mut self, page: &FileCounts) {
        let FileCounts {
            files,
            healthy,
            under_replicated,
            missing,
            over_replicated,
            being_written,
            corrupt,
            blocks,
            bytes,
            unreported,
            unsealed_blocks,
            disputed_blocks,
        } = page;
        for (sum, more) in [
            (&mut self.files, files),
            (&mut self.healthy, healthy),
            (&mut self.under_replicated, under_replicated),
            (&mut self.missing, missing),
            (&mut self.over_replicated, over_replicated),
            (&mut self.being_written, being_written),
            (&mut self.corrupt, corrupt),
            (&mut self.blocks, blocks),
            (&mut self.bytes, bytes),
            (&mut self.unreported, unreported),
            (&mut self.unsealed_blocks, unsealed_blocks),
            (&mut self.disputed_blocks, disputed_blocks),
        ] {
            *sum = sum.saturating_add(*more);
        }
    }

    /// Returns whether no file has a problem. Surplus replicas are not a problem, because a block has them while it is
    /// being moved.
    pub fn is_healthy(&self) -> bool {
        self.under_replicated == 0 && self.missing == 0 && self.corrupt == 0
    }

    /// The number of files with a problem. This is a lower bound: a corrupt file may or may not have one of
    /// the other problems too.
    pub fn unhealthy(&self) -> u64 {
        let with_a_state = self.under_replicated + self.missing;
        with_a_state.max(self.corrupt)
    }
}
