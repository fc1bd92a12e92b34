//! Defines the records for S3 object lock. In formats before
//! [`WITH_OBJECT_LOCK`](crate::domain::formats::WITH_OBJECT_LOCK), these fields always have their default values.

use minfs_proto::limits::MAX_CLOCK_SKEW_MS;

/// Who can end a retention early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionMode {
    /// An administrator of the object's path can end the retention early, by asking explicitly to bypass it.
    Governance,
    /// Nobody can end the retention early.
    Compliance,
}

/// A point in time according to both the wall clock and the [`LockClock`], which counts how long leaders have served.
/// The time is reached only when both clocks have reached it, so setting the wall clock forward cannot end an object
/// lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockTime {
    /// The wall-clock time in Unix milliseconds.
    pub date_ms: i64,
    /// The reading of the lock clock, [`LockClock::ms`].
    pub clock_ms: u64,
}

impl LockTime {
    /// A time that is never reached. It serves as the end of a legal hold.
    pub const NEVER: LockTime = LockTime {
        date_ms: i64::MAX,
        clock_ms: 0,
    };

    /// Returns whether this time is still in the future at `now`, according to at least one of the two clocks.
    pub fn is_after(self, now: LockTime) -> bool {
        self.date_ms > now.date_ms || self.clock_ms > now.clock_ms
    }

    /// Returns the earliest time at which both `self` and `other` have been reached.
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
    /// The mode and the end of the version's retention, if it has one.
    pub retention: Option<(RetentionMode, LockTime)>,
    /// Whether a legal hold is on. `None` if no legal hold was ever set on this version.
    pub legal_hold: Option<bool>,
    /// Whether the retention comes from the bucket's default. Its duration is then reliable, but its end date was
    /// computed from a wall clock that may have been wrong.
    pub is_default: bool,
}

impl ObjectLock {
    /// Returns the lock that is in effect at `now`. If the end date of a default retention is much later than its
    /// remaining duration implies, the date is corrected to match the duration.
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

    /// Returns whether the lock still protects its version at `now`.
    pub fn holds(self, now: LockTime) -> bool {
        self.at(now).end().is_after(now)
    }

    /// Returns when the protection ends, provided that nobody changes the lock.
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
    /// A number of days of 24 hours each.
    Days(u32),
    /// A number of calendar years.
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
    /// The leader's Raft term.
    pub term: u64,
    /// The milliseconds since the node became leader in this term.
    pub ms: u64,
}

/// A clock for object lock retentions that nobody can set. It adds up the time for which leaders have served. It stops
/// while there is no leader, so it can be slow but never fast.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockClock {
    /// For how long leaders have led since object lock was first enabled.
    pub ms: u64,
    /// The leader's term and time in office, as given by the last command that advanced the clock.
    pub read: Tenure,
}

impl LockClock {
    /// Returns the clock advanced to `tenure`, which is how long the leader had been leader when it proposed a command.
    pub fn at(self, tenure: Tenure) -> LockClock {
        let passed = match tenure.term.cmp(&self.read.term) {
            // The command comes from an earlier leader. Ignore it, so that no time is counted twice.
            std::cmp::Ordering::Less => return self,
            // A leader that restarts may continue in the same term, with its tenure starting from 0 again.
            std::cmp::Ordering::Equal => tenure.ms.checked_sub(self.read.ms).unwrap_or(tenure.ms),
            std::cmp::Ordering::Greater => tenure.ms,
        };
        LockClock {
            ms: self.ms.saturating_add(passed),
            read: tenure,
        }
    }
}
