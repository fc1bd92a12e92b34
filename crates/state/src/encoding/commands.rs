//! Converts commands and their outcomes to and from the messages of `raft.proto`, and computes request digests.

use minfs_leases::table::Revocation;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::path::MAX_NAME_BYTES;
use minfs_proto::raft as pb;
use minfs_proto::v1;
use minfs_proto::v1::operation::Operation;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::leases::need_from_proto;
use super::mounts::{
    conflict_from_proto, conflict_to_proto, session_group_from_proto, session_group_to_proto,
};
use super::users::{subject_from_proto, subject_to_proto};
use super::{
    DecodeError, decode_all, erasure_from_proto, erasure_to_proto, invalid, mode_from_proto, mode_to_proto,
    operation_from_proto, operation_to_proto, own_from_from_proto, own_from_to_proto, required,
    run_from_proto, run_to_proto, status_from_proto, status_to_proto, user_op_from_proto, user_op_to_proto,
};
use crate::domain::access::rights::ADMIN;
use crate::domain::command::{
    Applied, Caller, Command, Credential, Group, Op, Orphan, Outcome, Refusal, RefusalKind, RequestId,
    Subject, UpkeepOp, UserChange,
};
use crate::domain::state::{Piece, SessionId, Stamp, Tenure};
use crate::domain::tables::ExpiryKey;

/// Encodes a command.
pub fn command_to_proto(command: &Command) -> pb::Command {
    let request_id = command
        .request_id
        .as_ref()
        .map_or_else(Vec::new, |id| id.as_bytes().to_vec());
    pb::Command {
        time_ms: command.time_ms,
        request_id,
        digest: command.digest,
        caller: command.caller.name.clone(),
        subject: subject_to_proto(&command.caller.subject),
        max_file_size: command.max_file_size.unwrap_or(0),
        tenure: command.tenure.map(|Tenure { term, ms }| pb::Tenure { term, ms }),
        op: Some(op_to_proto(&command.op)),
    }
}

fn op_to_proto(op: &Op) -> pb::command::Op {
    match op {
        Op::Client(op) => pb::command::Op::Client(operation_to_proto(op)),
        Op::Group(Group { ops, atomic }) => pb::command::Op::Group(pb::Group {
            operations: ops.iter().map(operation_to_proto).collect(),
            atomic: *atomic,
        }),
        Op::Session(group) => pb::command::Op::Session(session_group_to_proto(group)),
        Op::Upkeep(op) => upkeep_op_to_proto(op),
        Op::User(op) => pb::command::Op::ChangeUser(user_op_to_proto(op)),
    }
}

/// Returns a digest of a client's request, which tells a retry from a different request with the same request id.
///
/// Retries have the same digest, and two different requests collide with a probability of 1 in 2^64. The digest is 0
/// only where none is needed: for upkeep, which no client retries, and for requests of mount sessions, which have
/// sequence numbers.
///
/// The digest is the XXH3-64 of the encoded operations, without these fields:
///
/// - The leader's allocation plans and encrypted secrets, because they differ in every attempt.
/// - All CRC-32C values, `before` and the purpose of a copy, because the first formats lacked these fields.
///
/// The replicated state stores digests, so the way they are computed must never change.
pub fn digest(op: &Op) -> u64 {
    let mut bytes = match op {
        Op::Upkeep(_) | Op::Session(_) => return 0,
        Op::Group(group) => vec![1 + u8::from(group.atomic)],
        Op::Client(_) => vec![0],
        Op::User(op) => {
            let mut op = op.clone();
            if let UserChange::AddKey { sealed, .. } = &mut op.change {
                sealed.clear();
            }
            return xxh3_64(&[&[3], user_op_to_proto(&op).encode_to_vec().as_slice()].concat()).max(1);
        }
    };
    for op in op.client_ops() {
        let mut operation = operation_to_proto(op);
        match &mut operation.operation {
            Some(Operation::Allocate(allocate)) => {
                (allocate.plan, allocate.before, allocate.wishes) = (None, 0, None);
                allocate.block_checksums.clear();
            }
            Some(Operation::Put(put)) => {
                put.plan = None;
                // Substitute the content's hash, which identifies the content just as well and avoids copying it.
                put.content = xxh3_64(&put.content).to_be_bytes().to_vec().into();
            }
            Some(Operation::Lease(v1::Lease {
                action: Some(v1::lease::Action::Reserve(reserve)),
            })) => reserve.lacks_space = false,
            Some(Operation::Copy(copy)) => {
                (copy.restores, copy.undeletes, copy.is_own) = (false, false, false)
            }
            Some(Operation::Stage(stage)) => (stage.plan, stage.wishes) = (None, None),
            Some(Operation::Write(write)) => {
                write.plan = None;
                write.content_crc32c = None;
                write.block_checksums.clear();
            }
            Some(Operation::Finalize(finalize)) => {
                finalize.crc32c = None;
                finalize.block_checksums.clear();
            }
            Some(Operation::Compose(compose)) => {
                compose.crc32c = None;
                compose.block_checksums.clear();
            }
            _ => (),
        }
        bytes.extend(operation.encode_length_delimited_to_vec());
    }
    xxh3_64(&bytes).max(1)
}

/// Returns a digest that covers both a request and the name of the user who sent it. So a user who reuses another
/// user's request id does not get that user's stored answer. For the administrator, and for callers that are not users,
/// the digest covers only the request.
pub fn digest_by(subject: &Subject, op: &Op) -> u64 {
    match subject {
        Subject::User(Credential { user, .. }) if user != ADMIN => {
            xxh3_64(&[&digest(op).to_be_bytes(), user.as_bytes()].concat()).max(1)
        }
        Subject::Anyone | Subject::DataServer | Subject::User(_) => digest(op),
    }
}

fn upkeep_op_to_proto(op: &UpkeepOp) -> pb::command::Op {
    use pb::command::Op as P;
    let first_blocks = |runs: &[BlockId]| runs.iter().map(|block| block.0).collect();
    match op {
        UpkeepOp::AbandonWrites { runs } => P::AbandonWrites(pb::AbandonWrites {
            blocks: first_blocks(runs),
        }),
        UpkeepOp::ReviewWrites { runs } => P::ReviewWrites(pb::AbandonWrites {
            blocks: first_blocks(runs),
        }),
        UpkeepOp::ExpireEarly { entries } => P::ExpireEarly(pb::ExpireEarly {
            entries: entries.iter().map(expiry_key_to_proto).collect(),
        }),
        UpkeepOp::Thin { entries } => P::Thin(pb::ExpireEarly {
            entries: entries.iter().map(expiry_key_to_proto).collect(),
        }),
        UpkeepOp::ShedContent { entries } => P::ShedContent(pb::ExpireEarly {
            entries: entries.iter().map(expiry_key_to_proto).collect(),
        }),
        UpkeepOp::RecordDelivery { delivered, dropped } => P::RecordDelivery(pb::RecordDelivery {
            delivered: first_blocks(delivered),
            dropped: first_blocks(dropped),
        }),
        UpkeepOp::MoveReplica { block, from, to } => P::MoveReplica(pb::MoveReplica {
            block: block.0,
            from: from.0,
            to: to.0,
        }),
        UpkeepOp::SetReplication { runs, replicas } => P::SetReplication(pb::SetReplication {
            runs: runs
                .iter()
                .map(|run| pb::BlockRange {
                    first: run.first.0,
                    count: run.count,
                })
                .collect(),
            replicas: *replicas,
        }),
        UpkeepOp::SetErasure(erasure) => P::SetErasure(erasure_to_proto(*erasure)),
        UpkeepOp::SetStorage { runs } => P::SetStorage(pb::PlaceBlocks {
            runs: runs.iter().map(run_to_proto).collect(),
        }),
        UpkeepOp::PlaceBlocks { runs } => P::PlaceBlocks(pb::PlaceBlocks {
            runs: runs.iter().map(run_to_proto).collect(),
        }),
        UpkeepOp::AddReplica { block, to } => P::AddReplica(pb::AddReplica {
            block: block.0,
            to: to.0,
        }),
        UpkeepOp::RegisterDataServer { id, addr, own_from } => {
            P::RegisterDataServer(pb::RegisterDataServer {
                id: id.clone(),
                addr: addr.clone(),
                own_from: own_from_to_proto(*own_from),
            })
        }
        UpkeepOp::AdmitDataServer {
            server,
            own_from,
            next_block,
        } => P::AdmitDataServer(pb::AdmitDataServer {
            server: server.0,
            own_from: own_from.0,
            next_block: next_block.0,
        }),
        UpkeepOp::SetDataServerStatus { server, status } => P::SetDataServerStatus(pb::SetDataServerStatus {
            server: server.0,
            status: status_to_proto(*status).into(),
        }),
        UpkeepOp::SetDataServerAssembles {
            server,
            assembles,
            wide,
        } => P::SetDataServerAssembles(pb::SetDataServerAssembles {
            server: server.0,
            assembles: *assembles,
            wide: *wide,
        }),
        UpkeepOp::SetDataServerZone { server, zone } => P::SetDataServerZone(pb::SetDataServerZone {
            server: server.0,
            zone: zone.clone(),
        }),
        UpkeepOp::RequireEncryption(is_required) => P::RequireEncryption(*is_required),
        UpkeepOp::SetDataServerEncryption { server, encryption } => {
            P::SetDataServerEncryption(pb::SetDataServerEncryption {
                server: server.0,
                encryption: encryption.clone(),
            })
        }
        UpkeepOp::SetDataServerMode { server, mode } => {
            let (mode, until_ms) = mode_to_proto(*mode);
            P::SetDataServerMode(pb::SetDataServerMode {
                server: server.0,
                mode: mode.into(),
                until_ms,
            })
        }
        UpkeepOp::ReleaseGarbage { runs } => P::ReleaseGarbage(pb::ReleaseGarbage {
            blocks: first_blocks(runs),
        }),
        UpkeepOp::DiscardOrphans { orphans } => P::DiscardOrphans(pb::DiscardOrphans {
            orphans: orphans.iter().map(orphan_to_proto).collect(),
        }),
        UpkeepOp::Reclaim { limit, horizon } => P::Reclaim(pb::Reclaim {
            limit: *limit,
            horizon: horizon.0,
        }),
        UpkeepOp::AskMountsToFlush => P::AskMountsToFlush(true),
        UpkeepOp::SetSignOnRules(rules) => P::SetSignOnRules(rules.clone()),
        UpkeepOp::RecordToken(token) => P::RecordToken(token.clone()),
        UpkeepOp::RevokePeople(people) => P::RevokePeople(people.clone()),
        UpkeepOp::SignOut(session) => P::SignOut(session.clone()),
        UpkeepOp::NoteKeyUses { keys } => P::NoteKeyUses(pb::NoteKeyUses {
            keys: keys
                .iter()
                .cloned()
                .map(|(user, id)| pb::UsedKey { user, id })
                .collect(),
        }),
        UpkeepOp::ResealKey { user, id, sealed } => P::ResealKey(pb::ResealKey {
            user: user.clone(),
            id: id.clone(),
            sealed: sealed.clone(),
        }),
        UpkeepOp::TidySessions { ended, through } => P::TidySessions(pb::TidySessions {
            ended: ended.iter().map(|session| session.0).collect(),
            through: through.0,
        }),
        UpkeepOp::RecallLeases {
            directories,
            need,
            is_soft,
        } => P::RecallLeases(pb::RecallLeases {
            directories: directories.iter().map(|it| it.0).collect(),
            need: *need as u32,
            is_soft: *is_soft,
        }),
        &UpkeepOp::RevokeLeases(Revocation {
            session,
            recall,
            ends,
        }) => P::RevokeLeases(pb::RevokeLeases {
            session,
            recall,
            ends,
        }),
        UpkeepOp::AddServedTime { ms } => P::AddServedTime(*ms),
        UpkeepOp::BeginEpoch { skip } => P::BeginEpoch(*skip),
        UpkeepOp::SkipBlocks { skip } => P::SkipBlocks(*skip),
        UpkeepOp::DisputeBlocks { blocks } => P::DisputeBlocks(pb::DisputeBlocks {
            blocks: blocks.iter().map(|block| block.0).collect(),
        }),
        UpkeepOp::SealBlocks { checksums } => P::SealBlocks(pb::SealBlocks {
            checksums: checksums.clone(),
        }),
        UpkeepOp::RaiseFormat { format } => P::RaiseFormat(*format),
    }
}

/// Decodes a command.
///
/// # Errors
/// Fails if a required field is missing or a value is invalid.
pub fn command_from_proto(command: pb::Command) -> Result<Command, DecodeError> {
    let op = required(command.op, "command without an operation")?;
    let request_id = match command.request_id.as_slice() {
        [] => None,
        bytes => Some(RequestId::new(bytes).map_err(|refusal| invalid(refusal.message))?),
    };
    Ok(Command {
        time_ms: command.time_ms,
        request_id,
        digest: command.digest,
        caller: Caller {
            name: command.caller,
            subject: subject_from_proto(command.subject)?,
        },
        max_file_size: (command.max_file_size != 0).then_some(command.max_file_size),
        tenure: command.tenure.map(|pb::Tenure { term, ms }| Tenure { term, ms }),
        op: op_from_proto(op)?,
    })
}

fn op_from_proto(op: pb::command::Op) -> Result<Op, DecodeError> {
    use pb::command::Op as P;
    let first_blocks = |blocks: Vec<u64>| blocks.into_iter().map(BlockId).collect();
    let upkeep = match op {
        P::Client(operation) => return operation_from_proto(operation).map(Op::Client),
        P::Session(request) => return session_group_from_proto(request).map(Op::Session),
        P::ChangeUser(change) => return user_op_from_proto(change).map(Op::User),
        P::Group(pb::Group { operations, atomic }) => {
            let ops = decode_all(operations, operation_from_proto)?;
            return Ok(Op::Group(Group { ops, atomic }));
        }
        P::AbandonWrites(c) => UpkeepOp::AbandonWrites {
            runs: first_blocks(c.blocks),
        },
        P::ReviewWrites(c) => UpkeepOp::ReviewWrites {
            runs: first_blocks(c.blocks),
        },
        P::ExpireEarly(c) => UpkeepOp::ExpireEarly {
            entries: decode_all(c.entries, expiry_key_from_proto)?,
        },
        P::Thin(c) => UpkeepOp::Thin {
            entries: decode_all(c.entries, expiry_key_from_proto)?,
        },
        P::ShedContent(c) => UpkeepOp::ShedContent {
            entries: decode_all(c.entries, expiry_key_from_proto)?,
        },
        P::RecordDelivery(c) => UpkeepOp::RecordDelivery {
            delivered: first_blocks(c.delivered),
            dropped: first_blocks(c.dropped),
        },
        P::MoveReplica(c) => UpkeepOp::MoveReplica {
            block: BlockId(c.block),
            from: ServerId(c.from),
            to: ServerId(c.to),
        },
        P::SetReplication(c) => {
            let piece = |pb::BlockRange { first, count }| Piece {
                first: BlockId(first),
                count: count.min(u64::MAX - first),
            };
            UpkeepOp::SetReplication {
                runs: c.runs.into_iter().map(piece).collect(),
                replicas: c.replicas,
            }
        }
        P::SetErasure(c) => UpkeepOp::SetErasure(erasure_from_proto(c)?),
        P::SetStorage(c) => UpkeepOp::SetStorage {
            runs: decode_all(c.runs, run_from_proto)?,
        },
        P::PlaceBlocks(c) => UpkeepOp::PlaceBlocks {
            runs: decode_all(c.runs, run_from_proto)?,
        },
        P::AddReplica(c) => UpkeepOp::AddReplica {
            block: BlockId(c.block),
            to: ServerId(c.to),
        },
        P::RegisterDataServer(c) => UpkeepOp::RegisterDataServer {
            id: c.id,
            addr: c.addr,
            own_from: own_from_from_proto(c.own_from),
        },
        P::AdmitDataServer(c) => UpkeepOp::AdmitDataServer {
            server: ServerId(c.server),
            own_from: BlockId(c.own_from),
            next_block: BlockId(c.next_block),
        },
        P::SetDataServerStatus(c) => UpkeepOp::SetDataServerStatus {
            server: ServerId(c.server),
            status: status_from_proto(c.status)?,
        },
        P::SetDataServerAssembles(c) => UpkeepOp::SetDataServerAssembles {
            server: ServerId(c.server),
            assembles: c.assembles,
            wide: c.wide,
        },
        P::SetDataServerZone(c) => UpkeepOp::SetDataServerZone {
            server: ServerId(c.server),
            zone: c.zone,
        },
        P::RequireEncryption(is_required) => UpkeepOp::RequireEncryption(is_required),
        P::SetDataServerEncryption(c) => UpkeepOp::SetDataServerEncryption {
            server: ServerId(c.server),
            encryption: c.encryption,
        },
        P::SetDataServerMode(c) => UpkeepOp::SetDataServerMode {
            server: ServerId(c.server),
            mode: mode_from_proto(c.mode, c.until_ms)?,
        },
        P::ReleaseGarbage(c) => UpkeepOp::ReleaseGarbage {
            runs: first_blocks(c.blocks),
        },
        P::DiscardOrphans(c) => UpkeepOp::DiscardOrphans {
            orphans: c.orphans.into_iter().map(orphan_from_proto).collect(),
        },
        P::Reclaim(c) => UpkeepOp::Reclaim {
            limit: c.limit,
            horizon: Stamp(c.horizon),
        },
        P::ResealKey(pb::ResealKey { user, id, sealed }) => UpkeepOp::ResealKey { user, id, sealed },
        P::TidySessions(c) => UpkeepOp::TidySessions {
            ended: c.ended.into_iter().map(SessionId).collect(),
            through: Stamp(c.through),
        },
        P::RecallLeases(c) => UpkeepOp::RecallLeases {
            directories: c.directories.into_iter().map(InodeId).collect(),
            need: need_from_proto(c.need)?,
            is_soft: c.is_soft,
        },
        P::RevokeLeases(c) => UpkeepOp::RevokeLeases(Revocation {
            session: c.session,
            recall: c.recall,
            ends: c.ends,
        }),
        P::AddServedTime(ms) => UpkeepOp::AddServedTime { ms },
        P::SkipBlocks(skip) => UpkeepOp::SkipBlocks { skip },
        P::SealBlocks(pb::SealBlocks { checksums }) => UpkeepOp::SealBlocks { checksums },
        P::DisputeBlocks(pb::DisputeBlocks { blocks }) => UpkeepOp::DisputeBlocks {
            blocks: blocks.into_iter().map(BlockId).collect(),
        },
        P::AskMountsToFlush(_) => UpkeepOp::AskMountsToFlush,
        P::SetSignOnRules(rules) => UpkeepOp::SetSignOnRules(rules),
        P::RecordToken(token) => UpkeepOp::RecordToken(token),
        P::RevokePeople(people) => UpkeepOp::RevokePeople(people),
        P::SignOut(session) => UpkeepOp::SignOut(session),
        P::NoteKeyUses(pb::NoteKeyUses { keys }) => UpkeepOp::NoteKeyUses {
            keys: keys.into_iter().map(|key| (key.user, key.id)).collect(),
        },
        P::BeginEpoch(skip) => UpkeepOp::BeginEpoch { skip },
        P::RaiseFormat(format) => UpkeepOp::RaiseFormat { format },
    };
    Ok(Op::Upkeep(upkeep))
}

/// Encodes the answer to a command.
pub fn applied_to_proto(applied: &Applied) -> pb::Outcome {
    use pb::outcome::Result as P;
    let done = pb::Done {};
    let result = match applied {
        Err(refusal) => P::Refusal(refusal_to_proto(refusal)),
        Ok(Outcome::Created { inode }) => P::Created(inode.0),
        Ok(Outcome::Deleted) => P::Deleted(done),
        Ok(Outcome::Allocated { inode, blocks }) => P::Allocated(pb::Allocated {
            inode: inode.0,
            blocks: Some(run_to_proto(blocks)),
        }),
        Ok(Outcome::Finalized { since }) => P::Finalized(since.0),
        Ok(Outcome::Written {
            since,
            size,
            replaced,
        }) => P::Written(v1::Written {
            version: since.0,
            size: *size,
            replaced: replaced.0,
        }),
        Ok(Outcome::LockConflict {
            session,
            lock,
            is_waiting,
        }) => P::LockConflict(conflict_to_proto(*session, lock, *is_waiting)),
        Ok(Outcome::Booked { quota, room }) => P::Booked(super::booked_to_proto(*quota, *room)),
        Ok(Outcome::Changed) => P::Changed(done),
        Ok(Outcome::Postponed) => P::Postponed(done),
        Ok(Outcome::Leased { directory, need }) => P::Leased(pb::Leased {
            directory: directory.0,
            need: *need as u32,
        }),
        Ok(Outcome::Unfinished) => P::Unfinished(done),
        Ok(Outcome::Restored { at, complete }) => P::Restored(v1::Restored {
            at: at.0,
            complete: *complete,
        }),
        Ok(Outcome::SnapshotCreated { at }) => P::SnapshotCreated(at.0),
        Ok(Outcome::SnapshotDeleted) => P::SnapshotDeleted(done),
        Ok(Outcome::ServedTimeAdded) => P::ServedTimeAdded(done),
        Ok(Outcome::Group(answers)) => P::Group(pb::Outcomes {
            outcomes: answers.iter().map(applied_to_proto).collect(),
        }),
        Ok(Outcome::WritesAbandoned { writes }) => P::WritesAbandoned(*writes),
        Ok(Outcome::OrphansDiscarded { blocks }) => P::OrphansDiscarded(*blocks),
        Ok(Outcome::ReplicaMoved) => P::ReplicaMoved(done),
        Ok(Outcome::DataServerRegistered { server }) => P::DataServerRegistered(server.0),
        Ok(Outcome::StatusSet) => P::StatusSet(done),
        Ok(Outcome::GarbageReleased) => P::GarbageReleased(done),
        Ok(Outcome::Reclaimed { records, more }) => P::Reclaimed(pb::Reclaimed {
            records: *records,
            more: *more,
        }),
    };
    pb::Outcome { result: Some(result) }
}

/// Decodes the answer to a command.
///
/// # Errors
/// Fails if a required field is missing or a value is invalid.
pub fn applied_from_proto(outcome: pb::Outcome) -> Result<Applied, DecodeError> {
    use pb::outcome::Result as P;
    Ok(match required(outcome.result, "outcome without a result")? {
        P::Refusal(refusal) => Err(refusal_from_proto(refusal)?),
        P::Created(inode) => Ok(Outcome::Created {
            inode: InodeId(inode),
        }),
        P::Deleted(_) => Ok(Outcome::Deleted),
        P::Allocated(o) => {
            let blocks = required(o.blocks, "allocation without blocks")?;
            Ok(Outcome::Allocated {
                inode: InodeId(o.inode),
                blocks: run_from_proto(blocks)?,
            })
        }
        P::Finalized(since) => Ok(Outcome::Finalized { since: Stamp(since) }),
        P::Written(o) => Ok(Outcome::Written {
            since: Stamp(o.version),
            size: o.size,
            replaced: Stamp(o.replaced),
        }),
        P::LockConflict(o) => Ok(Outcome::LockConflict {
            is_waiting: o.is_waiting,
            session: SessionId(o.session),
            lock: conflict_from_proto(o),
        }),
        P::Booked(v1::Booked { quota, bytes, files }) => Ok(Outcome::Booked {
            quota: InodeId(quota),
            room: minfs_leases::records::Room { bytes, files },
        }),
        P::Changed(_) => Ok(Outcome::Changed),
        P::Postponed(_) => Ok(Outcome::Postponed),
        P::Leased(o) => Ok(Outcome::Leased {
            directory: InodeId(o.directory),
            need: need_from_proto(o.need)?,
        }),
        P::Unfinished(_) => Ok(Outcome::Unfinished),
        P::Restored(o) => Ok(Outcome::Restored {
            at: Stamp(o.at),
            complete: o.complete,
        }),
        P::SnapshotCreated(at) => Ok(Outcome::SnapshotCreated { at: Stamp(at) }),
        P::SnapshotDeleted(_) => Ok(Outcome::SnapshotDeleted),
        P::ServedTimeAdded(_) => Ok(Outcome::ServedTimeAdded),
        P::Group(pb::Outcomes { outcomes }) => Ok(Outcome::Group(decode_all(outcomes, applied_from_proto)?)),
        P::WritesAbandoned(writes) => Ok(Outcome::WritesAbandoned { writes }),
        P::OrphansDiscarded(blocks) => Ok(Outcome::OrphansDiscarded { blocks }),
        P::ReplicaMoved(_) => Ok(Outcome::ReplicaMoved),
        P::DataServerRegistered(server) => Ok(Outcome::DataServerRegistered {
            server: ServerId(server),
        }),
        P::StatusSet(_) => Ok(Outcome::StatusSet),
        P::GarbageReleased(_) => Ok(Outcome::GarbageReleased),
        P::Reclaimed(o) => Ok(Outcome::Reclaimed {
            records: o.records,
            more: o.more,
        }),
    })
}

/// Encodes a refusal.
pub fn refusal_to_proto(refusal: &Refusal) -> pb::Refusal {
    let kind = match refusal.kind {
        RefusalKind::InvalidArgument => 1,
        RefusalKind::NotFound => 2,
        RefusalKind::AlreadyExists => 3,
        RefusalKind::FailedPrecondition => 4,
        RefusalKind::PermissionDenied => 5,
    };
    pb::Refusal {
        kind,
        message: refusal.message.clone(),
    }
}

/// Decodes a refusal.
///
/// # Errors
/// Fails if the kind of refusal is unknown.
pub fn refusal_from_proto(refusal: pb::Refusal) -> Result<Refusal, DecodeError> {
    let kind = match refusal.kind {
        1 => RefusalKind::InvalidArgument,
        2 => RefusalKind::NotFound,
        3 => RefusalKind::AlreadyExists,
        4 => RefusalKind::FailedPrecondition,
        5 => RefusalKind::PermissionDenied,
        other => return Err(invalid(format!("unknown kind of refusal: {other}"))),
    };
    Ok(Refusal {
        kind,
        message: refusal.message,
    })
}

fn expiry_key_to_proto(key: &ExpiryKey) -> pb::expire_early::Entry {
    pb::expire_early::Entry {
        until: key.until.0,
        directory: key.directory.0,
        name: key.name.clone(),
    }
}

fn expiry_key_from_proto(entry: pb::expire_early::Entry) -> Result<ExpiryKey, DecodeError> {
    if entry.name.len() > MAX_NAME_BYTES {
        return Err(invalid("the name of a past entry is too long"));
    }
    Ok(ExpiryKey {
        until: Stamp(entry.until),
        directory: InodeId(entry.directory),
        name: entry.name,
    })
}

fn orphan_to_proto(orphan: &Orphan) -> pb::discard_orphans::Orphan {
    pb::discard_orphans::Orphan {
        block: orphan.block.0,
        holders: numbers(&orphan.holders),
    }
}

fn orphan_from_proto(orphan: pb::discard_orphans::Orphan) -> Orphan {
    Orphan {
        block: BlockId(orphan.block),
        holders: orphan.holders.into_iter().map(ServerId).collect(),
    }
}

fn numbers(servers: &[ServerId]) -> Vec<u32> {
    servers.iter().map(|server| server.0).collect()
}
