//! Hands the blocks of a refused data directory over to the cluster, before the DataServer exits.
//!
//! When two directories have the same id, the cluster accepts whichever reports first, and that may be an old clone.
//! Blocks never change, so such a clone only lacks blocks. The other directory therefore offers all it has. The leader
//! selects the blocks that the cluster cannot read, and they are sent to the DataServer that serves under the id.
//!
//! Invariant: a block is sent only if it matches the writer's checksum, as far as the metadata have one. Nothing is
//! deleted, so an offer can be repeated by starting the DataServer again.

use std::iter::successors;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use minfs_client::Client;
use minfs_client::files::{Delivery, Files, TransferOptions};
use minfs_proto::admin::{MAX_LOCATED, OfferBlocksRequest};
use minfs_proto::data::checksum::of_chunks;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use tonic::Status;

use crate::block_store::{BlockStore, ReadError};
use crate::status::{blocking, read_status};

/// How long the leader may take for one batch. A new leader first waits for the reports of the DataServers.
const TIMEOUT: Duration = Duration::from_secs(6);

/// The number of blocks that are sent at once.
const JOBS: usize = 8;

/// Offers all blocks in `store`, which belongs to the DataServer `id` of `cluster`. Logs the result.
pub(crate) async fn offer_blocks(client: &Client, store: &BlockStore, id: &str, cluster: &str) {
    let client = client.with_timeout(TIMEOUT);
    let files = Files::new(client.clone(), TransferOptions::default());
    let mut blocks = successors(store.next_after(BlockId(0)), |block| store.next_after(*block));
    let mut sent = 0_u64;
    let mut failure = None;
    loop {
        let block_ids = Vec::from_iter(blocks.by_ref().take(MAX_LOCATED).map(|block| block.0));
        if block_ids.is_empty() {
            break;
        }
        let request = OfferBlocksRequest {
            data_server: id.to_owned(),
            cluster_id: cluster.to_owned(),
            block_ids,
        };
        let wanted = match client.offer_blocks(request).await {
            Ok(wanted) => wanted,
            Err(error) => {
                failure = Some(error.to_string());
                break;
            }
        };
        let sends = Vec::from_iter(wanted.into_iter().map(|block| send(&files, store, block)));
        let mut results = stream::iter(sends).buffer_unordered(JOBS);
        while let Some(result) = results.next().await {
            match result {
                Ok(()) => sent += 1,
                Err(status) => failure = Some(status.message().to_owned()),
            }
        }
    }
    if sent > 0 {
        log::warn!("the cluster lacked {sent} blocks of this data directory, and has got them");
    }
    if let Some(why) = failure {
        log::error!(
            "this data directory may have blocks that the cluster lacks, and could not hand them over: {why}. Keep the \
             directory until `minfs fsck` is healthy. Each start of this DataServer offers its blocks again"
        );
    }
}

async fn send(files: &Files, store: &BlockStore, wanted: Block) -> Result<(), Status> {
    let number = BlockId(wanted.id);
    let store = store.clone();
    let read = blocking(move || {
        wanted
            .crc32c
            .map_or(Ok(()), |sealed| store.compare(number, sealed))?;
        let mut reader = store.read(number)?;
        let crc32c = of_chunks(reader.checksums().iter().copied(), reader.length());
        Ok((Bytes::from(reader.next(usize::MAX)?.concat()), crc32c))
    });
    let (data, crc32c) = read.await?.map_err(|error: ReadError| read_status(&error))?;
    let addr = wanted.locations.into_iter().next().unwrap_or_default();
    files
        .deliver(
            Delivery {
                shard: number,
                addr,
                ticket: wanted.ticket,
            },
            data,
            crc32c,
        )
        .await
}
