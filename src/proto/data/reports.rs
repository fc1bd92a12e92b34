//! Encodes and decodes `ReportBlocks`: a heartbeat that lists only a DataServer's changed blocks, plus a digest of all
//! its blocks.
//!
//! The leader trusts its own list of the DataServer's blocks only while the list's digest matches the reported digest.
//! A lost, repeated or late report therefore does no harm, except that the DataServer must list all its blocks again.

use std::ops::RangeInclusive;

use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::admin::{BlockRange, ReportBlocksRequest, ReportBlocksResponse};
use crate::dfs::{HeartbeatRequest, HeartbeatResponse};

/// The maximum number of blocks in one page of a full listing, and also of changed blocks in one report.
pub const MAX_BLOCKS: usize = 65_536;

/// The maximum size of a request in bytes. It fits a full page and the same number of changes, at ten bytes per block.
pub const MAX_BYTES: usize = 2 << 20;

/// Returns one block's contribution to a DataServer's digest, which is the wrapping sum of these values.
pub fn digest_of(block: u64, is_corrupt: bool) -> u64 {
    xxh3_64_with_seed(&block.to_le_bytes(), is_corrupt.into())
}

/// The decoded block lists of one report from a DataServer. All lists are sorted in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockChanges {
    /// The sequence number, which increases with each report of a DataServer process.
    pub sequence: u64,
    /// The ids of blocks that the DataServer stores intact.
    pub good: Vec<u64>,
    /// The ids of blocks that are damaged on the DataServer.
    pub corrupt: Vec<u64>,
    /// The ids of blocks that are gone from the DataServer.
    pub gone: Vec<u64>,
    /// A range of block ids for which this report lists every block that the DataServer has.
    pub page: Option<RangeInclusive<u64>>,
    /// The digest of all blocks on the DataServer. See [`digest_of`].
    pub digest: u64,
    /// The range from the lowest to the highest block id on the DataServer, or `None` if it has no blocks.
    pub held: Option<RangeInclusive<u64>>,
}

impl ReportBlocksRequest {
    /// Encodes a report. The block list in `heartbeat` must be empty, because `changes` replaces it.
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
        }
    }

    /// Decodes the request into its heartbeat and its block changes. Returns `None` if it is malformed.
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
    /// Decodes the embedded heartbeat response. Returns `None` if it is malformed.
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
