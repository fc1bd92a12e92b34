//! Defines the version information in entries. In formats before
//! [`WITH_VERSIONS`](crate::domain::formats::WITH_VERSIONS), these fields always have their default values.

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::MARKED;

use super::{Attributes, Change, Entry, EntryKind, ObjectLock, PastEntry, Stamp, Time, Writer};

/// The version information of an [`Entry`]: when and by whom its content was stored, and how it is protected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The stamp at which the name got this content, if that was before `since`. A change of attributes or a rewrite
    /// (defragmentation) preserves this stamp.
    pub stored: Option<Stamp>,
    /// Whether the content was stored while versioning was enabled. If so, [`Entry::stored`] is its S3 version id.
    pub has_id: bool,
    /// If set, the versions between this stamp and `since` were dropped from the history. Reads of that time span
    /// return this entry instead.
    pub stands_in_from: Option<Stamp>,
    /// The ctime by the clock of the mount that made the change. If it is `None`, the ctime is the time of `since`.
    pub ctime: Option<Time>,
    /// The session that has written this content.
    pub writer: Option<Writer>,
    /// The retention and the legal hold that protect this version.
    pub lock: ObjectLock,
}

impl Entry {
    /// Returns an empty placeholder entry, for a history record that holds only a delete marker and no version.
    pub fn nothing(since: Stamp) -> Entry {
        let kind = EntryKind::empty_file();
        Entry {
            inode: InodeId::NONE,
            since,
            mtime_ms: since.ms(),
            size: 0,
            attributes: Attributes::new_for(&kind),
            kind,
            origin: Origin::default(),
        }
    }

    /// Returns the stamp at which the entry's content was stored under its name. A later change of attributes does not
    /// affect this stamp.
    pub fn stored(&self) -> Stamp {
        self.origin.stored.unwrap_or(self.since)
    }

    /// Returns the earliest stamp for which a point-in-time read returns this entry. It is before `since` if the entry
    /// stands in for dropped versions.
    pub fn first(&self) -> Stamp {
        self.origin.stands_in_from.unwrap_or(self.since)
    }

    /// Returns the `Origin` for a successor of this entry that remains the same S3 version, for example after a change
    /// of attributes.
    pub fn continued(&self) -> Origin {
        Origin {
            stored: Some(self.stored()),
            has_id: self.origin.has_id,
            lock: self.origin.lock,
            ..Origin::default()
        }
    }
}

/// How the [`PastEntry`] of a file appears in the S3 version list of its key. By default it is a version. If the file
/// was deleted or renamed, the entry also represents the delete marker that follows that version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// Whether the entry ended in a bucket with versioning. Such an entry does not expire, and counts against quotas.
    pub kept: bool,
    /// Whether the entry is not listed as a version, because that version was deleted or continues in a later entry.
    pub no_version: bool,
    /// Whether the entry has no delete marker, because the marker was deleted or never existed.
    pub no_marker: bool,
    /// The delete marker was made while versioning was suspended, so its id is `null`.
    pub null_marker: bool,
    /// Whether a restore replaced this entry. Such an entry is never thinned out and causes no thinning of its
    /// predecessor, so the restore can be repeated or undone.
    pub by_restore: bool,
    /// Whether a mount removed this directory. A program must then have deleted its content first, entry by entry.
    pub by_rmdir: bool,
}

impl Role {
    /// The role of a history entry that counts as neither an S3 version nor a delete marker.
    pub const NONE: Role = Role {
        kept: false,
        no_version: true,
        no_marker: true,
        null_marker: false,
        by_restore: false,
        by_rmdir: false,
    };
}

impl PastEntry {
    /// Returns whether this history entry counts as a version of an S3 object.
    pub fn is_version(&self) -> bool {
        self.entry.is_file()
            && !self.role.no_version
            && self.ended_by != Change::Modified
            && !self.is_marked()
    }

    /// Returns whether the end of this entry counts as an S3 delete marker.
    pub fn is_marker(&self) -> bool {
        self.entry.is_file()
            && !self.role.no_marker
            && matches!(self.ended_by, Change::Deleted | Change::Renamed)
    }

    /// Returns whether this entry is only an intermediate state: a mount was still saving the file, or the file was
    /// merely defragmented afterwards.
    pub fn is_interim(&self) -> bool {
        self.role == Role::NONE && matches!(self.ended_by, Change::Replaced | Change::Modified)
    }

    /// Returns whether this entry was a real state of its name for some time. Otherwise it exists only as an S3 version
    /// or delete marker.
    pub fn stood(&self) -> bool {
        self.entry.first() < self.until && !(self.role.kept && self.is_marked())
    }

    fn is_marked(&self) -> bool {
        self.entry.attributes.extended.contains_key(MARKED)
    }
}

/// The progress of the migration that assigns a `Role` to history entries from older formats. The entries that ended
/// after `done` and at or before `last` are still to be migrated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Adoption {
    /// All entries that ended at or before this stamp have been migrated.
    pub done: Stamp,
    /// The last stamp that was assigned under an older format.
    pub last: Stamp,
}

impl Adoption {
    /// Returns whether some entries still need to be migrated.
    pub fn is_pending(self) -> bool {
        self.done < self.last
    }
}
