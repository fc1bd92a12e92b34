//! Which changes meet a lease, and what a step that has returned does. `minfs_leases` has the simulation of the protocol.

use minfs_leases::table::{FLUSH_MS, Revocation, renewal};
use minfs_leases::{Manner, Mode, Need};

use super::*;
use crate::domain::command::LeaseOp;
use crate::domain::formats::{WITH_FLUSH_BEFORE_RIGHTS, WITH_LEASES};
use crate::domain::mounts::claims::Leases;

/// A session has a lease on `/a/b`, which has the file `f` and the directory `c`. `/link` is a name of `f`, too.
fn leased(mode: Mode) -> (Rig, SessionId) {
    let mut rig = Rig::new();
    rig.ok(UpkeepOp::RaiseFormat { format: WITH_LEASES });
    for op in [mkdir("/a"), mkdir("/a/b"), mkdir("/a/b/c"), touch("/a/b/f")] {
        rig.ok(op);
    }
    rig.ok(hard_link(&rig.handle("/a/b/f"), "/link"));
    let session = rig.open_session();
    rig.step(session, take(&rig, "/a/b", mode)).unwrap();
    (rig, session)
}

fn take(rig: &Rig, path: &str, mode: Mode) -> Op {
    let directory = rig.handle(path).inode;
    let generation = 0;
    mount(MountOp::Lease(LeaseOp::Take {
        directory,
        mode,
        generation,
        books: false,
        manner: Manner::Plain,
    }))
}

fn give_back(rig: &Rig) -> Op {
    let directories = vec![rig.handle("/a/b").inode];
    let keeps_reading = false;
    mount(MountOp::Lease(LeaseOp::GiveBack {
        directories,
        keeps_reading,
    }))
}

fn is_leased(applied: &Applied) -> bool {
    matches!(applied, Ok(Outcome::Leased { .. }))
}

#[test]
fn a_change_waits_for_the_leases_that_it_touches_and_for_no_others() {
    for (op, waits) in [
        (touch("/a/b/new"), [true, true]),
        (put("/a/b/f", b"1", &[1]), [true, true]),
        (remove("/link", false), [true, true]),
        (remove("/a", true), [true, true]),
        (remove("/a/b/missing", false), [false, true]),
        (quota("/a", 10), [false, true]),
        (touch("/a/new"), [false, false]),
        (touch("/a/b/c/new"), [false, false]),
    ] {
        for (mode, waits) in [Mode::Read, Mode::Write].into_iter().zip(waits) {
            let (mut rig, session) = leased(mode);
            let tree =
                |rig: &Rig| ["entries", "directories", "past"].map(|table| dump(&rig.storage).remove(table));
            let before = tree(&rig);
            assert_eq!(is_leased(&rig.apply(op.clone())), waits, "{mode:?} {op:?}");
            if waits {
                assert_eq!(tree(&rig), before);
                rig.step(session, give_back(&rig)).unwrap();
                assert_eq!(
                    refused(rig.step(session, take(&rig, "/a/b", mode))),
                    Reason::LimitReached
                );
                assert!(!is_leased(&rig.apply(op.clone())));
            }
        }
    }
}

fn of_anna(change: UserChange) -> Op {
    let user = "anna".to_owned();
    Op::from(UserOp { user, change })
}

fn revoke(at: &str) -> Op {
    of_anna(UserChange::Revoke { path: path(at) })
}

fn grant(at: &str, right: Right) -> Op {
    let path = path(at);
    of_anna(UserChange::Grant { path, right })
}

/// A session of the user `holder` has a lease on `/a/b`. The user anna has some rights and a key.
fn leased_by(holder: &str, mode: Mode, format: u32) -> (Rig, SessionId) {
    let (mut rig, first) = leased(mode);
    rig.step(first, give_back(&rig)).unwrap();
    rig.ok(UpkeepOp::RaiseFormat { format });
    for name in ["anna", "bob"] {
        rig.add_user(name, "/a");
    }
    rig.ok(grant("/", Right::Read));
    for at in ["/a/b", "/a/b/c", "/a/b/f", "/missing"] {
        rig.ok(grant(at, Right::Administer));
    }
    let id = "key".to_owned();
    let sealed = vec![1];
    rig.ok(of_anna(UserChange::AddKey { id, sealed }));
    rig.subject = user(holder, vec![]);
    let session = rig.open_session();
    rig.step(session, take(&rig, "/a/b", mode)).unwrap();
    rig.subject = Subject::Anyone;
    (rig, session)
}

/// Apply decides it: a lease can be taken between any earlier look and the change.
#[test]
fn a_user_loses_a_right_only_while_it_has_no_write_lease_there() {
    let anna = |rig: &Rig| rig.storage.read(|view| view.user("anna"));
    for (op, is_at_stake) in [
        (revoke("/a"), true),
        (revoke("/a/b"), true),
        (grant("/a", Right::Read), true),
        (of_anna(UserChange::Delete), true),
        (of_anna(UserChange::DeleteKey { id: "key".to_owned() }), true),
        (revoke("/a/b/c"), false),
        (revoke("/a/b/f"), false),
        (revoke("/missing"), false),
    ] {
        for (holder, mode, format, is_in_the_way) in [
            ("anna", Mode::Write, WITH_FLUSH_BEFORE_RIGHTS, true),
            ("bob", Mode::Write, WITH_FLUSH_BEFORE_RIGHTS, false),
            ("anna", Mode::Read, WITH_FLUSH_BEFORE_RIGHTS, false),
            ("anna", Mode::Write, WITH_LEASES, false),
        ] {
            let (mut rig, session) = leased_by(holder, mode, format);
            let before = anna(&rig);
            let waits = is_at_stake && is_in_the_way;
            let found = (is_leased(&rig.apply(op.clone())), anna(&rig) == before);
            assert_eq!(found, (waits, waits), "{holder} {mode:?} {format} {op:?}");
            if waits {
                rig.subject = user("anna", vec![]);
                rig.step(session, give_back(&rig)).unwrap();
                let again = rig.step(session, take(&rig, "/a/b", mode));
                assert_eq!(refused(again), Reason::LimitReached);
                rig.subject = Subject::Anyone;
                assert_eq!(rig.apply(op.clone()), Ok(Outcome::Changed));
                assert_ne!(anna(&rig), before);
            }
        }
    }
}

#[test]
fn a_change_that_takes_nothing_away_recalls_nothing() {
    let (mut rig, session) = leased_by("anna", Mode::Write, WITH_FLUSH_BEFORE_RIGHTS);
    let is_recalled = |rig: &Rig| {
        let renewal = rig
            .storage
            .reader()
            .read(|view| renewal(&Leases(view), session.0));
        !renewal.unwrap().is_granted
    };
    for op in [
        grant("/a", Right::Write),
        grant("/new", Right::Read),
        grant("/a", Right::Administer),
        grant("/a/b", Right::Read),
        revoke("/a/b"),
    ] {
        let found = (rig.apply(op.clone()), is_recalled(&rig));
        assert_eq!(found, (Ok(Outcome::Changed), false), "{op:?}");
    }
    rig.ok(revoke("/missing"));
    assert!(is_recalled(&rig));
}

#[test]
fn a_mount_that_keeps_its_write_lease_does_not_keep_its_right() {
    for (later, waits) in [(FLUSH_MS - 1000, true), (FLUSH_MS, false), (-2 * FLUSH_MS, false)] {
        let (mut rig, _) = leased_by("anna", Mode::Write, WITH_FLUSH_BEFORE_RIGHTS);
        rig.now += 10 * FLUSH_MS;
        assert!(is_leased(&rig.apply(of_anna(UserChange::Delete))));
        rig.now += later;
        assert_eq!(
            is_leased(&rig.apply(of_anna(UserChange::Delete))),
            waits,
            "{later}"
        );
    }
}

#[test]
fn a_reader_gets_no_write_lease_and_recalls_nothing_by_a_change() {
    let (mut rig, _) = leased(Mode::Read);
    let user = "admin".to_owned();
    let limits = vec![Limit::ReadOnly];
    rig.subject = Subject::User(Credential {
        user,
        limits,
        ..Credential::default()
    });
    let reader = rig.open_session();
    for op in [take(&rig, "/a/b", Mode::Write), touch("/a/b/new")] {
        assert_eq!(refused(rig.step(reader, op)), Reason::PermissionDenied);
    }
    assert_eq!(
        rig.step(reader, take(&rig, "/a/b", Mode::Read)),
        Ok(Outcome::Changed)
    );
}

#[test]
fn a_returned_step_is_dated_back_by_its_wait_whatever_the_mount_s_clock_shows() {
    let (mut rig, session) = leased(Mode::Write);
    let format = crate::domain::formats::WITH_EVERY_SAVE;
    rig.ok(UpkeepOp::RaiseFormat { format });
    let reserve = mount(MountOp::Lease(LeaseOp::Reserve { lacks_space: false }));
    rig.step(session, reserve).unwrap();
    let directory = rig.handle("/a/b").inode;
    let names = ["/jumped", "/early", "/late"];
    let steps = names.map(|name| {
        let target = Target {
            directory,
            ..target(name)
        };
        Op::from(ClientOp::Create {
            target,
            kind: NewKind::Directory,
            attributes: AttributeChange::default(),
        })
    });
    // The first step is alone in its request, because it leaves no earlier stamp for the others.
    for (number, range, waits) in [(300, 0..1, &[9000][..]), (301, 1..3, &[81, 21])] {
        rig.now += 200;
        let Op::Session(mut group) = rig.request(session, number, &steps[range]) else {
            unreachable!()
        };
        group.returned = (0..waits.len()).collect();
        group.sent_ms = 5_000_000;
        group.times = Vec::from_iter(waits.iter().map(|wait| Time::of_ms(5_000_000 - wait)));
        rig.ok(Op::Session(group));
    }
    let age = |name| rig.now - find(&rig.storage, &format!("/a/b{name}")).unwrap().since.ms();
    assert_eq!(names.map(age), [201, 80, 20]);
}

#[test]
fn returned_steps_take_reserved_inodes_stop_at_a_refusal_and_keep_their_bytes() {
    let (mut rig, session) = leased(Mode::Write);
    let reserve = mount(MountOp::Lease(LeaseOp::Reserve { lacks_space: false }));
    let Ok(Outcome::Created { inode }) = rig.step(session, reserve.clone()) else {
        panic!("no inodes")
    };
    let top = rig.handle("/a/b").inode;
    let attributes = AttributeChange::default();
    let mkdir_in = |directory, name| {
        let target = Target {
            directory,
            ..target(name)
        };
        let kind = NewKind::Directory;
        Op::from(ClientOp::Create {
            target,
            kind,
            attributes: attributes.clone(),
        })
    };
    let describe = mount(MountOp::Lease(LeaseOp::Describe("/ on host:/mnt".to_owned())));
    let steps = [
        describe,
        reserve,
        take(&rig, "/a", Mode::Read),
        mkdir_in(top, "/d"),
        mkdir_in(inode, "/e"),
        mkdir_in(top, "/d"),
        mkdir_in(top, "/never"),
        give_back(&rig),
    ];
    let Op::Session(mut group) = rig.request(session, 300, &steps) else {
        unreachable!()
    };
    group.returned = (3..7).collect();
    let directories = vec![inode];
    let need = Need::Read;
    let ops = [
        Op::Session(group),
        UpkeepOp::RecallLeases {
            directories,
            need,
            is_soft: false,
        }
        .into(),
        UpkeepOp::RevokeLeases(Revocation {
            session: session.0,
            recall: 1,
            ends: false,
        })
        .into(),
    ];
    let commands = ops.clone().map(|op| at(150, op));
    for op in ops {
        rig.ok(op);
    }
    assert_eq!(rig.handle("/a/b/d/e").inode.0, inode.0 + 1);
    assert!(find(&rig.storage, "/a/b/never").is_none());
    assert!(is_leased(&rig.apply(touch("/a/b/d/e/f"))) && !is_leased(&rig.apply(touch("/a/f"))));
    let records = format!("{:?}", dump(&rig.storage).remove("mounts"));
    let digests = [&batch_of_format(14, &commands)[..], records.as_bytes()].map(xxhash_rust::xxh3::xxh3_64);
    assert_eq!(
        digests,
        [17_657_870_290_434_173_031, 879_379_870_395_352_411],
        "this needs a new format"
    );
}
