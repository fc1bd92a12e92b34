//! Decides whether a verified token may begin a sign-in, and what it changes in the record of its person. This module
//! only reads; [`sign_ins`](super::sign_ins) stores the result.
//!
//! Invariants: an older token never undoes what a newer token or a revocation has said. A sign-in never takes over the
//! user of another person, or a user that an operator has added.

use std::collections::BTreeSet;

use minfs_proto::admin::{Claims, SignOnProvider, VerifiedToken};
use minfs_proto::raft::{LostValue, NewestClaims, PersonRecord, SignInRecord};
use minfs_proto::sign_on::{AHEAD, USERINFO, person_of};

use super::indexes::users_in;
use super::people::{counts, named};
use crate::domain::command::Refusal;
use crate::domain::formats::WITH_FORMER_NAMES;
use crate::domain::state::Index;
use crate::domain::tables::ReadTables;

/// The maximum number of lost values that are remembered for one person and audience.
const MAX_LOST: usize = 256;

/// The reason why a token begins no sign-in.
#[derive(Debug, PartialEq)]
pub enum Rejection {
    /// No rule admits the token. The rules miss these claims.
    NoRule(BTreeSet<String>),
    /// The person needs a user, and the token has no name for it.
    NoName,
    /// Any other reason.
    Refused(Refusal),
}

impl Rejection {
    /// The rejection of a token that a newer one has contradicted.
    pub fn outdated() -> Rejection {
        Rejection::Refused(Refusal::permission_denied(
            "a later token has shown that the rules do not admit its person any more: get a new one",
        ))
    }
}

/// Returns the record of the token's person as it is after this token, at the Unix time `now`.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn person_after<T: ReadTables>(
    tables: &T,
    provider: &SignOnProvider,
    token: &VerifiedToken,
    now: u64,
) -> Result<PersonRecord, T::Error> {
    let mut person = match tables.person(token.person())? {
        Some(person) => person,
        None => first_record(tables, token)?,
    };
    person.issuer.clone_from(&token.issuer);
    person.is_unseen = false;
    if person.revoked > now + AHEAD {
        // The leader's clock was ahead at the revocation.
        person.revoked = now;
    }
    let at = token.order(now);
    let is_newest = token.is_fresh || person.newest.values().all(|newest| newest.at <= at);
    if (person.name.is_empty() || token.renames && is_newest) && person.name != token.name {
        person.name.clone_from(&token.name);
        person.has_user = tables
            .user(&token.name)?
            .is_some_and(|user| is_own(token, &user.groups));
    }
    if token.issued != 0 {
        if at > person.last_issued {
            person.clock_ahead = at.saturating_sub(now);
        }
        person.last_issued = person.last_issued.max(at).min(now + AHEAD);
    }
    let claims = without_lost(&person, token, at);
    for source in [&*token.audience]
        .into_iter()
        .chain(token.is_fresh.then_some(USERINFO))
    {
        let newest = person.newest.entry(source.to_owned()).or_default();
        let mut claims = claims.clone();
        if let Some(known) = newest
            .claims
            .as_ref()
            .filter(|_| !token.is_fresh && at == newest.at)
        {
            // Of two tokens from the same second, neither is known to be newer, so only what both say counts.
            claims.retain(|name, value| known.has(name, value));
        }
        if token.is_fresh || at >= newest.at {
            replace_claims(newest, provider, source, claims, at);
        }
    }
    Ok(person)
}

fn is_own(token: &VerifiedToken, groups: &[u32]) -> bool {
    person_of(groups).is_some_and(|id| token.identities.contains(&id))
}

/// Returns when the token's name was last deleted while the cluster knew nobody by that name.
fn deletion_of_name<T: ReadTables>(tables: &T, token: &VerifiedToken) -> Result<Option<u64>, T::Error> {
    if tables.counters()?.format < WITH_FORMER_NAMES {
        return Ok(None);
    }
    let unseen = named(tables, &token.name)?.into_iter().filter(|it| it.is_unseen);
    Ok(unseen.map(|it| it.revoked).max())
}

/// Makes the record of a person from what a deletion or an earlier release has left under her name or her identities.
fn first_record<T: ReadTables>(tables: &T, token: &VerifiedToken) -> Result<PersonRecord, T::Error> {
    let mut person = PersonRecord {
        id: token.person().to_owned(),
        ..PersonRecord::default()
    };
    if let Some(revoked) = deletion_of_name(tables, token)? {
        person.revoked = revoked;
        person.revocations = 1;
    }
    for id in &token.identities {
        if let Some(revoked) = tables.person(id)? {
            person.revoked = revoked.revoked;
            person.revocations = revoked.revocations;
        }
        let users = users_in(tables, Index::UserOfPerson, &format!("{id}/"), usize::MAX)?;
        if let Some(user) = users.into_iter().max_by_key(|user| !user.grants.is_empty()) {
            person.name = user.name;
            person.has_user = true;
        }
    }
    Ok(person)
}

/// Returns the token's claims without the values that a newer token for another audience has lost.
fn without_lost(person: &PersonRecord, token: &VerifiedToken, at: u64) -> Claims {
    let mut claims = token.claims.clone().unwrap_or_default();
    let others = person
        .newest
        .iter()
        .filter(|(source, _)| !token.is_fresh && **source != token.audience);
    let lost = others
        .flat_map(|(_, newest)| &newest.lost)
        .filter(|lost| lost.at > at);
    let lost = BTreeSet::from_iter(lost.map(|lost| (&*lost.claim, &lost.value)));
    claims.retain(|name, value| !lost.contains(&(name, value)));
    claims
}

fn replace_claims(
    newest: &mut NewestClaims,
    provider: &SignOnProvider,
    source: &str,
    claims: Claims,
    at: u64,
) {
    newest.lost.retain(|lost| !claims.has(&lost.claim, &lost.value));
    let old = newest.claims.iter().flat_map(|old| &old.by_name);
    let comparable = old.filter(|(_, claim)| source == USERINFO || !claim.is_from_userinfo);
    let values = comparable.flat_map(|(name, claim)| claim.values().map(move |value| (name, value)));
    for (name, value) in values
        .filter(|(name, value)| !claims.has(name, value))
        .take(4 * MAX_LOST)
    {
        if provider.rules.iter().any(|rule| rule.asks_for(name, value)) {
            newest.lost.push(LostValue {
                claim: name.clone(),
                value: value.clone(),
                at,
            });
        }
    }
    newest.lost.drain(..newest.lost.len().saturating_sub(MAX_LOST));
    newest.claims = Some(claims);
    newest.at = at;
}

/// Returns the sign-in that `token` begins. `person` comes from [`person_after`]. Among the rules that `role` selects,
/// those with grants take precedence over those that name a user.
///
/// # Errors
/// The outer error means that the tables cannot be read.
pub fn admit<T: ReadTables>(
    tables: &T,
    provider: &SignOnProvider,
    person: &PersonRecord,
    token: &VerifiedToken,
    role: &str,
    now: u64,
) -> Result<Result<SignInRecord, Rejection>, T::Error> {
    let claims = token.claims.clone().unwrap_or_default();
    let matching = provider.rules_of(role).filter(|rule| rule.admits(&claims));
    let Some(rule) = matching.min_by_key(|rule| !rule.user.is_empty()) else {
        let conditions = provider.rules_of(role).flat_map(|rule| &rule.conditions);
        let unmet = conditions
            .filter(|it| !it.is_met(&claims))
            .map(|it| it.claim.clone());
        return Ok(Err(Rejection::NoRule(unmet.collect())));
    };
    let is_shared = !rule.user.is_empty();
    let sign_in = SignInRecord {
        person: person.id.clone(),
        revocations: person.revocations,
        user: if is_shared { &rule.user } else { &person.name }.clone(),
        is_shared,
        audience: token.audience.clone(),
        claims: Some(without_lost(person, token, token.order(now))),
        ..SignInRecord::default()
    };
    if token.lacks_name && !is_shared && !person.has_user {
        return Ok(Err(Rejection::NoName));
    }
    if let Err(refusal) = check(tables, person, token, &sign_in, now)? {
        return Ok(Err(Rejection::Refused(refusal)));
    }
    if !provider
        .rules
        .iter()
        .any(|rule| counts(person, provider, rule, &sign_in))
    {
        return Ok(Err(Rejection::outdated()));
    }
    Ok(Ok(sign_in))
}

/// Checks that the token is newer than the person's revocation, and that she may have the user of `sign_in`.
pub(super) fn check<T: ReadTables>(
    tables: &T,
    person: &PersonRecord,
    token: &VerifiedToken,
    sign_in: &SignInRecord,
    now: u64,
) -> Result<Result<(), Refusal>, T::Error> {
    let name = &sign_in.user;
    let is_after = |revoked: u64| token.is_fresh || (revoked + 1..=now + AHEAD).contains(&token.issued);
    // A deletion in the future comes from a wrong clock, and must not block its name until then.
    let of_name = deletion_of_name(tables, token)?.filter(|revoked| *revoked <= now + AHEAD);
    let is_outdated = sign_in.revocations != person.revocations
        || person.revocations > 0 && !is_after(person.revoked)
        || of_name.is_some_and(|revoked| !is_after(revoked));
    let is_hers = |groups: &[u32]| {
        is_own(token, groups) || person.has_user && person.name == *name && person_of(groups).is_some()
    };
    let why = match tables.user(name)? {
        _ if is_outdated => {
            "an administrator has deleted this person, and the token is not from a later time (iat): get a new one".to_owned()
        }
        None if sign_in.is_shared => format!("the user {name} of the matching rule does not exist"),
        Some(user) if sign_in.is_shared && person_of(&user.groups).is_some() => {
            format!("the user {name} of the matching rule belongs to one person, and cannot be shared")
        }
        Some(user) if !sign_in.is_shared && !is_hers(&user.groups) => {
            format!("the user {name} is somebody else: an administrator must delete it first, which ends all keys of that person, also under a new name")
        }
        Some(_) | None => return Ok(Ok(())),
    };
    Ok(Err(Refusal::permission_denied(why)))
}
