//! Counts the bytes in the holes of a sparse file, so that `stat` can report `st_blocks`.

use minfs_proto::ids::BlockId;

use super::layout::block_size_of;
use crate::domain::state::Entry;
use crate::domain::tables::ReadTables;

/// The maximum number of records that are read for one file, because holes are counted for every `stat` and every entry
/// of a listing. The unread rest of the file counts as data.
const MAX_READS: usize = 512;

/// Returns the number of bytes in the holes of `file`. For a very fragmented file the result may be too low.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn holes<T: ReadTables>(tables: &T, file: &Entry) -> Result<u64, T::Error> {
    // Skip a file with uneven block sizes: finding the offsets of its pieces would require reading its block runs, and
    // it will be rewritten soon anyway.
    if !file.is_patched() || file.is_uneven() {
        return Ok(0);
    }
    let block_size = block_size_of(tables, file)?.unwrap_or(0);
    let mut left = file.size;
    let mut holes = 0_u64;
    let mut reads = 0..MAX_READS;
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
