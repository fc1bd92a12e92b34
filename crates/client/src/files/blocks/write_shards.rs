//! Writes one erasure-coded block by sending each shard straight to its DataServer.
//!
//! Invariant: a block counts as written only when at least one more shard is flushed than a reader needs. More are
//! required if shards share hosts or zones. Like a block with two replicas, a new block therefore survives the loss of
//! one DataServer, host or zone. The servers create the missing shards later.
//!
//! This module does not retry a write that misses the quorum. The caller allocates a new, replicated block instead.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use minfs_net::link::{Movement, unless_silent};
use minfs_proto::data::shards::Scheme;
use minfs_proto::dfs::WriteBlockMetadata;
use minfs_proto::errors::causes::FailureKind;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::{Block, Shards};
use tonic::{Code, Status};

use super::codec::{self, NewShard};
use super::write::{NotStored, Payload};
use crate::data_servers::shared_memory::SharedMemory;
use crate::files::data_servers::DataServers;
use crate::files::{Files, TransferError};
use crate::meta_servers::retry::describe;

/// How long to wait for silent DataServers once the first shard is flushed. If the write has already taken longer than
/// this, it waits for that longer time. A hanging DataServer or disk therefore cannot block a write: the block is
/// stored without that shard, or as replicas elsewhere.
const STRAGGLERS: Duration = Duration::from_millis(1500);

/// The pause before a DataServer that has too many writes is asked again.
const BUSY_PAUSE: Range<Duration> = Duration::from_millis(20)..Duration::from_millis(300);

fn is_busy(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && FailureKind::of(status) != Some(FailureKind::DiskFull)
}

impl Files {
    /// Writes the shards of `block` to their `locations`. Returns how many shards are missing.
    pub(super) async fn write_shards(
        &self,
        block: &Block,
        scheme: Scheme,
        Shards {
            locations,
            write_quorum,
            ..
        }: &Shards,
        payload: &Payload,
    ) -> Result<usize, NotStored> {
        let id = block.id;
        let servers = &self.data_servers;
        let shards = codec::encode_into(SharedMemory::installed(), scheme, &payload.data, payload.crc32c)
            .ok_or_else(|| {
                TransferError::Damaged(format!(
                    "block {id}: the parity is wrong: check this machine's memory"
                ))
            })?;
        let bytes = scheme.shard_bytes(payload.data.len() as u64) * scheme.width() as u64;
        let turn = servers.writes.enter(bytes, Movement::default()).await;
        let began = tokio::time::Instant::now();
        let moved = &turn.moved;
        let write = async |index: usize| {
            let number = scheme.shard(BlockId(id), index);
            let write =
                |ticket| servers.write_shard(&locations[index], number, &shards[index], ticket, moved);
            loop {
                match servers.with_ticket(block, write).await {
                    // Wait for a busy DataServer, because falling back to replicas would add even more load.
                    Err(status) if is_busy(&status) && began.elapsed() < servers.stall => {
                        moved.note();
                        tokio::time::sleep(rand::random_range(BUSY_PAUSE)).await;
                    }
                    written => return (index, written),
                }
            }
        };
        let mut writes = FuturesUnordered::from_iter((0..scheme.width()).map(write));
        let quorum = scheme.write_quorum().max(*write_quorum as usize);
        let mut stored = Vec::new();
        let mut failed = Vec::new();
        let mut too_old = Vec::new();
        let mut errors = Vec::new();
        while scheme.width() - failed.len() >= quorum {
            let next = if stored.is_empty() {
                Some(writes.next().await)
            } else {
                unless_silent(STRAGGLERS.max(began.elapsed()), &[moved], writes.next()).await
            };
            match next.flatten() {
                Some((index, Ok(()))) => stored.push(&locations[index]),
                Some((index, Err(status))) => {
                    let addr = &locations[index];
                    let why = describe(&status);
                    log::debug!("shard {index} of block {id} to {addr}: {why}");
                    errors.push(format!("{addr}: {why}"));
                    failed.push(addr.clone());
                    too_old.extend((status.code() == Code::Unimplemented).then_some(addr));
                }
                None => {
                    let silent = locations
                        .iter()
                        .filter(|addr| !stored.contains(addr) && !failed.contains(addr));
                    let silent = Vec::from_iter(silent.cloned());
                    errors.extend(silent.iter().map(|addr| format!("{addr}: it is silent")));
                    failed.extend(silent);
                    break;
                }
            }
        }
        drop(writes);
        if stored.len() >= quorum {
            turn.end();
            return Ok(scheme.width() - stored.len());
        }
        let why = format!(
            "fewer than {quorum} DataServers store a shard of block {id}: {}",
            errors.join("; ")
        );
        // DataServers that are too old for shards still take replicas, so the next allocation may use them.
        failed.retain(|addr| !too_old.contains(&addr));
        Err(NotStored {
            failed,
            ..TransferError::DataServers(why).into()
        })
    }
}

impl DataServers {
    pub(super) async fn write_shard(
        &self,
        addr: &str,
        number: BlockId,
        NewShard {
            part,
            trailer,
            crc32c,
            place,
        }: &NewShard,
        ticket: Bytes,
        moved: &Movement,
    ) -> Result<(), Status> {
        let metadata = WriteBlockMetadata {
            block_id: number.0,
            replica_locations: Vec::new(),
            length: Some((part.len() + trailer.len()) as u64),
            crc32c: Some(*crc32c),
            ticket,
        };
        let through_socket = async || {
            self.write_directly(addr, &metadata, &[part, trailer], None, moved)
                .await
        };
        let response = match place.filter(|_| addr.starts_with("localhost:")) {
            None => through_socket().await?,
            place => match self.write_directly(addr, &metadata, &[], place, moved).await {
                // This DataServer does not share the memory.
                Err(status) if status.code() == Code::Unimplemented => through_socket().await?,
                response => response?,
            },
        };
        match response {
            Some(response) if response.success => Ok(()),
            Some(_) => Err(Status::internal("the DataServer did not store the shard")),
            None => {
                // Shards can only be sent as direct writes. Trying again next time is cheaper than sending this
                // DataServer no shards for a minute.
                self.direct_writes.forget(addr);
                Err(Status::unimplemented(
                    "the DataServer takes no shards from clients",
                ))
            }
        }
    }
}
