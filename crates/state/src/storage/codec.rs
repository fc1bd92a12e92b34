//! Encodes and decodes the values of the state's records as protobuf messages.
//!
//! [`super::tables`] defines the keys, and calls this module for every record that it reads or writes. This file
//! handles blocks, DataServers, counters and stored requests. Begin with `names` for files and directories.
//!
//! The state hash covers these bytes, so all nodes must encode a record identically. An incompatible change needs a new
//! [`FORMAT`](encoding::FORMAT).

use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::raft as pb;
use prost::Message;

use super::StorageError;
use crate::domain::state::{
    Adoption, BlockRun, ChecksumPage, Counters, DataServer, Garbage, GarbageReason, OpenWrite, Piece,
    Reservation, Stamp, Totals, UsedRun, WriteState,
};
use crate::domain::tables::RequestRecord;
use crate::encoding;

mod extents;
mod mounts;
mod names;
mod object_lock;
mod users;

pub use extents::{decode_extents, encode_extents};
pub use mounts::{decode_hold, decode_names, decode_session, encode_hold, encode_names, encode_session};
pub use names::{
    FileSummary, Listed, decode_directory, decode_entry, decode_listed, decode_past, encode_directory,
    encode_entry, encode_past,
};
pub use users::{decode_user, encode_user};

/// The default block size in bytes. To save space, the record of a block run omits its block size if it equals this
/// value.
const USUAL_BLOCK_SIZE: u64 = 4 << 20;

/// The stored form of a run of blocks. The number of the first block is in the record's key.
#[derive(Clone, PartialEq, Message)]
struct RunRecord {
    /// The number of blocks beyond the first.
    #[prost(uint64, tag = "1")]
    more_blocks: u64,
    /// The block size in bytes. 0 stands for [`USUAL_BLOCK_SIZE`].
    #[prost(uint64, tag = "2")]
    block_size: u64,
    /// The replication factor. 0 means that it equals the length of `servers`.
    #[prost(uint32, tag = "3")]
    replication: u32,
    #[prost(uint32, repeated, tag = "4")]
    servers: Vec<u32>,
    #[prost(int64, tag = "5")]
    written_ms: i64,
    #[prost(uint64, tag = "6")]
    size: u64,
    #[prost(uint64, tag = "7")]
    more_references: u64,
    /// The details of the write while it is open. Absent once the write is finalized.
    #[prost(message, optional, tag = "8")]
    open: Option<OpenRecord>,
    /// The number of the erasure coding scheme, or 0 if the blocks are replicated. Added in format 15.
    #[prost(uint32, tag = "9")]
    scheme: u32,
}

#[derive(Clone, PartialEq, Message)]
struct OpenRecord {
    #[prost(int64, tag = "1")]
    since_ms: i64,
    #[prost(uint64, tag = "2")]
    parent: u64,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(bool, tag = "4")]
    staged: bool,
    #[prost(uint64, tag = "5")]
    size: u64,
    #[prost(uint64, tag = "6")]
    inode: u64,
    /// The directories in which the write has reserved quota; empty if it has no reservation. This field and the two
    /// `growth_` fields were added in format 12.
    #[prost(uint64, repeated, tag = "7")]
    reserved_in: Vec<u64>,
    #[prost(uint64, tag = "8")]
    growth_bytes: u64,
    #[prost(uint64, tag = "9")]
    growth_files: u64,
    /// The stored value of `OpenWrite::for_write`. Added in format 13.
    #[prost(bool, tag = "10")]
    for_write: bool,
}

/// A list of pieces (ranges of blocks) whose references have yet to be released. Added in format 12.
#[derive(Clone, PartialEq, Message)]
struct PiecesRecord {
    #[prost(uint64, repeated, tag = "1")]
    firsts: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    counts: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct GarbageRecord {
    #[prost(message, optional, tag = "1")]
    run: Option<pb::BlockRun>,
    #[prost(uint32, tag = "2")]
    reason: u32,
    #[prost(int64, tag = "3")]
    since_ms: i64,
    #[prost(bool, tag = "4")]
    was_inline: bool,
}

#[derive(Clone, PartialEq, Message)]
struct ServersRecord {
    #[prost(uint32, repeated, tag = "1")]
    servers: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
struct DataServerRecord {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    addr: String,
    #[prost(enumeration = "pb::DataServerStatus", tag = "3")]
    status: i32,
    #[prost(uint64, tag = "4")]
    own_from: u64,
    #[prost(string, tag = "5")]
    zone: String,
    #[prost(enumeration = "pb::DataServerMode", tag = "6")]
    mode: i32,
    /// The time at which maintenance mode ends, in Unix milliseconds.
    #[prost(int64, tag = "7")]
    until_ms: i64,
    /// The stored value of `DataServer::assembles`. Added in format 13.
    #[prost(bool, tag = "8")]
    assembles: bool,
    /// This field and `encryption` were added in format 15.
    #[prost(bool, tag = "9")]
    assembles_wide: bool,
    #[prost(message, optional, tag = "10")]
    encryption: Option<minfs_proto::admin::Encryption>,
}

#[derive(Clone, PartialEq, Message)]
struct CountersRecord {
    #[prost(uint64, tag = "1")]
    next_inode: u64,
    #[prost(uint64, tag = "2")]
    next_block: u64,
    #[prost(uint32, tag = "3")]
    next_server: u32,
    #[prost(uint64, tag = "4")]
    first_request: u64,
    #[prost(uint64, tag = "5")]
    next_request: u64,
    #[prost(fixed64, tag = "6")]
    last_stamp: u64,
    #[prost(fixed64, tag = "7")]
    horizon: u64,
    #[prost(uint64, tag = "8")]
    served_ms: u64,
    #[prost(bool, tag = "9")]
    quotas: bool,
    #[prost(bool, tag = "10")]
    keeps_versions: bool,
    #[prost(uint64, tag = "11")]
    epoch_from: u64,
    #[prost(uint32, tag = "12")]
    format: u32,
    /// This field and `adoption_last` were added in format 11.
    #[prost(fixed64, tag = "13")]
    adoption_done: u64,
    #[prost(fixed64, tag = "14")]
    adoption_last: u64,
    /// An inode number, or 0 for `None`. This field and `latest_horizon` were added in format 12.
    #[prost(uint64, tag = "15")]
    uncounted_from: u64,
    #[prost(fixed64, tag = "16")]
    latest_horizon: u64,
    /// The stored value of `Counters::sessions`. Added in format 13.
    #[prost(uint64, tag = "17")]
    sessions: u64,
    #[prost(uint64, tag = "24")]
    patched_blocks: u64,
    #[prost(message, optional, tag = "25")]
    lock_clock: Option<object_lock::ClockRecord>,
    /// This field, `coded_below` and `encryption_required` were added in format 15.
    #[prost(message, optional, tag = "26")]
    erasure: Option<pb::Erasure>,
    #[prost(uint64, tag = "27")]
    coded_below: u64,
    #[prost(bool, tag = "28")]
    encryption_required: bool,
    /// The stored value of `Counters::last_erased`. Added in format 16.
    #[prost(fixed64, tag = "29")]
    last_erased: u64,
    /// The stored value of `Counters::last_retention`. Added in format 18.
    #[prost(fixed64, tag = "40")]
    last_retention: u64,
    #[prost(message, repeated, tag = "30")]
    corrections: Vec<minfs_proto::v1::ClockCorrection>,
    /// Added in format 18.
    #[prost(uint64, optional, tag = "31")]
    guards_acls_from: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct StoredRequestRecord {
    #[prost(uint64, tag = "1")]
    sequence: u64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
    #[prost(message, optional, tag = "3")]
    outcome: Option<pb::Outcome>,
    #[prost(fixed64, tag = "4")]
    digest: u64,
}

/// Encodes a record.
pub fn encode(message: &impl Message) -> Vec<u8> {
    message.encode_to_vec()
}

/// Decodes a record. `what` names it in errors.
pub fn decode<M: Message + Default>(what: &str, bytes: &[u8]) -> Result<M, StorageError> {
    M::decode(bytes).map_err(|error| StorageError::Decode {
        what: what.to_owned(),
        source: error.into(),
    })
}

/// Returns a function that adds the name of the record to a decoding error.
fn undecodable(what: &str) -> impl FnOnce(encoding::DecodeError) -> StorageError {
    move |source| StorageError::Decode {
        what: what.to_owned(),
        source,
    }
}

fn required<T>(what: &str, part: Option<T>) -> Result<T, StorageError> {
    part.ok_or_else(|| StorageError::Corrupt(format!("{what}: a required field is missing")))
}

fn run(what: &str, run: Option<pb::BlockRun>) -> Result<BlockRun, StorageError> {
    encoding::run_from_proto(required(what, run)?).map_err(undecodable(what))
}

pub fn encode_run(used: &UsedRun) -> Vec<u8> {
    let BlockRun {
        first: _,
        count,
        block_size,
        replication,
        servers,
        scheme,
    } = &used.run;
    let mut record = RunRecord {
        more_blocks: count - 1,
        block_size: if *block_size == USUAL_BLOCK_SIZE {
            0
        } else {
            *block_size
        },
        replication: if *replication as usize == servers.len() {
            0
        } else {
            *replication
        },
        servers: servers.iter().map(|server| server.0).collect(),
        scheme: scheme.map_or(0, Scheme::number),
        ..RunRecord::default()
    };
    match &used.write {
        WriteState::Written {
            at_ms,
            size,
            references,
        } => {
            (record.written_ms, record.size, record.more_references) = (*at_ms, *size, references - 1);
        }
        WriteState::Open(open) => {
            let reserved_in = open
                .reservation
                .iter()
                .flat_map(|reservation| &reservation.directories);
            let growth = open
                .reservation
                .as_ref()
                .map(|reservation| reservation.growth)
                .unwrap_or_default();
            record.open = Some(OpenRecord {
                since_ms: open.since_ms,
                parent: open.parent.0,
                name: open.name.clone(),
                staged: open.staged,
                size: open.size,
                inode: open.inode.0,
                reserved_in: reserved_in.map(|directory| directory.0).collect(),
                growth_bytes: growth.bytes,
                growth_files: growth.files,
                for_write: open.for_write,
            });
        }
    }
    encode(&record)
}

pub fn decode_run(key: &[u8], bytes: &[u8]) -> Result<UsedRun, StorageError> {
    let record: RunRecord = decode("block run", bytes)?;
    let usual = |value, usual| if value == 0 { usual } else { value };
    let run = pb::BlockRun {
        scheme: record.scheme,
        first: be_u64("block run", key)?,
        count: record.more_blocks.saturating_add(1),
        block_size: usual(record.block_size, USUAL_BLOCK_SIZE),
        replication: match record.replication {
            0 => record.servers.len() as u32,
            replication => replication,
        },
        servers: record.servers,
    };
    Ok(UsedRun {
        run: if run.servers.is_empty() {
            extents::patched_run(&run)?
        } else {
            self::run("block run", Some(run))?
        },
        write: match record.open {
            None => WriteState::Written {
                at_ms: record.written_ms,
                size: record.size,
                references: record.more_references.saturating_add(1),
            },
            Some(open) => WriteState::Open(OpenWrite {
                inode: InodeId(open.inode),
                since_ms: open.since_ms,
                parent: InodeId(open.parent),
                name: open.name,
                staged: open.staged,
                for_write: open.for_write,
                size: open.size,
                reservation: (!open.reserved_in.is_empty()).then(|| Reservation {
                    directories: open.reserved_in.into_iter().map(InodeId).collect(),
                    growth: Totals {
                        bytes: open.growth_bytes,
                        files: open.growth_files,
                    },
                }),
            }),
        },
    })
}

/// Encodes a page as its bits, its checksums, and the bits of its disputed blocks if it has any, all little-endian. This
/// record is no protobuf message, because every small file rewrites one, and tags would add to its size. Added in
/// format 17.
pub fn encode_checksum_page(page: &ChecksumPage) -> Vec<u8> {
    let (present, checksums, disputed) = page.parts();
    let mut bytes = Vec::with_capacity(8 + 4 * checksums.len());
    bytes.extend_from_slice(&present.to_le_bytes());
    for checksum in checksums {
        bytes.extend_from_slice(&checksum.to_le_bytes());
    }
    if disputed != 0 {
        bytes.extend_from_slice(&disputed.to_le_bytes());
    }
    bytes
}

pub fn decode_checksum_page(bytes: &[u8]) -> Result<ChecksumPage, StorageError> {
    let corrupt = || StorageError::Corrupt(format!("page of checksums: {} bytes", bytes.len()));
    let (present, rest) = bytes.split_first_chunk::<8>().ok_or_else(corrupt)?;
    let present = u64::from_le_bytes(*present);
    let (checksums, rest) = rest
        .split_at_checked(4 * present.count_ones() as usize)
        .ok_or_else(corrupt)?;
    let disputed = match rest {
        [] => 0,
        bits => u64::from_le_bytes(bits.try_into().map_err(|_| corrupt())?),
    };
    let checksums = checksums
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u32::from_le_bytes)
        .collect();
    ChecksumPage::from_parts(present, checksums, disputed).ok_or_else(corrupt)
}

pub fn encode_pieces(pieces: &[Piece]) -> Vec<u8> {
    let (firsts, counts) = pieces.iter().map(|piece| (piece.first.0, piece.count)).unzip();
    encode(&PiecesRecord { firsts, counts })
}

pub fn decode_pieces(bytes: &[u8]) -> Result<Vec<Piece>, StorageError> {
    let PiecesRecord { firsts, counts } = decode("unreleased pieces", bytes)?;
    let pieces = firsts.into_iter().map(BlockId).zip(counts);
    Ok(pieces.map(|(first, count)| Piece { first, count }).collect())
}

/// Decodes a number in a key. `what` names the record in errors.
pub fn be_u64(what: &str, bytes: &[u8]) -> Result<u64, StorageError> {
    let bytes = bytes
        .try_into()
        .map_err(|_| StorageError::Corrupt(format!("{what}: key of {} bytes", bytes.len())))?;
    Ok(u64::from_be_bytes(bytes))
}

pub fn encode_garbage(garbage: &Garbage) -> Vec<u8> {
    let reason = match garbage.reason {
        GarbageReason::Expired => 1,
        GarbageReason::Truncated => 3,
        GarbageReason::Abandoned => 4,
        GarbageReason::Orphaned => 5,
    };
    let run = Some(encoding::run_to_proto(&garbage.run));
    encode(&GarbageRecord {
        run,
        reason,
        since_ms: garbage.since_ms,
        was_inline: garbage.was_inline,
    })
}

pub fn decode_garbage(bytes: &[u8]) -> Result<Garbage, StorageError> {
    let record: GarbageRecord = decode("garbage", bytes)?;
    let reason = match record.reason {
        1 => GarbageReason::Expired,
        3 => GarbageReason::Truncated,
        4 => GarbageReason::Abandoned,
        5 => GarbageReason::Orphaned,
        other => return Err(StorageError::Corrupt(format!("garbage: unknown reason {other}"))),
    };
    Ok(Garbage {
        run: run("garbage", record.run)?,
        reason,
        since_ms: record.since_ms,
        was_inline: record.was_inline,
    })
}

pub fn encode_servers(servers: &[ServerId]) -> Vec<u8> {
    encode(&ServersRecord {
        servers: servers.iter().map(|server| server.0).collect(),
    })
}

pub fn decode_servers(bytes: &[u8]) -> Result<Vec<ServerId>, StorageError> {
    let record: ServersRecord = decode("moved block", bytes)?;
    Ok(record.servers.into_iter().map(ServerId).collect())
}

pub fn encode_data_server(server: &DataServer) -> Vec<u8> {
    let status = encoding::status_to_proto(server.status).into();
    let (mode, until_ms) = encoding::mode_to_proto(server.mode);
    encode(&DataServerRecord {
        id: server.id.clone(),
        addr: server.addr.clone(),
        status,
        own_from: encoding::own_from_to_proto(server.own_from),
        zone: server.zone.clone(),
        mode: mode.into(),
        until_ms,
        assembles: server.assembles,
        assembles_wide: server.assembles_wide,
        encryption: server.encryption.clone(),
    })
}

pub fn decode_data_server(server: ServerId, bytes: &[u8]) -> Result<DataServer, StorageError> {
    let record: DataServerRecord = decode("DataServer", bytes)?;
    let failed = |source| StorageError::Decode {
        what: format!("DataServer {server}"),
        source,
    };
    let status = encoding::status_from_proto(record.status).map_err(failed)?;
    let mode = encoding::mode_from_proto(record.mode, record.until_ms).map_err(failed)?;
    Ok(DataServer {
        server,
        id: record.id,
        addr: record.addr,
        status,
        own_from: encoding::own_from_from_proto(record.own_from),
        zone: record.zone,
        assembles: record.assembles,
        assembles_wide: record.assembles_wide,
        encryption: record.encryption,
        mode,
    })
}

pub fn encode_counters(counters: Counters) -> Vec<u8> {
    encode(&CountersRecord {
        next_inode: counters.next_inode,
        next_block: counters.next_block,
        next_server: counters.next_server,
        first_request: counters.first_request,
        next_request: counters.next_request,
        last_stamp: counters.last_stamp.0,
        horizon: counters.horizon.0,
        served_ms: counters.served_ms,
        quotas: counters.quotas,
        keeps_versions: counters.keeps_versions,
        epoch_from: counters.epoch_from,
        format: counters.format,
        adoption_done: counters.adoption.done.0,
        adoption_last: counters.adoption.last.0,
        uncounted_from: counters.uncounted_from.map_or(0, |inode| inode.0),
        latest_horizon: counters.latest_horizon.0,
        sessions: counters.sessions,
        patched_blocks: counters.patched_blocks,
        lock_clock: counters.lock_clock.map(Into::into),
        erasure: counters.erasure.map(|it| encoding::erasure_to_proto(Some(it))),
        coded_below: counters.coded_below,
        encryption_required: counters.encryption_required,
        last_erased: counters.last_erased.0,
        guards_acls_from: counters.guards_acls_from.map(|inode| inode.0),
        last_retention: counters.last_retention.0,
        corrections: counters.corrections.all().to_vec(),
    })
}

pub fn decode_counters(bytes: &[u8]) -> Result<Counters, StorageError> {
    let record: CountersRecord = decode("counters", bytes)?;
    Ok(Counters {
        next_inode: record.next_inode,
        next_block: record.next_block,
        next_server: record.next_server,
        first_request: record.first_request,
        next_request: record.next_request,
        last_stamp: Stamp(record.last_stamp),
        horizon: Stamp(record.horizon),
        served_ms: record.served_ms,
        quotas: record.quotas,
        keeps_versions: record.keeps_versions,
        epoch_from: record.epoch_from,
        format: record.format,
        adoption: Adoption {
            done: Stamp(record.adoption_done),
            last: Stamp(record.adoption_last),
        },
        uncounted_from: (record.uncounted_from != 0).then_some(InodeId(record.uncounted_from)),
        latest_horizon: Stamp(record.latest_horizon),
        sessions: record.sessions,
        patched_blocks: record.patched_blocks,
        lock_clock: record.lock_clock.map(Into::into),
        erasure: encoding::erasure_from_proto(record.erasure.unwrap_or_default())
            .map_err(undecodable("counters"))?,
        coded_below: record.coded_below,
        encryption_required: record.encryption_required,
        last_erased: Stamp(record.last_erased),
        guards_acls_from: record.guards_acls_from.map(InodeId),
        last_retention: Stamp(record.last_retention),
        corrections: record.corrections.into_iter().collect(),
    })
}

pub fn encode_request(request: &RequestRecord) -> Vec<u8> {
    encode(&StoredRequestRecord {
        sequence: request.sequence,
        time_ms: request.time_ms,
        outcome: Some(encoding::applied_to_proto(&request.applied)),
        digest: request.digest,
    })
}

pub fn decode_request(bytes: &[u8]) -> Result<RequestRecord, StorageError> {
    let record: StoredRequestRecord = decode("stored request", bytes)?;
    let outcome = required("stored request", record.outcome)?;
    let applied = encoding::applied_from_proto(outcome).map_err(undecodable("stored request"))?;
    Ok(RequestRecord {
        sequence: record.sequence,
        time_ms: record.time_ms,
        digest: record.digest,
        applied,
    })
}
