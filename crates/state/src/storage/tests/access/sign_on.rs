//! Single sign-on, by example and against a model of one sentence: a key may do what today's rules give for the claims
//! that admitted it, unless its person was revoked after her token was issued.

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::admin::{
    Claim, ClaimCondition, Claims, SignOnProvider, SignOnRule, SignOnRules, VerifiedToken,
};
use minfs_proto::sign_on::groups_of;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::users;
use crate::domain::access::rights::Access;
use crate::domain::access::{admission, indexes, sign_ins};
use crate::domain::apply::apply as apply_command;
use crate::domain::command::{Credential, Limit, Subject, UserChange, UserOp};
use crate::domain::state::{Index, Right, RuleSet};
use crate::encoding::{FORMAT, grant_to_proto};
use crate::storage::tests::*;

/// A rule: its groups, whether it needs a second factor, and its folder. The folder `/team` stands for the user `team`.
type Rule = (Vec<&'static str>, bool, &'static str);

pub(super) fn rules(all: &[Rule]) -> SignOnRules {
    let condition = |claim: &str, values: &[&str]| ClaimCondition {
        claim: claim.to_owned(),
        patterns: values.iter().map(ToString::to_string).collect(),
        is_personal: claim == "groups",
    };
    let rule = |(groups, needs_mfa, folder): &Rule| SignOnRule {
        conditions: [condition("groups", groups)]
            .into_iter()
            .chain(needs_mfa.then(|| condition("amr", &["mfa"])))
            .collect(),
        user: if *folder == "/team" { "team" } else { "" }.to_owned(),
        grants: Vec::from_iter((*folder != "/team").then(|| grant_to_proto(folder, Right::Write))),
        ..SignOnRule::default()
    };
    let provider = SignOnProvider {
        name: "corp".to_owned(),
        issuer: "issuer".to_owned(),
        audiences: vec!["minfs".to_owned(), "scripts".to_owned()],
        keys_last_s: 0,
        rules: all.iter().map(rule).collect(),
    };
    SignOnRules {
        providers: Vec::from_iter((!all.is_empty()).then_some(provider)),
    }
}

pub(super) fn token(person: u32, issued: u64, groups: &[&str], has_mfa: bool) -> VerifiedToken {
    let claim = |values: &[&str]| Claim {
        texts: values.iter().map(ToString::to_string).collect(),
        ..Claim::default()
    };
    let claims = [
        ("groups", claim(groups)),
        ("amr", claim(&[if has_mfa { "mfa" } else { "pwd" }])),
    ];
    VerifiedToken {
        issuer: "issuer".to_owned(),
        identities: vec![format!("{person:032x}")],
        audience: "minfs".to_owned(),
        claims: Some(Claims {
            by_name: claims.map(|(name, claim)| (name.to_owned(), claim)).into(),
        }),
        issued,
        name: format!("corp.{person}"),
        ..VerifiedToken::default()
    }
}

pub(super) struct Site {
    pub(super) storage: Storage,
    dir: tempfile::TempDir,
    pub(super) now: u64,
}

impl Site {
    pub(super) fn in_format(format: u32) -> Site {
        let dir = tempfile::tempdir().unwrap();
        let mut site = Site {
            storage: open(dir.path()),
            dir,
            now: 1000,
        };
        site.run(UpkeepOp::RaiseFormat { format }).unwrap();
        site
    }

    pub(super) fn new(all: &[Rule]) -> Site {
        let mut site = Site::in_format(16);
        site.add("team", Vec::new(), &["/team"]);
        site.run(UpkeepOp::RaiseFormat { format: FORMAT }).unwrap();
        site.set(all);
        site
    }

    pub(super) fn run(&mut self, op: impl Into<Op>) -> Applied {
        apply(&mut self.storage, &[at(self.now as i64 * 1000, op.into())]).remove(0)
    }

    fn set(&mut self, all: &[Rule]) {
        self.run(UpkeepOp::SetSignOnRules(rules(all))).unwrap();
    }

    pub(super) fn change(&mut self, user: &str, change: UserChange) -> Applied {
        self.run(UserOp {
            user: user.to_owned(),
            change,
        })
    }

    pub(super) fn add(&mut self, name: &str, groups: Vec<u32>, folders: &[&str]) {
        self.change(name, UserChange::Add { uid: None, groups }).unwrap();
        for folder in folders {
            self.change(
                name,
                UserChange::Grant {
                    path: path(folder),
                    right: Right::Write,
                },
            )
            .unwrap();
        }
    }

    fn restarted(self) -> Site {
        let Site { storage, dir, now } = self;
        storage.close().unwrap();
        Site {
            storage: open(dir.path()),
            dir,
            now,
        }
    }

    /// Judges a token, and returns the command that records it.
    fn judge(&self, token: &VerifiedToken, role: &str) -> Option<pb::RecordToken> {
        let judge = |view: &StateView<'_>| {
            let rules = view.sign_on_rules(RuleSet::Current)?.unwrap();
            let Some(provider) = rules.of_issuer("issuer") else {
                return Ok(None);
            };
            let person = admission::person_after(view, provider, token, self.now)?;
            let sign_in = admission::admit(view, provider, &person, token, role, self.now)?.ok();
            let is_recorded = sign_in.is_some() || view.person(token.person())?.is_some();
            Ok::<_, StorageError>(is_recorded.then(|| pb::RecordToken {
                token: Some(token.clone()),
                sign_in: sign_in.map(|it| pb::SignInRecord {
                    until: self.now + 3600,
                    ..it
                }),
                ..pb::RecordToken::default()
            }))
        };
        self.storage.read(judge)
    }

    pub(super) fn sign_in(&mut self, token: &VerifiedToken, role: &str) -> Option<Subject> {
        let command = self.judge(token, role)?;
        self.run(UpkeepOp::RecordToken(Box::new(command.clone())))
            .unwrap();
        command.sign_in.map(|sign_in| {
            Subject::User(Credential {
                limits: vec![Limit::Session(sign_ins::id_of(&sign_in))],
                user: sign_in.user,
                ..Credential::default()
            })
        })
    }

    pub(super) fn folders(&self, key: &Subject) -> Vec<String> {
        let access = self.storage.read(|view| Access::of(view, key, 0));
        access.map_or(Vec::new(), |access| {
            access.user().unwrap().grants.keys().cloned().collect()
        })
    }
}

#[derive(Clone)]
struct Issued {
    person: u32,
    at: u64,
    groups: Vec<&'static str>,
    has_mfa: bool,
}

#[derive(Default)]
struct Model {
    rules: Vec<Rule>,
    revoked: BTreeMap<u32, u64>,
    /// The newest token that each known person has shown.
    newest: BTreeMap<u32, Issued>,
}

impl Model {
    fn folders(&self, token: &Issued, role: &str) -> Vec<&'static str> {
        let newest = self
            .newest
            .get(&token.person)
            .filter(|it| it.at > token.at)
            .unwrap_or(token);
        let counts = |(groups, needs_mfa, folder): &&Rule| {
            [token, newest]
                .iter()
                .all(|it| groups.iter().any(|group| it.groups.contains(group)))
                && (token.has_mfa || !needs_mfa)
                && (*folder == "/team") == (role == "team")
                && self.revoked.get(&token.person) < Some(&token.at)
        };
        Vec::from_iter(BTreeSet::from_iter(
            self.rules.iter().filter(counts).map(|rule| rule.2),
        ))
    }
}

/// A bug that is planted between the model and the state.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    DeletedProviderStays,
    OldTokenCountsAsNew,
    RefusedTokenIsForgotten,
    RevocationIsBackdated,
    KeyHasRightsOfItsUser,
}

fn random_history(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let some_groups = |rng: &mut StdRng| Vec::from_iter(["a", "b", "c"].into_iter().filter(|_| rng.random()));
    let mut site = Site::new(&[]);
    let mut model = Model::default();
    let mut tokens = Vec::new();
    let mut keys = Vec::new();
    for step in 0..150 {
        site.now += 1;
        let person = rng.random_range(0..3);
        tokens.push(Issued {
            person,
            at: site.now,
            groups: some_groups(&mut rng),
            has_mfa: rng.random(),
        });
        match rng.random_range(0..100) {
            0 => site = site.restarted(),
            1..15 => {
                let folders = ["/x", "/y", "/team", "/x", "/team"]
                    .into_iter()
                    .take(rng.random_range(0..6));
                model.rules = folders
                    .map(|folder| (some_groups(&mut rng), rng.random_ratio(1, 3), folder))
                    .collect();
                if bug != Some(Bug::DeletedProviderStays) || !model.rules.is_empty() {
                    site.set(&model.rules);
                }
            }
            15..22 => {
                let back = if bug == Some(Bug::RevocationIsBackdated) {
                    100
                } else {
                    0
                };
                site.now -= back;
                let deleted = site.change(&format!("corp.{person}"), UserChange::Delete);
                site.now += back;
                let has_keys = keys.iter().any(|(it, ..): &(Issued, _, _)| {
                    it.person == person && model.revoked.get(&person) < Some(&it.at)
                });
                if deleted.is_ok() != has_keys {
                    return Err(format!("step {step}: the deletion gives {deleted:?}"));
                }
                model.revoked.extend(has_keys.then_some((person, site.now)));
            }
            _ => {
                let shown = tokens[rng.random_range(tokens.len().saturating_sub(12)..tokens.len())].clone();
                let role = if rng.random() { "corp" } else { "team" };
                let is_admitted = !model.folders(&shown, role).is_empty();
                let is_newest = model
                    .newest
                    .get(&shown.person)
                    .map_or(is_admitted, |it| it.at < shown.at);
                model
                    .newest
                    .extend((is_newest && !model.rules.is_empty()).then(|| (shown.person, shown.clone())));
                if bug == Some(Bug::RefusedTokenIsForgotten) && !is_admitted {
                    continue;
                }
                let issued = if bug == Some(Bug::OldTokenCountsAsNew) {
                    site.now
                } else {
                    shown.at
                };
                let mut key = site.sign_in(&token(shown.person, issued, &shown.groups, shown.has_mfa), role);
                if key.is_some() != is_admitted {
                    return Err(format!("step {step}: the sign-in gives {key:?}"));
                }
                if let (Some(Subject::User(key)), Some(Bug::KeyHasRightsOfItsUser)) = (&mut key, bug) {
                    key.limits.clear();
                }
                keys.extend(key.map(|key| (shown, role, key)));
            }
        }
        for (token, role, key) in &keys {
            if site.folders(key) != model.folders(token, role) {
                return Err(format!("step {step}: {key:?} has {:?}", site.folders(key)));
            }
        }
    }
    assert_hash_matches_records(&site.storage);
    Ok(())
}

#[test]
fn every_key_has_the_rights_that_the_model_gives() {
    for seed in 0..20 {
        assert_eq!(random_history(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_model_finds_planted_bugs() {
    use Bug::*;
    for bug in [
        DeletedProviderStays,
        OldTokenCountsAsNew,
        RefusedTokenIsForgotten,
        RevocationIsBackdated,
        KeyHasRightsOfItsUser,
    ] {
        assert!(
            (0..20).any(|seed| random_history(seed, Some(bug)).is_err()),
            "{bug:?}"
        );
    }
}

fn with_staff() -> Site {
    Site::new(&[(vec!["staff"], false, "/x")])
}

#[test]
fn a_token_takes_away_only_what_such_tokens_gave() {
    let mut site = with_staff();
    let for_scripts = |issued| VerifiedToken {
        audience: "scripts".to_owned(),
        ..token(1, issued, &["staff"], false)
    };
    let in_console = |issued, groups: &[&str]| {
        let mut token = VerifiedToken {
            is_fresh: true,
            ..token(1, issued, groups, false)
        };
        token
            .claims
            .as_mut()
            .unwrap()
            .by_name
            .get_mut("groups")
            .unwrap()
            .is_from_userinfo = true;
        token
    };
    let keys = [
        in_console(1, &["staff"]),
        for_scripts(2),
        token(1, 3, &["staff"], false),
    ]
    .map(|it| site.sign_in(&it, "").unwrap());
    assert_eq!(site.sign_in(&token(1, 5, &[], false), ""), None);
    assert_eq!(keys.each_ref().map(|key| site.folders(key).len()), [1, 1, 0]);
    assert_eq!(
        site.sign_in(&token(1, 5, &["staff"], false), ""),
        None,
        "of the same second"
    );
    assert_eq!(site.sign_in(&for_scripts(4), ""), None);
    assert!(site.sign_in(&for_scripts(6), "").is_some());
    site.sign_in(&in_console(7, &[]), "");
    assert!(site.folders(&keys[0]).is_empty());
}

#[test]
fn a_wrong_clock_neither_admits_nor_locks_out_for_long() {
    const YEAR: u64 = 365 * 24 * 3600;
    let mut site = with_staff();
    let ahead = token(1, YEAR, &["staff"], false);
    let key = site.sign_in(&ahead, "").unwrap();
    site.now += 61;
    site.sign_in(&token(1, site.now, &[], false), "");
    assert!(site.folders(&key).is_empty());
    site.now += YEAR;
    site.change("corp.1", UserChange::Delete).unwrap();
    site.now -= YEAR;
    assert_eq!(site.sign_in(&ahead, ""), None);
    assert_eq!(site.sign_in(&token(1, 0, &["staff"], false), ""), None);
    site.now += 61;
    assert!(site.sign_in(&token(1, site.now, &["staff"], false), "").is_some());
    assert!(site.folders(&key).is_empty());
}

#[test]
fn a_deletion_that_overtakes_a_sign_in_wins() {
    let mut site = with_staff();
    site.sign_in(&token(1, 1, &["staff"], false), "").unwrap();
    let judged = site.judge(&token(1, 2, &["staff"], false), "").unwrap();
    site.change("corp.1", UserChange::Delete).unwrap();
    assert!(site.run(UpkeepOp::RecordToken(Box::new(judged))).is_err());
}

#[test]
fn expired_sign_ins_are_removed_unless_a_key_needs_them() {
    let mut site = with_staff();
    let first = site.sign_in(&token(1, 1, &["staff"], false), "").unwrap();
    let add = |id: &str| {
        Op::User(UserOp {
            user: "corp.1".to_owned(),
            change: UserChange::AddKey {
                id: id.to_owned(),
                sealed: Vec::new(),
            },
        })
    };
    assert!(users::by(&mut site.storage, first.clone(), add("PLAIN")).is_err());
    users::by(&mut site.storage, first.clone(), add("SSK456789012345678901")).unwrap();
    for day in 0..100 {
        site.now += 24 * 3600;
        site.sign_in(&token(1, site.now, &[&day.to_string(), "staff"], false), "")
            .unwrap();
    }
    let stored = site
        .storage
        .read(|view| view.indexed(Index::SignInExpiry, "", 1000));
    assert!(stored.len() < 30, "{}", stored.len());
    assert_eq!(site.folders(&first), ["/x"]);
}

#[test]
fn grants_that_an_earlier_release_has_copied_follow_the_rules() {
    let mut all = [
        (vec!["staff", "guests"], false, "/x"),
        (vec!["staff"], false, "/y"),
        (vec!["boss"], false, "/z"),
    ];
    let mut site = Site::new(&all);
    site.add("corp.1", groups_of("1"), &["/x", "/y"]);
    let key = users::subject("corp.1");
    assert_eq!(site.folders(&key), ["/x", "/y"]);
    all[0].0.pop();
    site.set(&all);
    assert_eq!(site.folders(&key), ["/y"]);
    site.change("corp.1", UserChange::Delete).unwrap();
    assert_eq!(site.sign_in(&token(1, 999, &["staff"], false), ""), None);
}

#[test]
fn a_copied_grant_does_not_live_on_in_the_rule_of_another_group() {
    let mut all = [(vec!["staff"], false, "/x"), (vec!["boss"], false, "/x")];
    let mut site = Site::new(&all);
    site.add("corp.1", groups_of("1"), &["/x"]);
    assert_eq!(site.folders(&users::subject("corp.1")), ["/x"]);
    all[0].2 = "/y";
    site.set(&all);
    assert!(site.folders(&users::subject("corp.1")).is_empty());
}

#[test]
fn a_deletion_allows_for_a_provider_whose_clock_is_ahead() {
    let mut site = with_staff();
    let token_at = |now| token(1, now + 30, &["staff"], false);
    site.sign_in(&token_at(site.now), "").unwrap();
    site.now += 500;
    site.change("corp.1", UserChange::Delete).unwrap();
    assert_eq!(site.sign_in(&token_at(site.now - 1), ""), None);
    site.now += 1;
    assert!(site.sign_in(&token_at(site.now), "").is_some());
}

#[test]
fn the_work_of_a_sign_in_and_of_a_new_key_does_not_grow_with_the_people() {
    let mut site = with_staff();
    let mut work_beside = |people: std::ops::Range<u32>| {
        let new = people.end;
        people.for_each(|person| drop(site.sign_in(&token(person, 1, &["staff"], false), "")));
        let sign_in = UpkeepOp::RecordToken(Box::new(
            site.judge(&token(new, 1, &["staff"], false), "").unwrap(),
        ));
        let key = UserOp {
            user: format!("corp.{new}"),
            change: UserChange::AddKey {
                id: new.to_string(),
                sealed: Vec::new(),
            },
        };
        let applied = site.storage.progress().unwrap().applied.unwrap();
        let mut spent = 0;
        for op in [Op::from(sign_in), key.into()] {
            site.storage
                .fill(&applied, |txn| {
                    apply_command(txn, &at(1_000_000, op), &mut spent).map(|it| drop(it.unwrap()))
                })
                .unwrap();
        }
        spent
    };
    assert_eq!(work_beside(0..10), work_beside(11..300));
}

#[test]
fn the_indexes_find_what_an_older_format_has_stored() {
    let mut site = Site::in_format(10);
    // In this format, two users can have a key with the same id.
    for name in ["bert", "anna"] {
        site.now += 1;
        site.add(name, Vec::new(), &["/a/both", &format!("/a/{name}")]);
        site.change(
            name,
            UserChange::AddKey {
                id: "K".to_owned(),
                sealed: Vec::new(),
            },
        )
        .unwrap();
    }
    let found = |site: &Site| {
        let find = |view: &StateView<'_>| {
            let paths = indexes::granted_paths(view, "/a")?
                .into_iter()
                .filter(|it| it != "/");
            let users = [indexes::holder_of(view, "K")?, indexes::with_uid(view, 1001)?]
                .map(|user| user.unwrap().name);
            Ok::<_, StorageError>(Vec::from_iter(users.into_iter().chain(paths)).join(" "))
        };
        site.storage.read(find)
    };
    for format in [16, FORMAT] {
        site.run(UpkeepOp::RaiseFormat { format }).unwrap();
        assert_eq!(found(&site), "bert anna /a/anna /a/bert /a/both");
    }
    site.change("bert", UserChange::Delete).unwrap();
    assert_eq!(found(&site), "anna anna /a/anna /a/both");
}
