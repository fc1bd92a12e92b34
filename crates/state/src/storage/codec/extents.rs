//! Encodes the records of patched blocks, which consist of byte ranges (extents) of other blocks. Added in format 13.

use minfs_proto::ids::{BlockId, ID_LIMIT};
use minfs_proto::raft as pb;
use prost::Message;

use super::{decode, encode};
use crate::domain::state::{BlockRun, Extent};
use crate::storage::StorageError;

/// The extents of one patched block, whose number is in the record's key. The lists are parallel: each has one element
/// per extent.
#[derive(Clone, PartialEq, Message)]
struct ExtentsRecord {
    /// The distance in bytes from the end of the previous extent, or from the start of the block for the first extent.
    #[prost(uint64, repeated, tag = "1")]
    gaps: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    lengths: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    stored: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    stored_offsets: Vec<u64>,
}

pub fn encode_extents(extents: &[Extent]) -> Vec<u8> {
    let mut record = ExtentsRecord::default();
    let mut end = 0;
    for extent in extents {
        record.gaps.push(extent.offset - end);
        record.lengths.push(extent.length);
        record.stored.push(extent.stored.0);
        record.stored_offsets.push(extent.stored_offset);
        end = extent.offset + extent.length;
    }
    encode(&record)
}

pub fn decode_extents(bytes: &[u8]) -> Result<Vec<Extent>, StorageError> {
    let record: ExtentsRecord = decode("extents", bytes)?;
    let mut end = 0_u64;
    let extent = |index: usize| {
        let offset = end.checked_add(record.gaps[index])?;
        let length = *record.lengths.get(index)?;
        end = offset.checked_add(length)?;
        Some(Extent {
            offset,
            length,
            stored: BlockId(*record.stored.get(index)?),
            stored_offset: *record.stored_offsets.get(index)?,
        })
    };
    let extents: Option<_> = (0..record.gaps.len()).map(extent).collect();
    extents.ok_or_else(|| StorageError::Corrupt("extents: invalid record".to_owned()))
}

/// Decodes a block run that lists no DataServers. That is valid only for patched blocks, which consist of byte ranges
/// of other blocks. For any other blocks the record is corrupt.
pub(super) fn patched_run(run: &pb::BlockRun) -> Result<BlockRun, StorageError> {
    let first = BlockId(run.first);
    let count = run.count;
    if !first.is_patched() || count > ID_LIMIT.saturating_sub(first.0) {
        let why = format!("block run: {count} blocks from {first} have no DataServers");
        return Err(StorageError::Corrupt(why));
    }
    Ok(BlockRun {
        scheme: None,
        first,
        count,
        block_size: run.block_size,
        replication: run.replication,
        servers: Vec::new(),
    })
}
