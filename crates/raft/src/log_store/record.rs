//! The records of the log on the disk.
//!
//! ```text
//! record   type u32 · content · CRC-32 of both, as u64
//! log id   term u64 · node u64 · index u64
//! vote     term u64 · node u64 · granted by a majority u8
//! entry    log id · kind u8 · length u32 · a `CommandBatch` or a `Membership` of raft.proto
//! option   0, or 1 and the value
//! ```
//!
//! All numbers are big-endian. Earlier releases read and write the same bytes with the crate raft-log. A change needs a new
//! [`FILE_FORMAT`].

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, TryGetError};
use minfs_proto::raft as pb;
use prost::Message;

use crate::convert::{FromProto, ToProto};
use crate::types::{Batch, Entry, EntryPayload, LeaderId, LogId, Membership, Vote};

/// The format version of the log's files. The commands inside an entry carry their own format version.
pub const FILE_FORMAT: u32 = 5;

// The types of records.
pub const VOTE: u32 = 0;
pub const ENTRY: u32 = 1;
pub const COMMIT: u32 = 2;
const TRUNCATE: u32 = 3;
const PURGE: u32 = 4;
pub const CHECKPOINT: u32 = 5;

// The kinds of entries.
const BLANK: u8 = 0;
const BATCH: u8 = 1;
const MEMBERSHIP: u8 = 2;

const CHECKPOINT_VERSION: u8 = 1;

/// One change of the log.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    Vote(Vote),
    Entry(Entry),
    /// The entries up to this one are committed.
    Commit(LogId),
    /// The entries after this one are removed.
    Truncate(Option<LogId>),
    /// The entries up to this one are removed.
    Purge(LogId),
    /// A summary of all earlier records. Each file begins with a checkpoint, so that older files can be deleted.
    Checkpoint(Checkpoint),
}

/// The result of all records so far, without the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Checkpoint {
    pub vote: Option<Vote>,
    pub last: Option<LogId>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    /// The `FILE_FORMAT` of the log. It is `None` in the very first checkpoint that earlier releases write.
    pub format: Option<u32>,
}

/// The reason why bytes cannot be decoded as a record.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error("it is cut short")]
    Short,
    #[error("its {0} is wrong")]
    Wrong(&'static str),
}

impl From<TryGetError> for Unreadable {
    fn from(_: TryGetError) -> Self {
        Unreadable::Short
    }
}

impl Record {
    /// Adds the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        let mut put = |kind: u32, content: &dyn Field| {
            kind.put(out);
            content.put(out);
        };
        match self {
            Record::Vote(vote) => put(VOTE, vote),
            Record::Entry(entry) => put(ENTRY, entry),
            Record::Commit(id) => put(COMMIT, id),
            Record::Truncate(id) => put(TRUNCATE, id),
            Record::Purge(id) => put(PURGE, id),
            Record::Checkpoint(checkpoint) => put(CHECKPOINT, checkpoint),
        }
        out.put_u64(checksum(&out[start..]));
    }

    /// Decodes the record at the beginning of `bytes`, and returns it with its length. The content of an entry refers
    /// to `bytes` instead of being copied.
    pub fn decode(bytes: &Bytes) -> Result<(Record, usize), Unreadable> {
        let rest = &mut bytes.clone();
        let record = match u32::get(rest)? {
            VOTE => Record::Vote(Field::get(rest)?),
            ENTRY => Record::Entry(Field::get(rest)?),
            COMMIT => Record::Commit(Field::get(rest)?),
            TRUNCATE => Record::Truncate(Field::get(rest)?),
            PURGE => Record::Purge(Field::get(rest)?),
            CHECKPOINT => Record::Checkpoint(Field::get(rest)?),
            _ => return Err(Unreadable::Wrong("type")),
        };
        let covered = &bytes[..bytes.len() - rest.len()];
        if rest.try_get_u64()? != checksum(covered) {
            return Err(Unreadable::Wrong("checksum"));
        }
        Ok((record, bytes.len() - rest.len()))
    }

    /// Parses the header of an entry with commands at the offset `place`, without verifying the checksum. Returns the
    /// entry's id, the byte range of its content, and the offset at which the record ends.
    pub fn batch_header(bytes: &Bytes, place: usize) -> Option<(LogId, Range<usize>, usize)> {
        let rest = &mut bytes.slice(place.min(bytes.len())..);
        let record = u32::get(rest).ok()?;
        let id = LogId::get(rest).ok()?;
        let kind = rest.try_get_u8().ok()?;
        let length = u32::get(rest).ok()? as usize;
        let start = bytes.len() - rest.len();
        let end = start + length;
        (record == ENTRY && kind == BATCH).then_some((id, start..end, end + size_of::<u64>()))
    }
}

fn checksum(bytes: &[u8]) -> u64 {
    crc_fast::crc32_iso_hdlc(bytes).into()
}

/// A part of a record.
trait Field {
    fn put(&self, out: &mut Vec<u8>);
    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable>
    where
        Self: Sized;
}

impl Field for u32 {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(*self);
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable> {
        Ok(bytes.try_get_u32()?)
    }
}

impl Field for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u8((*self).into());
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable> {
        match bytes.try_get_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Unreadable::Wrong("flag")),
        }
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable> {
        bool::get(bytes)?.then(|| T::get(bytes)).transpose()
    }
}

impl Field for LeaderId {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.term);
        out.put_u64(self.node_id);
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable> {
        Ok(LeaderId {
            term: bytes.try_get_u64()?,
            node_id: bytes.try_get_u64()?,
        })
    }
}

impl Field for LogId {
    fn put(&self, out: &mut Vec<u8>) {
        self.leader_id.put(out);
        out.put_u64(self.index);
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable> {
        Ok(LogId {
            leader_id: Field::get(bytes)?,
            index: bytes.try_get_u64()?,
        })
    }
}

impl Field for Vote {
    fn put(&self, out: &mut Vec<u8>) {
        self.leader_id.put(out);
        self.committed.put(out);
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable> {
        Ok(Vote {
            leader_id: Field::get(bytes)?,
            committed: Field::get(bytes)?,
        })
    }
}

impl Field for Entry {
    fn put(&self, out: &mut Vec<u8>) {
        let (kind, content) = match &self.payload {
            EntryPayload::Blank => (BLANK, Bytes::new()),
            EntryPayload::Normal(Batch(commands)) => (BATCH, commands.clone()),
            EntryPayload::Membership(members) => (MEMBERSHIP, members.to_proto().encode_to_vec().into()),
        };
        self.log_id.put(out);
        out.put_u8(kind);
        out.put_u32(u32::try_from(content.len()).expect("an entry fits into a gRPC message"));
        // Reserve room for the checksum too, so that appending it does not reallocate and copy the content again.
        out.reserve(content.len() + size_of::<u64>());
        out.put_slice(&content);
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable> {
        let log_id = Field::get(bytes)?;
        let kind = bytes.try_get_u8()?;
        let length = u32::get(bytes)? as usize;
        if length > bytes.len() {
            return Err(Unreadable::Short);
        }
        let content = bytes.split_to(length);
        let payload = match kind {
            BLANK if content.is_empty() => EntryPayload::Blank,
            BATCH => EntryPayload::Normal(Batch(content)),
            MEMBERSHIP => {
                let members = pb::Membership::decode(content).ok();
                let members = members.and_then(|members| Membership::from_proto(members).ok());
                EntryPayload::Membership(members.ok_or(Unreadable::Wrong("membership"))?)
            }
            _ => return Err(Unreadable::Wrong("kind")),
        };
        Ok(Entry { log_id, payload })
    }
}

impl Field for Checkpoint {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u8(CHECKPOINT_VERSION);
        self.vote.put(out);
        self.last.put(out);
        self.committed.put(out);
        self.purged.put(out);
        self.format.put(out);
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Unreadable> {
        if bytes.try_get_u8()? != CHECKPOINT_VERSION {
            return Err(Unreadable::Wrong("version"));
        }
        Ok(Checkpoint {
            vote: Field::get(bytes)?,
            last: Field::get(bytes)?,
            committed: Field::get(bytes)?,
            purged: Field::get(bytes)?,
            format: Field::get(bytes)?,
        })
    }
}
