//! The end of the log after a crash: tells an unfinished write from damage.
//!
//! One thread writes the log and waits for each flush. So a loss of power can damage only the last write. A write has the
//! commit index and then entries, or it has one record of another kind. If a complete record follows that
//! cannot be part of the same write, everything before it was flushed. Bytes that were not written read as zeros, up to the
//! end of their sector or of the file.
//!
//! Invariant: a flushed record is never removed, except when its damage looks exactly like an unfinished write: no later write can
//! be recognized, and the record seems longer than what was written or has a sector of zeros.

use std::ops::Range;

use bytes::Bytes;

use super::record::{CHECKPOINT, COMMIT, ENTRY, Record, Unreadable, VOTE};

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

/// Says what the bytes from `at` on are. No record can be read there.
pub fn classify(bytes: &Bytes, at: usize) -> Tail {
    let Some(last) = bytes[at..].iter().rposition(|byte| *byte != 0) else {
        return Tail::Unused;
    };
    // The zeros behind the last write must not count as its missing sectors. But a checksum may end with a few zeros.
    let zeros = at + last + 1;
    let written = (zeros + MIN_MISSING_ZEROS - 1)
        .min(zeros.next_multiple_of(SECTOR))
        .min(bytes.len());
    match is_unfinished(bytes, at, written) {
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
fn is_unfinished(bytes: &Bytes, at: usize, written: usize) -> bool {
    // A type that is missing reads as that of a vote.
    let mut last_write = match type_at(bytes, at) {
        None | Some(VOTE | COMMIT | CHECKPOINT) => LastWrite::Commits,
        Some(ENTRY) => LastWrite::Entries,
        Some(_) => LastWrite::Other,
    };
    let mut next = None;
    let mut place = at + 1;
    while place < written {
        let Some((record, length)) = record_at(bytes, place) else {
            place += 1;
            continue;
        };
        next = next.or(Some(place));
        place += length;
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

fn type_at(bytes: &[u8], place: usize) -> Option<u32> {
    bytes[place..].first_chunk().copied().map(u32::from_be_bytes)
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
