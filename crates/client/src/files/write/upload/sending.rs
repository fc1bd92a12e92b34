//! Sends the blocks of an upload, several at once, and collects the results.
//!
//! A block counts as stored only if all earlier blocks are stored, too. Until then its task keeps its bytes for
//! `detours`.

use bytes::Bytes;
use futures::future::OptionFuture;
use minfs_proto::data::checksum::combined;
use minfs_proto::v1::Block;
use tokio::sync::oneshot;

use super::{Result, SMALL, Upload, died};
use crate::files::Permit;
use crate::files::blocks::{NotStored, Payload};

/// The size of a stored block in bytes, and the number of its replicas that are missing.
pub(super) type UploadedBlock = (usize, usize);

/// A block that must be written again to a new allocation.
pub(super) struct UnplacedBlock {
    /// The index of the block's allocation, and the index of the block in that allocation.
    pub(super) at: (usize, usize),
    pub(super) data: Bytes,
    /// Why the write failed, or `None` if this block was stored but an earlier block was not.
    pub(super) failure: Option<NotStored>,
}

impl Upload<'_> {
    /// Sends `data` block by block. A remainder that does not fill a block is buffered, unless `is_end` marks it as the
    /// end of the content.
    pub(super) async fn send(&mut self, mut data: Bytes, is_end: bool) -> Result<()> {
        while !data.is_empty() && (is_end || data.len() >= self.limit()) {
            // Call `collect` before choosing the next block, because a failed block makes it abandon the current
            // allocation.
            self.collect(self.ahead - 1).await?;
            let length = data.len() as u64;
            let Some(block) = self.next_block().cloned() else {
                let left = self.left().filter(|left| *left >= length);
                self.allocate(if is_end { Some(length) } else { left }).await?;
                continue;
            };
            let data_of_block = data.split_to(block.size.min(length) as usize);
            self.send_block(block, data_of_block, is_end && data.is_empty())
                .await?;
        }
        self.held.extend_from_slice(&data);
        Ok(())
    }

    async fn send_block(&mut self, block: Block, data: Bytes, is_last: bool) -> Result<()> {
        let length = data.len();
        let permit = if is_last && length as u64 <= SMALL {
            self.permit.take()
        } else {
            Some(self.permit_for(length as u64).await?)
        };
        self.md5.add(data.clone()).await?;
        let payload = Payload::new(data);
        self.sent.crc32c = combined(self.sent.crc32c, payload.crc32c, length as u64);
        self.sent.size += length as u64;
        let at = (self.sent.allocations.len() - 1, self.used);
        self.sent.allocations[at.0].blocks[at.1].crc32c = Some(payload.crc32c);
        self.used += 1;
        let replication = self.sent.allocations.last().map_or(0, |it| it.replication);
        let files = self.files.clone();
        let (stored, is_stored) = oneshot::channel();
        let before = self.last_stored.replace(is_stored);
        let write = async move {
            let _permit = permit;
            let data = payload.data.clone();
            let written = files.try_block(block, replication, true, payload).await;
            match (written, OptionFuture::from(before).await) {
                (Ok(missing), None | Some(Ok(()))) => {
                    let _ = stored.send(());
                    Ok((length, missing))
                }
                (written, _) => Err(UnplacedBlock {
                    at,
                    data,
                    failure: written.err(),
                }),
            }
        };
        // If this is the last block and no other block is in transfer, write it in the current task instead of spawning
        // a task.
        if is_last && self.sending.is_empty() {
            self.settle(write.await).await?;
        } else {
            self.sending.spawn(write);
        }
        Ok(())
    }

    pub(super) async fn permit_for(&mut self, size: u64) -> Result<Permit> {
        match self.permit.take() {
            Some(reserved) => Ok(reserved),
            None => self.files.permit(size).await,
        }
    }

    /// Processes the results of finished blocks, and waits until at most `most` blocks are still in transfer.
    pub(super) async fn collect(&mut self, most: usize) -> Result<()> {
        while let Some(ended) = if self.sending.len() > most {
            self.sending.join_next().await
        } else {
            self.sending.try_join_next()
        } {
            self.settle(ended.map_err(died)?).await?;
        }
        Ok(())
    }

    async fn settle(&mut self, ended: Result<UploadedBlock, UnplacedBlock>) -> Result<()> {
        match ended {
            Ok(stored) => self.count(stored),
            Err(homeless) => Box::pin(self.place_anew(homeless)).await?,
        }
        Ok(())
    }

    pub(super) fn count(&mut self, (bytes, missing_replicas): UploadedBlock) {
        self.sent.under_replicated_blocks += u64::from(missing_replicas > 0);
        (self.progress)(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}
