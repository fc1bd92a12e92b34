//! A file version that is being written: either a new file, or an edit of an existing file (the *base*).
//!
//! Programs may write at any offset and in any order, but a stored block can never change, and the file may not fit
//! into memory. So a draft appends all written bytes to a single upload, the *log*. `extents` maps each range of the
//! file to the base, to the log, or to zeros.
//!
//! For example, a program writes the second half of a new file before the first half:
//!
//! ```text
//! writes     write(4, "EFGH"), write(0, "ABCD")
//! log        EFGHABCD
//! extents    file 0..4 -> log 4..8,  file 4..8 -> log 0..4
//! commit     reads the log back in file order, and uploads ABCDEFGH
//! ```
//!
//! If the writes come in order, the log already equals the file, and its blocks become the file's blocks without a
//! copy. Otherwise the bytes are sent twice. In exchange, a small write never costs a whole block at the time that it
//! is made.
//!
//! An edit uploads only the blocks that it touches, and shares all other blocks with the base. With blocks of 4 bytes:
//!
//! ```text
//! base       [abcd][efgh][ijkl]
//! write(5, "X")
//! result     [abcd][eXgh][ijkl]    only the middle block is new
//! ```
//!
//! Invariant: the file does not change before the commit. The commit of an edit carries a condition on the file's
//! version, so it fails if another client has changed the base.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use minfs_proto::v1::{Compose, Condition, FilePart, Part, part};

use super::commit::{Commit, Committed};
use super::extents::{Extent, Extents, Origin, Span, length};
use super::upload::{Arrival, SMALL, Upload, Written};
use super::{Result, Work};
use crate::files::read::Listing;
use crate::files::{Files, Opened, Progress, TransferError};
use crate::namespace::by_name;
use crate::{Error, Reason};

/// The maximum number of extents in a draft. This many extents take about 64 MiB of memory.
const MAX_EXTENTS: usize = 1 << 20;

pub(super) struct Draft<'p> {
    pub(super) commit: Commit,
    base: Option<Opened>,
    pub(super) extents: Extents,
    pub(super) log: Upload<'p>,
    ended_log: Option<EndedLog>,
}

/// All bytes that were written to a draft (its log), after the last write. They can be read back from memory or from
/// DataServers.
enum EndedLog {
    Held(Bytes),
    Sent { opened: Box<Opened>, _blocks: Written },
}

impl fmt::Debug for Draft<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Draft").field(&self.commit.to).finish()
    }
}

impl<'p> Draft<'p> {
    /// Starts the draft of a new, empty file. No request is sent yet.
    pub(super) fn create(files: &Files, commit: Commit, progress: Progress<'p>) -> Self {
        let mut draft = Self::new(files, commit, progress);
        draft.log = draft.log.with_md5();
        draft
    }

    /// Starts a draft from the file's current content. Unless `commit` brings its own condition, the commit fails if
    /// the file changes in the meantime.
    pub(super) fn edit(files: &Files, commit: Commit, progress: Progress<'p>) -> Work<'p, Self> {
        let mut draft = Self::new(files, commit, progress);
        draft.log.edits = true;
        Box::pin(async move {
            // Read with a separate memory budget. With a shared budget, the reads and the uploads that wait for them
            // could deadlock.
            let files = draft.log.files.with_own_permits();
            let target = draft.commit.to.target.clone();
            let base = files.open_with(by_name(target), Listing::UpTo(u64::MAX)).await?;
            let node = base.node();
            let sizes = base.blocks().iter().map(|block| block.size);
            let version = node.version;
            draft.commit.condition.get_or_insert(Condition { version });
            draft.extents = Extents::of_base(node.size, sizes, base.block_size());
            draft.base = Some(base);
            Ok(draft)
        })
    }

    fn new(files: &Files, commit: Commit, progress: Progress<'p>) -> Self {
        let mut log = Upload::new(Arc::new(files.clone()), commit.to.target.clone(), progress);
        log.expected = commit.size;
        Self {
            commit,
            base: None,
            extents: Extents::default(),
            log,
            ended_log: None,
        }
    }

    fn take_log(&mut self) -> Upload<'p> {
        let empty = self.log.another();
        std::mem::replace(&mut self.log, empty)
    }

    /// Prepares a write at `offset`: waits for memory for the next block, and returns how many more bytes fit into that
    /// block. See [`Upload::reserve`].
    pub(super) fn reserve(&mut self, offset: u64) -> Work<'_, usize> {
        Box::pin(async move {
            self.begin_at(offset).await?;
            self.log.reserve().await
        })
    }

    /// Appends `data`, which has arrived from a stream, and takes the memory for it block by block.
    pub(super) fn append_arrived<'a>(
        &'a mut self,
        arrival: &'a mut Arrival,
        mut data: Bytes,
    ) -> Work<'a, ()> {
        Box::pin(async move {
            while !data.is_empty() {
                let end = self.extents.len();
                self.begin_at(end).await?;
                let room = self.log.make_room(arrival, data.len()).await?;
                self.write(end, data.split_to(room)).await?;
            }
            Ok(())
        })
    }

    /// Writes `data` at `offset` in the draft.
    pub(super) fn write(&mut self, offset: u64, data: Bytes) -> Work<'_, ()> {
        Box::pin(async move {
            if self.extents.count() >= MAX_EXTENTS {
                let path = &self.commit.to.target.path;
                let why = format!("more than {MAX_EXTENTS} separate ranges in one commit: {path}");
                return Err(Error::InvalidArgument(why).into());
            }
            self.begin_at(offset).await?;
            let logged = self.log.len()..self.log.len() + data.len() as u64;
            self.extents.replace(offset, Origin::Log, logged);
            self.log.push(data).await
        })
    }

    /// Before the first write of an edit, copies the existing file's bytes from the start of the block up to `offset`
    /// into `log`, the upload that receives all written bytes. This aligns that upload with the file's block
    /// boundaries, so that the commit can use its blocks as they are.
    async fn begin_at(&mut self, offset: u64) -> Result<()> {
        if self.base.is_none() || self.log.len() > 0 || offset > self.extents.len() {
            return Ok(());
        }
        let start = self.extents.block_at(offset).map_or(offset, |block| block.start);
        let mut log = self.take_log();
        log.expected = self.commit.size.map(|size| {
            let end = offset.saturating_add(size);
            let last = self.extents.block_at(end).filter(|block| block.start < end);
            last.map_or(end, |block| block.end) - start
        });
        self.copy(start..offset, &mut log).await?;
        self.extents.replace(start, Origin::Log, 0..log.len());
        self.log = log;
        Ok(())
    }

    /// Uploads the remaining bytes, and atomically makes the draft the file's new version.
    pub(super) fn commit(mut self) -> Work<'p, Committed> {
        if self.base.is_some() {
            return self.compose().boxed();
        }
        Box::pin(async move {
            let size = self.extents.len();
            let mut upload = self.upload_of(0..size, 0).await?;
            if size <= SMALL
                && let Some(data) = upload.take_held()
            {
                let committed = upload.files.publish_small(self.commit, data).await?;
                (upload.progress)(size as i64);
                return Ok(committed);
            }
            let written = upload.finish().await?;
            self.log.files.publish(&self.commit, &written).await
        })
    }

    /// Commits an edit, by composing the new version from the unchanged blocks of the existing file and newly uploaded
    /// blocks.
    async fn compose(mut self) -> Result<Committed> {
        let target = self.commit.to.target.clone();
        let mut parts = Vec::new();
        let mut all = Vec::new();
        for span in self.extents.spans() {
            match span {
                Span::Kept(blocks) => parts.push(Part {
                    part: Some(part::Part::File(FilePart {
                        file: Some(target.clone()),
                        at: 0,
                        first: blocks.start,
                        count: Some(length(&blocks)),
                    })),
                }),
                Span::Changed(bytes) => {
                    let before = all.iter().map(Written::size).sum();
                    let written = self.upload_of(bytes, before).await?.finish().await?;
                    parts.extend(written.parts());
                    all.push(written);
                }
            }
        }
        let compose = Compose {
            parts,
            block_checksums: all.iter().flat_map(Written::block_checksums).collect(),
            attributes: Some(self.commit.attributes),
            condition: self.commit.condition,
            ..Compose::default()
        };
        let changed = format!("somebody else changed it: {}", target.path);
        let version = match self.log.files.client.compose(target, compose).await {
            Err(error) if error.reason() == Some(Reason::ConditionFailed) => {
                return Err(TransferError::Changed(changed));
            }
            composed => composed?,
        };
        all.iter().for_each(Written::keep);
        Ok(Committed {
            version,
            size: self.extents.len(),
            md5: None,
            under_replicated_blocks: all.iter().map(|written| written.under_replicated_blocks).sum(),
        })
    }

    /// Returns an upload that contains the range `bytes` of the file. If the range starts with the entire content of
    /// `log` (the upload of all bytes written so far), that upload is reused.
    async fn upload_of(&mut self, bytes: Range<u64>, before: u64) -> Result<Upload<'p>> {
        let logged = 0..self.log.len();
        let is_log = |first: Extent| first.origin == Origin::Log && first.bytes == logged;
        let mut upload = if logged.is_empty() || self.extents.at(bytes.start).is_some_and(is_log) {
            self.take_log()
        } else {
            self.log.another()
        };
        (upload.expected, upload.before) = (Some(length(&bytes)), before);
        let rest = bytes.start + upload.len()..bytes.end;
        self.copy(rest, &mut upload).await?;
        Ok(upload)
    }

    /// Appends the `bytes` of the file to an upload.
    fn copy<'a>(&'a mut self, mut bytes: Range<u64>, to: &'a mut Upload<'p>) -> Work<'a, ()> {
        Box::pin(async move {
            while !bytes.is_empty()
                && let Some(mut extent) = self.extents.at(bytes.start)
            {
                extent.bytes.end = extent.bytes.end.min(extent.bytes.start + length(&bytes));
                bytes.start += length(&extent.bytes);
                let mut pieces = self.read(extent).await?;
                while let Some(piece) = pieces.try_next().await? {
                    to.allocate_expected().await?;
                    to.push(piece).await?;
                }
            }
            Ok(())
        })
    }

    async fn read(&mut self, Extent { origin, bytes }: Extent) -> Result<BoxStream<'static, Result<Bytes>>> {
        if origin == Origin::Log && self.ended_log.is_none() {
            let mut log = self.take_log();
            self.ended_log = Some(match log.take_held() {
                Some(data) => EndedLog::Held(data),
                None => {
                    let _blocks = log.finish().await?;
                    let files = self.log.files.with_own_permits();
                    let opened = Box::new(_blocks.open(&files, &self.commit.to.target.path)?);
                    EndedLog::Sent { opened, _blocks }
                }
            });
        }
        let opened = match (origin, &self.base, &self.ended_log) {
            (Origin::Zeros, ..) => return Ok(zeros(length(&bytes))),
            (Origin::Base, Some(opened), _) => opened,
            (Origin::Log, _, Some(EndedLog::Sent { opened, .. })) => opened,
            (Origin::Log, _, Some(EndedLog::Held(log))) => {
                let piece = log.slice(bytes.start as usize..bytes.end as usize);
                return Ok(stream::iter([Ok(piece)]).boxed());
            }
            (Origin::Log, _, None) | (Origin::Base, None, _) => unreachable!("an extent without its origin"),
        };
        Ok(opened.stream(bytes))
    }
}

fn zeros(count: u64) -> BoxStream<'static, Result<Bytes>> {
    let zeros = Bytes::from(vec![0; count.min(SMALL) as usize]);
    let pieces = (0..count).step_by(SMALL as usize);
    stream::iter(pieces.map(move |at| Ok(zeros.slice(..(count - at).min(SMALL) as usize)))).boxed()
}
