//! Writes and deletes several blocks at once.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{join, join_all};
use minfs_proto::ids::BlockId;

use super::footer::Checksums;
use super::index::State;
use super::packs::{PackChange, SmallBlockData};
use super::write::check_room;
use super::{BlockStore, Inner, ReadError, copy, on_thread};

/// The maximum number of small blocks in one job for the pack writer. A larger request is split, and may need several
/// flushes.
const GROUP: usize = 256;

/// The bytes that are copied at a time when a block is truncated. A small block fits into one step.
const TRUNCATE_STEP: usize = super::PACKED_BELOW as usize;

impl BlockStore {
    /// Stores whole blocks with their checksums. Small ones share a flush. Returns one result for each block, in the same order. A block whose
    /// result is `Ok` survives a power failure. Needs a tokio runtime.
    pub async fn put_all(&self, blocks: Vec<(BlockId, Vec<Bytes>, Checksums)>) -> Vec<io::Result<()>> {
        let mut small = Vec::new();
        let mut large = Vec::new();
        for (at, (block, pieces, checksums)) in blocks.into_iter().enumerate() {
            if checksums.length() < self.inner.packed_below {
                small.push((at, (block, SmallBlockData::new(pieces, checksums))));
            } else {
                large.push(self.put_large(at, block, pieces, checksums));
            }
        }
        let mut groups = Vec::new();
        while !small.is_empty() {
            let rest = small.split_off(small.len().min(GROUP));
            groups.push(self.put_small(std::mem::replace(&mut small, rest)));
        }
        let (groups, large) = join(join_all(groups), join_all(large)).await;
        let mut results: Vec<_> = groups.into_iter().flatten().chain(large).collect();
        results.sort_unstable_by_key(|(at, _)| *at);
        results.into_iter().map(|(_, result)| result).collect()
    }

    async fn put_small(
        &self,
        blocks: Vec<(usize, (BlockId, SmallBlockData))>,
    ) -> Vec<(usize, io::Result<()>)> {
        let (places, blocks): (Vec<usize>, _) = blocks.into_iter().unzip();
        let stored = self.inner.put(blocks).await;
        let result = |at| (at, copy(&stored));
        places.into_iter().map(result).collect()
    }

    async fn put_large(
        &self,
        at: usize,
        block: BlockId,
        pieces: Vec<Bytes>,
        checksums: Checksums,
    ) -> (usize, io::Result<()>) {
        let put = async {
            let writer = self.write(block, checksums.length())?.append(pieces).await?;
            writer.finish(checksums).await
        };
        (at, put.await)
    }

    /// Truncates a block to `length` bytes. Does nothing if the block is already that short, is missing or is damaged.
    /// This also works on a full disk, because it may use the reserved space.
    ///
    /// # Errors
    /// Fails if the operating system reports an I/O error.
    pub async fn truncate(&self, block: BlockId, length: u64) -> io::Result<()> {
        let store = self.clone();
        let mut reader = match on_thread(move || Ok(store.read(block))).await? {
            Ok(reader) if reader.length() > length => reader,
            Err(ReadError::Io { source, .. }) => return Err(source),
            Ok(_) | Err(ReadError::Missing(_) | ReadError::Corrupt(_) | ReadError::Damaged { .. }) => {
                return Ok(());
            }
        };
        let mut writer = self.write(block, 0)?;
        let mut checksums = Checksums::default();
        loop {
            let mut left = usize::try_from(length - writer.length()).unwrap_or(usize::MAX);
            let mut pieces;
            (pieces, reader) =
                on_thread(move || Ok((reader.next(TRUNCATE_STEP).map_err(io::Error::other)?, reader)))
                    .await?;
            for piece in &mut pieces {
                piece.truncate(left);
                left -= piece.len();
                checksums.add(piece);
            }
            pieces.retain(|piece| !piece.is_empty());
            if length < self.inner.packed_below {
                return self
                    .inner
                    .commit(vec![(
                        block,
                        PackChange::Put(SmallBlockData::new(pieces, checksums)),
                    )])
                    .await;
            }
            writer = writer.append(pieces).await?;
            if left == 0 {
                return writer.finish(checksums).await;
            }
        }
    }

    /// Deletes blocks, damaged or not. Returns for each block whether it existed, in the order of `blocks`. Needs a
    /// tokio runtime.
    ///
    /// The deletions of small blocks share one flush. The deletion of a block with its own file is not flushed: after a
    /// power failure the block may exist again, and the leader then repeats its delete order. If the disk has failed,
    /// nothing is deleted, but the blocks are omitted from reports to the leader.
    ///
    /// # Errors
    /// Fails with an I/O error that names the file.
    pub async fn delete_all(&self, blocks: Vec<BlockId>) -> Vec<io::Result<bool>> {
        let store = self.inner.clone();
        if let failed @ Err(_) = store.disk.check() {
            store.disk.give_up(&blocks);
            return blocks.iter().map(|_| copy(&failed).map(|()| false)).collect();
        }
        let packed: Vec<bool> = {
            let index = store.index();
            let packed = |block: &BlockId| matches!(index.get(*block), Some(State::Packed(_)));
            blocks.iter().map(packed).collect()
        };
        let removal = |block| {
            let only = None;
            let then = None;
            (block, PackChange::Remove { only, then })
        };
        let small = blocks.iter().zip(&packed).filter(|(_, packed)| **packed);
        let small: Vec<_> = small.map(|(block, _)| removal(*block)).collect();
        let removed = if small.is_empty() {
            Ok(())
        } else {
            store.commit(small).await
        };
        let with_file = blocks.iter().zip(&packed).filter(|(_, packed)| !**packed);
        let with_file: Vec<_> = with_file.map(|(block, _)| *block).collect();
        let count = with_file.len();
        let deleted = match count {
            0 => Ok(Vec::new()),
            _ => {
                on_thread(move || Ok(with_file.iter().map(|block| store.delete_file(*block)).collect())).await
            }
        };
        let all_failed = |e: io::Error| {
            let failed = Err(e);
            (0..count).map(|_| copy(&failed).map(|()| false)).collect()
        };
        let mut deleted = deleted.unwrap_or_else(all_failed).into_iter();
        let result = |packed| {
            if packed {
                copy(&removed).map(|()| true)
            } else {
                deleted.next().unwrap_or(Ok(false))
            }
        };
        packed.into_iter().map(result).collect()
    }

    /// Deletes one block. See [`delete_all`](Self::delete_all).
    ///
    /// # Errors
    /// Fails with an I/O error that names the file.
    pub async fn delete(&self, block: BlockId) -> io::Result<bool> {
        self.delete_all(vec![block]).await.remove(0)
    }
}

impl Inner {
    /// Puts small blocks into a pack, all in one flush.
    pub(super) async fn put(self: &Arc<Self>, blocks: Vec<(BlockId, SmallBlockData)>) -> io::Result<()> {
        check_room(
            self,
            blocks.iter().all(|(block, _)| block.shard().is_some()),
            blocks.iter().map(|(_, content)| u64::from(content.length)).sum(),
        )?;
        let put = |(block, content)| (block, PackChange::Put(content));
        self.commit(blocks.into_iter().map(put).collect()).await
    }

    /// Applies `changes` to the packs. Also removes the leftover files of blocks that have moved into a pack.
    async fn commit(self: &Arc<Self>, changes: Vec<(BlockId, PackChange)>) -> io::Result<()> {
        self.clean().await?;
        self.packs.commit(changes).await?;
        self.clean().await
    }

    async fn clean(self: &Arc<Self>) -> io::Result<()> {
        if self.index().replaced.is_empty() {
            return Ok(());
        }
        let store = self.clone();
        on_thread(move || store.remove_replaced()).await
    }
}

impl SmallBlockData {
    pub(super) fn new(pieces: Vec<Bytes>, checksums: Checksums) -> SmallBlockData {
        SmallBlockData {
            length: checksums.length() as u32,
            checksums: checksums.finish(),
            pieces,
        }
    }
}

#[cfg(test)]
impl BlockStore {
    /// Like [`put_all`](Self::put_all), but computes the checksums.
    pub(crate) async fn put_unchecked(&self, blocks: Vec<(BlockId, Vec<Bytes>)>) -> Vec<io::Result<()>> {
        let with_checksums = |(block, data): (BlockId, Vec<Bytes>)| {
            let checksums = Checksums::of(&data);
            (block, data, checksums)
        };
        self.put_all(blocks.into_iter().map(with_checksums).collect())
            .await
    }
}
