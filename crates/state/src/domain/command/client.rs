//! What clients ask for.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::shards::Scheme;
use minfs_proto::v1::Wishes;

use super::{Handle, MountOp, Target, VersionChange, Write};
use crate::domain::state::{BucketLock, Checksums, Quota, Special, Stamp};

/// A change that a client asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum ClientOp {
    /// Creates an empty file, a directory or a symbolic link. Its directory must exist.
    Create {
        /// The new entry.
        target: Target,
        /// What to create.
        kind: NewKind,
        /// Its attributes, where they differ from those of something new.
        attributes: AttributeChange,
    },
    /// Deletes a file, an empty directory or, with `recursive`, a whole subtree.
    Delete {
        /// What to delete. A symbolic link is deleted, not what it points to.
        target: Target,
        /// Whether a directory may have children.
        recursive: bool,
    },
    /// Gives something another name or directory, with everything below it, in one step.
    Rename {
        /// What to rename. A symbolic link is renamed, not what it points to.
        from: Target,
        /// The new place.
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
    /// Changes the rules for everything below a directory.
    SetRules {
        /// The directory.
        target: Target,
        /// The new quota; `None` leaves it as it is.
        quota: Option<Quota>,
        /// See [`Directory::keeps_versions`](crate::domain::state::Directory::keeps_versions); `None` leaves it as it is.
        keeps_versions: Option<bool>,
    },
    /// Changes how many replicas the blocks of a file should have. The upkeep makes and removes them.
    SetReplicas {
        /// The file. Copies and versions with the same blocks have the same replicas.
        target: Target,
        /// From 1 to [`MAX_REPLICAS`].
        replicas: u32,
    },
    /// Copies something as it was at a moment. No block is copied: both have the same ones. Of a directory only the
    /// attributes are copied, not what is in it.
    Copy {
        /// What to copy.
        from: Target,
        /// The moment; [`Stamp::PRESENT`] for the present.
        at: Stamp,
        /// The place of the copy.
        to: Target,
        /// Whether a file at `to` is replaced.
        replace: bool,
        /// What it is for.
        purpose: Purpose,
    },
    /// Brings back what was deleted last under a name, in one step, however much is below it. If a file is there, its
    /// version before the present one comes back.
    Restore {
        /// The path that it had.
        from: Target,
        /// The place that it gets.
        to: Target,
    },
    /// Names a moment. It stays readable until the snapshot is deleted.
    CreateSnapshot {
        /// The new name.
        name: String,
        /// The moment; [`Stamp::PRESENT`] for the present.
        at: Stamp,
    },
    /// Deletes a snapshot. What only it kept expires.
    DeleteSnapshot {
        /// Its name.
        name: String,
    },
    /// Allocates new blocks for a file. Creates the file if it is missing.
    Allocate {
        /// The file.
        target: Target,
        /// Bytes to make room for; more than 0.
        size: u64,
        /// Bytes in earlier allocations for the same version.
        before: u64,
        /// The leader fills it in. A command without a plan never enters the log.
        plan: Option<AllocationPlan>,
        /// Keeps the blocks and their inode outside the tree until they are finalized.
        staged: bool,
        /// What the writer asks of the plan. The leader empties it before the log.
        wishes: Wishes,
    },
    /// Gives up a staged write, and frees its blocks.
    Abandon {
        /// The inode of the allocation.
        inode: InodeId,
        /// Its first block.
        first: BlockId,
    },
    /// Ends a write: sets the file's size and MD5, and frees the blocks beyond the size.
    Finalize {
        /// The file.
        target: Target,
        /// The inode that was written. If another inode is there, the command is refused.
        inode: InodeId,
        /// Bytes written.
        size: u64,
        /// Those of the content.
        checksums: Checksums,
        /// The first block of a staged allocation. Its inode replaces the file.
        staged: Option<BlockId>,
        /// The attributes of the new version, where they differ from those of the one before.
        attributes: AttributeChange,
        /// Which version the write builds on.
        condition: Condition,
    },
    /// Writes a small file in one step. Its content is in the command: see [`inline`](crate::domain::content::inline).
    Put {
        /// The file. A missing one is created.
        target: Target,
        /// The whole content.
        content: Bytes,
        /// Those of the content.
        checksums: Checksums,
        /// The attributes of the new version, where they differ from those of the one before.
        attributes: AttributeChange,
        /// Which version the write builds on.
        condition: Condition,
        /// The leader fills it in. An empty file needs none.
        plan: Option<AllocationPlan>,
    },
    /// Gives a file content that exists already. No data is moved. A missing file is created.
    Compose {
        /// The file.
        target: Target,
        /// The content, in order.
        parts: Vec<Part>,
        /// Those of the whole content, if the client knows them.
        checksums: Checksums,
        /// The attributes of the new version, where they differ from those of the one before.
        attributes: AttributeChange,
        /// Which version the composition builds on.
        condition: Condition,
    },
    /// Deletes what is at a path, and everything that the past has of it. Snapshots do not keep it either.
    DeleteForever {
        /// What to delete. It may be deleted already.
        target: Target,
        /// Whether an existing directory may have children.
        recursive: bool,
    },
    /// Forgets one change of a file, as if it had never happened: what stood before stands on until the next change.
    ForgetChange {
        /// The name. It may stand for nothing now.
        target: Target,
        /// When a version of the file began or ended.
        change: Stamp,
    },
    /// Changes nothing, and is refused unless the file has this version: a condition for the others of an atomic group.
    Require {
        /// The file or directory. Symbolic links are followed.
        target: Target,
        /// Since when it must have stood.
        version: Stamp,
    },
    /// Moves the object that a name stands for into the directory of this name. It stays the same version.
    MoveInside {
        /// A file, or a directory that is an object. Anything else stays as it is.
        target: Target,
    },
    /// Deletes the present object of a key. In a bucket with versioning the key gets a delete marker.
    DeleteObject {
        /// The directory of the bucket.
        bucket: Target,
        /// The key in it.
        key: String,
        /// What the present object must be.
        condition: Condition,
    },
    /// Deletes one version of an object, or a delete marker.
    DeleteVersion {
        /// The directory of the bucket.
        bucket: Target,
        /// The key in it.
        key: String,
        /// The version id.
        id: String,
        /// A lifecycle rule asks for it: the present object must not change, and the content stays in the past.
        expired: bool,
        /// A retention in this mode is not in the way.
        bypass_governance: bool,
    },
    /// Changes the settings of a bucket that are no extended attributes. What is `None` stays as it is.
    ConfigureBucket {
        /// Its directory.
        bucket: Target,
        /// See [`Attributes::access`](crate::domain::state::Attributes::access).
        access: Option<Vec<u8>>,
        /// Enables object lock for ever.
        object_lock: Option<BucketLock>,
    },
    /// Changes the lock of a version, or the tags or the ACL of a noncurrent one.
    ChangeVersion(Box<VersionChange>),
    /// Allocates blocks for bytes that a [`ClientOp::Write`] of the file will name.
    Stage {
        /// The file.
        file: Handle,
        /// The file is empty, and may not exist yet. The target only shows the right to write.
        ahead: bool,
        /// The bytes; more than 0.
        size: u64,
        /// The leader fills it in.
        plan: Option<AllocationPlan>,
        /// What the writer asks of the plan. The leader empties it before the log.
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
    /// Something new.
    #[default]
    Copy,
    /// The place becomes what it was, with its protection and its settings.
    Restore,
    /// The same, but a directory that was deleted there comes back itself if it can, with all that it had at last.
    Undelete,
}

/// The most replicas that a block can have.
pub const MAX_REPLICAS: u32 = 32;

/// A part of a composed file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// Blocks of a file. Both have them afterwards.
    File {
        /// The file, which may be the composed one.
        file: Target,
        /// The moment; [`Stamp::PRESENT`] for the present.
        at: Stamp,
        /// The first block, counted from 0, and the one behind the last. What is behind the end of the file does not
        /// count.
        blocks: Range<u64>,
    },
    /// A staged write for the composed file. It ends with this.
    Write {
        /// The inode of the allocation.
        inode: InodeId,
        /// Its first block.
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

/// What [`ClientOp::Rename`] does with something that has the new name already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replace {
    /// The command is refused.
    No,
    /// It is deleted: a file by a file, an empty directory by a directory.
    Yes,
    /// It gets the old name. Both must exist.
    Exchange,
}

/// Which version a write must replace. Otherwise it is refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// Any, or none.
    #[default]
    Any,
    /// There is no file yet.
    Missing,
    /// The one that has stood since this stamp.
    Version(Stamp),
}

/// New values of [`Attributes`](crate::domain::state::Attributes) and of the time. What is `None` stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttributeChange {
    /// Permission bits.
    pub mode: Option<u32>,
    /// The owner's number.
    pub uid: Option<u32>,
    /// The group's number.
    pub gid: Option<u32>,
    /// The last change of the content, Unix milliseconds.
    pub mtime_ms: Option<i64>,
    /// Extended attributes by name. `None` removes one.
    pub extended: BTreeMap<String, Option<Vec<u8>>>,
}

/// The placement of an allocation's blocks: the leader's part of [`ClientOp::Allocate`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocationPlan {
    /// Bytes per block.
    pub block_size: u64,
    /// Replicas per block.
    pub replication: u32,
    /// See [`crate::domain::blocks::placement`].
    pub servers: Vec<ServerId>,
    /// The writer stores shards of this scheme, and no replicas.
    pub scheme: Option<Scheme>,
}

impl Target {
    pub(super) fn size_hint(&self) -> usize {
        self.path.as_str().len()
    }
}

impl AttributeChange {
    /// Whether it changes nothing.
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
            | ClientOp::ForgetChange { .. }
            | ClientOp::DeleteObject { .. }
            | ClientOp::DeleteVersion { .. }
            | ClientOp::Require { .. }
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
            | ClientOp::ForgetChange { target, .. }
            | ClientOp::Require { target, .. }
            | ClientOp::MoveInside { target }
            | ClientOp::SetRules { target, .. } => target.size_hint(),
            ClientOp::DeleteObject { bucket, key, .. } => bucket.size_hint() + key.len(),
            ClientOp::DeleteVersion { bucket, key, id, .. } => bucket.size_hint() + key.len() + id.len(),
            ClientOp::SetAttributes { target, attributes } => target.size_hint() + attributes.size_hint(),
            ClientOp::Rename { from, to, .. }
            | ClientOp::Copy { from, to, .. }
            | ClientOp::Restore { from, to } => from.size_hint() + to.size_hint(),
            ClientOp::CreateSnapshot { name, .. } | ClientOp::DeleteSnapshot { name } => name.len(),
            ClientOp::Allocate { target, plan, .. } => {
                target.size_hint() + plan.as_ref().map_or(0, |plan| 5 * plan.servers.len())
            }
            ClientOp::Finalize {
                target,
                checksums,
                attributes,
                ..
            } => target.size_hint() + checksums.md5.len() + attributes.size_hint(),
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
                ..
            } => {
                let parts = parts.iter().map(|part| match part {
                    Part::File { file, .. } => 32 + file.size_hint(),
                    Part::Write { .. } => 24,
                });
                target.size_hint() + parts.sum::<usize>() + checksums.md5.len() + attributes.size_hint()
            }
        }
    }
}
