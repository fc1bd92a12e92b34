//! The gRPC service `DataServerService`, for clients and other DataServers.
//!
//! Invariants: every request makes progress or ends. The status shows the cause: `INVALID_ARGUMENT` or
//! `NOT_FOUND` for a wrong request, `DATA_LOSS` for a damaged block, `RESOURCE_EXHAUSTED` for a full disk or
//! too many requests, `INTERNAL` or `UNAVAILABLE` for a failure of this server.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use minfs_client::files::{Files, TransferOptions};
use minfs_daemon::host::capacity::{depth, transfer_budget};
use minfs_proto::dfs::data_server_service_server::DataServerService;
use minfs_proto::dfs::{
    CopyBlockRequest, CopyBlockResponse, DeleteBlockRequest, DeleteBlockResponse, ReadBlockRequest,
    ReadBlockResponse, WriteBlockMetadata, WriteBlockRequest, WriteBlockResponse,
};
use minfs_proto::ids::{BlockId, ID_LIMIT};
use minfs_security::Caller;
use minfs_security::callers::tickets::{Operation, TicketKeys};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Request, Response, Status, Streaming};

use super::download::{batches, block_messages};
use super::upload::{Body, Upload};
use crate::access::admission::Charge;
use crate::access::guard::{Guard, WriteOnce};
use crate::access::shares::{Party, Share, Shares};
use crate::block_store::{BlockStore, Checksums, MAX_BLOCK, WHOLE};
use crate::directory::blank::Blank;
use crate::status::{blocking, disk_full, read_status};
use crate::transfers::assembler::{Assembled, Assembler};
use crate::transfers::fetch::{self, DEFAULT_BLOCK_SIZE, Wanted};
use crate::transfers::liveness::Liveness;
use crate::transfers::peers::Peers;
use crate::transfers::pipeline::{Failure, Outcome, Pipeline, RECEIVED_CRC32C, disk_failure};
use crate::upkeep::checker::Checker;

/// The memory budget for all connections and calls, in bytes. It is raised if necessary to give each allowed concurrent
/// write [`MEMORY_PER_WRITE`].
const MEMORY: usize = 768 << 20;
const MEMORY_PER_WRITE: usize = 3 << 20;
/// The buffer memory that is reserved for writing one block to disk, or for sending it to a slow client, in bytes.
pub(crate) const BLOCK_BUFFERS: usize = 1280 << 10;
/// The buffer memory that is reserved for forwarding one block to one other DataServer, in bytes.
const REPLICA_BUFFERS: usize = 512 << 10;
/// The maximum number of concurrent block reads. This DataServer rejects reads beyond that limit.
const MAX_READS: usize = 1024;
/// The maximum number of replicas of one block.
const MAX_REPLICAS: usize = 32;
/// The longest address, in bytes: a host name and a port.
const MAX_ADDRESS: usize = 255 + 6;
/// The maximum number of concurrent delete requests. This DataServer rejects requests beyond that limit.
const MAX_DELETES: usize = 256;
/// The timeout for a client that sends or takes no data, as a multiple of the stall timeout. It is longer
/// than the timeout of a replica, so that a client is not blamed for a slow replica.
pub(crate) const CLIENT_TIMEOUT_FACTOR: u32 = 3;

/// Implements the gRPC service `DataServerService`. Clones share the same resource limits.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) store: BlockStore,
    pub(crate) peers: Peers,
    pub(crate) memory: Shares,
    pub(crate) writes: Shares,
    pub(crate) reads: Shares,
    deletes: Arc<Semaphore>,
    /// Limits concurrent copies. The leader's copy orders use the same permits.
    pub(crate) copies: Arc<Semaphore>,
    pub(crate) stall_timeout: Duration,
    pub(crate) guard: Guard,
    pub(crate) liveness: Liveness,
    pub(crate) blank: Blank,
    pub(crate) assembler: Assembler,
    pub(crate) checker: Checker,
    /// Whether this service answers on the port for old clients.
    is_for_old_clients: bool,
}

impl Service {
    pub fn new(
        store: BlockStore,
        peers: Peers,
        max_writes: usize,
        copies: Arc<Semaphore>,
        stall_timeout: Duration,
        guard: Guard,
    ) -> Service {
        let shares = |total, refusal| Shares::new(total, guard.tickets.are_needed(), refusal);
        // An operator who has raised `--max-writes` gets the memory for it.
        let for_writes = Some(max_writes * MEMORY_PER_WRITE).filter(|bytes| *bytes > MEMORY);
        Service {
            liveness: Liveness::new(store.disk().clone(), &peers),
            blank: Blank::default(),
            checker: Checker::new(store.clone(), guard.states.clone()),
            is_for_old_clients: false,
            assembler: Assembler::new(store.clone(), peers.own_address().clone(), stall_timeout),
            store,
            peers,
            memory: shares(
                for_writes.unwrap_or(0).max(transfer_budget(MEMORY)),
                "too much memory is in use",
            ),
            writes: shares(max_writes, "too many blocks are being written"),
            reads: shares(depth(MAX_READS), "too many blocks are being read"),
            deletes: Arc::new(Semaphore::new(MAX_DELETES)),
            copies,
            stall_timeout,
            guard,
        }
    }

    /// Returns a copy of this service for the port of old clients. `peers` connects to the corresponding ports of the
    /// other DataServers.
    pub fn for_old_clients(&self, peers: Peers) -> Service {
        Service {
            liveness: Liveness::new(self.store.disk().clone(), &peers),
            peers,
            is_for_old_clients: true,
            guard: Guard {
                tickets: TicketKeys::for_old_clients(),
                ..self.guard.clone()
            },
            ..self.clone()
        }
    }

    /// Validates the addresses in `replicas`, and returns them without duplicates and without this DataServer's own
    /// address.
    pub(crate) fn others(&self, block: BlockId, replicas: &[String]) -> Result<Vec<String>, Status> {
        // Allow one extra entry, because the list may include this server.
        if replicas.len() > MAX_REPLICAS + 1 {
            return Err(too_many_replicas(block, replicas.len()));
        }
        replicas.iter().try_for_each(|addr| check_address_length(addr))?;
        let others = self.peers.others(replicas);
        let others = others.map_err(|what| Status::invalid_argument(format!("replica_locations: {what}")))?;
        if others.len() > MAX_REPLICAS {
            return Err(too_many_replicas(block, others.len()));
        }
        Ok(others)
    }

    /// Returns whether reading `block` may require assembling it from extents or shards. Clients can request an
    /// erasure-coded block from any server that stores one of its shards or once stored a replica.
    pub(crate) fn may_assemble(&self, block: BlockId) -> bool {
        // `may_be_coded` returns false for every block until the leader has answered a heartbeat. So also check whether
        // this disk stores any shards.
        let has_shards = || block.0 < ID_LIMIT && self.store.next_after(BlockId(ID_LIMIT)).is_some();
        block.is_patched()
            || !self.store.has(block) && (self.guard.states.may_be_coded(block) || has_shards())
    }

    /// Locates the parts of a patched or erasure-coded block. Returns `None` for any other block, which the caller then
    /// reads from the local store.
    pub(crate) async fn assembled(&self, block: BlockId, ticket: Bytes) -> Result<Option<Assembled>, Status> {
        if !self.may_assemble(block) {
            return Ok(None);
        }
        match self.assembler.locate(block, ticket).await {
            located if block.is_patched() => located.map(Some),
            Err(status) if status.code() == Code::Unavailable => Err(status),
            located => Ok(located.ok().filter(Assembled::is_coded)),
        }
    }

    /// Compares a replica with the writer's checksum for a client that cannot do so itself. If the replica is wrong,
    /// returns the block as the other DataServers have it.
    async fn stand_in(&self, block: BlockId, ticket: Bytes) -> Result<Option<Assembled>, Status> {
        if !self.store.has(block) {
            return Ok(None);
        }
        match self.checker.check_for_old_client(block).await {
            Ok(()) => Ok(None),
            Err(wrong) if block.shard().is_some() => Err(wrong),
            Err(wrong) => self
                .assembler
                .locate(block, ticket)
                .await
                .map(Some)
                .map_err(|_| wrong),
        }
    }

    /// Checks a write, and passes its data to the local disk and to the other replicas. `place` is the write's slot in
    /// the limit of concurrent writes. Returns the answer, and the checksum of the bytes that arrived.
    pub(crate) async fn write<B: Body>(
        &self,
        caller: Option<&Caller>,
        metadata: WriteBlockMetadata,
        body: &mut B,
        place: Share,
        charge: &Charge,
    ) -> Result<(WriteBlockResponse, u32), Status> {
        let guard = &self.guard;
        let ticket = &metadata.ticket;
        let mut once = match BlockId(metadata.block_id) {
            shard if B::TAKES_SHARDS && shard.shard().is_some() && metadata.replica_locations.is_empty() => {
                guard.check_write_of(caller, ticket, shard, &self.store).await?
            }
            BlockId(id) => guard.check_write(caller, ticket, id, &self.store).await?,
        };
        let _place = match once.limit {
            Some(limit) => place.pass_to(Party::Named(limit.writer))?,
            None => place,
        };
        let block = once.block;
        once.check_length(metadata.length.unwrap_or(0))?;
        let mut check = DeclarationCheck::new(block, &metadata)?;
        let others = self.others(block, &metadata.replica_locations)?;
        guard.check_peers(caller, block, &others)?;
        let mut pipeline = self.pipeline(&once, metadata, B::PIECE, others, charge).await?;
        // Every early return drops the pipeline, which removes all partial copies.
        while let Some(mut data) = body.data().await? {
            check.add(&data)?;
            once.add(&data).await?;
            while let Some(piece) = body.piece(&mut data) {
                if !pipeline.feed(&piece).await {
                    return Ok((
                        write_response(block, pipeline.cancel().await)?,
                        check.checksums.crc32c(),
                    ));
                }
            }
        }
        check.finish()?;
        once.finish(check.declared_crc.is_some()).await?;
        if once.is_stored() {
            pipeline.add_stored(&self.peers.own_address().advertised);
        }
        let rest = body.rest();
        if !rest.is_empty() {
            pipeline.feed(&rest).await;
        }
        let crc32c = check.checksums.crc32c();
        Ok((
            write_response(block, pipeline.finish(check.checksums).await)?,
            crc32c,
        ))
    }

    /// Copies a replica of at most `most` bytes for the RPC `CopyBlock`, unless this DataServer has it already.
    async fn copy(&self, wanted: Wanted<'_>, most: u64) -> Result<(), Status> {
        let block = wanted.number;
        if self.store.has(block) && self.checker.compare(block).await.is_ok() {
            return Ok(());
        }
        wanted.check_source(self.peers.own_address())?;
        let mut files = self.assembler.files()?.clone();
        if self.is_for_old_clients {
            files = Files::new(files.client().for_old_ports(), TransferOptions::default());
        }
        let known = self.checker.record_of(block).await;
        if known.is_disputed {
            return Err(Status::data_loss(
                minfs_client::files::disputed(block.whole().0).to_string(),
            ));
        }
        let source = wanted.as_at_source(&files, known.crc32c).await?;
        if source.size > most {
            let why = format!("block {block} has more than the {most} bytes that it may have");
            return Err(Status::permission_denied(why));
        }
        fetch::copy(&self.store, &files, source).await
    }

    /// Creates the pipeline for one block: the local disk and the other DataServers.
    async fn pipeline(
        &self,
        once: &WriteOnce<'_>,
        metadata: WriteBlockMetadata,
        piece: usize,
        others: Vec<String>,
        charge: &Charge,
    ) -> Result<Pipeline, Status> {
        let block = once.block;
        charge.add(BLOCK_BUFFERS + others.len() * REPLICA_BUFFERS)?;
        self.peers.members.look_up(&others).await;
        let allowed = once.limit.map(|limit| limit.bytes.into());
        let expected = metadata.length.or(allowed).unwrap_or(DEFAULT_BLOCK_SIZE);
        let own_address = &self.peers.own_address().advertised;
        let mut pipeline = Pipeline::new(self.stall_timeout, self.liveness.clone(), piece);
        let accepted = self.blank.check().await;
        let may_store = !once.is_stored() || once.may_replace();
        // An empty list means a shard, or a block that another DataServer has forwarded. Readers try that server first, so
        // this replica is rarely read. For a shard, the page cache would cost a fifth of the write's CPU time.
        let is_uncached = metadata.replica_locations.is_empty();
        match may_store.then(|| accepted.and_then(|()| self.store.write(block, expected))) {
            None => pipeline.add_stored(own_address),
            Some(Ok(_)) if self.liveness.skips(own_address, &others) => {
                pipeline.add_failed(own_address, Failure::Hangs)
            }
            Some(Ok(writer)) if is_uncached => pipeline.add_local(own_address, writer.uncached()),
            Some(Ok(writer)) => pipeline.add_local(own_address, writer),
            Some(Err(e)) => match disk_failure(&e) {
                // Reject the write before the client sends data, so that the client can choose another DataServer.
                Failure::DiskFull(what) => {
                    return Err(disk_full(format!("block {block}: {what}")));
                }
                failure => pipeline.add_failed(own_address, failure),
            },
        }
        for addr in &others {
            if !self.peers.members.contains(addr) {
                pipeline.add_failed(addr, Failure::NoMember);
                continue;
            }
            if self.liveness.skips(addr, &others) {
                pipeline.add_failed(addr, Failure::Hangs);
                continue;
            }
            let peer = self
                .peers
                .get(addr)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            pipeline.add_replica(addr, peer, Some(self.peers.direct.clone()), &metadata);
        }
        Ok(pipeline)
    }
}

#[tonic::async_trait]
impl DataServerService for Service {
    async fn write_block(
        &self,
        request: Request<Streaming<WriteBlockRequest>>,
    ) -> Result<Response<WriteBlockResponse>, Status> {
        let charge = Charge::of(&request);
        let (caller, stream) = split(request);
        let place = self.writes.take(Party::of(caller.as_ref()), 1)?;
        let mut upload = Upload::new(stream, charge.clone(), self.stall_timeout * CLIENT_TIMEOUT_FACTOR);
        let metadata = upload.metadata().await?;
        let written = self.write(caller.as_ref(), metadata, &mut upload, place, &charge);
        let (answer, crc32c) = written.await?;
        let mut response = Response::new(answer);
        response.metadata_mut().insert(RECEIVED_CRC32C, crc32c.into());
        Ok(response)
    }

    type ReadBlockStream = BoxStream<'static, Result<ReadBlockResponse, Status>>;

    async fn read_block(
        &self,
        request: Request<ReadBlockRequest>,
    ) -> Result<Response<Self::ReadBlockStream>, Status> {
        let charge = Charge::of(&request);
        let (
            caller,
            ReadBlockRequest {
                block_id: id,
                ticket,
                offset,
                length,
            },
        ) = split(request);
        let block = self.guard.check(caller.as_ref(), &ticket, Operation::Read, id)?;
        let permit = self.reads.take(Party::of(caller.as_ref()), 1)?;
        let range = match length {
            0 => offset..WHOLE.end,
            length => offset..offset.saturating_add(length),
        };
        let offset = (offset > 0 || length > 0).then_some(offset);
        let mut assembled = self.assembled(block, ticket.clone()).await?;
        if assembled.is_none() && offset.is_none() {
            assembled = self.stand_in(block, ticket).await?;
        }
        let (memory, whole, batches) = if let Some(assembled) = assembled {
            (assembled.memory(), None, assembled.batches(range))
        } else {
            let store = self.store.clone();
            let reader = blocking(move || store.read_range(block, &range)).await?;
            let reader = reader.map_err(|e| read_status(&e))?;
            // A small block is in memory twice: as it was read, and as messages.
            let twice = usize::try_from(2 * reader.length()).unwrap_or(usize::MAX);
            let whole = reader.block_crc32c().map(|crc32c| (reader.length(), crc32c));
            (twice.min(BLOCK_BUFFERS), whole, batches(reader))
        };
        charge.add(memory)?;
        let limit = self.stall_timeout * CLIENT_TIMEOUT_FACTOR;
        Ok(Response::new(block_messages(
            batches, offset, whole, permit, limit,
        )))
    }

    async fn delete_block(
        &self,
        request: Request<DeleteBlockRequest>,
    ) -> Result<Response<DeleteBlockResponse>, Status> {
        let (caller, DeleteBlockRequest { block_id: id, ticket }) = split(request);
        let block = self
            .guard
            .check(caller.as_ref(), &ticket, Operation::Delete, id)?;
        let _permit = permit(&self.deletes, "blocks are being deleted")?;
        if self.store.has(block)
            && self
                .guard
                .states
                .of(block)
                .await
                .is_some_and(|known| known.is_immutable)
        {
            let why = format!("a file has block {block}, and the cluster uses object lock");
            return Err(Status::permission_denied(why));
        }
        // Deleting a missing block succeeds.
        let deleted = self.store.delete(block).await;
        deleted.map_err(|e| Status::internal(format!("block {block} cannot be deleted: {e}")))?;
        Ok(Response::new(DeleteBlockResponse { success: true }))
    }

    async fn copy_block(
        &self,
        request: Request<CopyBlockRequest>,
    ) -> Result<Response<CopyBlockResponse>, Status> {
        let (
            caller,
            CopyBlockRequest {
                block_id: id,
                source_address,
                ticket,
            },
        ) = split(request);
        let once = self
            .guard
            .check_write(caller.as_ref(), &ticket, id, &self.store)
            .await?;
        check_address_length(&source_address)?;
        self.guard
            .check_peers(caller.as_ref(), once.block, std::slice::from_ref(&source_address))?;
        self.peers.members.look_up(&[&source_address]).await;
        if !self.peers.members.contains(&source_address) {
            let why = format!("source_address {source_address:?}: {}", Failure::NoMember);
            return Err(Status::permission_denied(why));
        }
        let accepted = self.blank.check().await;
        accepted.map_err(|e| Status::unavailable(e.to_string()))?;
        let _permit = permit(&self.copies, "blocks are being copied")?;
        once.check_not_coded().await?;
        let most = once.limit.map_or(MAX_BLOCK, |limit| limit.bytes.into());
        once.will_store(most);
        let wanted = Wanted {
            number: once.block,
            source: &source_address,
            ticket,
        };
        self.copy(wanted, most).await?;
        Ok(Response::new(CopyBlockResponse { success: true }))
    }
}

/// Compares the received data with the declared length and checksum. This happens before any destination is
/// told that the block is complete, because old DataServers cannot check it themselves. The checksums that are compared
/// here become the footer, so no byte is hashed twice, and none can change unnoticed in between.
struct DeclarationCheck {
    block: BlockId,
    declared_length: Option<u64>,
    declared_crc: Option<u32>,
    checksums: Checksums,
}

impl DeclarationCheck {
    fn new(block: BlockId, metadata: &WriteBlockMetadata) -> Result<DeclarationCheck, Status> {
        match metadata.length {
            Some(length) if length > MAX_BLOCK => Err(too_large(block, length)),
            declared_length => Ok(DeclarationCheck {
                block,
                declared_length,
                declared_crc: metadata.crc32c,
                checksums: Checksums::default(),
            }),
        }
    }

    fn add(&mut self, data: &Bytes) -> Result<(), Status> {
        self.checksums.add(data);
        let length = self.checksums.length();
        match self.declared_length {
            Some(declared) if length > declared => Err(self.wrong_length(declared, "at least ")),
            _ if length > MAX_BLOCK => Err(too_large(self.block, length)),
            _ => Ok(()),
        }
    }

    fn finish(&self) -> Result<(), Status> {
        let length = self.checksums.length();
        let received = self.checksums.crc32c();
        match (self.declared_length, self.declared_crc) {
            (Some(declared), _) if length != declared => Err(self.wrong_length(declared, "")),
            // Reject an undeclared empty block. It comes from a client that failed before sending any data, because a
            // client that intends an empty block declares its length.
            (None, _) if length == 0 => Err(Status::invalid_argument(format!(
                "block {} has no data",
                self.block
            ))),
            (_, Some(declared)) if received != declared => {
                Err(wrong_checksum(self.block, declared, received))
            }
            _ => Ok(()),
        }
    }

    fn wrong_length(&self, declared: u64, qualifier: &str) -> Status {
        Status::invalid_argument(format!(
            "block {} was declared with {declared} bytes, {qualifier}{} were received",
            self.block,
            self.checksums.length()
        ))
    }
}

pub(crate) fn wrong_checksum(block: BlockId, declared: u32, received: u32) -> Status {
    Status::data_loss(format!(
        "block {block} was declared with checksum {declared:#010x}, the received data have {received:#010x}"
    ))
}

fn too_many_replicas(block: BlockId, replicas: usize) -> Status {
    Status::invalid_argument(format!(
        "block {block} has {replicas} replicas, {MAX_REPLICAS} others are possible"
    ))
}

fn check_address_length(addr: &str) -> Result<(), Status> {
    match addr.len() {
        0..=MAX_ADDRESS => Ok(()),
        length => Err(Status::invalid_argument(format!(
            "an address has {length} bytes, at most {MAX_ADDRESS} are possible"
        ))),
    }
}

fn too_large(block: BlockId, length: u64) -> Status {
    Status::invalid_argument(format!(
        "block {block} has {length} bytes, at most {MAX_BLOCK} are possible"
    ))
}

/// Builds the response to a block write from the results of all destinations. Fails if no destination stored the
/// block, or if one stored wrong bytes.
pub(crate) fn write_response(block: BlockId, outcomes: Vec<Outcome>) -> Result<WriteBlockResponse, Status> {
    let places = outcomes.len();
    let mut failed_replicas = Vec::new();
    let mut full = false;
    let mut reasons = Vec::new();
    for Outcome { addr, result } in outcomes {
        if let Err(failure) = result {
            log::debug!("block {block} was not stored at {addr}: {failure}");
            if failure == Failure::Damaged {
                // The wrong replica is stored, so the client must not complete its file with this write.
                return Err(Status::data_loss(format!(
                    "block {block} was damaged on its way to {addr}"
                )));
            }
            full |= matches!(failure, Failure::DiskFull(_));
            reasons.push(format!("{addr}: {failure}"));
            failed_replicas.push(addr);
        }
    }
    if failed_replicas.len() < places {
        return Ok(WriteBlockResponse {
            success: failed_replicas.is_empty(),
            failed_replicas,
        });
    }
    let message = format!("no DataServer stored block {block}: {}", reasons.join("; "));
    Err(if full {
        disk_full(message)
    } else {
        Status::internal(message)
    })
}

/// Splits a request into its caller and its message.
pub(crate) fn split<T>(mut request: Request<T>) -> (Option<Caller>, T) {
    (request.extensions_mut().remove(), request.into_inner())
}

fn permit(semaphore: &Arc<Semaphore>, what: &str) -> Result<OwnedSemaphorePermit, Status> {
    semaphore
        .clone()
        .try_acquire_owned()
        .map_err(|_| Status::resource_exhausted(format!("too many {what}")))
}
