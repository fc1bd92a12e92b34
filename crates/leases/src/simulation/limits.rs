//! Tests the cases that the random simulation does not reach: the limits, and lease holders that are deliberately slow.

use std::time::Duration;

use super::servers::{Records, way};
use crate::records::{TOTAL, put};
use crate::table::*;
use crate::{
    END_SLOW_AFTER, Holder, Manner, Mode, Need, Queue, REVOKE_AFTER, Renewal, Verdict, Watchdog, turns,
};

fn by(session: u64, now_ms: i64) -> By {
    By { session, now_ms }
}

fn gets(records: &mut Records, by: By, way: &[u64], mode: Mode) -> bool {
    take(records, by, 0, way, mode, Manner::Plain).unwrap().is_some()
}

#[test]
fn leases_are_bounded_for_a_session_and_for_all() {
    let records = &mut Records::default();
    let count = |records: &mut Records, session| {
        (2..)
            .take_while(|it| gets(records, by(session, 0), &[*it, ROOT], Mode::Read))
            .count() as u64
    };
    assert_eq!(count(records, 1), MAX_OF_SESSION - 1);
    put(records, (TOTAL, 0, 0), &MAX_OF_CLUSTER).unwrap();
    assert_eq!(count(records, 2), ALWAYS - 1);
}

#[test]
fn a_slow_reader_keeps_leases_away_for_ten_times_as_long() {
    let records = &mut Records::default();
    assert!(gets(records, by(1, 0), &way(4), Mode::Read));
    recall(records, by(0, 0), (4, Need::Change)).unwrap();
    give_back(records, by(1, 2000), 4, false).unwrap();
    assert!(!gets(records, by(2, 21_999), &way(4), Mode::Read));
    assert!(gets(records, by(2, 21_999), &way(5), Mode::Read));
    assert!(gets(records, by(2, 22_000), &way(4), Mode::Read));
}

#[test]
fn giving_back_one_lease_wins_no_time_for_another_and_renewals_win_a_writer_some() {
    let records = &mut Records::default();
    let mut watchdog = Watchdog::default();
    for (session, directory, mode) in [(1, 2, Mode::Read), (1, 3, Mode::Read), (2, 4, Mode::Write)] {
        assert!(gets(records, by(session, 0), &way(directory), mode));
        recall(records, by(0, 0), (directory, Need::Change)).unwrap();
    }
    let mut revoked_at = |records: &mut Records, now| {
        let due = watchdog
            .check(now, &standing(records).unwrap(), |_| Duration::ZERO)
            .into_iter();
        Vec::from_iter(
            due.filter(|it| revoke(records, *it, 0).unwrap())
                .map(|it| (it.session, it.ends)),
        )
    };
    assert_eq!(revoked_at(records, Duration::ZERO), []);
    give_back(records, by(1, 0), 2, false).unwrap();
    assert_eq!(revoked_at(records, REVOKE_AFTER), [(1, false)]);
    assert_eq!(revoked_at(records, END_SLOW_AFTER), [(2, true)]);
    assert!(!any(records, Need::Move).unwrap());
}

#[test]
fn leases_follow_a_directory_that_their_session_moves() {
    let records = &mut Records::default();
    assert!(gets(records, by(1, 0), &way(8), Mode::Read));
    assert!(follow(records, by(1, 0), 4, Some(&way(3))).unwrap());
    assert_eq!(
        [2, 3].map(|top| in_the_way(records, 0, (top, Need::Move)).unwrap()),
        [None, Some(1)]
    );
    assert!(follow(records, by(1, 0), 8, None).unwrap());
    end(records, 1).unwrap();
    assert_eq!(Vec::from_iter(records.0.clone()), [((TOTAL, 0, 0), Vec::new())]);
}

fn recalled(progress: u64) -> Standing {
    Standing {
        session: 1,
        recall: 1,
        last_recall: 1,
        has_reads: false,
        has_ended: false,
        progress,
    }
}

#[test]
fn a_session_whose_queue_moves_keeps_its_write_lease_for_one_full_queue() {
    let ends_after = |moves: u32| {
        let mut watchdog = Watchdog::default();
        (0..10_000).find(|&n| {
            let standing = recalled(n.min(moves).into());
            !watchdog
                .check(END_SLOW_AFTER / 2 * n, &[standing], |_| Duration::ZERO)
                .is_empty()
        })
    };
    assert_eq!([0, 9, u32::MAX].map(ends_after), [2, 11, 4098].map(Some));
}

#[test]
fn a_session_keeps_its_write_lease_while_the_log_refuses_its_changes() {
    let standing = recalled(0);
    let mut watchdog = Watchdog::default();
    let ends_after = (0..100).find(|&n| {
        let now = END_SLOW_AFTER / 2 * n;
        if n <= 20 {
            watchdog.excuse(1, now);
        }
        !watchdog.check(now, &[standing], |_| Duration::ZERO).is_empty()
    });
    assert_eq!(ends_after, Some(22));
}

#[test]
fn a_queue_takes_as_many_bytes_as_it_has_committed_lately() {
    let mut queue = Queue::default();
    let mut fill_and_commit = |now| {
        let mut steps = 0;
        while queue.has_room(now) {
            queue.push_returned((), 16 << 10, now);
            steps += 1;
        }
        while queue.answer(Verdict::Done).is_some() {}
        steps
    };
    let steps = [0, 100, 200, 300, 5000, 7000].map(|ms| fill_and_commit(Duration::from_millis(ms)));
    assert_eq!(steps, [16, 16, 32, 64, 16, 16]);
}

#[test]
fn the_next_turn_is_that_of_whoever_has_waited_and_a_slow_recall_ends_the_turns() {
    let records = &mut Records::default();
    let gets_turn = |records: &mut Records, by| {
        let taken = take(records, by, 0, &way(4), Mode::Write, Manner::InTurn);
        taken.unwrap().is_some()
    };
    assert!(gets_turn(records, by(1, 0)));
    recall(records, by(2, 10), (4, Need::Change)).unwrap();
    turns::wait(records, by(2, 10), 4).unwrap();
    assert!(turns::is_awaited(records, by(2, 50), 4, false).unwrap());
    give_back(records, by(1, 100), 4, false).unwrap();
    assert_eq!(
        [1, 2].map(|it| turns::is_awaited(records, by(it, 101), 4, false).unwrap()),
        [true, false]
    );
    assert!(!gets_turn(records, by(1, 101)) && gets_turn(records, by(2, 102)));

    recall(records, by(0, 200), (4, Need::Read)).unwrap();
    give_back(records, by(2, 210), 4, false).unwrap();
    assert_eq!(
        [false, true].map(|it| turns::is_awaited(records, by(2, 309), 4, it).unwrap()),
        [false, true]
    );
    assert!(!gets_turn(records, by(2, 309)) && gets_turn(records, by(2, 310)));

    recall(records, by(0, 400), (4, Need::Read)).unwrap();
    give_back(records, by(2, 2400), 4, false).unwrap();
    assert!(!gets_turn(records, by(2, 15_000)) && gets_turn(records, by(2, 15_400)));
}

#[test]
fn a_recall_waits_for_a_busy_turn_and_then_for_its_lock() {
    let ms = Duration::from_millis;
    let ends_at = |busy_until: u64, locked_until: u64| {
        let mut holder = Holder::default();
        let mut renewal = Renewal {
            is_granted: true,
            ..Renewal::default()
        };
        drop(holder.renewed(ms(0), &renewal));
        holder.inherit(4, ms(0));
        let mut lock = holder.turn(4, ms(0));
        renewal.give_back = vec![4];
        assert!(holder.renewed(ms(0), &renewal).leave.is_empty());
        (0..1000).find(|now| {
            lock.take_if(|_| *now >= locked_until);
            assert!(*now > busy_until || holder.may_queue(4, ms(*now)));
            holder.obey_if_due(ms(*now)).leave == [4]
        })
    };
    let cases = [(0, 0), (50, 0), (999, 0), (999, 130), (0, 999), (999, 999)];
    assert_eq!(
        cases.map(|(busy, locked)| ends_at(busy, locked)),
        [15, 65, 100, 130, 200, 500].map(Some)
    );
}
