//! Writes one block to its DataServers. This is the only module that retries the write of a block.
//!
//! A block counts as written when two DataServers have stored it, or one if the replication factor is 1. With fewer
//! copies, the loss of one machine could lose an acknowledged file. The servers create the missing replicas later.
//!
//! A write makes up to three passes (rounds) through the DataServers. The first round skips a hanging DataServer if
//! enough others answer. Later rounds wait for every DataServer, so a server that only seems to hang does not fail the
//! write. A writer that can allocate the block on other DataServers gives up early instead of waiting.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, FuturesUnordered, StreamExt};
use minfs_net::link::{Link, Movement, unless_silent};
use minfs_proto::blocks::{CHUNK, MAX_BLOCK_BYTES, NewBlock, QUORUM};
use minfs_proto::data::direct_writes::Place;
use minfs_proto::data::shards::Scheme;
use minfs_proto::dfs::write_block_request::Content;
use minfs_proto::dfs::{WriteBlockMetadata, WriteBlockRequest, WriteBlockResponse};
use minfs_proto::errors::causes::FailureKind;
use minfs_proto::errors::refusals;
use minfs_proto::transport::address::InvalidAddress;
use minfs_proto::v1::Block;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use crate::Error;
use crate::data_servers::hangs::{HangDetector, INTERVAL};
use crate::files::attempt::{time_limit, while_moving};
use crate::files::data_servers::DataServers;
use crate::files::{Files, TransferError};
use crate::meta_servers::retry::describe;

/// How many times a write goes through all DataServers of a block before it fails.
const ROUNDS: u32 = 3;

/// The data of a block that is about to be sent to DataServers, and its CRC-32C.
#[derive(Clone)]
pub(in crate::files) struct Payload {
    pub(in crate::files) data: Bytes,
    pub(in crate::files) crc32c: u32,
}

impl Payload {
    pub(in crate::files) fn new(data: Bytes) -> Self {
        let crc32c = crc32c::crc32c(&data);
        Self { data, crc32c }
    }
}

/// Why a block was not stored.
pub(in crate::files) struct NotStored {
    pub(in crate::files) error: TransferError,
    /// Whether a DataServer has reported that its disk is full. If so, a later retry will probably fail, too.
    pub(in crate::files) is_full: bool,
    /// The addresses of the DataServers that did not store the block.
    pub(in crate::files) failed: Vec<String>,
    /// Whether the write gave up early because a DataServer hangs. A retry that waits longer may succeed.
    pub(in crate::files) is_early: bool,
}

impl NotStored {
    /// Converts the failure to an error. Full disks get the same reason as when the leader refuses an allocation for
    /// lack of space.
    pub(in crate::files) fn into_refusal(self) -> TransferError {
        if self.is_full {
            Error::from(refusals::disks_full(self.error)).into()
        } else {
            self.error
        }
    }
}

impl From<TransferError> for NotStored {
    fn from(error: TransferError) -> Self {
        NotStored {
            error,
            is_full: false,
            failed: Vec::new(),
            is_early: false,
        }
    }
}

impl From<NotStored> for TransferError {
    fn from(not_stored: NotStored) -> Self {
        not_stored.error
    }
}

impl Files {
    /// Writes `data` to the DataServers that `block` names. Returns how many of the block's replicas or shards are
    /// still missing.
    ///
    /// # Errors
    /// Returns [`TransferError::DataServers`] if fewer DataServers than the write quorum have stored the block, and
    /// [`TransferError::Damaged`] if the block is sealed and `data` does not match its checksum.
    pub async fn store(&self, block: &Block, replication: u32, data: Bytes) -> Result<usize, TransferError> {
        let payload = Payload::new(data);
        if block.crc32c.is_some_and(|sealed| sealed != payload.crc32c) {
            let why = format!(
                "the content for block {} does not match its writer's checksum",
                block.id
            );
            return Err(TransferError::Damaged(why));
        }
        Ok(self.write_block(block.clone(), replication, payload).await?)
    }

    /// Writes a block whose checksum is already computed, as replicas or as shards. Returns how many of them are still
    /// missing.
    pub(in crate::files) fn write_block(
        &self,
        block: Block,
        replication: u32,
        payload: Payload,
    ) -> BoxFuture<'_, Result<usize, NotStored>> {
        Box::pin(async move {
            let Some(shards) = &block.shards else {
                return self.write_in_rounds(&block, replication, &payload).await;
            };
            let scheme = Scheme::from_number(shards.scheme).filter(|it| it.width() == shards.locations.len());
            let unknown = || TransferError::DataServers(format!("block {} has an unknown scheme", block.id));
            self.write_shards(&block, scheme.ok_or_else(unknown)?, shards, &payload)
                .await
        })
    }

    /// Writes a block with [`Self::write_block`]. If `may_move` says that the caller can allocate the block elsewhere,
    /// fails as soon as hanging DataServers make the quorum unreachable.
    pub(in crate::files) async fn try_block(
        &self,
        block: Block,
        replication: u32,
        may_move: bool,
        payload: Payload,
    ) -> Result<usize, NotStored> {
        let id = block.id;
        let locations = block.locations.clone();
        let too_few = self
            .data_servers
            .hangs
            .until_too_few(&locations, QUORUM.min(replication as usize));
        tokio::select! {
            biased;
            written = self.write_block(block, replication, payload) => written,
            failed = Box::pin(too_few), if may_move && !locations.is_empty() => {
                let error = TransferError::DataServers(format!("block {id}: {} do not answer", failed.join(", ")));
                Err(NotStored { failed, is_early: true, ..error.into() })
            }
        }
    }

    async fn write_in_rounds(
        &self,
        block: &Block,
        replication: u32,
        payload: &Payload,
    ) -> Result<usize, NotStored> {
        let replication = block.locations.len().max(replication as usize);
        let replicas = block.locations.len();
        let quorum = replication.clamp(1, QUORUM);
        if replicas < quorum {
            return Err(TransferError::DataServers(format!(
                "block {} has only {replicas} healthy DataServers, {quorum} must store it",
                block.id
            ))
            .into());
        }
        let mut write = BlockWrite {
            files: self,
            block,
            payload,
            stored_on: BTreeSet::new(),
            errors: Vec::new(),
            is_full: false,
        };
        for round in 0..ROUNDS {
            if round > 0 {
                tokio::time::sleep(self.options.pause * round).await;
            }
            write.round(quorum, round == 0).await;
            if write.stored_on.len() >= quorum {
                return Ok(replication - write.stored_on.len());
            }
        }
        // The leader allocates blocks even for a file that exceeds the free space, so the lack of space may first show
        // here. Tell the user which snapshots hold space.
        if write.is_full
            && let Ok(listed) = self.client.snapshots().await
        {
            write.errors.extend(refusals::held_by(&listed.holding_space));
        }
        let error = TransferError::DataServers(format!(
            "block {} is stored on {} of {replicas} DataServers, {quorum} must store it: {}",
            block.id,
            write.stored_on.len(),
            write.errors.join("; ")
        ));
        Err(NotStored {
            error,
            is_full: write.is_full,
            is_early: false,
            failed: Vec::from_iter(
                block
                    .locations
                    .iter()
                    .filter(|addr| !write.stored_on.contains(*addr))
                    .cloned(),
            ),
        })
    }
}

/// The state of writing one block.
struct BlockWrite<'a> {
    files: &'a Files,
    block: &'a Block,
    payload: &'a Payload,
    /// The DataServers that have confirmed the block.
    stored_on: BTreeSet<String>,
    /// The error messages from the latest pass through the block's DataServers.
    errors: Vec<String>,
    /// Whether a DataServer reported a full disk in the latest pass through the block's DataServers.
    is_full: bool,
}

impl BlockWrite<'_> {
    /// Sends the block to one DataServer after the other until enough have stored it.
    async fn round(&mut self, quorum: usize, is_first: bool) {
        self.errors.clear();
        self.is_full = false;
        let mut waiting = self.block.locations.clone();
        waiting.retain(|addr| !self.stored_on.contains(addr));
        let hangs = &self.files.data_servers.hangs;
        if is_first && waiting.iter().filter(|addr| !hangs.is_hanging(addr)).count() >= quorum {
            waiting.retain(|addr| !hangs.is_hanging(addr));
        }
        // Put legacy DataServers (`old_locations`) last, because they cannot forward a block to DataServers that
        // require TLS.
        waiting.sort_by_key(|addr| self.block.old_locations.contains(addr));
        self.files.data_servers.failed_last(&mut waiting);
        // Send the block to the first DataServer, which forwards it to the others in `waiting`. If that DataServer
        // fails, the next one takes its role.
        let mut ask_each = false;
        while self.stored_on.len() < quorum && !ask_each && !waiting.is_empty() {
            let may_leave_out = is_first && waiting.len() > quorum;
            let answer = tokio::select! {
                biased;
                answer = self.send(&waiting[0], &waiting) => answer,
                () = first_hangs(hangs, &waiting, quorum), if may_leave_out => None,
            };
            match answer {
                Some((true, _)) => self.stored_on.extend(waiting.drain(..)),
                // The write failed, but the response lists no failed replica, or lists an address that was not in the
                // request.
                Some((false, failed))
                    if failed.is_empty() || failed.iter().any(|addr| !waiting.contains(addr)) =>
                {
                    ask_each = true;
                }
                Some((false, failed)) => {
                    let (lack, stored_on): (Vec<_>, Vec<_>) =
                        waiting.drain(..).partition(|addr| failed.contains(addr));
                    self.stored_on.extend(stored_on);
                    for addr in &lack {
                        self.record_error(addr, "the block was not forwarded to it");
                    }
                    // This client may reach the DataServers that the first one could not reach.
                    return self.send_to_each(&lack, quorum).await;
                }
                None => drop(waiting.remove(0)),
            }
        }
        // Old DataServers report a failure without naming the replicas that failed. Then send the block to
        // each DataServer separately, with an empty list so that it does not forward it.
        for addr in waiting {
            self.send_to_each(&[addr], quorum).await;
        }
    }

    /// Sends the block to all `addresses` at once, because any of them may hang. Returns when `quorum` DataServers have
    /// it, or all have answered.
    async fn send_to_each(&mut self, addresses: &[String], quorum: usize) {
        let BlockWrite {
            files,
            block,
            payload,
            ..
        } = *self;
        let mut writes = FuturesUnordered::new();
        for addr in addresses {
            writes.push(async move { (addr, files.data_servers.write(addr, block, &[], payload).await) });
        }
        while self.stored_on.len() < quorum
            && let Some((addr, written)) = writes.next().await
        {
            match written {
                Ok(answer) if answer.success => drop(self.stored_on.insert(addr.clone())),
                Ok(_) => self.record_error(addr, "the DataServer did not store the block"),
                Err(status) => self.record_status(addr, &status),
            }
        }
    }

    /// Sends the block to `addr`, which forwards it to the other `replicas`. Returns whether all of them have stored
    /// it, and the addresses that failed. If the call itself fails, records the error and returns `None`.
    async fn send(&mut self, addr: &str, replicas: &[String]) -> Option<(bool, Vec<String>)> {
        let data_servers = &self.files.data_servers;
        match data_servers.write(addr, self.block, replicas, self.payload).await {
            Ok(answer) => Some((answer.success, answer.failed_replicas)),
            Err(status) => {
                self.record_status(addr, &status);
                None
            }
        }
    }

    fn record_status(&mut self, addr: &str, status: &Status) {
        self.is_full |= FailureKind::of(status) == Some(FailureKind::DiskFull);
        self.record_error(addr, &describe(status));
    }

    fn record_error(&mut self, addr: &str, message: &str) {
        log::debug!("block {} to {addr}: {message}", self.block.id);
        self.files.data_servers.mark_failed(addr);
        self.errors.push(format!("{addr}: {message}"));
    }
}

/// Completes when the first DataServer in `addresses` hangs while at least `quorum` of the others answer. If all of
/// them are silent, the cause is probably on the client's side: a busy machine or a saturated network.
async fn first_hangs(hangs: &HangDetector, addresses: &[String], quorum: usize) {
    loop {
        hangs.until_hanging(&addresses[0]).await;
        let others = join_all(addresses[1..].iter().map(|addr| hangs.check(addr))).await;
        if others.into_iter().filter(|answers| *answers).count() >= quorum && hangs.is_hanging(&addresses[0])
        {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

impl DataServers {
    /// Sends a block to `addr`, which forwards it to the other `replicas`.
    ///
    /// # Errors
    /// The status says what failed. The DataServer may have stored the block all the same.
    async fn write(
        &self,
        addr: &str,
        block: &Block,
        replicas: &[String],
        payload: &Payload,
    ) -> Result<WriteBlockResponse, Status> {
        self.client
            .options()
            .tls
            .allow_old_data_servers(&block.old_locations);
        let write = |ticket| self.write_once(addr, block.id, ticket, replicas, payload);
        self.with_ticket(block, write).await
    }

    /// Calls `write` with the ticket of `block`. If the DataServer rejects the ticket as expired, renews it and calls
    /// `write` once more.
    pub(super) async fn with_ticket<T, F: Future<Output = Result<T, Status>>>(
        &self,
        block: &Block,
        write: impl Fn(Bytes) -> F,
    ) -> Result<T, Status> {
        match write(block.ticket.clone()).await {
            Err(status) if status.code() == Code::Unauthenticated && !block.ticket.is_empty() => {
                let renewed = self.client.renew_ticket(block).await;
                let renewed = renewed.map_err(|error| Status::unauthenticated(error.to_string()))?;
                write(renewed.ticket).await
            }
            written => written,
        }
    }

    /// Makes one attempt to send a block. A small block is batched with other blocks, a large block uses a direct
    /// write, and an old DataServer gets a gRPC stream of chunks.
    async fn write_once(
        &self,
        addr: &str,
        block_id: u64,
        ticket: Bytes,
        replicas: &[String],
        Payload { data, crc32c }: &Payload,
    ) -> Result<WriteBlockResponse, Status> {
        let crc32c = *crc32c;
        let invalid = |error: InvalidAddress| Status::invalid_argument(error.to_string());
        if data.len() <= MAX_BLOCK_BYTES
            && let Some(small_blocks) = self.small_blocks(addr).map_err(invalid)?
        {
            let block = NewBlock {
                id: block_id,
                replicas: replicas.to_vec(),
                crc32c,
                data: data.clone(),
                ticket: ticket.clone(),
            };
            match small_blocks.write(block, self.stall).await {
                Some(answer) => return answer,
                None => self.old.add(addr),
            }
        }
        let length = data.len() as u64;
        if let Some(local) = self
            .client
            .local(addr)
            .filter(|_| replicas.iter().all(|other| other == addr))
        {
            let written = while_moving(
                self.stall,
                length,
                &[],
                local.write_matching(block_id, crc32c, data.clone()),
            )
            .await;
            if written.map_err(Status::deadline_exceeded)? {
                return Ok(WriteBlockResponse {
                    success: true,
                    ..WriteBlockResponse::default()
                });
            }
        }
        let _permit = self.single_call(length).await;
        let metadata = WriteBlockMetadata {
            block_id,
            replica_locations: replicas.to_vec(),
            length: Some(length),
            crc32c: Some(crc32c),
            ticket,
        };
        let link = Link::to(addr).sent;
        let turn = self.writes.enter(length, link.clone()).await;
        if let Some(answer) = self
            .write_directly(addr, &metadata, &[data], None, &turn.moved)
            .await?
        {
            turn.end();
            return Ok(answer);
        }
        let data = data.clone();
        let chunks = (0..data.len())
            .step_by(CHUNK)
            .map(move |at| Content::ChunkData(data.slice(at..data.len().min(at + CHUNK))));
        let moved = turn.moved.clone();
        let (sending, all_sent) = oneshot::channel::<()>();
        let mover = moved.clone();
        let messages = std::iter::once(Content::Metadata(metadata))
            .chain(chunks)
            .map(move |content| {
                let _dropped_at_the_end = &sending;
                mover.note();
                WriteBlockRequest {
                    content: Some(content),
                }
            });
        let mut server = self.connected(addr).map_err(invalid)?;
        let mut call = Box::pin(server.write_block(stream::iter(messages)));
        let signs = [&moved, &link];
        let sent = async {
            tokio::select! {
                answer = &mut call => Some(answer),
                _ = all_sent => None,
            }
        };
        let limit = time_limit(self.stall, length);
        let sent = timeout(limit, unless_silent(self.stall, &signs, sent)).await;
        let late = Status::deadline_exceeded;
        let answer = sent.map_err(|_| late(format!("not complete within {limit:?}")))?;
        let answer = answer.ok_or_else(|| late(self.stalled()))?;
        // Let the next block start sending while the DataServer flushes this block to disk.
        turn.end();
        let answer = match answer {
            Some(answer) => answer,
            None => while_moving(self.stall, length, &signs, call)
                .await
                .map_err(late)?,
        };
        answer.map(Response::into_inner)
    }

    /// Sends `pieces` as one block or shard. Returns `None` if the DataServer does not support direct writes.
    pub(super) async fn write_directly(
        &self,
        addr: &str,
        metadata: &WriteBlockMetadata,
        pieces: &[&Bytes],
        place: Option<Place>,
        moved: &Movement,
    ) -> Result<Option<WriteBlockResponse>, Status> {
        let link = Link::to(addr).sent;
        let late = Status::deadline_exceeded;
        let connected = unless_silent(self.stall, &[&link], self.direct_writes.connect(addr)).await;
        let Some(connection) = connected.ok_or_else(|| late(self.stalled()))?? else {
            return Ok(None);
        };
        let pieces = stream::iter(Vec::from_iter(pieces.iter().map(|piece| Ok(Bytes::clone(piece)))));
        let sent = connection.at(place).send(metadata, pieces, moved);
        let length = metadata.length.unwrap_or(0);
        while_moving(self.stall, length, &[moved, &link], sent)
            .await
            .map_err(late)?
            .map(Some)
    }
}
