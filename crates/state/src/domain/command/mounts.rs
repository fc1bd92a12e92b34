//! What mounts ask for. `minfs.proto` explains each part for clients.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use minfs_leases::{Manner, Mode};
use minfs_proto::ids::{BlockId, InodeId};

use super::{AllocationPlan, AttributeChange, ClientOp, Target};
use crate::domain::state::{Lock, SessionId, Stamp, Time};

/// A file, link or directory, whatever its name is by now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    /// Where the client saw it last.
    pub target: Target,
    /// Its inode.
    pub inode: InodeId,
}

/// A request of a session. Its changes happen each by itself, and once.
#[derive(Clone, Debug, PartialEq)]
pub struct SessionGroup {
    /// The session.
    pub session: SessionId,
    /// Higher than that of the session's request before.
    pub number: u64,
    /// In the order in which they happen.
    pub ops: Vec<ClientOp>,
    /// The time of each, by the client's clock.
    pub times: Vec<Time>,
    /// The indices of those that have returned under a write lease. Nothing happens behind one of them that fails.
    pub returned: BTreeSet<usize>,
    /// What some of them expect, by their indices.
    pub expected: BTreeMap<usize, Expected>,
}

/// What a kernel or a mount has checked before a step. `None`: anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expected {
    /// Whether what is deleted or renamed is a directory.
    pub is_directory: Option<bool>,
    /// Its inode.
    pub inode: Option<InodeId>,
    /// The inode that a rename replaces, if it replaces one.
    pub replaced: Option<InodeId>,
    /// Whether the extended attributes exist that are set or removed.
    pub has_attributes: Option<bool>,
    /// The mode from which a new one was computed.
    pub mode: Option<u32>,
    /// The uid of the owner, who may change it.
    pub owner: Option<u32>,
}

/// A change of a session, or of a file that is named by its inode.
#[derive(Clone, Debug, PartialEq)]
pub enum MountOp {
    /// Begins a session.
    OpenSession,
    /// Ends the session of the request.
    CloseSession,
    /// Creates a file without a name.
    CreateUnnamed {
        /// Where it counts for rights and quotas.
        target: Target,
        /// Its attributes.
        attributes: AttributeChange,
    },
    /// Renames, and leaves the character device 0:0 at the old name.
    RenameWhiteout {
        /// The old name.
        from: Target,
        /// The new name.
        to: Target,
        /// What is there may be replaced.
        replaces: bool,
        /// Those of the device.
        attributes: AttributeChange,
    },
    /// Gives a file or a symbolic link one more name.
    Link {
        /// What gets the name.
        file: Handle,
        /// The new name.
        to: Target,
    },
    /// Changes owner, permissions, times or extended attributes.
    SetInode {
        /// What is changed.
        file: Handle,
        /// The new values, without a time.
        attributes: AttributeChange,
        /// The last change of the content.
        mtime: Option<Time>,
        /// The last access.
        atime: Option<Time>,
    },
    /// Keeps a file reachable by its inode.
    Pin(Handle),
    /// Gives up a pin, with its locks.
    Unpin(InodeId),
    /// Takes, gives up or tests a lock.
    Lock {
        /// The file.
        file: Handle,
        /// The owner and the range.
        lock: Lock,
        /// What to do with it.
        action: LockAction,
    },
    /// Changes the leases of the session.
    Lease(LeaseOp),
}

/// What [`MountOp::Lease`] does.
#[derive(Clone, Debug, PartialEq)]
pub enum LeaseOp {
    /// Takes a lease.
    Take {
        /// On this directory.
        directory: InodeId,
        /// Of this kind.
        mode: Mode,
        /// How many revocations the mount knows of.
        generation: u64,
        /// The mount can keep to the room of a quota.
        books: bool,
        /// What it does about others.
        manner: Manner,
    },
    /// Ends leases.
    GiveBack {
        /// On these directories.
        directories: Vec<InodeId>,
        /// Read leases stay.
        keeps_reading: bool,
    },
    /// Reserves inode numbers, for steps that return early.
    Reserve {
        /// The leader fills it in.
        lacks_space: bool,
    },
    /// Says what is mounted where.
    Describe(String),
}

/// What [`MountOp::Lock`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockAction {
    /// Takes the lock, unless another one is in the way.
    Take,
    /// Only looks for one that is in the way.
    Test,
    /// The same among the locks of other sessions.
    TestOthers,
    /// Gives up what the owner has in the range.
    Release,
}

/// Changes bytes of a file in one step.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    /// The file.
    pub file: Handle,
    /// The file first gets this size.
    pub truncate: Option<u64>,
    /// In order: a later one covers an earlier one.
    pub ranges: Vec<WriteRange>,
    /// At last, a smaller file grows to this size.
    pub extend_to: u64,
    /// The version that the session has written last needs no place in the past.
    pub amends: bool,
    /// It amends a version that no program has synced.
    pub is_same_save: bool,
    /// The ranges have the bytes that the file has there.
    pub compacts: bool,
    /// The writer has no privileges, so the file loses its own.
    pub clears_setuid: bool,
    /// The block that the file must have at each of these offsets.
    pub expected: Vec<(u64, BlockId)>,
    /// For the ranges with content. The leader fills it in.
    pub plan: Option<AllocationPlan>,
}

/// New bytes of a file.
#[derive(Clone, Debug, PartialEq)]
pub struct WriteRange {
    /// Where they begin. `None`: at the end of the file.
    pub offset: Option<u64>,
    /// What they are.
    pub source: Source,
}

/// Where the bytes of a [`WriteRange`] come from.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// The command.
    Content(Bytes),
    /// An allocation of [`ClientOp::Stage`].
    Staged {
        /// Its first block.
        first: BlockId,
        /// Where the bytes begin in it.
        offset: u64,
        /// How many they are.
        length: u64,
    },
    /// So many zeros, as far as the file reaches.
    Zeros(u64),
    /// Whole blocks of a file.
    Shared {
        /// The file, which may be the written one.
        file: Handle,
        /// The moment; [`Stamp::PRESENT`] for the present.
        at: Stamp,
        /// Where the bytes begin in it.
        offset: u64,
        /// How many they are.
        length: u64,
    },
}

impl Write {
    /// The bytes of content that it carries.
    pub fn inline_bytes(&self) -> usize {
        let bytes = |range: &WriteRange| match &range.source {
            Source::Content(content) => content.len(),
            Source::Staged { .. } | Source::Zeros(_) | Source::Shared { .. } => 0,
        };
        self.ranges.iter().map(bytes).sum()
    }

    pub(super) fn size_hint(&self) -> usize {
        let path = |range: &WriteRange| match &range.source {
            Source::Shared { file, .. } => file.target.size_hint(),
            Source::Content(_) | Source::Staged { .. } | Source::Zeros(_) => 0,
        };
        self.file.target.size_hint()
            + self.inline_bytes()
            + self.ranges.iter().map(|range| 32 + path(range)).sum::<usize>()
            + 20 * self.expected.len()
    }
}

impl MountOp {
    /// Sessions, pins and locks have limits of their own. A program needs them to free space, too.
    pub(super) fn grows_state(&self) -> bool {
        matches!(
            self,
            MountOp::Link { .. }
                | MountOp::SetInode { .. }
                | MountOp::CreateUnnamed { .. }
                | MountOp::RenameWhiteout { .. }
        )
    }

    pub(super) fn size_hint(&self) -> usize {
        match self {
            MountOp::OpenSession | MountOp::CloseSession | MountOp::Unpin(_) => 0,
            MountOp::Lease(_) => minfs_proto::limits::MAX_DESCRIPTION,
            MountOp::CreateUnnamed { target, attributes } => target.size_hint() + attributes.size_hint(),
            MountOp::RenameWhiteout {
                from, to, attributes, ..
            } => 2 * from.size_hint() + to.size_hint() + attributes.size_hint(),
            MountOp::Link { file, to } => file.target.size_hint() + to.size_hint(),
            MountOp::SetInode { file, attributes, .. } => file.target.size_hint() + attributes.size_hint(),
            MountOp::Pin(file) | MountOp::Lock { file, .. } => file.target.size_hint(),
        }
    }
}
