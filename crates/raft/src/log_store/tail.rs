//! Decides whether unreadable bytes at the end of the log are an unfinished write or damage.
//!
//! # The problem
//!
//! An unfinished write was never acknowledged, so it can be cut off. A record that was flushed and damaged later may
//! have been acknowledged, so cutting it off could lose committed changes. Both fail their checksum. Valid records
//! behind the bad one do not settle the question either, because a disk can write the sectors of one write in any
//! order.
//!
//! # The idea
//!
//! One thread writes the log and waits for each flush, so a power loss can tear only the last write. That gives two
//! tests, and an unfinished write must pass both:
//!
//! 1. No later write follows. A write consists either of the commit index followed by entries, or of a single other
//!    record. If a complete record follows that cannot belong to the same write, then the bad record had been flushed.
//! 2. Bytes are missing, not just wrong. Unwritten bytes read as zeros, up to the end of their sector or of the file.
//!
//! ```text
//! Commit 4, Entry 5 (cut short)                             unfinished
//! Commit 4, Entry 5 (a sector of zeros), Entry 6            unfinished: all of this can be one write
//! Commit 4, Entry 5 (a sector of zeros), Commit 5, Entry 6  damaged: a later write follows
//! Commit 4, Entry 5 (one flipped bit)                       damaged: nothing is missing
//! ```
//!
//! Entries contain the content of small files, and a user's file may itself contain log records. So the search for
//! later records skips the inside of an entry whose beginning is intact, and ignores records that contradict the log
//! before them.
//!
//! # Invariant
//!
//! A flushed record is never removed, unless its damage looks exactly like an unfinished write: no later write can be
//! recognized, and the record either seems to extend beyond the written bytes or contains a sector of zeros.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::record::{CHECKPOINT, COMMIT, Checkpoint, ENTRY, Record, Unreadable, VOTE};
use crate::types::LogId;

/// The bytes that a disk writes at once.
pub const SECTOR: usize = 512;

/// The minimum number of zero bytes that indicates an unwritten sector. Fewer zeros are normal at the beginning of a
/// valid record.
const MIN_MISSING_ZEROS: usize = 4;

/// What follows the last complete record of the newest file.
#[derive(Debug, PartialEq, Eq)]
pub enum Tail {
    /// Nothing follows, or only the zeros with which the writer prefills the file.
    Unused,
    /// A part of the last write, which was interrupted and can be removed.
    Unfinished,
    /// A record that was flushed, and has been damaged since.
    Damaged,
}

/// Classifies the bytes from the offset `at`, where no record can be decoded. `log` is the state of the log after the
/// preceding records.
pub fn classify(bytes: &Bytes, at: usize, log: &Checkpoint) -> Tail {
    let Some(last) = bytes[at..].iter().rposition(|byte| *byte != 0) else {
        return Tail::Unused;
    };
    // Find where the written bytes end, so that the prefilled zeros after them are not mistaken for missing sectors.
    // Allow a few extra bytes, because a checksum can end in zeros.
    let zeros = at + last + 1;
    let written = (zeros + MIN_MISSING_ZEROS - 1)
        .min(zeros.next_multiple_of(SECTOR))
        .min(bytes.len());
    if is_unfinished(bytes, at, written, log) {
        Tail::Unfinished
    } else {
        Tail::Damaged
    }
}

/// What the last write must contain, judging by the records that have been examined so far.
enum LastWrite {
    /// Nothing so far, or only commit indexes.
    Commits,
    /// The write contains entries, so only more entries can follow.
    Entries,
    /// The write is a single record of another kind, so nothing can follow.
    Other,
}

/// Whether the bytes `at..written` can be part of one unfinished write.
fn is_unfinished(bytes: &Bytes, at: usize, written: usize, log: &Checkpoint) -> bool {
    // An unwritten type field reads as 0, which is the type of a vote. So `VOTE` here may be any kind of record.
    let mut last_write = match type_at(bytes, at) {
        None | Some(VOTE | COMMIT | CHECKPOINT) => LastWrite::Commits,
        Some(ENTRY) => LastWrite::Entries,
        Some(_) => LastWrite::Other,
    };
    let records = later_records(bytes, at..written, log);
    let next = records.first().map(|(place, _)| *place);
    for (_, record) in records {
        last_write = match (last_write, record) {
            (LastWrite::Commits, Record::Commit(_)) => LastWrite::Commits,
            (LastWrite::Commits | LastWrite::Entries, Record::Entry(_)) => LastWrite::Entries,
            (LastWrite::Commits, _) => LastWrite::Other,
            (LastWrite::Entries | LastWrite::Other, _) => return false,
        };
    }
    match next {
        None if Record::decode(&bytes.slice(at..written)) == Err(Unreadable::Short) => true,
        next => lacks_a_sector(bytes, at..next.unwrap_or(written)),
    }
}

/// Searches `range`, which begins with an unreadable record, for complete records of this log. Returns them with their
/// offsets.
fn later_records(bytes: &Bytes, range: Range<usize>, log: &Checkpoint) -> Vec<(usize, Record)> {
    let mut found = Vec::new();
    let mut place = range.start;
    let mut record_begins = true;
    while place < range.end {
        let mut series = Vec::new();
        while let Some((record, length)) = record_at(bytes, place) {
            series.push((place, record));
            place += length;
        }
        // Accept or reject a series of adjacent records as a whole. A real record never directly adjoins a record
        // inside a user's file, because a header or a checksum lies between them.
        if !series.is_empty() {
            record_begins = series.iter().all(|(_, record)| can_follow(log, record));
            found.extend(series.into_iter().filter(|_| record_begins));
        }
        match record_begins
            .then(|| end_of_torn_entry(bytes, place, log))
            .flatten()
        {
            Some(end) => place = end,
            None => (place, record_begins) = (place + 1, false),
        }
    }
    found
}

/// Returns whether `record` could validly appear later in a log that has the state `log`.
fn can_follow(log: &Checkpoint, record: &Record) -> bool {
    match record {
        Record::Vote(vote) => log
            .vote
            .is_none_or(|known| known.leader_id.term <= vote.leader_id.term),
        Record::Entry(entry) => is_after_commit(log, entry.log_id),
        Record::Commit(id) | Record::Truncate(Some(id)) => {
            log.committed == Some(*id) || is_after_commit(log, *id)
        }
        Record::Truncate(None) => log.committed.is_none(),
        Record::Purge(id) => Some(*id) >= log.purged,
        Record::Checkpoint(_) => log.format.is_none(),
    }
}

/// Returns whether the entry `id` could come after the last committed entry. In the same term, it must be from the same
/// leader.
fn is_after_commit(log: &Checkpoint, id: LogId) -> bool {
    log.committed.is_none_or(|committed| {
        let is_later_term = id.leader_id.term > committed.leader_id.term;
        id.index > committed.index && (id.leader_id == committed.leader_id || is_later_term)
    })
}

/// Returns the offset at which the incomplete entry at `place` ends. Returns `None` if its length field may be damaged.
/// The length is trusted only if the written fields of its `CommandBatch` are consistent with it.
fn end_of_torn_entry(bytes: &Bytes, place: usize, log: &Checkpoint) -> Option<usize> {
    let (id, content, end) = Record::batch_header(bytes, place)?;
    let mut field = content.start;
    while field < content.end && !is_missing(bytes, field) {
        field = end_of_field(bytes, field).filter(|field| *field <= content.end)?;
    }
    (is_after_commit(log, id) && field > content.start).then_some(end)
}

/// Returns the offset at which the protobuf field that begins at the offset `place` ends. Returns `None` unless it is a
/// field of a `CommandBatch`: the version, or a command.
fn end_of_field(bytes: &[u8], place: usize) -> Option<usize> {
    let rest = &mut &bytes[place..];
    let length = match (decode_key(rest).ok()?, decode_varint(rest).ok()?) {
        ((1, WireType::Varint), _) => 0,
        ((2, WireType::LengthDelimited), length) => usize::try_from(length).ok()?,
        _ => return None,
    };
    (bytes.len() - rest.len()).checked_add(length)
}

/// Returns whether the sector that contains the offset `place` appears to be unwritten.
fn is_missing(bytes: &[u8], place: usize) -> bool {
    let mut sector = bytes.iter().skip(place / SECTOR * SECTOR).take(SECTOR);
    place >= bytes.len() || sector.all(|byte| *byte == 0)
}

fn type_at(bytes: &[u8], place: usize) -> Option<u32> {
    bytes.get(place..)?.first_chunk().copied().map(u32::from_be_bytes)
}

/// The complete record at `place`, if there is one.
fn record_at(bytes: &Bytes, place: usize) -> Option<(Record, usize)> {
    // These cheap checks rule out most offsets without decoding.
    let may_be = type_at(bytes, place)? <= CHECKPOINT;
    let is_zero = bytes[place..bytes.len().min(place + 32)]
        .iter()
        .all(|byte| *byte == 0);
    if !may_be || is_zero {
        return None;
    }
    Record::decode(&bytes.slice(place..)).ok()
}

/// Returns whether a disk sector in `range` appears to be unwritten: its part of `range` contains only zeros, and at
/// least `MIN_MISSING_ZEROS` of them.
fn lacks_a_sector(bytes: &[u8], range: Range<usize>) -> bool {
    (range.start / SECTOR..range.end.div_ceil(SECTOR)).any(|sector| {
        let from = range.start.max(sector * SECTOR);
        let to = range.end.min((sector + 1) * SECTOR);
        to - from >= MIN_MISSING_ZEROS && bytes[from..to].iter().all(|byte| *byte == 0)
    })
}
