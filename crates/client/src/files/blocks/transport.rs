//! Reads a range of a replica or shard from the DataServer that the caller names, and chooses the transport.
//!
//! | what is read | transport |
//! |---|---|
//! | data that a DataServer in this process finds in the page cache, or a small range on its disk | a function call |
//! | a whole small block, or a block of one chunk | a gRPC call that carries several blocks |
//! | anything else | a direct read, piece by piece |
//! | data that the transports above fail to deliver | the gRPC stream, buffered in memory |
//!
//! Invariant: a byte is delivered only after it has passed the [`check`], whichever transport it comes from.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use minfs_net::link::{Link, Movement};
use minfs_proto::blocks::{CHUNK, MAX_BLOCK_BYTES};
use minfs_proto::data::checksum::combined;
use minfs_proto::dfs::ReadBlockRequest;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use tokio::time::timeout;

use crate::LocalBlock;
use crate::files::attempt::{ReadFailure, read_failure, time_limit, wrong_length};
use crate::files::check::{check, damaged_on_the_way};
use crate::files::direct_reads::{DirectRead, NotRead};
use crate::files::hash::BlockData;
use crate::files::{Files, Permit, TransferError};

/// The transfer of a range of a replica or shard. After a failure, it can continue at another DataServer.
pub(in crate::files) struct Transfer {
    pub(super) files: Arc<Files>,
    pub(super) block: Block,
    /// The bytes that were not delivered yet.
    pub(super) wanted: Range<u64>,
    /// The memory permit that covers all of `wanted`, if one was reserved.
    pub(super) permit: Option<Permit>,
    /// Whether the caller has already accounted for the memory of this read, so that the read takes no memory permit.
    pub(super) is_within_memory: bool,
    /// The size in bytes up to which a whole block is read in a batched call with other blocks.
    pub(super) most_shared: usize,
    /// The open block at a DataServer in this process. It is used as long as the data is in the page cache.
    local: Option<Box<dyn LocalBlock>>,
    /// The direct read in progress.
    pub(super) direct: Option<DirectRead>,
    pub(super) moved: Movement,
    is_shard_requested: bool,
}

impl Transfer {
    pub(super) fn new(files: Arc<Files>, block: Block, wanted: Range<u64>) -> Self {
        Self {
            files,
            block,
            wanted,
            permit: None,
            is_within_memory: false,
            most_shared: MAX_BLOCK_BYTES,
            local: None,
            direct: None,
            moved: Movement::default(),
            is_shard_requested: false,
        }
    }

    /// The number of bytes that were not delivered yet.
    pub(super) fn left(&self) -> u64 {
        self.wanted.end - self.wanted.start
    }

    /// Waits for a memory permit that covers the remaining bytes.
    pub(super) async fn reserve(&mut self) -> Result<(), TransferError> {
        if self.permit.is_none() && !self.is_within_memory {
            self.permit = Some(self.files.permit(self.left()).await?);
        }
        Ok(())
    }

    /// Returns when `addr` has been silent for so long that another source should be asked.
    pub(super) fn until_silent(&self, addr: &str) -> impl Future<Output = ()> + use<> {
        // A batched call shows no progress per block, so watch the traffic from the whole DataServer as well.
        let moved = self.moved.clone();
        let shared = self.is_small().then(|| addr.to_owned());
        let servers = self.files.data_servers.clone();
        async move {
            let link = shared.map(|addr| Link::to(&addr).received).unwrap_or_default();
            servers
                .unless_silent(&[&moved, &link], std::future::pending::<()>())
                .await;
        }
    }

    /// Reads all remaining bytes from the replica at `addr`, without trying other replicas.
    pub(in crate::files) async fn rest_from(mut self, addr: &str) -> Result<BlockData, ReadFailure> {
        let mut rest = BlockData::default();
        while self.left() > 0 {
            rest.append(self.next_from(addr).await?);
        }
        Ok(rest)
    }

    /// Sends the request for a shard in advance. `addr` is the shard's only location.
    pub(super) async fn request_shard(&mut self, addr: &str) -> Result<(), ReadFailure> {
        if addr.is_empty() || std::mem::replace(&mut self.is_shard_requested, true) {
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

    pub(super) fn hangs_with(&self, addr: &str, has_another: bool) -> impl Future<Output = ()> + use<> {
        let servers = self.files.data_servers.clone();
        let moved = self.moved.clone();
        let addr = addr.to_owned();
        async move {
            if has_another {
                Box::pin(servers.until_hanging(&addr, &moved)).await
            } else {
                std::future::pending().await
            }
        }
    }

    pub(super) fn note(&self, addr: &str, failure: &ReadFailure) {
        if let ReadFailure::Unavailable(_) = failure {
            self.files.data_servers.mark_failed(addr);
        }
        log::debug!("block {} from {addr}: {failure}", self.block.id);
    }

    /// Reads the next bytes from the replica at `addr`. If the block's access ticket has expired, renews the ticket and
    /// tries once more.
    pub(super) fn next_from<'r>(
        &'r mut self,
        addr: &'r str,
    ) -> BoxFuture<'r, Result<BlockData, ReadFailure>> {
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
        if let Some(data) = self.read_from_local_disk(addr).await {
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
            self.reserve().await.map_err(|_| ReadFailure::NoMemory)?;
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
    pub(super) fn read_locally(&mut self, addr: &str, most: u64) -> Option<BlockData> {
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
        let read = match self.block.crc32c {
            Some(crc32c) => local.read_matching(self.block.id, crc32c, &range)?,
            None => local.read_cached(self.block.id, &range)?,
        };
        self.data_of(read, &range)
    }

    /// Reads a small rest from the disk of a DataServer in this process.
    async fn read_from_local_disk(&mut self, addr: &str) -> Option<BlockData> {
        if self.direct.is_some() || self.left() > MAX_BLOCK_BYTES as u64 {
            return None;
        }
        let servers = &self.files.data_servers;
        let local = servers.client.local(addr)?;
        let read = local.read_from_disk(self.block.id, self.block.crc32c?, self.wanted.clone());
        let read = timeout(servers.stall, read).await.ok()??;
        self.data_of(read, &self.wanted)
    }

    /// Returns the `pieces` that a local DataServer has read, if they are the bytes `range` of a block with the right `length`.
    fn data_of(&self, (length, pieces): (u64, Vec<Bytes>), range: &Range<u64>) -> Option<BlockData> {
        let mut data = BlockData::default();
        pieces.into_iter().for_each(|piece| data.push(piece));
        (length == self.block.size && data.length == range.end - range.start).then_some(data)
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
    pub(super) async fn begin_directly(&mut self, addr: &str) -> Result<(), ReadFailure> {
        let servers = &self.files.data_servers;
        let block = &self.block;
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
        let servers = &self.files.data_servers;
        let Block { id, size, .. } = &self.block;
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
        let mut sent = 0..*size;
        let mut at = 0;
        let mut data = BlockData::default();
        let mut crc32c = 0;
        let mut is_proven = true;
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

pub(super) async fn unless<T>(
    hangs: impl Future<Output = ()>,
    read: impl Future<Output = Result<T, ReadFailure>>,
) -> Result<T, ReadFailure> {
    tokio::select! {
        biased;
        read = read => read,
        () = hangs => Err(ReadFailure::unavailable("it hangs")),
    }
}
