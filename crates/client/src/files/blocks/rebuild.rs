//! Makes a shard or a replica of a block from the form that the block has now. DataServers call it.
//!
//! Invariant: the source is a block that matches the trailers of its shards, or one whose replicas are all equal. So each shard is
//! right by itself, whenever and wherever it was made.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use minfs_proto::blocks::{CHUNK, GetChecksumsRequest};
use minfs_proto::ids::BlockId;
use minfs_proto::shards::MAX_CODED_BYTES;
use minfs_proto::v1::Block;
use minfs_security::link::Movement;
use tokio::time::timeout;

use super::{StoredRead, Stripe, codec};
use crate::files::hash::BlockData;
use crate::files::{Files, TransferError};

/// A shard that one DataServer makes for another one.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Its number.
    pub shard: BlockId,
    /// `host:port` of the DataServer that gets it.
    pub addr: String,
    /// The ticket to write it there.
    pub ticket: Bytes,
}

/// Runs on a thread of its own with a low priority, so that clients of the DataServer need not wait for the processor.
async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, TransferError> {
    let (sender, done) = tokio::sync::oneshot::channel();
    let _ = std::thread::Builder::new().spawn(move || {
        let _ = rustix::process::nice(10);
        sender.send(work()).is_ok()
    });
    done.await
        .map_err(|_| TransferError::DataServers("no thread has coded the block".to_owned()))
}

impl Files {
    /// The bytes that a DataServer stores as `number`: that of a located `block`, or of one of its shards. The caller limits the
    /// memory, which is up to three times the block.
    ///
    /// # Errors
    /// [`TransferError::DataServers`]: the block, or one of its replicas, cannot be read. [`TransferError::Damaged`]: its replicas
    /// differ, or the codec has failed its check.
    pub fn rebuild(
        self: Arc<Self>,
        block: Block,
        number: BlockId,
    ) -> BoxFuture<'static, Result<Bytes, TransferError>> {
        self.rebuild_and_deliver(block, number, Vec::new())
    }

    /// Like [`Self::rebuild`], and sends `others` of the same scheme to their DataServers. Their failures are only logged: the leader
    /// orders what its reports lack.
    #[doc(hidden)]
    pub fn rebuild_and_deliver(
        self: Arc<Self>,
        mut block: Block,
        number: BlockId,
        others: Vec<Delivery>,
    ) -> BoxFuture<'static, Result<Bytes, TransferError>> {
        Box::pin(async move {
            let (id, size) = (block.id, block.size);
            if !(1..=MAX_CODED_BYTES).contains(&size) || number.whole().0 != id {
                return Err(TransferError::DataServers(format!(
                    "{number} cannot be made of block {id}"
                )));
            }
            block.content.clear();
            let (content, crc32c) = match Stripe::of(&self, &block) {
                Some(stripe) => {
                    let data = stripe.decode(&[]).await?;
                    in_background(move || (data.chunks.concat(), data.crc32c)).await?
                }
                None => self.agreed_content(&block).await?,
            };
            let Some(shard) = number.shard() else {
                return Ok(content.into());
            };
            let made = in_background(move || codec::encode_all(shard.scheme, &content.into(), crc32c));
            let failed = || {
                TransferError::Damaged(format!(
                    "block {id}: the parity is wrong: check this machine's memory"
                ))
            };
            let (made, servers) = (made.await?.ok_or_else(failed)?, &self.data_servers);
            // One after the other, so that the requests of clients fit between them.
            for Delivery {
                shard: number,
                addr,
                ticket,
            } in others
            {
                let other = number
                    .shard()
                    .filter(|other| (other.block, other.scheme) == (shard.block, shard.scheme));
                if let Some(other) = other
                    && let Err(status) = servers
                        .write_shard(&addr, number, &made[other.index], ticket, &Movement::default())
                        .await
                {
                    log::debug!(
                        "shard {} of block {id} to {addr}: {}",
                        other.index,
                        status.message()
                    );
                }
            }
            Ok(made[shard.index].bytes())
        })
    }

    /// Reads one replica, and compares the checksums of all. Returns it with the CRC-32C that it had when it arrived.
    async fn agreed_content(self: &Arc<Self>, block: &Block) -> Result<(Vec<u8>, u32), TransferError> {
        let read = || StoredRead::new(self.clone(), block.clone(), 0..block.size).within_memory();
        let (id, BlockData { chunks, crc32c, .. }) = (block.id, read().rest().await?.data);
        let (checksums, content) = in_background(move || {
            let content = chunks.concat();
            (Vec::from_iter(content.chunks(CHUNK).map(crc32c::crc32c)), content)
        })
        .await?;
        for addr in &block.locations {
            let is_same = match self.checksums_at(addr, block).await {
                Some(stored) => stored == checksums,
                // An old DataServer tells them only with the bytes.
                None => match read().rest_from(addr).await {
                    Ok(replica) => replica.crc32c == crc32c,
                    Err(why) => {
                        return Err(TransferError::DataServers(format!("block {id} on {addr}: {why}")));
                    }
                },
            };
            if !is_same {
                return Err(TransferError::Damaged(format!(
                    "the replicas of block {id} differ: run `minfs fsck --deep`"
                )));
            }
        }
        Ok((content, crc32c))
    }

    async fn checksums_at(&self, addr: &str, block: &Block) -> Option<Vec<u32>> {
        let (block_id, ticket) = (block.id, block.ticket.clone());
        let mut server = self.data_servers.blocks(addr).ok()?;
        let asked = server.get_checksums(GetChecksumsRequest { block_id, ticket });
        let answer = timeout(self.options.stall, asked).await.ok()?.ok()?.into_inner();
        (answer.length == block.size).then_some(answer.crc32c)
    }
}
