//! The leases of one session, as its mount knows them. Times are those of a clock that runs while the machine sleeps.
//!
//! The caller puts each request, and all that it gives back, into the session's [`Queue`](crate::Queue) at once. So the servers
//! see them in the order of these calls.
//!
//! Invariant: within the term, the servers have each lease that is held here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::{Mode, Renewal, TERM};

/// A write lease that is not used for so long becomes a read lease.
const IDLE: Duration = Duration::from_secs(1);

/// A busy mount keeps a recalled lease until its turn has lasted so long. If it has a lock then, it gets as long again.
const TURN: Duration = Duration::from_millis(100);

/// A transaction on slow disks may take longer. While the mount goes on using the lease, its lock gets up to this time instead.
const SLOW_LOCK: Duration = Duration::from_millis(400);

/// It is busy if it has used the lease within this time.
const BUSY: Duration = Duration::from_millis(15);

/// A write lease.
#[derive(Debug, Default)]
struct Written {
    used: Duration,
    /// When its turn began. Each lock of the turn has a clone of the second value.
    turn: Option<(Duration, Arc<()>)>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Holder {
    generation: u64,
    term_ends: Duration,
    held: BTreeSet<u64>,
    /// Those of `held` that are write leases.
    written: BTreeMap<u64, Written>,
    /// The recalls that wait for the end of a turn, and since when.
    postponed: Option<(Renewal, Option<Duration>)>,
    /// The requests whose answers still count.
    asked: BTreeMap<u64, Request>,
    requests: u64,
    /// Their caches are being dropped.
    leaving: BTreeSet<u64>,
}

/// A request for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// The directory.
    pub directory: u64,
    /// The kind.
    pub mode: Mode,
    /// The servers decline it if they have revoked leases that the mount still counts on.
    pub generation: u64,
    number: u64,
}

/// What a mount must do.
#[derive(Debug, Default)]
#[must_use]
pub struct Duties {
    /// Give back these write leases, and keep read leases.
    pub downgrade: Vec<u64>,
    /// Drop all caches of these directories. Then call [`Holder::left`], and give their leases back.
    pub leave: Vec<u64>,
}

impl Holder {
    /// For how long the cache of a directory is true in any case. `None`: it must not be used now.
    pub fn valid_for(&self, directory: u64, now: Duration) -> Option<Duration> {
        (now < self.term_ends && self.held.contains(&directory)).then(|| self.term_ends - now)
    }

    /// Whether a change in a directory may return before it is committed. That counts as a use.
    pub fn may_queue(&mut self, directory: u64, now: Duration) -> bool {
        let used = self.written.get_mut(&directory).filter(|_| now < self.term_ends);
        used.map(|it| it.used = now).is_some()
    }

    /// Begins a [turn](crate::turns) under a write lease, or goes on with it. The turn has a lock while the result lives.
    pub fn turn(&mut self, directory: u64, now: Duration) -> Option<Arc<()>> {
        self.may_queue(directory, now).then_some(())?;
        let turn = &mut self.written.get_mut(&directory)?.turn;
        Some(turn.get_or_insert_with(|| (now, Arc::default())).1.clone())
    }

    /// Lets the next recall take the lease at once.
    pub fn end_turn(&mut self, directory: u64) {
        self.written.entry(directory).and_modify(|it| it.turn = None);
    }

    /// Whether recalls wait for the end of a turn. Then call [`Self::obey_if_due`] often, and before each first lock.
    pub fn postpones(&self) -> bool {
        self.postponed.is_some()
    }

    /// The recalled leases that have a turn.
    fn turns<'h>(
        &'h self,
        renewal: &'h Renewal,
    ) -> impl Iterator<Item = (Duration, &'h (Duration, Arc<()>))> {
        let recalled = renewal.give_back.iter().chain(&renewal.downgrade);
        recalled.filter_map(|it| {
            self.written
                .get(it)
                .and_then(|it| Some((it.used, it.turn.as_ref()?)))
        })
    }

    /// Obeys the recalls that were postponed, if their turns are over.
    pub fn obey_if_due(&mut self, now: Duration) -> Duties {
        let Some((renewal, since)) = self.postponed.take() else {
            return Duties::default();
        };
        let since = since.unwrap_or(now);
        let goes_on = |(used, (began, locks)): (Duration, &(Duration, Arc<()>))| {
            let ends = if planted!(EndlessTurn) {
                now + TURN
            } else {
                *began + TURN
            };
            match Arc::strong_count(locks) > 1 {
                true => now < (used + 2 * TURN).clamp(ends.max(since) + TURN, ends.max(since) + SLOW_LOCK),
                false => now < ends.min(used + BUSY),
            }
        };
        if self.turns(&renewal).any(goes_on) {
            self.postponed = Some((renewal, Some(since)));
            return Duties::default();
        }
        self.obey(&renewal)
    }

    /// [`Request::generation`], for a lease that is held and taken again.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The number of all leases, and that of the write leases.
    pub fn counts(&self) -> (usize, usize) {
        (self.held.len(), self.written.len())
    }

    /// Begins a request, unless it is useless.
    pub fn ask(&mut self, directory: u64, mode: Mode, now: Duration) -> Option<Request> {
        let has =
            self.written.contains_key(&directory) || mode == Mode::Read && self.held.contains(&directory);
        if has
            || now >= self.term_ends
            || self.asked.contains_key(&directory)
            || self.leaving.contains(&directory)
        {
            return None;
        }
        self.requests += 1;
        let (generation, number) = (self.generation, self.requests);
        Some(*self.asked.entry(directory).or_insert(Request {
            directory,
            mode,
            generation,
            number,
        }))
    }

    /// Ends a request. Returns whether the lease is held: its recall may have come before its answer.
    pub fn answered(&mut self, request: Request, is_granted: bool, now: Duration) -> bool {
        if self.asked.get(&request.directory) != Some(&request) && !planted!(LateGrant) {
            return false;
        }
        self.asked.remove(&request.directory);
        match (is_granted, request.mode) {
            (true, Mode::Read) => drop(self.held.insert(request.directory)),
            (true, Mode::Write) => self.inherit(request.directory, now),
            (false, _) => {}
        }
        is_granted
    }

    /// A queued change has made this directory. Its write lease comes with it.
    pub fn inherit(&mut self, directory: u64, now: Duration) {
        self.held.insert(directory);
        self.written.insert(
            directory,
            Written {
                used: now,
                turn: None,
            },
        );
    }

    /// A queued change has deleted this directory. Its lease goes with it.
    pub fn forget(&mut self, directory: u64) {
        self.held.remove(&directory);
        self.written.remove(&directory);
        self.asked.remove(&directory);
    }

    /// Takes the answer to a renewal that was `sent` then.
    pub fn renewed(&mut self, sent: Duration, renewal: &Renewal) -> Duties {
        let mut duties = Duties::default();
        let has_turn = self.turns(renewal).next().is_some();
        match has_turn {
            true => self.postponed = Some((renewal.clone(), self.postponed.take().and_then(|it| it.1))),
            false => duties = self.obey(renewal),
        }
        if renewal.generation > self.generation {
            self.generation = renewal.generation;
            if !planted!(RevocationUnnoticed) {
                duties.leave.extend(self.give_up_all().leave);
            }
        }
        if renewal.is_granted {
            self.term_ends = self.term_ends.max(sent + TERM);
        }
        duties
    }

    fn obey(&mut self, renewal: &Renewal) -> Duties {
        let mut duties = self.give_up(renewal.give_back.iter().copied());
        if !renewal.downgrade.is_empty() {
            // All of them: the queue may have directories that the servers do not know yet.
            let all = BTreeSet::from_iter(
                self.stop_queueing()
                    .downgrade
                    .iter()
                    .chain(&renewal.downgrade)
                    .copied(),
            );
            duties.downgrade = Vec::from_iter(all);
        }
        duties
    }

    /// Ends these leases.
    pub fn give_up(&mut self, directories: impl IntoIterator<Item = u64>) -> Duties {
        let mut duties = Duties::default();
        for directory in directories {
            self.forget(directory);
            duties
                .leave
                .extend(self.leaving.insert(directory).then_some(directory));
        }
        duties
    }

    /// Ends all.
    pub fn give_up_all(&mut self) -> Duties {
        self.give_up(Vec::from_iter(self.held.iter().chain(self.asked.keys()).copied()))
    }

    /// See [`Duties::leave`].
    pub fn left(&mut self, directory: u64) {
        self.leaving.remove(&directory);
    }

    /// Makes read leases of all write leases.
    pub fn stop_queueing(&mut self) -> Duties {
        let mut duties = self.downgrade_idle(Duration::MAX);
        let asked = self
            .asked
            .extract_if(.., |_, request| request.mode == Mode::Write);
        duties.downgrade.extend(asked.map(|(directory, _)| directory));
        duties
    }

    /// The same for those that are idle.
    pub fn downgrade_idle(&mut self, now: Duration) -> Duties {
        let idle = self.written.extract_if(.., |_, it| it.used + IDLE <= now);
        Duties {
            downgrade: idle.map(|(directory, _)| directory).collect(),
            leave: Vec::new(),
        }
    }
}
