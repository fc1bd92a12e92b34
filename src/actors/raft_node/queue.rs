//! The queue of waiting proposals, which decides the order in which they are sent.
//!
//! Callers are served round-robin. The cost of a command is known only after it has been applied. So a caller whose
//! commands were slow is throttled for a while: it may have only one log entry in flight, with as many operations as
//! can be applied in about [`SLOW`].
//!
//! Invariants: the proposals of one caller stay in order. A caller is never paused while it is the only active caller.

use std::collections::{HashMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use minfs_state::domain::command::{Command, Op};
use minfs_state::storage::costs::Cost;

use super::messages::ProposeError;
use super::proposals::{MAX_BYTES, MAX_COMMANDS, Proposal};

/// The approximate size of a command in the log, excluding its variable-length parameters, in bytes.
const FIXED_BYTES: usize = 64;

/// A caller is throttled if its commands in one log entry took this long to apply. If other callers are active, it is
/// also paused for as long as the commands took.
const SLOW: Duration = Duration::from_millis(20);

/// How long a caller stays throttled, and how long it counts as active.
const MEMORY: Duration = Duration::from_secs(10);

/// The limits of a caller whose commands took long.
struct Throttle {
    until: Instant,
    paused_until: Instant,
    /// The number of operations allowed in the caller's next log entry. It doubles with each entry, until an entry is
    /// slow again.
    window: usize,
    /// A weak reference to the token in the caller's proposal in flight. The caller must wait while the token is alive.
    under_way: Weak<()>,
}

/// The proposals that wait.
#[derive(Default)]
pub struct Queue {
    /// The waiting proposals of each caller, oldest first.
    waiting: HashMap<Rc<str>, VecDeque<Proposal>>,
    /// The callers in `waiting`, in the order in which they will be served.
    turns: VecDeque<Rc<str>>,
    len: usize,
    /// How many waiting proposals are marked as forwarded. The count is cached because a follower checks it for every
    /// new proposal.
    forwarded: usize,
    throttles: HashMap<String, Throttle>,
    /// The client that made the most recent proposal.
    last_client: String,
    /// The time until which more than one client counts as active.
    shared_until: Option<Instant>,
}

/// The proposals of the next log entry.
#[derive(Default)]
struct Batch {
    proposals: Vec<Proposal>,
    operations: usize,
    bytes: usize,
    is_full: bool,
}

impl Queue {
    /// Returns the number of waiting proposals.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Appends a proposal to its caller's queue.
    pub fn push(&mut self, proposal: Proposal) {
        let caller = proposal.command.caller.tenant();
        // The leader's own upkeep has an empty caller name, and does not count as a client.
        if !caller.is_empty() && caller != self.last_client {
            self.shared_until = (!self.last_client.is_empty()).then(|| crate::now() + MEMORY);
            caller.clone_into(&mut self.last_client);
        }
        self.add(proposal, VecDeque::push_back);
    }

    fn add(&mut self, mut proposal: Proposal, insert: fn(&mut VecDeque<Proposal>, Proposal)) {
        self.len += 1;
        self.forwarded += usize::from(proposal.forwarded);
        proposal.under_way = None;
        let caller = proposal.command.caller.tenant();
        if let Some(own) = self.waiting.get_mut(caller) {
            return insert(own, proposal);
        }
        let caller: Rc<str> = caller.into();
        self.turns.push_back(caller.clone());
        self.waiting.insert(caller, [proposal].into());
    }

    /// Puts proposals that got no result back at the front of the queue. A proposal that cannot safely be sent again
    /// fails instead, with `ProposeError::Unknown` and the message `why`.
    pub fn put_back(&mut self, proposals: Vec<Proposal>, why: &str) {
        for proposal in proposals.into_iter().rev() {
            if proposal.may_be_sent_again() {
                self.add(proposal, VecDeque::push_front);
            } else {
                proposal.answer(Err(ProposeError::Unknown(why.to_owned())));
            }
        }
    }

    /// Records how long the commands of `caller` took to apply, and throttles the caller if needed. Returns how long
    /// the caller is paused, if at all.
    pub fn charge(&mut self, caller: String, cost: Cost, now: Instant) -> Option<Duration> {
        let is_shared = self.shared_until.is_some_and(|until| now < until);
        let is_slow = cost.time >= SLOW;
        self.throttles.retain(|_, throttle| now < throttle.until);
        if caller.is_empty() || !(is_slow || is_shared || self.throttles.contains_key(&caller)) {
            return None;
        }
        let pause = (is_slow && is_shared).then_some(cost.time);
        let window = (cost.operations as f64 * SLOW.div_duration_f64(cost.time)) as usize;
        let before = self.throttles.remove(&caller);
        let throttle = Throttle {
            until: now + MEMORY,
            paused_until: now + pause.unwrap_or_default(),
            window: window.clamp(1, MAX_COMMANDS),
            under_way: before.map(|before| before.under_way).unwrap_or_default(),
        };
        self.throttles.insert(caller, throttle);
        pause
    }

    /// Removes the next proposals that share a log entry. Drops those whose callers have stopped waiting. `prepare`
    /// completes each command. If it refuses one, the caller gets the refusal.
    pub fn next_batch(
        &mut self,
        now: Instant,
        mut prepare: impl FnMut(&mut Command) -> Result<(), ProposeError>,
    ) -> Vec<Proposal> {
        let mut batch = Batch::default();
        let mut skipped = Vec::new();
        while !batch.is_full
            && let Some(caller) = self.turns.pop_front()
        {
            let throttle = self
                .throttles
                .get(&*caller)
                .filter(|throttle| now < throttle.until);
            let must_wait = throttle.is_some_and(|throttle| {
                // A throttled caller gets a batch of its own. A batch is answered as a whole, so other callers in it
                // would have to wait for the slow commands.
                !batch.proposals.is_empty()
                    || now < throttle.paused_until
                    || throttle.under_way.strong_count() > 0
            });
            if must_wait {
                skipped.push(caller);
                continue;
            }
            let window = throttle.map(|throttle| throttle.window);
            let before = batch.proposals.len();
            self.take_of(
                &caller,
                window.unwrap_or(MAX_COMMANDS),
                &mut batch,
                now,
                &mut prepare,
            );
            let got_its_turn = batch.proposals.len() > before;
            if let Some(throttle) = self
                .throttles
                .get_mut(&*caller)
                .filter(|_| window.is_some() && got_its_turn)
            {
                let under_way = Rc::new(());
                throttle.under_way = Rc::downgrade(&under_way);
                throttle.window = (2 * throttle.window).min(MAX_COMMANDS);
                batch.proposals[0].under_way = Some(under_way);
                batch.is_full = true;
            }
            if self.waiting.get(&caller).is_some_and(|own| !own.is_empty()) {
                if got_its_turn {
                    self.turns.push_back(caller);
                } else {
                    skipped.push(caller);
                }
            } else {
                self.waiting.remove(&caller);
            }
        }
        skipped
            .into_iter()
            .rev()
            .for_each(|caller| self.turns.push_front(caller));
        batch.proposals
    }

    /// Moves the proposals of one caller into `batch`, until it is full or has `most` operations.
    fn take_of(
        &mut self,
        caller: &str,
        most: usize,
        batch: &mut Batch,
        now: Instant,
        prepare: &mut impl FnMut(&mut Command) -> Result<(), ProposeError>,
    ) {
        let Some(own) = self.waiting.get_mut(caller) else {
            return;
        };
        while !batch.is_full
            && let Some(mut proposal) = own.pop_front()
        {
            let operations = batch.operations + proposal.command.op.client_ops().len().max(1);
            let bytes = batch.bytes + FIXED_BYTES + proposal.command.op.size_hint();
            let is_wanted = !proposal.is_abandoned(now);
            if is_wanted && !batch.proposals.is_empty() && (operations > most || bytes > MAX_BYTES) {
                own.push_front(proposal);
                batch.is_full = true;
                return;
            }
            self.len -= 1;
            self.forwarded -= usize::from(proposal.forwarded);
            if !is_wanted {
                continue;
            }
            if let Err(error) = prepare(&mut proposal.command) {
                proposal.reject(error);
                continue;
            }
            batch.operations = operations;
            // Measure the size again, because `prepare` may have added a placement plan.
            batch.bytes += FIXED_BYTES + proposal.command.op.size_hint();
            // A snapshot must be the last command of its log entry, because a backup can capture the state only between
            // entries.
            batch.is_full = proposal.command.op.creates_snapshot();
            batch.proposals.push(proposal);
        }
    }

    /// Removes the forwarded proposals: only a leader may answer them.
    pub fn take_forwarded(&mut self) -> Vec<Proposal> {
        match self.forwarded {
            0 => Vec::new(),
            _ => self.take_where(|proposal| proposal.forwarded),
        }
    }

    /// Removes the proposals whose command matches.
    pub fn take_matching(&mut self, matches: impl Fn(&Op) -> bool) -> Vec<Proposal> {
        self.take_where(|proposal| matches(&proposal.command.op))
    }

    fn take_where(&mut self, matches: impl Fn(&Proposal) -> bool) -> Vec<Proposal> {
        (self.len, self.forwarded) = (0, 0);
        let mut taken = Vec::new();
        for caller in std::mem::take(&mut self.turns) {
            for proposal in self.waiting.remove(&caller).unwrap_or_default() {
                if matches(&proposal) {
                    taken.push(proposal);
                } else {
                    self.add(proposal, VecDeque::push_back);
                }
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::super::messages::Propose;
    use super::super::proposals::Waiter;
    use super::*;
    use crate::testing::create;

    const MS: Duration = Duration::from_millis(1);

    fn push(queue: &mut Queue, caller: &str, count: usize) -> Vec<Waiter> {
        let push = |_| {
            let (proposal, waiter) = Proposal::new(Propose {
                op: create("/f"),
                request_id: None,
                caller: caller.into(),
                deadline: crate::now() + Duration::from_hours(1),
                forwarded: false,
            });
            queue.push(proposal);
            waiter
        };
        (0..count).map(push).collect()
    }

    fn next(queue: &mut Queue, now: Instant) -> Vec<Proposal> {
        queue.next_batch(now, |_| Ok(()))
    }

    fn callers(batch: &[Proposal]) -> Vec<&str> {
        batch
            .iter()
            .map(|proposal| proposal.command.caller.tenant())
            .collect()
    }

    fn cost(ms: u32, operations: usize) -> Cost {
        let time = ms * MS;
        Cost { time, operations }
    }

    #[test]
    fn a_caller_does_not_wait_behind_all_proposals_of_another() {
        let mut queue = Queue::default();
        let _waiters = (push(&mut queue, "anna", 4000), push(&mut queue, "bob", 1));
        assert_eq!(callers(&next(&mut queue, crate::now())), ["anna"; MAX_COMMANDS]);
        assert_eq!(callers(&next(&mut queue, crate::now()))[..2], ["bob", "anna"]);
        assert_eq!(queue.len(), 4001 - 2 * MAX_COMMANDS);
    }

    #[test]
    fn a_slow_caller_has_one_small_entry_under_way_and_pauses_for_others() {
        let mut queue = Queue::default();
        let _waiters = (push(&mut queue, "anna", 100), push(&mut queue, "bob", 1));
        let now = crate::now();
        assert_eq!(queue.charge("anna".into(), cost(50, 6), now), Some(50 * MS));
        assert_eq!(callers(&next(&mut queue, now)), ["bob"]);
        assert!(next(&mut queue, now + 49 * MS).is_empty());

        let _waiter = push(&mut queue, "bob", 1);
        let under_way = next(&mut queue, now + 50 * MS);
        assert_eq!(callers(&under_way), ["anna"; 2]);
        assert_eq!(callers(&next(&mut queue, now + 50 * MS)), ["bob"]);
        assert!(next(&mut queue, now + 50 * MS).is_empty());
        drop(under_way);
        assert_eq!(next(&mut queue, now + 50 * MS).len(), 4, "that entry was fast");
        assert_eq!(next(&mut queue, now + MEMORY).len(), 94);
    }

    #[test]
    fn a_caller_that_is_alone_does_not_pause() {
        let mut queue = Queue::default();
        let _waiters = (push(&mut queue, "anna", 3000), push(&mut queue, "", 1));
        let now = crate::now();
        assert_eq!(queue.charge("anna".into(), cost(19, 1000), now), None);
        let under_way = [next(&mut queue, now), next(&mut queue, now)];
        assert_eq!(under_way.each_ref().map(Vec::len), [MAX_COMMANDS; 2]);
        assert_eq!(queue.charge("anna".into(), cost(40, 1000), now), None);
        assert_eq!(next(&mut queue, now).len(), 500);
    }
}
