//! Buffers the writes of a file, and commits them in order.
//!
//! Writes are collected in a batch. The batch is *sealed* (closed to further writes) when it is large or old enough, or
//! when a call such as `fsync` needs it committed. A task then uploads the batch's data to the DataServers, in parallel
//! with other batches. The task commits the batch on the MetaServers only after the previous batch.
//!
//! Invariant: when a batch fails, all batches that are buffered after it fail too. So the file always contains a prefix
//! of the sequence of writes.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuser::{Errno, FileAttr};
use futures::future::{BoxFuture, FutureExt, Shared};
use minfs_client::Session;
use minfs_client::files::{Patch, Staged};
use minfs_client::proto::blocks::MAX_INLINE_BYTES;
use minfs_client::proto::v1::{Time, Write, Written};
use tokio::sync::OwnedSemaphorePermit;

use super::prefetch::SMALL;
use super::ranges::{Dirty, within};
use super::saves::Saves;
use super::{File, OpenFile, State};
use crate::attributes::{local_time, now, set_patched};
use crate::errno::{Result, errno, gone};
use crate::fs::{Fs, locked};
use crate::leases::Changing;

/// The maximum number of buffered, uncommitted bytes, summed over all files.
pub(crate) const MAX_BUFFERED: usize = 96 << 20;

/// A batch of buffered writes that has reached this many bytes is sealed (closed and sent) at the next block boundary.
const BATCH: usize = 16 << 20;

/// Beyond this file offset, batches are three times as large. Each batch adds one piece (a range of consecutive blocks)
/// to the file, and a file is limited to 10,240 pieces.
const LARGE_FILE: u64 = 4 << 30;

/// The maximum number of separate ranges in a batch, in total and within one block. Each range can add two extents to a
/// patched block, which is limited to 128 extents before format 15.
const MAX_RANGES: usize = 256;
const MAX_RANGES_OF_BLOCK: usize = 60;

/// A batch of buffered writes is sealed (closed and sent) at the age `DELAY` if it holds at least one block's worth of
/// data and ends on a block boundary, and otherwise at `MAX_DELAY`. This lets even a slow sequential writer produce
/// whole blocks.
const DELAY: Duration = Duration::from_millis(200);
const MAX_DELAY: Duration = Duration::from_millis(600);

/// How long to wait for the second part of an append that the kernel has split into two requests.
const REST_WITHIN: Duration = Duration::from_millis(500);

/// Where in the file the data of a write belongs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Placement {
    At(u64),
    /// Append the data atomically to the end of the file.
    End,
    /// Append the data, but the kernel may have split the `write` call, so the next request may contain the rest.
    EndWithMore,
}

/// A future that completes when a sealed batch has been committed or has failed.
pub(super) type Done = Shared<BoxFuture<'static, Result<()>>>;

/// The uncommitted writes of one file.
#[derive(Default)]
pub(super) struct Pending {
    sealed: VecDeque<(Arc<Patch>, Done)>,
    collecting: Option<Batch>,
    pub(super) saves: Saves,
    /// How many times buffered writes of this file have been lost.
    failures: u64,
}

struct Batch {
    dirty: Dirty,
    /// For a batch of appends, the offset at which it is expected to land. The servers decide the real offset.
    appends_at: Option<u64>,
    /// Set to the time of the last write if that write may be only the first part of a split append.
    is_cut: Option<Instant>,
    admitted: Admitted,
    /// The total number of bytes written to this batch, including bytes that were overwritten again.
    weight: usize,
    began: Instant,
    time: Time,
}

/// Permission to buffer a write: the session to commit it in, and its share of the write buffer.
pub(crate) struct Admitted {
    session: Session,
    room: OwnedSemaphorePermit,
    /// Whether the writer is unprivileged, so that the commit must clear the setuid bit. Another client may have set
    /// that bit just now.
    pub(crate) clears_setuid: bool,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        self.sealed.is_empty() && self.collecting.is_none()
    }

    /// Returns whether a commit at this moment could separate the two parts of a split append.
    pub(super) fn is_within_append(&self) -> bool {
        let cut = self.collecting.as_ref().and_then(|batch| batch.is_cut);
        cut.is_some_and(|at| at.elapsed() < REST_WITHIN)
    }

    /// Returns the size that the file will have after all pending writes, given its committed `size`.
    pub(super) fn size_after(&self, size: u64) -> u64 {
        let size = self.sealed.iter().fold(size, |size, (patch, _)| {
            let lengths = patch
                .content
                .iter()
                .map(|(offset, data)| (offset, data.len() as u64));
            match patch.appends {
                true => size + lengths.map(|(_, length)| length).sum::<u64>(),
                false => lengths.fold(size, |size, (offset, length)| size.max(offset + length)),
            }
        });
        self.collecting
            .as_ref()
            .map_or(size, |batch| match batch.appends_at {
                Some(_) => size + batch.weight as u64,
                None => size.max(batch.dirty.end()),
            })
    }

    pub(super) fn shown_in(&self, mut attr: FileAttr) -> FileAttr {
        let last = self.sealed.back().map(|(patch, _)| patch.time);
        if let Some(time) = self.collecting.as_ref().map(|batch| batch.time).or(last) {
            (attr.mtime, attr.ctime) = (local_time(time), local_time(time));
            attr.size = self.size_after(attr.size);
            let sealed = self.sealed.iter().flat_map(|(patch, _)| &patch.content);
            let weight = sealed.map(|(_, data)| data.len()).sum::<usize>()
                + self.collecting.as_ref().map_or(0, |batch| batch.weight);
            attr.blocks = (attr.blocks + weight.div_ceil(512) as u64).min(attr.size.div_ceil(512));
        }
        attr
    }

    /// Returns the buffered data that overlaps `range`, oldest first. `size` is the committed file size. Returns `None`
    /// if the content is unknown until a pending append or edit is committed.
    pub(super) fn bytes_in(&self, range: &Range<u64>, size: u64) -> Option<Vec<(u64, Bytes)>> {
        let mut found = Vec::new();
        let is_unknown = |appends: bool| appends && range.end > size;
        for (patch, _) in &self.sealed {
            if is_unknown(patch.appends) || patch.content.is_empty() {
                return None;
            }
            for (start, data) in patch.content.iter().filter(|_| !patch.appends) {
                found.extend(within(*start, data.len(), range).map(|(at, part)| (at, data.slice(part))));
            }
        }
        if let Some(batch) = &self.collecting {
            if is_unknown(batch.appends_at.is_some()) {
                return None;
            }
            for (start, data) in batch.dirty.0.iter().filter(|_| batch.appends_at.is_none()) {
                let part = within(*start, data.len(), range);
                found.extend(part.map(|(at, part)| (at, Bytes::copy_from_slice(&data[part]))));
            }
        }
        Some(found)
    }
}

pub(super) fn bytes_of(patch: &Patch) -> u64 {
    patch.content.iter().map(|(_, data)| data.len() as u64).sum()
}

impl State {
    fn address_patch(&mut self, fs: &Fs, patch: &mut Patch) {
        // Other mounts also serve databases and logs, whose commits would fill a bucket with versions.
        if fs.owners.is_personal() {
            // Programs that lock a file share it on purpose.
            if self.has_locked.is_some() {
                self.pending.saves.expect_any_size();
            }
            self.pending.saves.follow_document(patch, self.node.size);
        }
        patch.write.file = Some(self.address.handle());
        self.pending.saves.mark(patch);
    }

    /// Puts a patch into the session's queue of changes, or returns `None` if it cannot be queued. `bytes` is the
    /// file's size after the patch.
    fn queue(
        &mut self,
        fs: &Fs,
        session: &Session,
        bytes: u64,
        patch: impl FnOnce(&mut Self) -> Option<Patch>,
    ) -> Option<()> {
        let (file, mut data) = (self.address.handle(), Bytes::new());
        let node = fs.leases.queue_content(session, &file, bytes, || {
            let mut patch = patch(self)?;
            self.address_patch(fs, &mut patch);
            data = patch.content.first().cloned().unwrap_or_default().1;
            Some((fs.transfers.clone(), patch))
        })?;
        fs.metrics.queued.inc();
        self.known.clear();
        self.known.add(fs, 0, &data);
        locked(&fs.prefetcher).keep(&node, data);
        (self.node, self.as_of, self.view) = (node, Some(Instant::now()), None);
        Some(())
    }

    fn committed(&mut self, fs: &Fs, patch: &Patch, written: Written, sent: Instant) {
        let is_only_change = self.as_of.is_some() && written.replaced == self.node.version;
        if !is_only_change {
            self.forget_content();
        }
        self.view = self
            .view
            .take()
            .and_then(|view| view.after(patch, self.node.size));
        match patch.appends || patch.content.is_empty() || bytes_of(patch) > SMALL {
            true => self.known.clear(),
            false => patch
                .content
                .iter()
                .for_each(|(at, data)| self.known.add(fs, *at, data)),
        }
        self.as_of = is_only_change.then_some(sent);
        (self.node.version, self.node.size) = (written.version, written.size);
        set_patched(&mut self.node, patch);
    }
}

impl File {
    /// Adds `data` to the current batch, and seals the batch when it is full.
    pub(crate) fn buffer(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        mut admitted: Admitted,
        placement: Placement,
        mut data: &[u8],
    ) -> Result<()> {
        let settings = admitted.session.settings();
        let offset = match placement {
            Placement::At(offset) => Some(offset),
            Placement::End | Placement::EndWithMore => None,
        };
        let (block_size, appends) = (settings.block_size, offset.is_none());
        let mut state = self.state();
        if state.pending.collecting.is_none() {
            fs.leases.note_write(state.address.target.directory);
        }
        let fits = |batch: &Batch| {
            batch.appends_at.is_some() == appends && batch.admitted.session.id() == admitted.session.id()
        };
        if !state.pending.collecting.as_ref().is_none_or(fits) {
            self.seal_in(fs, &mut state);
        }
        let behind = state
            .pending
            .collecting
            .as_ref()
            .filter(|_| appends)
            .map(|batch| batch.dirty.end());
        let mut at = offset
            .or(behind)
            .unwrap_or_else(|| state.pending.size_after(state.node.size));
        // Check the size limit here. If the servers rejected the commit later, the other writes in the batch would be
        // lost too.
        if at + data.len() as u64 > settings.max_file_size.max(state.node.size) {
            return Err(Errno::EFBIG);
        }
        fs.metrics.written.inc_by(data.len() as u64);
        while !data.is_empty() {
            let block = at - at % block_size;
            let (piece, rest) = data.split_at((data.len() as u64).min(block + block_size - at) as usize);
            let Some(room) = admitted.room.split(piece.len()) else {
                break;
            };
            let batch = match &mut state.pending.collecting {
                Some(batch) => {
                    batch.admitted.room.merge(room);
                    batch
                }
                none => none.insert(Batch::new(admitted.session.clone(), room, appends.then_some(at))),
            };
            batch.admitted.clears_setuid |= admitted.clears_setuid;
            batch.dirty.write(at, piece, block_size);
            (batch.weight, batch.time) = (batch.weight + piece.len(), now());
            (at, data) = (at + piece.len() as u64, rest);
            batch.is_cut = (placement == Placement::EndWithMore).then(Instant::now);
            if (!appends || data.is_empty() && batch.is_cut.is_none())
                && batch.is_full(at, block..block + block_size)
            {
                self.seal_in(fs, &mut state);
            }
        }
        Ok(())
    }

    /// Records how a write affects the page cache. Returns the offset from which pages must be dropped before the write
    /// returns, if any.
    pub(crate) fn meets_pages(
        &self,
        range: &Range<u64>,
        placement: Placement,
        is_direct: bool,
    ) -> Option<u64> {
        let kernel = &mut self.state().kernel;
        if is_direct {
            return kernel.write_directly(range, Instant::now());
        }
        kernel.fill();
        // The final offset of an append is decided at commit time, so the kernel may have cached the data at the wrong
        // offset.
        if !matches!(placement, Placement::At(_)) {
            kernel.outdate();
        }
        None
    }

    /// Records that a write is about to return. `end` is the offset at which the kernel believes that the write ended.
    pub(crate) fn note_written(&self, end: u64) {
        self.state().kernel.grow(end, Instant::now());
    }

    /// Starts committing all buffered writes. Returns a future for the last commit, or `None` if nothing is pending.
    pub(crate) fn seal(self: &Arc<Self>, fs: &Arc<Fs>) -> Option<Done> {
        let mut state = self.state();
        self.seal_in(fs, &mut state);
        state.pending.sealed.back().map(|(_, done)| done.clone())
    }

    pub(super) fn seal_if_old(self: &Arc<Self>, fs: &Arc<Fs>) {
        let mut state = self.state();
        if state
            .pending
            .collecting
            .as_ref()
            .is_some_and(|batch| batch.began.elapsed() >= MAX_DELAY)
            && !state.pending.is_within_append()
        {
            self.seal_in(fs, &mut state);
        }
    }

    /// Waits until all buffered writes are committed or lost. A loss is recorded in [`Losses`](crate::losses::Losses).
    pub(crate) async fn flush(self: &Arc<Self>, fs: &Arc<Fs>) {
        if let Some(done) = self.seal(fs) {
            let _ = done.await;
        }
    }

    /// Makes the buffered writes visible to other clients. Under a write lease, it is enough to queue the content of a
    /// new small file. Otherwise this waits for the commit.
    pub(crate) async fn hand_over(self: &Arc<Self>, fs: &Arc<Fs>) {
        let is_small = |batch: &&Batch| batch.dirty.end() <= SMALL;
        let session = self
            .state()
            .pending
            .collecting
            .as_ref()
            .filter(is_small)
            .map(|it| it.admitted.session.clone());
        if let Some(session) = &session {
            session.wait_for_room().await;
        }
        if session.and_then(|_| self.write_behind(fs)).is_none() {
            self.flush(fs).await;
        }
    }

    /// Queues the whole content of a small file that was empty before. Returns `None` for any other write, because the
    /// servers might reject it.
    fn write_behind(&self, fs: &Fs) -> Option<()> {
        let (_gate, mut state) = (self.gate.try_write().ok()?, self.state());
        let batch = state.pending.collecting.as_ref()?;
        let (session, bytes) = (batch.admitted.session.clone(), batch.dirty.end());
        let is_whole = batch.dirty.0.keys().eq([&0]) && bytes <= SMALL;
        (is_whole && state.pending.sealed.is_empty() && state.node.size == 0).then_some(())?;
        state.queue(fs, &session, bytes, |state| {
            let mut batch = state.pending.collecting.take()?;
            batch.dirty.0.values_mut().for_each(Vec::shrink_to_fit);
            Some(batch.into_patch().0)
        })
    }

    fn seal_in(self: &Arc<Self>, fs: &Arc<Fs>, state: &mut State) {
        let Some(batch) = state.pending.collecting.take() else {
            return;
        };
        let (patch, Admitted { session, room, .. }) = batch.into_patch();
        drop(self.enqueue(fs, state, session, patch, Some(room)));
    }

    /// Commits `write`, such as a truncation, after all buffered writes. If the servers reject it, that does not count
    /// as a lost write.
    ///
    /// Returns a future for the commit, or `None` if `write` truncates to zero and was queued under a write lease.
    pub(super) fn edit(self: &Arc<Self>, fs: &Arc<Fs>, session: Session, write: Write) -> Option<Done> {
        let (gate, mut state) = (self.gate.try_write(), self.state());
        let patch = Patch {
            write,
            time: now(),
            ..Patch::default()
        };
        // Do not queue if the file was locked: the servers would reject the write if they have revoked the lock.
        let is_plain = state.pending.is_empty() && state.has_locked.is_none();
        let may_queue = gate.is_ok() && patch.write.truncate == Some(0) && is_plain;
        if may_queue && state.queue(fs, &session, 0, |_| Some(patch.clone())).is_some() {
            return None;
        }
        self.seal_in(fs, &mut state);
        Some(self.enqueue(fs, &mut state, session, patch, None))
    }

    fn enqueue(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        state: &mut State,
        session: Session,
        mut patch: Patch,
        room: Option<OwnedSemaphorePermit>,
    ) -> Done {
        state.address_patch(fs, &mut patch);
        let patch = Arc::new(patch);
        let before = state.pending.sealed.back().map(|(_, done)| done.clone());
        let failures = room.as_ref().map(|_| state.pending.failures);
        let (file, fs, of_task) = (self.clone(), fs.clone(), patch.clone());
        let task = tokio::spawn(async move {
            let _room = room;
            let staged = tokio::select! {
                biased;
                staged = file.stage(&fs, &of_task) => staged,
                () = session.ended() => Err(Errno::EIO),
            };
            if let Some(before) = before {
                let _ = before.await;
            }
            let _gate = file.gate.write().await;
            let is_behind_failure = failures.is_some_and(|then| then != file.state().pending.failures);
            let sent = (Instant::now(), fs.leases.changing(vec![file.number]));
            let written = match staged {
                _ if is_behind_failure => Err(Errno::ECANCELED),
                Ok(staged) => fs
                    .transfers
                    .commit_patch(&session, &of_task, staged)
                    .await
                    .map_err(errno),
                Err(errno) => Err(errno),
            };
            file.finish(&fs, &of_task, written.map_err(gone), sent)
        });
        let done = task
            .map(|ended| ended.unwrap_or(Err(Errno::EIO)))
            .boxed()
            .shared();
        state.pending.sealed.push_back((patch, done.clone()));
        done
    }

    async fn stage(&self, fs: &Fs, patch: &Patch) -> Result<Staged> {
        // Allocating blocks requires the servers to know the file, but its creation may still be queued.
        let is_small = patch.content.iter().map(|(_, data)| data.len()).sum::<usize>() <= MAX_INLINE_BYTES;
        if !is_small {
            fs.leases.settled(self.number).await;
        }
        fs.transfers.stage(patch).await.map_err(errno)
    }

    fn finish(
        &self,
        fs: &Fs,
        patch: &Patch,
        written: Result<Written>,
        (sent, changing): (Instant, Changing),
    ) -> Result<()> {
        let mut state = self.state();
        state.pending.sealed.pop_front();
        let cached = changing.written(&written, patch);
        match written {
            Ok(written) => {
                let replaced = cached.unwrap_or(written.replaced);
                state.committed(fs, patch, Written { replaced, ..written }, sent);
            }
            Err(errno) => {
                fs.notices.drop_attributes(self.number);
                state.pending.saves.expect_any_size();
                state.forget_content();
                if errno != Errno::ECANCELED && !patch.content.is_empty() {
                    let why = std::io::Error::from_raw_os_error(errno.code());
                    log::warn!("buffered writes of {} are lost: {why}", state.address.target.path);
                    fs.metrics.lost_writes.inc();
                    state.pending.collecting = None;
                    state.pending.failures += 1;
                    fs.lose(&mut fs.losses(), self.number, errno, None);
                }
            }
        }
        written.map(drop)
    }
}

impl Batch {
    fn new(session: Session, room: OwnedSemaphorePermit, appends_at: Option<u64>) -> Self {
        Self {
            dirty: Dirty::default(),
            appends_at,
            is_cut: None,
            admitted: Admitted {
                session,
                room,
                clears_setuid: false,
            },
            weight: 0,
            began: Instant::now(),
            time: Time::default(),
        }
    }

    fn into_patch(self) -> (Patch, Admitted) {
        let patch = Patch {
            write: Write {
                clears_setuid: self.admitted.clears_setuid,
                ..Write::default()
            },
            content: self
                .dirty
                .0
                .into_iter()
                .map(|(at, data)| (at, data.into()))
                .collect(),
            appends: self.appends_at.is_some(),
            block_size: self.admitted.session.settings().block_size,
            time: self.time,
            ..Patch::default()
        };
        (patch, self.admitted)
    }

    /// Returns whether the batch should be sealed, after a write into `block` that ended at the offset `end`.
    fn is_full(&self, end: u64, block: Range<u64>) -> bool {
        let wanted = if end < LARGE_FILE { BATCH } else { 3 * BATCH };
        self.weight >= wanted + if end == block.end { 0 } else { BATCH / 2 }
            || end == block.end
                && self.weight as u64 >= block.end - block.start
                && self.began.elapsed() >= DELAY
            || self.dirty.0.len() >= MAX_RANGES
            || self.dirty.0.range(block).count() >= MAX_RANGES_OF_BLOCK
    }
}

impl OpenFile {
    /// Waits until the write buffer has room for `length` bytes. Fails if earlier writes were lost, so that the program
    /// does not keep writing in vain.
    pub(crate) async fn admit(&self, fs: &Arc<Fs>, pid: u32, length: usize) -> Result<Admitted> {
        let session = fs.sessions.of(pid).await?;
        let room = match fs.write_buffer.clone().try_acquire_many_owned(length as u32) {
            Ok(room) => room,
            Err(_) => fs.wait_for_room(length as u32).await?,
        };
        let lost = {
            let losses = fs.losses();
            losses.since(
                self.file.number,
                self.told_write.swap(losses.now(), Ordering::Relaxed),
            )
        };
        self.fail_with(lost)?;
        self.note_writer(pid);
        Ok(Admitted {
            session,
            room,
            clears_setuid: false,
        })
    }
}

impl Fs {
    async fn wait_for_room(self: &Arc<Self>, length: u32) -> Result<OwnedSemaphorePermit> {
        // Batches that are already sealed will free buffer space soon. Sealing more batches early would only fragment
        // the files.
        let files = self.all_files();
        if files.iter().all(|file| file.state().pending.sealed.is_empty()) {
            files.iter().for_each(|file| drop(file.seal(self)));
        }
        drop(files);
        let room = self.write_buffer.clone().acquire_many_owned(length);
        room.await.map_err(|_| Errno::EIO)
    }

    /// If the inode `number` is an open file, commits or queues its buffered writes with [`File::hand_over`].
    pub(crate) async fn hand_over(self: &Arc<Self>, number: Option<u64>) {
        if let Some(file) = number.and_then(|number| self.open_file(number)) {
            file.hand_over(self).await;
        }
    }
}
