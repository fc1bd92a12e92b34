//! Who can store the proof that a bucket's administrator has made an object public.

use minfs_proto::objects::object_keys::{APPROVED_ACL, acl_place};

use super::users::{by, subject, with_users};
use crate::domain::access::rights::ADMIN;
use crate::domain::command::Purpose;
use crate::domain::formats::WITH_APPROVED_ACLS;
use crate::storage::tests::*;

/// Returns the change that approves an ACL for `key` in the bucket with this name.
fn approval(storage: &Storage, bucket: &str, key: &str) -> AttributeChange {
    let inode = find(storage, &format!("/{bucket}")).unwrap().inode;
    let acl = format!(r#"{{"of":"{}"}}"#, acl_place(Some(inode.0), bucket, key));
    AttributeChange {
        extended: [(APPROVED_ACL.to_owned(), Some(acl.into()))].into(),
        ..AttributeChange::default()
    }
}

fn is_approved(storage: &Storage, raw: &str) -> bool {
    let entry = find(storage, raw).unwrap();
    entry.attributes.extended.contains_key(APPROVED_ACL)
}

#[test]
fn only_the_administrator_of_its_bucket_approves_an_acl() {
    let (_dir, mut storage) = temporary(with_users);
    for (user, raw, (bucket, key), expected) in [
        ("anna", "/a/new", ("a", "new"), false),
        ("bert", "/b/new", ("b", "new"), true),
        ("bert", "/b/prepared", ("a", "prepared"), false),
        ("bert", "/b/other", ("b", "new"), false),
    ] {
        let change = approval(&storage, bucket, key);
        let create = create_with(raw, NewKind::File, change.clone());
        by(&mut storage, subject(user), create).unwrap();
        assert_eq!(is_approved(&storage, raw), expected, "{raw}");

        let set = ClientOp::SetAttributes {
            target: target(raw),
            attributes: change,
        };
        by(&mut storage, subject(user), Op::Client(set)).unwrap();
        assert_eq!(is_approved(&storage, raw), expected, "{raw}");
    }
    apply_op(&mut storage, copy("/b/new", Stamp::PRESENT, "/b/copy")).unwrap();
    assert!(!is_approved(&storage, "/b/copy"));
}

#[test]
fn what_a_writer_stores_or_restores_at_a_public_key_is_private() {
    let (_dir, mut storage) = temporary(with_users);
    for user in [ADMIN, "anna"] {
        let name = format!("by-{user}");
        let raw = format!("/a/{name}");
        let create = create_with(&raw, NewKind::File, approval(&storage, "a", &name));
        apply_op(&mut storage, create.clone()).unwrap();
        let restore = Op::Client(ClientOp::Copy {
            from: target(&raw),
            at: counters(&storage).last_stamp,
            to: target(&raw),
            replace: false,
            purpose: Purpose::Restore,
        });
        apply_op(&mut storage, remove(&raw, false)).unwrap();
        by(&mut storage, subject(user), restore).unwrap();
        assert_eq!(is_approved(&storage, &raw), user == ADMIN);

        apply_op(&mut storage, remove(&raw, false)).unwrap();
        apply_op(&mut storage, create).unwrap();
        by(&mut storage, subject(user), put(&raw, b"other", &[1, 2])).unwrap();
        assert_eq!(is_approved(&storage, &raw), user == ADMIN);
    }
}

#[test]
fn only_directories_of_the_new_format_guard_their_acls() {
    let raise = |format| Op::Upkeep(UpkeepOp::RaiseFormat { format });
    let (_dir, storage) = state_after([
        raise(WITH_APPROVED_ACLS - 1),
        mkdir("/old"),
        raise(WITH_APPROVED_ACLS),
        mkdir("/new"),
        raise(WITH_APPROVED_ACLS),
    ]);
    let first = counters(&storage).guards_acls_from.unwrap();
    assert!(find(&storage, "/old").unwrap().inode < first);
    assert_eq!(find(&storage, "/new").unwrap().inode, first);
}
