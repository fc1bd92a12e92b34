//! Sessions, locks, hard links and forwards by example. [`random`] compares them with a model.

use minfs_proto::limits::MAX_NAMES;
use minfs_proto::v1::Reason;

use super::soundness::decoded;
use super::*;
use crate::domain::access::rights::Access;
use crate::domain::command::{
    Credential, Handle, Limit, LockAction, MountOp, SessionGroup, Subject, UserChange, UserOp,
};
use crate::domain::formats::WITH_MOUNTS;
use crate::domain::history::inode_names::link_count;
use crate::domain::names::inodes::resolve;
use crate::domain::state::{HIDDEN, Lock, Right, SessionId, Special, Time};

mod bookings;
mod erasure;
mod format_15;
mod leases;
mod queues_and_owners;
mod random;
mod saves;
mod space;
mod undo;

/// A state of the newest format, and a clock.
struct Rig {
    storage: Storage,
    now: i64,
    /// The number of the last request. All sessions share this counter, because numbers only need to increase.
    number: u64,
    /// The caller who sends the requests.
    subject: Subject,
    _dir: tempfile::TempDir,
}

impl Rig {
    fn new() -> Rig {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig {
            storage: with_servers(dir.path()),
            now: 61_000,
            number: 0,
            subject: Subject::Anyone,
            _dir: dir,
        };
        rig.ok(UpkeepOp::RaiseFormat { format: WITH_MOUNTS });
        rig
    }

    fn apply(&mut self, op: impl Into<Op>) -> Applied {
        self.now += 1;
        let mut command = at(self.now, op.into());
        command.caller.subject = self.subject.clone();
        apply(&mut self.storage, &[command]).remove(0)
    }

    #[track_caller]
    fn ok(&mut self, op: impl Into<Op>) -> Outcome {
        self.apply(op).unwrap()
    }

    fn open_session(&mut self) -> SessionId {
        match self.ok(mount(MountOp::OpenSession)) {
            Outcome::Created { inode } => SessionId(inode.0),
            other => panic!("{other:?}"),
        }
    }

    fn request(&self, session: SessionId, number: u64, ops: &[Op]) -> Op {
        let ops: Vec<_> = ops.iter().flat_map(Op::client_ops).cloned().collect();
        let times = vec![Time { ms: self.now, ns: 7 }; ops.len()];
        Op::Session(SessionGroup {
            sent_ms: 0,
            returned: Default::default(),
            expected: Default::default(),
            session,
            number,
            ops,
            times,
        })
    }

    /// One change in a session.
    fn step(&mut self, session: SessionId, op: Op) -> Applied {
        self.number += 1;
        match self.apply(self.request(session, self.number, &[op]))? {
            Outcome::Group(mut answers) => answers.remove(0),
            other => panic!("{other:?}"),
        }
    }

    fn handle(&self, raw: &str) -> Handle {
        let target = target(raw);
        let inode = find(&self.storage, raw).unwrap().inode;
        Handle { target, inode }
    }

    /// The entry of a handle, and its link count.
    fn follow(&self, handle: &Handle) -> Result<(Entry, u64), Reason> {
        let read = |view: &StateView<'_>| {
            let access = Access::of(view, &self.subject, self.now)?.unwrap();
            let found = resolve(view, access.to(Right::Read), handle, Stamp::PRESENT)?;
            let links = link_count(view, handle.inode)?.map_or(1, |(links, _)| links);
            Ok(found.map(|found| (found.entry, links)))
        };
        self.storage.read(read).map_err(reason_of)
    }

    /// Ends these sessions, and all forwards that are not pinned.
    fn tidy(&mut self, ended: &[SessionId]) {
        let ended = ended.to_vec();
        let through = Stamp::PRESENT;
        let tidy = UpkeepOp::TidySessions { ended, through };
        while matches!(self.ok(tidy.clone()), Outcome::Reclaimed { more: true, .. }) {}
    }

    fn expire_all(&mut self) {
        while matches!(
            self.ok(reclaim(1000, Stamp::PRESENT)),
            Outcome::Reclaimed { more: true, .. }
        ) {}
    }

    fn past_of(&self, name: &str) -> usize {
        let past = decoded(&dump(&self.storage)).past;
        let of_name = past.iter().filter(|((_, found), _)| found == name);
        of_name.map(|(_, versions)| versions.len()).sum()
    }
}

fn reason_of(refusal: crate::domain::command::Refusal) -> Reason {
    let code = match refusal.kind {
        RefusalKind::InvalidArgument => tonic::Code::InvalidArgument,
        RefusalKind::NotFound => tonic::Code::NotFound,
        RefusalKind::AlreadyExists => tonic::Code::AlreadyExists,
        RefusalKind::FailedPrecondition => tonic::Code::FailedPrecondition,
        RefusalKind::PermissionDenied => tonic::Code::PermissionDenied,
    };
    Reason::of(code, &refusal.message).unwrap()
}

#[track_caller]
fn refused(applied: Applied) -> Reason {
    reason_of(applied.unwrap_err())
}

fn mount(op: MountOp) -> Op {
    Op::Client(ClientOp::Mount(op))
}

fn hard_link(file: &Handle, to: &str) -> Op {
    let file = file.clone();
    let to = target(to);
    mount(MountOp::Link { file, to })
}

fn pin(file: &Handle) -> Op {
    mount(MountOp::Pin(file.clone()))
}

fn set_mode(file: &Handle, mode: u32) -> Op {
    mount(MountOp::SetInode {
        file: file.clone(),
        attributes: AttributeChange {
            mode: Some(mode),
            ..AttributeChange::default()
        },
        mtime: None,
        atime: None,
    })
}

fn lock_op(file: &Handle, lock: Lock, action: LockAction) -> Op {
    let file = file.clone();
    mount(MountOp::Lock { file, lock, action })
}

const EXCLUSIVE: Lock = Lock {
    owner: 1,
    is_flock: false,
    is_exclusive: true,
    start: 0,
    end: u64::MAX,
    pid: 9,
};

fn quota(raw: &str, bytes: u64) -> Op {
    set_quota(raw, Some(bytes), None)
}

fn user(name: &str, limits: Vec<Limit>) -> Subject {
    let user = name.to_owned();
    let key = None;
    Subject::User(Credential {
        user,
        key,
        limits,
        by_policy: Vec::new(),
    })
}

impl Rig {
    fn add_user(&mut self, name: &str, home: &str) {
        let uid = None;
        let groups = Vec::new();
        let path = path(home);
        let right = Right::Write;
        for change in [UserChange::Add { uid, groups }, UserChange::Grant { path, right }] {
            let user = name.to_owned();
            self.ok(UserOp { user, change });
        }
    }
}

#[test]
fn a_request_of_a_session_happens_once_and_never_after_a_later_one() {
    let mut rig = Rig::new();
    let session = rig.open_session();
    let request = rig.request(session, 1, &[touch("/a"), touch("/a")]);
    let first = rig.ok(request.clone());
    std::assert_matches!(&first, Outcome::Group(answers) if answers[0].is_ok() && answers[1].is_err());
    rig.ok(remove("/a", false));
    assert_eq!(rig.ok(request.clone()), first);
    assert_eq!(
        rig.ok(rig.request(session, 1, &[])),
        first,
        "a repeat without steps"
    );
    // The repeat without steps overtakes its request, which then does not happen.
    let nothing = Outcome::Group(Vec::new());
    assert_eq!(rig.ok(rig.request(session, 2, &[])), nothing);
    assert_eq!(rig.ok(rig.request(session, 2, &[touch("/a")])), nothing);
    assert_eq!(refused(rig.apply(request)), Reason::InvalidArgument);
    assert_eq!(paths(&rig.storage), [""; 0]);
}

#[test]
fn an_ended_session_changes_nothing_and_its_locks_do_not_count() {
    let endings: [fn(&mut Rig, SessionId); 3] = [
        |rig, session| drop(rig.step(session, mount(MountOp::CloseSession)).unwrap()),
        |rig, session| rig.tidy(&[session]),
        |rig, _| drop(rig.ok(UpkeepOp::BeginEpoch { skip: 100 })),
    ];
    for end in endings {
        let mut rig = Rig::new();
        rig.ok(touch("/a"));
        let old = rig.open_session();
        let take = lock_op(&rig.handle("/a"), EXCLUSIVE, LockAction::Take);
        assert_eq!(rig.step(old, take.clone()), Ok(Outcome::Changed));
        end(&mut rig, old);
        assert_eq!(refused(rig.step(old, touch("/b"))), Reason::SessionEnded);
        let new = rig.open_session();
        assert_eq!(rig.step(new, take), Ok(Outcome::Changed));
        rig.tidy(&[old, new]);
        assert_eq!(dump(&rig.storage)["mounts"], []);
    }
}

#[test]
fn a_session_and_an_inode_open_nothing_to_another_user() {
    let mut rig = Rig::new();
    for name in ["anna", "bert"] {
        rig.ok(mkdir(&format!("/{name}")));
        rig.add_user(name, &format!("/{name}"));
    }
    rig.subject = user("anna", vec![]);
    let of_anna = rig.open_session();
    let files = ["/anna/moved", "/anna/deleted"].map(|raw| {
        rig.ok(put(raw, b"secret", &[1]));
        rig.handle(raw)
    });
    rig.ok(rename("/anna/moved", "/anna/here", Replace::No));
    rig.ok(remove("/anna/deleted", false));
    assert!(files.iter().all(|file| rig.follow(file).is_ok()));

    rig.subject = user("anna", vec![Limit::ReadOnly]);
    assert_eq!(
        refused(rig.step(of_anna, mount(MountOp::CloseSession))),
        Reason::SessionEnded
    );
    let reader = rig.open_session();
    let take = lock_op(&files[0], EXCLUSIVE, LockAction::Take);
    assert_eq!(refused(rig.step(reader, take)), Reason::PermissionDenied);

    rig.subject = user("bert", vec![]);
    assert_eq!(refused(rig.step(of_anna, touch("/bert/a"))), Reason::SessionEnded);
    let of_bert = rig.open_session();
    for Handle { inode, .. } in files {
        for target in [target("/bert/guess"), below(HIDDEN.0, &format!("/{inode}"))] {
            let guess = Handle { target, inode };
            assert!(rig.follow(&guess).is_err());
            for op in [pin(&guess), set_mode(&guess, 0), hard_link(&guess, "/bert/mine")] {
                assert!(rig.step(of_bert, op).is_err());
            }
        }
    }
}

#[test]
fn a_deleted_file_lives_while_it_is_pinned_and_counts_for_its_quota() {
    let mut rig = Rig::new();
    let session = rig.open_session();
    for op in [
        mkdir("/q"),
        quota("/q", 10),
        mkdir("/q/d"),
        put("/q/d/a", b"12345678", &[1]),
    ] {
        rig.ok(op);
    }
    let file = rig.handle("/q/d/a");
    rig.step(session, pin(&file)).unwrap();
    rig.ok(remove("/q/d/a", false));
    rig.ok(remove("/q/d", false));
    rig.tidy(&[]);
    rig.expire_all();
    let (entry, links) = rig.follow(&file).unwrap();
    assert_eq!((entry.size, links, garbage(&rig.storage).len()), (8, 0, 0));
    assert_eq!(
        refused(rig.apply(put("/q/b", b"123", &[1]))),
        Reason::QuotaExceeded
    );
    assert_eq!(
        refused(rig.step(session, hard_link(&file, "/b"))),
        Reason::NotFound
    );

    rig.step(session, mount(MountOp::Unpin(file.inode))).unwrap();
    rig.ok(put("/q/b", b"123", &[1]));
    rig.tidy(&[]);
    assert_eq!(rig.follow(&file), Err(Reason::StaleHandle));
    assert_eq!(garbage(&rig.storage).len(), 1);
}

#[test]
fn a_file_that_is_deleted_forever_is_not_kept_for_those_who_have_it_open() {
    for is_deleted_first in [false, true] {
        let mut rig = Rig::new();
        let session = rig.open_session();
        rig.ok(put("/a", b"secret", &[1]));
        let file = rig.handle("/a");
        rig.step(session, pin(&file)).unwrap();
        if is_deleted_first {
            rig.ok(remove("/a", false));
        }
        let target = target("/a");
        let recursive = false;
        rig.ok(ClientOp::DeleteForever { target, recursive });
        assert_eq!(rig.follow(&file), Err(Reason::StaleHandle));
        assert_eq!(dump(&rig.storage)["contents"], []);
    }
}

#[test]
fn a_name_below_a_deleted_directory_comes_back_as_it_was() {
    let mut rig = Rig::new();
    let session = rig.open_session();
    rig.ok(mkdir("/d"));
    rig.ok(put("/a", b"old", &[1]));
    let file = rig.handle("/a");
    rig.step(session, hard_link(&file, "/d/b")).unwrap();
    rig.ok(remove("/d", true));
    rig.ok(join("/a", &["/a", "/a"]));
    rig.ok(restore("/d", "/d"));
    let back = find(&rig.storage, "/d/b").unwrap();
    assert_eq!((back.size, back.inode == file.inode), (3, false));
    assert_eq!(
        rig.follow(&file).map(|(entry, links)| (entry.size, links)),
        Ok((6, 1))
    );
}

#[test]
fn links_have_limits() {
    let mut rig = Rig::new();
    let session = rig.open_session();
    rig.ok(mkdir("/d"));
    rig.ok(touch("/a"));
    let file = rig.handle("/a");
    assert_eq!(
        refused(rig.step(session, hard_link(&rig.handle("/d"), "/e"))),
        Reason::NotSupported
    );
    assert_eq!(
        refused(rig.step(session, hard_link(&file, "/d"))),
        Reason::AlreadyExists
    );
    for number in 1..MAX_NAMES {
        rig.step(session, hard_link(&file, &format!("/{number}")))
            .unwrap();
    }
    assert_eq!(
        refused(rig.step(session, hard_link(&file, "/more"))),
        Reason::TooManyNames
    );
    rig.step(session, set_mode(&file, 0o600)).unwrap();
    assert_eq!(find(&rig.storage, "/1000").unwrap().attributes.mode, 0o600);
}

#[test]
fn only_a_file_that_its_creator_deletes_at_once_leaves_no_past() {
    let mut rig = Rig::new();
    let session = rig.open_session();
    let other = rig.open_session();
    for (name, wait_ms, deleter, past) in [("a", 0, session, 0), ("b", 5000, session, 1), ("c", 0, other, 1)]
    {
        let raw = format!("/{name}");
        rig.step(session, touch(&raw)).unwrap();
        rig.step(session, set_mode(&rig.handle(&raw), 0o600)).unwrap();
        rig.now += wait_ms;
        rig.step(deleter, remove(&raw, false)).unwrap();
        assert_eq!(rig.past_of(name), past, "{name}");
    }
    rig.step(session, touch("/d")).unwrap();
    rig.ok(snapshot_of("s", Stamp::PRESENT));
    rig.step(session, remove("/d", false)).unwrap();
    assert_eq!(rig.past_of("d"), 1, "a snapshot has it");
}

#[test]
fn times_come_from_the_step_and_a_rewrite_keeps_them_with_the_inode() {
    let mut rig = Rig::new();
    let session = rig.open_session();
    let time = Time { ms: rig.now, ns: 7 };
    rig.step(
        session,
        create_at(target("/fifo"), NewKind::Special(Special::Fifo)),
    )
    .unwrap();
    let fifo = find(&rig.storage, "/fifo").unwrap();
    assert_eq!(
        (fifo.mtime(), fifo.ctime(), fifo.attributes.atime),
        (time, time, Some(time))
    );
    let root = rig.storage.reader().read(|view| view.directory(InodeId::ROOT));
    assert_eq!(root.unwrap().unwrap().mtime(), time);
    rig.ok(put("/fifo", b"12", &[1]));
    assert_eq!(find(&rig.storage, "/fifo").unwrap().attributes.special, None);

    rig.ok(join("/uneven", &["/fifo", "/fifo"]));
    let file = rig.handle("/uneven");
    rig.step(session, hard_link(&file, "/other")).unwrap();
    let old = find(&rig.storage, "/uneven").unwrap();
    rig.ok(rewrite(&old, put("/uneven", b"1212", &[1])));
    let new = find(&rig.storage, "/uneven").unwrap();
    assert!(old.needs_rewrite() && !new.needs_rewrite());
    assert_eq!(
        (new.inode, new.mtime(), new.ctime()),
        (old.inode, old.mtime(), old.ctime())
    );
    assert_eq!(find(&rig.storage, "/other").unwrap().pieces(), new.pieces());
}

/// Each operation of this file once. Nodes of different releases must get the same bytes from them.
#[test]
fn the_commands_and_records_of_mounts_do_not_change() {
    let mut rig = Rig::new();
    // The digests below are those of a file without a checksum.
    let mut small = put("/q/a", b"123", &[1]);
    if let Op::Client(ClientOp::Put { checksums, .. }) = &mut small {
        *checksums = Checksums::default();
    }
    for op in [mkdir("/q"), quota("/q", 10), small, touch("/b")] {
        rig.ok(op);
    }
    let session = rig.open_session();
    let a = rig.handle("/q/a");
    let b = rig.handle("/b");
    let times = |file: Handle| {
        mount(MountOp::SetInode {
            file,
            attributes: AttributeChange::default(),
            mtime: Some(Time { ms: -5, ns: 999_999 }),
            atime: Some(Time { ms: 1 << 40, ns: 1 }),
        })
    };
    let steps = [
        create_at(target("/device"), NewKind::Special(Special::BlockDevice(300))),
        hard_link(&b, "/c"),
        times(b.clone()),
        times(rig.handle("/q")),
        pin(&b),
        mount(MountOp::Unpin(b.inode)),
        lock_op(&a, EXCLUSIVE, LockAction::Take),
        lock_op(&a, Lock { end: 4, ..EXCLUSIVE }, LockAction::Release),
        lock_op(
            &a,
            Lock {
                owner: 2,
                ..EXCLUSIVE
            },
            LockAction::Test,
        ),
        remove("/q/a", false),
        mount(MountOp::CloseSession),
    ];
    let ended = vec![SessionId(300)];
    let through = Stamp(9);
    let ops = [
        rig.request(session, 300, &steps),
        UpkeepOp::TidySessions { ended, through }.into(),
    ];
    let bytes = batch_of_format(13, &ops.clone().map(|op| at(150, op)));
    for op in ops {
        rig.ok(op);
    }
    let records = format!(
        "{:?}",
        ["entries", "directories", "mounts"].map(|table| dump(&rig.storage).remove(table))
    );
    let digests = [&bytes[..], records.as_bytes()].map(xxhash_rust::xxh3::xxh3_64);
    assert_eq!(
        digests,
        [2_281_044_466_470_893_434, 13_461_159_879_793_314_129],
        "this needs a new format"
    );
}
