//! Commits a [`Patch`], and defragments the file if the servers refuse the patch because the file is too fragmented.
//!
//! There are two kinds of fragmentation. One patched block can have too many extents, or refer to too many stored
//! blocks (its *layers*). Or the file can have too many *pieces*, which are ranges of consecutive block ids.
//!
//! The cheap remedy comes first: the client merges the small layers of a patched block into one stored block, or asks
//! the servers to fold pieces together. If that is not enough, the client rewrites whole blocks.
//!
//! Invariant: a compaction lists the blocks that it has read, so the servers refuse it if another writer has changed
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::ops::Range;

use bytes::Bytes;
use minfs_proto::errors::causes::FailureKind;
use minfs_proto::limits::MAX_LAYERS;
use minfs_proto::v1::{self, Block, ExpectedBlock, Extent, Wishes, Write};
use tokio::time::sleep;

use super::patch::{PAUSE, Patch, Staged, checksum_of, placed, range_of, send};
use super::{Result, Work};
use crate::files::blocks::{NotStored, Payload};
use crate::files::read::Listing;
use crate::files::{Files, Opened, TransferError};
use crate::{Error, Reason, Session};

/// The maximum number of compactions (defragmentation steps) for one patch. Each compaction reduces the number of the
/// file's pieces (ranges of consecutive block ids), or simplifies one patched block.
const MAX_COMPACTIONS: u32 = 2048;

/// The maximum number of consecutive blocks that one compaction rewrites in a file with too many pieces (ranges of
/// consecutive block ids).
const STRETCH: usize = 64;

/// How many times the client asks the servers to fold a file's pieces (ranges of consecutive block ids) together before
/// it rewrites blocks. A patch with the maximum number of byte ranges needs several folds.
const MAX_FOLDS: u32 = 8;

/// The maximum number of stored blocks that a merge leaves untouched in a patched block.
const UNMERGED: usize = MAX_LAYERS / 2;

/// Records which cheap compactions were already tried for one patch.
#[derive(Default)]
struct Tried {
    /// The file offsets of the patched blocks for which the client has already tried to merge the small underlying
    /// stored blocks into one.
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
    /// Applies `patch`, whose content was uploaded as `staged`. If the servers refuse because the file is too
    /// fragmented, compacts the file and tries again.
    ///
    /// # Errors
    /// Fails if the servers refuse the write, if the session has ended, or if the content must be uploaded again and
    /// that upload is refused.
    pub fn commit_patch<'a>(
        &'a self,
        session: &'a Session,
        patch: &'a Patch,
        mut staged: Staged,
    ) -> Work<'a, v1::Written> {
        Box::pin(async move {
            let mut compactions = 0;
            let mut tried = Tried::default();
            loop {
                let refusal = match send(session, patch.write.clone(), &staged, patch.time).await {
                    Err(TransferError::Meta(refusal)) => refusal,
                    written => return written,
                };
                let compacted = match refusal.reason() {
                    Some(Reason::InlineRefused | Reason::WriteNotOpen) => {
                        staged = self.stage_patiently(patch).await?;
                        continue;
                    }
                    Some(Reason::Fragmented | Reason::TooManyPieces) if compactions < MAX_COMPACTIONS => {
                        self.compact(session, patch, &refusal, &mut tried).await
                    }
                    _ => return Err(refusal.into()),
                };
                match compacted {
                    Ok(Some(written)) => return Ok(written),
                    Ok(None) => compactions += 1,
                    // Another client changed the blocks first, and may have compacted them. Try the patch again.
                    Err(error) if error.reason() == Some(Reason::ConditionFailed) => (),
                    Err(error) if error.may_pass() => sleep(PAUSE).await,
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Runs one compaction step to reduce the fragmentation that caused `refusal`. Returns the outcome of `patch` if
    /// the step has also applied the patch, and `None` if the caller must send the patch again.
    async fn compact(
        &self,
        session: &Session,
        patch: &Patch,
        refusal: &Error,
        tried: &mut Tried,
    ) -> Result<Option<v1::Written>> {
        let file = patch.write.file.clone().unwrap_or_default();
        let Some(FailureKind::Fragmented { offset }) = refusal.refusal_cause() else {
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
                or_next_way(self.merge(session, patch, block, place.offset, small).await)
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
        block: &Block,
        start: u64,
        mut extents: Vec<Extent>,
    ) -> Result<v1::Written> {
        let mut size = 0;
        let mut places = Vec::new();
        for extent in &mut extents {
            places.push((start + extent.offset, size..size + extent.length));
            (extent.offset, size) = (size, size + extent.length);
        }
        let packed = Block {
            size,
            extents,
            ..block.clone()
        };
        let data = self.read_block(&packed, 0..size).await?;
        let read = |within: Range<u64>| ready(Ok(data.slice(within.start as usize..within.end as usize)));
        let staged = self.stage_copy(patch, &places, read).await?;
        let mut write = compaction_for(patch);
        write.expected.push(ExpectedBlock {
            offset: start,
            id: block.id,
        });
        send(session, write, &staged, patch.time).await
    }

    /// Reads the whole blocks in `range`, and replaces them with new, unfragmented blocks.
    async fn write_again(
        &self,
        session: &Session,
        patch: &Patch,
        opened: &Opened,
        mut range: Range<u64>,
    ) -> Result<Option<v1::Written>> {
        // A truncated block would keep all its stored bytes. So rewrite the bytes that remain in the same operation as
        // the truncation.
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
        let places = [(range.start, 0..range.end - range.start)];
        let read = |within: Range<u64>| {
            opened.read_at(range.start + within.start, (within.end - within.start) as usize)
        };
        let staged = self.stage_copy(patch, &places, read).await?;
        let written = send(session, write, &staged, patch.time).await?;
        Ok(cut.map(|_| written))
    }

    /// Stores the bytes that `read` returns in new blocks, one block at a time. `places` divides these bytes into
    /// consecutive ranges, each with its offset in the file.
    async fn stage_copy<F: Future<Output = Result<Bytes>>>(
        &self,
        patch: &Patch,
        places: &[(u64, Range<u64>)],
        read: impl Fn(Range<u64>) -> F,
    ) -> Result<Staged> {
        let size = places.last().map_or(0, |(_, within)| within.end);
        let sizes = vec![(size, Wishes::default())];
        let mut staged = Staged::default();
        for allocated in self.allocate_for(patch, sizes, &mut staged).await? {
            for (block, within) in placed(&allocated) {
                let payload = Payload::new(read(within).await?);
                staged.checksums.push(checksum_of(block, &payload));
                let stored = self.write_block(block.clone(), allocated.replication, payload);
                stored.await.map_err(NotStored::into_refusal)?;
            }
            for (at, within) in places.iter().cloned() {
                staged.ranges.push(range_of(&allocated, Some(at), within));
            }
        }
        Ok(staged)
    }
}

/// Ignores the error if a cheap compaction was itself refused for fragmentation. The caller then retries the patch, and
/// moves on to the next kind of compaction.
fn or_next_way(compacted: Result<v1::Written, TransferError>) -> Result<Option<v1::Written>> {
    match compacted {
        Err(error) if !matches!(error.reason(), Some(Reason::Fragmented | Reason::TooManyPieces)) => {
            Err(error)
        }
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Chooses the extents to merge, starting with the smallest layers (the stored blocks that contribute the fewest
/// bytes). A layer is added while too many layers would remain, or while it is clearly smaller than the chosen layers
/// together. This way each byte is copied only a few times. An empty result means that the whole block must be
/// rewritten.
fn small_extents(block: &Block) -> Vec<Extent> {
    let id_of = |extent: &Extent| extent.stored.as_ref().map_or(0, |stored| stored.id);
    let mut used = BTreeMap::<u64, u64>::new();
    for extent in &block.extents {
        *used.entry(id_of(extent)).or_default() += extent.length;
    }
    let mut layers = Vec::from_iter(used.into_iter().map(|(id, bytes)| (bytes, id)));
    layers.sort_unstable();
    let mut merged = BTreeSet::new();
    let mut sum = 0;
    for (at, &(bytes, id)) in layers.iter().enumerate() {
        if layers.len() - at <= UNMERGED && bytes > sum - sum / 5 {
            break;
        }
        merged.insert(id);
        sum += bytes;
    }
    // If the patched block refers to few stored blocks (layers), the servers refused the patch because of too many
    // extents or too many overwritten bytes. Merging layers fixes neither.
    let helps = layers.len() > UNMERGED && sum < block.size / 2;
    let small = block
        .extents
        .iter()
        .filter(|extent| helps && merged.contains(&id_of(extent)));
    small.cloned().collect()
}

/// Examines the file in groups of `STRETCH` blocks, and returns the byte range to rewrite in the group with the most
/// pieces (ranges of consecutive block ids). Stops early at a group that is fragmented enough. Returns `None` if no
/// rewrite would reduce the number of pieces.
async fn most_broken(opened: &Opened) -> Result<Option<Range<u64>>> {
    let mut best = None;
    let mut most = 1;
    let mut at = 0;
    let mut last_id = 0;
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
        let mut block = Block::default();
        let mut written = 0;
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
