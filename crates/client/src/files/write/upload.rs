//! Uploads a sequence of bytes: allocates blocks for them, and sends several blocks at once.
//!
//! The first bytes are buffered until it is clear whether the file is small. A small file is sent inline or batched
//! with other files (see `commit`). Larger content goes to DataServers block by block.
//!
//! If the DataServers of a block fail, the block is written to a new allocation. A file can use only a prefix of an
//! allocation, so all later blocks must move, too. Each block's task therefore keeps its bytes until the previous block
//! is stored. For example, when block 2 fails:
//!
//! ```text
//! first allocation    0 stored   1 stored   2 failed   3 stored, bytes still in memory
//! second allocation                         2          3    (avoids the failed DataServers)
//! the file            blocks 0 and 1 of the first allocation, then the second allocation
//! ```
//!
//! The DataServers may be back a moment later, and until then the blocks get replicas where they should get shards. So
//! the upload avoids them only for a stretch of bytes, the *detour*, and then tries them again. The detour doubles with
//! each further failure, so a long outage costs few attempts.
//!
//! Invariant: each block in transfer has its own task, and releases its memory permit even while nobody polls the
//! upload. One task can therefore write to any number of uploads in turn without a deadlock.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::future::{OptionFuture, try_join_all};
use futures::{TryFutureExt, TryStreamExt};
use md5::{Digest, Md5};
use md5_many::Md5State;
use minfs_proto::blocks::{MAX_BLOCK_BYTES, QUORUM};
use minfs_proto::checksum::combined;
use minfs_proto::limits::{MAX_ALLOCATED_BLOCKS, MAX_AVOIDED};
use minfs_proto::refusals;
use minfs_proto::v1::BlockChecksums;
use minfs_proto::v1::{Allocated, Block, LocateResponse, Node, Part, Target, Wishes, WritePart, part};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{Result, Work};
use crate::Error;
use crate::files::blocks::{NotStored, Payload};

use crate::files::open_writes::OpenWrite;
use crate::files::{Files, Opened, Permit, Progress, TransferError, hex, md5_lanes, writes_given_up};

/// The size in bytes up to which a file counts as small.
pub(super) const SMALL: u64 = MAX_BLOCK_BYTES as u64;

/// Buffers up to this size are hashed in the current task, and larger buffers on another thread.
const HASHED_HERE: usize = 64 << 10;

/// The maximum number of reallocations after DataServer failures: for the same bytes, and for the whole upload. Each
/// reallocation fragments the file further.
const NEW_PLACES: (usize, usize) = (4, 100);

/// An allocation request carries the checksums of the earlier blocks once there are this many. This limits the size of
/// the commit.
const UNSEALED_BLOCKS: usize = 4096;

/// The shortest detour, in blocks, on an allocation that the leader could not erasure-code.
const FIRST_DETOUR: u64 = 4;

/// Content that is written, and not yet part of a file. See [`Files::finish`].
#[derive(Debug, Default)]
pub struct Written {
    /// The allocations that contain the content. There can be several, for example if the size was unknown, and there
    /// are none for `inline` content.
    pub(super) allocations: Vec<Allocated>,
    /// Guards that abandon the allocations if this value is dropped before the commit.
    open: Vec<OpenWrite>,
    /// How many of the first allocations are sealed, because the MetaServers have got their checksums.
    sealed: usize,
    /// The content of a small file, which is sent to the MetaServers with the commit.
    pub(super) inline: Option<Bytes>,
    size: u64,
    pub(super) md5: String,
    crc32c: u32,
    /// The number of blocks with fewer replicas than wanted.
    pub(super) under_replicated_blocks: u64,
}

impl Written {
    pub(super) fn inline(data: Bytes) -> Self {
        Self {
            size: data.len() as u64,
            md5: hex(&Md5::digest(&data)),
            crc32c: crc32c::crc32c(&data),
            inline: Some(data),
            ..Self::default()
        }
    }

    /// The size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The MD5 digest in hex.
    pub fn md5(&self) -> &str {
        &self.md5
    }

    /// The CRC-32C.
    pub fn crc32c(&self) -> u32 {
        self.crc32c
    }

    /// Whether nothing was sent yet: the content is small and goes to the MetaServers with [`Files::finish`].
    pub fn is_small(&self) -> bool {
        self.inline.is_some()
    }

    /// Marks the blocks as part of a file, so that dropping this value does not free them.
    pub(super) fn keep(&self) {
        self.open.iter().for_each(OpenWrite::keep);
    }

    /// Returns the checksums of the blocks that were sent and are not sealed yet.
    pub(super) fn block_checksums(&self) -> Vec<BlockChecksums> {
        let lists = self
            .allocations
            .iter()
            .skip(self.sealed)
            .map(|allocated| BlockChecksums {
                guard: None,
                first_block: allocated.blocks.first().map_or(0, |block| block.id),
                crc32c: allocated.blocks.iter().map_while(|block| block.crc32c).collect(),
            });
        lists.filter(|list| !list.crc32c.is_empty()).collect()
    }

    /// Returns the allocations as parts for a `Compose` operation.
    pub(super) fn parts(&self) -> impl Iterator<Item = Part> {
        self.allocations.iter().map(|allocated| {
            let write = WritePart {
                inode: allocated.inode,
                first_block: allocated.blocks.first().map_or(0, |block| block.id),
                size: room_of(allocated),
            };
            let part = Some(part::Part::Write(write));
            Part { part }
        })
    }

    /// Opens the uploaded blocks for reading, as if they were a file. `path` names it in error messages.
    pub(super) fn open(&self, files: &Files, path: &str) -> Result<Opened> {
        let blocks = self.allocations.iter().flat_map(|allocated| &allocated.blocks);
        let node = Node {
            size: self.size,
            crc32c: Some(self.crc32c),
            ..Node::default()
        };
        let located = LocateResponse {
            node: Some(node),
            blocks: blocks.cloned().collect(),
            ..LocateResponse::default()
        };
        files.opened(path.to_owned(), located, None)
    }
}

/// The state of the MD5 computation over an upload's bytes. A large block is hashed on another thread (`There`) while
/// the next block arrives.
enum Hashing {
    Off,
    Here(Md5State),
    There(oneshot::Receiver<Md5State>),
}

impl Hashing {
    async fn take(&mut self) -> Result<Option<Md5State>> {
        match std::mem::replace(self, Hashing::Off) {
            Hashing::Off => Ok(None),
            Hashing::Here(md5) => Ok(Some(md5)),
            Hashing::There(md5) => md5.await.map(Some).map_err(died),
        }
    }

    async fn add(&mut self, data: Bytes) -> Result<()> {
        *self = match self.take().await? {
            None => Hashing::Off,
            Some(mut md5) if data.len() <= HASHED_HERE => {
                md5.update(&data);
                Hashing::Here(md5)
            }
            Some(md5) => Hashing::There(md5_lanes::update(md5, data)),
        };
        Ok(())
    }
}

/// The size of a stored block in bytes, and the number of its replicas that are missing.
type UploadedBlock = (usize, usize);

/// A block that must be written again to a new allocation.
struct UnplacedBlock {
    /// The index of the block's allocation, and the index of the block in that allocation.
    at: (usize, usize),
    data: Bytes,
    /// Why the write failed, or `None` if this block was stored but an earlier block was not.
    failure: Option<NotStored>,
}

/// An upload in progress, which stores the bytes that are pushed to it in new blocks.
pub(super) struct Upload<'p> {
    pub(super) files: Arc<Files>,
    target: Target,
    /// The callback that receives the size of each stored block.
    pub(super) progress: Progress<'p>,
    /// The expected total size in bytes, if known. This is only a hint: a different actual size is not an error.
    pub(super) expected: Option<u64>,
    /// The number of bytes that other uploads contribute to the same file version.
    pub(super) before: u64,
    /// Whether this upload edits part of an existing file instead of replacing the file.
    pub(super) edits: bool,
    /// The maximum number of blocks in transfer at once.
    pub(super) ahead: usize,
    /// The bytes that have not been sent yet. `permit` covers their memory if [`Self::reserve`] has acquired one.
    held: BytesMut,
    permit: Option<Permit>,
    /// The number of blocks of the last allocation that were sent.
    used: usize,
    sending: JoinSet<Result<UploadedBlock, UnplacedBlock>>,
    /// Receives a message once the most recently sent block and all earlier blocks are stored.
    last_stored: Option<oneshot::Receiver<()>>,
    /// The DataServers that have failed during this upload. `new_places` counts the reallocations that their failures
    /// caused.
    avoided: Vec<String>,
    new_places: usize,
    /// The offset up to which the upload keeps away from the DataServers in `avoided`, and the length of the next detour in
    /// bytes.
    detour_end: u64,
    next_detour: u64,
    /// The offset up to which a truncated allocation still reserves quota. A replacement allocation within this range
    /// need not reserve it again.
    reserved_to: u64,
    md5: Hashing,
    sent: Written,
}

impl<'p> Upload<'p> {
    pub(super) fn new(files: Arc<Files>, target: Target, progress: Progress<'p>) -> Self {
        Self {
            ahead: files.options.jobs,
            files,
            target,
            progress,
            expected: None,
            before: 0,
            edits: false,
            held: BytesMut::new(),
            permit: None,
            used: 0,
            sending: JoinSet::new(),
            last_stored: None,
            avoided: Vec::new(),
            new_places: 0,
            detour_end: 0,
            next_detour: 0,
            reserved_to: 0,
            md5: Hashing::Off,
            sent: Written::default(),
        }
    }

    /// Makes this upload also compute the MD5 of its bytes.
    pub(super) fn with_md5(self) -> Self {
        let md5 = Hashing::Here(Md5State::new());
        Self { md5, ..self }
    }

    /// Returns a new, empty upload for the same file, with the same settings for `edits` and for computing the MD5.
    pub(super) fn another(&self) -> Self {
        let mut another = Self::new(self.files.clone(), self.target.clone(), self.progress);
        another.edits = self.edits;
        match self.md5 {
            Hashing::Off => another,
            Hashing::Here(_) | Hashing::There(_) => another.with_md5(),
        }
    }

    /// Returns the number of bytes pushed so far, both sent and buffered.
    pub(super) fn len(&self) -> u64 {
        self.sent.size + self.held.len() as u64
    }

    /// Returns how many of the expected bytes have not been sent. Returns `None` if the size is unknown, or if more
    /// bytes than expected have arrived.
    fn left(&self) -> Option<u64> {
        let expected = self.expected.filter(|expected| *expected >= self.len());
        expected.map(|expected| expected - self.sent.size)
    }

    fn next_block(&self) -> Option<&Block> {
        self.sent.allocations.last()?.blocks.get(self.used)
    }

    /// Returns how many bytes to buffer before sending. If the size is unknown, the buffer is large, so that most files
    /// end within it and get an allocation of their exact size.
    fn limit(&self) -> usize {
        let limit = match (self.next_block(), self.expected) {
            (Some(block), _) => block.size,
            (None, Some(_)) => SMALL + 1,
            (None, None) => self.files.part / 64,
        };
        usize::try_from(limit.max(1)).unwrap_or(usize::MAX)
    }

    /// Allocates blocks before any data has arrived. If `size` is unknown, the blocks are not erasure-coded, because
    /// the file may turn out to be small.
    pub(super) async fn allocate_first(&mut self, size: Option<u64>) -> crate::Result<u64> {
        self.allocate_behind(0, size, size.is_some()).await
    }

    /// Allocates blocks for `size` more bytes, up to the limit of one allocation, or up to the end of a detour.
    async fn allocate(&mut self, size: Option<u64>) -> crate::Result<()> {
        let offset = self.sent.size;
        let detour = self.detour_end.saturating_sub(offset);
        if detour == 0 {
            self.avoided.clear();
        } else if size.is_none_or(|size| size > detour)
            && self.allocate_behind(offset, Some(detour), true).await.is_ok()
        {
            return Ok(());
        }
        self.allocate_behind(offset, size, true).await?;
        let last = self.sent.allocations.len() - 1;
        let allocated = &self.sent.allocations[last];
        // The allocations of a stream grow step by step anyway.
        if allocated.should_be_coded
            && size.is_some()
            && let Some(first) = allocated.blocks.first()
        {
            self.next_detour = self.next_detour.saturating_mul(2).max(FIRST_DETOUR * first.size);
            let kept = self.next_detour.div_ceil(first.size.max(1));
            if kept < allocated.blocks.len() as u64 {
                self.give_up_from((last, kept as usize)).await;
            }
        }
        Ok(())
    }

    /// Allocates blocks for the bytes of this upload from `offset` on.
    async fn allocate_behind(
        &mut self,
        offset: u64,
        size: Option<u64>,
        takes_shards: bool,
    ) -> crate::Result<u64> {
        let (files, part) = (&self.files, self.files.part);
        let before = self.before + offset;
        // Request at least one byte, so that an empty file is committed like any other file and just uses no block. If
        // the size is unknown, each allocation is as large as all earlier allocations together, which keeps their
        // number small.
        let mut asked = size.map_or(before.max(part), |size| size.max(1));
        let is_reserved = size.is_some_and(|size| size > 0 && offset + size <= self.reserved_to);
        let mut checksums = self.sent.block_checksums();
        if checksums.iter().map(|list| list.crc32c.len()).sum::<usize>() < UNSEALED_BLOCKS {
            checksums.clear();
        }
        let (allocated, open) = loop {
            let wishes = Wishes {
                takes_shards,
                avoid: self.avoided.clone(),
                is_reserved,
                edits: self.edits,
            };
            let allocated = files.requests.allocate(
                &files.client,
                self.target.clone(),
                before,
                asked,
                wishes,
                checksums.clone(),
            );
            match allocated.await {
                // The guessed size exceeds the maximum file size, so try half of it.
                Err(Error::InvalidArgument(_)) if size.is_none() && asked > part / 16 => asked /= 2,
                allocated => break allocated?,
            }
        };
        // Under a quota, the servers may mistake the size for the guess of a stream of unknown length, and allocate
        // less.
        let room = room_of(&allocated);
        if room < size.unwrap_or(1) && (allocated.blocks.len() as u64) < MAX_ALLOCATED_BLOCKS {
            return Err(refusals::beyond_quota(asked, &self.target.path).into());
        }
        if !checksums.is_empty() {
            self.sent.sealed = self.sent.allocations.len();
        }
        self.sent.allocations.push(allocated);
        self.sent.open.push(open);
        self.used = 0;
        Ok(room)
    }

    /// Allocates blocks right away if a large file is expected, so that the servers can refuse it before the caller
    /// produces the data.
    pub(super) async fn allocate_expected(&mut self) -> crate::Result<()> {
        if self.next_block().is_none() && self.left().is_some_and(|left| left > SMALL) {
            self.allocate(self.left()).await?;
        }
        Ok(())
    }

    /// Waits for a memory permit for the next block, and returns how many more bytes fit into that block. The caller
    /// should fetch those bytes right away, because the permit is held until they are sent.
    pub(super) async fn reserve(&mut self) -> Result<usize> {
        self.collect(self.ahead - 1).await?;
        self.allocate_expected().await?;
        if let Some(size) = self.next_block().map(|block| block.size)
            && self.left() != Some(0)
        {
            self.permit = Some(self.permit_for(size).await?);
        }
        Ok(self.limit().saturating_sub(self.held.len()).max(1))
    }

    /// Appends `data` to the upload, and sends each block that becomes full. The bytes are buffered if they do not fill
    /// a block.
    pub(super) async fn push(&mut self, mut data: Bytes) -> Result<()> {
        while !data.is_empty() {
            let missing = self.limit().saturating_sub(self.held.len());
            let piece = data.split_to(missing.min(data.len()));
            if self.held.is_empty() && piece.len() == missing {
                self.send(piece, false).await?;
                continue;
            }
            if self.held.is_empty() && piece.is_unique() {
                self.held = piece.into();
            } else {
                let coming = self.left().map_or(0, |left| left - self.held.len() as u64);
                self.held.reserve(coming.min(missing as u64) as usize);
                self.held.extend_from_slice(&piece);
            }
            if self.held.len() >= self.limit() {
                let held = std::mem::take(&mut self.held).freeze();
                self.send(held, false).await?;
            }
        }
        Ok(())
    }

    /// Removes and returns all pushed bytes, provided that no block has been allocated yet.
    pub(super) fn take_held(&mut self) -> Option<Bytes> {
        let has_all = self.sent.allocations.is_empty();
        has_all.then(|| std::mem::take(&mut self.held).freeze())
    }

    /// Sends the buffered bytes, and waits until all blocks are stored.
    pub(super) fn finish(mut self) -> Work<'p, Written> {
        let held = std::mem::take(&mut self.held).freeze();
        Box::pin(self.finish_with(held))
    }

    /// Sends `last` as the final bytes, and waits until all blocks are stored. The buffer must be empty.
    pub(super) async fn finish_with(mut self, last: Bytes) -> Result<Written> {
        self.send(last, true).await?;
        if self.sent.allocations.is_empty() {
            self.allocate(Some(0)).await?;
        }
        self.permit = None;
        self.collect(0).await?;
        let mut written = self.sent;
        if let Some(md5) = self.md5.take().await? {
            written.md5 = hex(&md5.finalize());
        }
        let mut left = written.size;
        for block in written.allocations.iter_mut().flat_map(|it| &mut it.blocks) {
            block.size = block.size.min(left);
            left -= block.size;
        }
        if self.files.options.read_back {
            // Reading the stream to its end verifies the checksum.
            let mut read = written.open(&self.files, &self.target.path)?.stream_all();
            while read.try_next().await?.is_some() {}
        }
        Ok(written)
    }

    /// Sends `data` block by block. A remainder that does not fill a block is buffered, unless `is_end` marks it as the
    /// end of the content.
    async fn send(&mut self, mut data: Bytes, is_end: bool) -> Result<()> {
        while !data.is_empty() && (is_end || data.len() >= self.limit()) {
            // Call `collect` before choosing the next block, because a failed block makes it abandon the current
            // allocation.
            self.collect(self.ahead - 1).await?;
            let length = data.len() as u64;
            let Some(block) = self.next_block().cloned() else {
                let left = self.left().filter(|left| *left >= length);
                self.allocate(if is_end { Some(length) } else { left }).await?;
                continue;
            };
            let data_of_block = data.split_to(block.size.min(length) as usize);
            self.send_block(block, data_of_block, is_end && data.is_empty())
                .await?;
        }
        self.held.extend_from_slice(&data);
        Ok(())
    }

    async fn send_block(&mut self, block: Block, data: Bytes, is_last: bool) -> Result<()> {
        let length = data.len();
        let permit = match is_last && length as u64 <= SMALL {
            true => self.permit.take(),
            false => Some(self.permit_for(length as u64).await?),
        };
        self.md5.add(data.clone()).await?;
        let payload = Payload::new(data);
        self.sent.crc32c = combined(self.sent.crc32c, payload.crc32c, length as u64);
        self.sent.size += length as u64;
        let at = (self.sent.allocations.len() - 1, self.used);
        self.sent.allocations[at.0].blocks[at.1].crc32c = Some(payload.crc32c);
        self.used += 1;
        let replication = self.sent.allocations.last().map_or(0, |it| it.replication);
        let (files, (stored, is_stored)) = (self.files.clone(), oneshot::channel());
        let before = self.last_stored.replace(is_stored);
        let write = async move {
            let (_permit, data) = (permit, payload.data.clone());
            let written = files.try_block(block, replication, true, payload).await;
            match (written, OptionFuture::from(before).await) {
                (Ok(missing), None | Some(Ok(()))) => {
                    let _ = stored.send(());
                    Ok((length, missing))
                }
                (written, _) => Err(UnplacedBlock {
                    at,
                    data,
                    failure: written.err(),
                }),
            }
        };
        // If this is the last block and no other block is in transfer, write it in the current task instead of spawning
        // a task.
        match is_last && self.sending.is_empty() {
            true => self.settle(write.await).await?,
            false => drop(self.sending.spawn(write)),
        }
        Ok(())
    }

    async fn permit_for(&mut self, size: u64) -> Result<Permit> {
        match self.permit.take() {
            Some(reserved) => Ok(reserved),
            None => self.files.permit(size).await,
        }
    }

    /// Processes the results of finished blocks, and waits until at most `most` blocks are still in transfer.
    async fn collect(&mut self, most: usize) -> Result<()> {
        while let Some(ended) = match self.sending.len() > most {
            true => self.sending.join_next().await,
            false => self.sending.try_join_next(),
        } {
            self.settle(ended.map_err(died)?).await?;
        }
        Ok(())
    }

    async fn settle(&mut self, ended: Result<UploadedBlock, UnplacedBlock>) -> Result<()> {
        match ended {
            Ok(stored) => self.count(stored),
            Err(homeless) => Box::pin(self.place_anew(homeless)).await?,
        }
        Ok(())
    }

    /// Writes a failed block and all later blocks to a new, replicated allocation. Returns the original error if the
    /// new allocation offers no better DataServers.
    async fn place_anew(&mut self, homeless: UnplacedBlock) -> Result<()> {
        let mut all = vec![homeless];
        while let Some(ended) = self.sending.join_next().await {
            match ended.map_err(died)? {
                Ok(stored) => self.count(stored),
                Err(homeless) => all.push(homeless),
            }
        }
        all.sort_by_key(|homeless| homeless.at);
        let (mut at, failure) = (all[0].at, all[0].failure.take());
        let data = Bytes::from(Vec::from_iter(all.into_iter().map(|homeless| homeless.data)).concat());
        let NotStored {
            mut error,
            mut failed,
            mut is_early,
            ..
        } = failure.unwrap_or_else(|| died("a block was given up").into());
        (self.last_stored, self.permit) = (None, None);
        for tries in 1..=NEW_PLACES.0 {
            // For an erasure-coded block, retry even if no DataServer is listed as failed: a DataServer that does not
            // accept shards may still accept replicas.
            let was_coded = self.sent.allocations[at.0]
                .blocks
                .get(at.1)
                .is_some_and(|it| it.shards.is_some());
            if failed.is_empty() && !was_coded || self.new_places == NEW_PLACES.1 {
                break;
            }
            self.new_places += 1;
            self.avoided.retain(|addr| !failed.contains(addr));
            self.avoided.splice(..0, failed.iter().cloned());
            self.avoided.truncate(MAX_AVOIDED);
            self.give_up_from(at).await;
            let (size, offset) = (data.len() as u64, self.sent.size - data.len() as u64);
            if !self
                .allocate_behind(offset, Some(size), false)
                .await
                .is_ok_and(|room| room >= size)
            {
                break;
            }
            at = (self.sent.allocations.len() - 1, 0);
            let Allocated {
                blocks, replication, ..
            } = &mut self.sent.allocations[at.0];
            let others = blocks[0].locations.iter().filter(|addr| !failed.contains(addr));
            let is_better = others.count() >= QUORUM.min(*replication as usize);
            if !is_better && !was_coded && !is_early {
                break;
            }
            let may_move = is_better && tries < NEW_PLACES.0;
            let mut rest = data.clone();
            let writes = blocks.iter_mut().map(|block| {
                let part = rest.split_to(rest.len().min(block.size as usize));
                // Later bytes go into another allocation, so the last block must not count as full.
                block.size = part.len() as u64;
                let (length, payload) = (part.len(), Payload::new(part));
                block.crc32c = Some(payload.crc32c);
                let written = self
                    .files
                    .try_block(block.clone(), *replication, may_move, payload);
                written.map_ok(move |missing| (length, missing))
            });
            match try_join_all(Vec::from_iter(writes)).await {
                Ok(stored) => {
                    self.begin_detour(offset);
                    self.used = stored.len();
                    stored.into_iter().for_each(|stored| self.count(stored));
                    return Ok(());
                }
                // If the first failure came from shards or from giving up early, report this error instead. It is more
                // informative, for example about full disks.
                Err(again) => {
                    if was_coded || is_early {
                        error = again.error;
                    }
                    (failed, is_early) = (again.failed, again.is_early);
                }
            }
        }
        Err(error)
    }

    /// Decides for how many further bytes the upload avoids the DataServers that failed for the bytes from `offset` on.
    fn begin_detour(&mut self, offset: u64) {
        let has_recovered_since = offset > self.detour_end.saturating_add(self.next_detour);
        if has_recovered_since {
            self.next_detour = 0;
        }
        self.detour_end = self.sent.size.saturating_add(self.next_detour);
        self.next_detour = self.next_detour.saturating_mul(2).max(self.sent.size - offset);
    }

    /// Gives up the given block and all later blocks, and abandons the allocations that become unused.
    async fn give_up_from(&mut self, (allocation, block): (usize, usize)) {
        if block > 0 {
            let end = self.sent.allocations[..=allocation].iter().map(room_of).sum();
            self.reserved_to = self.reserved_to.max(end);
        }
        self.sent.allocations[allocation].blocks.truncate(block);
        let kept = allocation + usize::from(block > 0);
        self.sent.allocations.truncate(kept);
        self.sent.open.truncate(kept);
        self.sent.sealed = self.sent.sealed.min(kept);
        // Wait until the abandoned allocations are freed, because they count against quotas until then.
        writes_given_up().await;
    }

    fn count(&mut self, (bytes, missing_replicas): UploadedBlock) {
        self.sent.under_replicated_blocks += u64::from(missing_replicas > 0);
        (self.progress)(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}

fn died(task: impl ToString) -> TransferError {
    TransferError::DataServers(task.to_string())
}

/// Returns the capacity of an allocation in bytes.
fn room_of(allocated: &Allocated) -> u64 {
    allocated.blocks.iter().map(|block| block.size).sum()
}
