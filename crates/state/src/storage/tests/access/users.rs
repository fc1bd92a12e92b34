//! The rules of users and their rights by example: who may change whom, and tricks with paths.

use minfs_proto::objects::object_keys::{LIFECYCLE, VERSION_MOMENTS, VERSIONING};

use crate::domain::access::rights::{ADMIN, Access};
use crate::domain::command::{Caller, Credential, Subject, UserChange, UserOp};
use crate::domain::objects::listing::{Question, list};
use crate::domain::state::{Entry, Right};
use crate::encoding::FORMAT;
use crate::storage::tests::*;

fn user(user: &str, change: UserChange) -> Op {
    let user = user.to_owned();
    Op::User(UserOp { user, change })
}

fn add(name: &str) -> Op {
    let uid = None;
    let groups = vec![7];
    user(name, UserChange::Add { uid, groups })
}

fn grant(name: &str, raw: &str, right: Right) -> Op {
    let path = path(raw);
    user(name, UserChange::Grant { path, right })
}

fn revoke(name: &str, raw: &str) -> Op {
    user(name, UserChange::Revoke { path: path(raw) })
}

fn add_key(name: &str, id: &str) -> Op {
    let id = id.to_owned();
    let sealed = b"sealed".to_vec();
    user(name, UserChange::AddKey { id, sealed })
}

pub fn subject(name: &str) -> Subject {
    Subject::User(Credential {
        user: name.to_owned(),
        ..Credential::default()
    })
}

/// What a command gives when this subject asks for it.
pub fn by(storage: &mut Storage, subject: Subject, op: Op) -> Applied {
    let last = storage.progress().unwrap().applied.map_or(0, |last| last.index);
    let mut command = at(1_000 + last as i64, op);
    command.caller = Caller {
        name: "x".to_owned(),
        subject,
    };
    apply(storage, &[command]).remove(0)
}

#[track_caller]
pub fn assert_denied(storage: &mut Storage, name: &str, ops: Vec<Op>) {
    for op in ops {
        let before = dump(storage);
        let refused = by(storage, subject(name), op.clone()).unwrap_err();
        assert_eq!(refused.kind, RefusalKind::PermissionDenied, "{op:?}: {refused}");
        assert_eq!(differences(&before, &dump(storage)), [("meta", 1)].into());
    }
}

/// A state with the users `anna`, who writes `/a`, and `bert`, who administers `/b`.
pub fn with_users(dir: &Path) -> Storage {
    let mut storage = with_servers(dir);
    let begin = Op::Upkeep(UpkeepOp::RaiseFormat { format: FORMAT });
    let users = [begin, add("anna"), add("bert"), grant("anna", "/a", Right::Write)];
    let tree = [
        mkdir("/a"),
        mkdir("/a/d"),
        touch("/a/f"),
        mkdir("/b"),
        touch("/b/f"),
        mkdir("/b/d"),
    ];
    for op in users
        .into_iter()
        .chain([grant("bert", "/b", Right::Administer)])
        .chain(tree)
    {
        apply_op(&mut storage, op).unwrap();
    }
    storage
}

#[test]
fn somebody_can_always_administer_the_root() {
    let (_dir, mut storage) = temporary(open);
    by(
        &mut storage,
        subject(ADMIN),
        mkdir("/before-all-members-know-users"),
    )
    .unwrap();
    apply_op(&mut storage, Op::Upkeep(UpkeepOp::RaiseFormat { format: FORMAT })).unwrap();
    let last = "admin is the last user who may administer /: give this right to another one first";
    let kind = RefusalKind::FailedPrecondition;
    let delete = || user(ADMIN, UserChange::Delete);
    let losses = vec![
        (delete(), kind, last),
        (revoke(ADMIN, "/"), kind, last),
        (grant(ADMIN, "/", Right::Write), kind, last),
    ];
    assert_refused(&mut storage, losses);
    for op in [add("anna"), grant("anna", "/", Right::Administer), delete()] {
        by(&mut storage, subject(ADMIN), op).unwrap();
    }
    assert_denied(&mut storage, ADMIN, vec![mkdir("/x")]);
    by(&mut storage, subject("anna"), mkdir("/x")).unwrap();
}

#[test]
fn only_who_administers_a_place_decides_about_it() {
    let (_dir, mut storage) = temporary(with_users);
    let mine = vec![
        grant("anna", "/", Right::Read),
        grant("anna", "/a", Right::Administer),
        add("carl"),
    ];
    assert_denied(&mut storage, "anna", mine);
    by(&mut storage, subject("bert"), grant("anna", "/b/d", Right::Read)).unwrap();
    assert_denied(
        &mut storage,
        "bert",
        vec![grant("bert", "/a", Right::Read), revoke("anna", "/a")],
    );

    by(&mut storage, subject("anna"), add_key("anna", "K")).unwrap();
    assert_denied(
        &mut storage,
        "anna",
        vec![add_key("bert", "L"), add_key(ADMIN, "L")],
    );
    let with_key = Subject::User(Credential {
        key: Some("K".to_owned()),
        user: "anna".to_owned(),
        ..Credential::default()
    });
    by(&mut storage, with_key.clone(), mkdir("/a/k")).unwrap();
    by(&mut storage, with_key.clone(), add_key("anna", "L")).unwrap_err();
    let id = "K".to_owned();
    by(
        &mut storage,
        subject("anna"),
        user("anna", UserChange::DeleteKey { id }),
    )
    .unwrap();
    by(&mut storage, with_key, mkdir("/a/l")).unwrap_err();
}

/// Each operation is tried with the right that it needs, and with the one before.
#[test]
fn each_change_needs_the_documented_right() {
    let here = |right| [("/t", right)];
    let documented: Vec<(Op, Vec<(&str, Right)>)> = vec![
        (mkdir("/t/new"), here(Right::Write).into()),
        (chmod("/t/f", 0), here(Right::Write).into()),
        (remove("/t/f", false), here(Right::Write).into()),
        (allocate("/t/new", 8, 4, &[1, 2]), here(Right::Write).into()),
        (
            rename("/t/f", "/u/f", Replace::No),
            vec![("/t", Right::Write), ("/u", Right::Write)],
        ),
        (
            rename("/t/f", "/u/g", Replace::Exchange),
            vec![("/t", Right::Write), ("/u", Right::Write)],
        ),
        (
            copy("/t/f", Stamp::PRESENT, "/u/f"),
            vec![("/t", Right::Read), ("/u", Right::Write)],
        ),
        (
            join("/u/f", &["/t/f"]),
            vec![("/t", Right::Read), ("/u", Right::Write)],
        ),
        (
            restore("/t/lost", "/u/lost"),
            vec![("/t", Right::Administer), ("/u", Right::Administer)],
        ),
        (snapshot_of("s", Stamp::PRESENT), vec![("/", Right::Administer)]),
        (delete_snapshot("old"), vec![("/", Right::Administer)]),
        (keep_versions("/t", true), here(Right::Administer).into()),
        (
            Op::Client(ClientOp::SetReplicas {
                target: target("/t/f"),
                replicas: 2,
            }),
            here(Right::Administer).into(),
        ),
        (delete_forever("/t/f", false), here(Right::Administer).into()),
    ];
    for (op, rights) in documented {
        for missing in std::iter::once(None).chain((0..rights.len()).map(Some)) {
            let (_dir, mut storage) = temporary(with_users);
            let tree = [
                mkdir("/t"),
                touch("/t/f"),
                touch("/t/lost"),
                remove("/t/lost", false),
                mkdir("/u"),
            ];
            for op in tree
                .into_iter()
                .chain([touch("/u/g"), snapshot_of("old", Stamp::PRESENT)])
            {
                apply_op(&mut storage, op).unwrap();
            }
            apply_op(&mut storage, revoke("anna", "/a")).unwrap();
            for (n, (at, right)) in rights.iter().enumerate() {
                let less = match right {
                    _ if missing != Some(n) => Some(*right),
                    Right::Read => None,
                    Right::Write => Some(Right::Read),
                    Right::Administer => Some(Right::Write),
                };
                if let Some(right) = less {
                    apply_op(&mut storage, grant("anna", at, right)).unwrap();
                }
            }
            match missing {
                None => drop(by(&mut storage, subject("anna"), op.clone()).unwrap()),
                Some(_) => assert_denied(&mut storage, "anna", vec![op.clone()]),
            }
        }
    }
}

#[test]
fn no_path_leads_around_a_right() {
    let (_dir, mut storage) = temporary(with_users);
    let keep = keep_versions("/", true);
    apply_op(&mut storage, keep).unwrap();
    let b = find(&storage, "/b/d").unwrap().inode.0;
    let here = find(&storage, "/a").unwrap().inode.0;
    for op in [
        link("/a/away", "/b"),
        link("/a/up", "../b/f"),
        link("/b/back", "/a/f"),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    let create = |target| create_at(target, NewKind::File);
    let tricks = vec![
        touch("/a/../b/x"),
        touch("/a/away/x"),
        chmod("/a/up", 0),
        chmod("/b/back", 0),
        create(below(b, "/x")),
        join("/a/copy", &["/a/away/f"]),
        copy("/a/away/f", Stamp::PRESENT, "/a/copy"),
        rename("/a/away/f", "/a/mine", Replace::No),
        rename("/a/f", "/a/away/mine", Replace::No),
        remove("/", true),
        // Nobody learns what is there.
        touch("/b/f"),
        touch("/b/missing/x"),
        remove("/b/missing", false),
    ];
    assert_denied(&mut storage, "anna", tricks);
    by(&mut storage, subject("anna"), create(below(here, "/d/x"))).unwrap();

    // A directory that is moved away takes its rights with it, also for those who hold it open, and for its past.
    let d = find(&storage, "/a/d").unwrap().inode.0;
    let then = counters(&storage).last_stamp;
    apply_op(&mut storage, rename("/a/d", "/b/moved", Replace::No)).unwrap();
    let later = vec![
        create(below(d, "/y")),
        copy("/a/d/x", then, "/a/x"),
        restore("/a/d/x", "/a/x"),
    ];
    assert_denied(&mut storage, "anna", later);
}

#[test]
fn files_belong_to_who_creates_them() {
    let (_dir, mut storage) = temporary(with_users);
    by(&mut storage, subject("anna"), touch("/a/mine")).unwrap();
    let owner = |entry: Entry| (entry.attributes.uid, entry.attributes.gid);
    assert_eq!(find(&storage, "/a/mine").map(owner), Some((1000, 7)));
    assert_eq!(find(&storage, "/a/f").map(owner), Some((0, 0)));
}

/// A DataServer's rights are narrow, because its certificate may be stolen.
#[test]
fn a_data_server_only_writes_files_anew_that_need_it() {
    let (_dir, mut storage) = temporary(with_users);
    for raw in ["/a/one", "/a/two"] {
        let (inode, _) = allocated(apply_op(&mut storage, allocate(raw, 3, 4, &[1, 2])));
        apply_op(&mut storage, finalize(raw, inode, 3)).unwrap();
    }
    apply_op(&mut storage, join("/a/joined", &["/a/one", "/a/two"])).unwrap();
    let version = find(&storage, "/a/joined").unwrap().since;
    let refused = [
        stage("/a/one", 6, 4, &[1, 2]),
        allocate("/a/joined", 5, 4, &[1, 2]),
        remove("/a/joined", false),
        rename("/a/joined", "/a/x", Replace::No),
        chmod("/a/joined", 0),
        add("carl"),
    ];
    for op in refused {
        let refusal = by(&mut storage, Subject::DataServer, op.clone()).unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::PermissionDenied, "{op:?}");
    }
    let (inode, first) = allocated(by(
        &mut storage,
        Subject::DataServer,
        stage("/a/joined", 6, 4, &[1, 2]),
    ));
    let mut end = finalize_staged("/a/joined", inode, 6, first);
    by(&mut storage, Subject::DataServer, end.clone()).unwrap_err();
    if let Op::Client(ClientOp::Finalize { condition, .. }) = &mut end {
        *condition = Condition::Version(version);
    }
    by(&mut storage, Subject::DataServer, end).unwrap();
    by(
        &mut storage,
        Subject::DataServer,
        stage("/a/joined", 6, 4, &[1, 2]),
    )
    .unwrap_err();
}

#[test]
fn lists_of_objects_hide_the_past_of_a_directory_that_was_moved_away() {
    let (_dir, mut storage) = temporary(with_users);
    apply_op(&mut storage, touch("/a/d/secret")).unwrap();
    apply_op(&mut storage, snapshot_of("before", Stamp::PRESENT)).unwrap();
    let before = counters(&storage).last_stamp;
    let bucket = find(&storage, "/a").unwrap().inode;
    for (from, to, is_seen) in [("/a/d", "/a/e", true), ("/a/e", "/b/e", false)] {
        apply_op(&mut storage, rename(from, to, Replace::No)).unwrap();
        for (at, prefix) in [(None, ""), (None, "d/"), (Some(before), ""), (Some(before), "d/")] {
            let page = storage.reader().read(|view| {
                let question = Question {
                    access: Access::of(view, &subject("anna"), 0)?.unwrap(),
                    at,
                    ..objects::question(prefix, "", 100)
                };
                list(view, bucket, &question)
            });
            let found = page.unwrap().found;
            assert_eq!(
                found.iter().any(|found| found.key == "d/secret"),
                is_seen,
                "{to}, {at:?}, {prefix}"
            );
        }
    }
}

#[test]
fn the_id_of_a_key_belongs_to_one_user() {
    let (_dir, mut storage) = temporary(with_users);
    by(&mut storage, subject("bert"), add_key("bert", "K")).unwrap();
    let refusal = by(&mut storage, subject("anna"), add_key("anna", "K")).unwrap_err();
    assert_eq!(refusal.message, "key already exists: K");
    by(&mut storage, subject("anna"), add_key("anna", "L")).unwrap();
}

#[test]
fn links_and_writes_do_not_tell_whether_a_hidden_name_exists() {
    let (_dir, mut storage) = temporary(with_users);
    apply_op(&mut storage, link("/b/to-a", "/a")).unwrap();
    let stored = find(&storage, "/a/f").unwrap().stored();
    let mut of_version = join("/a/new", &["/a/link/f"]);
    if let Op::Client(ClientOp::Compose { parts, .. }) = &mut of_version
        && let Part::File { at, .. } = &mut parts[0]
    {
        *at = Stamp(VERSION_MOMENTS.start + stored.0);
    }
    for probe in [
        chmod("/a/link/f", 0),
        copy("/a/link/f", Stamp::PRESENT, "/a/new"),
        of_version,
    ] {
        let hidden = [
            "/b/nothing/../../a",
            "/b/d/../../a",
            "/b/f/../../a",
            "../b/d/../../a",
            "/b/to-a",
        ];
        let answers = hidden.map(|to| {
            apply_op(&mut storage, link("/a/link", to)).unwrap();
            let answer = by(&mut storage, subject("anna"), probe.clone());
            apply_op(&mut storage, remove("/a/link", false)).unwrap();
            answer.unwrap_err()
        });
        assert!(answers.iter().all(|answer| *answer == answers[0]), "{answers:?}");
    }
    apply_op(&mut storage, link("/a/link", "d/../../a")).unwrap();
    by(&mut storage, subject("anna"), chmod("/a/link/f", 0)).unwrap();

    let (inode, first) = allocated(apply_op(&mut storage, stage("/b/secret", 1, 1, &[1, 2])));
    let finalize = finalize_staged("/a/x", inode, 1, first);
    let while_open = by(&mut storage, subject("anna"), finalize.clone());
    apply_op(&mut storage, abandon(&[first])).unwrap();
    assert_eq!(while_open, by(&mut storage, subject("anna"), finalize));
}

#[test]
fn settings_about_versions_need_the_right_to_administer() {
    let (_dir, mut storage) = temporary(with_users);
    let change = |name: &str, value: Option<&str>| AttributeChange {
        extended: [(name.to_owned(), value.map(|value| value.as_bytes().to_vec()))].into(),
        ..AttributeChange::default()
    };
    let set = |raw, name, value| {
        let target = target(raw);
        let attributes = change(name, value);
        Op::Client(ClientOp::SetAttributes { target, attributes })
    };
    let of_objects = Some(r#"[{"days":1}]"#);
    let of_versions = Some(r#"[{"noncurrent_days":1}]"#);
    by(&mut storage, subject("anna"), set("/a/d", LIFECYCLE, of_objects)).unwrap();
    by(
        &mut storage,
        subject("bert"),
        set("/b/d", VERSIONING, Some("Enabled")),
    )
    .unwrap();
    apply_op(&mut storage, set("/a/d", VERSIONING, Some("Enabled"))).unwrap();
    apply_op(&mut storage, set("/a", LIFECYCLE, of_versions)).unwrap();
    let create = create_with(
        "/a/d/inner",
        NewKind::Directory,
        change(VERSIONING, Some("Suspended")),
    );
    let changes = vec![
        set("/a/d", VERSIONING, Some("Suspended")),
        set("/a/d", VERSIONING, None),
        set("/a/d", LIFECYCLE, of_versions),
        set("/a", LIFECYCLE, of_objects),
        set("/a", LIFECYCLE, None),
        create,
    ];
    assert_denied(&mut storage, "anna", changes);
    by(
        &mut storage,
        subject("anna"),
        set("/a/d", VERSIONING, Some("Enabled")),
    )
    .unwrap();
    by(
        &mut storage,
        subject("anna"),
        copy("/a/d", Stamp::PRESENT, "/a/copy"),
    )
    .unwrap();
    let copied = find(&storage, "/a/copy").unwrap().attributes.extended;
    assert_eq!(copied, Default::default());
}
