//! Changes bytes of a file in place, within a [`Session`]. Mounts write files this way.
//!
//! Stored blocks never change, and rewriting a block of 4 MiB for every small write would be slow. So a [`Patch`]
//! uploads only the new bytes. The servers replace each partly overwritten block with a *patched block*: a list of
//! *extents*, which are byte ranges of stored blocks. For example, after a write of 64 KiB at offset 1024 KiB of block
//! A:
//!
//! ```text
//! offset (KiB)   0            1024    1088               4096
//! before         |                  A                     |
//! after          |     A       |   B   |        A         |     B is a new stored block of 64 KiB
//! ```
//!
//! A block that is overwritten completely is simply replaced by the new stored block.
//!
//! A patch takes two steps:
//!
//! 1. `Files::stage` allocates blocks with the operation `Stage`, and sends the bytes to DataServers. Up to 16 KiB skip
//!    this, and are sent inline in step 2.
//! 2. `Files::commit_patch` sends the operation `Write`, which applies all ranges of the patch atomically.
//!
//! The price is fragmentation: readers need more requests, and the overwritten bytes of A stay on disk. When a file
//! gets too fragmented, the servers refuse the `Write`. The client then compacts the file (see `compact`), and sends
//! the `Write` again.
//!
//! Both steps retry without a time limit while servers are unavailable.
//!
//! Invariant: a patch keeps its bytes in memory until it is committed. It can therefore be staged again if the servers
//! have freed its blocks or refuse inline content.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::v1::write_range::Source;
use minfs_proto::v1::{
    self, Allocated, Block, BlockChecksums, Stage, StagedBytes, Time, Wishes, Write, WriteRange,
};
use tokio::time::sleep;

use super::spans::{Span, allocations, bytes_of};
use super::{Result, Work};
use crate::client::missing_content;
use crate::files::Files;
use crate::files::blocks::{NotStored, Payload};
use crate::files::open_writes::OpenWrite;
use crate::namespace::changes::allocated;
use crate::{Operation, Outcome, Session};

/// The maximum number of bytes that a patch sends inline through the Raft log instead of to DataServers.
const MAX_INLINE: u64 = 16 << 10;

/// The pause before a failed upload or compaction of a patch is retried.
pub(super) const PAUSE: Duration = Duration::from_millis(500);

/// How many times staging is tried while DataServers report full disks. The leader learns of a full disk only with the
/// DataServer's next heartbeat.
const TRIES_WHEN_FULL: u32 = 2;

/// A change of a file's content that happens in one step.
#[derive(Clone, Debug, Default)]
pub struct Patch {
    /// The `Write` operation, without the bytes in `content`. Ranges that it already lists are applied before
    /// `content`.
    pub write: Write,
    /// Bytes with their offsets in the file. They are in order and do not overlap.
    pub content: Vec<(u64, Bytes)>,
    /// Whether `content` is appended to the file. Its offsets are then only an estimate of where the file ends.
    pub appends: bool,
    /// The cluster's block size, in bytes. A value that differs from the cluster's setting still works, but fragments
    /// the file more.
    pub block_size: u64,
    /// The time of the change.
    pub time: Time,
    /// Set for an empty file that may not exist on the servers yet. It is the inode of a directory that does exist
    /// there, in which the content is staged.
    pub ahead_in: Option<u64>,
}

/// The content of a [`Patch`], uploaded and ready to be committed. Dropping it before the commit frees its blocks.
#[derive(Debug, Default)]
pub struct Staged {
    pub(super) ranges: Vec<WriteRange>,
    pub(super) checksums: Vec<BlockChecksums>,
    open: Vec<OpenWrite>,
}

impl Staged {
    pub(crate) fn add_to(&self, write: &mut Write) {
        write.ranges.extend_from_slice(&self.ranges);
        write.block_checksums.extend_from_slice(&self.checksums);
    }

    /// Marks the blocks as part of the file, so that dropping this value does not free them.
    pub(crate) fn keep(&self) {
        self.open.iter().for_each(OpenWrite::keep);
    }
}

impl Files {
    /// Uploads the content of `patch` to DataServers, unless it is small enough to be sent inline with the commit.
    /// Retries temporary failures without a time limit. Several patches can be staged concurrently.
    ///
    /// # Errors
    /// Fails if the servers refuse the blocks, for example with [`crate::Reason::QuotaExceeded`] or
    /// [`crate::Reason::NoSpace`].
    pub fn stage<'a>(&'a self, patch: &'a Patch) -> Work<'a, Staged> {
        Box::pin(async move {
            let spans = Span::all(&patch.content);
            if spans.iter().map(Span::len).sum::<u64>() > MAX_INLINE {
                return self.stage_patiently(patch).await;
            }
            let inline = |span: &Span| WriteRange {
                offset: (!patch.appends).then_some(span.offset),
                source: Some(Source::Content(bytes_of(
                    std::slice::from_ref(span),
                    0..span.len(),
                ))),
            };
            let ranges = spans.iter().map(inline).collect();
            Ok(Staged {
                ranges,
                ..Staged::default()
            })
        })
    }

    /// Makes a single attempt to upload the content of `patch`. Unlike [`Self::stage`], it sends even small content to
    /// DataServers.
    ///
    /// # Errors
    /// Fails if the servers refuse the blocks, and also on temporary failures such as unavailable servers.
    pub fn try_stage<'a>(&'a self, patch: &'a Patch) -> Work<'a, Staged> {
        Box::pin(async move { Ok(self.stage_once(patch, None).await?) })
    }

    pub(crate) async fn stage_patiently(&self, patch: &Patch) -> Result<Staged> {
        let mut tries = 0_u32;
        let mut when_full = 0;
        let mut avoid = None;
        loop {
            let mut failed = match self.stage_once(patch, avoid).await {
                Err(failed) => failed,
                Ok(staged) => return Ok(staged),
            };
            avoid = Some(std::mem::take(&mut failed.failed));
            when_full += u32::from(failed.is_full);
            if !failed.error.may_pass() || when_full >= TRIES_WHEN_FULL {
                return Err(failed.into_refusal());
            }
            self.failed().note();
            tries += 1;
            if tries.is_power_of_two() {
                log::warn!("a write waits: {}", failed.error);
            }
            sleep(PAUSE).await;
        }
    }

    /// Makes one attempt to allocate blocks for `patch` and upload them. `avoid` is `None` on the first attempt, and
    /// afterwards lists the DataServers that failed. Only the first attempt uses erasure coding, and only later
    /// attempts wait for a hanging DataServer.
    async fn stage_once(&self, patch: &Patch, avoid: Option<Vec<String>>) -> Result<Staged, NotStored> {
        let block_size = patch.block_size.max(1);
        let groups = allocations(Span::all(&patch.content), block_size);
        let sizes = groups.iter().map(|spans| {
            // Erasure-code only data that starts at a block boundary. Other data becomes part of a patched block, which
            // will soon be rewritten.
            let begins_block = matches!(&spans[..], [only] if only.offset.is_multiple_of(block_size));
            let wishes = Wishes {
                takes_shards: begins_block && avoid.is_none(),
                avoid: avoid.clone().unwrap_or_default(),
                ..Wishes::default()
            };
            (spans.iter().map(Span::len).sum(), wishes)
        });
        let mut staged = Staged::default();
        let allocations = self.allocate_for(patch, sizes.collect(), &mut staged).await?;
        let mut stores = Vec::new();
        let may_move = avoid.is_none();
        for (spans, allocated) in groups.iter().zip(&allocations) {
            let mut at = 0;
            for span in spans {
                let offset = (!patch.appends).then_some(span.offset);
                staged
                    .ranges
                    .push(range_of(allocated, offset, at..at + span.len()));
                at += span.len();
            }
            for (block, range) in placed(allocated) {
                stores.push(async move {
                    // Small blocks take no memory permit, because waiting for one would keep them from being batched.
                    let _permit = if block.size > MAX_BLOCK_BYTES as u64 {
                        Some(self.permit(block.size).await?)
                    } else {
                        None
                    };
                    let payload = Payload::new(bytes_of(spans, range));
                    let checksum = checksum_of(block, &payload);
                    self.try_block(block.clone(), allocated.replication, may_move, payload)
                        .await?;
                    Ok::<_, NotStored>(checksum)
                });
            }
        }
        staged.checksums = stream::iter(stores)
            .buffer_unordered(self.options.jobs)
            .try_collect()
            .await?;
        Ok(staged)
    }

    /// Requests one allocation for each entry of `sizes`, and records them in `staged`, which frees them if it is
    /// dropped.
    pub(super) async fn allocate_for(
        &self,
        patch: &Patch,
        sizes: Vec<(u64, Wishes)>,
        staged: &mut Staged,
    ) -> Result<Vec<Allocated>> {
        let mut file = patch.write.file.clone().unwrap_or_default();
        if let Some((target, directory)) = file.target.as_mut().zip(patch.ahead_in) {
            target.directory = directory;
        }
        let client = self.client.failing_when_full(patch.ahead_in.is_none());
        let stage = |(size, wishes)| {
            let file = Some(file.clone());
            let ahead = patch.ahead_in.is_some();
            self.requests.change(
                &client,
                vec![Operation::Stage(Stage {
                    file,
                    size,
                    plan: None,
                    ahead,
                    wishes: Some(wishes),
                })],
            )
        };
        let results = join_all(sizes.into_iter().map(stage)).await;
        let results: Vec<_> = results.into_iter().map(|it| allocated(it?)).collect();
        let open = results.iter().flatten();
        staged
            .open
            .extend(open.map(|it| OpenWrite::new(&self.client, it)));
        Ok(results.into_iter().collect::<crate::Result<_>>()?)
    }
}

pub(super) async fn send(
    session: &Session,
    mut write: Write,
    staged: &Staged,
    time: Time,
) -> Result<v1::Written> {
    staged.add_to(&mut write);
    match session.change(Operation::Write(write), time).await? {
        Outcome::Written(written) => {
            staged.keep();
            Ok(written)
        }
        _ => Err(missing_content("Write").into()),
    }
}

pub(super) fn checksum_of(block: &Block, payload: &Payload) -> BlockChecksums {
    BlockChecksums {
        guard: None,
        first_block: block.id,
        crc32c: vec![payload.crc32c],
    }
}

pub(super) fn range_of(allocated: &Allocated, offset: Option<u64>, within: Range<u64>) -> WriteRange {
    let source = Some(Source::Staged(StagedBytes {
        first_block: allocated.blocks.first().map_or(0, |block| block.id),
        offset: within.start,
        length: within.end - within.start,
    }));
    WriteRange { offset, source }
}

/// Returns each block of an allocation with the byte range that it covers in the allocation.
pub(super) fn placed(allocated: &Allocated) -> impl Iterator<Item = (&Block, Range<u64>)> {
    allocated.blocks.iter().scan(0, |end, block| {
        *end += block.size;
        Some((block, *end - block.size..*end))
    })
}
