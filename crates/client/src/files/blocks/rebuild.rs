//! Creates a shard or a replica of a block from the block's existing shards or replicas. DataServers call this module.
//!
//! Invariant: the source data is verified first. It must match the trailers of its shards, or all its replicas must be
//! equal. Shards that were created at different times or on different servers therefore fit together.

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

/// The destination of a shard that one DataServer encodes and sends to another DataServer.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The id of the shard.
    pub shard: BlockId,
    /// The address (`host:port`) of the DataServer that receives the shard.
    pub addr: String,
    /// The ticket that authorizes writing the shard to that DataServer.
    pub ticket: Bytes,
}

/// Runs `work` on a separate low-priority thread, so that it does not take CPU time from the DataServer's clients.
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
    /// Rebuilds the bytes that a DataServer should store under the id `number`, which is the id of the located `block`
    /// or of one of its shards. This needs memory of up to three times the block's size, which the caller must limit.
    ///
    /// # Errors
    /// Returns [`TransferError::DataServers`] if the block or one of its replicas cannot be read, and
    /// [`TransferError::Damaged`] if the replicas differ or the encoded parity fails its self-check.
    pub fn rebuild(
        self: Arc<Self>,
        block: Block,
        number: BlockId,
    ) -> BoxFuture<'static, Result<Bytes, TransferError>> {
        self.rebuild_and_deliver(block, number, Vec::new())
    }

    /// Rebuilds a shard as [`Self::rebuild`] does, and also sends the shards `others` of the same block and scheme to
    /// their DataServers. A failed delivery is only logged, because the leader orders any shard again that is missing
    /// from the block reports.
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
            // Send the shards one at a time, so that client requests are served in between.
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

    /// Reads one replica, and checks that all replicas have the same checksums. Returns the content, and the CRC-32C
    /// computed when it arrived.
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
                // An old DataServer cannot send the checksums alone, so read its whole replica.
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
