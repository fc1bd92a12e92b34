//! The changes of one session, in order. A step is *awaited* by its caller, or has *returned* under a write lease.
//!
//! Invariants:
//! - The servers have a prefix of the returned steps. When one is refused, all behind it are lost.
//! - A step that meets another session's lease leaves the queue. So nothing that is given back waits behind it.

use std::collections::VecDeque;
use std::time::Duration;

/// No further step returns early while so many wait, or so many bytes, or one waits for so long. So a recall ends soon.
pub(crate) const MAX_STEPS: usize = 4096;
const MAX_BYTES: usize = 2 << 20;
const MAX_DELAY: Duration = Duration::from_millis(500);

/// Beyond so many bytes, only as many wait as were committed in the last [`PACE`]. So that holds on a slow link, too.
const MIN_BYTES: usize = 256 << 10;
const PACE: Duration = Duration::from_secs(1);

/// About what a step has beside its content.
const STEP_BYTES: usize = 128;

/// See the module.
#[derive(Debug)]
pub struct Queue<T> {
    /// Each with whether it has returned.
    steps: VecDeque<(T, bool)>,
    /// The time and the bytes of each returned step.
    returned: VecDeque<(Duration, usize)>,
    bytes: usize,
    /// The same of those that were queued and committed lately.
    recent: VecDeque<(Duration, usize)>,
    recent_bytes: usize,
    committed: u64,
    has_ended: bool,
}

/// What the servers say about a step. They carry out nothing behind a returned step that is not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is committed.
    Done,
    /// A lease of another session is in its way.
    Leased,
    /// It is refused.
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
    /// Adds a step that is awaited.
    pub fn push(&mut self, step: T) {
        self.steps.push_back((step, false));
    }

    /// Whether a further step may return early.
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

    /// Adds a step that returns now.
    pub fn push_returned(&mut self, step: T, bytes: usize, now: Duration) {
        self.steps.push_back((step, true));
        self.returned.push_back((now, STEP_BYTES + bytes));
        self.bytes += STEP_BYTES + bytes;
        while let Some(&(_, old)) = self.recent.front().filter(|(at, _)| *at + PACE < now) {
            self.recent.pop_front();
            self.recent_bytes -= old;
        }
    }

    /// How many steps have returned early. A barrier waits until [`Self::committed`] has reached this number.
    pub fn returned(&self) -> u64 {
        self.committed
            + if planted!(NoBarrier) {
                0
            } else {
                self.returned.len() as u64
            }
    }

    /// How many of them are committed.
    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// The steps, each with whether it has returned. A request takes the first ones.
    pub fn steps(&mut self) -> impl DoubleEndedIterator<Item = (&mut T, bool)> + ExactSizeIterator {
        self.steps
            .iter_mut()
            .map(|(step, has_returned)| (step, *has_returned))
    }

    /// Removes awaited steps. No request may be under way.
    pub fn withdraw(&mut self, is_withdrawn: impl Fn(&T) -> bool) {
        self.steps
            .retain(|(step, has_returned)| *has_returned || !is_withdrawn(step));
    }

    /// Takes the verdict about the first step, and returns that step.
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

    /// Whether nothing may be sent any more, in any session: another client may have taken the names.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Ends it. Returns the steps that were left.
    pub fn end(&mut self) -> impl Iterator<Item = T> + use<T> {
        self.has_ended = true;
        std::mem::take(&mut self.steps).into_iter().map(|(step, _)| step)
    }
}
