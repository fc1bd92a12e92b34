//! Finds users by their keys, uids and grants, so that the cost of a request does not grow with the number of users.
//!
//! Invariant: from [`WITH_USER_INDEXES`] on, the indexes hold exactly the entries of the stored users. In an older
//! format, a lookup computes the entries from all users.

use std::collections::BTreeSet;

use minfs_proto::sign_on::person_of;
use xxhash_rust::xxh3::xxh3_128;

use crate::domain::formats::{WITH_RETIRED_UIDS, WITH_USER_INDEXES};
use crate::domain::state::{Index, Right, User};
use crate::domain::tables::{ReadTables, Tables};

/// The number of bytes of a path that the key of an index has.
const PATH_IN_KEY: usize = 400;

fn uid_key(uid: u32) -> String {
    format!("{:08x}/", !uid)
}

fn beginning(path: &str) -> &str {
    &path[..path.floor_char_boundary(PATH_IN_KEY)]
}

/// Returns the keys under which the indexes name `user`.
fn entries_of(user: &User) -> BTreeSet<(Index, String)> {
    let name = &user.name;
    let mut entries = BTreeSet::from_iter(
        user.keys
            .iter()
            .map(|key| (Index::Key, format!("{}/{name}", key.id))),
    );
    entries.insert((Index::Uid, format!("{}{name}", uid_key(user.uid))));
    if let Some(person) = person_of(&user.groups) {
        entries.insert((Index::UserOfPerson, format!("{person}/{name}")));
    } else if user.grants.get("/") == Some(&Right::Administer) {
        entries.insert((Index::Administrator, name.clone()));
    }
    entries
}

/// Creates the indexes for the users of an older format.
pub(crate) fn begin<T: Tables>(tables: &mut T) -> Result<(), T::Error> {
    for user in tables.users()? {
        update(tables, &user.name, None, Some(&user))?;
    }
    Ok(())
}

/// Replaces the record `old` of the user `name` with `new`, and updates the indexes.
pub(super) fn replace_user<T: Tables>(
    tables: &mut T,
    name: &str,
    old: Option<&User>,
    new: Option<&User>,
) -> Result<(), T::Error> {
    if tables.counters()?.format >= WITH_USER_INDEXES {
        update(tables, name, old, new)?;
    }
    if let (Some(deleted), None) = (old, new)
        && tables.counters()?.format >= WITH_RETIRED_UIDS
    {
        retire_uid(tables, deleted.uid, name)?;
    }
    match new {
        Some(user) => tables.put_user(user),
        None => tables.remove_user(name),
    }
}

/// Records that the user `name` had `uid`, so that no new user gets it.
///
/// # Errors
/// Fails if the tables cannot be written.
pub fn retire_uid<T: Tables>(tables: &mut T, uid: u32, name: &str) -> Result<(), T::Error> {
    tables.set_indexed(Index::RetiredUid, &uid_key(uid), Some(name))
}

/// Returns the uid in a key of [`Index::RetiredUid`].
pub fn retired_uid(key: &str) -> Option<u32> {
    let inverted = u32::from_str_radix(key.trim_end_matches('/'), 16).ok()?;
    Some(!inverted)
}

/// Changes the record of the user `name`, if it exists. A restore calls this before the cluster starts.
///
/// # Errors
/// Fails if the tables cannot be read or written.
pub fn edit_user<T: Tables>(
    tables: &mut T,
    name: &str,
    edit: impl FnOnce(&mut User),
) -> Result<(), T::Error> {
    let Some(old) = tables.user(name)? else {
        return Ok(());
    };
    let mut new = old.clone();
    edit(&mut new);
    replace_user(tables, name, Some(&old), Some(&new))
}

fn update<T: Tables>(
    tables: &mut T,
    name: &str,
    old: Option<&User>,
    new: Option<&User>,
) -> Result<(), T::Error> {
    let [before, after] = [old, new].map(|user| user.map(entries_of).unwrap_or_default());
    for entry @ (index, key) in before.symmetric_difference(&after) {
        tables.set_indexed(*index, key, after.contains(entry).then_some(name))?;
    }
    let [before, after] =
        [old, new].map(|user| BTreeSet::from_iter(user.into_iter().flat_map(|user| user.grants.keys())));
    for path in before.symmetric_difference(&after) {
        let key = format!("{} {:032x}", beginning(path), xxh3_128(path.as_bytes()));
        let stored = tables
            .indexed(Index::GrantedPath, &key, 1)?
            .pop()
            .filter(|(found, _)| *found == key);
        let count: u64 = stored
            .and_then(|(_, value)| value.split('/').next()?.parse().ok())
            .unwrap_or(0);
        let count = if after.contains(path) {
            count + 1
        } else {
            count.saturating_sub(1)
        };
        tables.set_indexed(
            Index::GrantedPath,
            &key,
            (count > 0).then_some(&format!("{count}{path}")),
        )?;
    }
    Ok(())
}

/// Returns up to `limit` users whose keys in `index` begin with `prefix`.
pub(super) fn users_in<T: ReadTables>(
    tables: &T,
    index: Index,
    prefix: &str,
    limit: usize,
) -> Result<Vec<User>, T::Error> {
    if tables.counters()?.format >= WITH_USER_INDEXES {
        let entries = tables.indexed(index, prefix, limit)?;
        return entries
            .iter()
            .filter_map(|(_, name)| tables.user(name).transpose())
            .collect();
    }
    let key_of = |user: &User| {
        entries_of(user)
            .into_iter()
            .find(|(own, key)| *own == index && key.starts_with(prefix))
    };
    let mut users = tables.users()?;
    users.retain(|user| key_of(user).is_some());
    users.sort_by_cached_key(key_of);
    users.truncate(limit);
    Ok(users)
}

/// Returns the user who has the key `id`. Release 0.3.0 allowed two users to have the same key id. In that case the
/// older key wins.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn holder_of<T: ReadTables>(tables: &T, id: &str) -> Result<Option<User>, T::Error> {
    let since = |user: &User| user.keys.iter().find(|key| key.id == id).map(|key| key.since_ms);
    Ok(users_in(tables, Index::Key, &format!("{id}/"), usize::MAX)?
        .into_iter()
        .min_by_key(since))
}

/// Returns the uid for a new user. Files keep the uid of a deleted user, so it is not given out again.
pub(super) fn next_uid<T: ReadTables>(tables: &T) -> Result<u32, T::Error> {
    const FIRST: u32 = 1000;
    /// `nobody`, who owns what anonymous requests create, and the invalid uids of 16 and 32 bits.
    const RESERVED: [u32; 3] = [65_534, 65_535, u32::MAX];
    let after = |uid: u32| uid.saturating_add(1).max(FIRST);
    let highest = users_in(tables, Index::Uid, "", 1)?.pop();
    let mut uid = highest.map_or(FIRST, |user| after(user.uid));
    if tables.counters()?.format < WITH_RETIRED_UIDS {
        return Ok(uid);
    }
    if let Some((key, _)) = tables.indexed(Index::RetiredUid, "", 1)?.pop()
        && let Some(retired) = retired_uid(&key)
    {
        uid = uid.max(after(retired));
    }
    let is_in = |index, uid| tables.indexed(index, &uid_key(uid), 1).map(|it| !it.is_empty());
    // Somebody may have chosen the highest uid. Then the search goes on at the lowest.
    while RESERVED.contains(&uid) || is_in(Index::Uid, uid)? || is_in(Index::RetiredUid, uid)? {
        uid = uid.wrapping_add(1).max(FIRST);
    }
    Ok(uid)
}

/// Returns a user with this uid.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn with_uid<T: ReadTables>(tables: &T, uid: u32) -> Result<Option<User>, T::Error> {
    /// Of up to this many users who share a uid, the last name counts.
    const SHARING: usize = 64;
    Ok(users_in(tables, Index::Uid, &uid_key(uid), SHARING)?.pop())
}

/// Returns at least the paths that begin with `prefix`, and at which some user has a grant.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn granted_paths<T: ReadTables>(tables: &T, prefix: &str) -> Result<BTreeSet<String>, T::Error> {
    if tables.counters()?.format < WITH_USER_INDEXES {
        return Ok(tables
            .users()?
            .into_iter()
            .flat_map(|user| user.grants.into_keys())
            .collect());
    }
    let entries = tables.indexed(Index::GrantedPath, beginning(prefix), usize::MAX)?;
    Ok(entries
        .iter()
        .map(|(_, value)| value.trim_start_matches(char::is_numeric).to_owned())
        .collect())
}
