//! Stamps: the order of changes, and the times that people name.

use super::*;

/// A stamp by its millisecond and its number in it.
fn stamp(ms: u64, number: u64) -> Stamp {
    Stamp(ms << 16 | number)
}

#[test]
fn each_change_gets_a_later_stamp_whatever_the_clock_shows() {
    for (last, now_ms, next) in [
        (stamp(0, 0), 7, stamp(7, 0)),
        (stamp(7, 0), 7, stamp(7, 1)),
        (stamp(7, 0), 3, stamp(7, 1)),
        (stamp(7, 0), -5, stamp(7, 1)),
        (stamp(7, 0xffff), 7, stamp(8, 0)),
        (stamp(7, 0), i64::MAX, stamp(1 << 47, 0)),
        (stamp(1 << 47, 0), i64::MAX, stamp(1 << 47, 1)),
    ] {
        assert_eq!(last.next(now_ms), next, "{last:?} at {now_ms}");
    }
}

#[test]
fn the_changes_of_a_group_are_in_one_millisecond() {
    for (last, now_ms, count, ms) in [
        (stamp(7, 0), 9, 100, 9),
        (stamp(9, 5), 9, 100, 9),
        (stamp(9, 0xfff0), 9, 100, 10),
        (stamp(99, 0xfff0), 9, 100, 100),
        (stamp(99, 0), 9, 100, 99),
    ] {
        assert_eq!(last.ms_for_group(now_ms, count), ms, "{last:?} at {now_ms}");
        let mut stamps = vec![last.next(ms)];
        for _ in 1..count {
            stamps.push(stamps[stamps.len() - 1].next(ms));
        }
        assert!(
            stamps[0] > last && stamps.iter().all(|stamp| stamp.ms() == ms),
            "{last:?}"
        );
    }
}

#[test]
fn a_time_includes_all_changes_of_its_millisecond() {
    assert_eq!(Stamp::end_of(7), stamp(7, 0xffff));
    assert_eq!(Stamp::end_of(-1), stamp(0, 0xffff));
    assert!(Stamp::end_of(i64::MAX) < Stamp::PRESENT);
    assert_eq!(
        Stamp::end_of(1_700_000_000_123).to_string(),
        "2023-11-14T22:13:20.123Z"
    );
    // A request can name any number.
    assert_eq!(Stamp(u64::MAX).to_string(), "+10889-08-02T05:31:50.655Z");
    assert_eq!(stamp(0, 0).before(), stamp(0, 0));
}

#[test]
fn an_interval_contains_the_end_of_a_minute_or_not() {
    let minute = 60_000;
    for (since, until, contains) in [
        (stamp(0, 0), stamp(0, 0xffff), false),
        (stamp(0, 0), stamp(1, 0), true),
        (stamp(1, 0), stamp(minute, 0xffff), false),
        (stamp(1, 0), stamp(minute + 1, 0), true),
        (stamp(minute, 0xffff), stamp(minute + 1, 0), true),
        (stamp(minute + 1, 0), stamp(2 * minute, 5), false),
        (stamp(minute + 1, 0), stamp(9 * minute, 0), true),
        (stamp(minute, 5), stamp(minute, 5), false),
        (stamp(minute + 1, 0), Stamp::PRESENT, true),
    ] {
        assert_eq!(Stamp::minute_in(since, until), contains, "{since:?}..{until:?}");
    }
}
