//! What each operation does with each kind of attribute. `docs/design/semantics.md` has the same table.
//!
//! Invariant: every rule that gives a name the attributes of another version or place asks [`carry`].

use minfs_proto::ids::InodeId;
use minfs_proto::modes::{CAPABILITY, without_setuid};
use minfs_proto::object_keys::{
    ATTRIBUTES, BUCKET_SETTINGS, BUCKET_TAGS, CORS, LIFECYCLE, NOTIFICATION, PART_SIZES, acl_place, key_of,
};

use crate::domain::command::AttributeChange;
use crate::domain::formats::WITH_CARRIED_ATTRIBUTES;
use crate::domain::history::past::Cause;
use crate::domain::state::{Attributes, Entry};
use crate::domain::tables::ReadTables;
use crate::domain::tree::object_lock::fields_of;

/// The bit of a directory's mode that gives new entries its group.
const SETGID: u32 = 0o2000;

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// All content is replaced.
    Overwrite,
    /// A part of the content changes.
    Edit,
    Copy,
    Rename,
    Restore,
    /// A deleted directory comes back itself, at another place. Like a copy, but it keeps its versions, and what limits their ACLs.
    Rescue,
}

/// Removes what `operation` does not carry over. The owner, tags and the user's own extended attributes always stay, and so do
/// the permissions, except setuid and setgid.
pub(crate) fn carry(cause: Cause<'_>, attributes: &mut Attributes, operation: Operation) {
    if operation == Operation::Copy {
        attributes.access.clear();
    }
    if cause.format < WITH_CARRIED_ATTRIBUTES {
        return;
    }
    // Fields of the attribute `ATTRIBUTES`, and whole attributes.
    let (fields, extended): (&[&str], &[&str]) = match operation {
        Operation::Overwrite => (
            &["content", "version", "renamed", "metadata", "headers"],
            &[PART_SIZES, CAPABILITY],
        ),
        Operation::Edit => (
            &["content", "version", "renamed", "metadata"],
            &[PART_SIZES, CAPABILITY],
        ),
        Operation::Copy => (&["acl"], &BUCKET_SETTINGS),
        Operation::Rename => (&["acl"], &[]),
        Operation::Restore => (&[], &[]),
        Operation::Rescue => {
            attributes.access = without(&attributes.access, &["policy", "acl"]);
            (&["acl"], &[LIFECYCLE, CORS, BUCKET_TAGS, NOTIFICATION])
        }
    };
    remove(attributes, fields, extended);
    // A mount knows which account writes, and says so itself.
    let is_unprivileged = cause.session.is_none() && cause.access.owner().is_some_and(|(uid, _)| uid != 0);
    if is_unprivileged && matches!(operation, Operation::Overwrite | Operation::Edit) {
        attributes.mode = without_setuid(attributes.mode);
    }
}

/// Whether the S3 ACL in these attributes would apply at this new name. All names of a file share their attributes, so a file with
/// hard links keeps its ACL when it leaves its key. It must not become public by coming back. Any directory above may be the bucket.
pub(crate) fn acl_applies_at<T: ReadTables>(
    tables: &T,
    attributes: &Attributes,
    (mut directory, name): (InodeId, &str),
) -> Result<bool, T::Error> {
    let fields = fields_of(attributes.extended.get(ATTRIBUTES)).unwrap_or_default();
    let acl = fields
        .get("acl")
        .and_then(|acl| serde_json::from_str::<serde_json::Value>(acl.get()).ok());
    let Some(place) = acl.as_ref().and_then(|acl| acl["of"].as_str()) else {
        return Ok(false);
    };
    let mut path = name.to_owned();
    while let Some(record) = tables.directory(directory)? {
        let key = key_of(&path).unwrap_or_default();
        if [Some(directory.0), None]
            .iter()
            .any(|inode| acl_place(*inode, &record.name, &key) == place)
        {
            return Ok(true);
        }
        (directory, path) = (record.parent, format!("{}/{path}", record.name));
    }
    Ok(false)
}

/// Drops the S3 ACL of a bucket that is renamed, if it has a policy. That names the old bucket, so its denials would not limit the ACL.
pub(crate) fn drop_limited_acl(attributes: &mut Attributes) {
    if fields_of(Some(&attributes.access)).is_some_and(|fields| fields.contains_key("policy")) {
        attributes.access = without(&attributes.access, &["acl"]);
    }
}

/// Removes fields of the attribute [`ATTRIBUTES`], and whole attributes.
pub(crate) fn remove(attributes: &mut Attributes, fields: &[&str], extended: &[&str]) {
    let all = &mut attributes.extended;
    all.retain(|name, _| !extended.contains(&name.as_str()));
    if let Some(json) = all.get(ATTRIBUTES) {
        match without(json, fields) {
            left if left.is_empty() && !json.is_empty() => all.remove(ATTRIBUTES),
            left => all.insert(ATTRIBUTES.to_owned(), left),
        };
    }
}

/// A JSON object without these fields, or nothing if no other is left. Gateways ignore what is no object.
fn without(json: &Vec<u8>, fields: &[&str]) -> Vec<u8> {
    // The other values keep their bytes, so every release writes the same.
    let mut left = fields_of(Some(json)).unwrap_or_default();
    let had = left.len();
    left.retain(|name, _| !fields.contains(&name.as_str()));
    match left.len() {
        count if count == had => json.clone(),
        0 => Vec::new(),
        _ => serde_json::to_vec(&left).unwrap_or_default(),
    }
}

/// Gives a new entry the group of its `directory` if that has the setgid bit, unless `change` names one. A mount has done so itself.
pub(crate) fn inherit_group<T: ReadTables>(
    tables: &T,
    cause: Cause<'_>,
    directory: InodeId,
    new: &mut Entry,
    change: &AttributeChange,
) -> Result<(), T::Error> {
    if cause.format >= WITH_CARRIED_ATTRIBUTES
        && cause.session.is_none()
        && change.gid.is_none()
        && let Some(record) = tables.directory(directory)?
        && let Some(above) = tables.entry(record.parent, &record.name)?
        && above.attributes.mode & SETGID != 0
    {
        new.attributes.gid = above.attributes.gid;
        new.attributes.mode |= if new.is_directory() { SETGID } else { 0 };
    }
    Ok(())
}
