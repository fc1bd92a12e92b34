//! Impossible messages are refused, with a message for the client. `storage::tests::golden_commands` has the bytes of every
//! command and answer, and decodes them.

use minfs_proto::v1;
use minfs_proto::v1::operation::Operation;

use super::*;
use crate::domain::command::{Caller, Credential, Limit, Op, Subject, UpkeepOp, UserChange, UserOp};

#[test]
fn a_batch_in_another_format_is_refused_with_its_number() {
    for version in [0, OLDEST_FORMAT - 1, FORMAT + 1] {
        let commands = vec![];
        let bytes = pb::CommandBatch { version, commands }.encode_to_vec();
        let error = decode_batch(&bytes).unwrap_err();
        assert_eq!(error, OtherFormat(version.to_string()).into());
    }
}

fn target(path: &str) -> Option<v1::Target> {
    Some(v1::Target {
        directory: 0,
        path: path.to_owned(),
    })
}

fn create(kind: i32, link_to: &str, attributes: v1::AttributeChange) -> Operation {
    Operation::Create(v1::Create {
        target: target("/a"),
        kind,
        link_to: link_to.to_owned(),
        attributes: Some(attributes),
    })
}

#[test]
fn wrong_operations_are_refused_with_a_message_for_the_client() {
    let usual = v1::AttributeChange::default;
    let finalize = |inode, size, md5: &str| {
        Operation::Finalize(v1::Finalize {
            target: target("a"),
            inode,
            size,
            md5: md5.to_owned(),
            ..Default::default()
        })
    };
    let snapshot = |name: &str| {
        Operation::DeleteSnapshot(v1::DeleteSnapshot {
            name: name.to_owned(),
        })
    };
    let delete = |target| {
        Operation::Delete(v1::Delete {
            target,
            recursive: false,
        })
    };
    let bad_link = "a link must point to a path of 1 to 4096 bytes without NUL: /a";
    let bad_attribute = "the name of an extended attribute must have 1 to 255 bytes, has 0";
    let bad_name = "the name of a snapshot must have 1 to 255 bytes without control characters";
    for (operation, message) in [
        (delete(None), "a target is missing"),
        (delete(target("/a\0")), "path contains a NUL: /a\\0"),
        (create(9, "", usual()), "unknown kind 9: /a"),
        (create(2, "", usual()), bad_link),
        (create(2, "a\0", usual()), bad_link),
        (create(2, &"a".repeat(4097), usual()), bad_link),
        (
            create(
                0,
                "",
                v1::AttributeChange {
                    mode: Some(0o10000),
                    ..usual()
                },
            ),
            "mode 10000 is beyond 7777",
        ),
        (
            create(
                0,
                "",
                v1::AttributeChange {
                    remove_extended: vec![String::new()],
                    ..usual()
                },
            ),
            bad_attribute,
        ),
        (
            Operation::Rename(v1::Rename {
                from: target("/a"),
                to: target("/b"),
                replace: 3,
            }),
            "unknown way to replace: 3",
        ),
        (snapshot(""), bad_name),
        (snapshot("a\nb"), bad_name),
        (snapshot(&"ä".repeat(128)), bad_name),
        (finalize(0, 1, ""), "inode must not be 0: /a"),
        (
            finalize(1, 1 << 63, ""),
            "size 9223372036854775808 is out of range: /a",
        ),
        (finalize(1, 1, &"5".repeat(257)), "md5 has 257 bytes: /a"),
    ] {
        let operation = v1::Operation {
            operation: Some(operation),
        };
        let error = operation_from_proto(operation.clone()).unwrap_err();
        assert_eq!(error.to_string(), message, "{operation:?}");
    }
    let empty = operation_from_proto(v1::Operation::default()).unwrap_err();
    assert_eq!(empty.to_string(), "an operation is empty");
}

#[test]
fn a_target_is_a_path_from_a_directory() {
    for (directory, path, shown) in [
        (0, "/a//b/", "/a/b"),
        (0, "a/./b", "/a/b"),
        (1, "", "/"),
        (7, "a/b", "a/b in directory 7"),
        (7, "/a/../b", "b in directory 7"),
        (7, "/", "directory 7"),
        (7, "", "directory 7"),
    ] {
        let path = path.to_owned();
        let found = target_from_proto(Some(v1::Target { directory, path })).unwrap();
        assert_eq!(found.to_string(), shown);
    }
}

#[test]
fn a_restore_without_a_place_goes_to_where_the_thing_was() {
    use crate::domain::command::ClientOp;
    let operation = Operation::Restore(v1::Restore {
        from: target("/a"),
        to: None,
    });
    let operation = v1::Operation {
        operation: Some(operation),
    };
    let op = operation_from_proto(operation).unwrap();
    std::assert_matches!(op, ClientOp::Restore { from, to } if from == to);
}

#[test]
fn impossible_messages_of_the_log_are_refused() {
    let status = pb::command::Op::SetDataServerStatus(pb::SetDataServerStatus {
        server: 1,
        status: 99,
    });
    let group = pb::command::Op::Group(pb::Group {
        operations: vec![v1::Operation::default()],
        atomic: true,
    });
    for op in [Some(status), Some(group), None] {
        let command = pb::Command {
            op,
            ..Default::default()
        };
        assert!(command_from_proto(command).is_err());
    }
    assert!(applied_from_proto(pb::Outcome::default()).is_err());
    let unplaced = pb::BlockRun {
        first: 1,
        count: 1,
        ..Default::default()
    };
    assert!(run_from_proto(unplaced).is_err());
    assert!(decode_batch(&[0xff, 0xff]).is_err());
}

/// A newer server may send operations that this one does not know.
#[test]
fn unknown_operations_and_outcomes_are_refused() {
    // 1 time_ms: 1, 99: an empty message
    let command = pb::Command::decode(&b"\x08\x01\x9a\x06\x00"[..]).unwrap();
    assert_eq!(
        command_from_proto(command).unwrap_err().to_string(),
        "command without an operation"
    );
    let outcome = pb::Outcome::decode(&b"\x9a\x06\x00"[..]).unwrap();
    assert_eq!(
        applied_from_proto(outcome).unwrap_err().to_string(),
        "outcome without a result"
    );
    let refusal = pb::Refusal {
        kind: 9,
        message: "no".into(),
    };
    assert_eq!(
        refusal_from_proto(refusal).unwrap_err().to_string(),
        "unknown kind of refusal: 9"
    );
}

/// The label makes a MetaServer stop at an entry that it would misread.
#[test]
fn a_batch_is_labelled_with_the_newest_format_of_its_commands() {
    let old = Command::upkeep(1, UpkeepOp::AddServedTime { ms: 1 });
    let new = Command::upkeep(1, UpkeepOp::RaiseFormat { format: FORMAT + 1 });
    let label = |bytes: Bytes| pb::CommandBatch::decode(bytes).unwrap().version;
    assert_eq!(label(encode_batch([&old])), BASE_FORMAT);
    assert_eq!(label(encode_batch([&old, &new, &old])), FORMAT + 1);
}

fn user(name: &str, limits: Vec<Limit>) -> Caller {
    let user = name.to_owned();
    let key = None;
    Caller {
        name: user.clone(),
        subject: Subject::User(Credential {
            user,
            key,
            limits,
            by_policy: Vec::new(),
        }),
    }
}

/// A limit that this release does not know would allow too much if it were ignored.
#[test]
fn unknown_limits_are_refused() {
    let subject = pb::Subject {
        user: "anna".into(),
        limits: vec![pb::Limit::default()],
        ..Default::default()
    };
    let command = pb::Command {
        subject: Some(subject),
        op: Some(pb::command::Op::AddServedTime(1)),
        ..Default::default()
    };
    assert!(command_from_proto(command).is_err());
}

/// Nobody gets the answer to the request of another user.
#[test]
fn the_digest_of_a_request_depends_on_its_user() {
    let op = Op::User(UserOp {
        user: "anna".into(),
        change: UserChange::AddKey {
            id: "K".into(),
            sealed: vec![1],
        },
    });
    let by = |caller: Caller| digest_by(&caller.subject, &op);
    assert_eq!(by("anna".into()), digest(&op));
    assert_ne!(by(user("anna", vec![])), by(user("bert", vec![])));
    let mut repeated = op.clone();
    if let Op::User(UserOp {
        change: UserChange::AddKey { sealed, .. },
        ..
    }) = &mut repeated
    {
        *sealed = vec![2];
    }
    assert_eq!(
        digest(&repeated),
        digest(&op),
        "each attempt encrypts the secret anew"
    );
}

#[test]
fn the_bytes_of_the_later_factors_do_not_change() {
    let erasure = Some(Erasure {
        later_factors: 8,
        ..Erasure::new("4+2".parse().unwrap(), 3)
    });
    // 1 scheme, 2 replication, 3 later_factors
    assert_eq!(
        erasure_to_proto(erasure).encode_to_vec(),
        b"\x08\x42\x10\x03\x18\x08"
    );
    assert_eq!(erasure_from_proto(erasure_to_proto(erasure)).unwrap(), erasure);
}
