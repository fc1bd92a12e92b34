//! Reads a range of one stored block. Chooses the transport, and continues at another replica when a replica fails.
//!
//! | what is read | transport |
//! |---|---|
//! | a block whose content came with the MetaServer's response | none |
//! | an erasure-coded block | one of the transports below for each shard |
//! | data that a DataServer in this process finds in the page cache | a function call |
//! | a whole small block, or a block of one chunk | a gRPC call that carries several blocks |
//! | anything else | a direct read, piece by piece |
//! | data that the transports above fail to deliver | the gRPC stream, buffered in memory |
//!
//! Invariants:
//!
//! - Each byte is delivered once and in order, whichever replicas and transports it comes from.
//! - A byte is delivered only after it has passed the [`check`], whichever transport it comes from.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_proto::blocks::{CHUNK, MAX_BLOCK_BYTES};
use minfs_proto::checksum::combined;
use minfs_proto::dfs::ReadBlockRequest;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use minfs_security::link::{Link, Movement};
use tokio::time::timeout;

use super::check::{check, damaged_on_the_way, disputed};
use super::coded::{CodedRead, Stripe};
use super::direct::{DirectRead, NotRead};
use crate::LocalBlock;
use crate::files::data_servers::{ReadFailure, read_failure, time_limit, wrong_length};
use crate::files::error::NO_REPLICA;
use crate::files::hash::BlockData;
use crate::files::window::Turn;
use crate::files::{Files, Permit, TransferError};

/// How many times a read goes through the whole list of replicas before it fails.
pub(super) const ROUNDS: u32 = 3;

/// Bytes of a block in memory.
#[derive(Default)]
pub(in crate::files) struct Piece {
    pub(in crate::files) data: BlockData,
    /// The memory permit for `data`. A piece of up to [`MAX_BLOCK_BYTES`] needs no permit.
    pub(in crate::files) permit: Option<Permit>,
}

/// A range of a stored block that is being read.
pub(in crate::files) struct StoredRead {
    files: Arc<Files>,
    pub(in crate::files) block: Block,
    /// The bytes that were not delivered yet.
    wanted: Range<u64>,
    /// The memory permit that covers all of `wanted`, if one was reserved.
    permit: Option<Permit>,
    /// Whether the caller has already accounted for the memory of this read, so that the read takes no memory permit.
    is_within_memory: bool,
    /// The size in bytes up to which a whole block is read in a batched call with other blocks.
    most_shared: usize,
    /// The open block at a DataServer in this process. It is used as long as the data is in the page cache.
    local: Option<Box<dyn LocalBlock>>,
    /// The direct read in progress from the first address in `replicas`.
    direct: Option<DirectRead>,
    /// The addresses of the replicas that have not failed in the current pass through the replicas. The errors of the
    /// other replicas are in `failures`.
    replicas: VecDeque<String>,
    failures: Vec<(String, ReadFailure)>,
    /// The number of the current pass through the replicas, from 1. It is 0 until `replicas` has been filled.
    round: u32,
    /// Whether the block's inline content arrived damaged. DataServers may need a moment before they have the block.
    awaits_delivery: bool,
    pub(super) moved: Movement,
    /// The read of the shards, if the block is erasure-coded. `replicas` is then unused.
    coded: Option<Box<CodedRead>>,
}

impl StoredRead {
    /// Prepares a read without sending anything. `wanted` must be a non-empty range inside the block.
    pub(in crate::files) fn new(files: Arc<Files>, mut block: Block, wanted: Range<u64>) -> Self {
        let awaits_delivery = !block.content.is_empty()
            && block
                .crc32c
                .is_some_and(|expected| expected != crc32c::crc32c(&block.content));
        if awaits_delivery {
            block.content.clear();
        }
        Self {
            awaits_delivery,
            coded: Stripe::of(&files, &block).map(|stripe| Box::new(CodedRead::new(stripe, &wanted))),
            replicas: VecDeque::new(),
            files,
            block,
            wanted,
            permit: None,
            is_within_memory: false,
            most_shared: MAX_BLOCK_BYTES,
            local: None,
            direct: None,
            failures: Vec::new(),
            round: 0,
            moved: Movement::default(),
        }
    }

    /// Makes this read take no memory permit, because the caller has already reserved the memory.
    pub(super) fn within_memory(mut self) -> Self {
        self.is_within_memory = true;
        self
    }

    /// Configures this read for a stored block that is part of a patched block. The caller accounts for the memory. A
    /// block larger than one chunk uses a direct read, for which the DataServer copies less data.
    pub(super) fn of_layer(mut self) -> Self {
        self.most_shared = CHUNK;
        self.within_memory()
    }

    /// The number of bytes that were not delivered yet.
    pub(in crate::files) fn left(&self) -> u64 {
        self.wanted.end - self.wanted.start
    }

    /// Waits for a memory permit that covers the remaining bytes.
    pub(in crate::files) async fn reserve(&mut self) -> Result<(), TransferError> {
        if self.permit.is_none() && !self.is_within_memory {
            self.permit = Some(self.files.permit(self.left()).await?);
        }
        Ok(())
    }

    /// Sends the request for a direct read in advance, so that the DataServer starts reading from disk. This uses no
    /// memory in the client.
    pub(in crate::files) async fn request(&mut self) {
        if let Some(coded) = &mut self.coded {
            return coded.request().await;
        }
        let servers = self.files.data_servers.clone();
        if self.block.content.is_empty()
            && let Ok(addr) = self.replica().await
            && self.read_locally(&addr, 1).is_none()
            // Do not wait for a silent replica here: `next` will then try a second replica in parallel.
            && let Some(Err(failure)) = servers.unless_silent(&[], unless(self.hangs(&addr), self.begin_directly(&addr))).await
        {
            self.replica_failed(failure);
        }
    }

    /// Reads the next bytes of the range. If a replica fails, continues with another replica.
    pub(in crate::files) async fn next(&mut self) -> Result<Piece, TransferError> {
        self.check_undisputed()?;
        if !self.block.content.is_empty() {
            let mut data = BlockData::default();
            data.push(self.block.content.clone());
            let data = data.part(0, &self.wanted);
            self.wanted.start = self.wanted.end;
            return Ok(self.piece(data));
        }
        if self.coded.is_some() {
            return self.next_coded(false).await;
        }
        loop {
            let addr = self.replica().await?;
            match unless(self.hangs(&addr), self.next_from_either(&addr)).await {
                Ok(data) => return Ok(self.piece(data)),
                Err(failure) => self.replica_failed(failure),
            }
        }
    }

    /// Fails for a disputed block, unless the caller has set the checksum of the content that it wants.
    fn check_undisputed(&self) -> Result<(), TransferError> {
        if self.block.is_disputed && self.block.crc32c.is_none() {
            return Err(disputed(self.block.id));
        }
        Ok(())
    }

    fn next_boxed(&mut self) -> BoxFuture<'_, Result<Piece, TransferError>> {
        Box::pin(self.next())
    }

    /// Reads the next bytes from `addr`. If `addr` stays silent, also requests them from the next replica, and
    /// continues with whichever answers first. Health checks are not enough, because a DataServer can pass them while
    /// the read of one block hangs.
    async fn next_from_either(&mut self, addr: &str) -> Result<BlockData, ReadFailure> {
        if self.replicas.len() < 2 {
            return self.next_from(addr).await;
        }
        let (files, block, wanted) = (self.files.clone(), self.block.clone(), self.wanted.clone());
        let (silent, has_memory) = (
            self.until_silent(addr),
            self.is_within_memory || self.permit.is_some(),
        );
        let others = self.replicas.iter().skip(1).cloned().collect();
        let second = async move {
            silent.await;
            // If the second replica is silent too, this nested read tries a third. It goes through the replicas only
            // once.
            let mut read = Box::new(StoredRead::new(files, block, wanted));
            (read.is_within_memory, read.replicas, read.round) = (has_memory, others, ROUNDS);
            match read.next_boxed().await {
                Ok(piece) => (read, piece),
                Err(_) => std::future::pending().await,
            }
        };
        let (read, Piece { data, permit }) = tokio::select! {
            biased;
            first = self.next_from(addr) => return first,
            second = second => second,
        };
        (self.wanted, self.direct) = (read.wanted, read.direct);
        self.permit = self.permit.take().or(read.permit).or(permit);
        let faster = self
            .replicas
            .iter()
            .position(|it| Some(it) == read.replicas.front());
        self.replicas.rotate_left(faster.unwrap_or(0));
        Ok(data)
    }

    /// Returns when `addr` has been silent for so long that another source should be asked.
    pub(super) fn until_silent(&self, addr: &str) -> impl Future<Output = ()> + use<> {
        // A batched call shows no progress per block, so watch the traffic from the whole DataServer as well.
        let (moved, shared) = (self.moved.clone(), self.is_small().then(|| addr.to_owned()));
        let servers = self.files.data_servers.clone();
        async move {
            let link = shared.map(|addr| Link::to(&addr).received).unwrap_or_default();
            servers
                .unless_silent(&[&moved, &link], std::future::pending::<()>())
                .await;
        }
    }

    /// Reads all remaining bytes of the range into one `Piece`. If a replica fails, continues with another replica.
    pub(in crate::files) async fn rest(&mut self) -> Result<Piece, TransferError> {
        self.check_undisputed()?;
        let (mut rest, servers) = (Piece::default(), self.files.data_servers.clone());
        let turn = match self.left() > MAX_BLOCK_BYTES as u64 {
            true => Some(servers.reads.enter(self.left(), self.moved.clone()).await),
            false => None,
        };
        while self.left() > 0 {
            let Piece { data, permit } = match self.coded {
                Some(_) => self.next_coded(true).await?,
                None => self.next().await?,
            };
            rest.data.append(data);
            rest.permit = permit;
        }
        turn.into_iter().for_each(Turn::end);
        Ok(rest)
    }

    /// Reads all remaining bytes from the replica at `addr`, without trying other replicas.
    pub(in crate::files) async fn rest_from(mut self, addr: &str) -> Result<BlockData, ReadFailure> {
        let mut rest = BlockData::default();
        while self.left() > 0 {
            rest.append(self.next_from(addr).await?);
        }
        Ok(rest)
    }

    /// Reads the next bytes of an erasure-coded block, or all remaining bytes if `takes_all` is set.
    fn next_coded(&mut self, mut takes_all: bool) -> BoxFuture<'_, Result<Piece, TransferError>> {
        Box::pin(async move {
            // If a later shard may be lost, read the whole range before returning any byte. The S3 gateway can then
            // still answer with an error for an unreadable block.
            if let Some(coded) = self.coded.as_mut().filter(|_| !takes_all) {
                takes_all = !coded.can_stream().await;
                if takes_all && self.left() > MAX_BLOCK_BYTES as u64 {
                    self.reserve().await?;
                }
            }
            let mut data = None;
            if let Some(coded) = &mut self.coded {
                data = coded.next(takes_all).await;
            }
            if data.is_none() {
                self.reserve().await?;
            }
            let data = match (data, &mut self.coded) {
                (None, Some(coded)) => coded.stripe.decode(&coded.failed).await?.part(0, &self.wanted),
                (data, _) => data.unwrap_or_default(),
            };
            self.wanted.start += data.length;
            Ok(self.piece(data))
        })
    }

    /// Sends the request for a shard in advance, as [`Self::request`] does for a replica. `addr` is the shard's only
    /// location.
    pub(super) async fn request_shard(&mut self, addr: &str) -> Result<(), ReadFailure> {
        if addr.is_empty() || std::mem::replace(&mut self.round, 1) == 1 {
            return Ok(());
        }
        self.most_shared = CHUNK;
        let begun = unless(self.hangs_with(addr, true), self.begin_directly(addr)).await;
        begun.inspect_err(|failure| self.note(addr, failure))
    }

    /// Returns whether a direct read (a read without gRPC) is in progress, which means that a DataServer has found the
    /// block and has begun to send it.
    pub(super) fn is_direct(&self) -> bool {
        self.direct.is_some()
    }

    /// Makes one attempt to read the next bytes of a shard. If `has_others` says that other shards could replace it,
    /// gives up early when the DataServer hangs.
    pub(super) async fn next_of_shard(
        &mut self,
        addr: &str,
        has_others: bool,
    ) -> Result<BlockData, ReadFailure> {
        if addr.is_empty() {
            return Err(ReadFailure::NotFound);
        }
        let read = unless(self.hangs_with(addr, has_others), self.next_from(addr)).await;
        read.inspect_err(|failure| self.note(addr, failure))
    }

    /// Wraps `data` in a `Piece`. The last piece of the range takes over the memory permit.
    fn piece(&mut self, data: BlockData) -> Piece {
        let permit = self.permit.take_if(|_| self.wanted.is_empty());
        Piece { data, permit }
    }

    /// Returns the address of the replica to try next. When all replicas have failed and at least one failure may be
    /// temporary, pauses and starts another round through them.
    async fn replica(&mut self) -> Result<String, TransferError> {
        let may_pass = |(_, failure): &(_, ReadFailure)| self.awaits_delivery || failure.may_pass();
        let is_again = self.replicas.is_empty() && self.round < ROUNDS && self.failures.iter().any(may_pass);
        if is_again {
            tokio::time::sleep(self.files.options.pause * self.round).await;
        }
        if is_again || self.round == 0 {
            self.replicas = Box::pin(self.files.data_servers.replicas_to_read(&self.block))
                .await
                .into();
            self.failures.clear();
            self.round += 1;
        }
        self.replicas.front().cloned().ok_or_else(|| {
            let each = self
                .failures
                .iter()
                .map(|(addr, failure)| format!("{addr}: {failure}"));
            let why = match self.failures.is_empty() {
                true => "no DataServer has it".to_owned(),
                false => each.collect::<Vec<_>>().join("; "),
            };
            let end = if self.failures.iter().all(|(_, failure)| failure.is_loss()) {
                NO_REPLICA
            } else {
                ""
            };
            let why = format!("block {} cannot be read: {why}{end}", self.block.id);
            let is_mismatch = |(_, failure): &(_, ReadFailure)| matches!(failure, ReadFailure::Mismatch(_));
            match !self.failures.is_empty() && self.failures.iter().all(is_mismatch) {
                true => TransferError::Damaged(why),
                false => TransferError::DataServers(why),
            }
        })
    }

    /// Completes when the replica at `addr` hangs and the read should switch to another replica. Never completes if
    /// this is the only replica, or after the first pass through the replicas: the read then waits for its normal
    /// timeout.
    fn hangs(&self, addr: &str) -> impl Future<Output = ()> + use<> {
        self.hangs_with(addr, self.round == 1 && self.block.locations.len() > 1)
    }

    fn hangs_with(&self, addr: &str, has_another: bool) -> impl Future<Output = ()> + use<> {
        let (servers, moved, addr) = (
            self.files.data_servers.clone(),
            self.moved.clone(),
            addr.to_owned(),
        );
        async move {
            match has_another {
                true => Box::pin(servers.until_hanging(&addr, &moved)).await,
                false => std::future::pending().await,
            }
        }
    }

    fn replica_failed(&mut self, failure: ReadFailure) {
        let addr = self.replicas.pop_front().unwrap_or_default();
        self.note(&addr, &failure);
        self.failures.push((addr, failure));
    }

    fn note(&self, addr: &str, failure: &ReadFailure) {
        if let ReadFailure::Unavailable(_) = failure {
            self.files.data_servers.mark_failed(addr);
        }
        log::debug!("block {} from {addr}: {failure}", self.block.id);
    }

    /// Reads the next bytes from the replica at `addr`. If the block's access ticket has expired, renews the ticket and
    /// tries once more.
    fn next_from<'r>(&'r mut self, addr: &'r str) -> BoxFuture<'r, Result<BlockData, ReadFailure>> {
        Box::pin(async move {
            let mut read = self.transfer(addr).await;
            if matches!(read, Err(ReadFailure::Expired(_))) && !self.block.ticket.is_empty() {
                let renewed = self.files.data_servers.client.renew_ticket(&self.block).await;
                self.block.ticket = renewed
                    .map_err(|error| ReadFailure::Expired(error.to_string()))?
                    .ticket;
                read = self.transfer(addr).await;
            }
            if let Err(ReadFailure::Mismatch(why)) = &read
                && self.files.data_servers.report_mismatch(addr, &self.block).await
            {
                return Err(ReadFailure::Corrupt(why.clone()));
            }
            read.inspect(|data| self.wanted.start += data.length)
        })
    }

    /// Reads the next bytes from `addr` over the cheapest transport that works.
    async fn transfer(&mut self, addr: &str) -> Result<BlockData, ReadFailure> {
        if let Some(data) = self.read_locally(addr, MAX_BLOCK_BYTES as u64) {
            // A local read never awaits, so give other tasks a chance to run.
            tokio::task::consume_budget().await;
            return Ok(data);
        }
        let servers = self.files.data_servers.clone();
        servers
            .client
            .options()
            .tls
            .allow_old_data_servers(&self.block.old_locations);
        if self.is_small()
            && let Some(small_blocks) = servers.small_blocks(addr).map_err(ReadFailure::unavailable)?
        {
            match small_blocks
                .read(&self.block, self.wanted.clone(), servers.stall)
                .await
            {
                Some(Err(ReadFailure::Unproven)) => {}
                Some(answer) => return answer,
                None => servers.old.add(addr),
            }
        }
        let _call = servers.single_call(self.left()).await;
        if let Some(data) = self.read_directly(addr).await? {
            return Ok(data);
        }
        if self.left() > MAX_BLOCK_BYTES as u64 {
            self.reserve().await.map_err(ReadFailure::unavailable)?;
        }
        let limit = time_limit(servers.stall, self.block.size);
        let read = async {
            match self.read_with_grpc(addr, self.wanted.clone()).await {
                // Without a remainder, only the whole replica can be compared with the writer's checksum.
                Err(ReadFailure::Unproven) if BlockId(self.block.id).shard().is_none() => {
                    self.read_with_grpc(addr, 0..self.block.size).await
                }
                read => read,
            }
        };
        let read = timeout(limit, read).await;
        read.map_err(|_| ReadFailure::Unavailable(format!("not complete within {limit:?}")))?
    }

    /// Reads up to `most` bytes from the page cache through a DataServer in this process. After the first cache miss,
    /// the rest of the block uses a direct read instead, because a direct read reads ahead.
    fn read_locally(&mut self, addr: &str, most: u64) -> Option<BlockData> {
        let local = self
            .files
            .data_servers
            .client
            .local(addr)
            .filter(|_| self.direct.is_none())?;
        let Range { start, end } = self.wanted;
        let range = start..end.min((start / most + 1) * most);
        if self.local.is_none() && self.left() > CHUNK as u64 {
            let opened = local.open(self.block.id, self.block.size);
            self.local =
                opened.filter(|open| self.block.crc32c.is_none() || open.crc32c() == self.block.crc32c);
        }
        if let Some(open) = &self.local {
            let (data, checksums) = open.read_cached(&range)?;
            let data = BlockData::verified(data, checksums.iter().copied())?;
            return Some(data.part(start - start % CHUNK as u64, &range));
        }
        let (length, pieces) = match self.block.crc32c {
            Some(crc32c) => local.read_matching(self.block.id, crc32c, &range)?,
            None => local.read_cached(self.block.id, &range)?,
        };
        let mut data = BlockData::default();
        pieces.into_iter().for_each(|piece| data.push(piece));
        (length == self.block.size && data.length == range.end - start).then_some(data)
    }

    /// Returns whether the block is small enough to be read in a batched call together with other blocks.
    fn is_small(&self) -> bool {
        let size = self.block.size;
        // A read of most of a shard counts as a whole read, because readers skip the shard's trailer.
        let is_whole =
            self.left() == size || 2 * self.left() > size && BlockId(self.block.id).shard().is_some();
        size <= CHUNK as u64 || size <= self.most_shared as u64 && is_whole
    }

    /// Returns the next piece of a direct read, or `None` if the caller must fall back to gRPC.
    async fn read_directly(&mut self, addr: &str) -> Result<Option<BlockData>, ReadFailure> {
        loop {
            // A DataServer closes the connection if the reader pauses for long. In that case, start a new direct read.
            let has_waited = self.direct.is_some();
            if !has_waited {
                self.begin_directly(addr).await?;
            }
            let Some(mut direct) = self.direct.take() else {
                return Ok(None);
            };
            match direct
                .next([&self.moved, &self.files.data_servers.received])
                .await
            {
                Ok((at, data)) => {
                    self.direct = Some(direct);
                    return Ok(Some(data.part(at, &self.wanted)));
                }
                Err(NotRead::Unavailable(why)) => return Err(ReadFailure::Unavailable(why)),
                Err(NotRead::Mismatch) => {
                    self.files.data_servers.report_mismatch(addr, &self.block).await;
                    return Ok(None);
                }
                Err(NotRead::AskAgain) if has_waited => (),
                Err(NotRead::AskAgain) => return Ok(None),
            }
        }
    }

    /// Starts a direct read and stores it in `direct`, if the replica at `addr` can serve this block that way.
    async fn begin_directly(&mut self, addr: &str) -> Result<(), ReadFailure> {
        let (servers, block) = (&self.files.data_servers, &self.block);
        if self.is_small() || block.old_locations.iter().any(|old| old == addr) {
            return Ok(());
        }
        let reads = servers.direct_reads(addr).map_err(ReadFailure::unavailable)?;
        let tls = &servers.client.options().tls;
        match reads.begin(tls, addr, block, &self.wanted, servers.stall).await {
            Ok(direct) => self.direct = Some(direct),
            Err(NotRead::AskAgain) => (),
            Err(NotRead::Mismatch) => _ = servers.report_mismatch(addr, block).await,
            Err(NotRead::Unavailable(why)) => return Err(ReadFailure::Unavailable(why)),
        }
        Ok(())
    }

    /// Requests the bytes `asked` through the gRPC stream, and returns the wanted ones. An old DataServer ignores the
    /// requested range and sends the whole block, in messages without an offset.
    async fn read_with_grpc(&self, addr: &str, asked: Range<u64>) -> Result<BlockData, ReadFailure> {
        let (servers, Block { id, size, .. }) = (&self.files.data_servers, &self.block);
        // Name a range even for the whole block, because only then the messages carry checksums.
        let request = ReadBlockRequest {
            block_id: *id,
            ticket: self.block.ticket.clone(),
            offset: asked.start,
            length: asked.end - asked.start,
        };
        let mut server = servers.connected(addr).map_err(ReadFailure::unavailable)?;
        let stalled = |_| ReadFailure::Unavailable(servers.stalled());
        let refused = |status| read_failure(&status);
        let answer = timeout(servers.stall, server.read_block(request)).await;
        let mut messages = answer.map_err(stalled)?.map_err(refused)?.into_inner();
        // `sent` is the range that the DataServer sends, and `at` is the start of its next message.
        let (mut sent, mut at) = (0..*size, 0);
        let (mut data, mut crc32c, mut is_proven) = (BlockData::default(), 0, true);
        while let Some(message) = timeout(servers.stall, messages.message())
            .await
            .map_err(stalled)?
            .map_err(refused)?
        {
            self.moved.note();
            if message.offset.is_some() && at == 0 {
                (sent, at) = (asked.clone(), asked.start);
            }
            let mut chunk = BlockData::default();
            chunk.push(message.chunk_data);
            if message
                .offset
                .is_some_and(|offset| (offset, message.crc32c) != (at, Some(chunk.crc32c)))
            {
                return Err(damaged_on_the_way(*id, at));
            }
            let end = at + chunk.length;
            if end > sent.end {
                return Err(wrong_length(*id, "more than ", *size));
            }
            match message.remainder {
                Some(remainder) => check(&self.block, &(at..end), chunk.crc32c, Some(remainder))?,
                None => is_proven = false,
            }
            crc32c = combined(crc32c, chunk.crc32c, chunk.length);
            data.append(chunk.part(at, &self.wanted));
            at = end;
        }
        if at != sent.end {
            return Err(wrong_length(*id, &format!("{at} bytes instead of "), *size));
        }
        if !is_proven {
            check(&self.block, &sent, crc32c, None)?;
        }
        Ok(data)
    }
}

async fn unless<T>(
    hangs: impl Future<Output = ()>,
    read: impl Future<Output = Result<T, ReadFailure>>,
) -> Result<T, ReadFailure> {
    tokio::select! {
        biased;
        read = read => read,
        () = hangs => Err(ReadFailure::unavailable("it hangs")),
    }
}
