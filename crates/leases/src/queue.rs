//! Holds the changes (*steps*) of one session, in order, until the servers have answered them.
//!
//! A step is either *awaited*, which means that its caller waits for the answer, or it has *returned*: the mount has
//! already reported success under a write lease.
//!
//! Invariants:
//!
//! - The committed steps are always a prefix of the returned steps. If a returned step is refused, all later steps are
//!   lost.
//! - A step that conflicts with another session's lease leaves the queue. So it cannot block a later step that gives a
//!   lease back, which could deadlock two mounts.

use std::collections::VecDeque;
use std::time::Duration;

/// The maximum number of uncommitted changes (steps) that the mount has already reported as successful. `MAX_BYTES`
/// limits their size, and `MAX_DELAY` the age of the oldest. These limits keep lease recalls short, because a recall
/// waits for the queue.
pub(crate) const MAX_STEPS: usize = 4096;
const MAX_BYTES: usize = 2 << 20;
const MAX_DELAY: Duration = Duration::from_millis(500);

/// The queue may always hold this many bytes. It holds more only if as many bytes were committed within the last
/// [`PACE`], so that recalls stay short on a slow link, too.
const MIN_BYTES: usize = 256 << 10;
const PACE: Duration = Duration::from_secs(1);

/// The approximate size of a queued change without its file content, in bytes.
const STEP_BYTES: usize = 128;

/// The ordered changes of one session that the servers have not answered yet.
#[derive(Debug)]
pub struct Queue<T> {
    /// The queued changes (steps), each with a flag that tells whether the mount has already reported it as successful.
    steps: VecDeque<(T, bool)>,
    /// The queueing time and the size of each step that was reported as successful but is not committed yet.
    returned: VecDeque<(Duration, usize)>,
    bytes: usize,
    /// The queueing time and the size of each recently committed step that was reported as successful before its
    /// commit.
    recent: VecDeque<(Duration, usize)>,
    recent_bytes: usize,
    committed: u64,
    has_ended: bool,
}

/// The MetaServers' answer to one queued change (step). If the mount has already reported a step as successful and its
/// verdict is not `Done`, the MetaServers apply none of the later steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The step is committed.
    Done,
    /// The step conflicts with a lease of another session, and was not applied.
    Leased,
    /// The MetaServers refused the change.
    Refused,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Queue {
            steps: VecDeque::new(),
            returned: VecDeque::new(),
            bytes: 0,
            recent: VecDeque::new(),
            recent_bytes: 0,
            committed: 0,
            has_ended: false,
        }
    }
}

impl<T> Queue<T> {
    /// Appends a change (step) whose caller waits for the MetaServers' answer.
    pub fn push(&mut self, step: T) {
        self.steps.push_back((step, false));
    }

    /// Returns whether the queue's limits allow the mount to report one more change as successful before it is
    /// committed.
    pub fn has_room(&self, now: Duration) -> bool {
        let is_quick = self
            .returned
            .front()
            .is_none_or(|(since, _)| now < *since + MAX_DELAY);
        is_quick
            && !self.has_ended
            && self.returned.len() < MAX_STEPS
            && self.bytes < self.recent_bytes.clamp(MIN_BYTES, MAX_BYTES)
    }

    /// Appends a change that the mount reports as successful at once, before it is committed. `bytes` is the size of
    /// its file content.
    pub fn push_returned(&mut self, step: T, bytes: usize, now: Duration) {
        self.steps.push_back((step, true));
        self.returned.push_back((now, STEP_BYTES + bytes));
        self.bytes += STEP_BYTES + bytes;
        while let Some(&(_, old)) = self.recent.front().filter(|(at, _)| *at + PACE < now) {
            self.recent.pop_front();
            self.recent_bytes -= old;
        }
    }

    /// Returns the total number of changes that the mount has reported as successful before their commit. To flush the
    /// queue, wait until [`Self::committed`] reaches this number.
    pub fn returned(&self) -> u64 {
        self.committed
            + if planted!(NoBarrier) {
                0
            } else {
                self.returned.len() as u64
            }
    }

    /// Returns how many of the steps counted by `returned` have been committed.
    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// Iterates over the queued changes in order, each with whether it was already reported as successful. The next
    /// request to the MetaServers must consist of the first changes.
    pub fn steps(&mut self) -> impl DoubleEndedIterator<Item = (&mut T, bool)> + ExactSizeIterator {
        self.steps
            .iter_mut()
            .map(|(step, has_returned)| (step, *has_returned))
    }

    /// Removes the queued changes selected by `is_withdrawn`, except for changes that were already reported as
    /// successful. Must not be called while a request is in flight.
    pub fn withdraw(&mut self, is_withdrawn: impl Fn(&T) -> bool) {
        self.steps
            .retain(|(step, has_returned)| *has_returned || !is_withdrawn(step));
    }

    /// Processes the servers' verdict on the first step, and removes and returns that step.
    pub fn answer(&mut self, verdict: Verdict) -> Option<T> {
        if verdict == Verdict::Leased && planted!(WaitsInTheQueue) {
            return None;
        }
        let (step, has_returned) = self.steps.pop_front()?;
        self.has_ended |= has_returned && verdict != Verdict::Done && !planted!(GoesOnAfterRefusal);
        if has_returned
            && !self.has_ended
            && let Some((at, bytes)) = self.returned.pop_front()
        {
            self.recent.push_back((at, bytes));
            (self.bytes, self.recent_bytes) = (self.bytes - bytes, self.recent_bytes + bytes);
            self.committed += 1;
        }
        Some(step)
    }

    /// Returns whether the queue has ended. Its steps must then never be sent as they are, not even in a new session,
    /// because another client may have taken their file names.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Ends the queue, and returns the steps that were still in it.
    pub fn end(&mut self) -> impl Iterator<Item = T> + use<T> {
        self.has_ended = true;
        std::mem::take(&mut self.steps).into_iter().map(|(step, _)| step)
    }
}
