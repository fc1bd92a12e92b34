//! Reads all replicas of a file, and compares them with each other and with the file's checksums.
//!
//! A reader takes any one replica of a block. So a file is whole only if none of its replicas has other bytes.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::future::join_all;
use minfs_proto::v1::{Block, Node, Target};

use super::data_servers::ReadFailure;
use super::get::{hash_for, read_block, verified};
use super::hash::BlockData;
use super::located::{Placed, changed, located, placed};
use super::{Files, TransferError};
use crate::Moment;

/// A file whose content can be read, and matches its checksums.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// Whether the cluster has a checksum of the file. Otherwise only its length and its replicas were compared.
    pub has_checksum: bool,
    /// The replicas that their DataServers refuse as damaged: the block's id, and the address.
    pub damaged_replicas: Vec<(u64, String)>,
    /// The number of replicas that are missing, or on DataServers that do not answer.
    pub unread_replicas: u64,
}

/// Verifies files. It does not wait again for a DataServer that has not answered, unless no other has the block.
#[derive(Debug)]
pub struct Verifier {
    files: Files,
    unavailable: Mutex<HashSet<String>>,
}

impl Verifier {
    /// A verifier with the connections of `files`.
    pub fn new(files: Files) -> Self {
        Verifier {
            files,
            unavailable: Mutex::default(),
        }
    }

    /// Verifies the file that is at `target` at the moment `at`. Error messages call it `name`. After each block, `read` gets its
    /// size and the number of replicas that were read; the next block waits for it.
    ///
    /// # Errors
    /// [`TransferError::Damaged`]: the content has another checksum, or replicas differ. [`TransferError::DataServers`]: a block
    /// cannot be read. [`TransferError::Changed`]: the file was replaced meanwhile. Those of [`crate::Client::locate`].
    pub async fn verify(
        &self,
        target: Target,
        at: Moment,
        name: &str,
        read: impl AsyncFn(u64, u64),
    ) -> Result<Verified, TransferError> {
        let client = self.files.client.at(at);
        let file = located(name, client.locate(target.clone()).await?)?;
        match self.compare(name, &file.node, file.blocks, read).await {
            Err(_) if client.locate(target).await?.node != Some(file.node) => Err(changed(name)),
            compared => compared,
        }
    }

    async fn compare(
        &self,
        name: &str,
        node: &Node,
        blocks: Vec<Block>,
        read: impl AsyncFn(u64, u64),
    ) -> Result<Verified, TransferError> {
        let (mut found, mut hash, mut length) = (Verified::default(), hash_for(node), 0);
        for Placed { block, index, .. } in placed(blocks, 0, 0) {
            let mut replicas = self.replicas(&block, &mut found).await;
            let count = replicas.len().max(1) as u64;
            if replicas
                .windows(2)
                .any(|pair| pair[0].1.crc32c != pair[1].1.crc32c)
            {
                let each = replicas
                    .iter()
                    .map(|(addr, data)| format!("{:08x} on {addr}", data.crc32c));
                let (id, each) = (block.id, each.collect::<Vec<_>>().join(", "));
                let why = format!("{name}: damaged: the replicas of block {id} differ: CRC-32C {each}");
                return Err(TransferError::Damaged(why));
            }
            let data = match replicas.pop() {
                Some((_, data)) => data,
                None => match read_block(&self.files.data_servers, &block, index, self.files.options.pause)
                    .await
                {
                    Ok(data) => data,
                    Err(error) if found.damaged_replicas.iter().any(|(id, _)| *id == block.id) => {
                        return Err(TransferError::Damaged(format!("{name}: damaged: {error}")));
                    }
                    Err(error) => return Err(error.of_file(name)),
                },
            };
            hash.add_block(&data);
            length += data.length;
            drop((data, replicas));
            read(block.size, count).await;
        }
        found.has_checksum = verified(name, node, length, hash)?.verified;
        Ok(found)
    }

    /// The replicas of a block that can be read, with their addresses. Notes the others in `found`.
    async fn replicas<'b>(&self, block: &'b Block, found: &mut Verified) -> Vec<(&'b String, BlockData)> {
        // The MetaServers have this content, and DataServers need not have it yet.
        if !block.content.is_empty() {
            return Vec::new();
        }
        let reads = block.locations.iter().map(async |addr| {
            let is_unavailable = self.unavailable().contains(addr);
            match is_unavailable {
                true => Err(ReadFailure::NotFound),
                false => self.files.data_servers.read(addr, block).await,
            }
        });
        let mut replicas = Vec::new();
        for (addr, read) in block.locations.iter().zip(join_all(reads).await) {
            match read {
                Ok(data) => replicas.push((addr, data)),
                Err(ReadFailure::Corrupt(_)) => found.damaged_replicas.push((block.id, addr.clone())),
                Err(ReadFailure::NotFound | ReadFailure::Expired(_)) => found.unread_replicas += 1,
                Err(ReadFailure::Unavailable(_)) => {
                    self.unavailable().insert(addr.clone());
                    found.unread_replicas += 1;
                }
            }
        }
        replicas
    }

    fn unavailable(&self) -> MutexGuard<'_, HashSet<String>> {
        // Nothing panics while it is held.
        self.unavailable.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
