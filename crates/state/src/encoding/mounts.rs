//! Converts the operations of mounts to and from the messages of `minfs.proto`.
//!
//! Decoding rejects requests that are invalid regardless of the file system's state. The error messages are meant for
//! the client.

use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::limits::{MAX_OPERATIONS, MAX_RANGES};
use minfs_proto::v1;
use minfs_proto::v1::operation::Operation as P;
use minfs_proto::v1::write_range::Source as S;

use super::operations::{
    attributes_from_proto, attributes_to_proto, plan_from_proto, plan_to_proto, target_to_proto,
};
use super::{
    DecodeError, decode_all, invalid, moment_from_proto, moment_to_proto, operation_from_proto,
    operation_to_proto, required, target_from_proto,
};
use crate::domain::command::{
    ClientOp, Expected, Handle, LockAction, MountOp, NewKind, SessionGroup, Source, Write, WriteRange,
};
use crate::domain::state::{Lock, SessionId, Special, Stamp, Time};

/// The largest offset and size in a file.
const MAX_OFFSET: u64 = i64::MAX as u64;

pub(super) fn session_group_to_proto(group: &SessionGroup) -> v1::SessionRequest {
    let step = |(n, (op, time)): (usize, (&ClientOp, &Time))| v1::Step {
        has_returned: group.returned.contains(&n),
        expected: group.expected.get(&n).map(|it| v1::Expected {
            is_directory: it.is_directory,
            inode: it.inode.map(|inode| inode.0),
            replaced: it.replaced.map(|inode| inode.0),
            has_attributes: it.has_attributes,
            mode: it.mode,
            owner: it.owner,
        }),
        operation: Some(operation_to_proto(op)),
        time: Some(time_to_proto(*time)),
    };
    v1::SessionRequest {
        session: group.session.0,
        number: group.number,
        steps: group.ops.iter().zip(&group.times).enumerate().map(step).collect(),
        sent_ms: group.sent_ms,
    }
}

/// Decodes a numbered request of a mount's session.
///
/// # Errors
/// Fails if a required field is missing or a value is invalid.
pub fn session_group_from_proto(request: v1::SessionRequest) -> Result<SessionGroup, DecodeError> {
    if request.number == 0 || request.steps.len() > MAX_OPERATIONS {
        return Err(invalid(format!(
            "a request of a session has a number from 1 on, and at most {MAX_OPERATIONS} steps"
        )));
    }
    let step = |step: v1::Step| {
        let time = required(step.time, "a step has no time")?;
        let op = operation_from_proto(step.operation.unwrap_or_default())?;
        Ok((op, time_from_proto(time)?))
    };
    let returned = (0..request.steps.len())
        .filter(|n| request.steps[*n].has_returned)
        .collect();
    let steps = request.steps.iter().enumerate();
    let expected = steps
        .filter_map(|(n, step)| Some(expected_from_proto(step.expected?, step).map(|it| (n, it))))
        .collect::<Result<_, _>>()?;
    let steps = request.steps.into_iter().map(step);
    let (ops, times) = steps.collect::<Result<_, DecodeError>>()?;
    Ok(SessionGroup {
        session: SessionId(request.session),
        number: request.number,
        ops,
        times,
        sent_ms: request.sent_ms,
        returned,
        expected,
    })
}

fn expected_from_proto(expected: v1::Expected, step: &v1::Step) -> Result<Expected, DecodeError> {
    let v1::Expected {
        is_directory,
        inode,
        replaced,
        has_attributes,
        mode,
        owner,
    } = expected;
    let fits = match step.operation.as_ref().and_then(|it| it.operation.as_ref()) {
        Some(P::Delete(_)) => replaced.is_none() && (has_attributes, mode, owner) == (None, None, None),
        Some(P::Rename(_) | P::RenameWhiteout(_)) => (has_attributes, mode, owner) == (None, None, None),
        Some(P::SetInode(_)) => (is_directory, inode, replaced) == (None, None, None),
        _ => false,
    };
    if !fits {
        return Err(invalid("`expected` does not fit the operation of its step"));
    }
    Ok(Expected {
        is_directory,
        inode: inode.map(InodeId),
        replaced: replaced.map(InodeId),
        has_attributes,
        mode,
        owner,
    })
}

/// Encodes a time.
pub fn time_to_proto(Time { ms, ns }: Time) -> v1::Time {
    v1::Time { ms, ns }
}

fn time_from_proto(v1::Time { ms, ns }: v1::Time) -> Result<Time, DecodeError> {
    if ns >= 1_000_000 {
        return Err(invalid(format!("a millisecond has no {ns} nanoseconds")));
    }
    Ok(Time { ms, ns })
}

pub(super) fn handle_to_proto(handle: &Handle) -> Option<v1::Handle> {
    Some(v1::Handle {
        target: target_to_proto(&handle.target),
        inode: handle.inode.0,
    })
}

pub(super) fn handle_from_proto(handle: Option<v1::Handle>) -> Result<Handle, DecodeError> {
    let handle = required(handle, "a file is missing")?;
    let target = target_from_proto(handle.target)?;
    match InodeId(handle.inode) {
        InodeId::NONE => Err(invalid(format!("inode must not be 0: {target}"))),
        inode => Ok(Handle { target, inode }),
    }
}

/// Encodes the kind of a special file and its device number. The number is 0 unless the file is a device.
pub fn special_to_proto(special: Option<Special>) -> (v1::Special, u64) {
    match special {
        None => (v1::Special::None, 0),
        Some(Special::Fifo) => (v1::Special::Fifo, 0),
        Some(Special::Socket) => (v1::Special::Socket, 0),
        Some(Special::CharacterDevice(device)) => (v1::Special::CharacterDevice, device),
        Some(Special::BlockDevice(device)) => (v1::Special::BlockDevice, device),
    }
}

/// Decodes the kind of a special file and its device number. Returns `None` if the file is not special.
///
/// # Errors
/// Fails if the kind is unknown.
pub fn special_from_proto(special: i32, device: u64) -> Result<Option<Special>, DecodeError> {
    match v1::Special::try_from(special) {
        Ok(v1::Special::None) => Ok(None),
        Ok(v1::Special::Fifo) => Ok(Some(Special::Fifo)),
        Ok(v1::Special::Socket) => Ok(Some(Special::Socket)),
        Ok(v1::Special::CharacterDevice) => Ok(Some(Special::CharacterDevice(device))),
        Ok(v1::Special::BlockDevice) => Ok(Some(Special::BlockDevice(device))),
        Err(_) => Err(invalid(format!("unknown kind of special file: {special}"))),
    }
}

pub(super) fn create_special_from_proto(create: v1::CreateSpecial) -> Result<ClientOp, DecodeError> {
    let target = target_from_proto(create.target)?;
    let special = special_from_proto(create.special, create.device)?;
    let special =
        special.ok_or_else(|| invalid(format!("the kind of the special file is missing: {target}")))?;
    Ok(ClientOp::Create {
        target,
        kind: NewKind::Special(special),
        attributes: attributes_from_proto(create.attributes)?,
    })
}

pub(super) fn mount_op_to_proto(op: &MountOp) -> P {
    match op {
        MountOp::OpenSession => P::OpenSession(v1::OpenSession {}),
        MountOp::CloseSession => P::CloseSession(v1::CloseSession {}),
        MountOp::CreateUnnamed { target, attributes } => P::CreateUnnamed(v1::CreateUnnamed {
            target: target_to_proto(target),
            attributes: attributes_to_proto(attributes),
        }),
        MountOp::RenameWhiteout {
            from,
            to,
            replaces,
            attributes,
        } => P::RenameWhiteout(v1::RenameWhiteout {
            from: target_to_proto(from),
            to: target_to_proto(to),
            replaces: *replaces,
            attributes: attributes_to_proto(attributes),
        }),
        MountOp::Link { file, to } => P::Link(v1::Link {
            file: handle_to_proto(file),
            to: target_to_proto(to),
        }),
        MountOp::SetInode {
            file,
            attributes,
            mtime,
            atime,
        } => P::SetInode(v1::SetInode {
            file: handle_to_proto(file),
            attributes: attributes_to_proto(attributes),
            mtime: mtime.map(time_to_proto),
            atime: atime.map(time_to_proto),
        }),
        MountOp::Lease(op) => P::Lease(super::leases::lease_to_proto(op)),
        MountOp::Pin(file) => P::Pin(v1::Pin {
            file: handle_to_proto(file),
        }),
        MountOp::Unpin(inode) => P::Unpin(v1::Unpin { inode: inode.0 }),
        MountOp::Lock { file, lock, action } => P::Lock(v1::Lock {
            file: handle_to_proto(file),
            owner: lock.owner,
            mode: match action {
                LockAction::Release => v1::LockMode::Unlock,
                LockAction::Take | LockAction::Queue | LockAction::Test | LockAction::TestOthers => {
                    mode_of(lock)
                }
            }
            .into(),
            start: lock.start,
            end: lock.end,
            flock: lock.is_flock,
            pid: lock.pid,
            test: matches!(action, LockAction::Test | LockAction::TestOthers),
            ignores_own: *action == LockAction::TestOthers,
            queues: *action == LockAction::Queue,
        }),
    }
}

fn mode_of(lock: &Lock) -> v1::LockMode {
    if lock.is_exclusive {
        v1::LockMode::Exclusive
    } else {
        v1::LockMode::Shared
    }
}

pub(super) fn set_inode_from_proto(set: v1::SetInode) -> Result<MountOp, DecodeError> {
    let file = handle_from_proto(set.file)?;
    let attributes = attributes_from_proto(set.attributes)?;
    if attributes.mtime_ms.is_some() {
        return Err(invalid(format!("set `mtime`, not `mtime_ms`: {}", file.target)));
    }
    Ok(MountOp::SetInode {
        file,
        attributes,
        mtime: set.mtime.map(time_from_proto).transpose()?,
        atime: set.atime.map(time_from_proto).transpose()?,
    })
}

pub(super) fn lock_from_proto(lock: v1::Lock) -> Result<MountOp, DecodeError> {
    let file = handle_from_proto(lock.file)?;
    let (action, is_exclusive) = match (v1::LockMode::try_from(lock.mode), lock.test) {
        (Ok(v1::LockMode::Unlock), false) => (LockAction::Release, false),
        (Ok(v1::LockMode::Unlock), true) | (Err(_), _) => {
            return Err(invalid(format!(
                "no lock has mode {}: {}",
                lock.mode, file.target
            )));
        }
        (Ok(mode), false) if lock.queues => (LockAction::Queue, mode == v1::LockMode::Exclusive),
        (Ok(mode), false) => (LockAction::Take, mode == v1::LockMode::Exclusive),
        (Ok(mode), true) if lock.ignores_own => (LockAction::TestOthers, mode == v1::LockMode::Exclusive),
        (Ok(mode), true) => (LockAction::Test, mode == v1::LockMode::Exclusive),
    };
    if lock.start > lock.end {
        return Err(invalid(format!("a lock ends before it begins: {}", file.target)));
    }
    let lock = Lock {
        owner: lock.owner,
        is_flock: lock.flock,
        is_exclusive,
        start: lock.start,
        end: lock.end,
        pid: lock.pid,
    };
    Ok(MountOp::Lock { file, lock, action })
}

/// Encodes the existing file lock that conflicts with a requested lock. The message omits the lock's owner and whether
/// it is a `flock` lock.
pub fn conflict_to_proto(session: SessionId, lock: &Lock, is_waiting: bool) -> v1::LockConflict {
    v1::LockConflict {
        session: session.0,
        mode: mode_of(lock).into(),
        start: lock.start,
        end: lock.end,
        pid: lock.pid,
        has_ended: false,
        is_waiting,
    }
}

pub(super) fn conflict_from_proto(conflict: v1::LockConflict) -> Lock {
    Lock {
        owner: 0,
        is_flock: false,
        is_exclusive: conflict.mode() == v1::LockMode::Exclusive,
        start: conflict.start,
        end: conflict.end,
        pid: conflict.pid,
    }
}

pub(super) fn write_to_proto(write: &Write) -> v1::Write {
    let expected = |&(offset, BlockId(id)): &(u64, BlockId)| v1::ExpectedBlock { offset, id };
    v1::Write {
        file: handle_to_proto(&write.file),
        truncate: write.truncate,
        ranges: write.ranges.iter().map(range_to_proto).collect(),
        extend_to: write.extend_to,
        amends: write.amends,
        is_same_save: write.is_same_save,
        compacts: write.compacts,
        aligns: false,
        clears_setuid: write.clears_setuid,
        expected: write.expected.iter().map(expected).collect(),
        plan: write.plan.as_ref().map(plan_to_proto),
        block_checksums: write.block_checksums.clone(),
        content_crc32c: write.content_crc32c,
        expected_size: write.expected_size,
        seen_version: write.seen_version.map(|seen| seen.0),
        seen_mtime_ms: write.seen_mtime_ms,
        clock_offset_ms: write.clock_offset_ms,
    }
}

fn range_to_proto(range: &WriteRange) -> v1::WriteRange {
    let source = match range.source {
        Source::Content(ref content) => S::Content(content.clone()),
        Source::Staged {
            first,
            offset,
            length,
        } => S::Staged(v1::StagedBytes {
            first_block: first.0,
            offset,
            length,
        }),
        Source::Zeros(length) => S::Zeros(length),
        Source::Shared {
            ref file,
            at,
            offset,
            length,
        } => S::Shared(v1::SharedBytes {
            file: handle_to_proto(file),
            at: moment_to_proto(at),
            offset,
            length,
        }),
    };
    v1::WriteRange {
        offset: range.offset,
        source: Some(source),
    }
}

pub(super) fn write_from_proto(write: v1::Write) -> Result<Write, DecodeError> {
    let file = handle_from_proto(write.file)?;
    if write.ranges.len().max(write.expected.len()) > MAX_RANGES {
        let target = file.target;
        return Err(invalid(format!(
            "a write can have {MAX_RANGES} ranges, and as many expected blocks: {target}"
        )));
    }
    check_end(write.truncate.unwrap_or(0).max(write.extend_to), 0)?;
    let expected = write.expected.into_iter();
    let write = Write {
        file,
        truncate: write.truncate,
        ranges: decode_all(write.ranges, range_from_proto)?,
        extend_to: write.extend_to,
        amends: write.amends,
        is_same_save: write.is_same_save && write.amends,
        compacts: write.compacts,
        clears_setuid: write.clears_setuid,
        expected: expected.map(|block| (block.offset, BlockId(block.id))).collect(),
        plan: write.plan.map(plan_from_proto),
        block_checksums: write.block_checksums,
        content_crc32c: write.content_crc32c,
        expected_size: write.expected_size,
        seen_version: write.seen_version.map(Stamp),
        seen_mtime_ms: write.seen_mtime_ms,
        clock_offset_ms: write.clock_offset_ms,
    };
    match write.inline_bytes() {
        ..=MAX_INLINE_BYTES => Ok(write),
        size => Err(invalid(format!(
            "a write can contain {MAX_INLINE_BYTES} bytes, not {size}: {}",
            write.file.target
        ))),
    }
}

fn range_from_proto(range: v1::WriteRange) -> Result<WriteRange, DecodeError> {
    let (source, from, length) = match required(range.source, "a range has no bytes")? {
        S::Content(content) => {
            let length = content.len() as u64;
            (Source::Content(content), 0, length)
        }
        S::Staged(staged) => {
            let first = BlockId(staged.first_block);
            let offset = staged.offset;
            let length = staged.length;
            let source = Source::Staged {
                first,
                offset,
                length,
            };
            (source, offset, length)
        }
        S::Zeros(length) => (Source::Zeros(length), 0, length),
        S::Shared(shared) => {
            let offset = shared.offset;
            let length = shared.length;
            let source = Source::Shared {
                file: handle_from_proto(shared.file)?,
                at: moment_from_proto(shared.at),
                offset,
                length,
            };
            (source, offset, length)
        }
    };
    check_end(range.offset.unwrap_or(0).max(from), length)?;
    let offset = range.offset;
    Ok(WriteRange { offset, source })
}

fn check_end(offset: u64, length: u64) -> Result<(), DecodeError> {
    if offset.saturating_add(length) > MAX_OFFSET {
        return Err(invalid(format!(
            "{length} bytes at offset {offset} are out of range"
        )));
    }
    Ok(())
}
