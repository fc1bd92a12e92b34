//! Applies the commands of single sign-on: stores the rules, records tokens and sign-ins, and revokes people.
//!
//! Invariant: a sign-in is stored while a key or a link can refer to it. The record of a person is never removed, so
//! that her revocation outlives all her tokens.

use minfs_proto::admin::{SealedKey, SignOnRules};
use minfs_proto::raft::{PersonRecord, RecordToken, SignInRecord};
use minfs_proto::sign_on::{RECORDED, groups_of, is_origin, person_of, tag_of_person};
use prost::Message;
use xxhash_rust::xxh3::xxh3_128;

use super::admission::{check, person_after};
use super::indexes::{next_uid, replace_user, users_in};
use super::people::{named, owner_of};
use crate::domain::command::{Applied, Outcome, Refusal};
use crate::domain::formats::WITH_FORMER_NAMES;
use crate::domain::state::{Index, Key, RuleSet, User};
use crate::domain::tables::{ReadTables, Tables};

/// The number of different sign-ins of a person that make up the rights of her user.
const RECENT: usize = 16;

/// The number of expired sign-ins that each new sign-in reviews.
const REVIEWED: usize = 4;

/// After this many seconds, an expired sign-in that is still needed is reviewed again.
const REVIEWED_AGAIN: u64 = 7 * 24 * 3600;

/// Converts the time of a command to Unix seconds.
pub fn seconds(now_ms: i64) -> u64 {
    now_ms.max(0).unsigned_abs() / 1000
}

/// Returns the fields that all sign-ins with one id have in common.
fn essence(sign_in: &SignInRecord) -> SignInRecord {
    SignInRecord {
        until: 0,
        keys: Vec::new(),
        ..sign_in.clone()
    }
}

/// Returns the id of a sign-in, which becomes the end of the ids of its keys.
pub fn id_of(sign_in: &SignInRecord) -> String {
    format!(
        "{RECORDED}{:024}",
        xxh3_128(&essence(sign_in).encode_to_vec()) % 10u128.pow(24)
    )
}

pub(crate) fn set_rules<T: Tables>(tables: &mut T, rules: &SignOnRules) -> Result<Applied, T::Error> {
    if tables.sign_on_rules(RuleSet::First)?.is_none() {
        tables.put_sign_on_rules(RuleSet::First, rules)?;
    }
    tables.put_sign_on_rules(RuleSet::Current, rules)?;
    Ok(Ok(Outcome::Changed))
}

/// Records a token. The node that proposed the command has judged it, so this checks only what may have changed since.
pub(crate) fn record<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    command: &RecordToken,
) -> Result<Applied, T::Error> {
    let now = seconds(now_ms);
    let rules = tables.sign_on_rules(RuleSet::Current)?.unwrap_or_default();
    let Some((token, provider)) = command
        .token
        .as_ref()
        .and_then(|token| Some((token, rules.of_issuer(&token.issuer)?)))
    else {
        return Ok(Err(Refusal::permission_denied("the provider was deleted")));
    };
    let mut person = person_after(tables, provider, token, now)?;
    if let Some(sign_in) = &command.sign_in {
        if let Err(refusal) = check(tables, &person, token, sign_in, now)? {
            return Ok(Err(refusal));
        }
        let id = id_of(sign_in);
        let stored = tables.sign_in(&id)?;
        if stored
            .as_ref()
            .is_some_and(|stored| essence(stored) != essence(sign_in))
        {
            return Ok(Err(Refusal::permission_denied("another sign-in has the same id")));
        }
        if stored.as_ref().is_none_or(|stored| stored.until < sign_in.until) {
            keep_until(
                tables,
                &id,
                stored.unwrap_or_else(|| essence(sign_in)),
                sign_in.until,
            )?;
        }
        prepare_user(tables, now_ms, sign_in, command)?;
        person.has_user |= !sign_in.is_shared && person.name == sign_in.user;
        person.signed_in = now;
        person.recent.retain(|recent| *recent != id);
        person.recent.push(id);
        person.recent.drain(..person.recent.len().saturating_sub(RECENT));
    }
    store_person(tables, &person)?;
    // Both the leader's clock and the provider's must say that a sign-in has expired.
    review_expired(tables, now.min(token.order(now)))?;
    Ok(Ok(Outcome::Changed))
}

/// Creates the user of `sign_in` and the key from which its temporary keys are derived, if they are missing.
fn prepare_user<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    sign_in: &SignInRecord,
    command: &RecordToken,
) -> Result<(), T::Error> {
    let old = tables.user(&sign_in.user)?;
    let mut user = match &old {
        Some(user) => user.clone(),
        None => User {
            name: sign_in.user.clone(),
            uid: next_uid(tables)?,
            groups: groups_of(&sign_in.person),
            grants: [].into(),
            keys: Vec::new(),
        },
    };
    if sign_in.is_shared {
        tables.set_indexed(
            Index::ActsAs,
            &format!("{}/{}", user.name, sign_in.person),
            Some(&sign_in.person),
        )?;
    } else {
        // These are copies from an earlier release.
        user.grants.clear();
    }
    user.keys.retain(|key| key.id != command.unreadable_origin);
    if let Some(SealedKey { id, sealed }) = command.origin.clone()
        && !user.keys.iter().any(|key| is_origin(&key.id))
    {
        user.keys.push(Key {
            id,
            sealed,
            since_ms: now_ms,
            ..Key::default()
        });
    }
    if old.as_ref() != Some(&user) {
        replace_user(tables, &user.name, old.as_ref(), Some(&user))?;
    }
    Ok(())
}

pub(super) fn store_person<T: Tables>(tables: &mut T, person: &PersonRecord) -> Result<(), T::Error> {
    let PersonRecord { id, name, .. } = person;
    match tables.person(id)? {
        Some(old) if old.name == *name => return tables.put_person(person),
        Some(old) => {
            let key = format!("{}/{id}", old.name);
            tables.set_indexed(Index::PersonName, &key, None)?;
            if tables.counters()?.format >= WITH_FORMER_NAMES {
                tables.set_indexed(Index::FormerName, &key, Some(id))?;
            }
        }
        None => tables.set_indexed(Index::PersonTag, &format!("{}/{id}", tag_of_person(id)), Some(id))?,
    }
    tables.set_indexed(Index::PersonName, &format!("{name}/{id}"), Some(id))?;
    tables.put_person(person)
}

fn expiry_key(until: u64, id: &str) -> String {
    format!("{until:020}/{id}")
}

fn keep_until<T: Tables>(
    tables: &mut T,
    id: &str,
    sign_in: SignInRecord,
    until: u64,
) -> Result<(), T::Error> {
    tables.set_indexed(Index::SignInExpiry, &expiry_key(sign_in.until, id), None)?;
    tables.set_indexed(Index::SignInExpiry, &expiry_key(until, id), Some(id))?;
    tables.set_sign_in(id, Some(&SignInRecord { until, ..sign_in }))
}

fn review_expired<T: Tables>(tables: &mut T, now: u64) -> Result<(), T::Error> {
    let end = expiry_key(now, "");
    let oldest = tables.indexed(Index::SignInExpiry, "", REVIEWED)?;
    for (key, id) in oldest.iter().filter(|(key, _)| *key < end) {
        let mut sign_in = tables.sign_in(id)?.unwrap_or_default();
        forget_deleted_keys(tables, &mut sign_in)?;
        let is_recent = tables
            .person(&sign_in.person)?
            .is_some_and(|person| person.recent.contains(id));
        if is_recent || !sign_in.keys.is_empty() {
            keep_until(tables, id, sign_in, now + REVIEWED_AGAIN)?;
        } else {
            tables.set_indexed(Index::SignInExpiry, key, None)?;
            tables.set_sign_in(id, None)?;
        }
    }
    Ok(())
}

fn forget_deleted_keys<T: ReadTables>(tables: &T, sign_in: &mut SignInRecord) -> Result<(), T::Error> {
    let keys = tables
        .user(&sign_in.user)?
        .map(|user| user.keys)
        .unwrap_or_default();
    sign_in.keys.retain(|id| keys.iter().any(|key| key.id == *id));
    Ok(())
}

/// Keeps the sign-in `session` for as long as its user has the key `id`.
pub(super) fn keep_for_key<T: Tables>(tables: &mut T, session: &str, id: &str) -> Result<(), T::Error> {
    let Some(mut sign_in) = tables.sign_in(session)? else {
        return Ok(());
    };
    forget_deleted_keys(tables, &mut sign_in)?;
    sign_in.keys.push(id.to_owned());
    tables.set_sign_in(session, Some(&sign_in))
}

/// Revokes the person whose `user` is being deleted, and all other people called `name`. Returns
/// whether anybody had access.
pub(super) fn revoke<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    name: &str,
    user: Option<&User>,
) -> Result<bool, T::Error> {
    let mut people = match user {
        None => Vec::from_iter(
            named(tables, name)?
                .into_iter()
                .filter(|person| !person.recent.is_empty() || person.revocations == 0),
        ),
        Some(user) => {
            let unrecorded = person_of(&user.groups).map(|id| PersonRecord {
                id,
                name: name.to_owned(),
                ..PersonRecord::default()
            });
            let mut people = named(tables, name)?;
            let owner = owner_of(tables, user)?.or(unrecorded);
            people.retain(|person| !person.recent.is_empty() && Some(person) != owner.as_ref());
            people.extend(owner);
            people
        }
    };
    for person in &mut people {
        revoke_person(tables, now_ms, person, name)?;
    }
    Ok(!people.is_empty())
}

/// Ends all sign-ins, keys and tokens of `person`. `deleted_user` is the user that the same command deletes, or empty.
pub(super) fn revoke_person<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    person: &mut PersonRecord,
    deleted_user: &str,
) -> Result<(), T::Error> {
    delete_keys(tables, person, deleted_user)?;
    // The provider's clock may be ahead of the leader's.
    person.revoked = (seconds(now_ms) + person.clock_ahead).max(person.last_issued);
    person.revocations += 1;
    person.has_user &= person.name != deleted_user;
    person.recent.clear();
    person.newest.clear();
    store_person(tables, person)
}

/// Deletes the keys that `person` has under her other names, and those that she has recently made as a shared user.
fn delete_keys<T: Tables>(tables: &mut T, person: &PersonRecord, deleted_user: &str) -> Result<(), T::Error> {
    let own = users_in(
        tables,
        Index::UserOfPerson,
        &format!("{}/", person.id),
        usize::MAX,
    )?;
    for old in own.iter().filter(|user| user.name != deleted_user) {
        replace_user(
            tables,
            &old.name,
            Some(old),
            Some(&User {
                keys: Vec::new(),
                ..old.clone()
            }),
        )?;
    }
    for id in &person.recent {
        if let Some(sign_in) = tables
            .sign_in(id)?
            .filter(|it| it.is_shared && it.user != deleted_user)
            && let Some(old) = tables.user(&sign_in.user)?
        {
            let mut new = old.clone();
            new.keys.retain(|key| !sign_in.keys.contains(&key.id));
            replace_user(tables, &old.name, Some(&old), Some(&new))?;
        }
    }
    Ok(())
}
