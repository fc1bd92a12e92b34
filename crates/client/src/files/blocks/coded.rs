//! Reads a range of an erasure-coded block. The bytes normally come straight from the data shards. If a data shard
//! cannot be read, the whole block is decoded from the other shards.
//!
//! Invariant: the read of a single shard never waits for a memory permit.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use minfs_net::link::Movement;
use minfs_proto::data::shards::{CODED_BELOW, MAX_CODED_BYTES, Scheme};
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;

use super::codec;
use super::transport::Transfer;
use crate::files::attempt::{ROUNDS, ReadFailure};
use crate::files::error::NO_SHARDS;
use crate::files::hash::BlockData;
use crate::files::{Files, TransferError};

/// An erasure-coded block whose scheme, size and list of shard locations have been validated.
pub(in crate::files) struct Stripe {
    files: Arc<Files>,
    block: Block,
    pub(in crate::files) scheme: Scheme,
    /// The DataServer address of each shard, by shard index. An empty string means that no DataServer has the shard.
    pub(in crate::files) locations: Vec<String>,
}

impl Stripe {
    /// Validates the shard layout of `block`. Returns `None` if the block is replicated, or if this release does not
    /// know its scheme, in which case a DataServer must assemble the block.
    pub(in crate::files) fn of(files: &Arc<Files>, block: &Block) -> Option<Stripe> {
        let shards = block.shards.as_ref().filter(|_| block.content.is_empty())?;
        let scheme = Scheme::from_number(shards.scheme)?;
        let is_sound = shards.locations.len() == scheme.width()
            && block.id < CODED_BELOW
            && (1..=MAX_CODED_BYTES).contains(&block.size);
        is_sound.then(|| Stripe {
            files: files.clone(),
            block: block.clone(),
            scheme,
            locations: shards.locations.clone(),
        })
    }

    /// Prepares the read of a shard. The bytes are compared with `crc32c`, the checksum of the whole block, if it is given.
    fn read(&self, index: usize, wanted: Range<u64>, crc32c: Option<u32>) -> Transfer {
        let shard = Block {
            crc32c,
            id: self.scheme.shard(BlockId(self.block.id), index).0,
            size: self.scheme.shard_bytes(self.block.size),
            ticket: self.block.ticket.clone(),
            // Renewing an expired ticket requires the file that the block belongs to.
            file: self.block.file.clone(),
            at: self.block.at,
            inode: self.block.inode,
            ..Block::default()
        };
        let mut transfer = Transfer::new(self.files.clone(), shard, wanted);
        transfer.is_within_memory = true;
        transfer
    }

    /// Reads a whole shard. If `has_others` says that other shards could replace it, gives up early when the DataServer
    /// hangs.
    pub(in crate::files) async fn shard(&self, index: usize, has_others: bool) -> Result<Bytes, ReadFailure> {
        self.shard_noting(index, has_others, Movement::default()).await
    }

    /// Reads a whole shard, and notes in `moved` when its bytes arrive.
    async fn shard_noting(
        &self,
        index: usize,
        has_others: bool,
        moved: Movement,
    ) -> Result<Bytes, ReadFailure> {
        let size = self.scheme.shard_bytes(self.block.size);
        let addr = &self.locations[index];
        let moved = &moved;
        let read_whole = |crc32c| async move {
            let mut read = self.read(index, 0..size, crc32c);
            let mut shard = Vec::with_capacity(size as usize);
            read.moved = moved.clone();
            while read.left() > 0 {
                let data = read.next_of_shard(addr, has_others).await?;
                data.chunks
                    .iter()
                    .for_each(|chunk| shard.extend_from_slice(chunk));
            }
            Ok(shard.into())
        };
        match read_whole(self.block.crc32c).await {
            // An old DataServer sends no remainder, so its shard cannot be checked alone. That is safe, because the
            // decoder compares the whole block with the writer's checksum.
            Err(ReadFailure::Unproven) => read_whole(None).await,
            read => read,
        }
    }

    /// Reads enough shards to decode the whole block, and verifies the result against the writer's checksum. The shards
    /// with the indexes in `suspects` are requested last.
    pub(in crate::files) async fn decode(&self, suspects: &[usize]) -> Result<BlockData, TransferError> {
        let width = self.scheme.width();
        let needed = self.scheme.data();
        let servers = &self.files.data_servers;
        let mut shards = vec![None; width];
        let mut failures = Vec::new();
        for round in 0..ROUNDS {
            if round > 0 {
                tokio::time::sleep(self.files.options.pause * round).await;
            }
            let mut order = Vec::from_iter((0..width).filter(|index| shards[*index].is_none()));
            order.sort_by_cached_key(|index| {
                (
                    suspects.contains(index),
                    servers.has_failed(&self.locations[*index]),
                )
            });
            let mut order = order.into_iter();
            let mut reads = FuturesUnordered::new();
            let moved = Movement::default();
            let mut silences = 0;
            failures.clear();
            loop {
                // Request at least one more shard: if enough shards have arrived but decoding failed, one of them is
                // corrupt.
                let lacking = needed.saturating_sub(shards.iter().flatten().count()).max(1);
                for index in order
                    .by_ref()
                    .take((lacking + silences).saturating_sub(reads.len()))
                {
                    reads.push(
                        self.shard_noting(index, round == 0, moved.clone())
                            .map(move |shard| (index, shard)),
                    );
                }
                // Each time that all running reads stay silent for too long, request one additional shard.
                let Some(next) = servers.unless_silent(&[&moved], reads.next()).await else {
                    silences += 1;
                    continue;
                };
                match next {
                    Some((index, Ok(shard))) => shards[index] = Some(shard),
                    Some((index, Err(failure))) => failures.push((index, failure)),
                    None => break,
                }
                if shards.iter().flatten().count() >= needed
                    && let Some(block) =
                        codec::decode(self.scheme, self.block.size, self.block.crc32c, &shards)
                {
                    return Ok(block);
                }
            }
            if !failures.iter().any(|(_, failure)| failure.may_pass()) {
                break;
            }
        }
        Err(self.unreadable(failures))
    }

    fn unreadable(&self, mut failures: Vec<(usize, ReadFailure)>) -> TransferError {
        failures.sort_by_key(|(index, _)| *index);
        let id = self.block.id;
        let scheme = self.scheme;
        let read = self.scheme.width() - failures.len();
        let lost = failures.iter().filter(|(_, failure)| failure.is_loss()).count();
        let mut why = if read < scheme.data() {
            format!(
                "it needs {} of its {} shards, and has {read}",
                scheme.data(),
                scheme.width()
            )
        } else {
            "its shards do not agree".to_owned()
        };
        for (index, failure) in &failures {
            why += &format!("; shard {index} on {}: {failure}", self.locations[*index]);
        }
        let end = if lost > scheme.parity() || lost == failures.len() {
            NO_SHARDS
        } else {
            ""
        };
        TransferError::DataServers(format!("block {id} cannot be read: {why}{end}"))
    }
}

/// A read in progress of a byte range in an erasure-coded block.
pub(super) struct CodedRead {
    pub(super) stripe: Stripe,
    /// The index and the read of each data shard that contains undelivered bytes of the range, in order.
    parts: VecDeque<(usize, Transfer)>,
    /// The indexes of the shards that could not be read. If there are any, the whole block must be decoded.
    pub(super) failed: Vec<usize>,
}

impl CodedRead {
    pub(super) fn new(stripe: Stripe, wanted: &Range<u64>) -> CodedRead {
        let part = stripe.scheme.part_bytes(stripe.block.size);
        let parts = (wanted.start / part..wanted.end.div_ceil(part)).map(|index| {
            let bytes = wanted.start.saturating_sub(index * part)..(wanted.end - index * part).min(part);
            (
                index as usize,
                stripe.read(index as usize, bytes, stripe.block.crc32c),
            )
        });
        let parts: VecDeque<_> = parts.collect();
        let has_failed = |index: &usize| stripe.files.data_servers.has_failed(&stripe.locations[*index]);
        let failed = parts.iter().map(|(index, _)| *index).filter(has_failed).collect();
        CodedRead {
            stripe,
            parts,
            failed,
        }
    }

    /// Sends the requests for all needed shards, so that their DataServers read from disk in parallel.
    pub(super) fn request(&mut self) -> BoxFuture<'_, ()> {
        let locations = &self.stripe.locations;
        let parts = self.parts.iter_mut();
        let servers = &self.stripe.files.data_servers;
        let requests = parts
            .filter(|_| self.failed.is_empty())
            .map(|(index, read)| async move {
                let requested = servers
                    .unless_silent(&[], read.request_shard(&locations[*index]))
                    .await;
                (!matches!(requested, Some(Ok(())))).then_some(*index)
            });
        let requests = join_all(requests);
        let failed = &mut self.failed;
        Box::pin(async move { failed.extend(requests.await.into_iter().flatten()) })
    }

    /// Sends the requests, and returns whether the DataServers have started to send every shard after the first. If
    /// they have not, one of those shards may be lost.
    pub(super) async fn can_stream(&mut self) -> bool {
        if self.parts.len() > 1 {
            self.request().await;
        }
        self.parts.iter().skip(1).all(|(_, read)| read.is_direct())
    }

    /// Returns the next bytes of the range, or all remaining bytes if `takes_all` is set. Returns `None` if a shard has
    /// failed, so that the block must be decoded.
    pub(super) fn next(&mut self, takes_all: bool) -> BoxFuture<'_, Option<BlockData>> {
        Box::pin(async move {
            if !self.failed.is_empty() {
                return None;
            }
            let locations = &self.stripe.locations;
            let count = if takes_all { usize::MAX } else { 1 };
            let reads = self.parts.iter_mut().take(count).map(|(index, read)| async move {
                let mut data = BlockData::default();
                while read.left() > 0 && (takes_all || data.length == 0) {
                    let silent = read.until_silent(&locations[*index]);
                    data.append(tokio::select! {
                        biased;
                        next = read.next_of_shard(&locations[*index], true) => next.map_err(|_| *index)?,
                        () = silent => return Err(*index),
                    });
                }
                Ok::<_, usize>(data)
            });
            let mut all = BlockData::default();
            for part in join_all(reads).await {
                match part {
                    Ok(data) => all.append(data),
                    Err(index) => self.failed.push(index),
                }
            }
            self.parts
                .retain(|(_, read)| read.left() > 0 && self.failed.is_empty());
            self.failed.is_empty().then_some(all)
        })
    }
}
