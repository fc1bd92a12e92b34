//! Stamps: the order of all changes, and their times.

use std::fmt;

use chrono::{DateTime, SecondsFormat};

/// A position in the order of all changes, which is also a time: milliseconds since 1970 in the upper 48 bits, a number
/// within the millisecond in the lower 16. Every change gets a later one than the change before, also when the leader's
/// clock goes back. [`Corrections`](super::Corrections) then has the real times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp(pub u64);

impl Stamp {
    /// Later than every change.
    pub const PRESENT: Stamp = Stamp(u64::MAX);

    /// The stamps in a millisecond.
    const PER_MS: u64 = minfs_proto::clock::STAMPS_PER_MS;

    /// Later clock readings count as this one (the year 6429), so that there are always later stamps.
    const MAX_MS: u64 = 1 << 47;

    /// The last stamp in a millisecond: what people mean by a time, because it includes every change of that
    /// millisecond.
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

    /// The clock reading for `count` changes after this one that belong together: it gives them stamps in one
    /// millisecond. People name moments in milliseconds, so they see all of the changes or none.
    pub fn ms_for_group(self, now_ms: i64, count: u64) -> i64 {
        let first = self.next(now_ms);
        match first.plus(count).ms() == first.ms() {
            true => first.ms(),
            false => first.ms() + 1,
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

    /// Whether the last stamp of a whole minute lies in `since..until`.
    pub fn minute_in(since: Stamp, until: Stamp) -> bool {
        const MINUTE: u64 = 60_000 * Stamp::PER_MS;
        // The last stamps of minutes are `n * MINUTE + PER_MS - 1`.
        let first = since.0.saturating_sub(Stamp::PER_MS - 1).div_ceil(MINUTE);
        first.saturating_mul(MINUTE).saturating_add(Stamp::PER_MS - 1) < until.0
    }
}

impl fmt::Display for Stamp {
    /// The time in UTC, as in RFC 3339.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Requests name changes, so every number needs a text. The last one is in the year 10889.
        let time = DateTime::from_timestamp_millis(self.ms()).expect("chrono knows 260,000 years");
        f.write_str(&time.to_rfc3339_opts(SecondsFormat::Millis, true))
    }
}
