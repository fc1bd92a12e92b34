//! Copies a block from another DataServer into the store, for the RPC `CopyBlock` and for the leader's `COPY_BLOCK`
//! order.
//!
//! Invariant: a block is kept only if the source's stream ended without an error. The block is stored with checksums
//! that this server computed. A failed copy leaves no partial block behind.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use minfs_proto::address::InvalidAddress;
use minfs_proto::dfs::ReadBlockRequest;
use minfs_proto::ids::BlockId;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::block_store::BlockStore;
use super::peers::Peers;
use super::pipeline::BATCH;

/// The size that is assumed for a block of unknown size, in bytes: the block size of all old clients.
pub(super) const DEFAULT_BLOCK_SIZE: u64 = 4 << 20;

/// Why a copy failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error("block {block} cannot be copied from {source_addr}, which is this server")]
    SourceIsSelf { block: BlockId, source_addr: String },
    #[error("block {block} cannot be copied from {source_addr}: {what}")]
    Source {
        block: BlockId,
        source_addr: String,
        code: Code,
        what: String,
    },
    #[error("block {block} has more than the {most} bytes that it may have")]
    TooLarge { block: BlockId, most: u64 },
    #[error("block {block} cannot be stored: {source}")]
    Disk { block: BlockId, source: io::Error },
}

/// Copies `block` from the DataServer at `source_addr`, using `ticket` as the authorization to read it. Does nothing if
/// the block is already stored here. Fails if it is larger than `most` bytes.
pub(super) async fn copy(
    store: &BlockStore,
    peers: &Peers,
    block: BlockId,
    source_addr: &str,
    ticket: Bytes,
    most: u64,
    stall_timeout: Duration,
) -> Result<(), CopyError> {
    if store.has(block) {
        return Ok(());
    }
    if peers.own_address().is_own(source_addr) {
        let source_addr = source_addr.to_owned();
        return Err(CopyError::SourceIsSelf { block, source_addr });
    }
    let mut peer = peers.get(source_addr)?;
    let failed = |code, what| CopyError::Source {
        block,
        source_addr: source_addr.to_owned(),
        code,
        what,
    };
    let refused = |status: Status| failed(status.code(), minfs_security::with_root_cause(&status));
    let stalled = |_| failed(Code::Unavailable, format!("no data for {stall_timeout:?}"));
    let request = ReadBlockRequest {
        block_id: block.0,
        ticket,
        ..ReadBlockRequest::default()
    };

    let disk = |source| CopyError::Disk { block, source };
    let mut writer = store.write(block, DEFAULT_BLOCK_SIZE.min(most)).map_err(disk)?;
    let answer = timeout(stall_timeout, peer.read_block(request)).await;
    let mut data = answer.map_err(stalled)?.map_err(refused)?.into_inner();
    loop {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut ended = false;
        while !ended && bytes < BATCH {
            let message = timeout(stall_timeout, data.message()).await;
            match message.map_err(stalled)?.map_err(refused)? {
                Some(message) => {
                    bytes += message.chunk_data.len();
                    batch.push(message.chunk_data);
                }
                None => ended = true,
            }
        }
        if writer.length() + bytes as u64 > most {
            return Err(CopyError::TooLarge { block, most });
        }
        writer = writer.append(batch).await.map_err(disk)?;
        if ended {
            break;
        }
    }
    if writer.length() == 0 {
        return Err(failed(Code::DataLoss, "the source sent no data".to_owned()));
    }
    writer.finish().await.map_err(disk)
}
