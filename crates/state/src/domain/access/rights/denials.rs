//! Binds a request by the `Deny` statements of the buckets around its path, unless an S3 gateway has evaluated them.
//! [`minfs_policy::other_doors`] decides what a statement refuses.
//!
//! Any directory with a policy counts as a bucket, because only the gateways know where their buckets are. A deleted bucket
//! keeps its last policy, which binds the reads of its history.
//!
//! Invariant: nothing is read here unless [`bucket_index`] has a bucket with a `Deny`, or is still being filled.

use minfs_policy::actions::Action;
use minfs_policy::other_doors::{Request, parsed};
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::key_of;

use super::{Access, Granted, Need, Scope, real_path};
use crate::domain::access::bucket_index;
use crate::domain::command::Refusal;
use crate::domain::state::{Entry, HIDDEN, Right};
use crate::domain::tables::ReadTables;

/// Evaluating a policy costs one work unit for this many of its bytes, and again for this many bytes of the key. The value
/// is part of the format.
const BYTES_PER_UNIT: usize = 64;

/// How much of the tree an operation affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Only the entry at the path.
    Entry,
    /// Like `Tree`, but without the buckets below the path.
    Keys,
    /// The entry, and everything that is, was or will be below its path.
    Tree,
}

impl Reach {
    /// Returns the reach of an operation that moves or deletes `entry`.
    pub(crate) fn of(entry: &Entry) -> Reach {
        if entry.is_directory() {
            Reach::Tree
        } else {
            Reach::Entry
        }
    }
}

/// An operation, as the policies see it.
struct Question<'q> {
    access: &'q Access,
    granted: &'q Granted,
    now_ms: i64,
    actions: &'q [&'q [Action]],
    reach: Reach,
    /// Whether the path is, or may have been, that of a directory.
    is_folder: bool,
    /// Whether the path is, or may have been, that of a file.
    is_file: bool,
}

impl Access {
    /// Returns whether the `Deny` of any bucket, or the user's `s3_actions`, may bind this caller.
    pub fn may_be_denied(&self) -> bool {
        matches!(&self.0, Scope::Granted(granted) if granted.bound_at_ms.is_some() || granted.withheld.is_any())
    }

    /// Checks that neither a bucket policy nor the user's `s3_actions` deny any of `actions` for `entry`, which is or was
    /// called `name` in `directory`. An empty name means the directory itself, and a name can also be a relative path. The
    /// caller's grants must be checked first, because the refusal names the bucket.
    pub(crate) fn check_denials<T: ReadTables>(
        &self,
        tables: &T,
        (directory, name): (InodeId, &str),
        entry: Option<&Entry>,
        actions: &[&[Action]],
        reach: Reach,
    ) -> Result<Result<(), Refusal>, T::Error> {
        let Scope::Granted(granted) = &self.0 else {
            return Ok(Ok(()));
        };
        if granted.withheld.is_any()
            && let Some(path) = real_path(tables, directory, name)?
            && let Err(refusal) = granted.withheld.check(&granted.user.name, &path, actions, reach)
        {
            return Ok(Err(refusal));
        }
        let Some(now_ms) = granted.bound_at_ms else {
            return Ok(Ok(()));
        };
        let last_path;
        let (directory, name) = if directory == HIDDEN {
            last_path = real_path(tables, HIDDEN, name)?.unwrap_or_default();
            (InodeId::ROOT, last_path.trim_start_matches('/'))
        } else {
            (directory, name)
        };
        // Each directory on a relative path may be a bucket.
        let (directory, name) = descend(tables, directory, name, entry.is_none() && reach != Reach::Entry)?;
        let is_directory = entry.map_or(name.is_empty(), Entry::is_directory);
        let question = Question {
            access: self,
            granted,
            now_ms,
            actions,
            reach,
            is_folder: is_directory || reach != Reach::Entry,
            is_file: !is_directory,
        };
        let own = entry
            .filter(|entry| entry.is_directory())
            .map(|entry| entry.inode);
        let mut denial = question.by_buckets_above(tables, directory, name)?;
        if denial.is_none() && is_directory {
            denial = match (reach, own) {
                (Reach::Tree, _) => question.by_buckets_in(tables, own.unwrap_or(directory))?,
                (Reach::Entry | Reach::Keys, Some(own)) => question.by_bucket(tables, own, "")?,
                (Reach::Entry | Reach::Keys, None) => None,
            };
        }
        Ok(denial.map_or(Ok(()), Err))
    }
}

impl Question<'_> {
    /// Asks `directory` and its ancestors about the path `name` in `directory`.
    fn by_buckets_above<T: ReadTables>(
        &self,
        tables: &T,
        mut directory: InodeId,
        name: &str,
    ) -> Result<Option<Refusal>, T::Error> {
        let mut path = name.to_owned();
        while let Some(record) = tables.directory(directory)? {
            if let Some(refusal) = self.by_bucket(tables, directory, &path)? {
                return Ok(Some(refusal));
            }
            path = format!("{}/{path}", record.name);
            directory = record.parent;
        }
        Ok(None)
    }

    /// Asks the buckets at and below `top` about all their objects.
    fn by_buckets_in<T: ReadTables>(&self, tables: &T, top: InodeId) -> Result<Option<Refusal>, T::Error> {
        if let Some(refusal) = self.by_bucket(tables, top, "")? {
            return Ok(Some(refusal));
        }
        if tables
            .directory(top)?
            .is_none_or(|record| record.subdirectories == Some(0))
        {
            return Ok(None);
        }
        for bucket in bucket_index::with_denials(tables)? {
            let mut above = bucket;
            while above != top
                && let Some(record) = tables.directory(above)?.filter(|record| record.deleted.is_none())
            {
                above = record.parent;
            }
            if above == top
                && let Some(refusal) = self.by_bucket(tables, bucket, "")?
            {
                return Ok(Some(refusal));
            }
        }
        Ok(None)
    }

    /// Asks the policy of the directory `bucket`, if it has one, about the `path` below it.
    fn by_bucket<T: ReadTables>(
        &self,
        tables: &T,
        bucket: InodeId,
        path: &str,
    ) -> Result<Option<Refusal>, T::Error> {
        let is_listed = bucket_index::has_denial(tables, bucket)?;
        if !is_listed && bucket_index::unsearched(tables)?.is_none_or(|from| bucket < from) {
            return Ok(None);
        }
        let Some(place) = real_path(tables, bucket, "")?.filter(|place| !self.is_exempt(place)) else {
            return Ok(None);
        };
        let stored = bucket_index::settings_of(tables, bucket)?;
        let work = stored.len() / BYTES_PER_UNIT * (1 + path.len() / BYTES_PER_UNIT);
        tables.count_work(work as u64)?;
        let settings = parsed(&stored);
        let user = &self.granted.user.name;
        let keys = self.keys_of(path);
        let is_denied = |action: &&Action| {
            // The settings of a bucket cannot be parsed while it is being restored.
            is_listed && settings.is_unreadable
                || keys.iter().any(|(key, reaches_below)| {
                    let request = Request {
                        user,
                        now_ms: self.now_ms,
                        bucket: place.rsplit('/').next().unwrap_or_default(),
                        key,
                        reaches_below: *reaches_below,
                    };
                    settings.denies(**action, &request)
                })
        };
        let denied = self.actions.iter().copied().flatten().find(is_denied);
        Ok(denied.map(|action| {
            let below = if path.is_empty() { "" } else { "/" };
            Refusal::permission_denied(format!(
                "{user} has no right to do this at {place}{below}{}: the policy of the bucket {place} denies s3:{}",
                path.trim_end_matches('/'),
                action.name()
            ))
        }))
    }

    /// Returns whether the caller administers the bucket at `place`, or comes from the S3 gateway of that bucket.
    fn is_exempt(&self, place: &str) -> bool {
        let parent = place.rsplit_once('/').map_or("", |(parent, _)| parent);
        let root = self.granted.buckets.as_ref().filter(|_| self.granted.is_judged);
        root.is_some_and(|root| root.as_str().trim_end_matches('/') == parent)
            || self.access.is_allowed(place, Need::Right(Right::Administer))
    }

    /// Returns the keys that `path` in a bucket stands for, each with whether the operation reaches below that key.
    fn keys_of(&self, path: &str) -> Vec<(String, bool)> {
        // The parts of an unfinished upload may belong to any key.
        let Some(key) = key_of(path) else {
            return vec![(String::new(), true)];
        };
        let mut keys = Vec::new();
        if self.is_folder {
            let slash = if path.is_empty() { "" } else { "/" };
            keys.push((format!("{key}{slash}"), self.reach != Reach::Entry));
        }
        // If an object has the name of a folder, it is stored inside that folder.
        if self.is_file || self.reach != Reach::Entry && !path.is_empty() {
            keys.push((key, false));
        }
        keys
    }
}

/// Follows the directories of `path` as far as they exist. The last name is followed
/// only if `enters_last` is set. Returns the last directory, and the rest of the path.
pub(super) fn descend<'p, T: ReadTables>(
    tables: &T,
    mut directory: InodeId,
    mut path: &'p str,
    enters_last: bool,
) -> Result<(InodeId, &'p str), T::Error> {
    while !path.is_empty()
        && let Some((first, below)) = path.split_once('/').or(enters_last.then_some((path, "")))
        && let Some(entry) = tables.entry(directory, first)?.filter(Entry::is_directory)
    {
        directory = entry.inode;
        path = below;
    }
    Ok((directory, path))
}
