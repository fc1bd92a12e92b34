//! The files that are not in the present tree, and that somebody asked to keep: those of snapshots, and noncurrent versions of
//! objects.
//!
//! They are past entries, or entries of a deleted directory. The walk goes by the inodes of directories, not by paths. So it
//! meets each record once, however many snapshots have it.

use std::fmt;
use std::str::FromStr;

use minfs_proto::ids::InodeId;
use minfs_proto::object_keys::VERSION_MOMENTS;
use minfs_proto::path::MAX_NAME_BYTES;

use crate::domain::state::{Entry, Snapshot, Stamp};
use crate::domain::tables::ReadTables;

/// The last record that a walk has met. In each directory the past entries come first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    directory: InodeId,
    name: String,
    /// The end of the past entry. `None`: it is an entry of a deleted directory.
    until: Option<Stamp>,
}

impl Position {
    /// Before the first record of a directory.
    pub fn before(directory: InodeId) -> Self {
        Position::before_name(directory, "")
    }

    /// The directory and the name.
    pub fn key(&self) -> (InodeId, &str) {
        (self.directory, &self.name)
    }

    /// Before the past entries of a name.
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

/// A file that is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptFile {
    /// Its directory.
    pub directory: InodeId,
    /// Its name there.
    pub name: String,
    /// The file.
    pub entry: Entry,
    /// The oldest snapshot that has it. `None`: it is kept as a version.
    pub snapshot: Option<String>,
    /// The moment at which it can be read.
    pub at: Stamp,
}

/// Whether the state may have kept files.
///
/// # Errors
/// Those of the tables.
pub fn may_exist<T: ReadTables>(tables: &T) -> Result<bool, T::Error> {
    let has_versions = tables
        .directory(InodeId::ROOT)?
        .is_some_and(|root| root.versions != Default::default());
    Ok(has_versions || !tables.snapshots()?.is_empty())
}

/// A walk over the kept files.
pub struct Walk<'t, T> {
    tables: &'t T,
    snapshots: Vec<Snapshot>,
    has_history: bool,
    /// `None`: the walk has ended.
    position: Option<Position>,
    /// The last directory that was asked for, and its end.
    ended: Option<(InodeId, Option<Deletion>)>,
}

/// The deletion that took a directory out of the tree.
#[derive(Clone, Copy)]
struct Deletion {
    at: Stamp,
    /// Its files are versions.
    retained: bool,
}

impl<'t, T: ReadTables> Walk<'t, T> {
    /// A walk that begins behind `position`.
    ///
    /// # Errors
    /// Those of the tables.
    pub fn new(tables: &'t T, position: Position) -> Result<Self, T::Error> {
        Ok(Walk {
            tables,
            snapshots: tables.snapshots()?,
            position: Some(position),
            ended: None,
            has_history: false,
        })
    }

    /// Also returns the files that only the history has, as if they were versions.
    pub fn with_history(self) -> Self {
        Walk {
            has_history: true,
            ..self
        }
    }

    /// Where it stands. `None`: it has ended.
    pub fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    /// Goes on by one record. Returns it if it is a kept file.
    ///
    /// # Errors
    /// Those of the tables.
    pub fn step(&mut self) -> Result<Option<KeptFile>, T::Error> {
        let Some(Position {
            directory,
            mut name,
            until,
        }) = self.position.take()
        else {
            return Ok(None);
        };
        let (tables, deletion) = (self.tables, self.deletion_of(directory)?);
        let gone = deletion.map_or(Stamp::PRESENT, |deletion| deletion.at);
        if let Some(until) = until {
            if let Some((name, past)) = tables.next_past(directory, &name, until)? {
                let is_version = past.role.kept && past.is_version();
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

    /// Goes on with the next directory.
    ///
    /// # Errors
    /// Those of the tables.
    pub fn leave_directory(&mut self, directory: InodeId) -> Result<(), T::Error> {
        let next = self.tables.directories_from(InodeId(directory.0 + 1), 1)?;
        self.position = next.first().copied().map(Position::before);
        Ok(())
    }

    /// `end`: until when the entry stood in the tree, if it ever did.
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

    /// The first deletion of the directory, or of one above it. `None`: it is in the tree.
    fn deletion_of(&mut self, directory: InodeId) -> Result<Option<Deletion>, T::Error> {
        if let Some((_, deletion)) = self.ended.filter(|(asked, _)| *asked == directory) {
            return Ok(deletion);
        }
        let (mut above, mut deletion) = (directory, None);
        while above != InodeId::ROOT && deletion.is_none() {
            // Without a record it has expired, and its children are being removed.
            let record = self.tables.directory(above)?;
            let (at, retained) = record.as_ref().map_or((Some(Stamp::default()), false), |record| {
                (record.deleted, record.retained)
            });
            deletion = at.map(|at| Deletion { at, retained });
            above = record.map_or(InodeId::ROOT, |record| record.parent);
        }
        self.ended = Some((directory, deletion));
        Ok(deletion)
    }
}
