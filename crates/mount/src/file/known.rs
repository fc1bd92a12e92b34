//! A small content cache for each open file. It holds the most recent small writes, or the whole content of a small
//! file.
//!
//! The kernel's pages are dropped on writes and unlocks, and a database rereads them immediately. This cache serves
//! those reads without a request to a server.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::prefetch::SMALL;
use super::ranges::within;
use crate::fs::Fs;

/// The maximum number of cached ranges of one file. Their total size is limited to [`SMALL`] bytes.
const MAX_PIECES: usize = 64;

/// The cached ranges with their file offsets, oldest first. Newer ranges override older ones, so eviction must start
/// with the oldest, or stale bytes would reappear.
#[derive(Default)]
pub(super) struct KnownRanges(VecDeque<(u64, Bytes, OwnedSemaphorePermit)>);

impl KnownRanges {
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn add(&mut self, fs: &Fs, offset: u64, data: &Bytes) {
        let Ok(room) = fs.known_bytes.clone().try_acquire_many_owned(data.len() as u32) else {
            return self.clear();
        };
        self.0
            .retain(|(at, old, _)| *at < offset || at + old.len() as u64 > offset + data.len() as u64);
        self.0.push_back((offset, data.clone(), room));
        while self.0.len() > MAX_PIECES
            || self.0.iter().map(|(_, data, _)| data.len() as u64).sum::<u64>() > SMALL
        {
            self.0.pop_front();
        }
    }

    /// Returns the cached data that overlaps `range`, oldest first, with its file offsets.
    pub(super) fn bytes_in(&self, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        let pieces = self.0.iter();
        pieces
            .filter_map(|(start, data, _)| {
                within(*start, data.len(), range).map(|(at, part)| (at, data.slice(part)))
            })
            .collect()
    }
}
