//! Tracks the leases of one session on the mount's side, and reacts to recalls. All times must come from a clock that
//! keeps running while the machine is suspended.
//!
//! The caller must immediately append each lease request, and each lease that it gives back, to the session's
//! [`Queue`](crate::Queue). So the servers see them in the order of the calls to this module.
//!
//! Invariant: until the current term ends, every lease that is recorded here also exists on the servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::{Mode, Renewal, TERM};

/// A write lease that has not been used for this long is downgraded to a read lease.
const IDLE: Duration = Duration::from_secs(1);

/// The length of a turn when several mounts pass a write lease between them. A busy mount keeps a recalled write lease
/// until its turn has lasted this long. If the mount then still holds a file lock, it gets the same time again.
const TURN: Duration = Duration::from_millis(100);

/// The longest extra time for which a mount keeps a recalled write lease after its turn, because it still holds a file
/// lock. This limit applies while the mount keeps using the lease, because a database transaction on slow disks can
/// take longer than `TURN`.
const SLOW_LOCK: Duration = Duration::from_millis(400);

/// A mount counts as busy if it has used the lease within this time.
const BUSY: Duration = Duration::from_millis(15);

/// A write lease.
#[derive(Debug, Default)]
struct Written {
    used: Duration,
    /// The start of the current turn, and a token. Each file lock of the turn holds a clone of the token, so its
    /// reference count shows whether locks exist.
    turn: Option<(Duration, Arc<()>)>,
}

/// A mount's view of the leases that its session holds, and of how long it may rely on them.
#[derive(Debug, Default)]
pub struct Holder {
    generation: u64,
    term_ends: Duration,
    held: BTreeSet<u64>,
    /// The directories in `held` that have a write lease.
    written: BTreeMap<u64, Written>,
    /// A renewal whose recalls are postponed until a turn ends, and the time since which they have waited.
    postponed: Option<(Renewal, Option<Duration>)>,
    /// The pending lease requests, by directory. The answer to a request that was removed from this map is ignored.
    asked: BTreeMap<u64, Request>,
    requests: u64,
    /// The directories whose leases are being given up, and whose caches the mount is still dropping.
    leaving: BTreeSet<u64>,
}

/// A request for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// The inode of the directory to lease.
    pub directory: u64,
    /// Whether a read lease or a write lease is requested.
    pub mode: Mode,
    /// The number of revocations that the mount knows of. The servers decline the request if they have revoked leases
    /// since.
    pub generation: u64,
    number: u64,
}

/// The actions that a mount must take after a call to `Holder`.
#[derive(Debug, Default)]
#[must_use]
pub struct Duties {
    /// The directories whose write leases the mount must give back. It keeps read leases on them.
    pub downgrade: Vec<u64>,
    /// The directories whose leases end. The mount must drop their caches, then call [`Holder::left`], and then give
    /// the leases back.
    pub leave: Vec<u64>,
}

impl Holder {
    /// Returns how much longer the cache of `directory` is guaranteed to be valid, or `None` if it must not be used.
    pub fn valid_for(&self, directory: u64, now: Duration) -> Option<Duration> {
        (now < self.term_ends && self.held.contains(&directory)).then(|| self.term_ends - now)
    }

    /// Returns whether a change in `directory` may return before it is committed. If so, marks the write lease as
    /// recently used.
    pub fn may_queue(&mut self, directory: u64, now: Duration) -> bool {
        let used = self.written.get_mut(&directory).filter(|_| now < self.term_ends);
        used.map(|it| it.used = now).is_some()
    }

    /// Starts or continues a [turn](crate::turns) under a write lease. Keep the returned token for as long as the file
    /// lock is held. Returns `None` without a valid write lease.
    pub fn turn(&mut self, directory: u64, now: Duration) -> Option<Arc<()>> {
        if !self.may_queue(directory, now) {
            return None;
        }
        let turn = &mut self.written.get_mut(&directory)?.turn;
        Some(turn.get_or_insert_with(|| (now, Arc::default())).1.clone())
    }

    /// Ends this mount's turn with the write lease on `directory`, so that the mount obeys the next recall immediately.
    pub fn end_turn(&mut self, directory: u64) {
        self.written.entry(directory).and_modify(|it| it.turn = None);
    }

    /// Returns whether recalls are postponed until the end of a turn. While they are, call [`Self::obey_if_due`]
    /// frequently, and before taking the first lock on a file.
    pub fn postpones(&self) -> bool {
        self.postponed.is_some()
    }

    /// Iterates over the recalled write leases that are in a turn. Each item is the time of the last use, and the turn.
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

    /// Obeys the postponed lease recalls, if this mount's turns with the recalled write leases are over.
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
            if Arc::strong_count(locks) > 1 {
                now < (used + 2 * TURN).clamp(ends.max(since) + TURN, ends.max(since) + SLOW_LOCK)
            } else {
                now < ends.min(used + BUSY)
            }
        };
        if self.turns(&renewal).any(goes_on) {
            self.postponed = Some((renewal, Some(since)));
            return Duties::default();
        }
        self.obey(&renewal)
    }

    /// Returns the current [`Request::generation`]. The caller needs it to request a lease again that it already holds.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the total number of leases, and the number of write leases among them.
    pub fn counts(&self) -> (usize, usize) {
        (self.held.len(), self.written.len())
    }

    /// Starts a request for a lease. Returns `None` if the lease is already held, requested or being given up, or if
    /// the session's last granted renewal has expired.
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
        let generation = self.generation;
        let number = self.requests;
        Some(*self.asked.entry(directory).or_insert(Request {
            directory,
            mode,
            generation,
            number,
        }))
    }

    /// Processes the answer to a request, and returns whether the mount holds the lease. A granted lease is ignored if
    /// its recall has arrived before this answer.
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

    /// Records the write lease on a directory that a queued change has created. Such a directory inherits the lease
    /// from its parent.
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

    /// Drops the lease on a directory that a queued change has deleted.
    pub fn forget(&mut self, directory: u64) {
        self.held.remove(&directory);
        self.written.remove(&directory);
        self.asked.remove(&directory);
    }

    /// Processes the answer to a renewal request that was sent at the time `sent`.
    pub fn renewed(&mut self, sent: Duration, renewal: &Renewal) -> Duties {
        let mut duties = Duties::default();
        let has_turn = self.turns(renewal).next().is_some();
        if has_turn {
            self.postponed = Some((renewal.clone(), self.postponed.take().and_then(|it| it.1)));
        } else {
            duties = self.obey(renewal);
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
            // Downgrade all write leases, not only the listed ones. The queue may contain new directories that the
            // servers do not know yet, and so could not list.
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

    /// Stops relying on the leases of `directories`, and returns the duties for giving them back.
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

    /// Gives up all leases, including those that are only requested.
    pub fn give_up_all(&mut self) -> Duties {
        self.give_up(Vec::from_iter(self.held.iter().chain(self.asked.keys()).copied()))
    }

    /// Records that the mount has dropped the caches of `directory`, so that a new lease may be requested. See
    /// [`Duties::leave`].
    pub fn left(&mut self, directory: u64) {
        self.leaving.remove(&directory);
    }

    /// Downgrades all write leases to read leases, and cancels pending requests for write leases.
    pub fn stop_queueing(&mut self) -> Duties {
        let mut duties = self.downgrade_idle(Duration::MAX);
        let asked = self
            .asked
            .extract_if(.., |_, request| request.mode == Mode::Write);
        duties.downgrade.extend(asked.map(|(directory, _)| directory));
        duties
    }

    /// Downgrades the write leases that have not been used for a second to read leases.
    pub fn downgrade_idle(&mut self, now: Duration) -> Duties {
        let idle = self.written.extract_if(.., |_, it| it.used + IDLE <= now);
        Duties {
            downgrade: idle.map(|(directory, _)| directory).collect(),
            leave: Vec::new(),
        }
    }
}
