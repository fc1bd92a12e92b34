//! Searches the whole state for the ACLs of objects, and finds the buckets whose settings name a user.
//!
//! The leader calls it before it adds a user, because policies and ACLs refer to users by name, and outlast a deleted
//! user. The restore of an older backup calls it to find the buckets that have public objects.

use minfs_policy::access::{Access, AccessDocument};
use minfs_policy::acl::{Acl, ObjectAcl};
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::ATTRIBUTES;

use crate::domain::access::bucket_index::{settings_of, unsearched, with_settings};
use crate::domain::access::rights::real_path;
use crate::domain::names::carry::bucket_of_acl;
use crate::domain::state::fields::fields_of;
use crate::domain::state::{Entry, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::arrival;
use crate::domain::tree::walk::is_in_tree;

/// The maximum number of entries that one step of a [`Search`] reads.
const STEP: usize = 256;

/// An ACL that belongs to an object or a version at its present key.
#[derive(Clone, Debug)]
pub struct FoundAcl {
    /// The directory of the bucket.
    pub bucket: InodeId,
    /// The path of the object.
    pub path: String,
    /// Whether the ACL belongs to a noncurrent version.
    pub is_older: bool,
    /// The stored grants. The settings of the bucket may suspend the public ones.
    pub grants: Acl,
}

/// How far a search through all directories has got.
#[derive(Clone, Debug, Default)]
pub struct Search {
    /// The directory that is being read, or a lower bound for the next one.
    directory: u64,
    /// The name at which the next step begins.
    name: String,
    /// Is set while the history of the directory is being read: the end of the last entry of `name` that was read.
    after: Option<Stamp>,
}

impl Search {
    /// Reads a few more entries, and returns their ACLs. Returns `None` if the search has ended.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn step<T: ReadTables>(&mut self, tables: &T) -> Result<Option<Vec<FoundAcl>>, T::Error> {
        let Some(directory) = tables.directories_from(InodeId(self.directory), 1)?.pop() else {
            return Ok(None);
        };
        if directory.0 != self.directory {
            *self = Search::at(directory.0);
        }
        let mut found = Vec::new();
        let is_done = match self.after {
            None => self.read_present(tables, directory, &mut found)?,
            Some(after) => self.read_past(tables, directory, after, &mut found)?,
        };
        if is_done {
            *self = Search::at(directory.0 + 1);
        }
        Ok(Some(found))
    }

    fn at(directory: u64) -> Search {
        Search {
            directory,
            ..Search::default()
        }
    }

    /// Returns whether nothing is left to read in `directory`.
    fn read_present<T: ReadTables>(
        &mut self,
        tables: &T,
        directory: InodeId,
        found: &mut Vec<FoundAcl>,
    ) -> Result<bool, T::Error> {
        let mut children = tables.children(directory, &self.name, STEP + 1)?;
        let next = children.split_off(STEP.min(children.len())).pop();
        for (name, entry) in &children {
            found.extend(acl_of(tables, (directory, name), entry, false)?);
        }
        if let Some((name, _)) = next {
            self.name = name;
            return Ok(false);
        }
        self.name.clear();
        self.after = Some(Stamp::default());
        let record = tables.directory(directory)?;
        Ok(record.is_none_or(|record| record.versions.files == 0))
    }

    /// Returns whether nothing is left to read in `directory`.
    fn read_past<T: ReadTables>(
        &mut self,
        tables: &T,
        directory: InodeId,
        mut after: Stamp,
        found: &mut Vec<FoundAcl>,
    ) -> Result<bool, T::Error> {
        for _ in 0..STEP {
            let Some((name, past)) = tables.next_past(directory, &self.name, after)? else {
                return Ok(true);
            };
            if past.role.kept && past.is_version() {
                found.extend(acl_of(tables, (directory, &name), &past.entry, true)?);
            }
            self.name = name;
            after = past.until;
        }
        self.after = Some(after);
        Ok(false)
    }
}

/// Returns the ACL of `entry`, unless that ACL has ended, or the entry is only in the history.
fn acl_of<T: ReadTables>(
    tables: &T,
    (directory, name): (InodeId, &str),
    entry: &Entry,
    mut is_older: bool,
) -> Result<Option<FoundAcl>, T::Error> {
    let fields = fields_of(entry.attributes.extended.get(ATTRIBUTES)).unwrap_or_default();
    let Some(json) = fields.get("acl").map(|json| json.get()) else {
        return Ok(None);
    };
    let Ok(acl) = serde_json::from_str::<ObjectAcl>(json) else {
        return Ok(None);
    };
    let mut above = directory;
    while let Some(record) = tables.directory(above)? {
        if record.deleted.is_some() && !record.retained {
            return Ok(None);
        }
        is_older |= record.deleted.is_some();
        above = record.parent;
    }
    // The key of a directory ends with a slash.
    let key = if entry.is_directory() {
        format!("{name}/%")
    } else {
        name.to_owned()
    };
    let Some(bucket) = bucket_of_acl(tables, json.as_bytes(), directory, &key)? else {
        return Ok(None);
    };
    let has_acls = AccessDocument::of(&settings_of(tables, bucket)?).is_none_or(|it| it.has_acls());
    if !has_acls || acl.since.unwrap_or(0) < arrival(tables, directory)?.renamed.0 {
        return Ok(None);
    }
    Ok(real_path(tables, directory, name)?.map(|path| FoundAcl {
        bucket,
        path,
        is_older,
        grants: acl.stored_grants().clone(),
    }))
}

/// Describes the policies and the ACLs of buckets that give a right to the user `name`. The policies of the buckets whose
/// paths are in `replaced` do not count. Returns `None` while the buckets of an older format are not all known.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn settings_for<T: ReadTables>(
    tables: &T,
    name: &str,
    replaced: &[String],
) -> Result<Option<Vec<String>>, T::Error> {
    if unsearched(tables)?.is_some() {
        return Ok(None);
    }
    let mut places = Vec::new();
    for bucket in with_settings(tables)? {
        let stored = settings_of(tables, bucket)?;
        // Parsing is slow. JSON can write any letter as a `\u` escape.
        let text = String::from_utf8_lossy(&stored);
        if !text.contains(name) && !text.contains("\\u") || !is_in_tree(tables, bucket)? {
            continue;
        }
        let access = Access::of(&stored);
        let path = real_path(tables, bucket, "")?.unwrap_or_default();
        if access.policy.favours(name) && !replaced.contains(&path) {
            places.push(format!("the policy of {path}"));
        }
        if access.stored.acl.names(name) {
            places.push(format!("the ACL of {path}"));
        }
    }
    Ok(Some(places))
}
