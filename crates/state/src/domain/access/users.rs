//! Applies the commands that add and delete users, grants and access keys, and checks who may send them.
//!
//! Invariant: at least one user may always administer the root. In a new cluster this is the user
//! [`ADMIN`](super::rights::ADMIN).

use minfs_proto::errors::refusals;
use minfs_proto::limits::{MAX_GRANTS, MAX_GROUPS, MAX_KEYS, check_user_name, is_membership_key};
use minfs_proto::path::CleanPath;
use minfs_proto::sign_on::{is_lasting_origin, is_origin};

use super::indexes::{holder_of, next_uid, replace_user, users_in};
use super::rights::{Access, first_user, is_below, is_follower, s3_actions, user};
use super::{people, sign_ins};
use crate::domain::command::{Applied, Outcome, Refusal, UserChange, UserOp};
use crate::domain::formats::{
    WITH_FLUSH_BEFORE_RIGHTS, WITH_SESSION_LIMITS, WITH_SIGN_ON, WITH_UNIQUE_KEY_IDS, WITH_USER_INDEXES,
};
use crate::domain::state::{Index, Key, Right, User};
use crate::domain::tables::{ReadTables, Tables};

/// The number of extra keys that a user may have for gateways of release 0.6.0, which store a group membership as a key.
/// Several versions of that key can exist at once: a new one is stored before the old one is deleted, and sign-ins may
/// overlap.
const MEMBERSHIP_VERSIONS: usize = 4;

/// Stores the record of the initial user `admin`. Afterwards `admin` can be changed like any other user.
pub(crate) fn begin<T: Tables>(tables: &mut T) -> Result<(), T::Error> {
    tables.put_user(&first_user())
}

/// Applies a change to a user. Before anything is written, `must_wait` is called with the paths at which the user may
/// lose rights. If it returns an outcome, the user stays unchanged and that outcome is the answer.
pub(crate) fn change<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    access: &Access,
    op: &UserOp,
    must_wait: impl FnOnce(&mut T, &[&str]) -> Result<Option<Outcome>, T::Error>,
) -> Result<Applied, T::Error> {
    let UserOp { user: name, change } = op;
    if let Err(refusal) = check_rights(access, name, change) {
        return Ok(Err(refusal));
    }
    let found = user(tables, name)?;
    if let UserChange::Add { uid, groups } = change {
        return add(tables, name, found.as_ref(), *uid, groups);
    }
    let revokes = *change == UserChange::Delete && tables.counters()?.format >= WITH_SIGN_ON;
    let Some(mut user) = found.clone() else {
        if revokes && sign_ins::revoke(tables, now_ms, name, None)? {
            return Ok(Ok(Outcome::Changed));
        }
        return Ok(Err(Refusal::not_found(format!("there is no user {name}"))));
    };
    if administers(&user) && !is_kept(&user, change) && !others_administer(tables, name)? {
        return Ok(Err(refusals::last_administrator(name).into()));
    }
    // A signed request names only the id of its key and not the user, so key ids must be unique across all users.
    if let UserChange::AddKey { id, .. } = change
        && tables.counters()?.format >= WITH_UNIQUE_KEY_IDS
        && holder_of(tables, id)?.is_some()
    {
        return Ok(Err(Refusal::already_exists(format!("key already exists: {id}"))));
    }
    let max_keys = max_keys(tables.counters()?.format, &user, change);
    let is_about_root =
        *change == UserChange::Delete || matches!(change, UserChange::Revoke { path } if path.is_root());
    let ends_backup = is_about_root && is_follower(tables, name)?;
    if let Err(refusal) = edit(&mut user, now_ms, change, max_keys)
        && !ends_backup
    {
        return Ok(Err(refusal));
    }
    let grants;
    let at_stake = match change {
        _ if takes_nothing(tables, op)? => Vec::new(),
        UserChange::Grant { path, .. } | UserChange::Revoke { path } => vec![path.as_str()],
        UserChange::Delete | UserChange::DeleteKey { .. } => {
            grants = people::grants_of(tables, &user)?;
            grants.keys().map(String::as_str).collect()
        }
        UserChange::Add { .. }
        | UserChange::AddKey { .. }
        | UserChange::GrantBackup
        | UserChange::LimitS3(_)
        | UserChange::LabelKey { .. } => Vec::new(),
    };
    if let Some(leased) = must_wait(tables, &at_stake)? {
        return Ok(Ok(leased));
    }
    if ends_backup || *change == UserChange::GrantBackup {
        tables.set_indexed(
            Index::Follower,
            &format!("{name}/"),
            (!ends_backup).then_some(name),
        )?;
    }
    if let UserChange::LimitS3(by_bucket) = change {
        let lines = String::from_iter(
            by_bucket
                .iter()
                .map(|(bucket, list)| format!("{bucket} {list}\n")),
        );
        let lines = Some(lines.as_str()).filter(|lines| !lines.is_empty());
        tables.set_indexed(Index::S3Actions, &format!("{name}/"), lines)?;
    } else if *change == UserChange::Delete && !s3_actions(tables, name)?.is_empty() {
        tables.set_indexed(Index::S3Actions, &format!("{name}/"), None)?;
    }
    if revokes {
        sign_ins::revoke(tables, now_ms, name, Some(&user))?;
    }
    if let (UserChange::AddKey { id, .. }, Some(session)) = (change, access.session_of(name)) {
        sign_ins::keep_for_key(tables, session, id)?;
    }
    replace_user(
        tables,
        name,
        found.as_ref(),
        (*change != UserChange::Delete).then_some(&user),
    )?;
    Ok(Ok(Outcome::Changed))
}

/// Deletes the user or person `name` as `minfs user delete` does, unless that command would be refused. A restore calls
/// this before the cluster starts.
///
/// # Errors
/// Fails if the tables cannot be read or written.
pub fn delete<T: Tables>(tables: &mut T, now_ms: i64, name: &str) -> Result<(), T::Error> {
    let op = UserOp {
        user: name.to_owned(),
        change: UserChange::Delete,
    };
    change(tables, now_ms, Access::EVERYTHING, &op, |_, _| Ok(None)).map(drop)
}

/// Returns the number of keys at which `change` can add no further one. The keys that single sign-on needs come on top of
/// the limit. Otherwise a user with the maximum number of keys could not sign in.
fn max_keys(format: u32, user: &User, change: &UserChange) -> usize {
    let is_membership = matches!(change, UserChange::AddKey { id, .. } if is_membership_key(id));
    let one_if = |is_kind: fn(&str) -> bool| usize::from(user.keys.iter().any(|key| is_kind(&key.id)));
    if is_membership && format >= WITH_SESSION_LIMITS {
        MAX_KEYS + MEMBERSHIP_VERSIONS
    } else if format >= WITH_USER_INDEXES {
        MAX_KEYS + one_if(is_origin) + one_if(is_membership_key)
    } else {
        MAX_KEYS
    }
}

/// Returns whether a change leaves all rights that its user has in a mount intact. In that case the leases of the
/// user's mounts are not recalled, because an unresponsive mount would miss the recall and lose its session for no
/// reason.
pub(crate) fn takes_nothing<T: ReadTables>(tables: &T, op: &UserOp) -> Result<bool, T::Error> {
    let (path, new) = match &op.change {
        _ if tables.counters()?.format < WITH_FLUSH_BEFORE_RIGHTS => return Ok(false),
        UserChange::Grant { path, right } => (path.as_str(), Some(*right)),
        UserChange::Revoke { path } => (path.as_str(), None),
        UserChange::LimitS3(_) => return Ok(true),
        _ => return Ok(false),
    };
    let mut grants = user(tables, &op.user)?.map(|it| it.grants).unwrap_or_default();
    let old = grants.remove(path);
    let above = grants.iter().filter(|(at, _)| is_below(path, at));
    Ok(old <= new.max(above.map(|(_, right)| *right).max()))
}

/// Replaces the encrypted secret of a key. A key that was deleted meanwhile stays deleted.
pub(crate) fn reseal<T: Tables>(
    tables: &mut T,
    name: &str,
    id: &str,
    sealed: &[u8],
) -> Result<Applied, T::Error> {
    if let Some(mut user) = tables.user(name)?
        && let Some(key) = user.keys.iter_mut().find(|key| key.id == id)
    {
        key.sealed = sealed.to_vec();
        tables.put_user(&user)?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Records that these keys, each given by its user and its id, were used at `now_ms`.
pub(crate) fn note_uses<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    keys: &[(String, String)],
) -> Result<Applied, T::Error> {
    for (name, id) in keys {
        if let Some(mut user) = tables.user(name)?
            && let Some(key) = user.keys.iter_mut().find(|key| key.id == *id)
        {
            key.used_ms = now_ms;
            tables.put_user(&user)?;
        }
    }
    Ok(Ok(Outcome::Changed))
}

/// Checks that the caller may make `change` to the user `name`. The administrator of a path may change grants there,
/// and users with a certificate may manage their own keys. All other changes require the right to administer the root.
fn check_rights(access: &Access, name: &str, change: &UserChange) -> Result<(), Refusal> {
    match change {
        UserChange::Grant { path, .. } | UserChange::Revoke { path } => {
            access.check_path(Right::Administer, path.as_str())
        }
        // The console gives the person only a key that is derived from this one, and that has the rights of her session.
        UserChange::AddKey { id, .. } if is_lasting_origin(id) && access.session_of(name).is_some() => Ok(()),
        UserChange::AddKey { .. } | UserChange::DeleteKey { .. } | UserChange::LabelKey { .. }
            if access.is_in_person(name) =>
        {
            Ok(())
        }
        UserChange::Add { .. }
        | UserChange::Delete
        | UserChange::AddKey { .. }
        | UserChange::DeleteKey { .. }
        | UserChange::GrantBackup
        | UserChange::LimitS3(_)
        | UserChange::LabelKey { .. } => access.check_path(Right::Administer, "/"),
    }
}

fn add<T: Tables>(
    tables: &mut T,
    name: &str,
    found: Option<&User>,
    uid: Option<u32>,
    groups: &[u32],
) -> Result<Applied, T::Error> {
    if let Err(why) = check_user_name(name) {
        return Ok(Err(Refusal::invalid_argument(why)));
    }
    if found.is_some() {
        return Ok(Err(Refusal::already_exists(format!(
            "user already exists: {name}"
        ))));
    }
    if groups.len() > MAX_GROUPS {
        return Ok(Err(Refusal::invalid_argument(format!(
            "a user can have at most {MAX_GROUPS} groups: {name}"
        ))));
    }
    let uid = match uid {
        Some(uid) => uid,
        None => next_uid(tables)?,
    };
    let user = User {
        name: name.to_owned(),
        uid,
        groups: groups.to_vec(),
        grants: Default::default(),
        keys: Vec::new(),
    };
    replace_user(tables, name, None, Some(&user))?;
    Ok(Ok(Outcome::Changed))
}

fn edit(user: &mut User, now_ms: i64, change: &UserChange, max_keys: usize) -> Result<(), Refusal> {
    let name = &user.name;
    let too_many = |most: usize, what: &str| Err(refusals::too_many_of_user(most, what, name).into());
    match change {
        UserChange::Add { .. } | UserChange::Delete | UserChange::GrantBackup | UserChange::LimitS3(_) => {}
        UserChange::Grant { path, right } => {
            user.grants.insert(path.to_string(), *right);
            if user.grants.len() > MAX_GRANTS {
                return too_many(MAX_GRANTS, "grants");
            }
        }
        UserChange::Revoke { path } => {
            if user.grants.remove(path.as_str()).is_none() {
                return Err(Refusal::not_found(format!(
                    "{name} has no grant at {path}{}",
                    nearest(user, path)
                )));
            }
        }
        UserChange::AddKey { id, sealed } => {
            if user.keys.iter().any(|key| key.id == *id) {
                return Err(Refusal::already_exists(format!("key already exists: {id}")));
            }
            if user.keys.len() >= max_keys {
                return too_many(MAX_KEYS, "keys");
            }
            user.keys.push(Key {
                id: id.clone(),
                sealed: sealed.clone(),
                since_ms: now_ms,
                ..Key::default()
            });
        }
        UserChange::LabelKey { id, label } => match user.keys.iter_mut().find(|key| key.id == *id) {
            Some(key) => key.label.clone_from(label),
            None => return Err(Refusal::not_found(format!("{name} has no key {id}"))),
        },
        UserChange::DeleteKey { id } => {
            let before = user.keys.len();
            user.keys.retain(|key| key.id != *id);
            if user.keys.len() == before {
                return Err(Refusal::not_found(format!("{name} has no key {id}")));
            }
        }
    }
    Ok(())
}

/// Returns a suffix for an error message that names the user's nearest grant above `path`, if there is one. An
/// inherited right can only be revoked at the path where it was granted.
fn nearest(user: &User, path: &CleanPath) -> String {
    let parent_of = |path: &CleanPath| path.split_last().map(|(parent, _)| parent);
    let mut above = std::iter::successors(parent_of(path), parent_of);
    let found = above.find(|parent| user.grants.contains_key(parent.as_str()));
    found.map_or(String::new(), |parent| format!(", but one at {parent}"))
}

fn administers(user: &User) -> bool {
    user.grants.get("/") == Some(&Right::Administer)
}

/// Returns whether a user who administers the root still does so after `change`.
fn is_kept(user: &User, change: &UserChange) -> bool {
    match change {
        UserChange::Delete => false,
        UserChange::Revoke { path } => !path.is_root(),
        UserChange::Grant { path, right } => !path.is_root() || *right == Right::Administer,
        UserChange::Add { .. }
        | UserChange::AddKey { .. }
        | UserChange::DeleteKey { .. }
        | UserChange::GrantBackup
        | UserChange::LimitS3(_)
        | UserChange::LabelKey { .. } => administers(user),
    }
}

fn others_administer<T: ReadTables>(tables: &T, name: &str) -> Result<bool, T::Error> {
    // The index leaves out the people of single sign-on, who can lose their rights at any time.
    let users = if tables.counters()?.format >= WITH_USER_INDEXES {
        users_in(tables, Index::Administrator, "", 2)?
    } else {
        tables.users()?
    };
    Ok(users.iter().any(|user| user.name != name && administers(user)))
}
