//! What the directories above a change record of it.
//!
//! Invariant: the totals of a directory are those of everything below it. A deleted directory keeps its own totals. Those
//! above do not include it, unless it is retained: then all of it counts among their versions.

use minfs_proto::ids::InodeId;

use crate::domain::state::{Directory, Entry, Time, Totals};
use crate::domain::tables::{ReadTables, Tables};

/// A change of the [`Totals`] of a directory: of what is present below it, and of its versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Growth {
    bytes: i64,
    files: i64,
    version_bytes: i64,
    version_files: i64,
    /// Directories with a quota.
    quotas: i64,
    /// Directories among the children. Only the nearest directory counts them.
    subdirectories: i64,
}

impl Growth {
    /// An empty directory.
    pub(crate) const NEW_DIRECTORY: Growth = Growth {
        bytes: 0,
        files: 1,
        version_bytes: 0,
        version_files: 0,
        quotas: 0,
        subdirectories: 1,
    };

    /// More of what is present.
    pub(crate) fn new(bytes: i64, files: i64) -> Growth {
        Growth {
            bytes,
            files,
            ..Growth::default()
        }
    }

    /// A directory with everything below it.
    pub(crate) fn of_directory(record: &Directory) -> Growth {
        let of = |totals: Totals| Growth::new(totals.bytes as i64, totals.files as i64);
        let below = of(record.totals).plus(of(record.versions).as_versions());
        below
            .plus(Growth::NEW_DIRECTORY)
            .plus(Growth::of_quotas(record.quotas as i64))
    }

    /// More directories with a quota.
    pub(crate) fn of_quotas(quotas: i64) -> Growth {
        Growth {
            quotas,
            ..Growth::default()
        }
    }

    /// The same amount, all of it as versions.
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

    /// What counts more for a quota. What shrinks counts as 0.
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

/// What the directory of `entry` has more because of it.
pub(crate) fn weight<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Growth, T::Error> {
    let record = match entry.is_directory() {
        true => tables.directory(entry.inode)?,
        false => None,
    };
    Ok(record.map_or(Growth::new(entry.size as i64, 1), |record| {
        Growth::of_directory(&record)
    }))
}

/// Adds `growth` to a directory and to those above it, up to the root or a deleted one that is not retained. Those are
/// included. With `touched`, the list of the directory's children changed at that time.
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
