//! What steps expect, files without a name, whiteouts, creation times, and the rights of sessions and locks.

use super::*;
use crate::domain::command::Expected;
use crate::domain::formats::WITH_CREATION_TIMES;
use crate::domain::mounts::sessions::has_met_lock_of;
use crate::domain::state::Hold;
use crate::encoding::{decode_batch, encode_batch};
use crate::storage::codec;
use crate::storage::tests::encodings::golden::BUMP;

fn raised() -> Rig {
    let mut rig = Rig::new();
    let format = WITH_CREATION_TIMES;
    rig.ok(UpkeepOp::RaiseFormat { format });
    rig
}

impl Rig {
    fn request_if(&mut self, session: SessionId, expected: Expected, op: Op) -> Op {
        self.number += 1;
        let mut request = self.request(session, self.number, &[op]);
        if let Op::Session(group) = &mut request {
            group.expected.insert(0, expected);
        }
        request
    }

    /// The reason why it is refused.
    fn step_if(&mut self, session: SessionId, expected: Expected, op: Op) -> Option<Reason> {
        let request = self.request_if(session, expected, op);
        match self.ok(request) {
            Outcome::Group(mut answers) => answers.remove(0).err().map(reason_of),
            other => panic!("{other:?}"),
        }
    }

    fn create_unnamed(&mut self, session: SessionId, raw: &str) -> Handle {
        let create = mount(MountOp::CreateUnnamed {
            target: target(raw),
            attributes: AttributeChange::default(),
        });
        match self.step(session, create).unwrap() {
            Outcome::Created { inode } => Handle {
                target: target(raw),
                inode,
            },
            other => panic!("{other:?}"),
        }
    }

    fn assert_sound(&self) {
        decoded(&dump(&self.storage)).assert_sound(&Default::default());
    }
}

#[test]
fn a_step_is_refused_unless_what_it_expects_holds() {
    let mut rig = raised();
    let session = rig.open_session();
    for op in [mkdir("/d"), touch("/f"), touch("/g")] {
        rig.ok(op);
    }
    let f = rig.handle("/f");
    let g = rig.handle("/g");
    let any = Expected::default();
    let kind = |is| Expected {
        is_directory: Some(is),
        ..any
    };
    let of = |file: &Handle| Expected {
        inode: Some(file.inode),
        ..any
    };
    let over = |inode| Expected {
        replaced: Some(inode),
        ..any
    };
    let has = |has| Expected {
        has_attributes: Some(has),
        ..any
    };
    let set = || {
        let extended = [("user.a".to_owned(), Some(vec![1]))].into();
        let attributes = AttributeChange {
            extended,
            ..AttributeChange::default()
        };
        mount(MountOp::SetInode {
            file: f.clone(),
            attributes,
            mtime: None,
            atime: None,
        })
    };
    let replace = |to| rename("/f", to, Replace::Yes);
    for (expected, op, reason) in [
        (kind(true), remove("/f", false), Some(Reason::NotADirectory)),
        (kind(false), remove("/d", false), Some(Reason::IsADirectory)),
        (kind(true), replace("/new"), Some(Reason::NotADirectory)),
        (kind(true), remove("/missing", false), Some(Reason::NotFound)),
        (of(&g), remove("/f", false), Some(Reason::StaleHandle)),
        (of(&g), replace("/new"), Some(Reason::StaleHandle)),
        (over(InodeId::NONE), replace("/g"), Some(Reason::StaleHandle)),
        (has(true), set(), Some(Reason::ConditionFailed)),
        (
            Expected {
                mode: Some(0o600),
                ..any
            },
            set(),
            Some(Reason::ConditionFailed),
        ),
        (
            Expected {
                mode: Some(0o644),
                ..has(false)
            },
            set(),
            None,
        ),
        (has(false), set(), Some(Reason::AlreadyExists)),
        (has(true), set(), None),
        (over(g.inode), replace("/g"), None),
        (of(&f), remove("/g", false), None),
        (kind(true), remove("/d", false), None),
    ] {
        assert_eq!(
            rig.step_if(session, expected, op.clone()),
            reason,
            "{expected:?} {op:?}"
        );
    }
}

#[test]
fn only_a_file_that_never_had_a_name_gets_one_again() {
    let mut rig = raised();
    let session = rig.open_session();
    for op in [mkdir("/q"), mkdir("/full"), quota("/q", 9)] {
        rig.ok(op);
    }
    rig.ok(set_quota("/full", None, Some(0)));
    let [named, dropped] = [(); 2].map(|()| rig.create_unnamed(session, "/q/#"));
    assert!(find(&rig.storage, "/q/#").is_none());
    assert_eq!(
        refused(rig.step(session, hard_link(&named, "/full/f"))),
        Reason::QuotaExceeded
    );
    assert_eq!(rig.follow(&named).unwrap().1, 0);
    rig.assert_sound();
    rig.step(session, hard_link(&named, "/q/f")).unwrap();
    assert_eq!(
        (rig.handle("/q/f").inode, rig.follow(&named).unwrap().1),
        (named.inode, 1)
    );
    rig.assert_sound();
    rig.ok(remove("/q/f", false));
    assert_eq!(
        refused(rig.step(session, hard_link(&named, "/q/f"))),
        Reason::NotFound
    );
    rig.tidy(&[session]);
    assert_eq!(rig.follow(&dropped).unwrap_err(), Reason::StaleHandle);
    rig.assert_sound();
}

#[test]
fn a_rename_with_a_whiteout_happens_whole_or_not_at_all() {
    let mut rig = raised();
    let session = rig.open_session();
    for op in [mkdir("/q"), touch("/q/f")] {
        rig.ok(op);
    }
    rig.ok(set_quota("/q", None, Some(1)));
    let file = rig.handle("/q/f");
    let to = |to| {
        mount(MountOp::RenameWhiteout {
            from: target("/q/f"),
            to: target(to),
            replaces: true,
            attributes: AttributeChange::default(),
        })
    };
    assert_eq!(refused(rig.step(session, to("/q/g"))), Reason::QuotaExceeded);
    assert_eq!(rig.handle("/q/f"), file);
    rig.step(session, to("/g")).unwrap();
    let left = find(&rig.storage, "/q/f").unwrap().attributes.special;
    assert_eq!(
        (rig.handle("/g").inode, left),
        (file.inode, Some(Special::CharacterDevice(0)))
    );
    rig.assert_sound();
}

#[test]
fn a_creation_time_begins_with_its_format_and_stays() {
    let mut rig = Rig::new();
    let format = WITH_CREATION_TIMES;
    let created = |rig: &Rig, raw| find(&rig.storage, raw).unwrap().attributes.created;
    rig.ok(touch("/old"));
    rig.ok(UpkeepOp::RaiseFormat { format });
    rig.ok(put("/a", b"first", &[1]));
    let first = Time::of_ms(rig.now);
    for op in [
        put("/a", b"second", &[1]),
        rename("/a", "/b", Replace::No),
        rename("/old", "/older", Replace::No),
    ] {
        rig.ok(op);
    }
    assert_eq!(
        [created(&rig, "/b"), created(&rig, "/older")],
        [Some(first), None]
    );
}

#[test]
fn a_lock_ends_with_the_right_to_take_it() {
    let change = |change| {
        Op::from(UserOp {
            user: "anna".to_owned(),
            change,
        })
    };
    let losses = [
        change(UserChange::Revoke { path: path("/anna") }),
        change(UserChange::Grant {
            path: path("/anna"),
            right: Right::Read,
        }),
        rename("/anna/f", "/elsewhere", Replace::No),
    ];
    for loss in losses {
        let mut rig = raised();
        for op in [mkdir("/anna"), touch("/anna/f"), touch("/kept")] {
            rig.ok(op);
        }
        rig.add_user("anna", "/anna");
        rig.ok(change(UserChange::Grant {
            path: path("/kept"),
            right: Right::Write,
        }));
        let other = rig.open_session();
        let files = ["/anna/f", "/kept"].map(|raw| rig.handle(raw));
        let take = |n: usize| lock_op(&files[n], EXCLUSIVE, LockAction::Take);
        rig.subject = user("anna", vec![]);
        let of_anna = rig.open_session();
        for n in [0, 1] {
            assert_eq!(rig.step(of_anna, take(n)), Ok(Outcome::Changed));
        }
        rig.subject = Subject::Anyone;
        let has_met = |rig: &Rig| rig.storage.read(|view| has_met_lock_of(view, other, of_anna));
        rig.ok(loss);
        assert_eq!(
            (rig.step(other, take(0)), has_met(&rig)),
            (Ok(Outcome::Changed), false)
        );
        assert!(matches!(rig.step(other, take(1)), Ok(Outcome::LockConflict { .. })) && has_met(&rig));
        rig.step(other, mount(MountOp::Unpin(files[0].inode))).unwrap();

        // With the right back, her mount must learn of the loss before it goes on.
        rig.ok(change(UserChange::Revoke { path: path("/kept") }));
        for home in ["/", "/anna"] {
            rig.ok(change(UserChange::Grant {
                path: path(home),
                right: Right::Write,
            }));
        }
        rig.subject = user("anna", vec![]);
        assert_eq!(refused(rig.step(of_anna, take(0))), Reason::StaleHandle);
        rig.step(of_anna, mount(MountOp::Unpin(files[0].inode))).unwrap();
        assert_eq!(rig.step(of_anna, take(0)), Ok(Outcome::Changed));
    }
}

#[test]
fn a_session_goes_on_with_a_later_token_but_not_with_a_narrower_one() {
    let mut rig = raised();
    rig.add_user("anna", "/");
    rig.subject = user("anna", vec![Limit::Until(1 << 40)]);
    let session = rig.open_session();
    rig.subject = user("anna", vec![Limit::Until(1 << 41)]);
    rig.step(session, touch("/f")).unwrap();
    rig.subject = user("anna", vec![Limit::Until(1 << 41), Limit::Below(path("/f"))]);
    assert_eq!(
        refused(rig.step(session, mount(MountOp::CloseSession))),
        Reason::SessionEnded
    );
}

#[test]
fn the_new_fields_and_commands_do_not_change() {
    let mut rig = raised();
    let session = rig.open_session();
    let file = rig.create_unnamed(session, "/f");
    // 30 created { 1 ms, 2 ns }
    let mut entry = rig.follow(&file).unwrap().0;
    entry.attributes.created = Some(Time { ms: 5, ns: 7 });
    assert!(
        codec::encode_entry(&entry).ends_with(b"\xf2\x01\x04\x08\x05\x10\x07"),
        "{BUMP}"
    );
    // 4 deleted { 1 path, 4 is_linkable }
    let names = rig.storage.read(|view| view.names(file.inode)).unwrap();
    assert!(
        codec::encode_names(&names).ends_with(b"\x22\x06\x0a\x02/f\x20\x01"),
        "{BUMP}"
    );
    // 2 is_revoked
    let hold = Hold {
        locks: Vec::new(),
        is_revoked: true,
        wait: None,
    };
    assert_eq!(codec::encode_hold(&hold), b"\x10\x01", "{BUMP}");

    let from = target("/a");
    let to = target("/b");
    let attributes = AttributeChange::default();
    let expected = Expected {
        is_directory: Some(false),
        inode: Some(InodeId(8)),
        replaced: Some(InodeId::NONE),
        ..Expected::default()
    };
    let create = mount(MountOp::CreateUnnamed {
        target: from.clone(),
        attributes: attributes.clone(),
    });
    let rename = mount(MountOp::RenameWhiteout {
        from,
        to,
        replaces: true,
        attributes,
    });
    let commands = [at(1, create), at(1, rig.request_if(session, expected, rename))];
    let bytes = encode_batch(&commands);
    // 35 create_unnamed; 36 rename_whiteout; 4 expected { 1 is_directory, 2 inode, 3 replaced }
    for part in [&b"\x9a\x02"[..], b"\xa2\x02", b"\x22\x06\x08\x00\x10\x08\x18\x00"] {
        assert!(bytes.windows(part.len()).any(|it| it == part), "{BUMP}");
    }
    assert_eq!(decode_batch(&bytes).unwrap(), commands);
}
