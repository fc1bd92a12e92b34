//! The answers to commands.

use minfs_leases::Need;
use minfs_proto::ids::{InodeId, ServerId};
use minfs_proto::path::InvalidPath;
use minfs_proto::refusals::Code;
use minfs_proto::v1;

use crate::domain::state::{BlockRun, Lock, SessionId, Stamp};

/// What a command did.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// Something was created, or copied.
    Created {
        /// Its inode number.
        inode: InodeId,
    },
    /// The entry was deleted.
    Deleted,
    /// The entry was renamed, or its attributes or rules were changed.
    Changed,
    /// It is back.
    Restored {
        /// The moment from which it came: directly before it was deleted or replaced.
        at: Stamp,
        /// Whether everything below a directory is back, too. If not, the directory lives elsewhere, or records of it
        /// have expired: copy its children as they were at `at`.
        complete: bool,
    },
    /// The snapshot exists.
    SnapshotCreated {
        /// Its moment.
        at: Stamp,
    },
    /// The snapshot is deleted.
    SnapshotDeleted,
    /// The file has new blocks.
    Allocated {
        /// The file's inode number.
        inode: InodeId,
        /// The new blocks.
        blocks: BlockRun,
    },
    /// The file has its new content.
    Finalized {
        /// Its version: since when it stands.
        since: Stamp,
    },
    /// Bytes of the file are changed.
    Written {
        /// Its version: since when it stands.
        since: Stamp,
        /// Its size in bytes.
        size: u64,
        /// The version before.
        replaced: Stamp,
    },
    /// Nothing was changed, because another lock is in the way.
    LockConflict {
        /// The session that has it.
        session: SessionId,
        /// The lock, without its owner and kind.
        lock: Lock,
    },
    /// A session has a write lease below a quota.
    Booked {
        /// The nearest directory with a quota.
        quota: InodeId,
        /// What its steps may add there.
        room: minfs_leases::records::Room,
    },
    /// The blocks of abandoned writes were freed.
    WritesAbandoned {
        /// The number of writes. Writes that were already finalized or removed are not counted.
        writes: u32,
    },
    /// The block's record names the new DataServer.
    ReplicaMoved,
    /// The DataServer is registered.
    DataServerRegistered {
        /// Its number.
        server: ServerId,
    },
    /// The DataServer's new status, or its admission, is recorded.
    StatusSet,
    /// The garbage records were removed.
    GarbageReleased,
    /// Orphans became garbage.
    OrphansDiscarded {
        /// The number of blocks. Blocks that a record names by now, or that were never allocated, are not counted.
        blocks: u32,
    },
    /// Expired records were removed.
    Reclaimed {
        /// The number of records.
        records: u32,
        /// Whether more have expired.
        more: bool,
    },
    /// The time is recorded.
    ServedTimeAdded,
    /// What each change of a [`Group`](super::Group) did, in their order. If the group is not atomic and needs much work, these
    /// are the first changes only. The others need another command.
    Group(Vec<Applied>),
    /// A part of the change is done. Another command with the same change goes on with it.
    Unfinished,
    /// Nothing was done, and the request id is not recorded: the log entry had no work left. The leader proposes it again.
    Postponed,
    /// Nothing was done, and the request id is not recorded: leases are in the way. They are recalled.
    Leased {
        /// The first directory with such a lease.
        directory: InodeId,
        /// What the change needs there.
        need: Need,
    },
}

/// The answer to a command. The command is committed in both cases.
pub type Applied = Result<Outcome, Refusal>;

/// The rules forbid the command. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The kind of mistake. It decides the gRPC status.
    pub kind: RefusalKind,
    /// Lower case, and names the thing: `directory not empty: /a/b`.
    pub message: String,
}

/// The kinds of mistakes that a caller can make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// The request is wrong in every state.
    InvalidArgument,
    /// Something that the request names does not exist.
    NotFound,
    /// Something that the request would create exists.
    AlreadyExists,
    /// The present state does not allow the request.
    FailedPrecondition,
    /// Whoever asks may not do this.
    PermissionDenied,
}

impl From<InvalidPath> for Refusal {
    fn from(error: InvalidPath) -> Self {
        Refusal::invalid_argument(error.0)
    }
}

impl From<v1::Refusal> for Refusal {
    /// One of [`minfs_proto::refusals`]. Its reason is not stored: it follows from the kind and the message.
    fn from(refusal: v1::Refusal) -> Self {
        let kind = match refusal.status_code() {
            Code::InvalidArgument => RefusalKind::InvalidArgument,
            Code::NotFound => RefusalKind::NotFound,
            Code::AlreadyExists => RefusalKind::AlreadyExists,
            Code::PermissionDenied => RefusalKind::PermissionDenied,
            _ => RefusalKind::FailedPrecondition,
        };
        let message = refusal.message;
        Refusal { kind, message }
    }
}

impl Refusal {
    /// A refusal of kind [`RefusalKind::InvalidArgument`].
    pub fn invalid_argument(message: impl Into<String>) -> Self {
        Refusal {
            kind: RefusalKind::InvalidArgument,
            message: message.into(),
        }
    }

    /// A refusal of kind [`RefusalKind::NotFound`].
    pub fn not_found(message: impl Into<String>) -> Self {
        Refusal {
            kind: RefusalKind::NotFound,
            message: message.into(),
        }
    }

    /// A refusal of kind [`RefusalKind::AlreadyExists`].
    pub fn already_exists(message: impl Into<String>) -> Self {
        Refusal {
            kind: RefusalKind::AlreadyExists,
            message: message.into(),
        }
    }

    /// A refusal of kind [`RefusalKind::FailedPrecondition`] about servers or replicas. Only people read it: its reason is
    /// `OTHER`. Every other refusal of this kind needs a reason, and comes from [`minfs_proto::refusals`].
    pub fn about_servers(message: impl Into<String>) -> Self {
        Refusal {
            kind: RefusalKind::FailedPrecondition,
            message: message.into(),
        }
    }

    /// A refusal of kind [`RefusalKind::PermissionDenied`].
    pub fn permission_denied(message: impl Into<String>) -> Self {
        Refusal {
            kind: RefusalKind::PermissionDenied,
            message: message.into(),
        }
    }
}
