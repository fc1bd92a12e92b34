//! Reads a range of a patched block. Such a block consists of extents, which are byte ranges of stored blocks, with
//! zeros between them.
//!
//! If the read holds a memory permit, it fetches the whole range at once. Otherwise it streams each long extent like a
//! stored block, and fetches short extents together, up to [`MAX_BLOCK_BYTES`] at a time. Zeros use no memory.
//!
//! Invariant: while this read holds a memory permit, its reads of stored blocks never wait for another permit.

use std::ops::Range;
use std::sync::Arc;

use futures::future::try_join_all;
use minfs_proto::blocks::{CHUNK, MAX_BLOCK_BYTES};
use minfs_proto::v1::{Block, Extent};
use tokio::sync::Semaphore;

use super::read::{Piece, StoredRead};
use crate::files::hash::BlockData;
use crate::files::{Files, Permit, TransferError};

/// The maximum number of connections that one patched block uses at once. Fetches of small stored blocks are batched,
/// and do not count.
const CONNECTIONS: usize = 4;

/// A range of a patched block that is being read.
pub(in crate::files) struct PatchedRead {
    files: Arc<Files>,
    /// The patched block, reduced to the extents that overlap the requested range.
    pub(super) block: Block,
    is_sound: bool,
    /// The bytes that were not delivered yet.
    wanted: Range<u64>,
    /// The memory permit that covers all of `wanted`, if one was reserved.
    permit: Option<Permit>,
    /// The read that streams a long extent at the start of `wanted`, if there is one.
    streamed: Option<StoredRead>,
}

/// A byte range of a stored block, and the offset `at` where that range appears in the patched block.
#[derive(Debug, Clone, PartialEq)]
struct Slice<'b> {
    at: u64,
    stored: &'b Block,
    bytes: Range<u64>,
}

impl PatchedRead {
    pub(super) fn new(files: Arc<Files>, block: &Block, wanted: Range<u64>) -> Self {
        let touches =
            |it: &&Extent| it.offset < wanted.end && it.offset.saturating_add(it.length) > wanted.start;
        Self {
            files,
            block: Block {
                id: block.id,
                file: block.file.clone(),
                at: block.at,
                inode: block.inode,
                extents: block.extents.iter().filter(touches).cloned().collect(),
                ..Block::default()
            },
            is_sound: is_sound(block),
            wanted,
            permit: None,
            streamed: None,
        }
    }

    pub(super) fn left(&self) -> u64 {
        length(&self.wanted)
    }

    pub(super) async fn reserve(&mut self) -> Result<(), TransferError> {
        if self.permit.is_none() {
            self.permit = Some(self.files.permit(self.left()).await?);
        }
        Ok(())
    }

    pub(super) async fn request(&mut self) {
        self.begin_long_extent();
        if let Some(read) = &mut self.streamed {
            read.request().await;
        }
    }

    pub(super) async fn next(&mut self) -> Result<Piece, TransferError> {
        if !self.is_sound {
            let why = format!("the extents of block {} do not fit into it", self.block.id);
            return Err(TransferError::DataServers(why));
        }
        self.begin_long_extent();
        let piece = match &mut self.streamed {
            Some(read) => read.next().await?,
            None => Piece {
                data: self.assemble(self.window()).await?,
                permit: self.permit.take(),
            },
        };
        self.streamed.take_if(|read| read.left() == 0);
        self.wanted.start += piece.data.length;
        Ok(piece)
    }

    /// Starts a streaming read in `streamed` if the next wanted bytes belong to a long extent.
    fn begin_long_extent(&mut self) {
        if self.is_sound && self.permit.is_none() && self.streamed.is_none() {
            let first = slices(&self.block, &self.wanted).next();
            let long =
                first.filter(|it| it.at == self.wanted.start && length(&it.bytes) > MAX_BLOCK_BYTES as u64);
            self.streamed = long.map(|long| self.read(long.stored, long.bytes));
        }
    }

    /// Returns the next range to assemble, limited to what may be in memory at once.
    fn window(&self) -> Range<u64> {
        let mut sum = 0;
        let mut beyond = slices(&self.block, &self.wanted).filter(|slice| {
            sum += length(&slice.bytes);
            self.permit.is_none() && sum > MAX_BLOCK_BYTES as u64
        });
        self.wanted.start..beyond.next().map_or(self.wanted.end, |slice| slice.at)
    }

    async fn assemble(&self, window: Range<u64>) -> Result<BlockData, TransferError> {
        let slices: Vec<Slice<'_>> = slices(&self.block, &window).collect();
        let fetches = fetches(&slices);
        let connections = Semaphore::new(CONNECTIONS);
        let mut reads = Vec::with_capacity(fetches.len());
        for Slice { stored, bytes, .. } in &fetches {
            let mut read = self.read(stored, bytes.clone()).of_layer();
            let connections = &connections;
            let is_small = stored.size <= CHUNK as u64;
            reads.push(async move {
                let _connection = if is_small {
                    None
                } else {
                    connections.acquire().await.ok()
                };
                read.rest().await
            });
        }
        let fetched = try_join_all(reads).await?;
        let mut data = BlockData::default();
        for slice in slices {
            data.push_zeros(slice.at - window.start - data.length);
            // The fetched ranges are sorted and do not overlap, so the last range that starts at or before this slice
            // contains it.
            let index = fetches.partition_point(|fetch| fetch.place() <= slice.place()) - 1;
            let whole = fetched[index].data.clone();
            data.append(whole.part(fetches[index].bytes.start, &slice.bytes));
        }
        data.push_zeros(length(&window) - data.length);
        Ok(data)
    }

    fn read(&self, stored: &Block, bytes: Range<u64>) -> StoredRead {
        // Renewing an expired ticket requires the file that the block belongs to.
        let stored = Block {
            file: self.block.file.clone(),
            at: self.block.at,
            inode: self.block.inode,
            ..stored.clone()
        };
        StoredRead::new(self.files.clone(), stored, bytes)
    }
}

impl Slice<'_> {
    fn place(&self) -> (u64, u64) {
        (self.stored.id, self.bytes.start)
    }
}

fn length(bytes: &Range<u64>) -> u64 {
    bytes.end - bytes.start
}

/// Whether the extents are in order, inside the block, and inside their stored blocks.
fn is_sound(block: &Block) -> bool {
    let end = block.extents.iter().try_fold(0, |end, extent| {
        let stored = extent.stored.as_ref()?;
        let has_all = stored.content.is_empty() || stored.content.len() as u64 == stored.size;
        let fits = extent.stored_offset.checked_add(extent.length)? <= stored.size;
        let is_sound = extent.offset >= end && extent.length > 0 && fits && has_all;
        extent.offset.checked_add(extent.length).filter(|_| is_sound)
    });
    end.is_some_and(|end| end <= block.size)
}

/// Returns, in order, the slices of stored blocks that supply the bytes `range` of a patched block. The block must have
/// passed `is_sound`.
fn slices<'b>(block: &'b Block, range: &Range<u64>) -> impl Iterator<Item = Slice<'b>> + use<'b> {
    let range = range.clone();
    block.extents.iter().filter_map(move |extent| {
        let at = extent.offset.max(range.start);
        let end = range.end.min(extent.offset + extent.length);
        let stored = extent.stored.as_ref().filter(|_| at < end)?;
        let start = extent.stored_offset + (at - extent.offset);
        let bytes = start..start + (end - at);
        Some(Slice { at, stored, bytes })
    })
}

/// Plans the reads for `slices`, sorted by [`Slice::place`]. Nearby slices of one stored block are merged into a single
/// read that includes the gap between them. They are merged only if that at most doubles the bytes read, or if the
/// stored block is read whole anyway.
fn fetches<'b>(slices: &[Slice<'b>]) -> Vec<Slice<'b>> {
    let mut fetches = slices.to_vec();
    fetches.sort_by_key(Slice::place);
    // The budget for reading gaps: the wanted bytes so far, minus the gap bytes that were already included.
    let mut spare = fetches.first().map_or(0, |first| length(&first.bytes));
    fetches.dedup_by(|next, last| {
        let gap = next.bytes.start.saturating_sub(last.bytes.end);
        spare += length(&next.bytes);
        let is_near = gap <= spare.min(CHUNK as u64) || next.stored.size <= CHUNK as u64;
        let joins = next.stored.id == last.stored.id && is_near;
        if joins {
            spare = spare.saturating_sub(gap);
            last.bytes.end = last.bytes.end.max(next.bytes.end);
        }
        joins
    });
    fetches
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A block of 4 MiB. Each extent: its offset and length, and the id, size and offset of its stored block.
    fn patched(extents: &[(u64, u64, u64, u64, u64)]) -> Block {
        let extents = extents
            .iter()
            .map(|&(offset, length, id, size, stored_offset)| Extent {
                offset,
                length,
                stored: Some(Block {
                    id,
                    size,
                    ..Block::default()
                }),
                stored_offset,
            });
        Block {
            size: 4 << 20,
            extents: extents.collect(),
            ..Block::default()
        }
    }

    #[test]
    fn near_neighbours_are_fetched_together() {
        const BASE: u64 = 4 << 20;
        let block = patched(&[
            (0, 5000, 1, BASE, 0),
            (5000, 100, 2, 9000, 8000),
            (5100, 4900, 1, BASE, 5100),
            (10_000, 100, 2, 9000, 0),
            (900_000, 1000, 1, BASE, 900_000),
        ]);
        let slices: Vec<_> = slices(&block, &(10..900_500)).collect();
        let fetches = fetches(&slices).into_iter().map(|it| (it.stored.id, it.bytes));
        let expected = [(1, 10..10_000), (1, 900_000..900_500), (2, 0..8100)];
        assert_eq!(fetches.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn extents_that_do_not_fit_are_noticed() {
        assert!(is_sound(&patched(&[])) && is_sound(&patched(&[(0, 5, 1, 9, 4), (5, 5, 2, 5, 0)])));
        for extents in [
            &[(0, 5, 1, 9, 5)][..],
            &[(0, 5, 1, 9, 0), (4, 5, 2, 5, 0)],
            &[((4 << 20) - 1, 2, 1, 9, 0)],
            &[(u64::MAX, 2, 1, 9, 0)],
            &[(0, 2, 1, 9, u64::MAX)],
            &[(0, 0, 1, 9, 0)],
        ] {
            assert!(!is_sound(&patched(extents)), "{extents:?}");
        }
    }
}
