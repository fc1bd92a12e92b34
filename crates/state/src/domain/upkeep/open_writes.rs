//! Finds abandoned writes: writes that are not finalized and have made no progress for the time
//! `scheduler.write_lease`.
//!
//! A write makes progress when the DataServers report more replicas of its blocks than in the previous pass. The client
//! protocol offers no other sign of life. FSCK passes every open block run to this module in each pass.
//!
//! Invariant: the timeout starts when the current leader first observes the write, and a monotonic clock measures it.
//! So neither a new leader nor a change of the system time abandons a write early.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::ids::BlockId;

/// The maximum number of open writes that are tracked at a time. Further writes are tracked once earlier writes have
/// ended.
const MAX_TRACKED: usize = 1_000_000;

/// The open writes that this leader has observed.
#[derive(Debug, Default)]
pub struct OpenWrites {
    writes: BTreeMap<BlockId, OpenRun>,
    pass: u64,
}

#[derive(Debug)]
struct OpenRun {
    /// The number of replicas of the write's blocks that were reported in the last complete pass.
    replicas: u64,
    /// When the number of reported replicas last increased.
    since: Instant,
    /// The last pass that found the write open.
    pass: u64,
    /// The number of replicas that were reported in the pass `pass`.
    reported: u64,
}

impl OpenWrites {
    /// Begins an FSCK pass, in which the caller passes every open write to `observe`.
    pub fn begin_pass(&mut self) {
        self.pass += 1;
    }

    /// Records that the block run with the first block `first` is open, and that `replicas` replicas of its blocks are
    /// reported. For a long run, the caller calls this once for each part.
    pub fn observe(&mut self, first: BlockId, replicas: u64, now: Instant) {
        let pass = self.pass;
        let room = self.writes.len() < MAX_TRACKED;
        match self.writes.get_mut(&first) {
            Some(write) if write.pass == pass => write.reported += replicas,
            Some(write) => (write.pass, write.reported) = (pass, replicas),
            None if !room => {}
            None => {
                let write = OpenRun {
                    replicas: 0,
                    since: now,
                    pass,
                    reported: replicas,
                };
                self.writes.insert(first, write);
            }
        }
    }

    /// Ends an FSCK pass, and forgets the writes that are not open any more. Returns the first block of each write that
    /// has made no progress for the duration `lease`, in block order.
    pub fn end_pass(&mut self, lease: Duration, now: Instant) -> Vec<BlockId> {
        let pass = self.pass;
        self.writes.retain(|_, write| write.pass == pass);
        let mut abandoned = Vec::new();
        for (&first, write) in &mut self.writes {
            // Store the count even if it has dropped because a DataServer is silent. Keeping the old, higher count
            // would hide later progress.
            if write.reported > std::mem::replace(&mut write.replicas, write.reported) {
                write.since = now;
            } else if now.saturating_duration_since(write.since) >= lease {
                abandoned.push(first);
            }
        }
        abandoned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_hours(1);
    const NONE: [u64; 0] = [];

    /// One pass with these open writes: `(first block, reported replicas)`.
    fn pass(writes: &mut OpenWrites, now: Instant, seen: &[(u64, u64)]) -> Vec<u64> {
        writes.begin_pass();
        for &(first, replicas) in seen {
            writes.observe(BlockId(first), replicas, now);
        }
        let abandoned = writes.end_pass(LEASE, now);
        abandoned.into_iter().map(|first| first.0).collect()
    }

    #[test]
    fn a_lease_begins_at_the_last_progress() {
        let mut writes = OpenWrites::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(pass(&mut writes, at(0), &[(1, 0), (9, 4)]), NONE);
        assert_eq!(
            pass(&mut writes, at(1800), &[(1, 1), (9, 4)]),
            NONE,
            "write 1 makes progress"
        );
        assert_eq!(pass(&mut writes, at(3599), &[(1, 1), (9, 3)]), NONE);
        assert_eq!(
            pass(&mut writes, at(3600), &[(1, 1), (9, 2)]),
            [9],
            "a replica that disappears is no progress"
        );
        assert_eq!(
            pass(&mut writes, at(3700), &[(1, 1), (9, 3)]),
            NONE,
            "write 9 goes on without the DataServers that are silent"
        );
        assert_eq!(pass(&mut writes, at(5400), &[(1, 1), (9, 3)]), [1]);
        assert_eq!(pass(&mut writes, at(7300), &[(1, 2), (9, 3)]), [9]);
    }

    #[test]
    fn a_write_that_was_not_open_in_between_gets_a_new_lease() {
        let mut writes = OpenWrites::default();
        let start = Instant::now();
        assert_eq!(pass(&mut writes, start, &[(1, 0)]), NONE);
        assert_eq!(pass(&mut writes, start + LEASE, &[]), NONE);
        assert_eq!(pass(&mut writes, start + LEASE, &[(1, 0)]), NONE);
        assert_eq!(pass(&mut writes, start + LEASE * 2, &[(1, 0)]), [1]);
    }

    #[test]
    fn the_replicas_in_all_parts_of_a_run_are_added() {
        let mut writes = OpenWrites::default();
        let start = Instant::now();
        assert_eq!(pass(&mut writes, start, &[(1, 2), (1, 2)]), NONE);
        let half = start + LEASE / 2;
        assert_eq!(pass(&mut writes, half, &[(1, 2), (1, 3)]), NONE, "5 instead of 4");
        assert_eq!(pass(&mut writes, start + LEASE, &[(1, 3), (1, 2)]), NONE);
        assert_eq!(pass(&mut writes, half + LEASE, &[(1, 4), (1, 1)]), [1]);
    }

    #[test]
    fn an_earlier_clock_reading_ends_no_lease() {
        let mut writes = OpenWrites::default();
        let start = Instant::now();
        assert_eq!(pass(&mut writes, start + LEASE * 2, &[(1, 0)]), NONE);
        assert_eq!(pass(&mut writes, start, &[(1, 0)]), NONE);
    }
}
