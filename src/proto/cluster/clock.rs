//! Converts between stamps and times after a clock was ahead.
//!
//! A *stamp* orders all changes, and is usually also a time: Unix milliseconds, times 65,536, plus a position within the
//! millisecond. Stamps never go back. So one change under a clock that is a year ahead puts all later stamps a year into the future.
//!
//! When the clock is right again, the state records a [`ClockCorrection`]. From then on each real millisecond takes 1,024 stamps
//! instead of 65,536. So the stamps still measure time, and real time catches up with them, because they run 64 times slower.
//!
//! ```text
//! the clock shows     12:00:00   15:00:00 (wrong)   12:01:00       12:02:04       15:04:00
//! the stamp reads     12:00:00   15:00:00           15:00:00.001   15:00:01.001   15:04:00
//!                                                   '------ the correction -------'
//! ```
//!
//! The state machine makes the corrections, and clients use them to show real times and to find the stamp of a time.

use crate::v1::ClockCorrection;

/// The number of stamps per millisecond while no correction applies.
pub const STAMPS_PER_MS: u64 = 1 << 16;

/// The number of stamps per millisecond during a correction. An atomic request of 1,000 changes still fits into one
/// millisecond.
pub const CORRECTED_STAMPS_PER_MS: u64 = 1 << 10;

/// Converts a stamp to Unix milliseconds, ignoring clock corrections.
pub fn uncorrected_ms(stamp: u64) -> i64 {
    (stamp / STAMPS_PER_MS).cast_signed()
}

impl ClockCorrection {
    /// Returns the last stamp of the millisecond `unix_ms`, assuming that this correction is still in effect at that
    /// time.
    pub fn end_of(&self, unix_ms: i64) -> u64 {
        let passed = u64::try_from(unix_ms.saturating_sub(self.from_ms)).unwrap_or(0);
        let stamps = passed.saturating_add(1).saturating_mul(CORRECTED_STAMPS_PER_MS);
        self.first.saturating_add(stamps - 1)
    }

    /// The real time of a stamp of this correction, in Unix milliseconds.
    pub fn time_of(&self, stamp: u64) -> i64 {
        let passed = stamp.saturating_sub(self.first) / CORRECTED_STAMPS_PER_MS;
        self.from_ms.saturating_add_unsigned(passed)
    }

    /// Returns whether this correction began because the clock was set right. A clock that briefly jumps back by
    /// mistake also starts a correction.
    ///
    /// The clock counts as right if the correction's stamps are still in the future, or if the correction lasted for at
    /// least a twentieth of the backward jump.
    fn was_right(&self, now_ms: i64) -> bool {
        let lasted = self.time_of(self.last).saturating_sub(self.from_ms);
        let first_ms = uncorrected_ms(self.first);
        first_ms > now_ms || lasted.saturating_mul(20) >= first_ms.saturating_sub(self.from_ms)
    }
}

/// Returns the last stamp of the millisecond `unix_ms` according to `corrections`, or `None` if no correction applies
/// to that time.
pub fn corrected_stamp(corrections: &[ClockCorrection], unix_ms: i64, now_ms: i64) -> Option<u64> {
    let (index, correction) = corrections
        .iter()
        .enumerate()
        .rfind(|(_, it)| unix_ms >= it.from_ms && (unix_ms <= it.time_of(it.last) || it.was_right(now_ms)))?;
    // The newest correction may still be in effect, so its `last` keeps growing. Do not cap the stamp at `last` then,
    // or the result would depend on when it is computed.
    let goes_on = index + 1 == corrections.len() && uncorrected_ms(correction.last) > now_ms;
    let stamp = correction.end_of(unix_ms);
    Some(if goes_on {
        stamp
    } else {
        stamp.min(correction.last)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// The clock has gone back from `ahead_ms` to `from_ms`, and has then run for `lasted_ms`.
    fn correction(ahead_ms: i64, from_ms: i64, lasted_ms: i64) -> ClockCorrection {
        let first = ahead_ms.cast_unsigned() * STAMPS_PER_MS;
        let mut correction = ClockCorrection {
            from_ms,
            first,
            last: first,
        };
        correction.last = correction.end_of(from_ms + lasted_ms);
        correction
    }

    #[test]
    fn times_from_a_correction_on_have_its_stamps() {
        let ahead = correction(15 * HOUR, 12 * HOUR, HOUR);
        for now_ms in [14 * HOUR, 99 * HOUR] {
            assert_eq!(corrected_stamp(&[ahead], 12 * HOUR - 1, now_ms), None);
            let stamp = corrected_stamp(&[ahead], 12 * HOUR + 7, now_ms).unwrap();
            assert_eq!([stamp, stamp + 1].map(|it| ahead.time_of(it) - 12 * HOUR), [7, 8]);
            assert!(corrected_stamp(&[ahead], 14 * HOUR, now_ms) >= Some(ahead.last));
        }
    }

    #[test]
    fn a_clock_that_was_behind_for_a_moment_hides_no_other_time() {
        let behind = correction(12 * HOUR, HOUR, 5000);
        assert_eq!(corrected_stamp(&[behind], 11 * HOUR, 12 * HOUR + 6000), None);
    }

    #[test]
    fn a_time_between_two_corrections_has_the_end_of_the_first() {
        let both = [
            correction(20 * HOUR, HOUR, 10),
            correction(30 * HOUR, 3 * HOUR, 10),
        ];
        assert_eq!(corrected_stamp(&both, 2 * HOUR, 4 * HOUR), Some(both[0].last));
    }
}
