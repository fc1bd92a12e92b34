//! Encodes the fields that S3 object lock adds to the state's records.

use prost::Message;

use crate::domain::state::{LockClock, LockTime, ObjectLock, Tenure};
use crate::encoding::{DecodeError, retention_mode_from_proto, retention_mode_to_proto};

/// The stored form of an [`ObjectLock`]. A bare [`LockTime`] uses the same message with only the two time fields.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct LockRecord {
    #[prost(int64, tag = "1")]
    date_ms: i64,
    #[prost(uint64, tag = "2")]
    clock_ms: u64,
    /// The retention mode, as a value of the enum `minfs.v1.RetentionMode`.
    #[prost(int32, tag = "3")]
    mode: i32,
    #[prost(bool, optional, tag = "4")]
    legal_hold: Option<bool>,
    /// The stored value of `ObjectLock::is_default`. Added in format 15.
    #[prost(bool, tag = "5")]
    is_default: bool,
}

impl LockRecord {
    pub(super) fn of_time(time: LockTime) -> Option<LockRecord> {
        (time != LockTime::default()).then_some(LockRecord {
            date_ms: time.date_ms,
            clock_ms: time.clock_ms,
            ..LockRecord::default()
        })
    }

    pub(super) fn of(lock: ObjectLock) -> Option<LockRecord> {
        let (mode, end) = lock.retention.unzip();
        (lock != ObjectLock::default()).then(|| LockRecord {
            mode: retention_mode_to_proto(mode),
            legal_hold: lock.legal_hold,
            is_default: lock.is_default,
            ..end.and_then(LockRecord::of_time).unwrap_or_default()
        })
    }

    pub(super) fn time(self) -> LockTime {
        let LockRecord {
            date_ms, clock_ms, ..
        } = self;
        LockTime { date_ms, clock_ms }
    }

    pub(super) fn lock(self) -> Result<ObjectLock, DecodeError> {
        Ok(ObjectLock {
            retention: retention_mode_from_proto(self.mode)?.map(|mode| (mode, self.time())),
            legal_hold: self.legal_hold,
            is_default: self.is_default,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct ClockRecord {
    #[prost(uint64, tag = "1")]
    ms: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    led_ms: u64,
}

impl From<LockClock> for ClockRecord {
    fn from(LockClock { ms, read }: LockClock) -> Self {
        let term = read.term;
        let led_ms = read.ms;
        ClockRecord { ms, term, led_ms }
    }
}

impl From<ClockRecord> for LockClock {
    fn from(ClockRecord { ms, term, led_ms }: ClockRecord) -> Self {
        let read = Tenure { term, ms: led_ms };
        LockClock { ms, read }
    }
}
