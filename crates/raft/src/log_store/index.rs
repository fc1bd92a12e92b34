//! The in-memory index of the log: which entries exist, and where each is stored. It is built by applying records, with
//! the same code for new records and for records that are read at startup.
//!
//! A *position* is a byte offset, counted over all records since the log was created.
//!
//! Invariants: the entries have consecutive indexes, and end with `state.last`. An entry stays in memory at least until
//! it is written.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use openraft::LogIdOptionExt;

use super::record::{Checkpoint, Record};
use crate::types::{Entry, EntryPayload, LeaderId, LogId};

/// The state of the log, the byte range of every entry in the log, and a cache of the newest entries.
#[derive(Default)]
pub struct Index {
    pub state: Checkpoint,
    /// The byte offset in the whole log at which the next record will begin.
    pub end: u64,
    /// The byte offsets in the whole log at which its files begin, oldest first.
    chunks: Vec<u64>,
    /// The number of records in the newest file.
    records: usize,
    /// The place of each entry, oldest first.
    places: VecDeque<Place>,
    /// The newest entries.
    cache: VecDeque<Entry>,
}

/// The byte range of an entry in the whole log.
struct Place {
    start: u64,
    end: u64,
    /// The leader that wrote the entry, if the entry is a batch of commands.
    batch_of: Option<LeaderId>,
}

/// Where an entry is.
pub enum EntryLocation<'a> {
    Memory(&'a Entry),
    /// The entry is at byte `offset` of a log file. That file begins at byte `chunk` of the whole log.
    Disk {
        chunk: u64,
        offset: u64,
    },
}

impl Index {
    /// Notes that the next record is the first record of a new file.
    pub fn begin_chunk(&mut self) {
        self.chunks.push(self.end);
        self.records = 0;
    }

    /// Returns the byte offset in the whole log at which the newest file begins, and the number of records in that
    /// file.
    pub fn newest_chunk(&self) -> (u64, usize) {
        (self.chunks.last().copied().unwrap_or(0), self.records)
    }

    /// Applies the next record, which has `length` bytes.
    ///
    /// # Errors
    /// The record breaks a rule of Raft. Nothing has changed.
    pub fn apply(&mut self, record: Record, length: usize) -> io::Result<()> {
        self.check(&record)?;
        let start = self.end;
        self.end += length as u64;
        self.records += 1;
        match record {
            Record::Vote(vote) => self.state.vote = Some(vote),
            Record::Commit(id) => self.state.committed = Some(id),
            Record::Checkpoint(state) => self.state = state,
            Record::Entry(entry) => {
                self.state.last = Some(entry.log_id);
                let is_batch = matches!(entry.payload, EntryPayload::Normal(_));
                self.places.push_back(Place {
                    start,
                    end: self.end,
                    batch_of: is_batch.then_some(entry.log_id.leader_id),
                });
                self.cache.push_back(entry);
            }
            Record::Truncate(last) => {
                let removed = self.count_after(last);
                self.places.truncate(self.places.len().saturating_sub(removed));
                self.cache.truncate(self.cache.len().saturating_sub(removed));
                self.state.last = self.state.last.min(last);
            }
            Record::Purge(id) => {
                // A snapshot of a later term replaces all entries, also those with a higher index.
                self.state.last = self.state.last.max(Some(id));
                self.state.purged = self.state.purged.max(Some(id));
                let kept = self.count_after(Some(id));
                self.places.drain(..self.places.len().saturating_sub(kept));
                self.cache.drain(..self.cache.len().saturating_sub(kept));
            }
        }
        Ok(())
    }

    fn check(&self, record: &Record) -> io::Result<()> {
        let Checkpoint {
            vote,
            last,
            committed,
            ..
        } = self.state;
        let (is_valid, otherwise) = match record {
            Record::Vote(new) => (Some(*new) >= vote, "the vote goes back"),
            Record::Entry(Entry { log_id, .. }) => (
                last.is_none_or(|last| last < *log_id && last.index + 1 == log_id.index),
                "an entry does not follow the last one",
            ),
            Record::Commit(id) => (
                (committed..=last).contains(&Some(*id)),
                "the commit index goes back or beyond the log",
            ),
            Record::Truncate(kept) => (
                *kept >= committed && (*kept < last) == (self.count_after(*kept) > 0),
                "the log is cut before its commit index, or at an entry of another log",
            ),
            Record::Checkpoint(new) => (
                self.places.is_empty() || new.last == last,
                "a checkpoint has another last entry",
            ),
            Record::Purge(_) => return Ok(()),
        };
        if !is_valid {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{otherwise}: {:?}", self.state),
            ));
        }
        Ok(())
    }

    fn count_after(&self, id: Option<LogId>) -> usize {
        self.state.last.next_index().saturating_sub(id.next_index()) as usize
    }

    /// Returns the range of the Raft log indexes of all stored entries.
    pub fn entries(&self) -> Range<u64> {
        let end = self.state.last.next_index();
        end - self.places.len() as u64..end
    }

    /// Returns the total size of the records that follow the entry with this index.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let next = self
            .places
            .get((index + 1).saturating_sub(self.entries().start) as usize);
        next.map_or(0, |place| self.end - place.start)
    }

    /// Returns the id of the entry with this index, if the log has that entry and it is a batch of commands.
    pub fn batch_id(&self, index: u64) -> Option<LogId> {
        let nth = index.checked_sub(self.entries().start)?;
        let leader = self.places.get(nth as usize)?.batch_of?;
        Some(LogId::new(leader, index))
    }

    /// Returns the location and record size of each entry in `wanted`. Indexes that are not in the log are skipped.
    pub fn find(&self, wanted: Range<u64>) -> impl Iterator<Item = (EntryLocation<'_>, usize)> {
        let all = self.entries();
        (wanted.start.max(all.start)..wanted.end.min(all.end)).map(move |index| {
            let nth = (index - all.start) as usize;
            let Place { start, end, .. } = self.places[nth];
            let place = match nth.checked_sub(self.first_cached()) {
                Some(cached) => EntryLocation::Memory(&self.cache[cached]),
                None => {
                    let chunk = self.chunks[self.chunk_of(start)];
                    EntryLocation::Disk {
                        chunk,
                        offset: start - chunk,
                    }
                }
            };
            (place, (end - start) as usize)
        })
    }

    fn first_cached(&self) -> usize {
        self.places.len() - self.cache.len()
    }

    fn chunk_of(&self, position: u64) -> usize {
        self.chunks.partition_point(|chunk| *chunk <= position) - 1
    }

    /// Drops the entries that end at or before the byte offset `position` from the cache. They must already be written
    /// to their files.
    pub fn evict(&mut self, position: u64) {
        while self
            .places
            .get(self.first_cached())
            .is_some_and(|place| place.end <= position)
        {
            self.cache.pop_front();
        }
    }

    /// Forgets the log files that precede the file with the oldest entry, and returns their byte offsets in the whole
    /// log, oldest first. The newest file always stays.
    pub fn take_unused_chunks(&mut self) -> Vec<u64> {
        let first = self.places.front().map_or(self.end, |place| place.start);
        self.chunks.drain(..self.chunk_of(first)).collect()
    }
}
