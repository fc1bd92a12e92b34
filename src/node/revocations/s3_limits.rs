//! Narrows the access settings of buckets and the `s3_actions` of users to what newer backups allow, too.
//!
//! Invariant: nothing here gives access that the restored backup does not give.

use std::collections::{BTreeMap, BTreeSet};

use minfs_policy::narrowing::{narrowed_access, without_access_by_tags, without_acls, without_public_acls};
use minfs_proto::ids::InodeId;

use super::admissions::{Admission, Admissions, Bucket};
use crate::domain::access::bucket_index::{note_settings, settings_of};
use crate::domain::access::rights::real_path;
use crate::domain::objects::acls::Search;
use crate::domain::state::Index;
use crate::domain::tables::Tables;

/// The values that replace those of the restored backup.
#[derive(Clone, Default)]
pub(super) struct S3Limits {
    /// The name and the access settings of each bucket.
    buckets: BTreeMap<InodeId, (String, Vec<u8>)>,
    /// The stored `s3_actions`, by user.
    actions: BTreeMap<String, String>,
    /// Whether a newer state exists, in which any object may have become private.
    is_outdated: bool,
}

impl S3Limits {
    /// Adds what `newest` has taken away from the restored backup `own`. A bucket that `newest` lacks gives no
    /// access, because its last settings are not known. Neither does a renamed one, because a policy has no effect under
    /// another name, nor a policy that depends on tags, which may have changed.
    pub fn add(&mut self, own: &Admissions, newest: &Admissions) {
        self.is_outdated = true;
        for (inode, Bucket { name, .. }) in own.buckets.iter().chain(&newest.buckets) {
            if !own.directories.contains(inode) {
                continue;
            }
            let so_far = self
                .buckets
                .get(inode)
                .map_or(own.access_of(*inode), |(_, access)| access.as_slice());
            let mut narrowed = narrowed_access(so_far, newest.access_of(*inode));
            if let Some((then, now)) = own.buckets.get(inode).zip(newest.buckets.get(inode))
                && (then.parent, &then.name) != (now.parent, &now.name)
            {
                narrowed = narrowed_access(narrowed.as_deref().unwrap_or(so_far), &[]).or(narrowed);
            }
            if let Some(access) = without_access_by_tags(narrowed.as_deref().unwrap_or(so_far)).or(narrowed) {
                self.buckets.insert(*inode, (name.clone(), access));
            }
        }
        for (user, limits) in &newest.s3_actions {
            let so_far = self.actions.get(user).or(own.s3_actions.get(user));
            let so_far = so_far.map_or("", String::as_str);
            if own.has(user, &Admission::User)
                && let Some(actions) = narrowed_actions(so_far, limits)
            {
                self.actions.insert(user.clone(), actions);
            }
        }
    }

    /// Stores the narrowed values in the restored `tables`. Returns a sentence for each bucket in which it has
    /// suspended ACLs.
    pub fn repeat<T: Tables>(&self, tables: &mut T) -> Result<Vec<String>, T::Error> {
        for (inode, (_, access)) in &self.buckets {
            set_access(tables, *inode, access)?;
        }
        for (user, actions) in &self.actions {
            if tables.user(user)?.is_some() {
                tables.set_indexed(Index::S3Actions, &format!("{user}/"), Some(actions.as_str()))?;
            }
        }
        if self.is_outdated {
            suspend_acls(tables)
        } else {
            Ok(Vec::new())
        }
    }

    pub fn descriptions(&self) -> impl Iterator<Item = String> {
        let buckets = self
            .buckets
            .values()
            .map(|(name, _)| format!("the wider access to the bucket {name}"));
        buckets.chain(
            self.actions
                .keys()
                .map(|user| format!("the wider s3_actions of {user}")),
        )
    }
}

fn set_access<T: Tables>(tables: &mut T, bucket: InodeId, access: &[u8]) -> Result<(), T::Error> {
    if let Some(record) = tables.directory(bucket)?
        && let Some(mut entry) = tables.entry(record.parent, &record.name)?
        && entry.inode == bucket
    {
        note_settings(tables, bucket, &entry.attributes.access, access)?;
        entry.attributes.access = access.to_vec();
        tables.put_entry(record.parent, &record.name, &entry)?;
    }
    Ok(())
}

/// Suspends the public ACLs in each bucket that has an object with one, and all ACLs if an object has a grant for a user.
/// Returns a sentence for each of those buckets.
fn suspend_acls<T: Tables>(tables: &mut T) -> Result<Vec<String>, T::Error> {
    // Whether an object in the bucket has a grant for a user.
    let mut buckets = BTreeMap::<InodeId, bool>::new();
    let mut search = Search::default();
    while let Some(found) = search.step(tables)? {
        for acl in found.into_iter().filter(|acl| acl.grants.names_others()) {
            *buckets.entry(acl.bucket).or_default() |= acl.grants.without_public().names_others();
        }
    }
    let mut sentences = Vec::new();
    for (bucket, names_users) in buckets {
        let stored = settings_of(tables, bucket)?;
        let path = real_path(tables, bucket, "")?.unwrap_or_default();
        if names_users && let Some(access) = without_acls(&stored) {
            set_access(tables, bucket, &access)?;
            sentences.push(format!(
                "ACLs have no effect in {path}. To allow them again, remove ignore_acls from the bucket's like_minio with `minfs apply`"
            ));
        } else if let Some(access) = without_public_acls(&stored) {
            set_access(tables, bucket, &access)?;
            sentences.push(format!(
                "public ACLs have no effect in {path}. To allow them again, remove IgnorePublicAcls from the bucket's public access block"
            ));
        }
    }
    Ok(sentences)
}

/// Parses stored `s3_actions`, which have a line `BUCKET ACTIONS` for each limited bucket.
fn by_bucket(lines: &str) -> BTreeMap<&str, Vec<&str>> {
    let lists = lines.lines().filter_map(|line| line.split_once(' '));
    lists
        .map(|(bucket, list)| (bucket, list.split_whitespace().collect()))
        .collect()
}

/// Returns the stored `s3_actions` that allow only what both allow, or `None` if `older` allows no more than that.
fn narrowed_actions(older: &str, newer: &str) -> Option<String> {
    let older = by_bucket(older);
    let mut both = older.clone();
    for (bucket, actions) in by_bucket(newer) {
        let allowed = BTreeSet::from_iter(actions.iter().copied());
        both.entry(bucket)
            .or_insert(actions)
            .retain(|action| allowed.contains(action));
    }
    let lines = both
        .iter()
        .map(|(bucket, actions)| format!("{bucket} {}\n", actions.join(" ")));
    (both != older).then(|| String::from_iter(lines))
}

#[cfg(test)]
mod tests {
    use super::narrowed_actions;

    #[test]
    fn a_user_keeps_the_actions_that_both_backups_allow() {
        let older = "a GetObject PutObject\nb GetObject\n";
        assert_eq!(
            narrowed_actions(older, "a DeleteObject GetObject\nc PutObject\n").as_deref(),
            Some("a GetObject\nb GetObject\nc PutObject\n")
        );
        assert_eq!(narrowed_actions(older, "b GetObject PutObject\n"), None);
    }
}
