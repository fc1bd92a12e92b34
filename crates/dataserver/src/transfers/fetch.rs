//! Copies a replica or a data shard from other DataServers into the store, for the leader's `COPY_BLOCK` order and for
//! the RPC `CopyBlock`. The bytes come through the client's reader, which checks them as it does for any other read.
//!
//! Invariant: a copy is kept only if it matches the writer's checksum. For a block that is not sealed, it must match
//! the checksum on which the existing replicas agree. A failed copy leaves no partial block behind.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use minfs_client::files::{Files, TransferError, Witnesses};
use minfs_proto::ids::BlockId;
use minfs_proto::transport::address::HostPort;
use minfs_proto::v1::Block;
use tonic::Status;

use super::peers::OwnAddress;
use super::pipeline::{Failure, disk_failure};
use crate::block_store::{BlockStore, Checksums};
use crate::status::disk_full;

/// The size that is assumed for a block of unknown size, in bytes: the block size of all old clients.
pub(crate) const DEFAULT_BLOCK_SIZE: u64 = 4 << 20;

/// A replica or shard to copy.
pub(crate) struct Wanted<'w> {
    pub number: BlockId,
    /// The address of the DataServer to copy from, and the ticket that allows reading there.
    pub source: &'w str,
    pub ticket: Bytes,
}

impl Wanted<'_> {
    /// Fails unless the source is the address of another DataServer.
    pub fn check_source(&self, own_address: &OwnAddress) -> Result<(), Status> {
        let Wanted { number, source, .. } = self;
        HostPort::parse(source).map_err(|invalid| Status::invalid_argument(invalid.to_string()))?;
        if own_address.is_own(source) {
            let why = format!("block {number} cannot be copied from {source}, which is this server");
            return Err(Status::invalid_argument(why));
        }
        Ok(())
    }

    /// Describes the copy by what the source says about it. `sealed` is the writer's checksum, if it is known.
    pub async fn as_at_source(&self, files: &Files, sealed: Option<u32>) -> Result<Block, Status> {
        let mut block = Block {
            id: self.number.0,
            locations: vec![self.source.to_owned()],
            ticket: self.ticket.clone(),
            crc32c: sealed,
            ..Block::default()
        };
        let failed = |code, why: &str| {
            Status::new(
                code,
                format!(
                    "block {} cannot be copied from {}: {why}",
                    self.number, self.source
                ),
            )
        };
        let stored = files.stored_checksum(self.source, &block).await;
        let (length, crc32c) = stored.map_err(|status| failed(status.code(), status.message()))?;
        if length == 0 {
            return Err(failed(tonic::Code::DataLoss, "the source sent no data"));
        }
        (block.size, block.crc32c) = (length, sealed.or(Some(crc32c)));
        Ok(block)
    }

    /// Describes the copy by the MetaServers' record of the block. The other replicas then stand by for the source.
    pub async fn as_recorded(
        &self,
        files: &Files,
        recorded: &Block,
        own_address: &OwnAddress,
    ) -> Result<Block, Status> {
        let mut block = recorded.clone();
        block.locations.retain(|addr| !own_address.is_own(addr));
        let crc32c = match files.agreed_checksum(&block, Witnesses::Reachable).await {
            Ok(agreed) => Some(agreed),
            Err(differ @ TransferError::Damaged(_)) => return Err(status_of(&differ)),
            // Only the source, which the record does not list, still has the block.
            Err(_) => None,
        };
        let position = block.locations.iter().position(|addr| addr == self.source);
        match position.filter(|_| crc32c.is_some() && block.shards.is_none() && self.number.shard().is_none())
        {
            Some(position) => {
                block.locations.swap(0, position);
                Ok(Block { crc32c, ..block })
            }
            None => self.as_at_source(files, crc32c).await,
        }
    }
}

fn status_of(error: &TransferError) -> Status {
    if error.may_pass() {
        Status::unavailable(error.to_string())
    } else {
        Status::data_loss(error.to_string())
    }
}

/// Reads `block`, which is a replica or a shard with the checksum of its block, and stores it.
pub(crate) async fn copy(store: &BlockStore, files: &Files, block: Block) -> Result<(), Status> {
    let number = BlockId(block.id);
    let expected = block.crc32c;
    let disk = |error: io::Error| {
        let message = format!("block {number} cannot be stored: {error}");
        match disk_failure(&error) {
            Failure::DiskFull(_) => disk_full(message),
            _ => Status::internal(message),
        }
    };
    let mut writer = store.write(number, block.size).map_err(disk)?;
    let mut checksums = Checksums::default();
    let mut pieces = Arc::new(files.clone()).load_in_pieces(block);
    while let Some(chunks) = pieces.try_next().await.map_err(|error| status_of(&error))? {
        chunks.iter().for_each(|chunk| checksums.add(chunk));
        writer = writer.append(chunks).await.map_err(disk)?;
    }
    check_footer(number, &checksums, expected)?;
    writer.finish(checksums).await.map_err(disk)
}

/// Fails if the footer of a new replica would differ from the checksum that its bytes had when they arrived. A shard is
/// compared with its trailer whenever it is read.
pub(crate) fn check_footer(
    number: BlockId,
    checksums: &Checksums,
    expected: Option<u32>,
) -> Result<(), Status> {
    if number.shard().is_none() && expected.is_some_and(|expected| expected != checksums.crc32c()) {
        return Err(Status::data_loss(format!(
            "block {number} has changed in memory: check this machine's memory"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_has_changed_in_memory_is_refused() {
        let checksums = Checksums::of(&[Bytes::from_static(b"block")]);
        let is_accepted =
            |arrived: &[u8; 5]| check_footer(BlockId(1), &checksums, Some(crc32c::crc32c(arrived))).is_ok();
        assert_eq!([b"block", b"clock"].map(is_accepted), [true, false]);
    }
}
