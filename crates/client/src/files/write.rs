//! Writes new blocks: sends several at once to DataServers. They belong to writes that are invisible until they are
//! finalized. If that never happens, nothing has changed, and the write is given up.
//!
//! A block counts as written when two DataServers have it (one, if the replication is 1). With fewer copies,
//! the loss of one machine could lose an acknowledged file. The servers' upkeep creates the missing replicas
//! later.
//!
//! The first round leaves out a DataServer that hangs, if enough others answer. Later rounds wait for all, so a DataServer that
//! only seems to hang fails no write.

use std::collections::BTreeSet;
use std::io::{Cursor, Read};
use std::path::Path;

use bytes::Bytes;
use futures::future::join_all;
use futures::{TryStreamExt, stream};
use minfs_proto::blocks::{MAX_INLINE_BYTES, QUORUM};
use minfs_proto::limits::{MAX_ALLOCATED_BLOCKS, STREAM_PART};
use minfs_proto::refusals;
use minfs_proto::v1::{Allocated, Block, Part, Target, WritePart, part};
use tokio::task::spawn_blocking;

use super::content::Source;
use super::cutter::{ContentReader, Payload};
use super::open_writes::OpenWrite;
use super::{Files, Progress, TransferError, joined};
use crate::Error;
use crate::hangs::{HangDetector, INTERVAL};

/// Content whose size is not known is written in parts. The first has this many bytes, and each later one as many as all
/// before it, so there are few. Content of less than a 64th of it is read before it is written, so that its allocation has
/// the right size.
pub(super) const PART: u64 = STREAM_PART;

/// The number of attempts with all DataServers of a block.
const ROUNDS: u32 = 3;

/// Content that is written, and not yet part of a file. See [`Files::finish`].
#[derive(Debug, Default)]
pub struct Written {
    /// One allocation, or several if the size was not known. None, if the content is `inline`.
    pub(super) allocations: Vec<Allocated>,
    /// They are given up when this is dropped.
    pub(super) open: Vec<OpenWrite>,
    /// The content of a small file. It goes to the MetaServers when the file gets it.
    pub(super) inline: Option<Bytes>,
    /// The size in bytes.
    pub(super) size: u64,
    /// The MD5 digest in hex.
    pub(super) md5: String,
    /// The CRC-32C.
    pub(super) crc32c: u32,
    /// The number of blocks with fewer replicas than wanted.
    pub(super) under_replicated_blocks: u64,
}

impl Written {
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

    /// A file has got the content.
    pub(super) fn keep(&self) {
        self.open.iter().for_each(OpenWrite::keep);
    }

    /// All blocks, with their sizes.
    pub(super) fn blocks(&self) -> impl Iterator<Item = &Block> {
        self.allocations.iter().flat_map(|allocated| &allocated.blocks)
    }

    /// What a file is composed of.
    pub(super) fn parts(&self) -> impl Iterator<Item = Part> {
        self.allocations.iter().map(|allocated| {
            let write = WritePart {
                inode: allocated.inode,
                first_block: allocated.blocks.first().map_or(0, |block| block.id),
                size: allocated.blocks.iter().map(|block| block.size).sum(),
            };
            let part = Some(part::Part::Write(write));
            Part { part }
        })
    }
}

enum Step {
    Block(usize, Payload, super::Permit),
    End(ContentReader),
}

impl Files {
    /// Whether the MetaServers take a new file of `size` bytes with its content.
    pub(super) fn goes_inline(&self, size: u64) -> bool {
        size <= MAX_INLINE_BYTES as u64
            && !self.options.read_back
            && !self.client.options().legacy_server
            && self.requests.contents_are_taken()
    }

    /// Writes content for the file at `path` to DataServers. `size`: the number of bytes, if it is known. Errors call the source
    /// `name`.
    pub(super) async fn write(
        &self,
        path: &str,
        source: Source,
        size: Option<u64>,
        name: &Path,
        progress: Progress<'_>,
    ) -> Result<Written, TransferError> {
        let (source, size) = self.measured(source, size, name).await?;
        self.write_measured(&path.into(), source, size, name, progress)
            .await
    }

    /// The same for what [`Self::measured`] has returned.
    pub(super) async fn write_measured(
        &self,
        file: &Target,
        source: Source,
        size: Option<u64>,
        name: &Path,
        progress: Progress<'_>,
    ) -> Result<Written, TransferError> {
        let mut reader = ContentReader::new(source, size);
        let mut written = Written::default();
        loop {
            let before = reader.read();
            let (mut allocated, open) = match size {
                Some(size) => {
                    self.allocate_known(file, before, size.saturating_sub(before))
                        .await?
                }
                None => self.allocate_part(file, before).await?,
            };
            written.open.push(open);
            let missing;
            (reader, missing) = self.write_blocks(reader, name, &allocated, progress).await?;
            set_sizes(&mut allocated, reader.read() - before);
            written.allocations.push(allocated);
            written.under_replicated_blocks += missing;
            let next = joined(spawn_blocking(move || Ok((reader.goes_on()?, reader))).await);
            let goes_on;
            (goes_on, reader) = next.map_err(TransferError::local(name))?;
            if !goes_on {
                written.size = reader.read();
                (written.crc32c, written.md5) = reader.checksums();
                return Ok(written);
            }
        }
    }

    /// Gives DataServers the content of a small file, which is in memory.
    pub(super) async fn write_small(&self, file: &Target, small: &Written) -> Result<Written, TransferError> {
        let (mut allocated, open) = self.allocate_known(file, 0, small.size).await?;
        set_sizes(&mut allocated, small.size);
        let (mut rest, mut missing) = (small.inline.clone().unwrap_or_default(), 0);
        for block in allocated.blocks.iter().filter(|block| block.size > 0) {
            let data = rest.split_to(usize::try_from(block.size).unwrap_or(usize::MAX));

            let crc32c = match block.size == small.size {
                true => small.crc32c,
                false => crc32c::crc32c(&data),
            };
            let payload = Payload { data, crc32c };
            missing += u64::from(self.write_block(block, allocated.replication, &payload).await? > 0);
        }
        Ok(Written {
            allocations: vec![allocated],
            open: vec![open],
            inline: None,
            md5: small.md5.clone(),
            under_replicated_blocks: missing,
            ..*small
        })
    }

    /// Reads the beginning of content whose size is not known. If that is all, the size is known.
    pub(super) async fn measured(
        &self,
        mut source: Source,
        size: Option<u64>,
        name: &Path,
    ) -> Result<(Source, Option<u64>), TransferError> {
        if size.is_some() {
            return Ok((source, size));
        }
        let most = self.part / 64;
        let begun = spawn_blocking(move || {
            let mut begun = Vec::new();
            source.by_ref().take(most).read_to_end(&mut begun)?;
            Ok((begun, source))
        });
        let (begun, rest) = joined(begun.await).map_err(TransferError::local(name))?;
        let length = begun.len() as u64;
        let source = Box::new(Cursor::new(begun).chain(rest));
        Ok((source, (length < most).then_some(length)))
    }

    /// Makes room for the last `size` bytes of a file, or for as many as one allocation can have.
    pub(super) async fn allocate_known(
        &self,
        file: &Target,
        before: u64,
        size: u64,
    ) -> crate::Result<(Allocated, OpenWrite)> {
        // An empty file replaces another one in the same way: its write uses none of the blocks.
        let (allocated, open) = self
            .requests
            .allocate(&self.client, file.clone(), before, size.max(1))
            .await?;
        // The servers may take it for content whose size is not known, and give less.
        match room_of(&allocated) >= size || allocated.blocks.len() as u64 >= MAX_ALLOCATED_BLOCKS {
            true => Ok((allocated, open)),
            false => Err(refusals::beyond_quota(size, &file.path).into()),
        }
    }

    /// Makes room for the next part of a file that has `before` bytes already. The room is less if no file may have so many.
    async fn allocate_part(
        &self,
        file: &Target,
        before: u64,
    ) -> Result<(Allocated, OpenWrite), TransferError> {
        let mut room = self.part.max(before);
        loop {
            match self
                .requests
                .allocate(&self.client, file.clone(), before, room)
                .await
            {
                Err(Error::InvalidArgument(_)) if room > self.part / 16 => room /= 2,
                allocated => return Ok(allocated?),
            }
        }
    }

    /// Writes content until it ends, or until the allocated blocks are full. Also returns the number of blocks with too
    /// few replicas.
    async fn write_blocks(
        &self,
        reader: ContentReader,
        name: &Path,
        allocated: &Allocated,
        progress: Progress<'_>,
    ) -> Result<(ContentReader, u64), TransferError> {
        let steps = stream::try_unfold(Some((0, reader)), async |next| {
            let Some((index, mut reader)) = next else {
                return Ok::<_, TransferError>(None);
            };
            let Some(room) = allocated.blocks.get(index).map(|block| block.size) else {
                return Ok(Some((Step::End(reader), None)));
            };
            let permit = self.permit(room).await?;
            let read = joined(spawn_blocking(move || Ok((reader.next_block(room)?, reader))).await);
            Ok(Some(match read.map_err(TransferError::local(name))? {
                (Some(payload), reader) => (Step::Block(index, payload, permit), Some((index + 1, reader))),
                (None, reader) => (Step::End(reader), None),
            }))
        });
        let written = steps.map_ok(async |step| match step {
            Step::End(reader) => Ok((Some(reader), 0)),
            Step::Block(index, payload, permit) => {
                let missing = self
                    .write_block(&allocated.blocks[index], allocated.replication, &payload)
                    .await?;
                progress(i64::try_from(payload.data.len()).unwrap_or(i64::MAX));
                drop(permit);
                Ok((None, u64::from(missing > 0)))
            }
        });
        let (reader, missing) = written
            .try_buffer_unordered(self.options.jobs)
            .try_fold((None, 0), async |(last, wanting), (end, missing)| {
                Ok((end.or(last), wanting + missing))
            })
            .await?;
        let lost = || TransferError::DataServers(format!("{}: the transfer ended early", name.display()));
        Ok((reader.ok_or_else(lost)?, missing))
    }

    /// Writes a block whose place is known to its DataServers. Returns how many of its replicas are missing.
    ///
    /// # Errors
    /// [`TransferError::DataServers`]: fewer stored it than must have it.
    pub async fn store(&self, block: &Block, replication: u32, data: Bytes) -> Result<usize, TransferError> {
        let crc32c = crc32c::crc32c(&data);
        self.write_block(block, replication, &Payload { data, crc32c })
            .await
    }

    /// Writes one block. Returns how many of its replicas are missing.
    pub(super) async fn write_block(
        &self,
        block: &Block,
        replication: u32,
        payload: &Payload,
    ) -> Result<usize, TransferError> {
        let replication = block.locations.len().max(replication as usize);
        let replicas = block.locations.len();
        let quorum = replication.clamp(1, QUORUM);
        if replicas < quorum {
            return Err(TransferError::DataServers(format!(
                "block {} has only {replicas} healthy DataServers, {quorum} must store it",
                block.id
            )));
        }
        let mut write = BlockWrite {
            files: self,
            block,
            payload,
            stored_on: BTreeSet::new(),
            errors: Vec::new(),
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
        // The leader allocates a file that is larger than the free space.
        if write
            .errors
            .iter()
            .any(|error| error.contains("disk is nearly full"))
            && let Ok(listed) = self.client.snapshots().await
        {
            write.errors.extend(refusals::held_by(&listed.holding_space));
        }
        Err(TransferError::DataServers(format!(
            "block {} is stored on {} of {replicas} DataServers, {quorum} must store it: {}",
            block.id,
            write.stored_on.len(),
            write.errors.join("; ")
        )))
    }
}

/// The state of writing one block.
struct BlockWrite<'a> {
    files: &'a Files,
    block: &'a Block,
    payload: &'a Payload,
    /// The DataServers that have confirmed the block.
    stored_on: BTreeSet<String>,
    /// The errors of the last round.
    errors: Vec<String>,
}

impl BlockWrite<'_> {
    /// Sends the block to one DataServer after the other until enough have stored it.
    async fn round(&mut self, quorum: usize, is_first: bool) {
        self.errors.clear();
        let mut waiting = self.block.locations.clone();
        waiting.retain(|addr| !self.stored_on.contains(addr));
        let hangs = &self.files.data_servers.hangs;
        if is_first && waiting.iter().filter(|addr| !hangs.is_hanging(addr)).count() >= quorum {
            waiting.retain(|addr| !hangs.is_hanging(addr));
        }
        // An old DataServer cannot forward to those that need encryption.
        waiting.sort_by_key(|addr| self.block.old_locations.contains(addr));
        self.files.data_servers.failed_last(&mut waiting);
        // The first DataServer gets the list of all that lack the block and forwards it. Each is tried as the
        // first one once.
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
                // The answer names no replica, or an unknown one.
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
                    waiting = lack;
                    // This client may reach the DataServers that the first one could not reach.
                    ask_each = true;
                }
                None => drop(waiting.remove(0)),
            }
        }
        // Old DataServers report a failure without naming the replicas that failed. Then send the block to
        // each DataServer separately, with an empty list so that it does not forward it.
        for addr in waiting {
            if self.stored_on.len() >= quorum {
                break;
            }
            match self.send(&addr, &[]).await {
                Some((true, _)) => drop(self.stored_on.insert(addr)),
                Some((false, _)) => self.record_error(&addr, "the DataServer did not store the block"),
                None => (),
            }
        }
    }

    /// Sends the block to `addr`. Returns whether all replicas have it and which ones failed; `None` when
    /// there was no answer.
    async fn send(&mut self, addr: &str, replicas: &[String]) -> Option<(bool, Vec<String>)> {
        let data_servers = &self.files.data_servers;
        match data_servers.write(addr, self.block, replicas, self.payload).await {
            Ok(answer) => Some((answer.success, answer.failed_replicas)),
            Err(message) => {
                self.record_error(addr, &message);
                None
            }
        }
    }

    fn record_error(&mut self, addr: &str, message: &str) {
        log::debug!("block {} to {addr}: {message}", self.block.id);
        self.files.data_servers.mark_failed(addr);
        self.errors.push(format!("{addr}: {message}"));
    }
}

/// Returns when the first of these DataServers hangs while `quorum` others answer. If all are silent, the fault is probably
/// here: a busy machine, or a full network.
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

/// The bytes that fit into the blocks of an allocation.
pub(super) fn room_of(allocated: &Allocated) -> u64 {
    allocated.blocks.iter().map(|block| block.size).sum()
}

/// Keeps the blocks that were written, with what each has of `size` bytes.
pub(super) fn set_sizes(allocated: &mut Allocated, mut size: u64) {
    for block in &mut allocated.blocks {
        block.size = block.size.min(size);
        size -= block.size;
    }
}
