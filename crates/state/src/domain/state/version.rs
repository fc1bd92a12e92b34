//! What records say about versions. In formats before [`WITH_VERSIONS`](crate::domain::formats::WITH_VERSIONS) all of it has its default.

use minfs_proto::ids::InodeId;
use minfs_proto::object_keys::MARKED;

use super::{Attributes, Change, Entry, EntryKind, ObjectLock, PastEntry, Stamp, Time, Writer};

/// What an [`Entry`] has of the time before its `since`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// When the name got this content, if that was before `since`. A change of attributes and a rewrite keep it.
    pub stored: Option<Stamp>,
    /// It was stored while versioning was enabled, so [`Entry::stored`] is its version id.
    pub has_id: bool,
    /// From here until `since` other versions stood, which were thinned out. Reads of that time get this one.
    pub stands_in_from: Option<Stamp>,
    /// When a mount made it, by that one's clock. `None`: at `since`.
    pub ctime: Option<Time>,
    /// The session that has written this content.
    pub writer: Option<Writer>,
    /// What protects this version.
    pub lock: ObjectLock,
}

impl Entry {
    /// What the past entry of a delete marker has if there is no version.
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

    /// When the name got this content.
    pub fn stored(&self) -> Stamp {
        self.origin.stored.unwrap_or(self.since)
    }

    /// The first moment at which a read gets this entry.
    pub fn first(&self) -> Stamp {
        self.origin.stands_in_from.unwrap_or(self.since)
    }

    /// The origin of an entry that follows this one, and is the same version of the same object.
    pub fn continued(&self) -> Origin {
        Origin {
            stored: Some(self.stored()),
            has_id: self.origin.has_id,
            lock: self.origin.lock,
            ..Origin::default()
        }
    }
}

/// What the [`PastEntry`] of a file is among the versions of an object. By default it is a version, followed by a delete
/// marker if the name then stood for nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// It ended in a bucket with versioning. It does not expire, and counts for quotas.
    pub kept: bool,
    /// The version was deleted, or lives on in a later entry.
    pub no_version: bool,
    /// The delete marker was deleted, or there never was one.
    pub no_marker: bool,
    /// The delete marker was made while versioning was suspended, so its id is `null`.
    pub null_marker: bool,
    /// A restore has replaced it. It is not thinned out, and thins out nothing: the restore can be repeated, and undone.
    pub by_restore: bool,
}

impl Role {
    /// Neither a version nor a delete marker.
    pub const NONE: Role = Role {
        kept: false,
        no_version: true,
        no_marker: true,
        null_marker: false,
        by_restore: false,
    };
}

impl PastEntry {
    /// Whether it is a version of an object.
    pub fn is_version(&self) -> bool {
        self.entry.is_file()
            && !self.role.no_version
            && self.ended_by != Change::Modified
            && !self.is_marked()
    }

    /// Whether its end is a delete marker.
    pub fn is_marker(&self) -> bool {
        self.entry.is_file()
            && !self.role.no_marker
            && matches!(self.ended_by, Change::Deleted | Change::Renamed)
    }

    /// Whether it is only a step on the way to the next entry: a mount was still writing it, or it got other blocks.
    pub fn is_interim(&self) -> bool {
        self.role == Role::NONE && matches!(self.ended_by, Change::Replaced | Change::Modified)
    }

    /// Whether it tells what a name stood for. Otherwise it is only a version or a delete marker.
    pub fn stood(&self) -> bool {
        self.entry.first() < self.until && !(self.role.kept && self.is_marked())
    }

    fn is_marked(&self) -> bool {
        self.entry.attributes.extended.contains_key(MARKED)
    }
}

/// The past entries that ended after `done` and up to `last`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Adoption {
    /// Those up to here have their role.
    pub done: Stamp,
    /// The last stamp of an older format.
    pub last: Stamp,
}

impl Adoption {
    /// Whether some are left.
    pub fn is_pending(self) -> bool {
        self.done < self.last
    }
}
