//! Iterates over the files that are not in the current tree but are kept on purpose: files in snapshots, and noncurrent
//! versions of S3 objects.
//!
//! Such a file is either a history entry or a child of a deleted directory. The walk visits directories in inode order,
//! not by path. So it sees each record only once, however many snapshots contain it.

use std::fmt;
use std::str::FromStr;

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::VERSION_MOMENTS;
use minfs_proto::path::MAX_NAME_BYTES;

use crate::domain::access::rights::real_path;
use crate::domain::state::{Entry, Snapshot, Stamp};
use crate::domain::tables::ReadTables;

/// The position of a walk: the last record that it has visited. Within each directory, the history entries come first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    directory: InodeId,
    name: String,
    /// The stamp at which the history entry ended, or `None` if the record is a child of a deleted directory.
    until: Option<Stamp>,
}

impl Position {
    /// Returns the position before the first record of `directory`.
    pub fn before(directory: InodeId) -> Self {
        Position::before_name(directory, "")
    }

    /// Returns the directory and the name at this position.
    pub fn key(&self) -> (InodeId, &str) {
        (self.directory, &self.name)
    }

    /// Returns the position before the first history entry of `name` in `directory`.
    pub fn before_name(directory: InodeId, name: &str) -> Self {
        Position {
            directory,
            name: name.to_owned(),
            until: Some(Stamp::default()),
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let until = self.until.map(|until| until.0.to_string()).unwrap_or_default();
        write!(f, "kept:{}:{until}:{}", self.directory.0, self.name)
    }
}

impl FromStr for Position {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let ["kept", directory, until, name] = text.splitn(4, ':').collect::<Vec<_>>()[..] else {
            return Err(());
        };
        if name.len() > MAX_NAME_BYTES || name.contains('\0') {
            return Err(());
        }
        let until = (!until.is_empty()).then(|| until.parse().map(Stamp));
        Ok(Position {
            directory: InodeId(
                directory
                    .parse::<u64>()
                    .ok()
                    .filter(|inode| *inode < u64::MAX)
                    .ok_or(())?,
            ),
            name: name.to_owned(),
            until: until.transpose().map_err(drop)?,
        })
    }
}

/// A file that is kept for a snapshot or as a noncurrent version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptFile {
    /// The inode of the directory that contained the file.
    pub directory: InodeId,
    /// The file's name in that directory.
    pub name: String,
    /// The file.
    pub entry: Entry,
    /// The name of the oldest snapshot that contains the file, or `None` if the file is kept only as a version.
    pub snapshot: Option<String>,
    /// The stamp to pass to a point-in-time read in order to get this file.
    pub at: Stamp,
}

impl KeptFile {
    /// Returns the file's last path, for display. If a directory above the file has expired, that path is unknown, and a
    /// label with the directory's inode stands in for it.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn path<T: ReadTables>(&self, tables: &T) -> Result<String, T::Error> {
        let path = real_path(tables, self.directory, &self.name)?;
        Ok(path.unwrap_or_else(|| format!("/(deleted directory {})/{}", self.directory, self.name)))
    }
}

/// Returns whether any snapshot or noncurrent version exists. If not, no file outside the current tree is kept for
/// them, so a `Walk` need not search for such files.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn may_exist<T: ReadTables>(tables: &T) -> Result<bool, T::Error> {
    let has_versions = tables
        .directory(InodeId::ROOT)?
        .is_some_and(|root| root.versions != Default::default());
    Ok(has_versions || !tables.snapshots()?.is_empty())
}

/// A scan over the files that are not in the current tree, but are kept for a snapshot or as noncurrent S3 versions.
pub struct Walk<'t, T> {
    tables: &'t T,
    snapshots: Vec<Snapshot>,
    has_history: bool,
    /// The last visited record, or `None` when the walk has ended.
    position: Option<Position>,
    /// A cache for `deletion_of`: the directory that was looked up last, and its deletion.
    ended: Option<(InodeId, Option<Deletion>)>,
}

/// The deletion that took a directory out of the tree.
#[derive(Clone, Copy)]
struct Deletion {
    at: Stamp,
    /// Whether the directory's files are kept as noncurrent object versions.
    retained: bool,
}

impl<'t, T: ReadTables> Walk<'t, T> {
    /// Creates a walk that starts after `position`.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn new(tables: &'t T, position: Position) -> Result<Self, T::Error> {
        Ok(Walk {
            tables,
            snapshots: tables.snapshots()?,
            position: Some(position),
            ended: None,
            has_history: false,
        })
    }

    /// Makes the walk also return files that exist only in the ordinary history, as if they were noncurrent versions.
    pub fn with_history(self) -> Self {
        Walk {
            has_history: true,
            ..self
        }
    }

    /// Returns the current position of the walk, or `None` if the walk has ended.
    pub fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    /// Advances the walk by one record, and returns that record if it is a file that is kept for a snapshot or as a
    /// version.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn step(&mut self) -> Result<Option<KeptFile>, T::Error> {
        let Some(Position {
            directory,
            mut name,
            until,
        }) = self.position.take()
        else {
            return Ok(None);
        };
        let tables = self.tables;
        let deletion = self.deletion_of(directory)?;
        let gone = deletion.map_or(Stamp::PRESENT, |deletion| deletion.at);
        if let Some(until) = until {
            if let Some((name, past)) = tables.next_past(directory, &name, until)? {
                let is_version =
                    past.role.kept && past.is_version() && tables.directory(directory)?.is_some();
                let end = past.stood().then_some(past.until.min(gone));
                let present = tables.entry(directory, &name)?.filter(|_| deletion.is_none());
                let lives_on = present.is_some_and(|present| present.pieces() == past.entry.pieces());
                let kept = self.kept(directory, &name, past.entry, end, is_version);
                self.position = Some(Position {
                    directory,
                    name,
                    until: Some(past.until),
                });
                return Ok(kept.filter(|_| !lives_on));
            }
            name.clear();
        }
        if let Some(Deletion { retained, .. }) = deletion
            && let Some((name, entry)) = tables
                .children(directory, &name, 2)?
                .into_iter()
                .find(|(next, _)| *next != name)
        {
            let kept = self.kept(directory, &name, entry, Some(gone), retained);
            self.position = Some(Position {
                directory,
                name,
                until: None,
            });
            return Ok(kept);
        }
        self.leave_directory(directory).map(|()| None)
    }

    /// Skips the rest of `directory`, and continues with the next directory.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn leave_directory(&mut self, directory: InodeId) -> Result<(), T::Error> {
        let from = InodeId(directory.0 + 1);
        // A snapshot keeps the files of a deleted directory even after the directory's own record has expired.
        let candidates = [
            self.tables.directories_from(from, 1)?.pop(),
            self.tables.expired_directory_from(from)?.map(|(next, _)| next),
            self.tables.directory_with_past_from(from)?,
        ];
        self.position = candidates.into_iter().flatten().min().map(Position::before);
        Ok(())
    }

    /// Returns `entry` as a `KeptFile` if a snapshot contains it or it counts as a version. `end` is the stamp at which
    /// the entry left the tree, or `None` if it was never visible there.
    fn kept(
        &self,
        directory: InodeId,
        name: &str,
        entry: Entry,
        end: Option<Stamp>,
        is_version: bool,
    ) -> Option<KeptFile> {
        let first = self
            .snapshots
            .partition_point(|snapshot| snapshot.at < entry.first());
        let snapshot = self
            .snapshots
            .get(first)
            .filter(|snapshot| Some(snapshot.at) < end);
        let as_version = (is_version || self.has_history)
            .then(|| Stamp(VERSION_MOMENTS.start.saturating_add(entry.stored().0)));
        let at = snapshot.map(|snapshot| snapshot.at).or(as_version)?;
        entry.is_file().then(|| KeptFile {
            directory,
            name: name.to_owned(),
            entry,
            snapshot: snapshot.map(|snapshot| snapshot.name.clone()),
            at,
        })
    }

    /// Returns the deletion of `directory` or of its nearest deleted ancestor. Returns `None` if the directory is still
    /// in the tree.
    fn deletion_of(&mut self, directory: InodeId) -> Result<Option<Deletion>, T::Error> {
        if let Some((_, deletion)) = self.ended.filter(|(asked, _)| *asked == directory) {
            return Ok(deletion);
        }
        let mut above = directory;
        let mut deletion = None;
        while above != InodeId::ROOT && deletion.is_none() {
            let record = self.tables.directory(above)?;
            let (at, retained) = match &record {
                Some(record) => (record.deleted, record.retained),
                // The directory has expired. Its deletion stamp is stored until all its children are removed. After
                // that only history entries are left, and each of them records its own end.
                None => match self.tables.expired_directory_from(above)? {
                    Some((expired, at)) if expired == above => (Some(at), false),
                    Some(_) | None => (Some(Stamp::PRESENT), false),
                },
            };
            deletion = at.map(|at| Deletion { at, retained });
            above = record.map_or(InodeId::ROOT, |record| record.parent);
        }
        self.ended = Some((directory, deletion));
        Ok(deletion)
    }
}
