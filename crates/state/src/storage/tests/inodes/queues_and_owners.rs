//! The queue for a file lock, the soft recall for a directory's attributes, and the owner of a copy.

use minfs_leases::table::{renewal, standing};
use minfs_leases::{Manner, Mode, Need};
use prost::Message;

use super::*;
use crate::domain::command::{LeaseOp, Purpose};
use crate::domain::formats::WITH_LOCK_QUEUES;
use crate::domain::mounts::claims::Leases;
use crate::domain::state::{Hold, LockWait};
use crate::encoding::{fit_to_format, operation_to_proto};
use crate::storage::codec;
use crate::storage::tests::encodings::golden::BUMP;

fn raised() -> Rig {
    let mut rig = Rig::new();
    let format = WITH_LOCK_QUEUES;
    rig.ok(UpkeepOp::RaiseFormat { format });
    rig.ok(touch("/f"));
    rig
}

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Granted,
    HeldBy(SessionId),
    Behind(SessionId),
}

fn ask(rig: &mut Rig, session: SessionId, lock: Lock, action: LockAction) -> Answer {
    let op = lock_op(&rig.handle("/f"), lock, action);
    match rig.step(session, op).unwrap() {
        Outcome::LockConflict {
            session,
            is_waiting: true,
            ..
        } => Answer::Behind(session),
        Outcome::LockConflict { session, .. } => Answer::HeldBy(session),
        _ => Answer::Granted,
    }
}

fn queue(rig: &mut Rig, session: SessionId) -> Answer {
    ask(rig, session, EXCLUSIVE, LockAction::Queue)
}

fn release(rig: &mut Rig, session: SessionId) {
    ask(rig, session, EXCLUSIVE, LockAction::Release);
}

#[test]
fn sessions_get_a_lock_in_the_order_of_their_waits() {
    let mut rig = raised();
    let [holder, second, first] = [(); 3].map(|()| rig.open_session());
    assert_eq!(queue(&mut rig, holder), Answer::Granted);
    for _ in 0..2 {
        rig.now += 100;
        for waiter in [first, second] {
            assert_eq!(queue(&mut rig, waiter), Answer::HeldBy(holder));
        }
    }
    // Nobody can go before the holder changes its own lock.
    assert_eq!(queue(&mut rig, holder), Answer::Granted);
    release(&mut rig, holder);
    for (next, later) in [(first, second), (second, holder)] {
        assert_eq!(queue(&mut rig, later), Answer::Behind(next));
        assert_eq!(queue(&mut rig, next), Answer::Granted);
        release(&mut rig, next);
    }
    assert_eq!(queue(&mut rig, holder), Answer::Granted);
}

#[test]
fn only_a_lasting_wait_for_the_same_bytes_delays_a_lock() {
    let mut rig = raised();
    let [holder, waiter] = [(); 2].map(|()| rig.open_session());
    let first_byte = Lock { end: 0, ..EXCLUSIVE };
    let fail_and_release = |rig: &mut Rig| {
        assert_eq!(
            ask(rig, waiter, first_byte, LockAction::Queue),
            Answer::HeldBy(holder)
        );
        release(rig, holder);
    };
    queue(&mut rig, holder);
    fail_and_release(&mut rig);
    rig.now += 200;
    assert_eq!(queue(&mut rig, holder), Answer::Granted, "it has asked only once");
    fail_and_release(&mut rig);
    let rest = Lock {
        start: 1,
        ..EXCLUSIVE
    };
    assert_eq!(ask(&mut rig, holder, rest, LockAction::Queue), Answer::Granted);
    assert_eq!(queue(&mut rig, holder), Answer::Behind(waiter));
    assert_eq!(
        ask(&mut rig, holder, EXCLUSIVE, LockAction::Take),
        Answer::Granted
    );
    release(&mut rig, holder);
    rig.now += 500;
    assert_eq!(queue(&mut rig, holder), Answer::Granted, "the place has lapsed");
}

#[test]
fn a_soft_recall_ends_no_session_until_a_reader_needs_the_directory() {
    let mut rig = raised();
    rig.ok(mkdir("/d"));
    let session = rig.open_session();
    let directory = rig.handle("/d").inode;
    let take = LeaseOp::Take {
        directory,
        mode: Mode::Write,
        generation: 0,
        books: false,
        manner: Manner::Plain,
    };
    rig.step(session, mount(MountOp::Lease(take))).unwrap();
    for is_soft in [true, false] {
        rig.ok(UpkeepOp::RecallLeases {
            directories: vec![directory],
            need: Need::Read,
            is_soft,
        });
        let asked = rig.storage.read(|view| renewal(&Leases(view), session.0));
        assert_eq!(asked.downgrade, [directory.0]);
        assert_eq!(
            rig.storage.read(|view| standing(&Leases(view))).is_empty(),
            is_soft
        );
    }
}

fn copy_to(to: &str, purpose: Purpose) -> ClientOp {
    ClientOp::Copy {
        from: target("/anna/tool"),
        at: Stamp::PRESENT,
        to: target(to),
        replace: true,
        purpose,
    }
}

#[test]
fn a_copy_belongs_to_its_user_and_runs_with_nobody_elses_rights() {
    let mut rig = raised();
    let create = |raw, kind, mode, id| ClientOp::Create {
        target: target(raw),
        kind,
        attributes: AttributeChange {
            mode: Some(mode),
            uid: Some(id),
            gid: Some(id),
            ..AttributeChange::default()
        },
    };
    rig.ok(mkdir("/anna"));
    rig.ok(create("/anna/tool", NewKind::File, 0o6755, 7));
    rig.ok(create("/anna/old", NewKind::File, 0o644, 8));
    rig.ok(create("/anna/team", NewKind::Directory, 0o2775, 9));
    rig.add_user("anna", "/anna");
    rig.subject = user("anna", vec![]);
    for (to, purpose, expected) in [
        ("/anna/new", Purpose::OwnCopy, (1000, 1000, 0o755)),
        ("/anna/old", Purpose::OwnCopy, (8, 8, 0o755)),
        ("/anna/team/new", Purpose::OwnCopy, (1000, 9, 0o755)),
        ("/anna/clone", Purpose::Copy, (7, 7, 0o6755)),
    ] {
        rig.ok(copy_to(to, purpose));
        let copy = find(&rig.storage, to).unwrap().attributes;
        assert_eq!((copy.uid, copy.gid, copy.mode), expected, "{to}");
    }
}

#[test]
fn the_new_fields_keep_their_bytes_and_stay_out_of_older_formats() {
    let wait = LockWait {
        lock: Lock { end: 3, ..EXCLUSIVE },
        since_ms: 5,
        asked_ms: 6,
    };
    let hold = Hold {
        wait: Some(wait),
        ..Hold::default()
    };
    // 3 wait { 1 lock { 1 owner, 3 is_exclusive, 5 end, 6 pid }, 2 since_ms, 3 asked_ms }
    let bytes = b"\x1a\x15\x0a\x0f\x09\x01\0\0\0\0\0\0\0\x18\x01\x28\x03\x30\x09\x10\x05\x18\x06";
    assert_eq!(codec::encode_hold(&hold), bytes, "{BUMP}");
    assert_eq!(codec::decode_hold(bytes).unwrap(), hold);

    let file = raised().handle("/f");
    let [queued, taken] = [LockAction::Queue, LockAction::Take].map(|it| lock_op(&file, EXCLUSIVE, it));
    let [own, plain] = [Purpose::OwnCopy, Purpose::Copy].map(|it| Op::from(copy_to("/b", it)));
    // 10 queues, and 20 is_own
    for (op, end) in [(&queued, &b"\x50\x01"[..]), (&own, b"\xa0\x01\x01")] {
        assert!(
            operation_to_proto(&op.client_ops()[0])
                .encode_to_vec()
                .ends_with(end),
            "{BUMP}"
        );
    }
    let [soft, hard] = [true, false].map(|is_soft| {
        Op::from(UpkeepOp::RecallLeases {
            directories: Vec::new(),
            need: Need::Read,
            is_soft,
        })
    });
    for (new, old) in [(queued, taken), (own, plain), (soft, hard)] {
        for (format, expected) in [(18, new.clone()), (17, old)] {
            let mut op = new.clone();
            fit_to_format(&mut op, format);
            assert_eq!(op, expected);
        }
    }
}
