//! Defines the changes that clients can request, and their parameters.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::v1::BlockChecksums;
use minfs_proto::v1::Wishes;

use super::{Handle, MountOp, Target, VersionChange, Write};
use crate::domain::state::{BucketLock, Checksums, Quota, Special, Stamp};

/// A change that a client asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum ClientOp {
    /// Creates an empty file, a directory or a symbolic link. Its directory must exist.
    Create {
        /// The path of the new entry.
        target: Target,
        /// What to create.
        kind: NewKind,
        /// The attributes that differ from the defaults for a new entry.
        attributes: AttributeChange,
    },
    /// Deletes a file, an empty directory or, with `recursive`, a whole subtree.
    Delete {
        /// What to delete. A symbolic link is deleted, not what it points to.
        target: Target,
        /// Whether a directory that is not empty is deleted with its contents. If `false`, such a directory is refused.
        recursive: bool,
    },
    /// Atomically renames or moves an entry, including everything below it.
    Rename {
        /// What to rename. A symbolic link is renamed, not what it points to.
        from: Target,
        /// The new path.
        to: Target,
        /// What happens if there is something at `to`.
        replace: Replace,
    },
    /// Changes owner, permissions, time or extended attributes.
    SetAttributes {
        /// The file or directory. Symbolic links are followed.
        target: Target,
        /// The new values.
        attributes: AttributeChange,
    },
    /// Changes the quota of a directory, or whether all file versions below it are kept.
    SetRules {
        /// The directory.
        target: Target,
        /// The new quota; `None` leaves it as it is.
        quota: Option<Quota>,
        /// The new value of [`Directory::keeps_versions`](crate::domain::state::Directory::keeps_versions), or `None`
        /// to leave the setting unchanged.
        keeps_versions: Option<bool>,
    },
    /// Changes the replication factor of a file's blocks. The leader adds or removes replicas later, in the background.
    SetReplicas {
        /// The file. The change also affects the copies and older versions that share its blocks.
        target: Target,
        /// The new replication factor, from 1 to [`MAX_REPLICAS`].
        replicas: u32,
    },
    /// Copies an entry as it was at a given moment. No data is moved: the copy shares the blocks of the original. For a
    /// directory, only the attributes are copied, not the children.
    Copy {
        /// What to copy.
        from: Target,
        /// The moment at which the source is read, or [`Stamp::PRESENT`] for its current state.
        at: Stamp,
        /// The path of the copy.
        to: Target,
        /// Whether a file at `to` is replaced.
        replace: bool,
        /// Whether this is an ordinary copy or part of a restore.
        purpose: Purpose,
    },
    /// Restores the entry that was last deleted at a path. A directory comes back in one step, however large it is. If
    /// a file exists at the path, its previous version is restored.
    Restore {
        /// The original path of the entry.
        from: Target,
        /// The path to which the entry is restored.
        to: Target,
    },
    /// Creates a snapshot: a named moment that stays readable until the snapshot is deleted.
    CreateSnapshot {
        /// The name of the new snapshot.
        name: String,
        /// The moment to preserve, or [`Stamp::PRESENT`] for the current state.
        at: Stamp,
    },
    /// Deletes a snapshot. History that was kept only for this snapshot then expires.
    DeleteSnapshot {
        /// The name of the snapshot.
        name: String,
    },
    /// Allocates new blocks for a file. Creates the file if it is missing.
    Allocate {
        /// The file.
        target: Target,
        /// The number of bytes to allocate; more than 0.
        size: u64,
        /// The number of bytes that the client has already allocated for the same version of the file.
        before: u64,
        /// The placement of the blocks. The leader sets it before the command enters the log.
        plan: Option<AllocationPlan>,
        /// Whether the write is staged: the blocks belong to a new inode, which appears in the directory tree only when
        /// the write is finalized.
        staged: bool,
        /// The writer's preferences for the placement. The leader clears them before the command enters the log.
        wishes: Wishes,
        /// The writer's checksums of the blocks in its earlier allocations for this file.
        block_checksums: Vec<BlockChecksums>,
    },
    /// Gives up a staged write, and frees its blocks.
    Abandon {
        /// The inode of the allocation.
        inode: InodeId,
        /// The first block of the allocation.
        first: BlockId,
    },
    /// Ends a write: sets the file's size and MD5, and frees the blocks beyond the size.
    Finalize {
        /// The file.
        target: Target,
        /// The inode for which the blocks were allocated. A write that is not staged is refused if the file at `target`
        /// has a different inode by now.
        inode: InodeId,
        /// Bytes written.
        size: u64,
        /// The checksums of the whole content.
        checksums: Checksums,
        /// The first block of the allocation, if the write is staged. The staged inode then replaces the file at
        /// `target`.
        staged: Option<BlockId>,
        /// The attributes that differ from the previous version of the file.
        attributes: AttributeChange,
        /// The precondition on the version that the write replaces.
        condition: Condition,
        /// The writer's checksums of the blocks that it has stored.
        block_checksums: Vec<BlockChecksums>,
    },
    /// Writes a small file in one step. Its content is in the command: see [`inline`](crate::domain::content::inline).
    Put {
        /// The file to write. It is created if it does not exist.
        target: Target,
        /// The whole content.
        content: Bytes,
        /// The checksums of `content`.
        checksums: Checksums,
        /// The attributes that differ from the previous version of the file.
        attributes: AttributeChange,
        /// The precondition on the version that the write replaces.
        condition: Condition,
        /// The placement of the content's block, which the leader sets. An empty file needs no placement.
        plan: Option<AllocationPlan>,
    },
    /// Builds the content of a file from blocks that are already stored, without moving data. Creates the file if it
    /// does not exist.
    Compose {
        /// The file.
        target: Target,
        /// The content, in order.
        parts: Vec<Part>,
        /// The checksums of the whole content, if the client knows them.
        checksums: Checksums,
        /// The attributes that differ from the previous version of the file.
        attributes: AttributeChange,
        /// The precondition on the version that the composed file replaces.
        condition: Condition,
        /// The writer's checksums of the blocks that it has stored.
        block_checksums: Vec<BlockChecksums>,
    },
    /// Permanently deletes the entry at a path together with its whole history. It disappears from snapshots, too.
    DeleteForever {
        /// The path to delete. If the entry is already deleted, only its history is removed.
        target: Target,
        /// Whether a directory that is not empty is deleted with its contents. If `false`, such a directory is refused.
        recursive: bool,
    },
    /// Erases one entry that is not in the current tree. It disappears from snapshots, too.
    ErasePast {
        /// A directory, which may be deleted, and one name in it.
        target: Target,
        /// When the entry ended, or [`Stamp::PRESENT`] if it was deleted together with a directory above it.
        until: Stamp,
    },
    /// Sets [`Directory::keep_ms`](crate::domain::state::Directory::keep_ms).
    SetRetention {
        /// The directory.
        target: Target,
        /// The new value.
        keep_ms: Option<u64>,
    },
    /// Erases one change of a file from the history, as if it had never happened. The state before that change then
    /// lasts until the next change.
    ForgetChange {
        /// The path of the file, which may have been deleted since.
        target: Target,
        /// The stamp of the change, at which a version of the file began or ended.
        change: Stamp,
    },
    /// Changes nothing, but is refused unless the entry has the given version. It serves as a precondition for the
    /// other changes in an atomic group.
    Require {
        /// The file or directory. Symbolic links are followed.
        target: Target,
        /// The stamp of the version that the entry must have.
        version: Stamp,
    },
    /// Gives the next blocks of a multipart object one size, so that old clients can read it.
    Align {
        /// The file.
        target: Target,
    },
    /// Moves the S3 object at a path into a directory of the same name, so that keys below that name can exist, too.
    /// The object keeps its version.
    MoveInside {
        /// The path of a file, or of a directory that is itself an S3 object. Any other entry is left unchanged.
        target: Target,
    },
    /// Deletes the present object of a key. In a bucket with versioning the key gets a delete marker.
    DeleteObject {
        /// The directory of the bucket.
        bucket: Target,
        /// The object's key in the bucket.
        key: String,
        /// The precondition on the current version of the object.
        condition: Condition,
        /// The [origin](minfs_proto::objects::imported) of the delete marker, or nothing.
        imported: Vec<u8>,
    },
    /// Deletes one version of an object, or a delete marker.
    DeleteVersion {
        /// The directory of the bucket.
        bucket: Target,
        /// The object's key in the bucket.
        key: String,
        /// The version id.
        id: String,
        /// Whether a lifecycle rule requests the deletion. If so, the current object must not change, and the deleted
        /// content stays in the history.
        expired: bool,
        /// Allows the deletion even if the version has a retention in governance mode.
        bypass_governance: bool,
    },
    /// Changes the bucket settings that are not stored as extended attributes. A field that is `None` leaves its
    /// setting unchanged.
    ConfigureBucket {
        /// The directory of the bucket.
        bucket: Target,
        /// The new policy and ACL. See [`Attributes::access`](crate::domain::state::Attributes::access).
        access: Option<Vec<u8>>,
        /// The new object lock settings. Once enabled, object lock cannot be disabled.
        object_lock: Option<BucketLock>,
    },
    /// Changes the object lock of a version, or the tags or the ACL of a noncurrent version.
    ChangeVersion(Box<VersionChange>),
    /// Allocates blocks for data that a later [`ClientOp::Write`] will add to the file.
    Stage {
        /// The file.
        file: Handle,
        /// Whether the blocks are allocated in advance for an empty file that may not exist yet. The target of `file`
        /// then only serves to check the right to write.
        ahead: bool,
        /// The number of bytes to allocate; more than 0.
        size: u64,
        /// The placement of the blocks, which the leader sets.
        plan: Option<AllocationPlan>,
        /// The writer's preferences for the placement. The leader clears them before the command enters the log.
        wishes: Wishes,
    },
    /// Changes bytes of a file in place.
    Write(Box<Write>),
    /// Changes a session, or a file that is named by its inode.
    Mount(MountOp),
}

/// What a [`ClientOp::Copy`] is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// An ordinary copy, which creates a new entry.
    #[default]
    Copy,
    /// Like `Copy`, but the copy belongs to the calling user instead of the source's owner.
    OwnCopy,
    /// The copy is part of a restore: it also gets the protection and the settings that the source had at the restored
    /// moment.
    Restore,
    /// Like `Restore`, but if a directory was deleted at the path, the original directory is brought back where
    /// possible, with the contents that it had when it was deleted.
    Undelete,
}

/// The maximum number of replicas that a block can have.
pub const MAX_REPLICAS: u32 = 32;

/// A part of a composed file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// A range of blocks from an existing file. The source and the composed file share these blocks afterwards.
    File {
        /// The source file, which may be the composed file itself.
        file: Target,
        /// The moment at which the source is read, or [`Stamp::PRESENT`] for its current state.
        at: Stamp,
        /// The zero-based indices of the blocks within the source file. Indices beyond the end of the file are ignored.
        blocks: Range<u64>,
    },
    /// The blocks of a staged write for the composed file. The composition finalizes that write.
    Write {
        /// The inode of the allocation.
        inode: InodeId,
        /// The first block of the allocation.
        first: BlockId,
        /// Bytes written.
        size: u64,
    },
}

/// What [`ClientOp::Create`] creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewKind {
    /// An empty file.
    File,
    /// An empty directory.
    Directory,
    /// A symbolic link that points to this path.
    Symlink(String),
    /// A device, FIFO or socket.
    Special(Special),
}

/// What [`ClientOp::Rename`] does if the destination already exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replace {
    /// The command is refused.
    No,
    /// The destination is replaced. A file can replace a file, and a directory can replace an empty directory.
    Yes,
    /// The source and the destination swap names. Both must exist.
    Exchange,
}

/// A precondition on the version that a write replaces. The write is refused if the condition does not hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// The write is unconditional.
    #[default]
    Any,
    /// The file must not exist yet.
    Missing,
    /// The current version of the file must have this stamp.
    Version(Stamp),
}

/// New values for the [`Attributes`](crate::domain::state::Attributes) and the mtime of an entry. A field that is
/// `None` leaves its attribute unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttributeChange {
    /// Permission bits.
    pub mode: Option<u32>,
    /// The numeric user id of the owner.
    pub uid: Option<u32>,
    /// The numeric group id.
    pub gid: Option<u32>,
    /// The last change of the content, Unix milliseconds.
    pub mtime_ms: Option<i64>,
    /// The extended attributes to set, by name. The value `None` removes an attribute.
    pub extended: BTreeMap<String, Option<Vec<u8>>>,
}

/// The placement of an allocation's blocks: the leader's part of [`ClientOp::Allocate`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocationPlan {
    /// Bytes per block.
    pub block_size: u64,
    /// Replicas per block.
    pub replication: u32,
    /// The DataServers that the blocks use round robin. See [`crate::domain::blocks::placement`].
    pub servers: Vec<ServerId>,
    /// If set, the writer stores erasure-coded shards of this scheme instead of replicas.
    pub scheme: Option<Scheme>,
}

impl Target {
    pub(super) fn size_hint(&self) -> usize {
        self.path.as_str().len()
    }
}

/// Estimates how many bytes these checksums take in the Raft log.
pub(super) fn size_of_checksums(lists: &[BlockChecksums]) -> usize {
    lists.iter().map(|list| 16 + 4 * list.crc32c.len()).sum()
}

impl AttributeChange {
    /// Returns whether all attributes are left unchanged.
    pub fn is_empty(&self) -> bool {
        *self == AttributeChange::default()
    }

    pub(super) fn size_hint(&self) -> usize {
        let extended = self.extended.iter();
        extended
            .map(|(name, value)| 8 + name.len() + value.as_ref().map_or(0, Vec::len))
            .sum()
    }
}

impl ClientOp {
    pub(super) fn grows_state(&self) -> bool {
        match self {
            ClientOp::Create { .. }
            | ClientOp::Allocate { .. }
            | ClientOp::Copy { .. }
            | ClientOp::SetAttributes { .. }
            | ClientOp::Compose { .. }
            | ClientOp::Put { .. }
            | ClientOp::MoveInside { .. }
            | ClientOp::Stage { .. }
            | ClientOp::CreateSnapshot { .. } => true,
            ClientOp::Write(write) => !write.ranges.is_empty(),
            ClientOp::Mount(op) => op.grows_state(),
            // In a full cluster, a bucket can still be made private, and a version can still be locked.
            ClientOp::ConfigureBucket { .. } => false,
            ClientOp::ChangeVersion(change) => change.field.is_some(),
            ClientOp::Delete { .. }
            | ClientOp::DeleteForever { .. }
            | ClientOp::ErasePast { .. }
            | ClientOp::SetRetention { .. }
            | ClientOp::ForgetChange { .. }
            | ClientOp::DeleteObject { .. }
            | ClientOp::DeleteVersion { .. }
            | ClientOp::Require { .. }
            | ClientOp::Align { .. }
            | ClientOp::Rename { .. }
            | ClientOp::SetRules { .. }
            | ClientOp::SetReplicas { .. }
            | ClientOp::Restore { .. }
            | ClientOp::DeleteSnapshot { .. }
            | ClientOp::Abandon { .. }
            | ClientOp::Finalize { .. } => false,
        }
    }

    pub(in crate::domain) fn size_hint(&self) -> usize {
        match self {
            ClientOp::Abandon { .. } => 0,
            ClientOp::Stage { file, plan, .. } => {
                file.target.size_hint() + plan.as_ref().map_or(0, |plan| 5 * plan.servers.len())
            }
            ClientOp::Write(write) => write.size_hint(),
            ClientOp::Mount(op) => op.size_hint(),
            ClientOp::ConfigureBucket { bucket, access, .. } => {
                bucket.size_hint() + access.as_ref().map_or(0, Vec::len)
            }
            ClientOp::ChangeVersion(change) => change.size_hint(),
            ClientOp::Create {
                target,
                kind,
                attributes,
            } => {
                let link = match kind {
                    NewKind::Symlink(to) => to.len(),
                    NewKind::File | NewKind::Directory | NewKind::Special(_) => 0,
                };
                target.size_hint() + link + attributes.size_hint()
            }
            ClientOp::Delete { target, .. }
            | ClientOp::DeleteForever { target, .. }
            | ClientOp::SetReplicas { target, .. }
            | ClientOp::ErasePast { target, .. }
            | ClientOp::SetRetention { target, .. }
            | ClientOp::ForgetChange { target, .. }
            | ClientOp::Require { target, .. }
            | ClientOp::Align { target }
            | ClientOp::MoveInside { target }
            | ClientOp::SetRules { target, .. } => target.size_hint(),
            ClientOp::DeleteObject {
                bucket,
                key,
                imported,
                ..
            } => bucket.size_hint() + key.len() + imported.len(),
            ClientOp::DeleteVersion { bucket, key, id, .. } => bucket.size_hint() + key.len() + id.len(),
            ClientOp::SetAttributes { target, attributes } => target.size_hint() + attributes.size_hint(),
            ClientOp::Rename { from, to, .. }
            | ClientOp::Copy { from, to, .. }
            | ClientOp::Restore { from, to } => from.size_hint() + to.size_hint(),
            ClientOp::CreateSnapshot { name, .. } | ClientOp::DeleteSnapshot { name } => name.len(),
            ClientOp::Allocate {
                target,
                plan,
                block_checksums,
                ..
            } => {
                target.size_hint()
                    + plan.as_ref().map_or(0, |plan| 5 * plan.servers.len())
                    + size_of_checksums(block_checksums)
            }
            ClientOp::Finalize {
                target,
                checksums,
                attributes,
                block_checksums,
                ..
            } => {
                target.size_hint()
                    + checksums.md5.len()
                    + attributes.size_hint()
                    + size_of_checksums(block_checksums)
            }
            ClientOp::Put {
                target,
                content,
                checksums,
                attributes,
                ..
            } => target.size_hint() + content.len() + checksums.md5.len() + attributes.size_hint(),
            ClientOp::Compose {
                target,
                parts,
                checksums,
                attributes,
                block_checksums,
                ..
            } => {
                let parts = parts.iter().map(|part| match part {
                    Part::File { file, .. } => 32 + file.size_hint(),
                    Part::Write { .. } => 24,
                });
                let checksums = checksums.md5.len() + size_of_checksums(block_checksums);
                target.size_hint() + parts.sum::<usize>() + checksums + attributes.size_hint()
            }
        }
    }
}
