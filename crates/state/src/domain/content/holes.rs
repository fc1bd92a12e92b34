//! Counts the bytes of a file that are stored nowhere, for `st_blocks`.

use minfs_proto::ids::BlockId;

use super::layout::block_size_of;
use crate::domain::state::{Entry, EntryKind};
use crate::domain::tables::ReadTables;

/// Each `stat` and each name of a listing counts them, so it reads so many records at most. The rest counts as data.
const MAX_READS: usize = 512;

/// The bytes in the holes of a file, or fewer.
///
/// # Errors
/// Those of the tables.
pub fn holes<T: ReadTables>(tables: &T, file: &Entry) -> Result<u64, T::Error> {
    // An uneven file is rewritten soon, and only its records know where its pieces begin.
    if !file.is_patched() || matches!(file.kind, EntryKind::File { uneven: true, .. }) {
        return Ok(0);
    }
    let block_size = block_size_of(tables, file)?.unwrap_or(0);
    let (mut left, mut holes, mut reads) = (file.size, 0_u64, 0..MAX_READS);
    for piece in file.pieces() {
        let mut bytes = left.min(piece.count.saturating_mul(block_size));
        left -= bytes;
        let mut blocks = piece.blocks();
        while piece.first.is_patched() && !blocks.is_empty() {
            if reads.next().is_none() {
                return Ok(holes);
            }
            let next = tables.next_extents(blocks.clone())?;
            let (BlockId(last), extents) = next.unwrap_or((BlockId(blocks.end - 1), Vec::new()));
            let passed = bytes.min((last + 1 - blocks.start).saturating_mul(block_size));
            holes += passed.saturating_sub(extents.iter().map(|extent| extent.length).sum());
            (bytes, blocks.start) = (bytes - passed, last + 1);
        }
    }
    Ok(holes)
}
