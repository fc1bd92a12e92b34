//! The records of the replicated state. [`crate::domain::tables`] reads and writes them.

use std::collections::BTreeMap;
use std::ops::Range;

use minfs_proto::ids::{BlockId, InodeId};

mod blocks;
mod corrections;
mod data_server;
mod limits;
mod mounts;
mod object_lock;
mod stamp;
mod storage;
#[cfg(test)]
mod tests;
mod user;
mod version;

pub use blocks::{BlockRun, Erasure, Extent, Garbage, GarbageReason, OpenWrite, UsedRun, WriteState};
pub use corrections::{CLOCK_TOLERANCE_MS, Corrections};
pub use data_server::{ALL_OWN, DataServer, ServerMode, ServerStatus};
pub use limits::{Reservation, Reserved};
pub use mounts::{HIDDEN, Hold, Lock, Names, Session, SessionId, Special, Time, Unlinked, Writer};
pub use object_lock::{BucketLock, LockClock, LockTime, ObjectLock, Period, RetentionMode, Tenure};
pub use stamp::Stamp;
pub use storage::Storage;
pub use user::{Key, Right, User};
pub use version::{Adoption, Origin, Role};

// Programs that were written for 0.5.0 find these gates here.
#[doc(hidden)]
pub use super::formats::{
    WITH_BOOKINGS, WITH_CREATION_TIMES, WITH_ENCRYPTION, WITH_FLUSH_BEFORE_RIGHTS, WITH_LEASES, WITH_LIMITS,
    WITH_MOUNTS, WITH_OBJECT_LOCK, WITH_SAFE_UNDO, WITH_SHARDS, WITH_STEADY_WRITES, WITH_VERSIONS,
};

/// What a name in a directory stands for. Its key is `(directory, name)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its inode number.
    pub inode: InodeId,
    /// Since when the name stands for exactly this.
    pub since: Stamp,
    /// The last change of the content, Unix milliseconds. For a directory see [`Directory::mtime_ms`].
    pub mtime_ms: i64,
    /// Bytes of a file. 0 for everything else; for a directory see [`Directory::totals`].
    pub size: u64,
    /// Owner, permissions and extended attributes.
    pub attributes: Attributes,
    /// Directory, file or symbolic link.
    pub kind: EntryKind,
    /// What it has of the time before `since`.
    pub origin: Origin,
}

/// The kind of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// Its children have its inode in their keys. Its [`Directory`] has the rest.
    Directory,
    /// A file and its content.
    File {
        /// None until the first write is finalized.
        checksums: Checksums,
        /// The blocks of the content, in order.
        pieces: Vec<Piece>,
        /// A block before the last one has another size than the rest. Clients that compute where a byte is cannot read
        /// the file until it is written anew.
        uneven: bool,
        /// The first block of each plain allocation that is not finalized, oldest first. Staged allocations are not in
        /// this list. Past entries and copies have none.
        open: Vec<BlockId>,
    },
    /// A symbolic link.
    Symlink {
        /// The path that it points to: absolute, or relative to the link's directory. It may not exist.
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

/// What a client computed from a file's whole content. It is stored and returned unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checksums {
    /// The MD5, usually in hexadecimal. Empty: unknown.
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
    /// The numbers of its blocks.
    pub fn blocks(self) -> Range<u64> {
        self.first.0..self.first.0 + self.count
    }
}

impl Entry {
    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        matches!(self.kind, EntryKind::Directory)
    }

    /// Whether it is a file.
    pub fn is_file(&self) -> bool {
        matches!(self.kind, EntryKind::File { .. })
    }

    /// The last change of its content. For a directory see [`Directory::mtime`].
    pub fn mtime(&self) -> Time {
        let (ms, ns) = (self.mtime_ms, self.attributes.mtime_ns);
        Time { ms, ns }
    }

    /// Sets the same.
    pub fn set_mtime(&mut self, time: Time) {
        (self.mtime_ms, self.attributes.mtime_ns) = (time.ms, time.ns);
    }

    /// The last change of its content, attributes or name.
    pub fn ctime(&self) -> Time {
        self.origin.ctime.unwrap_or(Time::of_ms(self.since.ms()))
    }

    /// The blocks of its content.
    pub fn pieces(&self) -> &[Piece] {
        match &self.kind {
            EntryKind::File { pieces, .. } => pieces,
            EntryKind::Directory | EntryKind::Symlink { .. } => &[],
        }
    }

    /// Whether a DataServer should write the file anew: old clients cannot read it, or it has so many pieces that each change
    /// costs much. The second does not count for a file with patched blocks: a mount may go on to write it.
    pub fn needs_rewrite(&self) -> bool {
        const MANY_PIECES: usize = 512;
        match &self.kind {
            EntryKind::File { pieces, uneven, .. } => {
                *uneven || pieces.len() > MANY_PIECES && !self.is_patched()
            }
            EntryKind::Directory | EntryKind::Symlink { .. } => false,
        }
    }

    /// Whether it has a patched block.
    pub fn is_patched(&self) -> bool {
        self.pieces().iter().any(|piece| piece.first.is_patched())
    }

    /// Gives a file other blocks.
    pub fn set_content(&mut self, new: Vec<Piece>, is_uneven: bool) {
        if let EntryKind::File { pieces, uneven, .. } = &mut self.kind {
            (*pieces, *uneven) = (new, is_uneven);
        }
    }

    /// The entry as a past entry or a copy has it: writes belong to the file, not to them.
    pub fn without_open_writes(mut self) -> Self {
        if let EntryKind::File { open, .. } = &mut self.kind {
            open.clear();
        }
        self
    }
}

/// What users say about a file or directory. MinFS stores it and does not act on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attributes {
    /// Permission bits, as in POSIX: at most 0o7777.
    pub mode: u32,
    /// The owner's number.
    pub uid: u32,
    /// The group's number.
    pub gid: u32,
    /// Extended attributes by name.
    pub extended: BTreeMap<String, Vec<u8>>,
    /// The nanoseconds within [`Entry::mtime_ms`].
    pub mtime_ns: u32,
    /// The last access, as a program has set it: reads do not. `None`: the same as the mtime.
    pub atime: Option<Time>,
    /// When it was created. `None`: in an older format.
    pub created: Option<Time>,
    /// What an empty file is, if not a regular one.
    pub special: Option<Special>,
    /// The policy and the ACL of a bucket. No extended attribute, because those are copied, and older formats let any writer
    /// set them.
    pub access: Vec<u8>,
}

impl Attributes {
    /// The attributes of something that was created without any: of the user 0, with mode 755 for directories, 777 for
    /// links and 644 for files.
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
            special: None,
            access: Vec::new(),
        }
    }

    /// The same with another owner: user and group.
    pub fn owned_by(self, owner: Option<(u32, u32)>) -> Self {
        let (uid, gid) = owner.unwrap_or((self.uid, self.gid));
        Attributes { uid, gid, ..self }
    }
}

/// The record of a directory beside its [`Entry`]. Its key is the inode. It has no past.
///
/// At every moment a directory has at most one place. So the past of its children can be kept under its inode, whatever
/// is renamed, deleted or restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directory {
    /// The directory that it is in. [`InodeId::NONE`] for the root.
    pub parent: InodeId,
    /// Its name there. Empty for the root.
    pub name: String,
    /// When it was deleted. `None`: it was not, though a directory above it may be.
    pub deleted: Option<Stamp>,
    /// The last change of its list of children, Unix milliseconds.
    pub mtime_ms: i64,
    /// The nanoseconds within that.
    pub mtime_ns: u32,
    /// A program has set this time, so it says nothing about the ctime.
    pub mtime_is_set: bool,
    /// The directories among its children. `None`: it was created in an older format, and nobody has counted them.
    pub subdirectories: Option<u64>,
    /// What is below it.
    pub totals: Totals,
    /// The noncurrent versions and delete markers below it. They count for quotas, too.
    pub versions: Totals,
    /// It was deleted in a bucket with versioning. What was below it counts as noncurrent versions, and does not expire.
    pub retained: bool,
    /// The most that may be below it.
    pub quota: Quota,
    /// Every version of the files below it is kept, also those that were replaced within a minute.
    pub keeps_versions: bool,
    /// What open writes have reserved of its quota.
    pub reserved: Reserved,
    /// How many directories have a quota: this one and those below it.
    pub quotas: u64,
    /// The most levels of directories that there have been below it.
    pub height: u64,
    /// The past of its children is readable from here on: it has expired earlier than that of others.
    pub horizon: Stamp,
    /// It is a bucket with object lock.
    pub object_lock: Option<BucketLock>,
    /// No version below it is locked from this time on. Locks may have ended earlier.
    pub locked_until: LockTime,
    /// When it was renamed or restored to its place. The keys below it have had their content since then at most.
    pub arrived: Stamp,
    /// When it last got another name or parent. The S3 ACLs that were set below it before then have ended.
    pub renamed: Stamp,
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
            reserved: Reserved::default(),
            quotas: 0,
            height: 0,
            horizon: Stamp::default(),
            object_lock: None,
            locked_until: LockTime::default(),
            arrived: Stamp::default(),
            renamed: Stamp::default(),
        }
    }

    /// The last change of its list of children.
    pub fn mtime(&self) -> Time {
        let (ms, ns) = (self.mtime_ms, self.mtime_ns);
        Time { ms, ns }
    }
}

/// The sum of all files and directories below a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Bytes of files.
    pub bytes: u64,
    /// Files, directories and links.
    pub files: u64,
}

impl Totals {
    /// The sum. It does not overflow.
    pub fn plus(self, other: Totals) -> Totals {
        Totals {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
        }
    }

    /// The difference, or 0.
    pub fn minus(self, other: Totals) -> Totals {
        Totals {
            bytes: self.bytes.saturating_sub(other.bytes),
            files: self.files.saturating_sub(other.files),
        }
    }
}

/// The limits of [`Totals`]. `None`: no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// Bytes of files.
    pub bytes: Option<u64>,
    /// Files, directories and links.
    pub files: Option<u64>,
}

/// What a name stood for until a change. Its key is `(directory, name, until)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastEntry {
    /// The entry as it was. It stood from its `since` on.
    pub entry: Entry,
    /// When it ended. At this stamp the name already stands for something else, or for nothing.
    pub until: Stamp,
    /// What ended it.
    pub ended_by: Change,
    /// Who asked for the change: a user, an address, or both (`anna@10.0.0.7`).
    pub caller: String,
    /// What it is among the versions of an object.
    pub role: Role,
}

/// The position of a past entry in the order in which the past expires.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExpiryKey {
    /// When the entry ended.
    pub until: Stamp,
    /// Its directory.
    pub directory: InodeId,
    /// Its name.
    pub name: String,
}

/// A change that ended a [`PastEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// It was deleted.
    Deleted,
    /// The name got other content, or something was renamed or restored over it.
    Replaced,
    /// It was renamed.
    Renamed,
    /// It got other attributes.
    Modified,
}

/// A named moment that stays readable until the snapshot is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Its name.
    pub name: String,
    /// The moment.
    pub at: Stamp,
}

/// The next numbers to assign, and facts that every command needs.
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
    /// The past is readable from here on.
    pub horizon: Stamp,
    /// For how long leaders have served, in milliseconds of their monotonic clocks.
    pub served_ms: u64,
    /// Some directory has a quota. Otherwise no change needs to look for one.
    pub quotas: bool,
    /// Some directory keeps all versions of its files.
    pub keeps_versions: bool,
    /// The first block number of the present [`epoch`](crate::domain::blocks::epoch); 0 in the first epoch.
    pub epoch_from: u64,
    /// The format that all members can read, see `docs/formats.md`; 0: none was agreed on yet, which means the oldest.
    pub format: u32,
    /// The past entries of older formats that may be versions of objects, see the module `adoption`.
    pub adoption: Adoption,
    /// The directories from here on may have quotas of older formats that [`Directory::quotas`] does not count yet.
    pub uncounted_from: Option<InodeId>,
    /// The latest [`Directory::horizon`].
    pub latest_horizon: Stamp,
    /// The sessions that have not ended. Without any, nobody can have a file open.
    pub sessions: u64,
    /// How many numbers of patched blocks are used or skipped.
    pub patched_blocks: u64,
    /// `None`: no bucket has ever had object lock.
    pub lock_clock: Option<LockClock>,
    /// `None`: erasure coding is off.
    pub erasure: Option<Erasure>,
    /// No block from this number on has been coded.
    pub coded_below: u64,
    /// All servers must encrypt their data.
    pub encryption_required: bool,
    /// When something was last deleted forever. The history has no trace of that.
    pub last_erased: Stamp,
    /// The real times of the stamps that were made while stamps were ahead of the clock.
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
