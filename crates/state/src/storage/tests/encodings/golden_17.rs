//! The bytes of the commands and records that format 17 has added for single sign-on, alignment and followers.

use minfs_proto::admin::{
    Claim, ClaimCondition, Claims, Grant, SealedKey, SignOnProvider, SignOnRule, SignOnRules, VerifiedToken,
};
use minfs_proto::raft::{LostValue, NewestClaims, PersonRecord, RecordToken, SignInRecord};
use prost::Message;

use super::golden::BUMP;
use super::golden_commands::{joined, nested};
use crate::domain::command::{UserChange, UserOp};
use crate::storage::tests::*;

const CLAIMS: &[u8] = b"\x0a\x0d\x0a\x01g\x12\x08\x0a\x01t\x12\x011\x18\x01";

fn claims() -> Claims {
    let claim = Claim {
        texts: vec!["t".into()],
        literals: vec!["1".into()],
        is_from_userinfo: true,
    };
    Claims {
        by_name: [("g".into(), claim)].into(),
    }
}

fn assert_ends_with(op: Op, golden: &[u8]) {
    let commands = [at(1, op)];
    let bytes = encoding::encode_batch(&commands);
    assert_eq!(&bytes[bytes.len() - golden.len()..], golden, "{BUMP}");
    assert_eq!(encoding::decode_batch(&bytes).unwrap(), commands);
}

#[test]
fn the_small_commands_do_not_change() {
    assert_ends_with(UpkeepOp::AskMountsToFlush.into(), b"\x88\x05\x01");
    assert_ends_with(ClientOp::Align { target: target("/f") }.into(), b"/f\x70\x01");
    assert_ends_with(
        Op::User(UserOp {
            user: "u".into(),
            change: UserChange::GrantBackup,
        }),
        b"\xb2\x01\x05\x0a\x01u\x48\x01",
    );
    let change = UserChange::LimitS3([("b".into(), "A".into())].into());
    let user = "u".into();
    assert_ends_with(
        UserOp { user, change }.into(),
        b"u\x52\x08\x0a\x06\x0a\x01b\x12\x01A",
    );
}

#[test]
fn the_rules_do_not_change() {
    let rule = SignOnRule {
        conditions: vec![ClaimCondition {
            claim: "c".into(),
            patterns: vec!["p".into()],
            is_personal: true,
        }],
        user: "u".into(),
        grants: vec![Grant {
            path: "/".into(),
            right: 1,
        }],
        former_tags: [("t".into(), "a".into())].into(),
    };
    let providers = vec![SignOnProvider {
        name: "n".into(),
        issuer: "i".into(),
        audiences: vec!["a".into()],
        keys_last_s: 9,
        rules: vec![rule],
    }];
    let rule = nested(
        0x2a,
        &[
            b"\x0a\x08\x0a\x01c\x12\x01p\x18\x01",
            b"\x12\x01u",
            b"\x1a\x05\x0a\x01/\x10\x01",
            b"\x22\x06\x0a\x01t\x12\x01a",
        ],
    );
    let provider = nested(0x0a, &[b"\x0a\x01n\x12\x01i\x1a\x01a\x20\x09", &rule]);
    assert_ends_with(
        UpkeepOp::SetSignOnRules(SignOnRules { providers }).into(),
        &joined(&[b"\xfa", &nested(0x04, &[&provider])]),
    );
}

#[test]
fn a_token_and_its_sign_in_do_not_change() {
    let record = RecordToken {
        token: Some(VerifiedToken {
            issuer: "i".into(),
            identities: vec!["d".into()],
            audience: "a".into(),
            claims: Some(claims()),
            issued: 5,
            expires: 6,
            is_fresh: true,
            name: "n".into(),
            renames: true,
            lacks_name: true,
        }),
        sign_in: Some(SignInRecord {
            person: "p".into(),
            revocations: 2,
            user: "u".into(),
            is_shared: true,
            audience: "a".into(),
            claims: Some(claims()),
            until: 7,
            keys: vec!["k".into()],
        }),
        origin: Some(SealedKey {
            id: "o".into(),
            sealed: "s".into(),
        }),
        unreadable_origin: "r".into(),
    };
    let token = nested(
        0x0a,
        &[
            b"\x0a\x01i\x12\x01d\x1a\x01a",
            &nested(0x22, &[CLAIMS]),
            b"\x28\x05\x30\x06\x38\x01\x42\x01n\x48\x01\x50\x01",
        ],
    );
    let sign_in = nested(
        0x12,
        &[
            b"\x0a\x01p\x10\x02\x1a\x01u\x20\x01\x2a\x01a",
            &nested(0x32, &[CLAIMS]),
            b"\x38\x07\x42\x01k",
        ],
    );
    let fields = nested(0x05, &[&token, &sign_in, b"\x1a\x06\x0a\x01o\x12\x01s\x22\x01r"]);
    assert_ends_with(
        UpkeepOp::RecordToken(Box::new(record)).into(),
        &joined(&[b"\x82", &fields]),
    );
}

#[test]
fn a_person_does_not_change() {
    let newest = NewestClaims {
        at: 1,
        claims: Some(claims()),
        lost: vec![LostValue {
            claim: "c".into(),
            value: "v".into(),
            at: 3,
        }],
    };
    let person = PersonRecord {
        id: "d".into(),
        issuer: "i".into(),
        name: "n".into(),
        has_user: true,
        signed_in: 5,
        revoked: 6,
        revocations: 7,
        last_issued: 8,
        clock_ahead: 3,
        is_unseen: false,
        newest: [("a".into(), newest)].into(),
        recent: vec!["r".into()],
    };
    let newest = nested(
        0x12,
        &[
            b"\x08\x01",
            &nested(0x12, &[CLAIMS]),
            b"\x1a\x08\x0a\x01c\x12\x01v\x18\x03",
        ],
    );
    let golden = joined(&[
        b"\x0a\x01d\x12\x01i\x1a\x01n\x20\x01\x28\x05\x30\x06\x38\x07\x40\x08",
        &nested(0x4a, &[b"\x0a\x01a", &newest]),
        b"\x52\x01r\x58\x03",
    ]);
    assert_eq!(person.encode_to_vec(), golden, "{BUMP}");
}
