//! Limits the bytes in flight in one direction according to the measured transfer rate.
//!
//! Once a link is saturated, more parallel blocks only share its bandwidth. Each block then takes longer, the first
//! bytes arrive later, and an interruption loses all of the blocks. The window is therefore a small minimum plus the
//! bytes that were transferred in the last few seconds. On a fast network, it grows to allow all jobs after the first
//! two blocks.
//!
//! Invariant: only transfers that make progress count against the window. A hanging DataServer therefore cannot delay
//! transfers to other DataServers for long.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use minfs_net::link::Movement;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The minimum window for blocks, in bytes. It admits two blocks of 4 MiB, so that one uses the link while the other
/// pauses.
pub(super) const TWO_BLOCKS: u64 = 7 << 20;

/// The time constant of the exponential decay: after this time, transferred bytes count for about a third.
const MEMORY: Duration = Duration::from_secs(2);

/// A transfer that makes no progress for this long stops counting against the window.
const STUCK: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Window {
    least: u64,
    state: Mutex<State>,
    /// A fair lock that makes waiting transfers start in the order in which they arrived.
    queue: tokio::sync::Mutex<()>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    /// The id, the size in bytes and the progress trackers of each transfer in flight.
    under_way: Vec<(u64, u64, [Movement; 2])>,
    /// The exponentially decaying sum of transferred bytes, and the time at which it was last updated.
    arrived: Option<(f64, Instant)>,
}

impl State {
    fn arrived(&self) -> f64 {
        let faded = |(bytes, at): (f64, Instant)| bytes * (-at.elapsed().div_duration_f64(MEMORY)).exp();
        self.arrived.map_or(0.0, faded)
    }

    fn has_room(&self, least: u64) -> bool {
        let moves = |signs: &[Movement]| signs.iter().any(|sign| sign.silence() < STUCK);
        let moving = self.under_way.iter().filter(|(_, _, signs)| moves(signs));
        moving.map(|(_, bytes, _)| bytes).sum::<u64>() < least + self.arrived() as u64
    }
}

/// A transfer's slot in the window. Dropping it frees the slot.
pub(super) struct Turn<'w> {
    window: &'w Window,
    number: u64,
    bytes: u64,
    began: Instant,
    /// The transfer notes its progress here.
    pub(super) moved: Movement,
}

impl Window {
    /// Creates a window that always admits a transfer while fewer than `least` bytes are in flight.
    pub(super) fn new(least: u64) -> Self {
        Window {
            least,
            ..Window::default()
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the window has room, and registers a transfer of `bytes` bytes. Progress on `link` also counts as
    /// progress of this transfer.
    pub(super) async fn enter(&self, bytes: u64, link: Movement) -> Turn<'_> {
        let _first = self.queue.lock().await;
        while !self.state().has_room(self.least) {
            let _ = timeout(STUCK / 8, self.ended.notified()).await;
        }
        let mut state = self.state();
        let moved = Movement::default();
        moved.note();
        state.next += 1;
        let number = state.next;
        state.under_way.push((number, bytes, [moved.clone(), link]));
        Turn {
            window: self,
            number,
            bytes,
            began: Instant::now(),
            moved,
        }
    }
}

impl Turn<'_> {
    /// Records that the transfer has completed, which widens the window.
    pub(super) fn end(self) {
        // For a long transfer, count only the share of its bytes that arrived in the last few seconds.
        let recent = self.bytes as f64 / self.began.elapsed().div_duration_f64(MEMORY).max(1.0);
        let mut state = self.window.state();
        state.arrived = Some((state.arrived() + recent, Instant::now()));
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.window
            .state()
            .under_way
            .retain(|(number, ..)| *number != self.number);
        self.window.ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// Runs 40 transfers on a link that needs `block_ms` per block. Returns the peak concurrency near the end.
    async fn most_at_once(block_ms: u64) -> usize {
        let window = Window::new(TWO_BLOCKS);
        let link = tokio::sync::Mutex::new(());
        let transfers = (0..40).map(async |_| {
            let turn = window.enter(4 << 20, Movement::default()).await;
            let at_once = window.state().under_way.len();
            for _ in 0..64 {
                let _busy = link.lock().await;
                tokio::time::sleep(Duration::from_millis(block_ms / 64)).await;
                turn.moved.note();
            }
            turn.end();
            at_once
        });
        join_all(transfers).await[20..].iter().copied().max().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_link_has_few_blocks_under_way_and_a_fast_one_many() {
        assert!((2..=4).contains(&most_at_once(16_000).await));
        assert!(most_at_once(64).await >= 8);
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_that_hang_do_not_count() {
        let window = Window::new(TWO_BLOCKS);
        let began = Instant::now();
        let _hangs = window.enter(TWO_BLOCKS, Movement::default()).await;
        window.enter(1, Movement::default()).await.end();
        assert_eq!(began.elapsed(), STUCK);
    }
}
