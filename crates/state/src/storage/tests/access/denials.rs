//! A `Deny` in a bucket policy binds the requests that no S3 gateway has judged.

use minfs_proto::objects::object_keys::{LIFECYCLE, VERSION_MOMENTS};
use serde_json::json;

use super::users::{assert_denied, by, subject, with_users};
use crate::domain::access::bucket_index::{unsearched, with_settings};
use crate::domain::access::rights::Access;
use crate::domain::command::{Credential, Limit, Subject, UserChange, UserOp};
use crate::domain::formats::WITH_DENIALS;
use crate::domain::history::resolve::place_at;
use crate::domain::state::Right;
use crate::storage::tests::*;

/// Sets a policy on the directory `bucket` that denies `action` on `keys` to everybody.
fn deny(bucket: &str, action: &str, keys: &str) -> Op {
    let resource = format!("arn:aws:s3:::{}{keys}", bucket.rsplit('/').next().unwrap());
    let statement = json!({"Effect": "Deny", "Principal": "*", "Action": action, "Resource": resource});
    let policy = json!({"Statement": statement}).to_string();
    Op::Client(ClientOp::ConfigureBucket {
        bucket: target(bucket),
        access: Some(json!({"policy": policy}).to_string().into()),
        object_lock: None,
    })
}

fn grant(name: &str, raw: &str, right: Right) -> Op {
    Op::User(UserOp {
        user: name.to_owned(),
        change: UserChange::Grant {
            path: path(raw),
            right,
        },
    })
}

/// A state in which anna writes everywhere, and bert administers the bucket `/b`.
fn with_policy(dir: &Path, action: &str, keys: &str) -> Storage {
    let mut storage = with_users(dir);
    for op in [
        grant("anna", "/", Right::Write),
        touch("/b/d/f"),
        deny("/b", action, keys),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    storage
}

/// Returns the refusal that `subject` gets for a read.
fn refusal(storage: &Storage, subject: &Subject, raw: &str, at: Stamp) -> Option<String> {
    let read = |view: &StateView<'_>| {
        let access = Access::of(view, subject, 0)?.unwrap();
        place_at(view, access.to(Right::Read), &target(raw), at, LastLink::Follow)
    };
    let place = storage.reader().read(read).unwrap();
    place.err().map(|refusal| refusal.message)
}

fn may_read(storage: &Storage, subject: &Subject, raw: &str) -> bool {
    refusal(storage, subject, raw, Stamp::PRESENT).is_none()
}

#[test]
fn no_path_and_no_moment_leads_to_a_denied_object() {
    let (_dir, mut storage) = temporary(|dir| with_policy(dir, "s3:GetObject", "/d/*"));
    let anna = subject("anna");
    let then = counters(&storage).last_stamp;
    let version = Stamp(VERSION_MOMENTS.start + find(&storage, "/b/d/f").unwrap().since.0);
    by(&mut storage, anna.clone(), link("/a/link", "/b/d/f")).unwrap();
    assert!(!may_read(&storage, &anna, "/a/link"));
    assert!(may_read(&storage, &anna, "/b/f") && may_read(&storage, &subject("bert"), "/b/d/f"));
    let tricks = vec![
        copy("/b/d/f", Stamp::PRESENT, "/a/x"),
        join("/a/x", &["/b/d/f"]),
        rename("/b/d/f", "/b/x", Replace::No),
        rename("/b/d", "/b/x", Replace::No),
        rename("/b/f", "/b/d/f", Replace::Exchange),
    ];
    assert_denied(&mut storage, "anna", tricks);
    let why = refusal(&storage, &anna, "/b/d/f", Stamp::PRESENT).unwrap();
    assert!(
        why.ends_with("the policy of the bucket /b denies s3:GetObject"),
        "{why}"
    );

    apply_op(&mut storage, remove("/b", true)).unwrap();
    for at in [then, version] {
        assert_eq!(refusal(&storage, &anna, "/b/d/f", at).as_ref(), Some(&why));
    }
}

#[test]
fn s3_actions_bind_the_other_doors_in_their_bucket() {
    let (_dir, mut storage) = temporary(with_users);
    let limits = [("b", "GetObject ListBucket PutObject"), ("drop", "PutObject")];
    let limit = Op::User(UserOp {
        user: "anna".to_owned(),
        change: UserChange::LimitS3(
            limits
                .map(|(name, list)| (name.to_owned(), list.to_owned()))
                .into(),
        ),
    });
    let folders = ["/a/b", "/a/s3", "/a/s3/drop"].map(mkdir);
    let files = ["/b/d/f", "/a/b/f", "/a/s3/drop/f"].map(touch);
    let grants = ["/", "/a/s3/drop"].map(|path| grant("anna", path, Right::Write));
    for op in folders.into_iter().chain(files).chain(grants).chain([limit]) {
        apply_op(&mut storage, op).unwrap();
    }
    let anna = subject("anna");
    let deletions = vec![
        remove("/b/d/f", false),
        remove("/b", true),
        rename("/b/d/f", "/a/x", Replace::No),
        rename("/a/s3", "/a/x", Replace::No),
    ];
    assert_denied(&mut storage, "anna", deletions);
    assert!(may_read(&storage, &anna, "/b/d/f"));
    by(&mut storage, anna.clone(), touch("/b/new")).unwrap();
    by(&mut storage, anna.clone(), remove("/a/b/f", false)).unwrap();
    let why = refusal(&storage, &anna, "/a/s3/drop/f", Stamp::PRESENT).unwrap();
    assert!(
        why.ends_with("in the bucket /a/s3/drop do not include GetObject"),
        "{why}"
    );
}

#[test]
fn only_the_gateway_of_the_bucket_is_trusted() {
    let (_dir, storage) = temporary(|dir| with_policy(dir, "s3:GetObject", "/d/*"));
    for (limits, expected) in [
        (vec![Limit::ByKey(path("/"))], true),
        (vec![Limit::ByKey(path("/a"))], false),
        (vec![Limit::Untrusted, Limit::ByKey(path("/"))], false),
    ] {
        let anna = Subject::User(Credential {
            user: "anna".to_owned(),
            limits,
            ..Credential::default()
        });
        assert_eq!(may_read(&storage, &anna, "/b/d/f"), expected, "{anna:?}");
    }
}

#[test]
fn a_denied_delete_leaves_the_other_writes() {
    let (_dir, mut storage) = temporary(|dir| with_policy(dir, "s3:DeleteObject", "/d/*"));
    for op in [
        mkdir("/a/d/nested"),
        touch("/a/d/nested/f"),
        deny("/a/d/nested", "s3:DeleteObject", "/*"),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    let by_key = Op::Client(ClientOp::DeleteObject {
        bucket: target("/"),
        key: "b/d/f".to_owned(),
        condition: Condition::default(),
        imported: Vec::new(),
    });
    let deletes = vec![
        remove("/b/d/f", false),
        remove("/b/d", true),
        remove("/a/d", true),
        rename("/b/d/f", "/b/x", Replace::No),
        by_key,
    ];
    assert_denied(&mut storage, "anna", deletes);
    for op in [
        touch("/b/d/new"),
        put("/b/d/f", b"new", &[1, 2]),
        remove("/b/f", false),
    ] {
        by(&mut storage, subject("anna"), op).unwrap();
    }
}

#[test]
fn nothing_enters_a_folder_in_which_puts_are_denied() {
    let (_dir, mut storage) = temporary(|dir| with_policy(dir, "s3:PutObject", "/new/*"));
    assert_denied(&mut storage, "anna", vec![rename("/b/d", "/b/new", Replace::No)]);
    apply_op(&mut storage, mkdir("/b/new")).unwrap();
    assert_denied(
        &mut storage,
        "anna",
        vec![touch("/b/new/f"), copy("/b/f", Stamp::PRESENT, "/b/new/f")],
    );
}

#[test]
fn a_writer_does_not_delete_by_a_lifecycle_rule_that_is_denied() {
    let (_dir, mut storage) = temporary(|dir| with_policy(dir, "s3:PutLifecycleConfiguration", ""));
    let attributes = AttributeChange {
        extended: [(LIFECYCLE.to_owned(), Some(b"[]".to_vec()))].into(),
        ..AttributeChange::default()
    };
    let target = target("/b");
    assert_denied(
        &mut storage,
        "anna",
        vec![Op::Client(ClientOp::SetAttributes { target, attributes })],
    );
    by(&mut storage, subject("anna"), chmod("/b", 0o750)).unwrap();
}

#[test]
fn the_policies_of_an_older_format_bind_from_the_raise_on() {
    let raise = |format| Op::Upkeep(UpkeepOp::RaiseFormat { format });
    let add = Op::User(UserOp {
        user: "anna".to_owned(),
        change: UserChange::Add {
            uid: None,
            groups: Vec::new(),
        },
    });
    let (_dir, mut storage) = state_after([raise(WITH_DENIALS - 1), add, grant("anna", "/", Right::Read)]);
    let directories = Vec::from_iter((0..1100).map(|n| at(1, mkdir(&format!("/{n}")))));
    apply(&mut storage, &directories);
    for bucket in ["/0", "/1099"] {
        apply_op(&mut storage, touch(&format!("{bucket}/f"))).unwrap();
        apply_op(&mut storage, deny(bucket, "s3:*", "/*")).unwrap();
    }
    let readable =
        |storage: &Storage| ["/0/f", "/1099/f"].map(|raw| may_read(storage, &subject("anna"), raw));
    assert_eq!(readable(&storage), [true; 2]);

    apply_op(&mut storage, raise(WITH_DENIALS)).unwrap();
    assert!(storage.reader().read(|view| unsearched(view)).unwrap().is_some());
    assert_eq!(readable(&storage), [false; 2]);
    apply_op(&mut storage, reclaim(10, Stamp::default())).unwrap();
    assert!(storage.reader().read(|view| unsearched(view)).unwrap().is_none());
    assert_eq!(
        storage.reader().read(|view| with_settings(view)).unwrap().len(),
        2
    );
    assert_eq!(readable(&storage), [false; 2]);
}

#[test]
fn a_deny_that_concerns_only_s3_costs_other_requests_nothing() {
    let (_dir, storage) = temporary(|dir| with_policy(dir, "s3:PutObjectAcl", "/*"));
    let access = storage
        .reader()
        .read(|view| Access::of(view, &subject("anna"), 0));
    assert!(!access.unwrap().unwrap().may_be_denied());
}
