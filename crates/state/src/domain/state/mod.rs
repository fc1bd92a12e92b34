//! Defines the records of the replicated state. All other modules of `domain` use these types, and read and write them
//! through [`crate::domain::tables`].
//!
//! Begin with [`Entry`] and [`Directory`] for the tree, [`Stamp`] and [`PastEntry`] for the history, and [`UsedRun`]
//! for blocks.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::domain::formats::{WITH_ALIGNMENT, WITH_UNREWRITTEN_SSE_C};
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::objects::object_keys;

mod blocks;
mod corrections;
mod data_server;
pub(crate) mod fields;
mod limits;
mod mounts;
mod object_lock;
mod stamp;
mod storage;
#[cfg(test)]
mod tests;
mod user;
mod version;

pub use blocks::{
    BlockRun, ChecksumPage, Erasure, Extent, Garbage, GarbageReason, OpenWrite, Seal, UsedRun, WriteState,
};
pub use corrections::{CLOCK_TOLERANCE_MS, Corrections};
pub use data_server::{ALL_OWN, DataServer, ServerMode, ServerStatus};
pub use limits::{Reservation, Reserved};
pub use mounts::{HIDDEN, Hold, Lock, LockWait, Names, Session, SessionId, Special, Time, Unlinked, Writer};
pub use object_lock::{BucketLock, LockClock, LockTime, ObjectLock, Period, RetentionMode, Tenure};
pub use stamp::Stamp;
pub use storage::Storage;
pub use user::{Index, Key, Right, RuleSet, User};
pub use version::{Adoption, Origin, Role};

/// A file, directory or symbolic link under one name. The key of the record is `(directory, name)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The inode number of the file, directory or link.
    pub inode: InodeId,
    /// The stamp of the change that gave the entry its current state. It also serves as the entry's version.
    pub since: Stamp,
    /// The last change of the content, Unix milliseconds. For a directory see [`Directory::mtime_ms`].
    pub mtime_ms: i64,
    /// The size of a file in bytes. It is 0 for other kinds; the size of a directory is in [`Directory::totals`].
    pub size: u64,
    /// Owner, permissions and extended attributes.
    pub attributes: Attributes,
    /// Directory, file or symbolic link.
    pub kind: EntryKind,
    /// Version information, such as when the content was stored, who wrote it, and its object lock.
    pub origin: Origin,
}

/// The kind of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A directory. The keys of its children contain its inode, and its other data is in a [`Directory`] record.
    Directory,
    /// A file and its content.
    File {
        /// The checksums of the whole content. They are empty until the first write is finalized.
        checksums: Checksums,
        /// The blocks of the content, in order.
        pieces: Vec<Piece>,
        /// Whether the blocks differ in size, apart from a short last block. Old clients compute block positions from
        /// one fixed size, so they cannot read such a file until it is rewritten.
        uneven: bool,
        /// The first block of each plain (unstaged) allocation that is not finalized, oldest first. The list is empty
        /// in history entries and in new copies.
        open: Vec<BlockId>,
    },
    /// A symbolic link.
    Symlink {
        /// The path that the link points to: absolute, or relative to the link's directory. The path need not exist.
        target: String,
    },
}

impl EntryKind {
    /// A file without content.
    pub fn empty_file() -> Self {
        EntryKind::File {
            checksums: Checksums::default(),
            pieces: Vec::new(),
            uneven: false,
            open: Vec::new(),
        }
    }
}

/// The checksums that a client computed from a file's whole content. The servers store and return them unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checksums {
    /// The MD5, usually in hexadecimal, or an empty string if it is unknown.
    pub md5: String,
    /// The CRC-32C. It takes a tenth of the time of an MD5, so readers verify the content with it.
    pub crc32c: Option<u32>,
}

/// Consecutive blocks of a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The first block.
    pub first: BlockId,
    /// The number of blocks; more than 0.
    pub count: u64,
}

impl Piece {
    /// Returns the range of block numbers in this piece.
    pub fn blocks(self) -> Range<u64> {
        self.first.0..self.first.0 + self.count
    }
}

impl Entry {
    /// Returns whether the entry is a directory.
    pub fn is_directory(&self) -> bool {
        matches!(self.kind, EntryKind::Directory)
    }

    /// Returns whether the entry is a file.
    pub fn is_file(&self) -> bool {
        matches!(self.kind, EntryKind::File { .. })
    }

    /// Returns the time of the last change to the content. For a directory, use [`Directory::mtime`].
    pub fn mtime(&self) -> Time {
        let ms = self.mtime_ms;
        let ns = self.attributes.mtime_ns;
        Time { ms, ns }
    }

    /// Sets the time of the last change to the content.
    pub fn set_mtime(&mut self, time: Time) {
        (self.mtime_ms, self.attributes.mtime_ns) = (time.ms, time.ns);
    }

    /// Returns the time of the last change to the entry's content, attributes or name.
    pub fn ctime(&self) -> Time {
        self.origin.ctime.unwrap_or(Time::of_ms(self.since.ms()))
    }

    /// Returns the blocks of a file's content. The list is empty for directories and links.
    pub fn pieces(&self) -> &[Piece] {
        match &self.kind {
            EntryKind::File { pieces, .. } => pieces,
            EntryKind::Directory | EntryKind::Symlink { .. } => &[],
        }
    }

    /// Returns whether a DataServer should rewrite (defragment) the file. That is the case if uneven blocks keep old
    /// clients from reading it, or if it has so many pieces that each change is expensive. The number of pieces is
    /// ignored for a file with patched blocks, because a mount may still be writing it.
    pub fn needs_rewrite(&self) -> bool {
        const MANY_PIECES: usize = 512;
        match &self.kind {
            EntryKind::File { pieces, uneven, .. } => {
                *uneven || pieces.len() > MANY_PIECES && !self.is_patched()
            }
            EntryKind::Directory | EntryKind::Symlink { .. } => false,
        }
    }

    /// Returns whether the leader has the file rewritten in a state of this `format`. S3 objects are exempt, because a
    /// rewrite would leave a second copy in the history. Old clients cannot decrypt an SSE-C object anyway, and a
    /// multipart object is aligned when one of them reads it.
    pub fn awaits_rewrite(&self, format: u32) -> bool {
        self.needs_rewrite()
            && !(format >= WITH_UNREWRITTEN_SSE_C && self.is_object(object_keys::is_sealed))
            && !(format >= WITH_ALIGNMENT && self.is_object(object_keys::is_multipart))
    }

    /// Returns whether old clients can read the file only after it has been aligned.
    pub fn can_be_aligned(&self) -> bool {
        self.is_uneven()
            && self.is_object(object_keys::is_multipart)
            && !self.is_object(object_keys::is_sealed)
    }

    fn is_object(&self, of_kind: fn(&[u8]) -> bool) -> bool {
        self.attributes
            .extended
            .get(object_keys::ATTRIBUTES)
            .is_some_and(|json| of_kind(json))
    }

    /// Returns whether the blocks of the file differ in size. A short last block does not count.
    pub fn is_uneven(&self) -> bool {
        matches!(self.kind, EntryKind::File { uneven: true, .. })
    }

    /// Returns whether this is a history entry whose content was freed because space was short. It keeps its size and its
    /// attributes, but has no blocks.
    pub fn is_shed(&self) -> bool {
        self.is_file() && self.size > 0 && self.pieces().is_empty()
    }

    /// Returns whether the file contains a patched block.
    pub fn is_patched(&self) -> bool {
        self.pieces().iter().any(|piece| piece.first.is_patched())
    }

    /// Replaces the pieces of a file. Does nothing for other kinds of entries.
    pub fn set_content(&mut self, new: Vec<Piece>, is_uneven: bool) {
        if let EntryKind::File { pieces, uneven, .. } = &mut self.kind {
            (*pieces, *uneven) = (new, is_uneven);
        }
    }

    /// Returns the entry without its open writes, for use in the history or as a copy. Open writes belong only to the
    /// current file.
    pub fn without_open_writes(mut self) -> Self {
        if let EntryKind::File { open, .. } = &mut self.kind {
            open.clear();
        }
        self
    }
}

/// The owner, permissions, times and extended attributes of an entry. The MetaServers store the POSIX permissions, but
/// do not enforce them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attributes {
    /// Permission bits, as in POSIX: at most 0o7777.
    pub mode: u32,
    /// The numeric user id of the owner.
    pub uid: u32,
    /// The numeric group id.
    pub gid: u32,
    /// Extended attributes by name.
    pub extended: BTreeMap<String, Vec<u8>>,
    /// The nanoseconds within [`Entry::mtime_ms`].
    pub mtime_ns: u32,
    /// The access time that a program has set explicitly; reads do not update it. If it is `None`, the mtime is shown
    /// instead.
    pub atime: Option<Time>,
    /// The creation time, or `None` if the entry was created in a format that did not record it.
    pub created: Option<Time>,
    /// The user who last created, wrote or renamed the entry. It is empty if that is not known. The authors of other
    /// changes are in the history entries that those changes leave.
    pub author: String,
    /// The type of a device, FIFO or socket, which is stored as an empty file. `None` for all other entries.
    pub special: Option<Special>,
    /// The policy and the ACL of a bucket. They are not stored as extended attributes, because those are copied with
    /// the entry, and older formats let any writer set them.
    pub access: Vec<u8>,
}

impl Attributes {
    /// Returns the default attributes of a new entry: owner 0, and mode 755 for directories, 777 for links and 644 for
    /// files.
    pub fn new_for(kind: &EntryKind) -> Self {
        Attributes {
            mode: match kind {
                EntryKind::Directory => 0o755,
                EntryKind::File { .. } => 0o644,
                EntryKind::Symlink { .. } => 0o777,
            },
            uid: 0,
            gid: 0,
            extended: BTreeMap::new(),
            mtime_ns: 0,
            atime: None,
            created: None,
            author: String::new(),
            special: None,
            access: Vec::new(),
        }
    }

    /// Returns these attributes with the uid and gid in `owner`, or unchanged if `owner` is `None`.
    pub fn owned_by(self, owner: Option<(u32, u32)>) -> Self {
        let (uid, gid) = owner.unwrap_or((self.uid, self.gid));
        Attributes { uid, gid, ..self }
    }
}

/// The second record of a directory, in addition to its [`Entry`]. It is keyed by the inode, and no history is kept for
/// it.
///
/// At any moment a directory is at no more than one path. So the history of its children can be stored under its inode,
/// and stays valid when the directory is renamed, deleted or restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directory {
    /// The parent directory, or [`InodeId::NONE`] for the root.
    pub parent: InodeId,
    /// The directory's name in its parent. It is empty for the root.
    pub name: String,
    /// The stamp at which this directory was deleted. `None` if it was not deleted itself, although an ancestor may
    /// have been.
    pub deleted: Option<Stamp>,
    /// When the directory's list of children last changed, in Unix milliseconds.
    pub mtime_ms: i64,
    /// The nanoseconds within the millisecond `mtime_ms`.
    pub mtime_ns: u32,
    /// Whether a program has set the mtime explicitly. In that case the ctime cannot be derived from it.
    pub mtime_is_set: bool,
    /// The number of direct subdirectories. `None` if the directory was created in an older format, which did not count
    /// them.
    pub subdirectories: Option<u64>,
    /// The total size and number of all current entries below the directory.
    pub totals: Totals,
    /// The total size and number of the noncurrent S3 versions and delete markers below the directory. They also count
    /// against quotas.
    pub versions: Totals,
    /// Whether the directory was deleted in a bucket with versioning. Its contents then count as noncurrent versions,
    /// and do not expire.
    pub retained: bool,
    /// The limits on the bytes and files below the directory.
    pub quota: Quota,
    /// Whether the history keeps every save of the files below the directory, however often they are saved.
    pub keeps_versions: bool,
    /// For how many milliseconds the history below the directory is kept, if the directory has its own retention.
    pub keep_ms: Option<u64>,
    /// The part of the directory's quota that open writes have reserved.
    pub reserved: Reserved,
    /// The number of directories that have a quota, counting this directory and all directories below it.
    pub quotas: u64,
    /// The greatest depth of subdirectories that has ever existed below this directory.
    pub height: u64,
    /// The earliest stamp from which the history of the directory's children is complete. It is set when that history
    /// expires ahead of the rest.
    pub horizon: Stamp,
    /// The object lock settings, if the directory is a bucket with object lock.
    pub object_lock: Option<BucketLock>,
    /// An upper bound for the end of all object locks below the directory. The locks may end earlier.
    pub locked_until: LockTime,
    /// The stamp at which the directory was renamed or restored to its current path. No S3 key below it has had its
    /// content for longer than that.
    pub arrived: Stamp,
    /// The stamp at which the directory last got another name or parent. S3 ACLs that were set below it before this
    /// stamp do not apply.
    pub renamed: Stamp,
    /// The stamp at which a mere writer last restored the directory. Public ACLs that were set below it before this stamp
    /// count as not approved by an administrator.
    pub unapproved: Stamp,
}

impl Directory {
    /// The record of a new, empty directory.
    pub fn new(parent: InodeId, name: &str, mtime_ms: i64) -> Self {
        Directory {
            parent,
            name: name.to_owned(),
            deleted: None,
            mtime_ms,
            mtime_ns: 0,
            mtime_is_set: false,
            subdirectories: None,
            totals: Totals::default(),
            versions: Totals::default(),
            retained: false,
            quota: Quota::default(),
            keeps_versions: false,
            keep_ms: None,
            reserved: Reserved::default(),
            quotas: 0,
            height: 0,
            horizon: Stamp::default(),
            object_lock: None,
            locked_until: LockTime::default(),
            arrived: Stamp::default(),
            renamed: Stamp::default(),
            unapproved: Stamp::default(),
        }
    }

    /// Returns the time of the last change to the directory's list of children.
    pub fn mtime(&self) -> Time {
        let ms = self.mtime_ms;
        let ns = self.mtime_ns;
        Time { ms, ns }
    }
}

/// The total size and number of the entries below a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The total size of the files, in bytes.
    pub bytes: u64,
    /// The number of files, directories and links.
    pub files: u64,
}

impl Totals {
    /// Returns the sum, saturating instead of overflowing.
    pub fn plus(self, other: Totals) -> Totals {
        Totals {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
        }
    }

    /// Returns the difference, saturating at 0.
    pub fn minus(self, other: Totals) -> Totals {
        Totals {
            bytes: self.bytes.saturating_sub(other.bytes),
            files: self.files.saturating_sub(other.files),
        }
    }
}

/// The limits on the [`Totals`] of a directory. A field that is `None` sets no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// The maximum total size of the files, in bytes.
    pub bytes: Option<u64>,
    /// The maximum number of files, directories and links.
    pub files: Option<u64>,
}

/// An entry in the history: the state of a name before it was deleted, replaced, renamed or modified. The key of the
/// record is `(directory, name, until)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastEntry {
    /// The entry as it was. It was valid from its `since` stamp on.
    pub entry: Entry,
    /// The stamp of the change that ended the entry. The entry is not valid at this stamp itself.
    pub until: Stamp,
    /// The kind of change that ended the entry.
    pub ended_by: Change,
    /// Who asked for the change: a user, an address, or both (`anna@10.0.0.7`).
    pub caller: String,
    /// Whether the entry counts as an S3 version or delete marker, and whether it is protected from expiry.
    pub role: Role,
}

/// The key of a history entry in the index that orders all such entries for expiry.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExpiryKey {
    /// When the entry ended.
    pub until: Stamp,
    /// The directory that contained the entry.
    pub directory: InodeId,
    /// The entry's name in that directory.
    pub name: String,
}

/// A change that ended a [`PastEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The entry was deleted.
    Deleted,
    /// The name got other content, or something was renamed or restored over it.
    Replaced,
    /// The entry was renamed.
    Renamed,
    /// The entry's attributes were changed.
    Modified,
}

/// A named moment that stays readable until the snapshot is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The name of the snapshot.
    pub name: String,
    /// The moment that the snapshot preserves.
    pub at: Stamp,
}

/// The cluster-wide record: the next inode, block and DataServer numbers to assign, and the settings and flags that
/// most commands need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counters {
    /// The next [`InodeId`].
    pub next_inode: u64,
    /// The next [`BlockId`].
    pub next_block: u64,
    /// The next [`ServerId`](minfs_proto::ids::ServerId).
    pub next_server: u32,
    /// The sequence number of the oldest recorded request.
    pub first_request: u64,
    /// The sequence number of the next recorded request.
    pub next_request: u64,
    /// The stamp of the last change.
    pub last_stamp: Stamp,
    /// The earliest stamp at which the history can be read. Anything older has expired, except for snapshots.
    pub horizon: Stamp,
    /// For how long leaders have served, in milliseconds of their monotonic clocks.
    pub served_ms: u64,
    /// Whether any directory has ever had a quota. If not, changes skip the search for quotas.
    pub quotas: bool,
    /// Whether any directory has ever had versioning or kept all versions of its files. If not, changes skip the search
    /// for such a directory.
    pub keeps_versions: bool,
    /// The first block number of the present [`epoch`](crate::domain::blocks::epoch); 0 in the first epoch.
    pub epoch_from: u64,
    /// The format version that all members can read (see `docs/formats.md`). The value 0 means that none has been
    /// agreed on yet, so the oldest format applies.
    pub format: u32,
    /// The progress of the migration that marks S3 versions in the history from older formats (see the module
    /// `adoption`).
    pub adoption: Adoption,
    /// The progress of the migration that fills in [`Directory::quotas`]: the quotas of directories from this inode on
    /// are not counted yet. `None` if nothing is left to count.
    pub uncounted_from: Option<InodeId>,
    /// The greatest [`Directory::horizon`] of all directories.
    pub latest_horizon: Stamp,
    /// The number of sessions that have not ended. If it is 0, no mount can have a file open.
    pub sessions: u64,
    /// How many of the block numbers that are reserved for patched blocks have been used or skipped.
    pub patched_blocks: u64,
    /// The clock that measures object lock retentions, or `None` if no bucket has ever had object lock.
    pub lock_clock: Option<LockClock>,
    /// The erasure coding setting, or `None` if erasure coding is off.
    pub erasure: Option<Erasure>,
    /// An upper bound for erasure-coded blocks: no block with this number or a higher one has ever been erasure-coded.
    pub coded_below: u64,
    /// Whether all servers must encrypt their data.
    pub encryption_required: bool,
    /// The stamp of the last permanent deletion. It is stored here because such a deletion leaves no trace in the
    /// history.
    pub last_erased: Stamp,
    /// The first inode of format 18. In a bucket with this or a later inode, a public ACL needs the administrator's approval.
    pub guards_acls_from: Option<InodeId>,
    /// The stamp at which a directory's retention was last changed. The leader then searches for all retentions again.
    pub last_retention: Stamp,
    /// The mapping to real times for stamps that were assigned while the stamps were ahead of the clock.
    pub corrections: Corrections,
}

impl Default for Counters {
    /// The counters of a state that contains only the root.
    fn default() -> Self {
        Counters {
            erasure: None,
            coded_below: 0,
            encryption_required: false,
            last_erased: Stamp::default(),
            guards_acls_from: None,
            last_retention: Stamp::default(),
            corrections: Corrections::default(),
            next_inode: 2,
            next_block: 1,
            next_server: 1,
            first_request: 0,
            next_request: 0,
            last_stamp: Stamp::default(),
            horizon: Stamp::default(),
            served_ms: 0,
            quotas: false,
            keeps_versions: false,
            epoch_from: 0,
            format: 0,
            adoption: Adoption::default(),
            uncounted_from: None,
            latest_horizon: Stamp::default(),
            sessions: 0,
            patched_blocks: 0,
            lock_clock: None,
        }
    }
}
