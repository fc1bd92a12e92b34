//! The answers to commands.

use minfs_leases::Need;
use minfs_proto::errors::refusals::Code;
use minfs_proto::ids::{InodeId, ServerId};
use minfs_proto::path::InvalidPath;
use minfs_proto::v1;

use crate::domain::state::{BlockRun, Lock, SessionId, Stamp};

/// What a command did.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// An entry was created or copied.
    Created {
        /// The inode number of the new entry.
        inode: InodeId,
    },
    /// The entry was deleted.
    Deleted,
    /// The entry was renamed, or its attributes or rules were changed.
    Changed,
    /// An entry was restored from the history.
    Restored {
        /// The moment whose state was restored: directly before the entry was deleted or replaced.
        at: Stamp,
        /// Whether the contents of a restored directory are back, too. This is `false` if the original directory exists
        /// at another path, or if some of its records have expired. The client must then copy the children as they were
        /// at `at`.
        complete: bool,
    },
    /// The snapshot was created.
    SnapshotCreated {
        /// The moment that the snapshot preserves.
        at: Stamp,
    },
    /// The snapshot is deleted.
    SnapshotDeleted,
    /// Blocks were allocated for the file.
    Allocated {
        /// The file's inode number.
        inode: InodeId,
        /// The new blocks.
        blocks: BlockRun,
    },
    /// The file has its new content.
    Finalized {
        /// The stamp of the change, which identifies the file's new version.
        since: Stamp,
    },
    /// Bytes of the file were changed in place.
    Written {
        /// The stamp of the change, which identifies the file's new version.
        since: Stamp,
        /// The file's new size in bytes.
        size: u64,
        /// The stamp of the version that the write replaced.
        replaced: Stamp,
    },
    /// The requested file lock was not granted, because it conflicts with another lock.
    LockConflict {
        /// The session that holds the conflicting lock.
        session: SessionId,
        /// The conflicting lock. Its owner and kind are not filled in.
        lock: Lock,
        /// Whether the session does not hold the lock yet, but is ahead in the queue for it.
        is_waiting: bool,
    },
    /// The session got a write lease on a directory that is subject to a quota, and a share of that quota was booked
    /// for it.
    Booked {
        /// The nearest directory with a quota.
        quota: InodeId,
        /// How much the session's queued changes may add below that directory.
        room: minfs_leases::records::Room,
    },
    /// The blocks of abandoned writes were freed.
    WritesAbandoned {
        /// The number of writes. Writes that were already finalized or removed are not counted.
        writes: u32,
    },
    /// The new location of the replicas or shards was recorded.
    ReplicaMoved,
    /// The DataServer is registered.
    DataServerRegistered {
        /// The number that the cluster has assigned to the DataServer.
        server: ServerId,
    },
    /// The DataServer's new status, or its admission, is recorded.
    StatusSet,
    /// The garbage records were removed.
    GarbageReleased,
    /// Orphans (blocks that no record refers to) were marked as garbage.
    OrphansDiscarded {
        /// The number of blocks that became garbage. Blocks that a record refers to by now, or that were never
        /// allocated, are not counted.
        blocks: u32,
    },
    /// Expired records were removed.
    Reclaimed {
        /// The number of records.
        records: u32,
        /// Whether more expired records are waiting to be removed.
        more: bool,
    },
    /// The time for which the leader has served was added to the cluster's total.
    ServedTimeAdded,
    /// The answers to the changes of a [`Group`](super::Group), in order. If a non-atomic group runs out of its work
    /// budget, the list covers only the first changes, and the remaining changes need another command.
    Group(Vec<Applied>),
    /// The change is only partly done. Another command with the same change continues it.
    Unfinished,
    /// The log entry had used up its work budget, so nothing was done and the request id was not recorded. The leader
    /// proposes the command again.
    Postponed,
    /// The change conflicts with leases of mounts, which are being recalled. The change was not applied, and its
    /// request id was not recorded.
    Leased {
        /// The first directory with a conflicting lease.
        directory: InodeId,
        /// The kind of access that the change needs in that directory.
        need: Need,
    },
}

/// The answer to a command: an outcome or a refusal. A refused command is still committed in the Raft log.
pub type Applied = Result<Outcome, Refusal>;

/// The rules forbid the command. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The kind of mistake. It decides the gRPC status.
    pub kind: RefusalKind,
    /// The message for the user. It is in lower case and names the affected object: `directory not empty: /a/b`.
    pub message: String,
}

/// The kinds of mistakes that a caller can make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// The request is invalid regardless of the current state.
    InvalidArgument,
    /// Something that the request names does not exist.
    NotFound,
    /// Something that the request would create exists.
    AlreadyExists,
    /// The present state does not allow the request.
    FailedPrecondition,
    /// The caller lacks the right to make this request.
    PermissionDenied,
}

impl From<InvalidPath> for Refusal {
    fn from(error: InvalidPath) -> Self {
        Refusal::invalid_argument(error.0)
    }
}

impl From<v1::Refusal> for Refusal {
    /// Converts a refusal from [`minfs_proto::errors::refusals`]. Its machine-readable reason is not stored, because it can be
    /// derived from the kind and the message.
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

    /// Creates a refusal of kind [`RefusalKind::FailedPrecondition`] about servers or replicas. No program interprets
    /// it, so its machine-readable reason is `OTHER`. All other refusals of this kind need a specific reason, and come
    /// from [`minfs_proto::errors::refusals`].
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
