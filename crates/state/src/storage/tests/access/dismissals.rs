//! What stays ended after a deletion or a sign-out: people under all their names, uids, and sessions of the console.

use minfs_proto::admin::{ConsoleSession, VerifiedToken};
use minfs_proto::sign_on::{groups_of, tag_of_person};

use super::sign_on::{Site, rules, token};
use super::users;
use crate::domain::access::rights::Access;
use crate::domain::access::{people, revocation, sign_outs};
use crate::domain::command::{Credential, Limit, Subject, UserChange};
use crate::domain::state::Index;
use crate::storage::tests::*;

fn with_team() -> Site {
    Site::new(&[(vec!["staff"], false, "/x"), (vec!["staff"], false, "/team")])
}

fn called(name: &str, person: u32, issued: u64) -> VerifiedToken {
    VerifiedToken {
        name: format!("corp.{name}"),
        renames: true,
        ..token(person, issued, &["staff"], false)
    }
}

/// Deletes a name as a MetaServer does. A number stands for the subject of that person. Returns who is spared.
fn dismiss(site: &mut Site, name: &str) -> Vec<String> {
    let user = format!("corp.{name}");
    let command = pb::RevokePeople {
        is_unknown: site.change(&user, UserChange::Delete).is_err(),
        name: user,
        id: format!("{:032x}", name.parse().unwrap_or(u32::MAX)),
        issuer: "issuer".to_owned(),
    };
    let spared = site
        .storage
        .read(|view| revocation::called(view, &command))
        .spared;
    site.run(UpkeepOp::RevokePeople(command)).unwrap();
    spared.into_iter().map(|person| person.name).collect()
}

#[test]
fn a_person_is_out_by_each_name_and_by_her_subject() {
    for (role, name) in ["team", "corp"]
        .into_iter()
        .flat_map(|role| ["old", "new", "1"].map(|name| (role, name)))
    {
        let mut site = with_team();
        let keys = [called("old", 1, 1), called("new", 1, 2)].map(|it| site.sign_in(&it, role).unwrap());
        let colleague = site.sign_in(&called("other", 2, 1), role).unwrap();
        dismiss(&mut site, name);
        assert_eq!(site.sign_in(&called("new", 1, 3), role), None, "{role} {name}");
        assert!(site.sign_in(&called("new", 1, site.now + 1), role).is_some());
        assert!(
            keys.iter().all(|key| site.folders(key).is_empty()),
            "{role} {name}"
        );
        assert_eq!(site.folders(&colleague).len(), 1);
        assert_hash_matches_records(&site.storage);
    }
}

#[test]
fn a_name_that_has_passed_on_means_its_present_holder() {
    let mut site = with_team();
    site.sign_in(&called("anna", 1, 1), "team").unwrap();
    let keys = [called("anne", 1, 2), called("anna", 2, 3)].map(|it| site.sign_in(&it, "team").unwrap());
    for _ in 0..2 {
        assert_eq!(dismiss(&mut site, "anna"), ["corp.anne"]);
        assert_eq!(keys.each_ref().map(|key| site.folders(key).len()), [1, 0]);
    }
}

#[test]
fn a_person_is_out_before_her_first_sign_in() {
    for name in ["anna", "1"] {
        let mut site = with_team();
        dismiss(&mut site, name);
        assert_eq!(site.sign_in(&called("anna", 1, site.now), ""), None, "{name}");
        assert!(site.sign_in(&called("bert", 2, 1), "").is_some());
        assert!(site.sign_in(&called("anna", 1, site.now + 1), "").is_some());
    }
}

#[test]
fn a_token_with_a_name_that_the_cluster_has_not_seen_yet_is_refused() {
    let mut site = with_team();
    site.sign_in(&called("old", 1, 1), "team").unwrap();
    dismiss(&mut site, "new");
    assert_eq!(site.sign_in(&called("new", 1, 2), "team"), None);
}

#[test]
fn a_second_deletion_covers_the_tokens_since_the_first() {
    let mut site = with_team();
    site.sign_in(&called("anna", 1, 1), "").unwrap();
    dismiss(&mut site, "anna");
    site.now += 100;
    dismiss(&mut site, "anna");
    assert_eq!(site.sign_in(&called("anna", 1, site.now - 1), ""), None);
}

#[test]
fn an_old_key_of_a_shared_user_works_only_for_a_person_who_can_be_deleted() {
    let mut all = rules(&[(vec!["staff"], false, "/team")]);
    all.providers[0].rules[0].former_tags = [("RULE".to_owned(), "minfs".to_owned())].into();
    let mut site = Site::in_format(17);
    site.add("team", Vec::new(), &["/team"]);
    site.run(UpkeepOp::SetSignOnRules(all)).unwrap();
    let keys = [1u128 << 120, 2 << 120].map(|person| {
        let tag = tag_of_person(&format!("{person:032x}"));
        Subject::User(Credential {
            user: "team".to_owned(),
            limits: vec![Limit::Session(people::former_session("issuer", &tag, &["RULE"]))],
            ..Credential::default()
        })
    });
    let working = |site: &Site| keys.each_ref().map(|key| site.folders(key).len());
    assert_eq!(working(&site), [1, 1]);
    site.run(UpkeepOp::RaiseFormat { format: 18 }).unwrap();
    assert_eq!(working(&site), [0, 0]);
    dismiss(&mut site, "bert");
    for (name, person) in [("anna", 1u128 << 120), ("bert", 2 << 120)] {
        let token = VerifiedToken {
            identities: vec![format!("{person:032x}")],
            ..called(name, 0, site.now + 1)
        };
        site.sign_in(&token, "team").unwrap();
    }
    assert_eq!(working(&site), [1, 0]);
}

#[test]
fn keys_last_ends_a_token_from_an_administrator() {
    let mut site = with_team();
    let mut all = rules(&[(vec!["staff"], false, "/x")]);
    all.providers[0].keys_last_s = 100;
    site.run(UpkeepOp::SetSignOnRules(all)).unwrap();
    site.sign_in(&called("anna", 1, 1), "").unwrap();
    let works_at = |site: &Site, second: i64| {
        let access = |view: &StateView<'_>| Access::of(view, &users::subject("corp.anna"), second * 1000);
        site.storage.read(access).is_ok()
    };
    assert_eq!([1100, 1101].map(|second| works_at(&site, second)), [true, false]);
    site.now = 1101;
    site.sign_in(&called("anna", 1, 1101), "").unwrap();
    assert!(works_at(&site, 1101));
}

fn uid_of_new(site: &mut Site, name: &str, uid: Option<u32>) -> u32 {
    let groups = Vec::new();
    site.change(name, UserChange::Add { uid, groups }).unwrap();
    site.storage.read(|view| view.user(name)).unwrap().uid
}

#[test]
fn a_uid_is_not_given_out_again() {
    for (format, expected) in [(17, 1000), (18, 1001)] {
        let mut site = Site::in_format(format);
        assert_eq!(uid_of_new(&mut site, "anna", None), 1000);
        site.change("anna", UserChange::Delete).unwrap();
        assert_eq!(uid_of_new(&mut site, "bert", None), expected);
    }
    let mut site = with_team();
    site.add("corp.gone", groups_of("9"), &[]);
    site.change("corp.gone", UserChange::Delete).unwrap();
    site.sign_in(&called("anna", 1, 1), "").unwrap();
    assert_eq!(
        site.storage.read(|view| view.user("corp.anna")).unwrap().uid,
        1002
    );
    uid_of_new(&mut site, "high", Some(65_533));
    assert_eq!(uid_of_new(&mut site, "not-nobody", None), 65_536);
    uid_of_new(&mut site, "highest", Some(u32::MAX));
    assert_eq!(uid_of_new(&mut site, "lowest-free", None), 1003);
}

fn session(user: &str, number: u64) -> ConsoleSession {
    ConsoleSession {
        user: user.to_owned(),
        id: number.to_string(),
        until_ms: number as i64 * 1000,
    }
}

fn has_ended(site: &Site, session: &ConsoleSession) -> bool {
    let now_ms = site.now as i64 * 1000;
    site.storage
        .read(|view| sign_outs::has_ended(view, session, now_ms))
}

#[test]
fn a_sign_out_outlasts_a_flood_of_others_which_ends_no_session_of_another_user() {
    let mut site = with_team();
    site.run(UpkeepOp::SignOut(session("anna", 2001))).unwrap();
    assert!(!has_ended(&site, &session("anna", 2000)));
    for number in 2002..2300 {
        site.run(UpkeepOp::SignOut(session("anna", number))).unwrap();
    }
    assert!((2001..2300).all(|number| has_ended(&site, &session("anna", number))));
    assert!(!has_ended(&site, &session("anna", 2300)));
    assert!(!has_ended(&site, &session("bert", 2001)));
    let lines = |site: &Site| {
        let stored = site.storage.read(|view| view.indexed(Index::SignOuts, "", 2));
        stored[0].1.lines().count()
    };
    assert_eq!(lines(&site), 101);
    site.now = 5000;
    site.run(UpkeepOp::SignOut(session("anna", 6000))).unwrap();
    assert_eq!(lines(&site), 2);
}

#[test]
fn a_wrong_clock_revives_no_session_and_locks_nobody_out() {
    const YEAR: u64 = 365 * 24 * 3600;
    let mut site = with_team();
    site.run(UpkeepOp::SignOut(session("anna", 2000))).unwrap();
    site.now += YEAR;
    site.run(UpkeepOp::SignOut(session("anna", YEAR + 2000))).unwrap();
    site.now -= YEAR;
    assert!(has_ended(&site, &session("anna", 2000)));
    assert!(!has_ended(&site, &session("anna", 2001)));
}

#[test]
fn the_bytes_of_the_commands_and_of_an_unseen_person_do_not_change() {
    let people = pb::RevokePeople {
        name: "n".into(),
        id: "i".into(),
        issuer: "s".into(),
        is_unknown: true,
    };
    let golden: [(UpkeepOp, &[u8]); 2] = [
        (
            UpkeepOp::RevokePeople(people),
            b"\xd2\x05\x0b\x0a\x01n\x12\x01i\x1a\x01s\x20\x01",
        ),
        (
            UpkeepOp::SignOut(session("u", 1)),
            b"\xda\x05\x09\x0a\x01u\x12\x011\x18\xe8\x07",
        ),
    ];
    for (op, end) in golden {
        let commands = [at(1, Op::from(op))];
        assert_eq!(encoding::format_of(&commands[0]), 18);
        let bytes = encoding::encode_batch(&commands);
        assert_eq!(&bytes[bytes.len() - end.len()..], end);
        assert_eq!(encoding::decode_batch(&bytes).unwrap(), commands);
    }
    let unseen = pb::PersonRecord {
        is_unseen: true,
        ..pb::PersonRecord::default()
    };
    assert_eq!(prost::Message::encode_to_vec(&unseen), b"\x60\x01");
}
