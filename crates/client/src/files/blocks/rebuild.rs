//! Creates a shard or a replica of a block from the block's existing shards or replicas. DataServers call this module.
//!
//! Invariant: the source data must match the writer's checksum, or the checksum on which the replicas or shards of an
//! unsealed block agree. Shards that were created at different times or on different servers therefore fit together.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;

use minfs_net::link::Movement;
use minfs_proto::data::shards::MAX_CODED_BYTES;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;

use super::{StoredRead, Stripe, Witnesses, codec};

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
            let id = block.id;
            let size = block.size;
            if !(1..=MAX_CODED_BYTES).contains(&size) || number.whole().0 != id {
                return Err(TransferError::DataServers(format!(
                    "{number} cannot be made of block {id}"
                )));
            }
            block.content.clear();
            // The replicas are deleted after a conversion to shards, so each of them must be heard first.
            let witnesses = if block.shards.is_some() {
                Witnesses::Reachable
            } else {
                Witnesses::All
            };
            let crc32c = self.agreed_checksum(&block, witnesses).await?;
            block.crc32c = Some(crc32c);
            let data = match Stripe::of(&self, &block) {
                Some(stripe) => stripe.decode(&[]).await?,
                None => {
                    StoredRead::new(self.clone(), block, 0..size)
                        .within_memory()
                        .rest()
                        .await?
                        .data
                }
            };
            let content = in_background(move || data.chunks.concat()).await?;
            let Some(shard) = number.shard() else {
                return Ok(content.into());
            };
            let made = in_background(move || codec::encode_all(shard.scheme, &content.into(), crc32c));
            let failed = || {
                TransferError::Damaged(format!(
                    "block {id}: the parity is wrong: check this machine's memory"
                ))
            };
            let made = made.await?.ok_or_else(failed)?;
            let servers = &self.data_servers;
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

    /// Sends `data`, a whole replica or shard with the checksum `crc32c`, to one DataServer.
    ///
    /// # Errors
    /// Returns the status of the DataServer.
    #[doc(hidden)]
    pub fn deliver(
        &self,
        to: Delivery,
        data: Bytes,
        crc32c: u32,
    ) -> BoxFuture<'_, Result<(), tonic::Status>> {
        Box::pin(async move {
            let whole = codec::NewShard {
                part: data,
                trailer: Bytes::new(),
                place: None,
                crc32c,
            };
            self.data_servers
                .write_shard(&to.addr, to.shard, &whole, to.ticket, &Movement::default())
                .await
        })
    }
}
