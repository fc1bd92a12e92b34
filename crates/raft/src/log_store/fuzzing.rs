//! The fuzz target for recovering the end of the log. The fuzzer cannot guess checksums, so its input is not a raw
//! file. Instead it describes which records are written, and how they are then damaged. See `minfs::fuzzing`.

use std::path::Path;

use bytes::Bytes;

use super::chunks::replay;
use super::index::Index;
use super::record::{Checkpoint, FILE_FORMAT, Record};
use super::tail::SECTOR;
use crate::types::{Batch, Entry, EntryPayload, LeaderId, LogId, Vote};

const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };

/// The newest file of a log.
#[derive(Default)]
struct Draft {
    bytes: Vec<u8>,
    /// Where each record ends.
    ends: Vec<usize>,
    /// Where the last write begins.
    last_write: usize,
    entries: u64,
    /// Whether more entries may be added to the last write.
    is_open: bool,
}

impl Draft {
    fn add(&mut self, record: &Record) {
        record.encode(&mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    /// Writes as the log does: the commit index and entries, or one other record.
    fn write(&mut self, [kind, fill, length @ ..]: [u8; 4]) {
        let id = |index| LogId {
            leader_id: LEADER,
            index,
        };
        if kind % 4 == 0 {
            (self.last_write, self.is_open) = (self.bytes.len(), false);
            return self.add(&Record::Vote(Vote {
                leader_id: LEADER,
                committed: true,
            }));
        }
        if kind % 4 == 1 || !self.is_open {
            (self.last_write, self.is_open) = (self.bytes.len(), true);
            if let Some(last) = self.entries.checked_sub(1) {
                self.add(&Record::Commit(id(last)));
            }
        }
        let content = vec![fill; usize::from(u16::from_le_bytes(length)) % (3 * SECTOR)];
        self.add(&Record::Entry(Entry {
            log_id: id(self.entries),
            payload: EntryPayload::Normal(Batch(content.into())),
        }));
        self.entries += 1;
    }
}

/// Returns the offset at which the log would continue after a restart, or `None` if the file is refused as damaged.
fn end_of(file: Vec<u8>) -> Option<usize> {
    let mut index = Index::default();
    replay(&mut index, Path::new("log"), Bytes::from(file), true).ok()?;
    Some(index.end as usize)
}

/// Checks that a power loss during the last write preserves all earlier writes, and does not prevent a start. Other
/// damage is allowed to prevent a start.
pub fn log_tail(data: &[u8]) {
    let Some(([lost, flipped, a, b], rest)) = data.split_first_chunk() else {
        return;
    };
    let mut draft = Draft::default();
    draft.add(&Record::Checkpoint(Checkpoint {
        format: Some(FILE_FORMAT),
        ..Checkpoint::default()
    }));
    draft.write([0; 4]);
    rest.as_chunks()
        .0
        .iter()
        .take(8)
        .for_each(|step| draft.write(*step));
    let Draft {
        bytes,
        ends,
        last_write,
        ..
    } = draft;
    let at = usize::from(u16::from_le_bytes([*a, *b]));
    let zeros = [0; SECTOR + 7];
    assert_eq!(end_of([&bytes[..], &zeros].concat()), Some(bytes.len()));

    // Each bit of `lost` is a sector that did not reach the disk.
    let mut torn = [&bytes[..], &zeros].concat();
    for (place, byte) in torn.iter_mut().enumerate().skip(last_write) {
        if lost >> (place / SECTOR % 8) & 1 == 1 {
            *byte = 0;
        }
    }
    let cut = bytes[..last_write + at % (bytes.len() - last_write)].to_vec();
    for file in [torn, cut] {
        let end = end_of(file).expect("an unfinished write is no damage");
        assert!(end >= last_write && ends.contains(&end));
    }

    // Whatever the damage, replay must never return a record that was not written.
    let mut damaged = bytes.clone();
    let place = at % bytes.len();
    damaged[place] ^= flipped.max(&1);
    assert!(end_of(damaged).is_none_or(|end| end <= place && ends.contains(&end)));
    assert!(end_of([&bytes, rest].concat()).is_none_or(|end| end >= bytes.len()));
}
