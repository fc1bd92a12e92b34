//! Gives an election enough time to finish on slow disks.
//!
//! An election needs four flushes in a row: the candidate's vote, the voter's vote, and then the result on both nodes.
//! Raft is blocked during each flush. On a slow disk the election timer expires meanwhile, and a new election would
//! cancel the running one. So a node that has just flushed a vote neither requests nor grants a pre-vote for a while.
//! On a fast disk this lasts only a few milliseconds.
//!
//! Invariant: this mechanism only delays elections. It has no effect on Raft's rules for who may win.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// After flushing a vote, a node waits this many times as long as the flush took, to cover the election's other three
/// flushes.
const FACTOR: u32 = 3;

/// The longest wait after a flush, so that a disk that hung once does not delay elections for long.
const LONGEST: Duration = Duration::from_secs(5);

/// The time until which an election may still be in progress, or `None` while a vote is being flushed. Clones share the
/// value.
#[derive(Clone, Debug)]
pub struct Patience(watch::Sender<Option<Instant>>);

impl Default for Patience {
    fn default() -> Self {
        Patience(watch::Sender::new(Some(Instant::now())))
    }
}

impl Patience {
    /// Awaits the flush of a vote, and holds off new elections in proportion to how long it took.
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
