//! Changes bytes of a file in place, in a [`Session`]: `Stage`, the block layer, `Write`.
//!
//! All of it waits without a limit while servers are away. A [`Patch`] keeps its bytes until it is committed, so it can store them
//! again.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::v1::write_range::Source;
use minfs_proto::v1::{self, Allocated, Block, Stage, StagedBytes, Time, Wishes, Write, WriteRange};
use tokio::time::sleep;

use super::compact::Tried;
use super::spans::{Span, allocations, bytes_of};
use super::{Result, Work};
use crate::changes::allocated;
use crate::client::missing_content;
use crate::files::blocks::{NotStored, Payload};
use crate::files::open_writes::OpenWrite;
use crate::files::{Files, TransferError};
use crate::{Operation, Outcome, Reason, Session};

/// The most bytes that travel in the log.
const MAX_INLINE: u64 = 16 << 10;

/// The pause before something is tried again.
const PAUSE: Duration = Duration::from_millis(500);

/// How often bytes are staged while DataServers say that they are full. The leader learns it with their next heartbeat.
const TRIES_WHEN_FULL: u32 = 2;

/// How often a patch may compact blocks. Each time removes one piece of the file at least, or the extents of one block.
const MAX_COMPACTIONS: u32 = 2048;

/// A change of a file's content that happens in one step.
#[derive(Clone, Debug, Default)]
pub struct Patch {
    /// The change without `content`. Its ranges come first.
    pub write: Write,
    /// Bytes with their offsets in the file. They are in order and do not overlap.
    pub content: Vec<(u64, Bytes)>,
    /// `content` goes to the end of the file. Its offsets say where that probably is.
    pub appends: bool,
    /// The cluster's block size, in bytes. Another value makes more patched blocks.
    pub block_size: u64,
    /// The time of the change.
    pub time: Time,
    /// The file is empty, and the servers may not have it yet. Its content is staged in this directory, which they have.
    pub ahead_in: Option<u64>,
}

/// The content of a [`Patch`] as ranges of a `Write`. Its allocations are given up when it is dropped.
#[derive(Debug, Default)]
pub struct Staged {
    pub(super) ranges: Vec<WriteRange>,
    open: Vec<OpenWrite>,
}

impl Staged {
    pub(crate) fn add_to(&self, write: &mut Write) {
        write.ranges.extend_from_slice(&self.ranges);
    }

    /// The file has the blocks.
    pub(crate) fn keep(&self) {
        self.open.iter().for_each(OpenWrite::keep);
    }
}

impl Files {
    /// Stores the content of `patch` on DataServers, unless it is small enough for the log. Several patches can do so at once.
    ///
    /// # Errors
    /// The refusal of `Stage`, such as [`Reason::QuotaExceeded`] or [`Reason::NoSpace`].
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
                open: Vec::new(),
            })
        })
    }

    /// One try of [`Self::stage`], always on DataServers.
    ///
    /// # Errors
    /// Also those that may pass.
    pub fn try_stage<'a>(&'a self, patch: &'a Patch) -> Work<'a, Staged> {
        Box::pin(async move { Ok(self.stage_once(patch, None).await?) })
    }

    /// Carries out `patch`, whose content is `staged`. Compacts the file if it has too many extents or pieces for that.
    ///
    /// # Errors
    /// The refusal of `Write`, and the errors of [`Self::stage`] and [`Session::change`].
    pub fn commit_patch<'a>(
        &'a self,
        session: &'a Session,
        patch: &'a Patch,
        mut staged: Staged,
    ) -> Work<'a, v1::Written> {
        Box::pin(async move {
            let (mut compactions, mut tried) = (0, Tried::default());
            loop {
                let refusal = match send(session, patch.write.clone(), &staged, patch.time).await {
                    Err(TransferError::Meta(refusal)) => refusal,
                    written => return written,
                };
                let compacted = match refusal.reason() {
                    Some(Reason::InlineRefused | Reason::WriteNotOpen) => {
                        staged = self.stage_patiently(patch).await?;
                        continue;
                    }
                    Some(Reason::Fragmented | Reason::TooManyPieces) if compactions < MAX_COMPACTIONS => {
                        self.compact(session, patch, &refusal, &mut tried).await
                    }
                    _ => return Err(refusal.into()),
                };
                match compacted {
                    Ok(Some(written)) => return Ok(written),
                    Ok(None) => compactions += 1,
                    // Another client was faster, and may have done the same.
                    Err(error) if error.reason() == Some(Reason::ConditionFailed) => (),
                    Err(error) if error.may_pass() => sleep(PAUSE).await,
                    Err(error) => return Err(error),
                }
            }
        })
    }

    pub(crate) async fn stage_patiently(&self, patch: &Patch) -> Result<Staged> {
        let (mut tries, mut when_full, mut avoid) = (0_u32, 0, None);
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
            tries += 1;
            if tries.is_power_of_two() {
                log::warn!("a write waits: {}", failed.error);
            }
            sleep(PAUSE).await;
        }
    }

    /// `avoid`: the DataServers that have failed, if this is not the first try. Only the first one writes shards, and only
    /// the later ones wait for a DataServer that hangs.
    async fn stage_once(&self, patch: &Patch, avoid: Option<Vec<String>>) -> Result<Staged, NotStored> {
        let block_size = patch.block_size.max(1);
        let groups = allocations(Span::all(&patch.content), block_size);
        let sizes = groups.iter().map(|spans| {
            // Other bytes become extents of a patched block, which is soon rewritten.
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
        let (mut stores, may_move) = (Vec::new(), avoid.is_none());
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
                    // Small blocks share calls, if they are not held up.
                    let _permit = match block.size > MAX_BLOCK_BYTES as u64 {
                        true => Some(self.permit(block.size).await?),
                        false => None,
                    };
                    let payload = Payload::new(bytes_of(spans, range));
                    self.try_block(block.clone(), (allocated.replication, may_move), payload)
                        .await
                });
            }
        }
        stream::iter(stores)
            .buffer_unordered(self.options.jobs)
            .try_collect::<Vec<_>>()
            .await?;
        Ok(staged)
    }

    /// One allocation for each of `sizes`. `staged` owns them.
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
            let (file, ahead) = (Some(file.clone()), patch.ahead_in.is_some());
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

pub(super) fn range_of(allocated: &Allocated, offset: Option<u64>, within: Range<u64>) -> WriteRange {
    let source = Some(Source::Staged(StagedBytes {
        first_block: allocated.blocks.first().map_or(0, |block| block.id),
        offset: within.start,
        length: within.end - within.start,
    }));
    WriteRange { offset, source }
}

/// The blocks of an allocation, each with its bytes in it.
pub(super) fn placed(allocated: &Allocated) -> impl Iterator<Item = (&Block, Range<u64>)> {
    allocated.blocks.iter().scan(0, |end, block| {
        *end += block.size;
        Some((block, *end - block.size..*end))
    })
}
