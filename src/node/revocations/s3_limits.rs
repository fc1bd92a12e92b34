//! Narrows the access settings of buckets and the `s3_actions` of users to what newer backups allow, too.
//!
//! Invariant: nothing here gives access that the restored backup does not give.

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::ids::InodeId;
use minfs_s3::narrowed_access;

use super::admissions::{Admission, Admissions};
use crate::domain::state::Index;
use crate::domain::tables::Tables;

/// The values that replace those of the restored backup.
#[derive(Clone, Default)]
pub(super) struct S3Limits {
    /// The name and the access settings of each bucket.
    buckets: BTreeMap<InodeId, (String, Vec<u8>)>,
    /// The stored `s3_actions`, by user.
    actions: BTreeMap<String, String>,
}

impl S3Limits {
    /// Adds what `newest` has taken away from the restored backup `own`. A bucket that `newest` lacks stays as it was.
    pub fn add(&mut self, own: &Admissions, newest: &Admissions) {
        for (inode, (name, _)) in own.buckets.iter().chain(&newest.buckets) {
            if !own.directories.contains(inode) || !newest.directories.contains(inode) {
                continue;
            }
            let so_far = self
                .buckets
                .get(inode)
                .map_or(own.access_of(*inode), |(_, access)| access.as_slice());
            if let Some(access) = narrowed_access(so_far, newest.access_of(*inode)) {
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

    /// Stores the narrowed values in the restored `tables`.
    pub fn repeat<T: Tables>(&self, tables: &mut T) -> Result<(), T::Error> {
        for (inode, (_, access)) in &self.buckets {
            if let Some(record) = tables.directory(*inode)?
                && let Some(mut entry) = tables.entry(record.parent, &record.name)?
                && entry.inode == *inode
            {
                entry.attributes.access.clone_from(access);
                tables.put_entry(record.parent, &record.name, &entry)?;
            }
        }
        for (user, actions) in &self.actions {
            if tables.user(user)?.is_some() {
                tables.set_indexed(Index::S3Actions, &format!("{user}/"), Some(actions.as_str()))?;
            }
        }
        Ok(())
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
