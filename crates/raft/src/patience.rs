//! Gives an election the time that slow disks need.
//!
//! An election has four flushes in a row: the candidate's vote, the voter's, and then the result at both. Raft stands still during
//! each, so its election timer runs out, and the next election would cancel this one. So a node that has just flushed a vote neither
//! asks for a pre-vote nor grants one. On a fast disk that lasts for some milliseconds.
//!
//! Invariant: this only delays elections. It decides nothing.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// After a flush, the others of its election may take so many times as long.
const FACTOR: u32 = 3;

/// A disk that has hung once must not delay an election for longer.
const LONGEST: Duration = Duration::from_secs(5);

/// Until when an election may be under way; `None` while a vote is flushed. Clones share it.
#[derive(Clone, Debug)]
pub struct Patience(watch::Sender<Option<Instant>>);

impl Default for Patience {
    fn default() -> Self {
        Patience(watch::Sender::new(Some(Instant::now())))
    }
}

impl Patience {
    /// Runs the flush of a vote.
    pub(super) async fn flush<T>(&self, flush: impl Future<Output = T>) -> T {
        let began = Instant::now();
        self.0.send_replace(None);
        let flushed = flush.await;
        let rest = (began.elapsed() * FACTOR).min(LONGEST);
        self.0.send_replace(Some(Instant::now() + rest));
        flushed
    }

    /// Whether no further election should begin now.
    pub(super) fn lasts(&self) -> bool {
        self.0.borrow().is_none_or(|until| Instant::now() < until)
    }
}
