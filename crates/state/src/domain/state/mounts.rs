//! What mounts add to the state: exact times, special files, sessions, locks, and the names of a file.

use minfs_proto::ids::{ID_LIMIT, InodeId};

use super::Stamp;

/// The directory of deleted files that a session may still have open, each under its inode number. It has no record, so no path
/// leads into it, and it has no past.
pub const HIDDEN: InodeId = InodeId(ID_LIMIT);

/// A time in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time {
    /// Unix milliseconds, rounded down.
    pub ms: i64,
    /// Nanoseconds within the millisecond.
    pub ns: u32,
}

impl Time {
    /// The beginning of a millisecond.
    pub fn of_ms(ms: i64) -> Time {
        Time { ms, ns: 0 }
    }
}

/// A file that is not a regular one. It has no content.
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

/// The number of a session. It is drawn like an inode number, so it never repeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// The session that has made an entry, and may amend it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writer {
    /// Its number.
    pub session: SessionId,
    /// It has created the file, and the past has no version of it.
    pub is_new: bool,
}

/// A client that holds locks and pins, and whose requests are numbered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// Its number.
    pub id: SessionId,
    /// Whose it is. Empty in an open cluster.
    pub user: String,
    /// A digest of the limits that the user has shown. So a token with fewer rights cannot use the session.
    pub credential: u64,
    /// It takes no requests, and its locks do not count. The record goes with its last [`Hold`].
    pub has_ended: bool,
    /// The number of its holds, and of the locks in them.
    pub holds: u64,
}

/// A session keeps a file reachable by its inode: it has pinned it. The key is the inode and the session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hold {
    /// Those of one owner and kind do not overlap.
    pub locks: Vec<Lock>,
    /// Its locks were taken away, and the mount may not know it. So it may neither write nor lock the file.
    pub is_revoked: bool,
}

/// An advisory lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// Who has it, within the session.
    pub owner: u64,
    /// It is one of `flock`, not of `fcntl`. The two kinds do not meet.
    pub is_flock: bool,
    /// Nobody else may have a lock in the range.
    pub is_exclusive: bool,
    /// The first byte.
    pub start: u64,
    /// The last byte.
    pub end: u64,
    /// The process, for whoever meets the lock.
    pub pid: u32,
}

/// Where a file is. Its key is the inode. Only two kinds of files have this record: those with several names, and those that
/// were renamed or deleted while a session may have had them open. For the latter it is a *forward*.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// A directory and a name, for each hard link. Each has an entry with the same attributes and content.
    pub places: Vec<(InodeId, String)>,
    /// When they last changed, which is a ctime of the file.
    pub changed: Time,
    /// Its position among the forwards that wait for their end. `None`: it has several names, or is pinned.
    pub queued: Option<Stamp>,
    /// It has no names, and is in [`HIDDEN`].
    pub deleted: Option<Unlinked>,
}

/// What a deleted file keeps of its last place. The records of the directories may expire while it is open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unlinked {
    /// Its last path, as far as a grant can name it.
    pub path: String,
    /// The directories with a quota above that.
    pub quotas: Vec<InodeId>,
    /// The bytes that it has reserved of these. It counts while it is pinned or written.
    pub reserved: u64,
    /// It has never had a name, and may get one.
    pub is_linkable: bool,
}
