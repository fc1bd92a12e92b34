//! Updates the total size and entry count of all ancestor directories after a change.
//!
//! Invariant: the totals of a directory cover everything below it. A deleted directory keeps its own totals, but its
//! ancestors do not include them. The exception is a deleted directory that versioning retains: its ancestors count all
//! its contents as noncurrent versions.

use minfs_proto::ids::InodeId;

use crate::domain::state::{Directory, Entry, Time, Totals};
use crate::domain::tables::{ReadTables, Tables};

/// A signed change to the [`Totals`] of a directory, for both its current entries and its noncurrent versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Growth {
    bytes: i64,
    files: i64,
    version_bytes: i64,
    version_files: i64,
    /// The change in the number of directories that have a quota.
    quotas: i64,
    /// The change in the number of direct subdirectories. It applies only to the parent, not to further ancestors.
    subdirectories: i64,
}

impl Growth {
    /// The growth from adding one empty directory.
    pub(crate) const NEW_DIRECTORY: Growth = Growth {
        bytes: 0,
        files: 1,
        version_bytes: 0,
        version_files: 0,
        quotas: 0,
        subdirectories: 1,
    };

    /// Returns a growth of the current entries by `bytes` and `files`.
    pub(crate) fn new(bytes: i64, files: i64) -> Growth {
        Growth {
            bytes,
            files,
            ..Growth::default()
        }
    }

    /// Returns the growth from adding a directory with everything below it.
    pub(crate) fn of_directory(record: &Directory) -> Growth {
        let of = |totals: Totals| Growth::new(totals.bytes as i64, totals.files as i64);
        let below = of(record.totals).plus(of(record.versions).as_versions());
        below
            .plus(Growth::NEW_DIRECTORY)
            .plus(Growth::of_quotas(record.quotas as i64))
    }

    /// Returns a growth that changes only the number of directories with a quota.
    pub(crate) fn of_quotas(quotas: i64) -> Growth {
        Growth {
            quotas,
            ..Growth::default()
        }
    }

    /// Returns this growth with all its bytes and files counted as noncurrent versions.
    pub(crate) fn as_versions(self) -> Growth {
        Growth {
            version_bytes: self.all_bytes(),
            version_files: self.all_files(),
            ..Growth::default()
        }
    }

    pub(crate) fn reversed(self) -> Growth {
        Growth {
            bytes: self.bytes.saturating_neg(),
            files: self.files.saturating_neg(),
            version_bytes: self.version_bytes.saturating_neg(),
            version_files: self.version_files.saturating_neg(),
            quotas: self.quotas.saturating_neg(),
            subdirectories: -self.subdirectories,
        }
    }

    pub(crate) fn plus(self, other: Growth) -> Growth {
        Growth {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
            version_bytes: self.version_bytes.saturating_add(other.version_bytes),
            version_files: self.version_files.saturating_add(other.version_files),
            quotas: self.quotas.saturating_add(other.quotas),
            subdirectories: self.subdirectories + other.subdirectories,
        }
    }

    pub(crate) fn minus(self, other: Growth) -> Growth {
        self.plus(other.reversed())
    }

    /// Returns by how much the quota usage increases. A decrease counts as 0.
    pub(crate) fn increase(self) -> Totals {
        Totals {
            bytes: u64::try_from(self.all_bytes()).unwrap_or(0),
            files: u64::try_from(self.all_files()).unwrap_or(0),
        }
    }

    fn all_bytes(self) -> i64 {
        self.bytes.saturating_add(self.version_bytes)
    }

    fn all_files(self) -> i64 {
        self.files.saturating_add(self.version_files)
    }
}

/// Returns how much `entry`, including everything below it, contributes to the totals of its parent.
pub(crate) fn weight<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Growth, T::Error> {
    let record = if entry.is_directory() {
        tables.directory(entry.inode)?
    } else {
        None
    };
    Ok(record.map_or(Growth::new(entry.size as i64, 1), |record| {
        Growth::of_directory(&record)
    }))
}

/// Adds `growth` to `directory` and its ancestors. Stops after the root, or after the first deleted directory that
/// versioning does not retain. If `touched` is set, it becomes the mtime of `directory`.
pub(crate) fn add_totals<T: Tables>(
    tables: &mut T,
    mut directory: InodeId,
    mut growth: Growth,
    mut touched: Option<Time>,
) -> Result<(), T::Error> {
    while growth != Growth::default() || touched.is_some() {
        let Some(mut record) = tables.directory(directory)? else {
            break;
        };
        record.totals.bytes = record.totals.bytes.saturating_add_signed(growth.bytes);
        record.totals.files = record.totals.files.saturating_add_signed(growth.files);
        record.versions.bytes = record.versions.bytes.saturating_add_signed(growth.version_bytes);
        record.versions.files = record.versions.files.saturating_add_signed(growth.version_files);
        record.quotas = record.quotas.saturating_add_signed(growth.quotas);
        let more = std::mem::take(&mut growth.subdirectories);
        record.subdirectories = record
            .subdirectories
            .map(|count| count.saturating_add_signed(more));
        if let Some(time) = touched.take() {
            (record.mtime_ms, record.mtime_ns, record.mtime_is_set) = (time.ms, time.ns, false);
        }
        tables.put_directory(directory, &record)?;
        if record.retained {
            growth = growth.as_versions();
        } else if record.deleted.is_some() {
            break;
        }
        directory = record.parent;
    }
    Ok(())
}
