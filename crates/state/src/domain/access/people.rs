//! Computes what the rules of single sign-on give to a person. Every request of a person is judged here.
//!
//! Invariant: a key may do what today's rules give for the claims that admitted it, unless its person was revoked since.
//! A rule also stops counting while the person's newest token shows that it is not for her.
//!
//! Tokens for different audiences can have different claims, and `userinfo` can have more claims than any token. So a
//! sign-in is compared only with the newest claims from the same source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minfs_proto::admin::{self, Claims, SignOnProvider, SignOnRule, SignOnRules};
use minfs_proto::limits::is_membership_key;
use minfs_proto::raft::{PersonRecord, SignInRecord};
use minfs_proto::sign_on::{USERINFO, person_of};

use super::sign_ins::seconds;
use crate::domain::formats::{WITH_FORMER_NAMES, WITH_SIGN_ON};
use crate::domain::state::{Index, Right, RuleSet, User};
use crate::domain::tables::ReadTables;

/// A right for each path.
pub type Grants = BTreeMap<String, Right>;

/// The maximum number of people with one name. Only people without a user of their own can share a name.
const NAMESAKES: usize = 1000;

/// The rules that count for a session or a person at this moment.
#[derive(Debug, Default)]
pub struct Standing {
    rules: Arc<SignOnRules>,
    /// The person. Only her issuer is set if she has not shown a token since the upgrade from 0.6.0.
    pub person: PersonRecord,
    /// The positions of the rules among those of her provider.
    positions: BTreeSet<usize>,
    /// If the person's claims are unknown: the grants that an earlier release has copied to her user. She gets no more.
    copies: Option<Grants>,
}

impl Standing {
    fn new(rules: Arc<SignOnRules>, person: PersonRecord) -> Standing {
        Standing {
            rules,
            person,
            positions: BTreeSet::new(),
            copies: None,
        }
    }

    /// The person's provider, unless it was deleted.
    pub fn provider(&self) -> Option<&SignOnProvider> {
        self.rules.of_issuer(&self.person.issuer)
    }

    /// The rules that count, each with its position.
    pub fn rules(&self) -> impl Iterator<Item = (usize, &SignOnRule)> {
        let all = self.provider().map_or(&[][..], |provider| &provider.rules);
        self.positions.iter().map(|position| (*position, &all[*position]))
    }

    /// Whether no rule counts.
    pub fn has_ended(&self) -> bool {
        self.positions.is_empty()
    }

    /// Returns whether the provider sets `keys_last`, and the person of `user` has not signed in for that long.
    pub(super) fn has_lapsed(&self, user: &User, now_ms: i64) -> bool {
        let lifetime = self.provider().map_or(0, |provider| provider.keys_last_s);
        let signed_in = match self.person.signed_in {
            // Release 0.6.0 renewed her membership when she signed in. Under 0.5.0, she signed in to create a key.
            0 => {
                let keys = user.keys.iter();
                let newest = keys.map(|key| (is_membership_key(&key.id), key.since_ms)).max();
                newest.map_or(0, |(_, since_ms)| seconds(since_ms))
            }
            recorded => recorded,
        };
        lifetime > 0 && seconds(now_ms) > signed_in.saturating_add(lifetime)
    }

    /// Returns the grants that one of [`Self::rules`] gives.
    pub fn grants_of_rule<'s>(&'s self, rule: &'s SignOnRule) -> impl Iterator<Item = (&'s String, Right)> {
        rule.grants.iter().filter_map(|grant| {
            let most = match &self.copies {
                Some(copies) => *copies.get(&grant.path)?,
                None => Right::Administer,
            };
            Some((&grant.path, right_of(grant).min(most)))
        })
    }

    /// Returns the rights that the rules give for acting as `user`.
    pub fn grants(&self, user: &User) -> Grants {
        let mut grants = Grants::new();
        let mut add = |path: &String, right: Right| {
            let highest = grants.entry(path.clone()).or_insert(right);
            *highest = right.max(*highest);
        };
        for (_, rule) in self.rules() {
            self.grants_of_rule(rule)
                .for_each(|(path, right)| add(path, right));
            if rule.user == user.name && person_of(&user.groups).is_none() {
                user.grants.iter().for_each(|(path, right)| add(path, *right));
            }
        }
        grants
    }

    fn add(&mut self, counts: impl Fn(&PersonRecord, &SignOnProvider, &SignOnRule) -> bool) {
        if let Some(provider) = self.rules.of_issuer(&self.person.issuer) {
            let all = 0..provider.rules.len();
            self.positions
                .extend(all.filter(|position| counts(&self.person, provider, &provider.rules[*position])));
        }
    }
}

fn right_of(grant: &admin::Grant) -> Right {
    match grant.right() {
        admin::Right::Read => Right::Read,
        admin::Right::Write => Right::Write,
        admin::Right::Administer => Right::Administer,
    }
}

/// Returns whether `rule` counts for a sign-in of `person`.
pub(super) fn counts(
    person: &PersonRecord,
    provider: &SignOnProvider,
    rule: &SignOnRule,
    sign_in: &SignInRecord,
) -> bool {
    let is_for_user = if sign_in.is_shared {
        rule.user == sign_in.user
    } else {
        rule.user.is_empty() && person.name == sign_in.user
    };
    let admits = |claims: &Claims| {
        rule.admits(claims) && !is_excluded(person, rule, source_of(rule, claims, &sign_in.audience))
    };
    is_for_user
        && sign_in.revocations == person.revocations
        && provider.audiences.contains(&sign_in.audience)
        && sign_in.claims.as_ref().is_some_and(admits)
}

/// Returns where the claims that `rule` tests have come from.
fn source_of<'a>(rule: &SignOnRule, claims: &Claims, audience: &'a str) -> &'a str {
    let mut tested = rule
        .conditions
        .iter()
        .filter_map(|condition| claims.by_name.get(&condition.claim));
    if tested.any(|claim| claim.is_from_userinfo) {
        USERINFO
    } else {
        audience
    }
}

fn is_excluded(person: &PersonRecord, rule: &SignOnRule, source: &str) -> bool {
    let newest = person
        .newest
        .get(source)
        .and_then(|newest| newest.claims.as_ref());
    newest.is_some_and(|claims| rule.excludes(claims))
}

/// Returns the people with this name.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn named<T: ReadTables>(tables: &T, name: &str) -> Result<Vec<PersonRecord>, T::Error> {
    of_index(tables, Index::PersonName, name)
}

/// Returns the people whom `index` lists under `name`.
pub(super) fn of_index<T: ReadTables>(
    tables: &T,
    index: Index,
    name: &str,
) -> Result<Vec<PersonRecord>, T::Error> {
    let entries = tables.indexed(index, &format!("{name}/"), NAMESAKES)?;
    entries
        .iter()
        .filter_map(|(_, id)| tables.person(id).transpose())
        .collect()
}

/// Returns the stored person for whom single sign-on has created `user`.
pub(super) fn owner_of<T: ReadTables>(tables: &T, user: &User) -> Result<Option<PersonRecord>, T::Error> {
    let Some(id) = person_of(&user.groups) else {
        return Ok(None);
    };
    match named(tables, &user.name)?
        .into_iter()
        .find(|person| person.has_user)
    {
        None => tables.person(&id),
        found => Ok(found),
    }
}

/// Judges a session that acts as `user`. `session` is the id of a recorded sign-in, or comes from [`former_session`].
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn of_session<T: ReadTables>(tables: &T, user: &User, session: &str) -> Result<Standing, T::Error> {
    let rules = tables.sign_on_rules(RuleSet::Current)?.unwrap_or_default();
    if let [person, tags, issuer] = session.splitn(3, ' ').collect::<Vec<_>>()[..] {
        return of_former_session(tables, rules, user, issuer, person, tags);
    }
    let Some(sign_in) = tables.sign_in(session)?.filter(|it| it.user == user.name) else {
        return Ok(Standing::default());
    };
    let mut standing = Standing::new(rules, tables.person(&sign_in.person)?.unwrap_or_default());
    standing.add(|person, provider, rule| counts(person, provider, rule, &sign_in));
    Ok(standing)
}

/// Judges the recent sign-ins of a person together.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn of_person<T: ReadTables>(tables: &T, person: PersonRecord) -> Result<Standing, T::Error> {
    let mut standing = Standing::new(
        tables.sign_on_rules(RuleSet::Current)?.unwrap_or_default(),
        person,
    );
    for id in standing.person.recent.clone() {
        if let Some(sign_in) = tables.sign_in(&id)? {
            standing.add(|person, provider, rule| counts(person, provider, rule, &sign_in));
        }
    }
    Ok(standing)
}

/// Judges a credential of `user` that belongs to no session, such as a token that an administrator has made. Returns
/// `None` if the user's stored grants count.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn of_user<T: ReadTables>(tables: &T, user: &User) -> Result<Option<Standing>, T::Error> {
    if person_of(&user.groups).is_none() || tables.counters()?.format < WITH_SIGN_ON {
        return Ok(None);
    }
    let Some(rules) = tables.sign_on_rules(RuleSet::Current)? else {
        return Ok(None);
    };
    let person = owner_of(tables, user)?.unwrap_or_default();
    if !person.id.is_empty() && person.name != user.name {
        return Ok(Some(Standing::default()));
    }
    let is_revoked = person.revocations > 0;
    let mut standing = if person.id.is_empty() {
        Standing::new(rules, person)
    } else {
        of_person(tables, person)?
    };
    if !user.grants.is_empty() && !is_revoked {
        add_copied(
            &mut standing,
            &tables.sign_on_rules(RuleSet::First)?.unwrap_or_default(),
            user,
        );
    }
    Ok(Some(standing))
}

/// Returns the rights of a credential of `user` that belongs to no session.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn grants_of<T: ReadTables>(tables: &T, user: &User) -> Result<Grants, T::Error> {
    Ok(of_user(tables, user)?.map_or_else(|| user.grants.clone(), |standing| standing.grants(user)))
}

/// Adds the rules whose grants a release up to 0.6.0 has copied to `user`. Those releases stored no claims. So a copy
/// counts only as far as every rule that it may have come from still gives it for the same claims.
fn add_copied(standing: &mut Standing, first: &SignOnRules, user: &User) {
    let Some(former) = first.of_user(&user.name) else {
        return;
    };
    standing.person.issuer.clone_from(&former.issuer);
    let is_same =
        |old: &SignOnRule, new: &SignOnRule| new.user.is_empty() && old.conditions == new.conditions;
    let may_be_hers = |rule: &&SignOnRule| {
        rule.user.is_empty()
            && rule
                .grants
                .iter()
                .any(|grant| user.grants.contains_key(&grant.path))
    };
    let today = standing.provider().map_or(&[][..], |provider| &provider.rules);
    let origins = Vec::from_iter(former.rules.iter().filter(may_be_hers));
    let mut copies = user.grants.clone();
    for old in &origins {
        for grant in &old.grants {
            let same = today
                .iter()
                .filter(|new| is_same(old, new))
                .flat_map(|new| &new.grants);
            match same.filter(|new| new.path == grant.path).map(right_of).max() {
                None => _ = copies.remove(&grant.path),
                Some(lower) if lower < right_of(grant) => {
                    copies
                        .entry(grant.path.clone())
                        .and_modify(|copy| *copy = lower.min(*copy));
                }
                Some(_) => {}
            }
        }
    }
    standing.copies = Some(copies);
    standing.add(|person, _, rule| {
        origins.iter().any(|old| is_same(old, rule))
            && !person
                .newest
                .keys()
                .any(|source| is_excluded(person, rule, source))
    });
}

/// Names a session of release 0.6.0, which stored the `tags` of its rules in place of its claims. `person` is the tag
/// of its person if the user is shared, and empty otherwise.
pub fn former_session(issuer: &str, person: &str, tags: &[&str]) -> String {
    format!("{person} {} {issuer}", tags.join(","))
}

fn of_former_session<T: ReadTables>(
    tables: &T,
    rules: Arc<SignOnRules>,
    user: &User,
    issuer: &str,
    person: &str,
    tags: &str,
) -> Result<Standing, T::Error> {
    let is_shared = !person.is_empty();
    let stored = if !is_shared {
        owner_of(tables, user)?
    } else if let Some((_, id)) = tables.indexed(Index::PersonTag, &format!("{person}/"), 1)?.pop() {
        tables.person(&id)?
    } else {
        None
    };
    let person = PersonRecord {
        issuer: issuer.to_owned(),
        ..stored.unwrap_or_default()
    };
    // Release 0.6.0 stored no name for the people of a shared user, so nobody could list or delete them.
    if is_shared
        && tables.counters()?.format >= WITH_FORMER_NAMES
        && (person.id.is_empty()
            || tables
                .indexed(Index::ActsAs, &format!("{}/{}", user.name, person.id), 1)?
                .is_empty())
    {
        return Ok(Standing::default());
    }
    let is_renamed = !is_shared && !person.id.is_empty() && person.name != user.name;
    let role = if is_shared { &user.name } else { "" };
    let tags = BTreeSet::from_iter(tags.split(','));
    let mut standing = Standing::new(rules, person);
    standing.add(|person, _, rule| {
        let is_held =
            |(tag, source): (&String, &String)| tags.contains(&**tag) && !is_excluded(person, rule, source);
        person.revocations == 0 && !is_renamed && rule.user == role && rule.former_tags.iter().any(is_held)
    });
    Ok(standing)
}
