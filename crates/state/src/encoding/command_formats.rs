//! Determines which format version of the state a command needs. The leader checks this before it proposes a command,
//! so that no member receives a command that it cannot apply during a rolling upgrade.
//!
//! Invariant: the `match` expressions behind [`format_of`] list every operation and have no wildcard arm. So a new
//! operation does not compile until it is given a gate: a constant in [`formats`](crate::domain::formats) that names
//! the first format with that operation.

use minfs_leases::Manner;
use minfs_proto::metadata::ANONYMOUS;
use minfs_proto::object_keys::VERSION_MOMENTS;

use crate::domain::access::rights::ADMIN;
use crate::domain::command::{
    ClientOp, Command, Credential, LeaseOp, Limit, LockAction, MountOp, NewKind, Op, Part, Purpose, Subject,
    UpkeepOp, UserChange, UserOp,
};
use crate::domain::formats::*;

/// Returns the oldest format that supports `command`. A server that reads only older formats cannot apply the command.
pub fn format_of(command: &Command) -> u32 {
    let of_subject = match &command.caller.subject {
        Subject::Anyone => OLDEST_FORMAT,
        Subject::User(own) if own.limits.iter().any(|it| matches!(it, Limit::Session(_))) => WITH_SIGN_ON,
        Subject::User(own) if own.limits.iter().any(|it| matches!(it, Limit::Within(_))) => {
            WITH_SESSION_LIMITS
        }
        Subject::User(own) if own.limits.iter().any(is_by_key) => WITH_KEY_LIMITS,
        Subject::User(own) if own.user == ANONYMOUS || !own.by_policy.is_empty() => WITH_BUCKET_POLICIES,
        Subject::User(_) | Subject::DataServer => WITH_USERS,
    };
    let of_limit = command.max_file_size.map_or(OLDEST_FORMAT, |_| WITH_LIMITS);
    let of_tenure = command.tenure.map_or(OLDEST_FORMAT, |_| WITH_OBJECT_LOCK);
    format_of_op(&command.op)
        .max(of_subject)
        .max(of_limit)
        .max(of_tenure)
}

fn is_by_key(limit: &Limit) -> bool {
    matches!(limit, Limit::ByKey(_))
}

#[deny(clippy::wildcard_enum_match_arm)]
fn format_of_op(op: &Op) -> u32 {
    match op {
        Op::Client(_) | Op::Group(_) => {
            let formats = op.client_ops().iter().map(format_of_client_op);
            formats.max().unwrap_or(OLDEST_FORMAT)
        }
        Op::Session(group) => {
            let least = match (group.expected.is_empty(), group.returned.is_empty()) {
                (false, _) => WITH_EXPECTED_STATE,
                (true, false) => WITH_LEASES,
                (true, true) => WITH_MOUNTS,
            };
            group.ops.iter().map(format_of_client_op).fold(least, u32::max)
        }
        Op::Upkeep(op) => format_of_upkeep_op(op),
        Op::User(UserOp { change, .. }) => match change {
            UserChange::AddKey { id, .. } if id.contains(|c: char| c.is_ascii_punctuation()) => {
                WITH_PUNCTUATED_KEY_IDS
            }
            UserChange::Add { .. }
            | UserChange::Delete
            | UserChange::Grant { .. }
            | UserChange::Revoke { .. }
            | UserChange::AddKey { .. }
            | UserChange::DeleteKey { .. } => WITH_USERS,
            UserChange::GrantBackup => WITH_FOLLOWERS,
            UserChange::LimitS3(_) => WITH_LIMITED_ACTIONS,
            UserChange::LabelKey { .. } => WITH_KEY_LABELS,
        },
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn format_of_upkeep_op(op: &UpkeepOp) -> u32 {
    match op {
        UpkeepOp::RaiseFormat { format } => *format,
        UpkeepOp::SetErasure(_) | UpkeepOp::SetStorage { .. } => WITH_SHARDS,
        UpkeepOp::MoveReplica { block, .. } if block.shard().is_some() => WITH_SHARDS,
        UpkeepOp::RequireEncryption(_) | UpkeepOp::SetDataServerEncryption { .. } => WITH_ENCRYPTION,
        UpkeepOp::SkipBlocks { .. } => WITH_SKIPPED_BLOCKS,
        UpkeepOp::SealBlocks { .. } | UpkeepOp::DisputeBlocks { .. } => WITH_BLOCK_CHECKSUMS,
        UpkeepOp::SetReplication { .. } => WITH_SET_REPLICATION,
        UpkeepOp::SetDataServerAssembles { wide: true, .. } => WITH_WIDE_BLOCKS,
        UpkeepOp::SetDataServerAssembles { wide: false, .. } => WITH_PATCHED_BLOCKS,
        UpkeepOp::RecallLeases { .. } | UpkeepOp::RevokeLeases(_) => WITH_LEASES,
        UpkeepOp::TidySessions { .. } => WITH_MOUNTS,
        UpkeepOp::PlaceBlocks { .. } => WITH_PLACE_BLOCKS,
        UpkeepOp::ReviewWrites { .. } => WITH_QUOTA_RESERVATIONS,
        UpkeepOp::ExpireEarly { .. } => WITH_EARLY_EXPIRY,
        UpkeepOp::SetSignOnRules(_) | UpkeepOp::RecordToken(_) => WITH_SIGN_ON,
        UpkeepOp::AskMountsToFlush => WITH_FOLLOWERS,
        UpkeepOp::NoteKeyUses { .. } => WITH_KEY_LABELS,
        UpkeepOp::ResealKey { .. } => WITH_RESEALED_KEYS,
        UpkeepOp::RecordDelivery { .. } => WITH_INLINE_CONTENT,
        UpkeepOp::SetDataServerZone { .. } => WITH_ZONES,
        UpkeepOp::SetDataServerMode { .. } => WITH_SERVER_MODES,
        UpkeepOp::AbandonWrites { .. }
        | UpkeepOp::MoveReplica { .. }
        | UpkeepOp::AddReplica { .. }
        | UpkeepOp::RegisterDataServer { .. }
        | UpkeepOp::AdmitDataServer { .. }
        | UpkeepOp::SetDataServerStatus { .. }
        | UpkeepOp::ReleaseGarbage { .. }
        | UpkeepOp::DiscardOrphans { .. }
        | UpkeepOp::Reclaim { .. }
        | UpkeepOp::AddServedTime { .. }
        | UpkeepOp::BeginEpoch { .. } => OLDEST_FORMAT,
    }
}

fn is_of_version(part: &Part) -> bool {
    matches!(part, Part::File { at, .. } if VERSION_MOMENTS.contains(&at.0))
}

#[deny(clippy::wildcard_enum_match_arm)]
fn format_of_client_op(op: &ClientOp) -> u32 {
    match op {
        ClientOp::Mount(op) => format_of_mount_op(op),
        ClientOp::Write(write) if !write.block_checksums.is_empty() || write.content_crc32c.is_some() => {
            WITH_BLOCK_CHECKSUMS
        }
        ClientOp::Allocate { block_checksums, .. }
        | ClientOp::Finalize { block_checksums, .. }
        | ClientOp::Compose { block_checksums, .. }
            if !block_checksums.is_empty() =>
        {
            WITH_BLOCK_CHECKSUMS
        }
        ClientOp::DeleteObject { imported, .. } if !imported.is_empty() => WITH_IMPORTS,
        ClientOp::Write(write) if write.expected_size.is_some() || write.seen_version.is_some() => {
            WITH_GUARDED_SAVES
        }
        ClientOp::Write(write) if write.clears_setuid => WITH_SETUID_CLEARING,
        ClientOp::Write(write) if write.is_same_save => WITH_INTERIM_VERSIONS,
        ClientOp::Allocate { plan: Some(plan), .. } | ClientOp::Stage { plan: Some(plan), .. }
            if plan.scheme.is_some() =>
        {
            WITH_CODED_WRITES
        }
        ClientOp::Stage { ahead: true, .. } => WITH_LEASES,
        ClientOp::Stage { ahead: false, .. } | ClientOp::Write(_) => WITH_MOUNTS,
        ClientOp::Copy { purpose, .. } => match purpose {
            Purpose::Restore | Purpose::Undelete => WITH_SAFE_UNDO,
            Purpose::Copy => OLDEST_FORMAT,
        },
        ClientOp::Create { kind, .. } => match kind {
            NewKind::Special(_) => WITH_MOUNTS,
            NewKind::File | NewKind::Directory | NewKind::Symlink(_) => OLDEST_FORMAT,
        },
        ClientOp::ConfigureBucket { .. } => WITH_BUCKET_POLICIES.max(WITH_OBJECT_LOCK),
        ClientOp::ChangeVersion(_)
        | ClientOp::DeleteVersion {
            bypass_governance: true,
            ..
        } => WITH_OBJECT_LOCK,
        ClientOp::Abandon { .. } => WITH_QUOTA_RESERVATIONS,
        ClientOp::MoveInside { .. } | ClientOp::DeleteObject { .. } | ClientOp::DeleteVersion { .. } => {
            WITH_VERSIONS
        }
        ClientOp::Compose { parts, .. } if parts.iter().any(is_of_version) => WITH_VERSIONS,
        ClientOp::Align { .. } => WITH_ALIGNMENT,
        ClientOp::Require { .. } => WITH_REQUIRE,
        ClientOp::Put { .. } => WITH_INLINE_CONTENT,
        ClientOp::SetReplicas { .. } => WITH_SET_REPLICAS,
        ClientOp::ForgetChange { .. } => WITH_FORGET_CHANGE,
        ClientOp::Finalize { checksums, .. } | ClientOp::Compose { checksums, .. } => {
            checksums.crc32c.map_or(OLDEST_FORMAT, |_| WITH_CRC32C)
        }
        ClientOp::Delete { .. }
        | ClientOp::DeleteForever { .. }
        | ClientOp::Rename { .. }
        | ClientOp::SetAttributes { .. }
        | ClientOp::SetRules { .. }
        | ClientOp::Restore { .. }
        | ClientOp::CreateSnapshot { .. }
        | ClientOp::DeleteSnapshot { .. }
        | ClientOp::Allocate { .. } => OLDEST_FORMAT,
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn format_of_mount_op(op: &MountOp) -> u32 {
    match op {
        MountOp::CreateUnnamed { .. } => WITH_UNNAMED_FILES,
        MountOp::RenameWhiteout { .. } => WITH_WHITEOUTS,
        MountOp::Lease(LeaseOp::Take {
            manner: Manner::InTurn | Manner::IfFree,
            ..
        })
        | MountOp::Lock {
            action: LockAction::TestOthers,
            ..
        } => WITH_TURNS,
        MountOp::Lease(LeaseOp::Take { books: true, .. }) => WITH_BOOKINGS,
        MountOp::Lease(
            LeaseOp::Take { books: false, .. }
            | LeaseOp::GiveBack { .. }
            | LeaseOp::Reserve { .. }
            | LeaseOp::Describe(_),
        ) => WITH_LEASES,
        MountOp::OpenSession
        | MountOp::CloseSession
        | MountOp::Link { .. }
        | MountOp::SetInode { .. }
        | MountOp::Pin(_)
        | MountOp::Unpin(_)
        | MountOp::Lock { .. } => WITH_MOUNTS,
    }
}

/// Removes optional fields that are newer than `format` from a client's command, so that members of an older release
/// can apply the command. Fields that the command depends on stay.
pub fn drop_newer_fields(command: &mut Command, format: u32) {
    if format < WITH_KEY_LIMITS
        && let Subject::User(credential) = &mut command.caller.subject
    {
        credential.limits.retain(|limit| !is_by_key(limit));
    }
    // Before the format that added users, the only user is the administrator, who may do everything. `Subject::Anyone`
    // means the same, and older members can read it.
    if let Subject::User(Credential {
        user,
        key: None,
        limits,
        ..
    }) = &command.caller.subject
        && format < WITH_USERS
        && user == ADMIN
        && limits.is_empty()
    {
        command.caller.subject = Subject::Anyone;
    }
    if format < WITH_EXPECTED_STATE
        && let Op::Session(group) = &mut command.op
    {
        group.expected.clear();
    }
    for op in command.op.client_ops_mut() {
        if format < WITH_BLOCK_CHECKSUMS {
            drop_block_checksums(op);
        }
        match op {
            ClientOp::Write(write) => {
                write.expected_size.take_if(|_| format < WITH_GUARDED_SAVES);
                write.seen_version.take_if(|_| format < WITH_GUARDED_SAVES);
                if write.seen_version.is_none() {
                    write.clock_offset_ms = 0;
                    write.seen_mtime_ms = 0;
                }
                write.is_same_save &= format >= WITH_INTERIM_VERSIONS;
                write.clears_setuid &= format >= WITH_SETUID_CLEARING;
            }
            ClientOp::Copy { purpose, .. } if format < WITH_SAFE_UNDO => *purpose = Purpose::Copy,
            ClientOp::Mount(MountOp::Lease(LeaseOp::Take { books, manner, .. })) if format < WITH_TURNS => {
                (*books, *manner) = (*books && format >= WITH_BOOKINGS, Manner::Plain);
            }
            ClientOp::Mount(MountOp::Lock {
                action: action @ LockAction::TestOthers,
                ..
            }) if format < WITH_TURNS => {
                *action = LockAction::Test;
            }
            ClientOp::Finalize { checksums, .. } | ClientOp::Compose { checksums, .. }
                if format < WITH_CRC32C =>
            {
                checksums.crc32c = None;
            }
            // Other operations have no optional fields to drop. If such an operation needs a newer format, the leader
            // detects that with `format_of` and does not propose the command.
            _ => {}
        }
    }
}

fn drop_block_checksums(op: &mut ClientOp) {
    match op {
        ClientOp::Write(write) => {
            write.block_checksums.clear();
            write.content_crc32c = None;
        }
        ClientOp::Allocate { block_checksums, .. }
        | ClientOp::Finalize { block_checksums, .. }
        | ClientOp::Compose { block_checksums, .. } => block_checksums.clear(),
        _ => {}
    }
}
