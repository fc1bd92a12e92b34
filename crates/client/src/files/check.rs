//! Compares the answers of DataServers with the writer's checksum. Every transport calls [`check`] before it delivers
//! a byte.
//!
//! An answer carries two things. The checksums of the bytes that were sent reveal damage on the way. The
//! [remainder](minfs_proto::data::checksum::remainder) ties those checksums to the one in the metadata, and so reveals a
//! replica that is wrong but consistent in itself.

use std::ops::Range;

use minfs_proto::data::checksum;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;

use super::TransferError;
use super::attempt::ReadFailure;

/// Returns whether `block` is a replica, and `range` covers all of it. A reader can compare such bytes directly with the
/// writer's checksum.
pub(super) fn is_whole_block(block: &Block, range: &Range<u64>) -> bool {
    *range == (0..block.size) && BlockId(block.id).shard().is_none()
}

/// Checks that the bytes `range` of the replica or shard `block`, whose CRC-32C is `crc32c`, are the writer's.
/// `remainder` is what the DataServer has sent. A block that is not sealed passes.
pub(super) fn check(
    block: &Block,
    range: &Range<u64>,
    crc32c: u32,
    remainder: Option<u32>,
) -> Result<(), ReadFailure> {
    let Some(expected) = block.crc32c else {
        return Ok(());
    };
    let sent = if is_whole_block(block, range) {
        0
    } else {
        remainder.ok_or(ReadFailure::Unproven)?
    };
    if sent != checksum::remainder(expected, crc32c, block.size - range.end) {
        let id = BlockId(block.id).whole();
        return Err(ReadFailure::Mismatch(format!(
            "block {id} does not match its writer's checksum"
        )));
    }
    Ok(())
}

/// The failure for bytes that differ from the checksum with which the DataServer sent them.
pub(super) fn damaged_on_the_way(block: u64, at: u64) -> ReadFailure {
    ReadFailure::Mismatch(format!(
        "block {} was damaged on its way, at byte {at}",
        BlockId(block).whole()
    ))
}

/// The error for a read of a disputed block.
#[doc(hidden)]
pub fn disputed(block: u64) -> TransferError {
    TransferError::Damaged(format!(
        "block {block} is disputed, because a replica may be wrong: run `minfs fsck --deep`"
    ))
}
