//! What the directories above a change record of it, and their quotas.
//!
//! Invariant: the totals of a directory are those of everything below it. A deleted directory keeps its own totals. Those
//! above do not include it, unless it is retained: then all of it counts among their versions.

use minfs_proto::ids::InodeId;
use minfs_proto::refusals;

use super::command::Refusal;
use super::state::{Directory, Entry, Quota, Totals};
use super::tables::{ReadTables, Tables};
use super::tree::path_of;

/// A change of the [`Totals`] of a directory: of what is present below it, and of its versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Growth {
    bytes: i64,
    files: i64,
    version_bytes: i64,
    version_files: i64,
}

impl Growth {
    /// More of what is present.
    pub(super) fn new(bytes: i64, files: i64) -> Growth {
        Growth {
            bytes,
            files,
            ..Growth::default()
        }
    }

    /// A directory with everything below it.
    pub(super) fn of_directory(record: &Directory) -> Growth {
        let of = |totals: Totals| Growth::new(totals.bytes as i64, totals.files as i64);
        let below = of(record.totals).plus(of(record.versions).as_versions());
        below.plus(Growth::new(0, 1))
    }

    /// The same amount, all of it as versions.
    pub(super) fn as_versions(self) -> Growth {
        Growth {
            version_bytes: self.all_bytes(),
            version_files: self.all_files(),
            ..Growth::default()
        }
    }

    pub(super) fn reversed(self) -> Growth {
        Growth {
            bytes: -self.bytes,
            files: -self.files,
            version_bytes: -self.version_bytes,
            version_files: -self.version_files,
        }
    }

    pub(super) fn plus(self, other: Growth) -> Growth {
        Growth {
            bytes: self.bytes + other.bytes,
            files: self.files + other.files,
            version_bytes: self.version_bytes + other.version_bytes,
            version_files: self.version_files + other.version_files,
        }
    }

    pub(super) fn minus(self, other: Growth) -> Growth {
        self.plus(other.reversed())
    }

    fn all_bytes(self) -> i64 {
        self.bytes.saturating_add(self.version_bytes)
    }

    fn all_files(self) -> i64 {
        self.files.saturating_add(self.version_files)
    }
}

/// What the directory of `entry` has more because of it.
pub(super) fn weight<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Growth, T::Error> {
    let record = match entry.is_directory() {
        true => tables.directory(entry.inode)?,
        false => None,
    };
    Ok(record.map_or(Growth::new(entry.size as i64, 1), |record| {
        Growth::of_directory(&record)
    }))
}

/// What counts for the quota of a directory.
fn used(record: &Directory) -> Totals {
    Totals {
        bytes: record.totals.bytes.saturating_add(record.versions.bytes),
        files: record.totals.files.saturating_add(record.versions.files),
    }
}

/// Adds `growth` to a directory and to those above it, up to the root or a deleted one that is not retained. Those are
/// included. With `touched_ms`, the list of the directory's children changed at that time.
pub(super) fn add_totals<T: Tables>(
    tables: &mut T,
    mut directory: InodeId,
    mut growth: Growth,
    mut touched_ms: Option<i64>,
) -> Result<(), T::Error> {
    while growth != Growth::default() || touched_ms.is_some() {
        let Some(mut record) = tables.directory(directory)? else {
            break;
        };
        record.totals.bytes = record.totals.bytes.saturating_add_signed(growth.bytes);
        record.totals.files = record.totals.files.saturating_add_signed(growth.files);
        record.versions.bytes = record.versions.bytes.saturating_add_signed(growth.version_bytes);
        record.versions.files = record.versions.files.saturating_add_signed(growth.version_files);
        record.mtime_ms = touched_ms.take().unwrap_or(record.mtime_ms);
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

/// Checks that a directory and those above it may grow so much. Skips those in `except`, which do not grow.
pub(super) fn check_quotas<T: ReadTables>(
    tables: &T,
    mut directory: InodeId,
    growth: Growth,
    except: &[InodeId],
) -> Result<Result<(), Refusal>, T::Error> {
    let (more_bytes, more_files) = (growth.all_bytes(), growth.all_files());
    if more_bytes > 0 && !except.contains(&InodeId::ROOT) {
        // Clients read the size of the root as a signed 64-bit number.
        let all = tables
            .directory(InodeId::ROOT)?
            .map_or(0, |root| used(&root).bytes);
        if all.saturating_add_signed(more_bytes) > i64::MAX as u64 {
            return Ok(Err(refusals::too_many_bytes().into()));
        }
    }
    if !tables.counters()?.quotas {
        return Ok(Ok(()));
    }
    while let Some(record) = tables.directory(directory)? {
        let Quota { bytes, files } = record.quota;
        let over = |limit: Option<u64>, has: u64, growth: i64| {
            limit.filter(|limit| growth > 0 && has.saturating_add_signed(growth) > *limit)
        };
        let exceeded = over(bytes, used(&record).bytes, more_bytes).map(|limit| (limit, "bytes"));
        let exceeded =
            exceeded.or_else(|| over(files, used(&record).files, more_files).map(|limit| (limit, "files")));
        if let Some((limit, what)) = exceeded.filter(|_| !except.contains(&directory)) {
            let path = path_of(tables, directory)?;
            return Ok(Err(refusals::quota_exceeded(path, limit, what).into()));
        }
        directory = record.parent;
    }
    Ok(Ok(()))
}
