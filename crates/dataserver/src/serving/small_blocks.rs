//! The gRPC service `Blocks`, which reads or writes several small blocks in one call.
//!
//! Each block gets its own result. A write gives the same guarantees as `WriteBlock` in `service`: data that does not
//! match its checksum is never stored, and a block is acknowledged only after it is flushed. All blocks for one other
//! DataServer are forwarded in a single call.
//!
//! For the concurrency limits, a call counts as one write or read. It carries at most [`MAX_BYTES`] of block data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use minfs_net::link::{Link, unless_silent};
use minfs_proto::blocks::blocks_server::Blocks;
use minfs_proto::blocks::{
    ByteRange, GetChecksumsRequest, GetChecksumsResponse, MAX_BLOCK_BYTES, MAX_BLOCKS, MAX_BYTES, NewBlock,
    QUORUM, ReadRequest, ReadResponse, ReadResult, WriteRequest, WriteResponse, WriteResult,
};
use minfs_proto::data::checksum::{of_chunks, remainder};
use minfs_proto::dfs::{WriteBlockMetadata, WriteBlockResponse};
use minfs_proto::ids::BlockId;
use minfs_security::Caller;
use minfs_security::callers::tickets::Operation;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, Streaming};

use super::service::{BLOCK_BUFFERS, CLIENT_TIMEOUT_FACTOR, Service, split, write_response, wrong_checksum};
use crate::access::admission::Charge;
use crate::access::guard::WriteOnce;
use crate::access::shares::Party;
use crate::block_store::{BlockReader, CHUNK, Checksums, ReadError};
use crate::status::{blocking, read_status};
use crate::transfers::pipeline::{
    FINISH_TIMEOUT_FACTOR, Failure, Outcome, Pipeline, disk_failure, ends_wait,
};

/// The memory that is reserved for a forwarding call in addition to its data, in bytes.
const FORWARDED_CALL: usize = 32 << 10;

/// The number of blocks of one call that are read from the disk at once.
const READS_AT_ONCE: usize = 16;

/// Implements the service `Blocks`. It shares the store and the resource limits of the main `Service`.
pub(crate) struct SmallBlocks(pub Arc<Service>);

/// A block of a write call that has passed all checks.
struct Accepted<'w> {
    once: WriteOnce<'w>,
    id: BlockId,
    data: Bytes,
    checksums: Checksums,
    ticket: Bytes,
    /// The addresses of the other DataServers to which the block must be forwarded.
    others: Vec<String>,
    outcomes: Vec<Outcome>,
}

#[tonic::async_trait]
impl Blocks for SmallBlocks {
    async fn write(
        &self,
        request: Request<Streaming<WriteRequest>>,
    ) -> Result<Response<WriteResponse>, Status> {
        let charge = Charge::of(&request);
        let (caller, mut messages) = split(request);
        let _place = self.0.writes.take(Party::of(caller.as_ref()), 1)?;
        let limit = self.0.stall_timeout * CLIENT_TIMEOUT_FACTOR;
        let message = charge.message(limit, messages.message()).await;
        let message = message
            .ok_or_else(|| Status::cancelled(format!("nothing was sent for {limit:?}, or too little")))??;
        let blocks = message.unwrap_or_default().blocks;
        check_count(blocks.len())?;
        self.0.assembler.pace.small_requests.note();
        let bytes: usize = blocks.iter().map(|block| block.data.len()).sum();
        if bytes > MAX_BYTES {
            let why = format!("the blocks of a call have {bytes} bytes, at most {MAX_BYTES} are possible");
            return Err(Status::invalid_argument(why));
        }
        let accepted = stream::iter(blocks).then(|block| self.accept(caller.as_ref(), block));
        let mut blocks: Vec<_> = accepted.collect().await;
        self.store_and_forward(blocks.iter_mut().flatten().collect(), &charge)
            .await?;
        let results = blocks.into_iter().map(|block| {
            let written = block.and_then(|block| write_response(block.id, block.outcomes));
            match written {
                Ok(WriteBlockResponse { failed_replicas, .. }) => WriteResult {
                    failed_replicas,
                    ..WriteResult::default()
                },
                Err(status) => status.into(),
            }
        });
        let results = results.collect();
        Ok(Response::new(WriteResponse { results }))
    }

    async fn get_checksums(
        &self,
        request: Request<GetChecksumsRequest>,
    ) -> Result<Response<GetChecksumsResponse>, Status> {
        Charge::of(&request).add(2 * MAX_BLOCK_BYTES)?;
        let (
            caller,
            GetChecksumsRequest {
                block_id,
                ticket,
                expected,
                has_failed,
            },
        ) = split(request);
        let block = self
            .0
            .guard
            .check(caller.as_ref(), &ticket, Operation::Read, block_id)?;
        let _place = self.0.reads.take(Party::of(caller.as_ref()), 1)?;
        if has_failed {
            self.0.checker.investigate(block).await?;
        }
        let store = self.0.store.clone();
        let reader = blocking(move || store.read_range(block, &(0..0))).await?;
        let reader = reader.map_err(|e| read_status(&e))?;
        if expected.is_some() && expected != reader.block_crc32c() {
            self.0.checker.compare(block).await?;
        }
        Ok(Response::new(GetChecksumsResponse {
            length: reader.length(),
            crc32c: reader.checksums().to_vec(),
            block_crc32c: reader.block_crc32c(),
        }))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        let charge = Charge::of(&request);
        charge.add(BLOCK_BUFFERS)?;
        let (
            caller,
            ReadRequest {
                block_ids: ids,
                tickets,
                ranges,
            },
        ) = split(request);
        check_count(ids.len())?;
        self.0.assembler.pace.small_requests.note();
        let _place = self.0.reads.take(Party::of(caller.as_ref()), 1)?;
        let tickets = tickets.into_iter().chain(std::iter::repeat(Bytes::new()));
        let ranges = ranges.into_iter().map(Some).chain(std::iter::repeat(None));
        let mut room = Room {
            answer: MAX_BYTES,
            wasted: 0,
        };
        let mut wanted = Vec::with_capacity(ids.len());
        let mut opened = Vec::with_capacity(ids.len());
        for ((id, ticket), range) in ids.into_iter().zip(tickets).zip(ranges) {
            let permitted = self.0.guard.check(caller.as_ref(), &ticket, Operation::Read, id);
            opened.push(self.open(permitted));
            wanted.push((ticket, range));
        }
        let mut opened = stream::iter(opened).buffered(READS_AT_ONCE).boxed();
        let mut results = Vec::with_capacity(wanted.len());
        let mut has_assembled = false;
        for (ticket, range) in wanted {
            let next = if room.is_used_up() {
                None
            } else {
                opened.next().await
            };
            let result = match next.unwrap_or_else(|| Err(no_room())) {
                Ok(Opened::Stored(id, reader)) => {
                    room.take(id, reader.length()).and_then(|()| read(reader, range))
                }
                Ok(Opened::Assembled(id)) => {
                    if !std::mem::replace(&mut has_assembled, true) {
                        charge.add(BLOCK_BUFFERS)?;
                    }
                    let assembled = self.assemble(id, ticket, &mut room).await;
                    assembled.map(|data| read_result(data, range, None, None))
                }
                Err(status) => Err(status),
            };
            results.push(result.unwrap_or_else(ReadResult::from));
        }
        Ok(Response::new(ReadResponse { results }))
    }
}

/// A block of a read call.
enum Opened {
    Stored(BlockId, BlockReader),
    /// A patched or erasure-coded block.
    Assembled(BlockId),
}

impl SmallBlocks {
    /// Reads a block into memory if it is small. Only a block that is not in the page cache takes a thread.
    async fn open(&self, permitted: Result<BlockId, Status>) -> Result<Opened, Status> {
        let id = permitted?;
        if self.0.may_assemble(id) {
            return Ok(Opened::Assembled(id));
        }
        let small = 0..MAX_BLOCK_BYTES as u64;
        if let Some(reader) = self.0.store.read_cached(id, &small) {
            return Ok(Opened::Stored(id, reader));
        }
        let store = self.0.store.clone();
        let reader = blocking(move || store.read_range(id, &small)?.into_memory()).await?;
        Ok(Opened::Stored(id, reader.map_err(|e| read_status(&e))?))
    }

    /// Assembles a whole patched or erasure-coded block.
    async fn assemble(&self, id: BlockId, ticket: Bytes, room: &mut Room) -> Result<Bytes, Status> {
        let missing = || read_status(&ReadError::Missing(id));
        let mut block = self.0.assembled(id, ticket).await?.ok_or_else(missing)?;
        room.take(id, block.length())?;
        block.read(0..block.length()).await
    }

    async fn accept<'w>(
        &'w self,
        caller: Option<&'w Caller>,
        block: NewBlock,
    ) -> Result<Accepted<'w>, Status> {
        let NewBlock {
            id,
            replicas,
            crc32c: declared,
            data,
            ticket,
        } = block;
        let mut once = self
            .0
            .guard
            .check_write(caller, &ticket, id, &self.0.store)
            .await?;
        let id = once.block;
        once.add(&data).await?;
        once.finish(true).await?;
        if data.len() > MAX_BLOCK_BYTES {
            let length = data.len();
            let why = format!("block {id} has {length} bytes, at most {MAX_BLOCK_BYTES} are possible here");
            return Err(Status::invalid_argument(why));
        }
        let others = self.0.others(id, &replicas)?;
        self.0.guard.check_peers(caller, id, &others)?;
        let checksums = Checksums::of(std::slice::from_ref(&data));
        match checksums.crc32c() {
            same if same == declared => Ok(Accepted {
                once,
                id,
                data,
                checksums,
                ticket,
                others,
                outcomes: Vec::new(),
            }),
            other => Err(wrong_checksum(id, declared, other)),
        }
    }

    /// Stores the blocks locally and forwards them to the other DataServers concurrently. Appends each destination's
    /// result to the block's `outcomes`.
    async fn store_and_forward(
        &self,
        mut blocks: Vec<&mut Accepted<'_>>,
        charge: &Charge,
    ) -> Result<(), Status> {
        let mut for_others: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, block) in blocks.iter().enumerate() {
            for addr in &block.others {
                for_others.entry(addr).or_default().push(index);
            }
        }
        let copies = blocks
            .iter()
            .map(|block| block.others.len() * (block.data.len() + block.ticket.len()));
        charge.add(copies.sum::<usize>() + for_others.len() * FORWARDED_CALL)?;
        let addresses: Vec<&str> = for_others.keys().copied().collect();
        self.0.peers.members.look_up(&addresses).await;
        let (stored, new): (Vec<usize>, Vec<usize>) =
            (0..blocks.len()).partition(|index| blocks[*index].once.is_stored());
        let own_address = self.0.peers.own_address().advertised.as_str();
        let mut places = vec![(own_address.to_owned(), new)];
        places.extend(
            for_others
                .into_iter()
                .map(|(addr, indices)| (addr.to_owned(), indices)),
        );
        let mut work = Vec::new();
        for (addr, indices) in &places {
            let its = indices.iter().map(|index| &*blocks[*index]);
            let is_skipped = its
                .clone()
                .all(|block| self.0.liveness.skips(addr, &block.others));
            work.push((
                addr.as_str(),
                self.store_at(
                    addr,
                    its.map(|block| (copy_of(block), block.checksums.clone()))
                        .collect(),
                    is_skipped,
                ),
            ));
        }
        let count = blocks.len();
        let results = self.0.liveness.join(work, |results| {
            // For each block, count the finished copies, and note whether any destination is still working on it.
            let mut copies = vec![(0, false); count];
            stored.iter().for_each(|index| copies[*index].0 += 1);
            for ((_, indices), results) in places.iter().zip(results) {
                for (at, index) in indices.iter().enumerate() {
                    match results {
                        Some(results) => copies[*index].0 += usize::from(ends_wait(&results[at])),
                        None => copies[*index].1 = true,
                    }
                }
            }
            copies.iter().all(|(copies, waits)| *copies >= QUORUM || !waits)
        });
        let results = results.await;
        let kept = Some(vec![Ok(()); stored.len()]);
        let kept = ((own_address.to_owned(), stored), kept);
        for ((addr, indices), results) in std::iter::once(kept).chain(places.into_iter().zip(results)) {
            let results = results.unwrap_or_else(|| vec![Err(Failure::Hangs); indices.len()]);
            for (index, result) in indices.into_iter().zip(results) {
                let addr = addr.clone();
                blocks[index].outcomes.push(Outcome { addr, result });
            }
        }
        Ok(())
    }

    /// Stores `blocks` on the DataServer at `addr`, which may be this server. Returns one result per block.
    async fn store_at(
        &self,
        addr: &str,
        blocks: Vec<(NewBlock, Checksums)>,
        is_skipped: bool,
    ) -> Vec<Result<(), Failure>> {
        let count = blocks.len();
        let limit = self.0.stall_timeout * FINISH_TIMEOUT_FACTOR;
        if is_skipped {
            return vec![Err(Failure::Hangs); count];
        }
        if addr != self.0.peers.own_address().advertised {
            return self
                .forward(addr, blocks.into_iter().map(|(block, _)| block).collect(), limit)
                .await;
        }
        if let Err(e) = self.0.blank.check().await {
            return vec![Err(disk_failure(&e)); count];
        }
        let data = blocks
            .into_iter()
            .map(|(block, checksums)| (BlockId(block.id), vec![block.data], checksums));
        match timeout(limit, self.0.store.put_all(data.collect())).await {
            Ok(stored) => stored
                .into_iter()
                .map(|stored| stored.map_err(|e| disk_failure(&e)))
                .collect(),
            Err(_) => vec![Err(Failure::Stalled(limit)); count],
        }
    }

    /// Sends blocks to another DataServer. Returns a result for each.
    async fn forward(&self, addr: &str, blocks: Vec<NewBlock>, limit: Duration) -> Vec<Result<(), Failure>> {
        let count = blocks.len();
        if !self.0.peers.members.contains(addr) {
            return vec![Err(Failure::NoMember); count];
        }
        if !self.0.peers.old.contains(addr) {
            let mut peer = match self.0.peers.small_blocks(addr) {
                Ok(peer) => peer,
                Err(invalid) => return vec![Err(Failure::Replica(invalid.to_string())); count],
            };
            let blocks = blocks.clone();
            let sent = peer.write(stream::iter([WriteRequest { blocks }]));
            match unless_silent(limit, &[&Link::to(addr).sent], sent)
                .await
                .ok_or(())
            {
                Ok(Ok(answer)) => return results_of(answer.into_inner(), count),
                Ok(Err(status)) if status.code() == Code::Unimplemented => self.0.peers.old.add(addr),
                Ok(Err(status)) => {
                    return vec![Err(Failure::Replica(minfs_security::with_root_cause(&status))); count];
                }
                Err(_) => return vec![Err(Failure::Stalled(limit)); count],
            }
        }
        join_all(blocks.into_iter().map(|block| self.forward_alone(addr, block))).await
    }

    /// Forwards one block with `WriteBlock`, to a Go DataServer, which lacks the batch service `Blocks`.
    async fn forward_alone(&self, addr: &str, block: NewBlock) -> Result<(), Failure> {
        let peer = self.0.peers.get(addr);
        let peer = peer.map_err(|invalid| Failure::Replica(invalid.to_string()))?;
        let metadata = WriteBlockMetadata {
            block_id: block.id,
            length: Some(block.data.len() as u64),
            crc32c: Some(block.crc32c),
            ticket: block.ticket,
            ..WriteBlockMetadata::default()
        };
        let mut pipeline = Pipeline::new(self.0.stall_timeout, self.0.liveness.clone(), CHUNK);
        pipeline.add_replica(addr, peer, None, &metadata);
        let mut data = block.data;
        let checksums = Checksums::of(std::slice::from_ref(&data));
        while !data.is_empty() && pipeline.feed(&data.split_to(data.len().min(CHUNK))).await {}
        let outcome = pipeline.finish(checksums).await.pop();
        outcome.map_or(Err(Failure::Cancelled), |outcome| outcome.result)
    }
}

fn check_count(blocks: usize) -> Result<(), Status> {
    if !(1..=MAX_BLOCKS).contains(&blocks) {
        return Err(Status::invalid_argument(format!(
            "a call must have 1 to {MAX_BLOCKS} blocks, has {blocks}"
        )));
    }
    Ok(())
}

/// Returns the message that sends `block` to one DataServer. Its replica list is empty, so that server does not forward
/// it further.
fn copy_of(block: &Accepted<'_>) -> NewBlock {
    NewBlock {
        id: block.id.0,
        replicas: Vec::new(),
        crc32c: block.checksums.crc32c(),
        data: block.data.clone(),
        ticket: block.ticket.clone(),
    }
}

fn results_of(answer: WriteResponse, count: usize) -> Vec<Result<(), Failure>> {
    let results = answer.results.into_iter().map(|result| match result.code {
        0 if result.failed_replicas.is_empty() => Ok(()),
        _ => Err(Failure::Replica(result.message)),
    });
    let missing = || Err(Failure::Replica("it did not answer for the block".to_owned()));
    results
        .chain(std::iter::repeat_with(missing))
        .take(count)
        .collect()
}

/// The byte budget of one read call. `answer` is the space that is left in the response.
struct Room {
    answer: usize,
    /// The total size of the blocks that were opened but did not fit. This is limited too, because opening a packed
    /// block already reads it.
    wasted: usize,
}

impl Room {
    /// Returns whether this call has already read too many bytes of blocks that did not fit into the response.
    fn is_used_up(&self) -> bool {
        self.wasted >= MAX_BYTES
    }

    /// Reserves space in the response for a block of `length` bytes.
    fn take(&mut self, id: BlockId, length: u64) -> Result<(), Status> {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if length > MAX_BLOCK_BYTES {
            self.wasted += MAX_BLOCK_BYTES;
            let why = format!("block {id} has {length} bytes, at most {MAX_BLOCK_BYTES} are possible here");
            return Err(Status::out_of_range(why));
        }
        if length > self.answer {
            self.wasted += length;
            return Err(no_room());
        }
        self.answer -= length;
        Ok(())
    }
}

fn no_room() -> Status {
    Status::out_of_range(format!(
        "the block does not fit into the answer: {MAX_BYTES} bytes"
    ))
}

/// Builds the result for `range` of a block, or for all of its `data`. `stored` is the checksum of `data` if it is
/// known, and `of_block` is the checksum of the block that a stored replica or shard belongs to.
fn read_result(
    mut data: Bytes,
    range: Option<ByteRange>,
    stored: Option<u32>,
    of_block: Option<u32>,
) -> ReadResult {
    let length = data.len();
    let range = range
        .map(|range| range.start as usize..range.end as usize)
        .filter(|range| data.get(range.clone()).is_some());
    let (cut_from, end) = range
        .as_ref()
        .map_or((0, length), |range| (length as u32, range.end));
    if let Some(range) = range {
        data = data.slice(range);
    }
    let crc32c = stored
        .filter(|_| data.len() == length)
        .unwrap_or_else(|| crc32c::crc32c(&data));
    ReadResult {
        data,
        cut_from,
        crc32c: Some(crc32c),
        remainder: of_block.map(|whole| remainder(whole, crc32c, (length - end) as u64)),
        ..ReadResult::default()
    }
}

/// Answers with `range` of a block that is in memory.
fn read(mut reader: BlockReader, range: Option<ByteRange>) -> Result<ReadResult, Status> {
    let mut pieces = reader.next(MAX_BLOCK_BYTES).map_err(|e| read_status(&e))?;
    let data = match pieces.len() {
        0 | 1 => pieces.pop().unwrap_or_default(),
        _ => pieces.concat().into(),
    };
    let stored = of_chunks(reader.checksums().iter().copied(), reader.length());
    Ok(read_result(data, range, Some(stored), reader.block_crc32c()))
}
