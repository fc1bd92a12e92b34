//! Tests for which files a rewrite is ordered, and how often.

use minfs_raft::clock::own_ms;
use minfs_state::domain::command::Outcome;
use minfs_state::storage::testing::{join, plan_of};

use super::*;
use crate::testing::{TestState, allocate, finalize, register_data_server};

const MIB: u64 = 1 << 20;

/// A leader with one DataServer.
struct Leader {
    state: TestState,
    stock: Stock,
    rewrites: Rewrites,
    start: Instant,
}

impl Leader {
    /// The DataServer reports the blocks up to `last`.
    fn new(last: u64) -> Leader {
        let state = TestState::empty();
        state.apply(register_data_server(1)).unwrap();
        Leader {
            state,
            stock: Stock {
                reports: vec![(1..=last).collect()],
                free_space: u64::MAX,
            },
            rewrites: Rewrites::default(),
            start: Instant::now(),
        }
    }

    /// Creates a file whose last block is one byte short, and at `path` a second file that repeats the first one
    /// `times` times.
    fn repeat(&self, path: &str, blocks: u64, block_size: u64, times: usize) {
        let part = format!("{path}.part");
        let size = blocks * block_size - 1;
        let plan = plan_of(block_size, 1, &[1]);
        let Ok(Outcome::Allocated { inode, .. }) = self.state.apply(allocate(&part, size, Some(plan))) else {
            panic!("{part} is not allocated")
        };
        self.state.apply(finalize(&part, inode, size)).unwrap();
        self.state.apply(join(path, &vec![&*part; times])).unwrap();
    }

    /// Returns the path to rewrite, if any, for a heartbeat that arrives `seconds` after the start.
    fn order_at(&mut self, seconds: u64) -> Option<String> {
        let now = self.start + Duration::from_secs(seconds);
        let next = |state: &StateView<'_>| self.rewrites.next(state, &self.stock, ServerId(1), now, own_ms());
        self.state.reader().read(next).unwrap()
    }
}

#[test]
fn a_file_is_not_ordered_past_a_limit() {
    let half = MAX_BLOCKS / 2;
    let all = u64::MAX;
    for (what, blocks, block_size, times, reported, free_space, is_ordered) in [
        ("the most blocks", half, 2, 2, half, all, true),
        ("more blocks", half + 1, 2, 2, half + 1, all, false),
        ("a block was never written", 3, 2, 2, 2, all, false),
        ("a small file grows much", 1, MIB, 64, 1, all, true),
        ("a larger one grows much", 1, MIB, 65, 1, all, false),
        ("it grows to four times its space", 100, MIB, 4, 100, all, true),
        ("it grows more", 100, MIB, 5, 100, all, false),
        ("a quarter of the free space", 1, 51, 2, 1, 400, true),
        ("more of the free space", 1, 51, 2, 1, 399, false),
    ] {
        let mut leader = Leader::new(reported);
        leader.stock.free_space = free_space;
        leader.repeat("/f", blocks, block_size, times);
        assert_eq!(leader.order_at(0).is_some(), is_ordered, "{what}");
    }
}

#[test]
fn a_file_that_fails_is_tried_ever_less_often_and_others_go_on() {
    let mut leader = Leader::new(3);
    leader.repeat("/fails", 1, 4, 2);
    assert_eq!(leader.order_at(0).as_deref(), Some("/fails"));
    leader.repeat("/other", 1, 4, 2);
    assert_eq!(leader.order_at(2), None);
    assert_eq!(leader.order_at(3).as_deref(), Some("/other"));
    let minutes = 1..24 * 60;
    let tried = minutes.filter(|minute| leader.order_at(minute * 60).as_deref() == Some("/fails"));
    assert_eq!(tried.collect::<Vec<_>>(), [10, 50, 210, 850]);
    leader.repeat("/fails", 1, 4, 3);
    assert_eq!(
        leader.order_at(24 * 3600).as_deref(),
        Some("/fails"),
        "a new version"
    );
}

#[test]
fn files_without_blocks_take_no_turn_until_these_are_reported() {
    let mut leader = Leader::new(1);
    leader.repeat("/written", 1, 4, 2);
    for n in 0..20 {
        leader.repeat(&format!("/{n:02}"), 1, 4, 2);
    }
    assert_eq!(leader.order_at(0).as_deref(), Some("/written"));
    assert_eq!(leader.order_at(10), None);
    leader.stock.reports.push([5].into());
    assert_eq!(leader.order_at(20).as_deref(), Some("/03"));
}
