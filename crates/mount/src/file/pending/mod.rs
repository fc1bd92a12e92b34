//! Decides what happens to the uncommitted writes of one file.
//!
//! This is a state machine without I/O and without a clock. The module `write` feeds it with the kernel's requests and
//! the servers' answers, and sends the commits that it returns.
//!
//! Writes are collected in a batch. The batch is *sealed* (closed to further writes) when it is large or old enough, or
//! when a call such as `fsync` needs it committed. The data of sealed batches may be uploaded in parallel, but each
//! commit gets its [`Turn`] only when the previous commit has finished.
//!
//! Invariant: when a batch fails, all writes that are buffered after it fail too. So the file always contains a prefix
//! of the sequence of writes.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use minfs_client::files::Patch;
use minfs_client::proto::v1::{Time, Write};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::SMALL;
use super::ranges::{Dirty, within};

/// A batch that has reached this many bytes is sealed at the next block boundary.
const BATCH: usize = 16 << 20;

/// Beyond this file offset, batches are three times as large. Each batch adds one piece (a range of consecutive blocks)
/// to the file, and a file is limited to 10,240 pieces.
const LARGE_FILE: u64 = 4 << 30;

/// The maximum number of separate ranges in a batch, in total and within one block. Each range can add two extents to a
/// patched block, and the servers limit their number.
const MAX_RANGES: usize = 256;
const MAX_RANGES_OF_BLOCK: usize = 60;

/// A batch is sealed at the age `DELAY` if it holds at least one block's worth of data and ends on a block boundary,
/// and otherwise at `MAX_DELAY`. This lets even a slow sequential writer produce whole blocks.
const DELAY: Duration = Duration::from_millis(200);
const MAX_DELAY: Duration = Duration::from_millis(600);

/// How long to wait for the second part of an append that the kernel has split into two requests. A part that comes
/// later is committed only if nobody else has appended meanwhile.
const REST_WITHIN: Duration = Duration::from_millis(500);

/// Where in the file the data of a write belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    At(u64),
    /// Append the data atomically to the end of the file.
    End,
    /// Append the data, but the kernel may have split the `write` call, so the next request may contain the rest.
    EndWithMore,
    /// Append the data, which may be the rest of a split `write` call.
    MaybeRest,
}

/// What the decisions need to know about the session that commits a write. Sizes are in bytes.
pub(super) trait WriteSession: Clone {
    fn id(&self) -> u64;
    fn block_size(&self) -> u64;
    fn max_file_size(&self) -> u64;
}

/// One write request.
pub(super) struct Request<'d, S> {
    pub session: S,
    pub thread: u32,
    pub placement: Placement,
    pub data: &'d [u8],
    /// The write's share of the mount's write buffer, with one permit for each byte.
    pub room: OwnedSemaphorePermit,
    pub clears_setuid: bool,
    /// The file's new mtime.
    pub time: Time,
}

/// The write would make the file larger than the cluster allows. Nothing of it was buffered.
#[derive(Debug)]
pub(super) struct TooLarge;

/// A sealed batch or an edit. Its owner must wait for `turn`, obey it, and then call [`Pending::finish`].
#[must_use]
pub(super) struct Commit<S> {
    pub session: S,
    pub patch: Patch,
    pub room: Option<OwnedSemaphorePermit>,
    pub turn: oneshot::Receiver<Turn>,
    /// Whether the patch begins with the rest of an append whose first part ended the previous commit.
    pub is_rest: bool,
}

/// What to do with a commit, once all earlier commits have finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    Send,
    /// Earlier writes were lost, so this commit would leave a gap in the sequence of writes.
    Cancel,
}

/// The uncommitted writes of one file. The parameter `size` of its methods is the file's committed size.
pub(super) struct Pending<S> {
    /// The unfinished commits, oldest first. Only the first one has got its turn.
    sealed: VecDeque<Sealed>,
    collecting: Option<Batch<S>>,
    /// The thread whose append may be incomplete, although it has been sealed.
    overdue: Option<u32>,
}

struct Sealed {
    patch: Patch,
    turn: Turn,
    waiting: Option<oneshot::Sender<Turn>>,
}

struct Batch<S> {
    session: S,
    dirty: Dirty,
    /// Whether the batch consists of appends. The offsets in `dirty` are then estimates, and the servers decide.
    appends: bool,
    /// The thread and the time of the last write, if that write may be only the first part of a split append.
    split: Option<(u32, Instant)>,
    /// Whether the batch must be sealed as soon as that append is complete.
    is_due: bool,
    /// See [`Commit::is_rest`].
    is_rest: bool,
    room: OwnedSemaphorePermit,
    clears_setuid: bool,
    began: Instant,
    time: Time,
}

pub(super) fn bytes_of(patch: &Patch) -> u64 {
    patch.content.iter().map(|(_, data)| data.len() as u64).sum()
}

/// Returns whether `patch` is a change without data, such as a truncation.
pub(super) fn is_edit(patch: &Patch) -> bool {
    patch.content.is_empty()
}

impl<S: WriteSession> Pending<S> {
    pub fn new() -> Self {
        Self {
            sealed: VecDeque::new(),
            collecting: None,
            overdue: None,
        }
    }

    pub fn is_empty(&self) -> bool {
        !self.is_committing() && !self.is_collecting()
    }

    pub fn is_committing(&self) -> bool {
        !self.sealed.is_empty()
    }

    pub fn is_collecting(&self) -> bool {
        self.collecting.is_some()
    }

    /// Buffers a write, and returns the batches that this has sealed.
    pub fn write(
        &mut self,
        mut request: Request<'_, S>,
        size: u64,
        now: Instant,
    ) -> Result<Vec<Commit<S>>, TooLarge> {
        let appends = !matches!(request.placement, Placement::At(_));
        let fits = |batch: &&Batch<S>| batch.appends == appends && batch.session.id() == request.session.id();
        let continued = self.collecting.as_ref().filter(fits);
        let mut at = match (request.placement, continued) {
            (Placement::At(offset), _) => offset,
            (_, Some(batch)) => batch.dirty.end(),
            (_, None) => self.size_after(size),
        };
        // If the servers rejected the commit later, the other writes in the batch would be lost too.
        if at + request.data.len() as u64 > request.session.max_file_size().max(size) {
            return Err(TooLarge);
        }
        let mut commits = Vec::new();
        if continued.is_none() {
            commits.extend(self.seal());
        }
        let is_rest =
            self.overdue.take() == Some(request.thread) && request.placement == Placement::MaybeRest;
        let block_size = request.session.block_size();
        let mut rest = request.data;
        while !rest.is_empty() {
            let block_start = at - at % block_size;
            let block = block_start..block_start + block_size;
            let length = rest.len().min((block.end - at) as usize);
            let room = request.room.split(length).expect("a write has room for its data");
            let batch = match &mut self.collecting {
                Some(batch) => {
                    batch.room.merge(room);
                    batch
                }
                none => none.insert(Batch::new(request.session.clone(), room, appends, now)),
            };
            batch.dirty.write(at, &rest[..length], block_size);
            batch.clears_setuid |= request.clears_setuid;
            batch.is_rest |= is_rest;
            batch.time = request.time;
            batch.split = (request.placement == Placement::EndWithMore).then_some((request.thread, now));
            at += length as u64;
            rest = &rest[length..];
            // Another client's append could land between two commits.
            let would_tear = appends && (!rest.is_empty() || batch.split.is_some());
            if !would_tear && (batch.is_due || batch.is_full(at, block, now)) {
                commits.extend(self.seal());
            }
        }
        Ok(commits)
    }

    /// Puts an edit behind all buffered writes. Returns the batch that this has sealed, if any, and then the edit.
    pub fn edit(&mut self, session: S, patch: Patch) -> Vec<Commit<S>> {
        let mut commits = Vec::from_iter(self.seal());
        commits.push(self.push(session, patch, None));
        commits
    }

    fn seal(&mut self) -> Option<Commit<S>> {
        let mut batch = self.collecting.take()?;
        let patch = batch.take_patch();
        self.overdue = batch.split.map(|(thread, _)| thread);
        Some(Commit {
            is_rest: batch.is_rest,
            ..self.push(batch.session, patch, Some(batch.room))
        })
    }

    /// Seals the batch. If that could tear a split append, the batch becomes [due](Self::is_due) instead.
    pub fn flush(&mut self, now: Instant) -> Option<Commit<S>> {
        let batch = self.collecting.as_mut()?;
        if batch.awaits_rest(now) {
            batch.is_due = true;
            return None;
        }
        self.seal()
    }

    /// Returns whether a flush is waiting for the rest of an append. That rest seals the batch, or else
    /// [`Self::seal_if_old`] does after [`REST_WITHIN`].
    pub fn is_due(&self) -> bool {
        self.collecting.as_ref().is_some_and(|batch| batch.is_due)
    }

    pub fn seal_if_old(&mut self, now: Instant) -> Option<Commit<S>> {
        let batch = self.collecting.as_ref()?;
        if !batch.is_due && now < batch.began + MAX_DELAY {
            return None;
        }
        self.flush(now)
    }

    /// Records that `thread` is not in a `write` call, so that nobody waits for the rest of its last append. `None`
    /// stands for all threads.
    pub fn note_not_writing(&mut self, thread: Option<u32>) {
        let is_meant = |writer: u32| thread.is_none_or(|it| it == writer);
        self.overdue.take_if(|writer| is_meant(*writer));
        if let Some(batch) = &mut self.collecting {
            batch.split.take_if(|(writer, _)| is_meant(*writer));
        }
    }

    fn push(&mut self, session: S, patch: Patch, room: Option<OwnedSemaphorePermit>) -> Commit<S> {
        let (waiting, turn) = oneshot::channel();
        self.sealed.push_back(Sealed {
            patch: patch.clone(),
            turn: Turn::Send,
            waiting: Some(waiting),
        });
        self.give_turn();
        Commit {
            session,
            patch,
            room,
            turn,
            is_rest: false,
        }
    }

    fn give_turn(&mut self) {
        if let Some(first) = self.sealed.front_mut()
            && let Some(waiting) = first.waiting.take()
        {
            // The receiver is gone only if the mount is ending.
            let _ = waiting.send(first.turn);
        }
    }

    /// Records the outcome of the commit whose turn it was. Returns whether that is a new loss of writes, which must be
    /// reported. A rejected edit is no loss, because its caller waits for the answer.
    #[must_use]
    pub fn finish(&mut self, is_committed: bool) -> bool {
        let finished = self.sealed.pop_front().expect("a commit finishes once");
        let is_new_loss = !is_committed && finished.turn == Turn::Send && !is_edit(&finished.patch);
        if is_new_loss {
            self.collecting = None;
            for later in self.sealed.iter_mut().filter(|it| !is_edit(&it.patch)) {
                later.turn = Turn::Cancel;
            }
        }
        self.give_turn();
        is_new_loss
    }

    /// Returns the session of the batch that is being collected, if the batch ends within the size of a small file.
    pub fn session_of_small_batch(&self) -> Option<&S> {
        let batch = self.collecting.as_ref()?;
        (batch.dirty.end() <= SMALL).then_some(&batch.session)
    }

    /// Returns the session and the length of the pending writes, if they are the whole content of a small file that was
    /// empty. No other write may be queued under a write lease, because the servers might reject it.
    pub fn queueable(&self, size: u64) -> Option<(S, u64)> {
        let session = self.session_of_small_batch()?;
        let dirty = &self.collecting.as_ref().filter(|it| it.split.is_none())?.dirty;
        let is_whole_file = size == 0 && !self.is_committing() && dirty.0.keys().eq([&0]);
        is_whole_file.then(|| (session.clone(), dirty.end()))
    }

    /// Removes the writes that [`Self::queueable`] has offered.
    pub fn take_for_queue(&mut self) -> Option<Patch> {
        let mut batch = self.collecting.take()?;
        batch.dirty.0.values_mut().for_each(Vec::shrink_to_fit);
        Some(batch.take_patch())
    }

    /// Returns whether an edit may be queued under a write lease, where it would overtake any pending write.
    pub fn may_queue_edit(&self, write: &Write) -> bool {
        write.truncate == Some(0) && self.is_empty()
    }

    /// Returns the sealed patches that may still be committed. A read must not see the cancelled ones, because it would
    /// find zeros in place of the lost writes before them.
    fn patches(&self) -> impl DoubleEndedIterator<Item = &Patch> {
        self.sealed
            .iter()
            .filter(|it| it.turn == Turn::Send)
            .map(|it| &it.patch)
    }

    /// Returns the size that the file will have after all pending writes.
    pub fn size_after(&self, mut size: u64) -> u64 {
        for patch in self.patches() {
            if patch.appends {
                size += bytes_of(patch);
            } else if let Some((offset, data)) = patch.content.last() {
                size = size.max(offset + data.len() as u64);
            }
        }
        match &self.collecting {
            Some(batch) if batch.appends => size + batch.weight() as u64,
            Some(batch) => size.max(batch.dirty.end()),
            None => size,
        }
    }

    /// Returns the number of bytes in all pending writes.
    pub fn bytes(&self) -> u64 {
        let collected = self.collecting.as_ref().map_or(0, Batch::weight);
        self.patches().map(bytes_of).sum::<u64>() + collected as u64
    }

    /// Returns the time of the last pending change.
    pub fn mtime(&self) -> Option<Time> {
        match &self.collecting {
            Some(batch) => Some(batch.time),
            None => self.patches().next_back().map(|patch| patch.time),
        }
    }

    /// Returns the buffered data that a read of `range` sees, with its offsets, oldest first. Returns `None` if the
    /// content is unknown until a pending append or edit is committed.
    pub fn overlay(&self, range: &Range<u64>, size: u64) -> Option<Vec<(u64, Bytes)>> {
        let batch = self.collecting.as_ref();
        let has_appends = batch.is_some_and(|it| it.appends) || self.patches().any(|it| it.appends);
        let meets_appends = has_appends && range.end > size;
        if meets_appends || self.patches().any(is_edit) {
            return None;
        }
        let mut found = Vec::new();
        for (start, data) in self.patches().filter(|it| !it.appends).flat_map(|it| &it.content) {
            if let Some((at, part)) = within(*start, data.len(), range) {
                found.push((at, data.slice(part)));
            }
        }
        for (start, data) in batch.iter().filter(|it| !it.appends).flat_map(|it| &it.dirty.0) {
            if let Some((at, part)) = within(*start, data.len(), range) {
                found.push((at, Bytes::copy_from_slice(&data[part])));
            }
        }
        Some(found)
    }
}

impl<S: WriteSession> Batch<S> {
    fn new(session: S, room: OwnedSemaphorePermit, appends: bool, now: Instant) -> Self {
        Self {
            session,
            dirty: Dirty::default(),
            appends,
            split: None,
            is_due: false,
            is_rest: false,
            room,
            clears_setuid: false,
            began: now,
            time: Time::default(),
        }
    }

    /// Returns the number of bytes written to this batch, including bytes that were overwritten again.
    fn weight(&self) -> usize {
        self.room.num_permits()
    }

    fn awaits_rest(&self, now: Instant) -> bool {
        self.split.is_some_and(|(_, at)| now < at + REST_WITHIN)
    }

    /// Returns whether the batch should be sealed, after a write into `block` that ended at the offset `end`.
    fn is_full(&self, end: u64, block: Range<u64>, now: Instant) -> bool {
        let wanted = if end < LARGE_FILE { BATCH } else { 3 * BATCH };
        let has_enough = if end == block.end {
            let has_whole_block = self.weight() as u64 >= block.end - block.start;
            self.weight() >= wanted || (has_whole_block && now >= self.began + DELAY)
        } else {
            self.weight() >= wanted + BATCH / 2
        };
        let ranges = &self.dirty.0;
        has_enough || ranges.len() >= MAX_RANGES || ranges.range(block).count() >= MAX_RANGES_OF_BLOCK
    }

    fn take_patch(&mut self) -> Patch {
        let ranges = std::mem::take(&mut self.dirty.0);
        Patch {
            write: Write {
                clears_setuid: self.clears_setuid,
                ..Write::default()
            },
            content: ranges.into_iter().map(|(at, data)| (at, data.into())).collect(),
            appends: self.appends,
            block_size: self.session.block_size(),
            time: self.time,
            ..Patch::default()
        }
    }
}
