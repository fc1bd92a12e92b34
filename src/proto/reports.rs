//! The call `ReportBlocks`: a heartbeat with the blocks that have changed, and a digest of all.
//!
//! The leader relies on its list of a DataServer's blocks only while both have the same digest. So a lost, repeated or late report
//! costs a new list, and nothing else.

use std::ops::RangeInclusive;

use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::admin::{BlockRange, ReportBlocksRequest, ReportBlocksResponse};
use crate::dfs::{HeartbeatRequest, HeartbeatResponse};

/// The most blocks of a page, and the most changed blocks of a report.
pub const MAX_BLOCKS: usize = 65_536;

/// The largest request, in bytes: a page and as many changes, with ten bytes for each.
pub const MAX_BYTES: usize = 2 << 20;

/// What a block adds to the digest of its DataServer. The sum wraps.
pub fn digest_of(block: u64, is_corrupt: bool) -> u64 {
    xxh3_64_with_seed(&block.to_le_bytes(), is_corrupt.into())
}

/// What a DataServer says of its blocks. All lists are ascending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockChanges {
    /// Grows with each report of a process.
    pub sequence: u64,
    /// Blocks that it has.
    pub good: Vec<u64>,
    /// Blocks that are damaged.
    pub corrupt: Vec<u64>,
    /// Blocks that it does not have.
    pub gone: Vec<u64>,
    /// It has no other blocks in this range.
    pub page: Option<RangeInclusive<u64>>,
    /// Of all its blocks, see [`digest_of`].
    pub digest: u64,
    /// From its lowest block to its highest.
    pub held: Option<RangeInclusive<u64>>,
}

impl ReportBlocksRequest {
    /// `heartbeat` has no lists of blocks.
    pub fn new(heartbeat: &HeartbeatRequest, changes: &BlockChanges) -> Self {
        let differences = |list: &[u64]| {
            let before = std::iter::once(&0).chain(list);
            Vec::from_iter(list.iter().zip(before).map(|(block, before)| block - before))
        };
        let range = |range: &Option<RangeInclusive<u64>>| {
            let (first, last) = range.clone()?.into_inner();
            Some(BlockRange { first, last })
        };
        ReportBlocksRequest {
            heartbeat: heartbeat.encode_to_vec(),
            sequence: changes.sequence,
            good: differences(&changes.good),
            corrupt: differences(&changes.corrupt),
            gone: differences(&changes.gone),
            page: range(&changes.page),
            digest: changes.digest,
            held: range(&changes.held),
            encryption: None,
            known_at: Vec::new(),
        }
    }

    /// What it was made of. `None`: it is malformed.
    pub fn into_parts(self) -> Option<(HeartbeatRequest, BlockChanges)> {
        let numbers = |mut list: Vec<u64>| {
            let mut sum = 0_u64;
            for number in &mut list {
                sum = sum.checked_add(*number)?;
                *number = sum;
            }
            list.dedup();
            Some(list)
        };
        let range = |range: Option<BlockRange>| match range {
            Some(BlockRange { first, last }) => (first <= last).then_some(Some(first..=last)),
            None => Some(None),
        };
        let changes = BlockChanges {
            sequence: self.sequence,
            good: numbers(self.good)?,
            corrupt: numbers(self.corrupt)?,
            gone: numbers(self.gone)?,
            page: range(self.page)?,
            digest: self.digest,
            held: range(self.held)?,
        };
        Some((HeartbeatRequest::decode(&self.heartbeat[..]).ok()?, changes))
    }
}

impl ReportBlocksResponse {
    /// The answer to the heartbeat. `None`: it is malformed.
    pub fn heartbeat(&self) -> Option<HeartbeatResponse> {
        HeartbeatResponse::decode(&self.answer[..]).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_comes_back_as_it_was_unless_it_is_malformed() {
        let heartbeat = HeartbeatRequest {
            data_server_id: "ds-1".to_owned(),
            ..HeartbeatRequest::default()
        };
        let changes = BlockChanges {
            sequence: 7,
            good: vec![0, 5, u64::MAX],
            corrupt: vec![3],
            gone: vec![9, 10],
            page: Some(0..=5),
            digest: 1,
            held: Some(0..=u64::MAX),
        };
        let request = ReportBlocksRequest::new(&heartbeat, &changes);
        assert_eq!(request.gone, [9, 1]);
        assert_eq!(request.clone().into_parts(), Some((heartbeat, changes)));
        let spoilers: [fn(&mut ReportBlocksRequest); 3] = [
            |it| it.good.push(1),
            |it| it.page = Some(BlockRange { first: 2, last: 1 }),
            |it| it.heartbeat.push(0x80),
        ];
        for spoil in spoilers {
            let mut spoiled = request.clone();
            spoil(&mut spoiled);
            assert_eq!(spoiled.into_parts(), None);
        }
    }

    #[test]
    fn the_digest_of_a_block_never_changes() {
        let digests = [digest_of(1, false), digest_of(1, true)];
        assert_eq!(digests, [0x2fbc_5935_64db_792e, 0x8567_1091_eda7_5eb5]);
    }
}
