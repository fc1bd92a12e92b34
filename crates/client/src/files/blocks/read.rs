//! Reads a range of one stored block: from the content that came with the MetaServer's response, from its shards, or
//! from its replicas. Continues at another replica when a replica fails.
//!
//! Invariant: each byte is delivered once and in order, whichever replicas and transports it comes from.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_proto::blocks::{CHUNK, MAX_BLOCK_BYTES};
use minfs_proto::v1::Block;

use super::coded::{CodedRead, Stripe};
use super::transport::{Transfer, unless};
use crate::files::attempt::{ROUNDS, ReadFailure};
use crate::files::check::disputed;
use crate::files::error::NO_REPLICA;
use crate::files::hash::BlockData;
use crate::files::memory::no_memory;
use crate::files::window::Turn;
use crate::files::{Files, Permit, TransferError};

/// Bytes of a block in memory.
#[derive(Default)]
pub(in crate::files) struct Piece {
    pub(in crate::files) data: BlockData,
    /// The memory permit for `data`. A piece of up to [`MAX_BLOCK_BYTES`] needs no permit.
    pub(in crate::files) permit: Option<Permit>,
}

/// A range of a stored block that is being read.
pub(in crate::files) struct StoredRead {
    pub(in crate::files) transfer: Transfer,
    /// The addresses of the replicas that have not failed in the current pass through the replicas. The errors of the
    /// other replicas are in `failures`.
    replicas: VecDeque<String>,
    failures: Vec<(String, ReadFailure)>,
    /// The number of the current pass through the replicas, from 1. It is 0 until `replicas` has been filled.
    round: u32,
    /// Whether the block's inline content arrived damaged. DataServers may need a moment before they have the block.
    awaits_delivery: bool,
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
            transfer: Transfer::new(files, block, wanted),
            failures: Vec::new(),
            round: 0,
        }
    }

    /// Makes this read take no memory permit, because the caller has already reserved the memory.
    pub(super) fn within_memory(mut self) -> Self {
        self.transfer.is_within_memory = true;
        self
    }

    /// Configures this read for a stored block that is part of a patched block. The caller accounts for the memory. A
    /// block larger than one chunk uses a direct read, for which the DataServer copies less data.
    pub(super) fn of_layer(mut self) -> Self {
        self.transfer.most_shared = CHUNK;
        self.within_memory()
    }

    /// The number of bytes that were not delivered yet.
    pub(in crate::files) fn left(&self) -> u64 {
        self.transfer.left()
    }

    /// Sends the request for a direct read in advance, so that the DataServer starts reading from disk. This uses no
    /// memory in the client.
    pub(in crate::files) async fn request(&mut self) {
        if let Some(coded) = &mut self.coded {
            return coded.request().await;
        }
        let servers = self.transfer.files.data_servers.clone();
        if self.transfer.block.content.is_empty()
            && let Ok(addr) = self.replica().await
            && self.transfer.read_locally(&addr, 1).is_none()
            // Do not wait for a silent replica here: `next` will then try a second replica in parallel.
            && let Some(Err(failure)) = servers.unless_silent(&[], unless(self.hangs(&addr), self.transfer.begin_directly(&addr))).await
        {
            self.replica_failed(failure);
        }
    }

    /// Reads the next bytes of the range. If a replica fails, continues with another replica.
    pub(in crate::files) async fn next(&mut self) -> Result<Piece, TransferError> {
        self.check_undisputed()?;
        if !self.transfer.block.content.is_empty() {
            let mut data = BlockData::default();
            data.push(self.transfer.block.content.clone());
            let data = data.part(0, &self.transfer.wanted);
            self.transfer.wanted.start = self.transfer.wanted.end;
            return Ok(self.piece(data));
        }
        if self.coded.is_some() {
            return self.next_coded(false).await;
        }
        loop {
            let addr = self.replica().await?;
            match unless(self.hangs(&addr), self.next_from_either(&addr)).await {
                Ok(data) => return Ok(self.piece(data)),
                Err(ReadFailure::NoMemory) => return Err(no_memory()),
                Err(failure) => self.replica_failed(failure),
            }
        }
    }

    /// Fails for a disputed block, unless the caller has set the checksum of the content that it wants.
    fn check_undisputed(&self) -> Result<(), TransferError> {
        if self.transfer.block.is_disputed && self.transfer.block.crc32c.is_none() {
            return Err(disputed(self.transfer.block.id));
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
            return self.transfer.next_from(addr).await;
        }
        let files = self.transfer.files.clone();
        let block = self.transfer.block.clone();
        let wanted = self.transfer.wanted.clone();
        let silent = self.transfer.until_silent(addr);
        let has_memory = self.transfer.is_within_memory || self.transfer.permit.is_some();
        let others = self.replicas.iter().skip(1).cloned().collect();
        let second = async move {
            silent.await;
            // If the second replica is silent too, this nested read tries a third. It goes through the replicas only
            // once.
            let mut read = Box::new(StoredRead::new(files, block, wanted));
            (read.transfer.is_within_memory, read.replicas, read.round) = (has_memory, others, ROUNDS);
            match read.next_boxed().await {
                Ok(piece) => (read, piece),
                Err(_) => std::future::pending().await,
            }
        };
        let (read, Piece { data, permit }) = tokio::select! {
            biased;
            first = self.transfer.next_from(addr) => return first,
            second = second => second,
        };
        self.transfer.wanted = read.transfer.wanted;
        self.transfer.direct = read.transfer.direct;
        self.transfer.permit = self.transfer.permit.take().or(read.transfer.permit).or(permit);
        let faster = self
            .replicas
            .iter()
            .position(|it| Some(it) == read.replicas.front());
        self.replicas.rotate_left(faster.unwrap_or(0));
        Ok(data)
    }

    /// Reads all remaining bytes of the range into one `Piece`. If a replica fails, continues with another replica.
    pub(in crate::files) async fn rest(&mut self) -> Result<Piece, TransferError> {
        self.check_undisputed()?;
        let mut rest = Piece::default();
        let servers = self.transfer.files.data_servers.clone();
        let turn = if self.left() > MAX_BLOCK_BYTES as u64 {
            Some(
                servers
                    .reads
                    .enter(self.left(), self.transfer.moved.clone())
                    .await,
            )
        } else {
            None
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

    /// Reads the next bytes of an erasure-coded block, or all remaining bytes if `takes_all` is set.
    fn next_coded(&mut self, mut takes_all: bool) -> BoxFuture<'_, Result<Piece, TransferError>> {
        Box::pin(async move {
            // If a later shard may be lost, read the whole range before returning any byte. The S3 gateway can then
            // still answer with an error for an unreadable block.
            if let Some(coded) = self.coded.as_mut().filter(|_| !takes_all) {
                takes_all = !coded.can_stream().await;
                if takes_all && self.left() > MAX_BLOCK_BYTES as u64 {
                    self.transfer.reserve().await?;
                }
            }
            let mut data = None;
            if let Some(coded) = &mut self.coded {
                data = coded.next(takes_all).await;
            }
            if data.is_none() {
                self.transfer.reserve().await?;
            }
            let data = match (data, &mut self.coded) {
                (None, Some(coded)) => coded
                    .stripe
                    .decode(&coded.failed)
                    .await?
                    .part(0, &self.transfer.wanted),
                (data, _) => data.unwrap_or_default(),
            };
            self.transfer.wanted.start += data.length;
            Ok(self.piece(data))
        })
    }

    /// Wraps `data` in a `Piece`. The last piece of the range takes over the memory permit.
    fn piece(&mut self, data: BlockData) -> Piece {
        let permit = self.transfer.permit.take_if(|_| self.transfer.wanted.is_empty());
        Piece { data, permit }
    }

    /// Returns the address of the replica to try next. When all replicas have failed and at least one failure may be
    /// temporary, pauses and starts another round through them.
    async fn replica(&mut self) -> Result<String, TransferError> {
        let may_pass = |(_, failure): &(_, ReadFailure)| self.awaits_delivery || failure.may_pass();
        let is_again = self.replicas.is_empty() && self.round < ROUNDS && self.failures.iter().any(may_pass);
        if is_again {
            tokio::time::sleep(self.transfer.files.options.pause * self.round).await;
        }
        if is_again || self.round == 0 {
            self.replicas = Box::pin(
                self.transfer
                    .files
                    .data_servers
                    .replicas_to_read(&self.transfer.block),
            )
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
            let why = if self.failures.is_empty() {
                "no DataServer has it".to_owned()
            } else {
                each.collect::<Vec<_>>().join("; ")
            };
            let end = if self.failures.iter().all(|(_, failure)| failure.is_loss()) {
                NO_REPLICA
            } else {
                ""
            };
            let why = format!("block {} cannot be read: {why}{end}", self.transfer.block.id);
            let is_mismatch = |(_, failure): &(_, ReadFailure)| matches!(failure, ReadFailure::Mismatch(_));
            if !self.failures.is_empty() && self.failures.iter().all(is_mismatch) {
                TransferError::Damaged(why)
            } else {
                TransferError::DataServers(why)
            }
        })
    }

    /// Completes when the replica at `addr` hangs and the read should switch to another replica. Never completes if
    /// this is the only replica, or after the first pass through the replicas: the read then waits for its normal
    /// timeout.
    fn hangs(&self, addr: &str) -> impl Future<Output = ()> + use<> {
        self.transfer
            .hangs_with(addr, self.round == 1 && self.transfer.block.locations.len() > 1)
    }

    fn replica_failed(&mut self, failure: ReadFailure) {
        let addr = self.replicas.pop_front().unwrap_or_default();
        self.transfer.note(&addr, &failure);
        self.failures.push((addr, failure));
    }
}
