//! Which changes meet a lease, and what a step that has returned does. `minfs_leases` has the simulation of the protocol.

use minfs_leases::table::Revocation;
use minfs_leases::{Mode, Need};

use super::*;
use crate::domain::command::LeaseOp;
use crate::domain::state::{WITH_FLUSH_BEFORE_RIGHTS, WITH_LEASES};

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
    let (directory, generation) = (rig.handle(path).inode, 0);
    mount(MountOp::Lease(LeaseOp::Take {
        directory,
        mode,
        generation,
        books: false,
    }))
}

fn give_back(rig: &Rig) -> Op {
    let (directories, keeps_reading) = (vec![rig.handle("/a/b").inode], false);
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

/// Apply decides it: a lease can be taken between any earlier look and the change.
#[test]
fn a_right_changes_only_while_no_write_lease_is_below_it() {
    let of_anna = |change| {
        let user = "anna".to_owned();
        Op::from(UserOp { user, change })
    };
    let revoke = |at| of_anna(UserChange::Revoke { path: path(at) });
    let grant = |at, right| {
        let path = path(at);
        of_anna(UserChange::Grant { path, right })
    };
    let anna = |rig: &Rig| rig.storage.reader().read(|view| view.user("anna")).unwrap();
    for (op, is_below) in [
        (revoke("/a"), true),
        (revoke("/a/b"), true),
        (grant("/a", Right::Read), true),
        (grant("/", Right::Read), true),
        (revoke("/a/b/c"), false),
        (revoke("/missing"), false),
    ] {
        for (format, mode) in [
            (WITH_FLUSH_BEFORE_RIGHTS, Mode::Write),
            (WITH_FLUSH_BEFORE_RIGHTS, Mode::Read),
            (WITH_LEASES, Mode::Write),
        ] {
            let (mut rig, session) = leased(mode);
            rig.add_user("anna", "/a");
            for at in ["/a/b", "/a/b/c", "/missing"] {
                rig.ok(grant(at, Right::Write));
            }
            rig.ok(UpkeepOp::RaiseFormat { format });
            let waits = is_below && mode == Mode::Write && format != WITH_LEASES;
            let before = anna(&rig);
            assert_eq!(
                is_leased(&rig.apply(op.clone())),
                waits,
                "{format} {mode:?} {op:?}"
            );
            assert_eq!(anna(&rig) == before, waits);
            if waits {
                rig.step(session, give_back(&rig)).unwrap();
                let again = rig.step(session, take(&rig, "/a/b", mode));
                assert_eq!(refused(again), Reason::LimitReached);
                assert_eq!(rig.apply(op.clone()), Ok(Outcome::Changed));
                assert_ne!(anna(&rig), before);
            }
        }
    }
}

#[test]
fn a_reader_gets_no_write_lease_and_recalls_nothing_by_a_change() {
    let (mut rig, _) = leased(Mode::Read);
    let (user, limits) = ("admin".to_owned(), vec![Limit::ReadOnly]);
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
fn returned_steps_take_reserved_inodes_stop_at_a_refusal_and_keep_their_bytes() {
    let (mut rig, session) = leased(Mode::Write);
    let reserve = mount(MountOp::Lease(LeaseOp::Reserve { lacks_space: false }));
    let Ok(Outcome::Created { inode }) = rig.step(session, reserve.clone()) else {
        panic!("no inodes")
    };
    let (top, attributes) = (rig.handle("/a/b").inode, AttributeChange::default());
    let mkdir_in = |directory, name| {
        let (target, kind) = (
            Target {
                directory,
                ..target(name)
            },
            NewKind::Directory,
        );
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
    let (directories, need) = (vec![inode], Need::Read);
    let ops = [
        Op::Session(group),
        UpkeepOp::RecallLeases { directories, need }.into(),
        UpkeepOp::RevokeLeases(Revocation {
            session: session.0,
            recall: 1,
            ends: false,
        })
        .into(),
    ];
    let commands = ops.clone().map(|op| at(150, op));
    assert!(
        commands
            .iter()
            .all(|command| encoding::format_of(command) == WITH_LEASES)
    );
    for op in ops {
        rig.ok(op);
    }
    assert_eq!(rig.handle("/a/b/d/e").inode.0, inode.0 + 1);
    assert!(find(&rig.storage, "/a/b/never").is_none());
    assert!(is_leased(&rig.apply(touch("/a/b/d/e/f"))) && !is_leased(&rig.apply(touch("/a/f"))));
    let records = format!("{:?}", dump(&rig.storage).remove("mounts"));
    let digests =
        [&encoding::encode_batch(&commands)[..], records.as_bytes()].map(xxhash_rust::xxh3::xxh3_64);
    assert_eq!(
        digests,
        [17_657_870_290_434_173_031, 879_379_870_395_352_411],
        "this needs a new format"
    );
}
