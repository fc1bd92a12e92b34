//! Keeps stamps usable as times after a leader's clock was set too far ahead.
//!
//! Stamps never decrease, so they stay in the future when the clock is set right. A *correction* then maps a range of
//! stamps to their real times. [`minfs_proto::cluster::clock`] explains this with an example.
//!
//! Invariant: a correction starts after all existing stamps, and its `last` covers every stamp that was assigned under
//! it.

use minfs_proto::cluster::clock::{CORRECTED_STAMPS_PER_MS, STAMPS_PER_MS, uncorrected_ms};
use minfs_proto::v1::ClockCorrection;

use super::{Counters, Stamp};
use crate::domain::formats::WITH_CLOCK_CORRECTIONS;

/// The clock may go back by this many milliseconds without starting a correction, because the clocks of two leaders
/// always differ a little.
pub const CLOCK_TOLERANCE_MS: i64 = 2000;

/// The number of corrections that the state keeps. Older ones are dropped.
const KEPT: usize = 8;

/// How many milliseconds a forward jump of the clock may always add to the stamps within one correction. A larger jump
/// can start a new correction.
const MAX_GAIN_MS: i64 = 60_000;

/// The most recent clock corrections, ordered from oldest to newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Corrections {
    list: [ClockCorrection; KEPT],
    len: usize,
}

impl Corrections {
    /// The corrections, the oldest first.
    pub fn all(&self) -> &[ClockCorrection] {
        &self.list[..self.len]
    }

    fn push(&mut self, correction: ClockCorrection) {
        if self.len == KEPT {
            self.list.rotate_left(1);
            self.len -= 1;
        }
        self.list[self.len] = correction;
        self.len += 1;
    }

    /// Returns the clock correction whose range of stamps contains `stamp`, if any.
    fn of(&self, stamp: Stamp) -> Option<&ClockCorrection> {
        self.all()
            .iter()
            .find(|it| (it.first..=it.last).contains(&stamp.0))
    }

    /// The real time of a stamp, in Unix milliseconds.
    pub fn time_of(&self, stamp: Stamp) -> i64 {
        self.of(stamp).map_or(stamp.ms(), |it| it.time_of(stamp.0))
    }

    /// A stamp that prints as the real time of `stamp`, for messages.
    pub(crate) fn shown(&self, stamp: Stamp) -> Stamp {
        Stamp::default().next(self.time_of(stamp))
    }

    /// Returns whether a full minute of real time, such as 12:01:00.000, may lie within `since..until`.
    pub fn minute_in(&self, since: Stamp, until: Stamp) -> bool {
        match (self.of(since), self.of(until)) {
            (None, None) if !self.all().iter().any(|it| (since.0..until.0).contains(&it.first)) => {
                Stamp::minute_in(since, until)
            }
            (Some(one), Some(other)) if one == other => {
                let minute = |stamp: Stamp| (one.time_of(stamp.0) - 1).div_euclid(60_000);
                minute(since) < minute(until)
            }
            // The range crosses a jump of the clock, so its real duration is unknown. Assume that it contains a full
            // minute.
            (_, _) => true,
        }
    }
}

impl FromIterator<ClockCorrection> for Corrections {
    fn from_iter<I: IntoIterator<Item = ClockCorrection>>(corrections: I) -> Self {
        let mut all = Corrections::default();
        corrections.into_iter().for_each(|it| all.push(it));
        all
    }
}

impl Counters {
    /// Returns the newest correction if it is still active, that is, if it determines the stamp of a change at
    /// `now_ms`.
    fn correction_at(&self, now_ms: i64) -> Option<ClockCorrection> {
        let newest = self.corrections.all().last().copied();
        newest.filter(|it| it.last >= self.last_stamp.0 && now_ms <= uncorrected_ms(it.last))
    }

    fn extend_correction(&mut self, to: u64) {
        if let Some(newest) = self.corrections.list[..self.corrections.len].last_mut() {
            newest.last = newest.last.max(to);
        }
    }

    /// Returns whether a command with the time `now_ms` would start a new clock correction, which maps stamps that are
    /// ahead of the clock to real times.
    pub fn needs_correction(mut self, now_ms: i64) -> bool {
        let newest = |counters: &Counters| counters.corrections.all().last().map(|it| it.first);
        let before = newest(&self);
        self.read_clock(now_ms);
        self.format >= WITH_CLOCK_CORRECTIONS && newest(&self) != before
    }

    /// Processes a reading of the leader's clock. If the stamps are ahead of that clock, starts or extends a
    /// correction.
    pub(crate) fn read_clock(&mut self, now_ms: i64) {
        let end = match self.correction_at(now_ms) {
            Some(open) => {
                let end_ms = uncorrected_ms(open.last);
                let stamp = open.end_of(now_ms);
                let has_gone_back = now_ms < open.time_of(open.last).saturating_sub(CLOCK_TOLERANCE_MS);
                let has_jumped =
                    uncorrected_ms(stamp) - end_ms > MAX_GAIN_MS.max(end_ms.saturating_sub(now_ms));
                if !has_gone_back && !has_jumped {
                    return self.extend_correction(stamp);
                }
                open.last
            }
            None if self.last_stamp.ms() > now_ms.saturating_add(CLOCK_TOLERANCE_MS) => self.last_stamp.0,
            None => return,
        };
        let first = (end | (STAMPS_PER_MS - 1)).saturating_add(1);
        self.corrections.push(ClockCorrection {
            from_ms: now_ms,
            first,
            last: first.saturating_add(CORRECTED_STAMPS_PER_MS - 1),
        });
    }

    /// Returns the stamp for the first of `count` changes at `now_ms`. All these changes get stamps within one
    /// millisecond. Point-in-time reads specify milliseconds, so such a read sees either all of the changes or none.
    pub(crate) fn next_stamp(&self, now_ms: i64, count: u64) -> Stamp {
        let Some(open) = self.correction_at(now_ms) else {
            return match count {
                0 => self.last_stamp.next(now_ms),
                _ => self.last_stamp.next(self.last_stamp.ms_for_group(now_ms, count)),
            };
        };
        let start = open.end_of(now_ms) - (CORRECTED_STAMPS_PER_MS - 1);
        let first = start.max(self.last_stamp.0.saturating_add(1));
        if open.time_of(first) == open.time_of(first.saturating_add(count)) {
            Stamp(first)
        } else {
            Stamp(open.end_of(open.time_of(first)).saturating_add(1))
        }
    }

    /// Returns the stamp for a change that a mount has kept queued for `waited_ms`. A read at the time when the program
    /// made the change then finds it, unless other changes were stored meanwhile.
    pub(crate) fn stamp_of_queued(&self, now_ms: i64, waited_ms: i64) -> Stamp {
        if self.correction_at(now_ms).is_some() {
            return self.next_stamp(now_ms, 0);
        }
        self.last_stamp.next(now_ms - waited_ms)
    }

    /// Records that a change at `now_ms` has got `stamp`.
    pub(crate) fn record_stamp(&mut self, stamp: Stamp, now_ms: i64) {
        if self.correction_at(now_ms).is_some() {
            self.extend_correction(stamp.0);
        }
        self.last_stamp = stamp;
    }
}

#[cfg(test)]
mod tests {
    use minfs_proto::cluster::clock::corrected_stamp;

    use super::*;

    const DAY: i64 = 86_400_000;
    const START: i64 = 20_000 * DAY;

    fn change(counters: &mut Counters, now_ms: i64) -> Stamp {
        counters.read_clock(now_ms);
        let stamp = counters.next_stamp(now_ms, 0);
        assert!(stamp > counters.last_stamp);
        counters.record_stamp(stamp, now_ms);
        stamp
    }

    #[test]
    fn changes_after_wrong_clocks_are_found_by_their_real_times() {
        let mut counters = Counters::default();
        let mut made = Vec::new();
        for (round, wrong_by) in [365 * DAY, -365 * DAY, 400 * DAY, 30_000].into_iter().enumerate() {
            let now_ms = START + round as i64 * DAY;
            change(&mut counters, now_ms + wrong_by);
            for later in [1, 2, 5000] {
                made.push((now_ms + later, change(&mut counters, now_ms + later)));
            }
            let now_ms = now_ms + 6000;
            for &(time, stamp) in &made[made.len() - 3..] {
                assert_eq!(counters.corrections.time_of(stamp), time);
                let at = |time| corrected_stamp(counters.corrections.all(), time, now_ms);
                assert!(at(time) >= Some(stamp.0), "{round}: {time}");
                assert!(time % DAY == 1 || at(time - 1) < Some(stamp.0), "{round}: {time}");
            }
        }
    }

    #[test]
    fn the_time_catches_up_with_the_stamps() {
        let mut counters = Counters::default();
        change(&mut counters, START + 63 * 60_000);
        for minute in 0..64 {
            assert!(change(&mut counters, START + minute * 60_000).ms() > START + minute * 60_000);
        }
        assert_eq!(
            change(&mut counters, START + 65 * 60_000).ms(),
            START + 65 * 60_000
        );
        assert_eq!(counters.corrections.all().len(), 1);
    }

    #[test]
    fn a_clock_that_was_behind_leaves_the_stamps_right() {
        let mut counters = Counters::default();
        for now_ms in [START, 0, 3000] {
            change(&mut counters, now_ms);
        }
        assert_eq!(change(&mut counters, START + 4000).ms(), START + 4000);
        change(&mut counters, 0);
        assert!(change(&mut counters, START + 3500).ms() < START + 4010);
    }

    #[test]
    fn a_group_and_a_whole_minute_keep_their_meaning_in_a_correction() {
        let mut counters = Counters::default();
        change(&mut counters, START + DAY);
        let [a, b, c] = [59_000, 60_000, 60_001].map(|ms| change(&mut counters, START + ms));
        let minute_in = |since, until| counters.corrections.minute_in(since, until);
        assert_eq!([minute_in(a, b), minute_in(b, c)], [false, true]);
        (0..100).for_each(|_| _ = change(&mut counters, START + 60_001));
        let first = counters.next_stamp(START + 60_001, 1000);
        let open = counters.corrections.all()[0];
        assert_eq!(open.time_of(first.0), open.time_of(first.0 + 999));
    }
}
