//! Encodes the records of the namespace: directory entries, past entries and directories.

use std::collections::BTreeMap;

use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::v1;
use minfs_security::{from_hex, hex};
use prost::Message;

use super::mounts::TimeRecord;
use super::object_lock::LockRecord;
use super::{USUAL_BLOCK_SIZE, decode, encode, required, undecodable};
use crate::domain::state::{
    Attributes, Change, Checksums, Directory, Entry, EntryKind, Origin, PastEntry, Piece, Quota, Reserved,
    Role, SessionId, Stamp, Time, Totals, Writer,
};
use crate::encoding::{
    DecodeError, bucket_lock_from_proto, bucket_lock_to_proto, special_from_proto, special_to_proto,
};
use crate::storage::StorageError;

/// The stored form of a directory entry. Fields with their usual value are omitted, because a state may contain a
/// billion entries.
#[derive(Clone, PartialEq, Message)]
struct EntryRecord {
    #[prost(uint64, tag = "1")]
    inode: u64,
    #[prost(fixed64, tag = "2")]
    since: u64,
    #[prost(uint64, tag = "3")]
    size: u64,
    /// 0: a file; 1: a directory; 2: a symbolic link.
    #[prost(uint32, tag = "4")]
    kind: u32,
    /// The MD5 packed into 16 bytes, if the client sent it in the usual form of 32 lower-case hexadecimal digits.
    #[prost(bytes = "vec", tag = "5")]
    md5: Vec<u8>,
    /// The client's MD5 text, if it is not 32 lower-case hexadecimal digits.
    #[prost(string, tag = "6")]
    unusual_md5: String,
    /// The number of the file's first block, or 0 if the file has no blocks.
    #[prost(uint64, tag = "7")]
    first_block: u64,
    #[prost(uint64, repeated, tag = "8")]
    open: Vec<u64>,
    #[prost(string, tag = "9")]
    link_to: String,
    /// The modification time in Unix milliseconds. Omitted if it equals the time of the stamp `since`.
    #[prost(int64, optional, tag = "10")]
    mtime_ms: Option<i64>,
    /// The permission bits. Omitted if they are the default for this kind of entry.
    #[prost(uint32, optional, tag = "11")]
    mode: Option<u32>,
    #[prost(uint32, tag = "12")]
    uid: u32,
    #[prost(uint32, tag = "13")]
    gid: u32,
    #[prost(btree_map = "string, bytes", tag = "14")]
    extended: BTreeMap<String, Vec<u8>>,
    /// The file's pieces (ranges of blocks): the block count of the first piece, then the first block and the block
    /// count of each further piece. The list is empty in the common case of a single piece whose count follows from the
    /// file size and the default block size.
    #[prost(uint64, repeated, tag = "15")]
    pieces: Vec<u64>,
    #[prost(bool, tag = "16")]
    uneven: bool,
    /// The CRC-32C of the file's content, if it is known. Added in format 7.
    #[prost(fixed32, optional, tag = "17")]
    crc32c: Option<u32>,
    /// The stamp `Origin::stored`, encoded as its distance before `since`; 0 means `None`. This field and the next two
    /// were added in format 11.
    #[prost(uint64, tag = "18")]
    stored_earlier: u64,
    #[prost(bool, tag = "19")]
    has_id: bool,
    /// The stamp `Origin::stands_in_from`, encoded as its distance before `since`; 0 means `None`.
    #[prost(uint64, tag = "20")]
    stands_in_earlier: u64,
    /// This field and the fields below it were added in format 13 or later.
    #[prost(uint32, tag = "21")]
    mtime_ns: u32,
    #[prost(message, optional, tag = "22")]
    atime: Option<TimeRecord>,
    #[prost(message, optional, tag = "23")]
    ctime: Option<TimeRecord>,
    /// The kind of special file, as a value of the enum `minfs.v1.Special`.
    #[prost(int32, tag = "24")]
    special: i32,
    #[prost(uint64, tag = "25")]
    device: u64,
    /// The id of the mount session in `Origin::writer`, or 0 if there is none.
    #[prost(uint64, tag = "26")]
    writer: u64,
    #[prost(bool, tag = "27")]
    is_new: bool,
    #[prost(message, optional, tag = "28")]
    lock: Option<LockRecord>,
    #[prost(bytes = "vec", tag = "29")]
    access: Vec<u8>,
    #[prost(message, optional, tag = "30")]
    created: Option<TimeRecord>,
    #[prost(string, tag = "31")]
    author: String,
}

/// The fields of an [`EntryRecord`] that a [`FileSummary`] needs.
#[derive(Clone, PartialEq, Message)]
struct SummaryRecord {
    #[prost(fixed64, tag = "2")]
    since: u64,
    #[prost(uint64, tag = "3")]
    size: u64,
    #[prost(uint32, tag = "4")]
    kind: u32,
    #[prost(bytes = "vec", tag = "5")]
    md5: Vec<u8>,
    #[prost(string, tag = "6")]
    unusual_md5: String,
    #[prost(int64, optional, tag = "10")]
    mtime_ms: Option<i64>,
}

/// The attributes of a file that a brief directory listing shows. They are much faster to decode than a whole
/// [`Entry`].
#[derive(Debug, PartialEq, Eq)]
pub struct FileSummary {
    /// The file's size in bytes.
    pub size: u64,
    /// The time of the last change, in Unix milliseconds.
    pub mtime_ms: i64,
    /// The MD5 of the content, exactly as the writing client supplied it.
    pub md5: String,
}

/// One entry of a brief directory listing.
#[derive(Debug, PartialEq, Eq)]
pub enum Listed {
    /// A file.
    File(FileSummary),
    /// A directory or a link.
    Other(Box<Entry>),
}

#[derive(Clone, PartialEq, Message)]
struct PastRecord {
    #[prost(message, optional, tag = "1")]
    entry: Option<EntryRecord>,
    #[prost(uint32, tag = "2")]
    ended_by: u32,
    #[prost(string, tag = "3")]
    caller: String,
    /// This field and the next three belong to the entry's [`Role`]. They were added in format 11.
    #[prost(bool, tag = "4")]
    kept: bool,
    #[prost(bool, tag = "5")]
    no_version: bool,
    #[prost(bool, tag = "6")]
    no_marker: bool,
    #[prost(bool, tag = "7")]
    null_marker: bool,
    /// The stored value of `Role::by_restore`. Added in format 15.
    #[prost(bool, tag = "8")]
    by_restore: bool,
    /// The stored value of `Role::by_rmdir`. Added in format 17.
    #[prost(bool, tag = "9")]
    by_rmdir: bool,
}

#[derive(Clone, PartialEq, Message)]
struct DirectoryRecord {
    #[prost(uint64, tag = "1")]
    parent: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(fixed64, optional, tag = "3")]
    deleted: Option<u64>,
    #[prost(int64, tag = "4")]
    mtime_ms: i64,
    #[prost(uint64, tag = "5")]
    bytes: u64,
    #[prost(uint64, tag = "6")]
    files: u64,
    #[prost(uint64, optional, tag = "7")]
    quota_bytes: Option<u64>,
    #[prost(uint64, optional, tag = "8")]
    quota_files: Option<u64>,
    #[prost(bool, tag = "9")]
    keeps_versions: bool,
    /// This field and the next two were added in format 11.
    #[prost(uint64, tag = "10")]
    version_bytes: u64,
    #[prost(uint64, tag = "11")]
    version_files: u64,
    #[prost(bool, tag = "12")]
    retained: bool,
    /// The fields from here to `open_writes` were added in format 12.
    #[prost(uint64, tag = "13")]
    height: u64,
    #[prost(uint64, tag = "14")]
    quotas: u64,
    #[prost(fixed64, tag = "15")]
    horizon: u64,
    #[prost(uint64, tag = "16")]
    reserved_bytes: u64,
    #[prost(uint64, tag = "17")]
    reserved_files: u64,
    #[prost(uint64, tag = "18")]
    open_bytes: u64,
    #[prost(uint64, tag = "19")]
    open_writes: u64,
    /// The fields from here to `locked_until` were added in format 13.
    #[prost(uint32, tag = "20")]
    mtime_ns: u32,
    #[prost(bool, tag = "21")]
    mtime_is_set: bool,
    #[prost(uint64, optional, tag = "22")]
    subdirectories: Option<u64>,
    #[prost(message, optional, tag = "23")]
    object_lock: Option<v1::BucketLock>,
    #[prost(message, optional, tag = "24")]
    locked_until: Option<LockRecord>,
    /// The stored value of `Directory::arrived`. Added in format 15.
    #[prost(fixed64, tag = "25")]
    arrived: u64,
    /// The stored value of `Directory::renamed`. Added in format 16.
    #[prost(fixed64, tag = "26")]
    renamed: u64,
    /// The stored value of `Directory::keep_ms`. Added in format 18.
    #[prost(uint64, optional, tag = "40")]
    keep_ms: Option<u64>,
    /// The stored value of `Directory::unapproved`. Added in format 18.
    #[prost(fixed64, tag = "75")]
    unapproved: u64,
}

fn decoded<T>(what: &str, part: Result<T, DecodeError>) -> Result<T, StorageError> {
    part.map_err(undecodable(what))
}

fn entry_to_record(entry: &Entry) -> EntryRecord {
    let usual = Attributes::new_for(&entry.kind);
    let Attributes {
        mode,
        uid,
        gid,
        extended,
        mtime_ns,
        atime,
        created,
        author,
        special,
        access,
    } = &entry.attributes;
    let (special, device) = special_to_proto(*special);
    let mut record = EntryRecord {
        inode: entry.inode.0,
        since: entry.since.0,
        size: entry.size,
        mtime_ms: (entry.mtime_ms != entry.since.ms()).then_some(entry.mtime_ms),
        mode: (*mode != usual.mode).then_some(*mode),
        uid: *uid,
        gid: *gid,
        extended: extended.clone(),
        stored_earlier: entry.since.0.saturating_sub(entry.stored().0),
        has_id: entry.origin.has_id,
        stands_in_earlier: entry.since.0.saturating_sub(entry.first().0),
        mtime_ns: *mtime_ns,
        atime: atime.map(TimeRecord::from),
        created: created.map(TimeRecord::from),
        author: author.clone(),
        ctime: entry.origin.ctime.map(TimeRecord::from),
        special: special.into(),
        device,
        writer: entry.origin.writer.map_or(0, |writer| writer.session.0),
        is_new: entry.origin.writer.is_some_and(|writer| writer.is_new),
        lock: LockRecord::of(entry.origin.lock),
        access: access.clone(),
        ..EntryRecord::default()
    };
    match &entry.kind {
        EntryKind::File {
            checksums,
            pieces,
            uneven,
            open,
        } => {
            match packed_md5(&checksums.md5) {
                Some(packed) => record.md5 = packed,
                None => record.unusual_md5.clone_from(&checksums.md5),
            }
            record.crc32c = checksums.crc32c;
            record.uneven = *uneven;
            record.first_block = pieces.first().map_or(0, |piece| piece.first.0);
            let is_usual = match pieces[..] {
                [] => true,
                [Piece { count, .. }] => count == usual_count(entry.size),
                _ => false,
            };
            if !is_usual {
                let numbers = pieces.iter().flat_map(|piece| [piece.first.0, piece.count]);
                record.pieces = numbers.skip(1).collect();
            }
            record.open = open.iter().map(|block| block.0).collect();
        }
        EntryKind::Directory => record.kind = 1,
        EntryKind::Symlink { target } => {
            record.kind = 2;
            record.link_to.clone_from(target);
        }
    }
    record
}

fn entry_from_record(record: EntryRecord) -> Result<Entry, StorageError> {
    let kind = match record.kind {
        0 => EntryKind::File {
            pieces: pieces_from_record(&record)?,
            uneven: record.uneven,
            checksums: Checksums {
                md5: md5_text(&record.md5, record.unusual_md5),
                crc32c: record.crc32c,
            },
            open: record.open.into_iter().map(BlockId).collect(),
        },
        1 => EntryKind::Directory,
        2 => EntryKind::Symlink {
            target: record.link_to,
        },
        other => {
            return Err(StorageError::Corrupt(format!(
                "directory entry: unknown kind {other}"
            )));
        }
    };
    let since = Stamp(record.since);
    let usual = Attributes::new_for(&kind);
    let earlier = |stamps: u64| (stamps > 0).then(|| Stamp(since.0.saturating_sub(stamps)));
    Ok(Entry {
        inode: InodeId(record.inode),
        since,
        mtime_ms: record.mtime_ms.unwrap_or(since.ms()),
        size: record.size,
        attributes: Attributes {
            mode: record.mode.unwrap_or(usual.mode),
            uid: record.uid,
            gid: record.gid,
            extended: record.extended,
            mtime_ns: record.mtime_ns,
            atime: record.atime.map(Time::from),
            created: record.created.map(Time::from),
            author: record.author,
            special: decoded(
                "directory entry",
                special_from_proto(record.special, record.device),
            )?,
            access: record.access,
        },
        kind,
        origin: Origin {
            stored: earlier(record.stored_earlier),
            has_id: record.has_id,
            stands_in_from: earlier(record.stands_in_earlier),
            ctime: record.ctime.map(Time::from),
            writer: (record.writer != 0).then_some(Writer {
                session: SessionId(record.writer),
                is_new: record.is_new,
            }),
            lock: decoded("directory entry", record.lock.unwrap_or_default().lock())?,
        },
    })
}

/// Returns how many blocks of the default size a file of `size` bytes needs.
fn usual_count(size: u64) -> u64 {
    size.div_ceil(USUAL_BLOCK_SIZE)
}

fn pieces_from_record(record: &EntryRecord) -> Result<Vec<Piece>, StorageError> {
    let piece = |first, count| Piece {
        first: BlockId(first),
        count,
    };
    match (record.first_block, record.pieces.split_first()) {
        (0, None) => Ok(Vec::new()),
        (first, None) => Ok(vec![piece(first, usual_count(record.size))]),
        (first, Some((count, others))) => {
            let (others, rest) = others.as_chunks::<2>();
            if first == 0 || !rest.is_empty() {
                return Err(StorageError::Corrupt(
                    "directory entry: incomplete pieces".to_owned(),
                ));
            }
            let others = others.iter().map(|[first, count]| piece(*first, *count));
            Ok([piece(first, *count)].into_iter().chain(others).collect())
        }
    }
}

/// Packs an MD5 of 32 lower-case hexadecimal digits into 16 bytes. Returns `None` for any other text.
fn packed_md5(text: &str) -> Option<Vec<u8>> {
    // Do not pack upper-case digits: unpacking yields lower case, and the client must get back the exact text that it
    // sent.
    let is_usual = text.len() == 32 && !text.bytes().any(|digit| digit.is_ascii_uppercase());
    is_usual.then(|| from_hex(text)).flatten()
}

/// Returns a stored MD5 as text: `bytes` in hexadecimal, or the text `unusual` if `bytes` is empty.
fn md5_text(bytes: &[u8], unusual: String) -> String {
    if bytes.is_empty() { unusual } else { hex(bytes) }
}

pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    encode(&entry_to_record(entry))
}

pub fn decode_entry(bytes: &[u8]) -> Result<Entry, StorageError> {
    entry_from_record(decode("directory entry", bytes)?)
}

pub fn decode_listed(bytes: &[u8]) -> Result<Listed, StorageError> {
    let record: SummaryRecord = decode("directory entry", bytes)?;
    Ok(match record.kind {
        0 => Listed::File(FileSummary {
            size: record.size,
            mtime_ms: record.mtime_ms.unwrap_or(Stamp(record.since).ms()),
            md5: md5_text(&record.md5, record.unusual_md5),
        }),
        _ => Listed::Other(Box::new(decode_entry(bytes)?)),
    })
}

pub fn encode_past(past: &PastEntry) -> Vec<u8> {
    encode(&PastRecord {
        entry: Some(entry_to_record(&past.entry)),
        ended_by: match past.ended_by {
            Change::Deleted => 0,
            Change::Replaced => 1,
            Change::Renamed => 2,
            Change::Modified => 3,
        },
        caller: past.caller.clone(),
        kept: past.role.kept,
        no_version: past.role.no_version,
        no_marker: past.role.no_marker,
        null_marker: past.role.null_marker,
        by_restore: past.role.by_restore,
        by_rmdir: past.role.by_rmdir,
    })
}

pub fn decode_past(until: Stamp, bytes: &[u8]) -> Result<PastEntry, StorageError> {
    let record: PastRecord = decode("past entry", bytes)?;
    Ok(PastEntry {
        entry: entry_from_record(required("past entry", record.entry)?)?,
        until,
        ended_by: match record.ended_by {
            0 => Change::Deleted,
            1 => Change::Replaced,
            2 => Change::Renamed,
            3 => Change::Modified,
            other => {
                return Err(StorageError::Corrupt(format!(
                    "past entry: unknown change {other}"
                )));
            }
        },
        caller: record.caller,
        role: Role {
            kept: record.kept,
            no_version: record.no_version,
            no_marker: record.no_marker,
            null_marker: record.null_marker,
            by_restore: record.by_restore,
            by_rmdir: record.by_rmdir,
        },
    })
}

pub fn encode_directory(directory: &Directory) -> Vec<u8> {
    let Directory {
        parent,
        name,
        deleted,
        mtime_ms,
        mtime_ns,
        mtime_is_set,
        subdirectories,
        totals,
        versions,
        retained,
        quota,
        keeps_versions,
        keep_ms,
        reserved,
        quotas,
        height,
        horizon,
        object_lock,
        locked_until,
        arrived,
        renamed,
        unapproved,
    } = directory;
    encode(&DirectoryRecord {
        parent: parent.0,
        name: name.clone(),
        deleted: deleted.map(|stamp| stamp.0),
        mtime_ms: *mtime_ms,
        bytes: totals.bytes,
        files: totals.files,
        quota_bytes: quota.bytes,
        quota_files: quota.files,
        keeps_versions: *keeps_versions,
        keep_ms: *keep_ms,
        version_bytes: versions.bytes,
        version_files: versions.files,
        retained: *retained,
        height: *height,
        quotas: *quotas,
        horizon: horizon.0,
        reserved_bytes: reserved.growth.bytes,
        reserved_files: reserved.growth.files,
        open_bytes: reserved.all.bytes,
        open_writes: reserved.all.files,
        mtime_ns: *mtime_ns,
        mtime_is_set: *mtime_is_set,
        subdirectories: *subdirectories,
        object_lock: object_lock.map(bucket_lock_to_proto),
        locked_until: LockRecord::of_time(*locked_until),
        arrived: arrived.0,
        renamed: renamed.0,
        unapproved: unapproved.0,
    })
}

pub fn decode_directory(bytes: &[u8]) -> Result<Directory, StorageError> {
    let record: DirectoryRecord = decode("directory", bytes)?;
    Ok(Directory {
        parent: InodeId(record.parent),
        name: record.name,
        deleted: record.deleted.map(Stamp),
        mtime_ms: record.mtime_ms,
        mtime_ns: record.mtime_ns,
        mtime_is_set: record.mtime_is_set,
        subdirectories: record.subdirectories,
        totals: Totals {
            bytes: record.bytes,
            files: record.files,
        },
        versions: Totals {
            bytes: record.version_bytes,
            files: record.version_files,
        },
        retained: record.retained,
        quota: Quota {
            bytes: record.quota_bytes,
            files: record.quota_files,
        },
        keeps_versions: record.keeps_versions,
        keep_ms: record.keep_ms,
        reserved: Reserved {
            growth: Totals {
                bytes: record.reserved_bytes,
                files: record.reserved_files,
            },
            all: Totals {
                bytes: record.open_bytes,
                files: record.open_writes,
            },
        },
        quotas: record.quotas,
        height: record.height,
        horizon: Stamp(record.horizon),
        object_lock: decoded(
            "directory",
            record.object_lock.map(bucket_lock_from_proto).transpose(),
        )?,
        locked_until: record.locked_until.unwrap_or_default().time(),
        arrived: Stamp(record.arrived),
        renamed: Stamp(record.renamed),
        unapproved: Stamp(record.unapproved),
    })
}
