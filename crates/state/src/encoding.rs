//! Converts commands, their outcomes and parts of records to and from protobuf messages (`raft.proto`). The Raft log,
//! the stored state and the requests between MetaServers all use these messages.
//!
//! The leader calls [`encode_batch`] to build a log entry, and the storage of every node calls [`decode_batch`] to
//! apply the entry. Begin reading with these two functions. `commands` converts a single command, `operations` converts
//! the client operations in it, and `command_formats` determines which format version a command needs.
//!
//! Encoding cannot fail. Decoding validates all input and normalizes paths again, and each error says what is wrong.

use bytes::Bytes;
use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::raft as pb;
use prost::Message;

use crate::domain::command::{ClientOp, Command, Limit, LockAction, MountOp, Op, Purpose, Subject, UpkeepOp};
use crate::domain::formats;
use crate::domain::state::{BlockRun, Erasure, ServerMode, ServerStatus};

mod buckets;
mod commands;
mod leases;
mod mounts;
mod operations;
#[cfg(test)]
mod tests;
mod users;

pub use self::buckets::{
    bucket_lock_from_proto, bucket_lock_to_proto, object_lock_to_proto, retention_mode_from_proto,
    retention_mode_to_proto,
};
pub use self::commands::{
    applied_from_proto, applied_to_proto, command_from_proto, command_to_proto, digest, digest_by,
    refusal_from_proto, refusal_to_proto,
};
pub use self::leases::booked_to_proto;
pub use self::mounts::{
    conflict_to_proto, session_group_from_proto, special_from_proto, special_to_proto, time_to_proto,
};
pub use self::operations::{
    key_from_proto, moment_from_proto, moment_to_proto, operation_from_proto, operation_to_proto,
    target_from_proto,
};
pub use self::users::{
    grant_from_proto, grant_to_proto, right_from_proto, user_op_from_proto, user_op_to_proto,
};
pub use crate::domain::formats::{BASE_FORMAT, FORMAT, OLDEST_FORMAT};

/// Why a message from the log or from a peer cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a valid protobuf message.
    #[error("malformed message: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// The message is in a format that this release cannot read.
    #[error(transparent)]
    OtherFormat(#[from] OtherFormat),
    /// A required field is missing, or a field has an invalid value.
    #[error("{0}")]
    Invalid(String),
}

/// The error for data in a format that this server cannot read. The field is the format number that was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "written in format {0}, this server reads the formats {OLDEST_FORMAT} to {FORMAT}: start the release that wrote it"
)]
pub struct OtherFormat(pub String);

impl OtherFormat {
    /// Checks that this server can read the format `found`.
    ///
    /// # Errors
    /// Fails if `found` is outside the range from [`OLDEST_FORMAT`] to [`FORMAT`].
    pub fn check(found: u32) -> Result<(), OtherFormat> {
        match found {
            OLDEST_FORMAT..=FORMAT => Ok(()),
            other => Err(OtherFormat(other.to_string())),
        }
    }

    /// Parses a format number, and checks that this server can read that format.
    ///
    /// # Errors
    /// Fails if `text` is not a number, or if the format is not supported.
    pub fn parse(text: &str) -> Result<u32, OtherFormat> {
        let found = text.parse().map_err(|_| OtherFormat(text.to_owned()))?;
        OtherFormat::check(found).map(|()| found)
    }
}

fn invalid(what: impl Into<String>) -> DecodeError {
    DecodeError::Invalid(what.into())
}

/// Returns the value of a field that must be present, or the error `message`.
fn required<T>(field: Option<T>, message: &str) -> Result<T, DecodeError> {
    field.ok_or_else(|| invalid(message))
}

/// Decodes each element of a repeated field.
fn decode_all<P, T>(
    messages: impl IntoIterator<Item = P>,
    decode: impl FnMut(P) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    messages.into_iter().map(decode).collect()
}

/// Removes from `op` the fields that it can do without, if they are newer than `format`.
pub fn fit_to_format(op: &mut Op, format: u32) {
    if let Op::Upkeep(UpkeepOp::RecallLeases { is_soft, .. }) = op {
        *is_soft &= format >= formats::WITH_SOFT_STATS;
    }
    for op in op.client_ops_mut() {
        if let ClientOp::Copy {
            purpose: purpose @ Purpose::OwnCopy,
            ..
        } = op
            && format < formats::WITH_OWN_COPIES
        {
            *purpose = Purpose::Copy;
        }
        if let ClientOp::Mount(MountOp::Lock {
            action: action @ LockAction::Queue,
            ..
        }) = op
            && format < formats::WITH_LOCK_QUEUES
        {
            *action = LockAction::Take;
        }
    }
}

/// Removes the limits of `subject` that `format` does not know.
pub fn fit_subject_to_format(subject: &mut Subject, format: u32) {
    if let Subject::User(credential) = subject
        && format < formats::WITH_DENIALS
    {
        credential
            .limits
            .retain(|limit| !matches!(limit, Limit::Untrusted | Limit::Bucket(..)));
    }
}

/// Returns the format that the state must have before the leader may propose `command`.
///
/// A command or a field that is newer than [`BASE_FORMAT`] needs an arm here, which returns its gate. Otherwise a member
/// of the previous release would receive it during a rolling upgrade.
pub fn format_of(command: &Command) -> u32 {
    match &command.op {
        Op::Upkeep(UpkeepOp::RaiseFormat { format }) => BASE_FORMAT.max(*format),
        Op::Upkeep(UpkeepOp::RevokePeople(_)) => formats::WITH_FORMER_NAMES,
        Op::Upkeep(UpkeepOp::SignOut(_)) => formats::WITH_SIGN_OUTS,
        Op::Upkeep(UpkeepOp::Thin { .. }) => formats::WITH_EVERY_SAVE,
        Op::Upkeep(UpkeepOp::ShedContent { .. }) => formats::WITH_SHED_CONTENT,
        op if has_op(op, |op| matches!(op, ClientOp::ErasePast { .. })) => formats::WITH_COMPLETE_ERASURE,
        op if has_op(op, |op| matches!(op, ClientOp::SetRetention { .. })) => formats::WITH_FOLDER_RETENTION,
        Op::Client(_) | Op::Group(_) | Op::Session(_) | Op::Upkeep(_) | Op::User(_) => BASE_FORMAT,
    }
}

fn has_op(op: &Op, is_it: fn(&ClientOp) -> bool) -> bool {
    op.client_ops().iter().any(is_it)
}

/// Encodes the commands of one log entry.
pub fn encode_batch<'c>(commands: impl IntoIterator<Item = &'c Command>) -> Bytes {
    // Label the batch with the oldest format that allows all its commands, so that members of the previous release can
    // read it during a rolling upgrade. A release that is older still stops at the label.
    let mut version = BASE_FORMAT;
    let encode = |command: &Command| {
        version = version.max(format_of(command));
        command_to_proto(command)
    };
    let commands = commands.into_iter().map(encode).collect();
    pb::CommandBatch { version, commands }.encode_to_vec().into()
}

/// Decodes the commands of one log entry.
///
/// # Errors
/// Fails if the bytes are not a valid `CommandBatch`, or if this server cannot read the batch's format.
pub fn decode_batch(bytes: &[u8]) -> Result<Vec<Command>, DecodeError> {
    let batch = pb::CommandBatch::decode(bytes)?;
    OtherFormat::check(batch.version)?;
    batch.commands.into_iter().map(command_from_proto).collect()
}

/// Encodes a block run: consecutive blocks that share their size and their list of DataServers.
pub fn run_to_proto(run: &BlockRun) -> pb::BlockRun {
    pb::BlockRun {
        scheme: run.scheme.map_or(0, Scheme::number),
        first: run.first.0,
        count: run.count,
        block_size: run.block_size,
        replication: run.replication,
        servers: run.servers.iter().map(|server| server.0).collect(),
    }
}

/// Decodes a block run: consecutive blocks that share their size and their list of DataServers.
///
/// # Errors
/// Fails if the run has no blocks or no servers, if its block ids are out of range, or if its scheme is unknown.
pub fn run_from_proto(run: pb::BlockRun) -> Result<BlockRun, DecodeError> {
    let end = run.first.checked_add(run.count);
    if run.count == 0 || run.servers.is_empty() || end.is_none_or(|end| end > minfs_proto::ids::ID_LIMIT) {
        return Err(invalid(format!(
            "impossible run of {} blocks from {}",
            run.count, run.first
        )));
    }
    Ok(BlockRun {
        scheme: scheme_from_proto(run.scheme)?,
        first: BlockId(run.first),
        count: run.count,
        block_size: run.block_size,
        replication: run.replication,
        servers: run.servers.into_iter().map(ServerId).collect(),
    })
}

fn scheme_from_proto(number: u32) -> Result<Option<Scheme>, DecodeError> {
    let known = || Scheme::from_number(number).ok_or_else(|| invalid(format!("unknown scheme {number}")));
    (number != 0).then(known).transpose()
}

/// Encodes the cluster's erasure coding setting. `None` becomes an empty message.
pub fn erasure_to_proto(erasure: Option<Erasure>) -> pb::Erasure {
    erasure.map_or_else(pb::Erasure::default, |erasure| pb::Erasure {
        scheme: erasure.scheme.number(),
        replication: erasure.replication,
        later_factors: erasure.later_factors,
    })
}

/// Decodes the cluster's erasure coding setting. Returns `None` if the message names no scheme.
///
/// # Errors
/// The scheme is unknown.
pub fn erasure_from_proto(erasure: pb::Erasure) -> Result<Option<Erasure>, DecodeError> {
    Ok(scheme_from_proto(erasure.scheme)?.map(|scheme| Erasure {
        scheme,
        replication: erasure.replication,
        later_factors: erasure.later_factors,
    }))
}

/// Encodes [`DataServer::own_from`](crate::domain::state::DataServer::own_from) as a block number. `None` becomes
/// `u64::MAX`.
pub fn own_from_to_proto(own_from: Option<BlockId>) -> u64 {
    own_from.map_or(u64::MAX, |block| block.0)
}

/// Decodes [`DataServer::own_from`](crate::domain::state::DataServer::own_from) from a block number. `u64::MAX` means
/// `None`.
pub fn own_from_from_proto(own_from: u64) -> Option<BlockId> {
    (own_from != u64::MAX).then_some(BlockId(own_from))
}

/// Encodes the status of a DataServer.
pub fn status_to_proto(status: ServerStatus) -> pb::DataServerStatus {
    match status {
        ServerStatus::Healthy => pb::DataServerStatus::Healthy,
        ServerStatus::Unhealthy => pb::DataServerStatus::Unhealthy,
        ServerStatus::Down => pb::DataServerStatus::Down,
    }
}

/// Decodes the status of a DataServer.
///
/// # Errors
/// Fails if the status is unknown.
pub fn status_from_proto(status: i32) -> Result<ServerStatus, DecodeError> {
    match pb::DataServerStatus::try_from(status) {
        Ok(pb::DataServerStatus::Healthy) => Ok(ServerStatus::Healthy),
        Ok(pb::DataServerStatus::Unhealthy) => Ok(ServerStatus::Unhealthy),
        Ok(pb::DataServerStatus::Down) => Ok(ServerStatus::Down),
        Err(_) => Err(invalid(format!("unknown DataServer status: {status}"))),
    }
}

/// Encodes the mode of a DataServer. The second value is the time at which maintenance ends, in Unix milliseconds, or 0
/// in any other mode.
pub fn mode_to_proto(mode: ServerMode) -> (pb::DataServerMode, i64) {
    match mode {
        ServerMode::Normal => (pb::DataServerMode::Normal, 0),
        ServerMode::Draining => (pb::DataServerMode::Draining, 0),
        ServerMode::Maintenance { until_ms } => (pb::DataServerMode::Maintenance, until_ms),
        ServerMode::Forgotten => (pb::DataServerMode::Forgotten, 0),
    }
}

/// Decodes the mode of a DataServer.
///
/// # Errors
/// Fails if the mode is unknown.
pub fn mode_from_proto(mode: i32, until_ms: i64) -> Result<ServerMode, DecodeError> {
    match pb::DataServerMode::try_from(mode) {
        Ok(pb::DataServerMode::Normal) => Ok(ServerMode::Normal),
        Ok(pb::DataServerMode::Draining) => Ok(ServerMode::Draining),
        Ok(pb::DataServerMode::Maintenance) => Ok(ServerMode::Maintenance { until_ms }),
        Ok(pb::DataServerMode::Forgotten) => Ok(ServerMode::Forgotten),
        Err(_) => Err(invalid(format!("unknown DataServer mode: {mode}"))),
    }
}
