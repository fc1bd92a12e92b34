//! Stamps: the order of all changes, and their times.

use std::fmt;

use chrono::{DateTime, SecondsFormat};

/// A position in the order of all changes, which also encodes a time. The upper 48 bits are Unix milliseconds, and the
/// lower 16 bits count within the millisecond.
///
/// Every change gets a greater stamp than the previous change, even if the leader's clock goes back. In that case
/// [`Corrections`](super::Corrections) maps the stamps to their real times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp(pub u64);

impl Stamp {
    /// A stamp that is later than every change. A read at this stamp sees the current state.
    pub const PRESENT: Stamp = Stamp(u64::MAX);

    /// The number of stamps in one millisecond.
    const PER_MS: u64 = minfs_proto::cluster::clock::STAMPS_PER_MS;

    /// Clock readings are capped at this value (the year 6429), so that later stamps always remain available.
    const MAX_MS: u64 = 1 << 47;

    /// Returns the last stamp in the millisecond `ms`. A read at this stamp sees every change of that millisecond.
    #[cfg(test)]
    pub fn end_of(ms: i64) -> Stamp {
        Stamp::start_of(ms).plus(Stamp::PER_MS - 1)
    }

    fn start_of(ms: i64) -> Stamp {
        Stamp(u64::try_from(ms).unwrap_or(0).min(Stamp::MAX_MS) * Stamp::PER_MS)
    }

    /// The stamp of the next change after this one, when the leader's clock shows `now_ms`.
    pub fn next(self, now_ms: i64) -> Stamp {
        self.plus(1).max(Stamp::start_of(now_ms))
    }

    /// Returns the millisecond in which the next `count` changes can all get their stamps. Point-in-time reads specify
    /// milliseconds, so such a read sees either all of these changes or none.
    pub fn ms_for_group(self, now_ms: i64, count: u64) -> i64 {
        let first = self.next(now_ms);
        if first.plus(count).ms() == first.ms() {
            first.ms()
        } else {
            first.ms() + 1
        }
    }

    /// The stamp directly before this one.
    pub fn before(self) -> Stamp {
        Stamp(self.0.saturating_sub(1))
    }

    fn plus(self, stamps: u64) -> Stamp {
        Stamp(self.0.saturating_add(stamps))
    }

    /// The time in Unix milliseconds.
    pub fn ms(self) -> i64 {
        (self.0 / Stamp::PER_MS) as i64
    }

    /// Returns whether a full minute, such as 12:01:00.000, lies within `since..until`. A full minute is represented by
    /// the last stamp of that millisecond.
    pub fn minute_in(since: Stamp, until: Stamp) -> bool {
        const MINUTE: u64 = 60_000 * Stamp::PER_MS;
        // The stamps that represent full minutes are `n * MINUTE + PER_MS - 1`.
        let first = since.0.saturating_sub(Stamp::PER_MS - 1).div_ceil(MINUTE);
        first.saturating_mul(MINUTE).saturating_add(Stamp::PER_MS - 1) < until.0
    }
}

impl fmt::Display for Stamp {
    /// The time in UTC, as in RFC 3339.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A request can contain any stamp, so formatting must work for every value. The greatest stamp is in the
        // year 10889.
        let time = DateTime::from_timestamp_millis(self.ms()).expect("chrono knows 260,000 years");
        f.write_str(&time.to_rfc3339_opts(SecondsFormat::Millis, true))
    }
}
