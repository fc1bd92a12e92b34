//! What records say about object lock. In formats before [`WITH_OBJECT_LOCK`](crate::domain::formats::WITH_OBJECT_LOCK) all of it has its default.

use minfs_proto::limits::MAX_CLOCK_SKEW_MS;

/// Who can end a retention early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionMode {
    /// Whoever administers the place, and says so.
    Governance,
    /// Nobody.
    Compliance,
}

/// A time by two clocks. It has come when both say so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockTime {
    /// Unix milliseconds.
    pub date_ms: i64,
    /// See [`LockClock::ms`].
    pub clock_ms: u64,
}

impl LockTime {
    /// The end of a legal hold.
    pub const NEVER: LockTime = LockTime {
        date_ms: i64::MAX,
        clock_ms: 0,
    };

    /// Whether it is still to come.
    pub fn is_after(self, now: LockTime) -> bool {
        self.date_ms > now.date_ms || self.clock_ms > now.clock_ms
    }

    /// The first time at which both have come.
    pub fn or_later(self, other: LockTime) -> LockTime {
        LockTime {
            date_ms: self.date_ms.max(other.date_ms),
            clock_ms: self.clock_ms.max(other.clock_ms),
        }
    }
}

/// What keeps a version of an object from being removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectLock {
    /// The mode and the end of its retention.
    pub retention: Option<(RetentionMode, LockTime)>,
    /// `None`: it never had one.
    pub legal_hold: Option<bool>,
    /// The retention is the bucket's default. Its length is right, but its date comes from one reading of a clock.
    pub is_default: bool,
}

impl ObjectLock {
    /// The lock as it counts `now`. A default retention whose date is far behind the end of its length ends with that.
    pub fn at(mut self, now: LockTime) -> ObjectLock {
        if let Some((_, end)) = self.retention.as_mut().filter(|_| self.is_default) {
            let left = end.clock_ms.wrapping_sub(now.clock_ms).cast_signed();
            let by_length = now.date_ms.saturating_add(left);
            if end.date_ms.saturating_sub(by_length) > MAX_CLOCK_SKEW_MS {
                end.date_ms = by_length;
            }
        }
        self
    }

    /// Whether it protects its version `now`.
    pub fn holds(self, now: LockTime) -> bool {
        self.at(now).end().is_after(now)
    }

    /// When it ends, if nobody changes it.
    pub fn end(self) -> LockTime {
        match (self.legal_hold, self.retention) {
            (Some(true), _) => LockTime::NEVER,
            (_, Some((_, end))) => end,
            (_, None) => LockTime::default(),
        }
    }
}

/// How long a default retention lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Period {
    /// Of 24 hours each.
    Days(u32),
    /// Of the calendar.
    Years(u32),
}

/// The settings of a bucket with object lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketLock {
    /// The retention that each new version gets.
    pub default: Option<(RetentionMode, Period)>,
}

/// For how long a leader has led, by its monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tenure {
    /// The term of Raft.
    pub term: u64,
    /// Since it began to lead in this term.
    pub ms: u64,
}

/// A clock that nobody can set. It is never fast: it stands while there is no leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockClock {
    /// For how long leaders have led since object lock was first enabled.
    pub ms: u64,
    /// What the last command said.
    pub read: Tenure,
}

impl LockClock {
    /// The clock after a command with this tenure.
    pub fn at(self, tenure: Tenure) -> LockClock {
        let passed = match tenure.term.cmp(&self.read.term) {
            // A command of an earlier leader. Others have counted its time.
            std::cmp::Ordering::Less => return self,
            // A leader that restarts may go on in its term.
            std::cmp::Ordering::Equal => tenure.ms.checked_sub(self.read.ms).unwrap_or(tenure.ms),
            std::cmp::Ordering::Greater => tenure.ms,
        };
        LockClock {
            ms: self.ms.saturating_add(passed),
            read: tenure,
        }
    }
}
