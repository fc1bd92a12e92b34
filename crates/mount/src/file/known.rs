//! Bytes of an open file that need no server: those of its last small writes, or all of a small file. The kernel drops its pages
//! at each write and each unlock, and a database reads them again at once.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::ranges::within;
use super::small::SMALL;
use crate::fs::Fs;

/// The most pieces of one file. Together they have [`SMALL`] bytes at most.
const MAX_PIECES: usize = 64;

/// Pieces by their offsets. A later one covers an earlier one, so only the oldest may go.
#[derive(Default)]
pub(super) struct Known(VecDeque<(u64, Bytes, OwnedSemaphorePermit)>);

impl Known {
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

    /// The bytes in `range`, the oldest first.
    pub(super) fn bytes_in(&self, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        let pieces = self.0.iter();
        pieces
            .filter_map(|(start, data, _)| {
                within(*start, data.len(), range).map(|(at, part)| (at, data.slice(part)))
            })
            .collect()
    }
}
