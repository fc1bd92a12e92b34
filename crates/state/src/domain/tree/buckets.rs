//! Finds out whether S3 versioning applies to a path. A bucket with versioning is a directory with the extended
//! attribute [`VERSIONING`].
//!
//! Versioning applies to every client, not only to the S3 gateway: any file that is replaced or deleted below such a
//! directory stays as a noncurrent version.

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::{
    ATTRIBUTES, IMPLICIT, LIFECYCLE, UPLOADS, VERSIONING, expires_versions,
};
use serde::Deserialize;

use crate::domain::formats::WITH_VERSIONS;
use crate::domain::state::{BucketLock, Directory, Entry, Stamp};
use crate::domain::tables::ReadTables;

/// The versioning state of a bucket on which versioning has been enabled at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Versioning {
    /// Each new object is a version with an id.
    Enabled,
    /// A new object gets the version id `null`, and replaces the previous version with that id.
    Suspended,
}

impl Versioning {
    /// Reads the versioning state from a directory's own attributes, without looking at its ancestors.
    pub(crate) fn of(directory: &Entry) -> Option<Versioning> {
        match directory.attributes.extended.get(VERSIONING)?.as_slice() {
            b"Enabled" if directory.is_directory() => Some(Versioning::Enabled),
            b"Suspended" if directory.is_directory() => Some(Versioning::Suspended),
            _ => None,
        }
    }
}

/// Returns whether changing this extended attribute of a directory affects which object versions are kept. Such a
/// change needs the right to administer.
pub(crate) fn changes_setting(attribute: &str, old: Option<&[u8]>, new: Option<&[u8]>) -> bool {
    old != new
        && match attribute {
            VERSIONING => true,
            LIFECYCLE => old.into_iter().chain(new).any(expires_versions),
            _ => false,
        }
}

/// The bucket with versioning that contains a given entry.
pub(crate) struct Bucket {
    pub(crate) inode: InodeId,
    pub(crate) versioning: Versioning,
    pub(crate) object_lock: Option<BucketLock>,
    /// The path components from the bucket down to the entry.
    pub(crate) names: Vec<String>,
}

/// Returns the nearest bucket with versioning above `name` in `directory`. A bucket with object lock takes precedence
/// over nearer buckets without it. The parts of multipart uploads belong to no bucket.
pub(crate) fn bucket_of<T: ReadTables>(
    tables: &T,
    mut directory: InodeId,
    name: &str,
) -> Result<Option<Bucket>, T::Error> {
    let counters = tables.counters()?;
    if counters.format < WITH_VERSIONS || !counters.keeps_versions {
        return Ok(None);
    }
    let mut names = vec![name.to_owned()];
    let mut nearest = None;
    while names.last().is_some_and(|name| name != UPLOADS)
        && let Some(record) = tables.directory(directory)?
    {
        let entry = tables.entry(record.parent, &record.name)?;
        let entry = entry.filter(|entry| entry.inode == directory);
        if let Some(versioning) = entry.as_ref().and_then(Versioning::of) {
            let bucket = Bucket {
                inode: directory,
                versioning,
                object_lock: record.object_lock,
                names: names.iter().rev().cloned().collect(),
            };
            if bucket.object_lock.is_some() || counters.lock_clock.is_none() {
                return Ok(Some(bucket));
            }
            nearest.get_or_insert(bucket);
        }
        names.push(record.name);
        directory = record.parent;
    }
    Ok(nearest)
}

/// The versioning that applies to `name` in `directory`.
pub(crate) fn versioning_at<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    name: &str,
) -> Result<Option<Versioning>, T::Error> {
    Ok(bucket_of(tables, directory, name)?.map(|bucket| bucket.versioning))
}

/// Returns whether `entry` is a directory that is itself an S3 object, whose key ends in a slash.
pub(crate) fn is_folder(entry: &Entry) -> bool {
    entry.is_directory() && !entry.attributes.extended.contains_key(IMPLICIT)
}

/// Whether a directory is an object, or has an object or a version below it.
pub(crate) fn has_objects<T: ReadTables>(
    tables: &T,
    entry: &Entry,
    record: &Directory,
) -> Result<bool, T::Error> {
    Ok(is_folder(entry) || has_objects_below(tables, entry.inode, record)?)
}

/// Returns whether any object or noncurrent version exists below a directory. A directory with too many entries to
/// search is assumed to contain objects.
pub(crate) fn has_objects_below<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    record: &Directory,
) -> Result<bool, T::Error> {
    /// The maximum number of entries that are searched for an object.
    const MAX_SEARCHED: u64 = 256;
    if record.versions.files > 0 || record.totals.bytes > 0 || record.totals.files > MAX_SEARCHED {
        return Ok(true);
    }
    let mut directories = vec![directory];
    while let Some(directory) = directories.pop() {
        for (_, child) in tables.children(directory, "", MAX_SEARCHED as usize)? {
            if child.is_file() || is_folder(&child) {
                return Ok(true);
            }
            directories.extend(child.is_directory().then_some(child.inode));
        }
    }
    Ok(false)
}

/// The version id that a gateway of the release 0.3.0 has stored with an object.
pub(crate) fn id_of_gateway(entry: &Entry) -> Option<String> {
    #[derive(Deserialize)]
    struct Stored {
        version: Option<String>,
    }
    let stored = entry.attributes.extended.get(ATTRIBUTES)?;
    serde_json::from_slice::<Stored>(stored).ok()?.version
}

/// Returns whether an object has no version id of its own, which S3 shows as the version id `null`.
pub(crate) fn is_null(entry: &Entry) -> bool {
    !entry.origin.has_id && id_of_gateway(entry).is_none()
}

/// The stamps at which a directory or one of its ancestors was last moved. Such a move gives the objects in the
/// directory new keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct Arrival {
    /// The stamp of the last rename or restore. Directories directly in the root are buckets, and are ignored here.
    pub arrived: Stamp,
    /// The stamp of the last rename, including a rename of the bucket.
    pub renamed: Stamp,
    /// The stamp of the last restore by a mere writer. See [`Directory::unapproved`].
    pub unapproved: Stamp,
}

/// Returns when `directory` or one of its ancestors was last renamed or restored. See [`Arrival`].
pub fn arrival<T: ReadTables>(tables: &T, mut directory: InodeId) -> Result<Arrival, T::Error> {
    let mut latest = Arrival::default();
    while directory != InodeId::ROOT
        && let Some(record) = tables.directory(directory)?
    {
        if record.parent != InodeId::ROOT {
            latest.arrived = latest.arrived.max(record.arrived);
        }
        latest.unapproved = latest.unapproved.max(record.unapproved);
        (latest.renamed, directory) = (latest.renamed.max(record.renamed), record.parent);
    }
    Ok(latest)
}
