//! The reads that wait for a read index, and the rounds that confirm it.
//!
//! In a round the leader asks a majority whether it still leads, and then names a read index. Reads that arrive
//! during a round wait for the next one and share it, so one confirmation serves many reads (Ongaro's dissertation,
//! section 6.4).
//!
//! Invariant: the read index of a read comes from a round that began after the read arrived.

use std::time::Instant;

use tokio::sync::oneshot;

use super::messages::ReadError;

/// A read that waits for its read index.
pub struct WaitingRead {
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// Whether a peer forwarded the read. Such a read is not forwarded again.
    pub forwarded: bool,
    answer: oneshot::Sender<Result<u64, ReadError>>,
}

impl WaitingRead {
    /// A read, and the receiver of its answer.
    pub fn new(deadline: Instant, forwarded: bool) -> (Self, oneshot::Receiver<Result<u64, ReadError>>) {
        let (sender, receiver) = oneshot::channel();
        (
            WaitingRead {
                deadline,
                forwarded,
                answer: sender,
            },
            receiver,
        )
    }

    /// Sends the read index, or the error, to the waiting caller.
    pub fn answer(self, answer: Result<u64, ReadError>) {
        // The caller may have stopped waiting.
        let _ = self.answer.send(answer);
    }
}

/// The reads that wait for the next round in which the leader confirms its leadership. At most one round runs at a
/// time.
#[derive(Default)]
pub struct ReadQueue {
    /// Reads of this node's clients.
    own: Vec<WaitingRead>,
    /// Reads that peers forwarded.
    forwarded: Vec<WaitingRead>,
    round_runs: bool,
}

impl ReadQueue {
    /// Returns how many reads wait for the next confirmation of leadership.
    pub fn len(&self) -> usize {
        self.own.len() + self.forwarded.len()
    }

    /// Queues a read for the next confirmation of leadership.
    pub fn push(&mut self, read: WaitingRead) {
        if read.forwarded {
            self.forwarded.push(read);
        } else {
            self.own.push(read);
        }
    }

    /// Begins a confirmation of leadership (a round), and returns the waiting reads that it will serve. Returns `None`
    /// if a round is already running or no read waits.
    pub fn begin_round(&mut self, now: Instant) -> Option<Vec<WaitingRead>> {
        // Return before touching the queue, because this function runs for every read that arrives.
        if self.round_runs {
            return None;
        }
        let mut round = std::mem::take(&mut self.own);
        round.append(&mut self.forwarded);
        round.retain(|read| !read.answer.is_closed() && read.deadline > now);
        self.round_runs = !round.is_empty();
        self.round_runs.then_some(round)
    }

    /// Ends the running confirmation of leadership. The `unconfirmed` reads are queued again for the next confirmation.
    pub fn end_round(&mut self, unconfirmed: Vec<WaitingRead>) {
        self.round_runs = false;
        unconfirmed.into_iter().for_each(|read| self.push(read));
    }

    /// Removes the reads that peers forwarded: only a leader may answer them.
    pub fn take_forwarded(&mut self) -> Vec<WaitingRead> {
        std::mem::take(&mut self.forwarded)
    }
}
