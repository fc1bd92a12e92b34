//! Decides which attributes an entry keeps when it is overwritten, edited, copied, renamed or restored.
//! `docs/design/semantics.md` shows these rules as a table.
//!
//! Invariant: every rule that takes over attributes from another version or another path calls [`carry`].

use minfs_proto::ids::InodeId;
use minfs_proto::modes::{CAPABILITY, without_setuid};
use minfs_proto::objects::object_keys::{
    APPROVED_ACL, ATTRIBUTES, BUCKET_SETTINGS, BUCKET_TAGS, CORS, LIFECYCLE, NOTIFICATION, PART_SIZES,
    acl_place, key_of,
};

use crate::domain::access::rights::real_path;
use crate::domain::command::AttributeChange;
use crate::domain::formats::{WITH_APPROVED_ACLS, WITH_CARRIED_ATTRIBUTES};
use crate::domain::history::past::ChangeContext;
use crate::domain::state::fields::{fields_of, remove, without};
use crate::domain::state::{Attributes, Entry, Right};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::walk::Dentry;

/// The bit of a directory's mode that gives new entries its group.
const SETGID: u32 = 0o2000;

/// The kinds of operations that differ in which attributes they keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// All content is replaced.
    Overwrite,
    /// A part of the content changes.
    Edit,
    Copy,
    Rename,
    Restore,
    /// A deleted directory is restored to a different path. This resembles a copy, but the directory keeps its object
    /// versions and the settings that restrict their ACLs.
    Rescue,
}

/// Removes the attributes that an entry loses through `operation`. The entry always keeps its owner, its object tags,
/// its user-defined extended attributes, and its permission bits other than setuid and setgid.
pub(crate) fn carry(context: ChangeContext<'_>, attributes: &mut Attributes, operation: Operation) {
    if operation == Operation::Copy {
        attributes.access.clear();
    }
    if context.format < WITH_CARRIED_ATTRIBUTES {
        return;
    }
    // `fields` lists the JSON fields to remove from the extended attribute `ATTRIBUTES`. `extended` lists the extended
    // attributes to remove completely.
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
    if context.format >= WITH_APPROVED_ACLS && fields.contains(&"acl") {
        attributes.extended.remove(APPROVED_ACL);
    }
    let is_write = matches!(operation, Operation::Overwrite | Operation::Edit);
    if is_write {
        attributes.author = context.author();
    }
    // Sessions are exempt, because a mount knows which local account writes, and asks explicitly for setuid to be
    // cleared.
    let is_unprivileged =
        context.session.is_none() && context.access.owner().is_some_and(|(uid, _)| uid != 0);
    if is_unprivileged && is_write {
        attributes.mode = without_setuid(attributes.mode);
    }
}

/// Returns whether the S3 ACL in `attributes` would take effect at the given new name. Each ancestor directory is tried
/// as the bucket.
///
/// All hard links share their attributes, so a hard-linked file keeps its ACL when it is moved away from its key. The
/// file must not become public again just because it returns to that key.
pub(crate) fn acl_applies_at<T: ReadTables>(
    tables: &T,
    attributes: &Attributes,
    directory: InodeId,
    name: &str,
) -> Result<bool, T::Error> {
    let fields = fields_of(attributes.extended.get(ATTRIBUTES)).unwrap_or_default();
    let Some(acl) = fields.get("acl") else {
        return Ok(false);
    };
    Ok(bucket_of_acl(tables, acl.get().as_bytes(), directory, name)?.is_some())
}

/// Returns the ancestor directory for which, as the bucket, `acl` was set on `name` in `directory`.
pub(crate) fn bucket_of_acl<T: ReadTables>(
    tables: &T,
    acl: &[u8],
    mut directory: InodeId,
    name: &str,
) -> Result<Option<InodeId>, T::Error> {
    let acl = serde_json::from_slice::<serde_json::Value>(acl).unwrap_or_default();
    let Some(place) = acl["of"].as_str() else {
        return Ok(None);
    };
    let mut path = name.to_owned();
    while let Some(record) = tables.directory(directory)? {
        let key = key_of(&path).unwrap_or_default();
        if [Some(directory.0), None]
            .iter()
            .any(|inode| acl_place(*inode, &record.name, &key) == place)
        {
            return Ok(Some(directory));
        }
        (directory, path) = (record.parent, format!("{}/{path}", record.name));
    }
    Ok(None)
}

/// Removes the attribute [`APPROVED_ACL`], unless the caller administers the bucket for which the ACL was set. So what a
/// mere writer stores or restores at a public key is private.
pub(crate) fn review_approval<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    (directory, name): (InodeId, &str),
    attributes: &mut Attributes,
) -> Result<(), T::Error> {
    if context.format < WITH_APPROVED_ACLS {
        return Ok(());
    }
    let Some(acl) = attributes.extended.get(APPROVED_ACL) else {
        return Ok(());
    };
    let to_administer = context.access.to(Right::Administer);
    let is_approved = match bucket_of_acl(tables, acl, directory, name)? {
        Some(bucket) => to_administer.is_met(tables, bucket, "", None)?,
        None => false,
    };
    if !is_approved {
        attributes.extended.remove(APPROVED_ACL);
    }
    Ok(())
}

/// Ends the approvals of all ACLs below a `directory` that has come back in one step, unless the caller administers their
/// bucket. Any directory below the root may be that bucket, so the caller must administer the topmost one.
pub(crate) fn review_approvals_below<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
) -> Result<(), T::Error> {
    if context.format < WITH_APPROVED_ACLS || context.access.check_path(Right::Administer, "/").is_ok() {
        return Ok(());
    }
    let path = real_path(tables, directory, "")?.unwrap_or_default();
    let top = format!("/{}", path.split('/').nth(1).unwrap_or_default());
    if context.access.check_path(Right::Administer, &top).is_err()
        && let Some(mut record) = tables.directory(directory)?
    {
        record.unapproved = context.stamp;
        tables.put_directory(directory, &record)?;
    }
    Ok(())
}

/// Calls [`review_approval`] if `change` has set the approval. The change is not refused, because programs that copy a
/// file send all its attributes.
pub(crate) fn drop_false_approval<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    place: (InodeId, &str),
    attributes: &mut Attributes,
    change: &AttributeChange,
) -> Result<(), T::Error> {
    if !change.extended.contains_key(APPROVED_ACL) {
        return Ok(());
    }
    review_approval(tables, context, place, attributes)
}

/// Drops the S3 ACL of a renamed bucket if the bucket has a policy. The policy refers to the old bucket name, so its
/// `Deny` statements would stop restricting the ACL.
pub(crate) fn drop_limited_acl(attributes: &mut Attributes) {
    if fields_of(Some(&attributes.access)).is_some_and(|fields| fields.contains_key("policy")) {
        attributes.access = without(&attributes.access, &["acl"]);
    }
}

/// Gives `copy` the owner and the group that an upload to `place` would have. An administrator's copy keeps its owner.
pub(crate) fn give_to_caller<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    copy: &mut Entry,
    place: &Dentry,
) -> Result<(), T::Error> {
    let Some(caller) = context.access.owner().filter(|(uid, _)| *uid != 0) else {
        return Ok(());
    };
    let ids = |entry: &Entry| (entry.attributes.uid, entry.attributes.gid);
    let original = ids(copy);
    (copy.attributes.uid, copy.attributes.gid) = place.entry.as_ref().map_or(caller, ids);
    if place.entry.is_none() {
        inherit_group(
            tables,
            context,
            place.directory,
            copy,
            &AttributeChange::default(),
        )?;
    }
    if ids(copy) != original && !copy.is_directory() {
        // A program must not run with the rights of its new owner.
        copy.attributes.mode = without_setuid(copy.attributes.mode);
        remove(&mut copy.attributes, &["owner"], &[CAPABILITY]);
    }
    Ok(())
}

/// Gives a new entry the group of its `directory` if the directory has the setgid bit, unless `change` specifies a
/// group. Skips changes from mounts, which apply this rule themselves.
pub(crate) fn inherit_group<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    directory: InodeId,
    new: &mut Entry,
    change: &AttributeChange,
) -> Result<(), T::Error> {
    if context.format >= WITH_CARRIED_ATTRIBUTES
        && context.session.is_none()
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
