//! Converts client operations to and from the messages of `minfs.proto`. The Raft log stores the same messages that
//! clients send.
//!
//! Decoding rejects requests that are invalid regardless of the file system's state. The error messages are meant for
//! the client.

use std::collections::BTreeMap;

use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::limits::MAX_AVOIDED;
use minfs_proto::objects::imported::Imported;
use minfs_proto::objects::object_keys::MAX_KEY_BYTES;
use minfs_proto::path::{CleanPath, MAX_NAME_BYTES, MAX_PATH_BYTES};
use minfs_proto::v1;
use minfs_proto::v1::operation::Operation as P;

use super::buckets::{
    bucket_lock_to_proto, configure_from_proto, version_change_from_proto, version_change_to_proto,
};
use super::mounts::{
    create_special_from_proto, handle_from_proto, handle_to_proto, lock_from_proto, mount_op_to_proto,
    set_inode_from_proto, special_to_proto, write_from_proto, write_to_proto,
};
use super::{DecodeError, decode_all, invalid, required};
use crate::domain::command::{
    AllocationPlan, AttributeChange, ClientOp, Condition, MountOp, NewKind, Part, Purpose, Replace, Target,
};
use crate::domain::state::{Checksums, Quota, Stamp};

/// The maximum length of the `md5` field, in bytes. A hexadecimal MD5 takes only 32 bytes, but a client may send any
/// other text, which is stored as it is.
const MAX_MD5_BYTES: usize = 256;

/// The maximum length of a snapshot's name, in bytes.
const MAX_SNAPSHOT_NAME_BYTES: usize = 255;

/// Encodes an operation.
pub fn operation_to_proto(op: &ClientOp) -> v1::Operation {
    let operation = match op {
        ClientOp::Create {
            target,
            kind,
            attributes,
        } => create_to_proto(target, kind, attributes),
        ClientOp::Delete { target, recursive } => P::Delete(v1::Delete {
            target: target_to_proto(target),
            recursive: *recursive,
        }),
        ClientOp::Rename { from, to, replace } => P::Rename(v1::Rename {
            from: target_to_proto(from),
            to: target_to_proto(to),
            replace: match replace {
                Replace::No => v1::Replace::No,
                Replace::Yes => v1::Replace::Yes,
                Replace::Exchange => v1::Replace::Exchange,
            }
            .into(),
        }),
        ClientOp::SetAttributes { target, attributes } => P::SetAttributes(v1::SetAttributes {
            target: target_to_proto(target),
            attributes: attributes_to_proto(attributes),
        }),
        ClientOp::SetRules {
            target,
            quota,
            keeps_versions,
        } => P::SetRules(v1::SetRules {
            target: target_to_proto(target),
            quota: quota.map(|quota| v1::Quota {
                bytes: quota.bytes,
                files: quota.files,
            }),
            keeps_versions: *keeps_versions,
        }),
        ClientOp::SetReplicas { target, replicas } => P::SetReplicas(v1::SetReplicas {
            target: target_to_proto(target),
            replicas: *replicas,
        }),
        ClientOp::Copy {
            from,
            at,
            to,
            replace,
            purpose,
        } => P::Copy(v1::Copy {
            from: target_to_proto(from),
            at: moment_to_proto(*at),
            to: target_to_proto(to),
            replace: *replace,
            restores: matches!(purpose, Purpose::Restore | Purpose::Undelete),
            is_own: *purpose == Purpose::OwnCopy,
            undeletes: *purpose == Purpose::Undelete,
        }),
        ClientOp::Restore { from, to } => P::Restore(v1::Restore {
            from: target_to_proto(from),
            to: target_to_proto(to),
        }),
        ClientOp::CreateSnapshot { name, at } => P::CreateSnapshot(v1::CreateSnapshot {
            name: name.clone(),
            at: moment_to_proto(*at),
        }),
        ClientOp::DeleteSnapshot { name } => P::DeleteSnapshot(v1::DeleteSnapshot { name: name.clone() }),
        ClientOp::Allocate {
            target,
            size,
            before,
            plan,
            staged,
            wishes,
            block_checksums,
        } => P::Allocate(v1::Allocate {
            block_checksums: block_checksums.clone(),
            target: target_to_proto(target),
            size: *size,
            plain: !staged,
            plan: plan.as_ref().map(plan_to_proto),
            before: *before,
            wishes: wishes_to_proto(wishes),
        }),
        ClientOp::Abandon { inode, first } => P::Abandon(v1::Abandon {
            inode: inode.0,
            first_block: first.0,
        }),
        ClientOp::Finalize {
            target,
            inode,
            size,
            checksums,
            staged,
            attributes,
            condition,
            block_checksums,
        } => P::Finalize(v1::Finalize {
            block_checksums: block_checksums.clone(),
            target: target_to_proto(target),
            inode: inode.0,
            size: *size,
            md5: checksums.md5.clone(),
            crc32c: checksums.crc32c,
            first_block: staged.map_or(0, |block| block.0),
            attributes: attributes_to_proto(attributes),
            condition: condition_to_proto(*condition),
        }),
        ClientOp::Put {
            target,
            content,
            checksums,
            attributes,
            condition,
            plan,
        } => P::Put(v1::Put {
            target: target_to_proto(target),
            content: content.clone(),
            md5: checksums.md5.clone(),
            crc32c: checksums.crc32c.unwrap_or_default(),
            attributes: attributes_to_proto(attributes),
            condition: condition_to_proto(*condition),
            plan: plan.as_ref().map(plan_to_proto),
        }),
        ClientOp::Compose {
            target,
            parts,
            checksums,
            attributes,
            condition,
            block_checksums,
        } => P::Compose(v1::Compose {
            block_checksums: block_checksums.clone(),
            target: target_to_proto(target),
            parts: parts.iter().map(part_to_proto).collect(),
            md5: checksums.md5.clone(),
            crc32c: checksums.crc32c,
            attributes: attributes_to_proto(attributes),
            condition: condition_to_proto(*condition),
        }),
        ClientOp::DeleteForever { target, recursive } => P::DeleteForever(v1::DeleteForever {
            target: target_to_proto(target),
            recursive: *recursive,
        }),
        ClientOp::Require { target, version } => P::Require(v1::Require {
            target: target_to_proto(target),
            version: version.0,
        }),
        ClientOp::ErasePast { target, until } => P::ErasePast(v1::ErasePast {
            target: target_to_proto(target),
            until: moment_to_proto(*until),
        }),
        ClientOp::SetRetention { target, keep_ms } => P::SetRetention(v1::SetRetention {
            target: target_to_proto(target),
            keep_ms: *keep_ms,
        }),
        ClientOp::ForgetChange { target, change } => P::ForgetChange(v1::ForgetChange {
            target: target_to_proto(target),
            change: change.0,
        }),
        ClientOp::Align { target } => P::Write(alignment(target_to_proto(target))),
        ClientOp::MoveInside { target } => P::MoveInside(v1::MoveInside {
            target: target_to_proto(target),
        }),
        ClientOp::DeleteObject {
            bucket,
            key,
            condition,
            imported,
        } => P::DeleteObject(v1::DeleteObject {
            imported: imported.clone(),
            bucket: target_to_proto(bucket),
            key: key.clone(),
            condition: condition_to_proto(*condition),
        }),
        ClientOp::DeleteVersion {
            bucket,
            key,
            id,
            expired,
            bypass_governance,
        } => P::DeleteVersion(v1::DeleteVersion {
            bucket: target_to_proto(bucket),
            key: key.clone(),
            id: id.clone(),
            expired: *expired,
            bypass_governance: *bypass_governance,
        }),
        ClientOp::ConfigureBucket {
            bucket,
            access,
            object_lock,
        } => P::ConfigureBucket(v1::ConfigureBucket {
            bucket: target_to_proto(bucket),
            access: access.clone(),
            object_lock: object_lock.map(bucket_lock_to_proto),
        }),
        ClientOp::ChangeVersion(change) => P::ChangeVersion(version_change_to_proto(change)),
        ClientOp::Stage {
            file,
            ahead,
            size,
            plan,
            wishes,
        } => P::Stage(v1::Stage {
            wishes: wishes_to_proto(wishes),
            ahead: *ahead,
            file: handle_to_proto(file),
            size: *size,
            plan: plan.as_ref().map(plan_to_proto),
        }),
        ClientOp::Write(write) => P::Write(write_to_proto(write)),
        ClientOp::Mount(op) => mount_op_to_proto(op),
    };
    v1::Operation {
        operation: Some(operation),
    }
}

/// Decodes an operation.
///
/// # Errors
/// Fails if a required field is missing or a value is invalid.
pub fn operation_from_proto(operation: v1::Operation) -> Result<ClientOp, DecodeError> {
    Ok(match required(operation.operation, "an operation is empty")? {
        P::Create(create) => create_from_proto(create)?,
        P::Delete(delete) => ClientOp::Delete {
            target: target_from_proto(delete.target)?,
            recursive: delete.recursive,
        },
        P::Rename(rename) => ClientOp::Rename {
            from: target_from_proto(rename.from)?,
            to: target_from_proto(rename.to)?,
            replace: match v1::Replace::try_from(rename.replace) {
                Ok(v1::Replace::No) => Replace::No,
                Ok(v1::Replace::Yes) => Replace::Yes,
                Ok(v1::Replace::Exchange) => Replace::Exchange,
                Err(_) => return Err(invalid(format!("unknown way to replace: {}", rename.replace))),
            },
        },
        P::SetAttributes(set) => ClientOp::SetAttributes {
            target: target_from_proto(set.target)?,
            attributes: attributes_from_proto(set.attributes)?,
        },
        P::SetRules(set) => ClientOp::SetRules {
            target: target_from_proto(set.target)?,
            quota: set.quota.map(|quota| Quota {
                bytes: quota.bytes,
                files: quota.files,
            }),
            keeps_versions: set.keeps_versions,
        },
        P::SetReplicas(set) => ClientOp::SetReplicas {
            target: target_from_proto(set.target)?,
            replicas: set.replicas,
        },
        P::Copy(copy) => ClientOp::Copy {
            from: target_from_proto(copy.from)?,
            at: moment_from_proto(copy.at),
            to: target_from_proto(copy.to)?,
            replace: copy.replace,
            purpose: match (copy.restores, copy.undeletes) {
                (false, _) if copy.is_own => Purpose::OwnCopy,
                (false, _) => Purpose::Copy,
                (true, false) => Purpose::Restore,
                (true, true) => Purpose::Undelete,
            },
        },
        P::Restore(restore) => {
            let from = target_from_proto(restore.from)?;
            let to = match restore.to {
                Some(to) => target_from_proto(Some(to))?,
                None => from.clone(),
            };
            ClientOp::Restore { from, to }
        }
        P::CreateSnapshot(create) => ClientOp::CreateSnapshot {
            name: snapshot_name(create.name)?,
            at: moment_from_proto(create.at),
        },
        P::DeleteSnapshot(delete) => ClientOp::DeleteSnapshot {
            name: snapshot_name(delete.name)?,
        },
        P::Allocate(allocate) => allocate_from_proto(allocate)?,
        P::Abandon(abandon) => ClientOp::Abandon {
            inode: InodeId(abandon.inode),
            first: BlockId(abandon.first_block),
        },
        P::Finalize(finalize) => finalize_from_proto(finalize)?,
        P::Put(put) => put_from_proto(put)?,
        P::Compose(compose) => compose_from_proto(compose)?,
        P::DeleteForever(delete) => ClientOp::DeleteForever {
            target: target_from_proto(delete.target)?,
            recursive: delete.recursive,
        },
        P::Require(require) => ClientOp::Require {
            target: target_from_proto(require.target)?,
            version: Stamp(require.version),
        },
        P::ErasePast(erase) => ClientOp::ErasePast {
            target: target_from_proto(erase.target)?,
            until: moment_from_proto(erase.until),
        },
        P::SetRetention(set) => ClientOp::SetRetention {
            target: target_from_proto(set.target)?,
            keep_ms: set.keep_ms,
        },
        P::ForgetChange(forget) => ClientOp::ForgetChange {
            target: target_from_proto(forget.target)?,
            change: match forget.change {
                0 => return Err(invalid("the change to forget is missing")),
                change => Stamp(change),
            },
        },
        P::MoveInside(moved) => ClientOp::MoveInside {
            target: target_from_proto(moved.target)?,
        },
        P::DeleteObject(delete)
            if !delete.imported.is_empty() && Imported::parse(&delete.imported, 0).is_none() =>
        {
            return Err(invalid("the record of an imported delete marker is not valid"));
        }
        P::DeleteObject(delete) => ClientOp::DeleteObject {
            imported: delete.imported,
            bucket: target_from_proto(delete.bucket)?,
            key: key_from_proto(delete.key)?,
            condition: condition_from_proto(delete.condition),
        },
        P::DeleteVersion(delete) => ClientOp::DeleteVersion {
            bucket: target_from_proto(delete.bucket)?,
            key: key_from_proto(delete.key)?,
            id: match delete.id.len() {
                1..=MAX_KEY_BYTES => delete.id,
                _ => return Err(invalid(format!("a version id has 1 to {MAX_KEY_BYTES} bytes"))),
            },
            expired: delete.expired,
            bypass_governance: delete.bypass_governance,
        },
        P::ConfigureBucket(configure) => configure_from_proto(configure)?,
        P::ChangeVersion(change) => ClientOp::ChangeVersion(Box::new(version_change_from_proto(change)?)),
        P::CreateSpecial(create) => create_special_from_proto(create)?,
        P::Stage(stage) => ClientOp::Stage {
            file: handle_from_proto(stage.file)?,
            ahead: stage.ahead,
            size: stage.size,
            plan: stage.plan.map(plan_from_proto),
            wishes: wishes_from_proto(stage.wishes),
        },
        P::Write(write) if write.aligns => {
            let file = write.file.clone().and_then(|file| file.target);
            if write != alignment(file.clone()) {
                return Err(invalid(
                    "a write that aligns has nothing but the path of its file",
                ));
            }
            ClientOp::Align {
                target: target_from_proto(file)?,
            }
        }
        P::Write(write) => ClientOp::Write(Box::new(write_from_proto(write)?)),
        P::Lease(lease) => ClientOp::Mount(MountOp::Lease(super::leases::lease_from_proto(lease)?)),
        P::OpenSession(_) => ClientOp::Mount(MountOp::OpenSession),
        P::CloseSession(_) => ClientOp::Mount(MountOp::CloseSession),
        P::CreateUnnamed(create) => ClientOp::Mount(MountOp::CreateUnnamed {
            target: target_from_proto(create.target)?,
            attributes: attributes_from_proto(create.attributes)?,
        }),
        P::RenameWhiteout(rename) => ClientOp::Mount(MountOp::RenameWhiteout {
            from: target_from_proto(rename.from)?,
            to: target_from_proto(rename.to)?,
            replaces: rename.replaces,
            attributes: attributes_from_proto(rename.attributes)?,
        }),
        P::Link(link) => ClientOp::Mount(MountOp::Link {
            file: handle_from_proto(link.file)?,
            to: target_from_proto(link.to)?,
        }),
        P::SetInode(set) => ClientOp::Mount(set_inode_from_proto(set)?),
        P::Pin(pin) => ClientOp::Mount(MountOp::Pin(handle_from_proto(pin.file)?)),
        P::Unpin(unpin) => ClientOp::Mount(MountOp::Unpin(InodeId(unpin.inode))),
        P::Lock(lock) => ClientOp::Mount(lock_from_proto(lock)?),
    })
}

/// Validates the key of an S3 object and returns it.
///
/// # Errors
/// Fails if the key is empty, is too long or contains a NUL character.
pub fn key_from_proto(key: String) -> Result<String, DecodeError> {
    if !(1..=MAX_KEY_BYTES).contains(&key.len()) || key.contains('\0') {
        return Err(invalid(format!(
            "a key has 1 to {MAX_KEY_BYTES} bytes, and no NUL"
        )));
    }
    Ok(key)
}

fn create_to_proto(target: &Target, kind: &NewKind, attributes: &AttributeChange) -> P {
    let target = target_to_proto(target);
    let attributes = attributes_to_proto(attributes);
    let (kind, link_to) = match kind {
        NewKind::File => (v1::Kind::File, String::new()),
        NewKind::Directory => (v1::Kind::Directory, String::new()),
        NewKind::Symlink(to) => (v1::Kind::Symlink, to.clone()),
        NewKind::Special(special) => {
            let (special, device) = special_to_proto(Some(*special));
            return P::CreateSpecial(v1::CreateSpecial {
                target,
                special: special.into(),
                device,
                attributes,
            });
        }
    };
    P::Create(v1::Create {
        target,
        kind: kind.into(),
        link_to,
        attributes,
    })
}

fn create_from_proto(create: v1::Create) -> Result<ClientOp, DecodeError> {
    let target = target_from_proto(create.target)?;
    let kind = match v1::Kind::try_from(create.kind) {
        Ok(v1::Kind::File) => NewKind::File,
        Ok(v1::Kind::Directory) => NewKind::Directory,
        Ok(v1::Kind::Symlink) => {
            let to = &create.link_to;
            if to.is_empty() || to.len() > MAX_PATH_BYTES || to.contains('\0') {
                return Err(invalid(format!(
                    "a link must point to a path of 1 to {MAX_PATH_BYTES} bytes without NUL: {target}"
                )));
            }
            NewKind::Symlink(create.link_to)
        }
        Err(_) => return Err(invalid(format!("unknown kind {}: {target}", create.kind))),
    };
    Ok(ClientOp::Create {
        target,
        kind,
        attributes: attributes_from_proto(create.attributes)?,
    })
}

pub(super) fn plan_to_proto(plan: &AllocationPlan) -> v1::AllocationPlan {
    v1::AllocationPlan {
        block_size: plan.block_size,
        replication: plan.replication,
        servers: plan.servers.iter().map(|server| server.0).collect(),
        scheme: plan.scheme.map_or(0, Scheme::number),
    }
}

/// Encodes a client's preferences for the placement of new blocks. Returns `None` if the client has none. The field is
/// then omitted, so the command encodes to the same bytes as in releases without that field.
fn wishes_to_proto(wishes: &v1::Wishes) -> Option<v1::Wishes> {
    Some(wishes.clone()).filter(|wishes| *wishes != v1::Wishes::default())
}

fn wishes_from_proto(wishes: Option<v1::Wishes>) -> v1::Wishes {
    let mut wishes = wishes.unwrap_or_default();
    wishes.avoid.truncate(MAX_AVOIDED);
    wishes
}

pub(super) fn plan_from_proto(plan: v1::AllocationPlan) -> AllocationPlan {
    AllocationPlan {
        block_size: plan.block_size,
        replication: plan.replication,
        servers: plan.servers.into_iter().map(ServerId).collect(),
        scheme: Scheme::from_number(plan.scheme),
    }
}

fn put_from_proto(put: v1::Put) -> Result<ClientOp, DecodeError> {
    let target = target_from_proto(put.target)?;
    let size = put.content.len();
    if size > MAX_INLINE_BYTES {
        return Err(invalid(format!(
            "a request can contain a file of {MAX_INLINE_BYTES} bytes, not {size}: {target}"
        )));
    }
    let checksums = checksums(put.md5, Some(put.crc32c), &target)?;
    Ok(ClientOp::Put {
        target,
        content: put.content,
        checksums,
        attributes: attributes_from_proto(put.attributes)?,
        condition: condition_from_proto(put.condition),
        plan: put.plan.map(plan_from_proto),
    })
}

fn allocate_from_proto(allocate: v1::Allocate) -> Result<ClientOp, DecodeError> {
    Ok(ClientOp::Allocate {
        target: target_from_proto(allocate.target)?,
        size: allocate.size,
        before: allocate.before,
        plan: allocate.plan.map(plan_from_proto),
        staged: !allocate.plain,
        wishes: wishes_from_proto(allocate.wishes),
        block_checksums: allocate.block_checksums,
    })
}

fn finalize_from_proto(finalize: v1::Finalize) -> Result<ClientOp, DecodeError> {
    let target = target_from_proto(finalize.target)?;
    check_write(finalize.inode, finalize.size, &target)?;
    let checksums = checksums(finalize.md5, finalize.crc32c, &target)?;
    Ok(ClientOp::Finalize {
        target,
        inode: InodeId(finalize.inode),
        size: finalize.size,
        checksums,
        staged: (finalize.first_block != 0).then_some(BlockId(finalize.first_block)),
        attributes: attributes_from_proto(finalize.attributes)?,
        condition: condition_from_proto(finalize.condition),
        block_checksums: finalize.block_checksums,
    })
}

fn condition_to_proto(condition: Condition) -> Option<v1::Condition> {
    let version = match condition {
        Condition::Any => return None,
        Condition::Missing => 0,
        Condition::Version(stamp) => stamp.0,
    };
    Some(v1::Condition { version })
}

fn condition_from_proto(condition: Option<v1::Condition>) -> Condition {
    match condition {
        None => Condition::Any,
        Some(v1::Condition { version: 0 }) => Condition::Missing,
        Some(v1::Condition { version }) => Condition::Version(Stamp(version)),
    }
}

fn check_write(inode: u64, size: u64, target: &Target) -> Result<(), DecodeError> {
    if size > i64::MAX as u64 {
        return Err(invalid(format!("size {size} is out of range: {target}")));
    }
    match inode {
        0 => Err(invalid(format!("inode must not be 0: {target}"))),
        _ => Ok(()),
    }
}

fn checksums(md5: String, crc32c: Option<u32>, target: &Target) -> Result<Checksums, DecodeError> {
    if md5.len() > MAX_MD5_BYTES {
        return Err(invalid(format!("md5 has {} bytes: {target}", md5.len())));
    }
    Ok(Checksums { md5, crc32c })
}

fn compose_from_proto(compose: v1::Compose) -> Result<ClientOp, DecodeError> {
    let target = target_from_proto(compose.target)?;
    let checksums = checksums(compose.md5, compose.crc32c, &target)?;
    Ok(ClientOp::Compose {
        parts: decode_all(compose.parts, |part| part_from_proto(part, &target))?,
        target,
        checksums,
        attributes: attributes_from_proto(compose.attributes)?,
        condition: condition_from_proto(compose.condition),
        block_checksums: compose.block_checksums,
    })
}

fn part_to_proto(part: &Part) -> v1::Part {
    let part = match part {
        Part::File { file, at, blocks } => v1::part::Part::File(v1::FilePart {
            file: target_to_proto(file),
            at: moment_to_proto(*at),
            first: blocks.start,
            count: (blocks.end != u64::MAX).then_some(blocks.end - blocks.start),
        }),
        Part::Write { inode, first, size } => v1::part::Part::Write(v1::WritePart {
            inode: inode.0,
            first_block: first.0,
            size: *size,
        }),
    };
    v1::Part { part: Some(part) }
}

fn part_from_proto(part: v1::Part, target: &Target) -> Result<Part, DecodeError> {
    let part = part.part;
    Ok(
        match part.ok_or_else(|| invalid(format!("a part is empty: {target}")))? {
            v1::part::Part::File(part) => Part::File {
                file: target_from_proto(part.file)?,
                at: moment_from_proto(part.at),
                blocks: part.first
                    ..part
                        .count
                        .map_or(u64::MAX, |count| part.first.saturating_add(count)),
            },
            v1::part::Part::Write(part) => {
                check_write(part.inode, part.size, target)?;
                Part::Write {
                    inode: InodeId(part.inode),
                    first: BlockId(part.first_block),
                    size: part.size,
                }
            }
        },
    )
}

fn snapshot_name(name: String) -> Result<String, DecodeError> {
    if name.is_empty() || name.len() > MAX_SNAPSHOT_NAME_BYTES || name.chars().any(char::is_control) {
        return Err(invalid(format!(
            "the name of a snapshot must have 1 to {MAX_SNAPSHOT_NAME_BYTES} bytes without control characters"
        )));
    }
    Ok(name)
}

pub(super) fn target_to_proto(target: &Target) -> Option<v1::Target> {
    Some(v1::Target {
        directory: match target.directory {
            InodeId::ROOT => 0,
            directory => directory.0,
        },
        path: target.path.to_string(),
    })
}

/// Decodes the target of a request: a starting directory and a path below it. Directory 0 means the root.
///
/// # Errors
/// Fails if the target is missing or its path is invalid.
pub fn target_from_proto(target: Option<v1::Target>) -> Result<Target, DecodeError> {
    let v1::Target { directory, path } = required(target, "a target is missing")?;
    let path = if path.starts_with('/') {
        CleanPath::parse(&path)
    } else {
        CleanPath::parse(&format!("/{path}"))
    };
    Ok(Target {
        directory: match directory {
            0 => InodeId::ROOT,
            directory => InodeId(directory),
        },
        path: path.map_err(|error| invalid(error.0))?,
    })
}

/// Encodes a moment in the history. The present is encoded as 0.
pub fn moment_to_proto(at: Stamp) -> u64 {
    match at {
        Stamp::PRESENT => 0,
        at => at.0,
    }
}

/// Decodes a moment in the history. 0 means the present.
pub fn moment_from_proto(at: u64) -> Stamp {
    match at {
        0 => Stamp::PRESENT,
        at => Stamp(at),
    }
}

/// Encodes a change of attributes. Returns `None` for an empty change, which is common because most files keep the
/// default attributes.
pub(super) fn attributes_to_proto(change: &AttributeChange) -> Option<v1::AttributeChange> {
    let mut message = v1::AttributeChange {
        mode: change.mode,
        uid: change.uid,
        gid: change.gid,
        mtime_ms: change.mtime_ms,
        ..v1::AttributeChange::default()
    };
    for (name, value) in &change.extended {
        match value {
            Some(value) => drop(message.set_extended.insert(name.clone(), value.clone())),
            None => message.remove_extended.push(name.clone()),
        }
    }
    (!change.is_empty()).then_some(message)
}

pub(super) fn attributes_from_proto(
    message: Option<v1::AttributeChange>,
) -> Result<AttributeChange, DecodeError> {
    let Some(message) = message else {
        return Ok(AttributeChange::default());
    };
    if let Some(mode) = message.mode.filter(|mode| *mode > 0o7777) {
        return Err(invalid(format!("mode {mode:o} is beyond 7777")));
    }
    let mut extended: BTreeMap<_, _> = message
        .remove_extended
        .into_iter()
        .map(|name| (name, None))
        .collect();
    extended.extend(
        message
            .set_extended
            .into_iter()
            .map(|(name, value)| (name, Some(value))),
    );
    if let Some(name) = extended
        .keys()
        .find(|name| name.is_empty() || name.len() > MAX_NAME_BYTES)
    {
        return Err(invalid(format!(
            "the name of an extended attribute must have 1 to {MAX_NAME_BYTES} bytes, has {}",
            name.len()
        )));
    }
    Ok(AttributeChange {
        mode: message.mode,
        uid: message.uid,
        gid: message.gid,
        mtime_ms: message.mtime_ms,
        extended,
    })
}

/// Encodes [`ClientOp::Align`]. A new kind of `Operation` would break programs that match on that enum.
fn alignment(target: Option<v1::Target>) -> v1::Write {
    v1::Write {
        file: Some(v1::Handle { target, inode: 0 }),
        aligns: true,
        ..v1::Write::default()
    }
}
