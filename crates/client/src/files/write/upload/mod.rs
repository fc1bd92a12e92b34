//! Uploads a sequence of bytes: allocates blocks for them, and sends several blocks at once.
//!
//! The first bytes are buffered until it is clear whether the file is small. A small file is sent inline or batched
//! with other files (see `commit`). Larger content goes to DataServers block by block.
//!
//! - `allocation`: asks the MetaServers for blocks
//! - `arrival`: takes memory as the bytes of a stream arrive
//! - `sending`: sends each block in its own task, and collects the results
//! - `detours`: writes failed blocks to other DataServers
//! - `hashing`: computes the MD5 meanwhile
//!
//! Invariant: each block in transfer has its own task, and releases its memory permit even while nobody polls the
//! upload. One task can therefore write to any number of uploads in turn without a deadlock.

mod allocation;
mod arrival;
mod detours;
mod hashing;
mod sending;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use md5::{Digest, Md5};
use md5_many::Md5State;
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::v1::{
    Allocated, Block, BlockChecksums, LocateResponse, Node, Part, Target, WritePart, part,
};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

pub(super) use self::arrival::Arrival;
use self::hashing::Hashing;
use self::sending::{UnplacedBlock, UploadedBlock};
use super::{Result, Work};
use crate::files::open_writes::OpenWrite;
use crate::files::{Files, Opened, Permit, Progress, TransferError, hex};

/// The size in bytes up to which a file counts as small.
pub(super) const SMALL: u64 = MAX_BLOCK_BYTES as u64;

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
    /// The bytes that have not been sent yet. `permit` covers their memory if one was acquired in advance.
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
        Ok(self.room())
    }

    /// Returns how many more bytes fit into the next block.
    fn room(&self) -> usize {
        self.limit().saturating_sub(self.held.len()).max(1)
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
                if self.held.capacity() < self.held.len() + piece.len() {
                    let coming = self.left().map_or(0, |left| left - self.held.len() as u64);
                    self.held.reserve(coming.min(missing as u64) as usize);
                }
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
}

fn died(task: impl ToString) -> TransferError {
    TransferError::DataServers(task.to_string())
}

/// Returns the capacity of an allocation in bytes.
fn room_of(allocated: &Allocated) -> u64 {
    allocated.blocks.iter().map(|block| block.size).sum()
}
