//! The end of the log after a crash: tells an unfinished write from damage.
//!
//! One thread writes the log and waits for each flush. So a loss of power can damage only the last write. A write has the
//! commit index and then entries, or it has one record of another kind. If a complete record follows that
//! cannot be part of the same write, everything before it was flushed. Bytes that were not written read as zeros, up to the
//! end of their sector or of the file.
//!
//! An entry has the content of small files, and a file may contain log records. So records do not count if they lie inside an
//! entry whose beginning is intact, or if they contradict the log before them.
//!
//! Invariant: a flushed record is never removed, except when its damage looks exactly like an unfinished write: no later write can
//! be recognized, and the record seems longer than what was written or has a sector of zeros.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::record::{CHECKPOINT, COMMIT, Checkpoint, ENTRY, Record, Unreadable, VOTE};
use crate::types::LogId;

/// The bytes that a disk writes at once.
pub const SECTOR: usize = 512;

/// A complete record may begin with fewer zeros than this. So only this many zeros show that a sector is missing.
const MIN_MISSING_ZEROS: usize = 4;

/// What follows the last complete record of the newest file.
#[derive(Debug, PartialEq, Eq)]
pub enum Tail {
    /// Nothing, or the zeros that are written in advance.
    Unused,
    /// A part of the last write.
    Unfinished,
    /// A record that was flushed.
    Damaged,
}

/// Says what the bytes from `at` on are. No record can be read there. `log` is the result of the records before.
pub fn classify(bytes: &Bytes, at: usize, log: &Checkpoint) -> Tail {
    let Some(last) = bytes[at..].iter().rposition(|byte| *byte != 0) else {
        return Tail::Unused;
    };
    // The zeros behind the last write must not count as its missing sectors. But a checksum may end with a few zeros.
    let zeros = at + last + 1;
    let written = (zeros + MIN_MISSING_ZEROS - 1)
        .min(zeros.next_multiple_of(SECTOR))
        .min(bytes.len());
    match is_unfinished(bytes, at, written, log) {
        true => Tail::Unfinished,
        false => Tail::Damaged,
    }
}

/// What the complete records behind a damaged one have shown so far about the last write.
enum LastWrite {
    /// It has commit indexes, or nothing.
    Commits,
    /// It has entries.
    Entries,
    /// It has one record of another kind.
    Other,
}

/// Whether the bytes `at..written` can be part of one unfinished write.
fn is_unfinished(bytes: &Bytes, at: usize, written: usize, log: &Checkpoint) -> bool {
    // A type that is missing reads as that of a vote.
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

/// The complete records of this log in `range`, with their places. A record that cannot be read begins the range.
fn later_records(bytes: &Bytes, range: Range<usize>, log: &Checkpoint) -> Vec<(usize, Record)> {
    let (mut found, mut place) = (Vec::new(), range.start);
    let mut record_begins = true;
    while place < range.end {
        let mut series = Vec::new();
        while let Some((record, length)) = record_at(bytes, place) {
            series.push((place, record));
            place += length;
        }
        // A record of this log never touches one in a file's content: a header or a checksum is between them.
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

/// Whether the log can have this record at some later place.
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

/// Whether an entry can follow the committed one. A term has one leader.
fn is_after_commit(log: &Checkpoint, id: LogId) -> bool {
    log.committed.is_none_or(|committed| {
        let is_later_term = id.leader_id.term > committed.leader_id.term;
        id.index > committed.index && (id.leader_id == committed.leader_id || is_later_term)
    })
}

/// Where the incomplete entry at `place` ends. `None` if its length may be damaged: then the fields of its `CommandBatch` do
/// not fill this length, as far as they were written.
fn end_of_torn_entry(bytes: &Bytes, place: usize, log: &Checkpoint) -> Option<usize> {
    let (id, content, end) = Record::batch_header(bytes, place)?;
    let mut field = content.start;
    while field < content.end && !is_missing(bytes, field) {
        field = end_of_field(bytes, field).filter(|field| *field <= content.end)?;
    }
    (is_after_commit(log, id) && field > content.start).then_some(end)
}

/// Where the field of a `CommandBatch` that begins at `place` ends: its version, or a command.
fn end_of_field(bytes: &[u8], place: usize) -> Option<usize> {
    let rest = &mut &bytes[place..];
    let length = match (decode_key(rest).ok()?, decode_varint(rest).ok()?) {
        ((1, WireType::Varint), _) => 0,
        ((2, WireType::LengthDelimited), length) => usize::try_from(length).ok()?,
        _ => return None,
    };
    (bytes.len() - rest.len()).checked_add(length)
}

/// Whether the sector with this place was not written.
fn is_missing(bytes: &[u8], place: usize) -> bool {
    let mut sector = bytes.iter().skip(place / SECTOR * SECTOR).take(SECTOR);
    place >= bytes.len() || sector.all(|byte| *byte == 0)
}

fn type_at(bytes: &[u8], place: usize) -> Option<u32> {
    bytes.get(place..)?.first_chunk().copied().map(u32::from_be_bytes)
}

/// The complete record at `place`, if there is one.
fn record_at(bytes: &Bytes, place: usize) -> Option<(Record, usize)> {
    // Excludes most places quickly.
    let may_be = type_at(bytes, place)? <= CHECKPOINT;
    let is_zero = bytes[place..bytes.len().min(place + 32)]
        .iter()
        .all(|byte| *byte == 0);
    if !may_be || is_zero {
        return None;
    }
    Record::decode(&bytes.slice(place..)).ok()
}

/// Whether a sector is missing: its part inside `range` has only zeros.
fn lacks_a_sector(bytes: &[u8], range: Range<usize>) -> bool {
    (range.start / SECTOR..range.end.div_ceil(SECTOR)).any(|sector| {
        let from = range.start.max(sector * SECTOR);
        let to = range.end.min((sector + 1) * SECTOR);
        to - from >= MIN_MISSING_ZEROS && bytes[from..to].iter().all(|byte| *byte == 0)
    })
}
