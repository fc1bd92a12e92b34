//! Defines the changes that mounts request. `minfs.proto` documents each of them from the client's point of view.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use minfs_leases::{Manner, Mode};
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::v1::BlockChecksums;

use super::client::size_of_checksums;
use super::{AllocationPlan, AttributeChange, ClientOp, Target};
use crate::domain::state::{Lock, SessionId, Stamp, Time};

/// A reference to a file, link or directory that stays valid when the entry is renamed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    /// The path at which the client last saw the entry.
    pub target: Target,
    /// The inode number of the entry.
    pub inode: InodeId,
}

/// A batch of changes (*steps*) from a mount's session. The batch is not atomic, and each step is applied only once,
/// even if the request is retried.
#[derive(Clone, Debug, PartialEq)]
pub struct SessionGroup {
    /// The session.
    pub session: SessionId,
    /// The sequence number of the request. It must be higher than the number of the session's previous request.
    pub number: u64,
    /// The steps, in the order in which they are applied.
    pub ops: Vec<ClientOp>,
    /// The time of each step, by the client's clock.
    pub times: Vec<Time>,
    /// When the client made the request, in Unix milliseconds by the same clock; 0 if unknown.
    pub sent_ms: i64,
    /// The indices of the steps that the mount queued under a write lease, and whose system calls have already
    /// returned. If such a step fails, no later step is applied.
    pub returned: BTreeSet<usize>,
    /// The preconditions of the steps that have any, by step index.
    pub expected: BTreeMap<usize, Expected>,
}

impl SessionGroup {
    /// Returns for how many milliseconds step `n` has waited in the mount after its system call had returned.
    pub(crate) fn waited_ms(&self, n: usize) -> i64 {
        /// A longer wait may be a jump of the mount's clock, which must not date a change before it was made.
        const MAX_MS: i64 = 2000;
        let waited = self.sent_ms.saturating_sub(self.times[n].ms);
        if !self.returned.contains(&n) || waited > MAX_MS {
            return 0;
        }
        // Both times are rounded down, so the wait may be a millisecond shorter.
        waited.saturating_sub(1).max(0)
    }
}

/// Facts that the kernel or the mount checked before it sent a change, and that must still hold when the change is
/// applied. A field that is `None` is not checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expected {
    /// Whether the deleted or renamed entry is a directory.
    pub is_directory: Option<bool>,
    /// The inode of the deleted or renamed entry.
    pub inode: Option<InodeId>,
    /// The inode that a rename replaces, if it replaces one.
    pub replaced: Option<InodeId>,
    /// Whether the extended attributes that the change sets or removes already exist.
    pub has_attributes: Option<bool>,
    /// The old mode from which the mount computed the new mode.
    pub mode: Option<u32>,
    /// The uid that must still own the entry, because the change was permitted to the owner.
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
        /// The path that is used to check rights and quotas.
        target: Target,
        /// The attributes of the new file.
        attributes: AttributeChange,
    },
    /// Renames, and leaves the character device 0:0 at the old name.
    RenameWhiteout {
        /// The old name.
        from: Target,
        /// The new name.
        to: Target,
        /// Whether an existing entry at `to` may be replaced.
        replaces: bool,
        /// The attributes of the whiteout device.
        attributes: AttributeChange,
    },
    /// Creates a hard link to a file or a symbolic link.
    Link {
        /// The existing file or symbolic link.
        file: Handle,
        /// The new name.
        to: Target,
    },
    /// Changes owner, permissions, times or extended attributes.
    SetInode {
        /// The entry to change.
        file: Handle,
        /// The new attributes. The times are in the separate fields below.
        attributes: AttributeChange,
        /// The new modification time, or `None` to leave it unchanged.
        mtime: Option<Time>,
        /// The new access time, or `None` to leave it unchanged.
        atime: Option<Time>,
    },
    /// Pins an open file, so that it stays reachable by its inode even after it is deleted.
    Pin(Handle),
    /// Releases the session's pin on a file, together with its locks on that file.
    Unpin(InodeId),
    /// Takes, gives up or tests a lock.
    Lock {
        /// The file.
        file: Handle,
        /// The lock, with its owner and its byte range.
        lock: Lock,
        /// Whether to take, test or release the lock.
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
        /// The directory to lease.
        directory: InodeId,
        /// Whether a read lease or a write lease is requested.
        mode: Mode,
        /// The number of lease revocations in this session that the mount knows of.
        generation: u64,
        /// Whether the mount supports bookings, that is, can limit its queued changes to a share of a quota.
        books: bool,
        /// How the request deals with other sessions that use the directory.
        manner: Manner,
    },
    /// Returns leases that the session holds.
    GiveBack {
        /// The directories whose leases are returned.
        directories: Vec<InodeId>,
        /// If `true`, only write leases are returned, and the session keeps read leases on the directories.
        keeps_reading: bool,
    },
    /// Reserves inode numbers, so that the mount can create files under a write lease without waiting for the
    /// MetaServers.
    Reserve {
        /// Whether the cluster is short of space. The leader sets this field.
        lacks_space: bool,
    },
    /// Stores a description of the session, which tells operators what is mounted where.
    Describe(String),
}

/// What [`MountOp::Lock`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockAction {
    /// Takes the lock, unless it conflicts with an existing lock.
    Take,
    /// Like `Take`, but yields to the sessions that have waited longer, and records a wait after a conflict.
    Queue,
    /// Looks for a conflicting lock, and changes nothing.
    Test,
    /// Looks for a conflicting lock in other sessions only, and changes nothing.
    TestOthers,
    /// Releases the owner's locks within the range.
    Release,
}

/// Changes bytes of a file in one step.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    /// The file.
    pub file: Handle,
    /// If set, the file is truncated or extended to this size before the ranges are written.
    pub truncate: Option<u64>,
    /// The ranges to write, in order. Where they overlap, the later range wins.
    pub ranges: Vec<WriteRange>,
    /// After the ranges are written, the file is extended to this size if it is smaller.
    pub extend_to: u64,
    /// Whether this write amends the version that the session wrote last, so that the history need not keep that
    /// version.
    pub amends: bool,
    /// Whether this write and the version that it amends belong to one save of the file by a program, which means that
    /// no program has synced the file in between.
    pub is_same_save: bool,
    /// Whether this write only defragments the file: the ranges contain the bytes that the file already has at those
    /// offsets.
    pub compacts: bool,
    /// Whether the writer is unprivileged, so that the write clears the file's setuid and similar privileges.
    pub clears_setuid: bool,
    /// Preconditions, as pairs of a file offset and a block. The write is refused unless the file still has each block
    /// at its offset.
    pub expected: Vec<(u64, BlockId)>,
    /// The writer's checksums of the staged blocks.
    pub block_checksums: Vec<BlockChecksums>,
    /// The writer's checksum of the inline content of all ranges, in order.
    pub content_crc32c: Option<u32>,
    /// A precondition: the size of the file in bytes.
    pub expected_size: Option<u64>,
    /// The version that the writer has last seen. If it is set, a late write must not land on somebody else's newer content.
    pub seen_version: Option<Stamp>,
    /// The mtime of that version.
    pub seen_mtime_ms: i64,
    /// How far the leader's clock is ahead of the writer's clock.
    pub clock_offset_ms: i64,
    /// The placement for the ranges whose content is in the command. The leader sets this field.
    pub plan: Option<AllocationPlan>,
}

/// New bytes of a file.
#[derive(Clone, Debug, PartialEq)]
pub struct WriteRange {
    /// The file offset at which the bytes are written, or `None` to append them.
    pub offset: Option<u64>,
    /// The source of the bytes.
    pub source: Source,
}

/// Where the bytes of a [`WriteRange`] come from.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// The bytes are in the command itself.
    Content(Bytes),
    /// The bytes are in blocks that were allocated with [`ClientOp::Stage`].
    Staged {
        /// The first block of the allocation.
        first: BlockId,
        /// The offset of the bytes within the allocation.
        offset: u64,
        /// The number of bytes.
        length: u64,
    },
    /// This many zero bytes. They stop at the end of the file and never extend it.
    Zeros(u64),
    /// The bytes are whole blocks of an existing file, which both files then share.
    Shared {
        /// The source file, which may be the written file itself.
        file: Handle,
        /// The moment at which the source is read, or [`Stamp::PRESENT`] for its current state.
        at: Stamp,
        /// The offset of the bytes within the source file.
        offset: u64,
        /// The number of bytes.
        length: u64,
    },
}

impl Write {
    /// Returns how many bytes of file content the command itself carries.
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
            + size_of_checksums(&self.block_checksums)
    }
}

impl MountOp {
    /// Returns whether a node with a full database refuses the operation. Sessions, pins and locks are exempt: they
    /// have their own limits, and a program needs them in order to free space.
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
