//! Makes room for a [`Patch`] that was refused because its file has too many extents or pieces.
//!
//! The cheap way comes first: the small stored blocks of a patched block are merged into one, and pieces are folded by the
//! servers. If that is not enough, whole blocks are written again.
//!
//! Invariant: a compaction names the blocks that it has read, so it is refused if another writer has changed them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use minfs_proto::causes::Cause;
use minfs_proto::limits::MAX_LAYERS;
use minfs_proto::v1::Wishes;
use minfs_proto::v1::{self, Block, ExpectedBlock, Extent, Write};

use super::Result;
use super::patch::{Patch, Staged, placed, range_of, send};
use crate::files::blocks::{NotStored, Payload};
use crate::files::read::Listing;
use crate::files::{Files, Opened, TransferError};
use crate::{Error, Reason, Session};

/// A file with too many pieces is compacted in stretches of up to so many blocks.
const STRETCH: usize = 64;

/// How often the servers are asked to fold before blocks are written again. A patch of the most ranges needs a few times.
const MAX_FOLDS: u32 = 8;

/// A merge leaves at most so many stored blocks as they are.
const UNMERGED: usize = MAX_LAYERS / 2;

/// The cheap ways that were taken for one patch.
#[derive(Default)]
pub(super) struct Tried {
    /// The blocks that were merged, by their first bytes.
    merged: BTreeSet<u64>,
    folds: u32,
}

fn compaction_for(patch: &Patch) -> Write {
    Write {
        file: patch.write.file.clone(),
        amends: patch.write.amends,
        is_same_save: patch.write.is_same_save,
        compacts: true,
        ..Write::default()
    }
}

impl Files {
    /// Removes the cause of `refusal`, or a part of it. Returns the outcome of `patch` if that has happened with it.
    pub(super) async fn compact(
        &self,
        session: &Session,
        patch: &Patch,
        refusal: &Error,
        tried: &mut Tried,
    ) -> Result<Option<v1::Written>> {
        let file = patch.write.file.clone().unwrap_or_default();
        let Some(Cause::Fragmented { offset }) = refusal.refusal_cause() else {
            if tried.folds < MAX_FOLDS {
                tried.folds += 1;
                let folded = send(session, compaction_for(patch), &Staged::default(), patch.time).await;
                return or_next_way(folded);
            }
            let opened = self.open_handle(file).await?;
            let range = most_broken(&opened).await?.ok_or_else(|| refusal.clone())?;
            return self.write_again(session, patch, &opened, range).await;
        };
        let byte = v1::ByteRange::from(offset..offset.saturating_add(1));
        let opened = self.open_with(file, Listing::Range(byte)).await?;
        let place = opened.block_at(offset).await?.ok_or_else(|| refusal.clone())?;
        let block = opened.blocks().iter().find(|block| block.id == place.id);
        match block
            .map(small_extents)
            .filter(|small| !small.is_empty())
            .zip(block)
        {
            Some((small, block)) if tried.merged.insert(place.offset) => {
                or_next_way(self.merge(session, patch, (block, place.offset), small).await)
            }
            Some(_) | None => {
                let range = place.offset..place.offset + place.size;
                self.write_again(session, patch, &opened, range).await
            }
        }
    }

    /// Copies `extents` of the block at `start` into one new stored block.
    async fn merge(
        &self,
        session: &Session,
        patch: &Patch,
        (block, start): (&Block, u64),
        mut extents: Vec<Extent>,
    ) -> Result<v1::Written> {
        let (mut size, mut places) = (0, Vec::new());
        for extent in &mut extents {
            places.push((start + extent.offset, size..size + extent.length));
            (extent.offset, size) = (size, size + extent.length);
        }
        let packed = Block {
            size,
            extents,
            ..block.clone()
        };
        let (data, mut staged) = (self.read_block(&packed, 0..size).await?, Staged::default());
        for allocated in self
            .allocate_for(patch, vec![(size, Wishes::default())], &mut staged)
            .await?
        {
            for (block, within) in placed(&allocated) {
                let part = data.slice(within.start as usize..within.end as usize);
                let stored = self.write_block(block.clone(), allocated.replication, Payload::new(part));
                stored.await.map_err(NotStored::into_refusal)?;
            }
            let ranges = places.iter().cloned();
            staged
                .ranges
                .extend(ranges.map(|(at, within)| range_of(&allocated, Some(at), within)));
        }
        let mut write = compaction_for(patch);
        write.expected.push(ExpectedBlock {
            offset: start,
            id: block.id,
        });
        send(session, write, &staged, patch.time).await
    }

    /// Writes whole blocks again.
    async fn write_again(
        &self,
        session: &Session,
        patch: &Patch,
        opened: &Opened,
        mut range: Range<u64>,
    ) -> Result<Option<v1::Written>> {
        // A block that is cut keeps all its stored bytes, so its rest is written in the same step.
        let cut = patch
            .write
            .truncate
            .filter(|size| range.start < *size && *size < range.end);
        let cut = cut.filter(|_| patch.content.is_empty() && patch.write.ranges.is_empty());
        range.end = cut.unwrap_or(range.end);
        let mut write = match cut {
            Some(_) => patch.write.clone(),
            None => compaction_for(patch),
        };
        let mut at = range.start;
        while at < range.end
            && let Some(block) = opened.block_at(at).await?
        {
            write.expected.push(ExpectedBlock {
                offset: at,
                id: block.id,
            });
            at = block.offset + block.size;
        }
        let (mut staged, size) = (Staged::default(), range.end - range.start);
        for allocated in self
            .allocate_for(patch, vec![(size, Wishes::default())], &mut staged)
            .await?
        {
            for (block, within) in placed(&allocated) {
                let data = opened.read_at(range.start + within.start, block.size as usize);
                let stored =
                    self.write_block(block.clone(), allocated.replication, Payload::new(data.await?));
                stored.await.map_err(NotStored::into_refusal)?;
            }
            staged
                .ranges
                .push(range_of(&allocated, Some(range.start), 0..size));
        }
        let written = send(session, write, &staged, patch.time).await?;
        Ok(cut.map(|_| written))
    }
}

/// A cheap way may be refused for the same reason as the patch. The patch is then tried again, and takes the next way.
fn or_next_way(compacted: Result<v1::Written, TransferError>) -> Result<Option<v1::Written>> {
    match compacted {
        Err(error) if !matches!(error.reason(), Some(Reason::Fragmented | Reason::TooManyPieces)) => {
            Err(error)
        }
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Chooses the extents to merge, from the smallest layers on. It adds a layer while too many would be left, or while the layer is
/// smaller than the chosen ones together. So a byte is copied only a few times. An empty result: write the whole block again.
fn small_extents(block: &Block) -> Vec<Extent> {
    let id_of = |extent: &Extent| extent.stored.as_ref().map_or(0, |stored| stored.id);
    let mut used = BTreeMap::<u64, u64>::new();
    for extent in &block.extents {
        *used.entry(id_of(extent)).or_default() += extent.length;
    }
    let mut layers = Vec::from_iter(used.into_iter().map(|(id, bytes)| (bytes, id)));
    layers.sort_unstable();
    let (mut merged, mut sum) = (BTreeSet::new(), 0);
    for (at, &(bytes, id)) in layers.iter().enumerate() {
        if layers.len() - at <= UNMERGED && bytes > sum - sum / 5 {
            break;
        }
        merged.insert(id);
        sum += bytes;
    }
    // With few layers, the extents or the covered bytes are too many. A merge does not help that.
    let helps = layers.len() > UNMERGED && sum < block.size / 2;
    let small = block
        .extents
        .iter()
        .filter(|extent| helps && merged.contains(&id_of(extent)));
    small.cloned().collect()
}

/// The bytes of the stretch with the most pieces. `None`: none would have fewer if it were written again.
async fn most_broken(opened: &Opened) -> Result<Option<Range<u64>>> {
    let (mut best, mut most) = (None, 1);
    let (mut at, mut last_id) = (0, 0);
    while at < opened.node().size && most < STRETCH / 2 {
        let mut starts = Vec::new();
        for _ in 0..STRETCH {
            let Some(block) = opened.block_at(at).await? else {
                at = u64::MAX;
                break;
            };
            starts.extend((block.id != last_id + 1).then_some(block.offset));
            (at, last_id) = (block.offset + block.size, block.id);
        }
        if let [first, .., last] = starts[..]
            && starts.len() - 1 > most
        {
            (best, most) = (Some(first..last), starts.len() - 1);
        }
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_writes_each_byte_again_a_few_times() {
        const LINE: u64 = 200;
        let extent = |offset, length, id| Extent {
            offset,
            length,
            stored: Some(Block {
                id,
                ..Block::default()
            }),
            stored_offset: 0,
        };
        let (mut block, mut written) = (Block::default(), 0);
        for line in 0..20_000 {
            if block.extents.len() > MAX_LAYERS {
                let small = small_extents(&block);
                let start = small.first().map_or(0, |first| first.offset);
                assert!(block.extents.ends_with(&small), "the newest lines are merged");
                block.extents.retain(|extent| extent.offset < start);
                block.extents.push(extent(start, block.size - start, 2 * line));
                written += block.size - start;
            }
            block.extents.push(extent(block.size, LINE, 2 * line + 1));
            block.size += LINE;
        }
        assert!(written < 3 * block.size, "{written}");
    }
}
