//! Defines the records that mounts need: exact times, special files, sessions, locks, and the names of a hard-linked or
//! open file.

use minfs_proto::ids::{ID_LIMIT, InodeId};

use super::Stamp;

/// The pseudo-directory that holds deleted files which a session may still have open. Each file is named after its
/// inode number. The directory has no record of its own, so no path leads into it, and it has no history.
pub const HIDDEN: InodeId = InodeId(ID_LIMIT);

/// A point in time with nanosecond precision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time {
    /// Unix milliseconds, rounded down.
    pub ms: i64,
    /// Nanoseconds within the millisecond.
    pub ns: u32,
}

impl Time {
    /// Returns the time at the start of the Unix millisecond `ms`.
    pub fn of_ms(ms: i64) -> Time {
        Time { ms, ns: 0 }
    }
}

/// The type of a special file: a FIFO, a socket or a device. Such a file has no content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Special {
    /// A named pipe.
    Fifo,
    /// A Unix domain socket.
    Socket,
    /// A character device, with its `st_rdev`.
    CharacterDevice(u64),
    /// A block device, with its `st_rdev`.
    BlockDevice(u64),
}

/// The id of a session. It comes from the same counter as inode numbers, so it is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// The session that wrote an entry. That session may amend the entry, which means to replace it without a history
/// entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writer {
    /// The id of the session.
    pub session: SessionId,
    /// Whether this session created the file, and the history contains no version of it yet.
    pub is_new: bool,
}

/// The record of one mount. A session holds locks and pins, and numbers its requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The id of the session.
    pub id: SessionId,
    /// The name of the user who opened the session. It is empty in a cluster without authentication.
    pub user: String,
    /// A digest of the limits in the credential that opened the session. It keeps a token with fewer rights from using
    /// the session.
    pub credential: u64,
    /// Whether the session has ended. An ended session accepts no requests, and its locks are ignored. Its record is
    /// removed after its last [`Hold`].
    pub has_ended: bool,
    /// The number of files that the session has pinned, plus the number of its locks.
    pub holds: u64,
}

/// A session's pin on a file, with the session's locks on that file. A pinned file stays reachable by its inode. The
/// key of the record is the inode and the session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hold {
    /// The session's locks on the file. Locks of the same owner and kind never overlap.
    pub locks: Vec<Lock>,
    /// Whether the session's locks on this file were revoked. The mount may not know that yet, so it may neither write
    /// nor lock the file.
    pub is_revoked: bool,
    /// The session's place in the queue for a lock on the file.
    pub wait: Option<LockWait>,
}

/// A session's wait for a lock that another session holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockWait {
    /// The wanted lock.
    pub lock: Lock,
    /// When the wait began, in Unix milliseconds.
    pub since_ms: i64,
    /// When the session last asked for a lock on the file, in Unix milliseconds.
    pub asked_ms: i64,
}

/// An advisory lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The id of the lock's owner within the session.
    pub owner: u64,
    /// Whether the lock comes from `flock` rather than `fcntl`. Locks of different kinds never conflict.
    pub is_flock: bool,
    /// Whether the lock is exclusive, so that no other owner may hold a lock of the same kind in its byte range.
    pub is_exclusive: bool,
    /// The offset of the first locked byte.
    pub start: u64,
    /// The offset of the last locked byte (inclusive).
    pub end: u64,
    /// The id of the process that holds the lock. It is reported to clients whose lock requests conflict with this
    /// lock.
    pub pid: u32,
}

/// The locations of a file, keyed by its inode. Only two kinds of files have this record: files with several hard
/// links, and files that were renamed or deleted while a session may have had them open. For the second kind the record
/// is called a *forward*.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// A directory and a name, for each hard link. Each has an entry with the same attributes and content.
    pub places: Vec<(InodeId, String)>,
    /// When the set of names last changed. Such a change also counts for the file's ctime.
    pub changed: Time,
    /// The stamp under which this record waits in the queue for removal. `None` if the file has several names, or if
    /// the record has left the queue because the file is pinned.
    pub queued: Option<Stamp>,
    /// Set if the file has no names left and is stored in [`HIDDEN`].
    pub deleted: Option<Unlinked>,
}

/// The facts about the last location of a deleted but open file. They are copied here because the records of its
/// directories may expire while the file is open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unlinked {
    /// The file's last path, for permission checks. It is truncated just beyond the longest path that a grant can have.
    pub path: String,
    /// The ancestor directories of that path that have a quota.
    pub quotas: Vec<InodeId>,
    /// The bytes that the file reserves under those quotas. The file counts against them while it is pinned or being
    /// written.
    pub reserved: u64,
    /// Whether the file was created without a name (`O_TMPFILE`), and so may still be linked into the tree.
    pub is_linkable: bool,
}
