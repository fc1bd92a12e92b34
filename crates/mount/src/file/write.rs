//! Carries out what the module `pending` decides about the writes of a file. It admits writes to the buffer, runs one
//! task for each commit, and records the outcome in the mount's caches and in [`Losses`](crate::servers::losses::Losses).
//!
//! Invariant: a loss is recorded, and a write checks for losses, while the file's state is locked. So no write is
//! buffered behind a loss that its descriptor has not been told about.

use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuser::Errno;
use futures::future::{BoxFuture, FutureExt, Shared, TryFutureExt};
use minfs_client::Session;
use minfs_client::files::{Patch, Staged};
use minfs_client::proto::blocks::MAX_INLINE_BYTES;
use minfs_client::proto::v1::{Write, Written};
use tokio::sync::OwnedSemaphorePermit;

use super::pages::{Call, Growth};
use super::pending::{Commit, Placement, Request, TooLarge, Turn, WriteSession, bytes_of, is_edit};
use super::prefetch::SMALL;
use super::{File, OpenFile, Resizing, State};
use crate::attributes::{now, set_patched};
use crate::errno::{Result, errno, gone};
use crate::fs::{Fs, locked};
use crate::leases::Changing;

/// The maximum number of buffered, uncommitted bytes, summed over all files.
pub(crate) const MAX_BUFFERED: usize = 96 << 20;

/// A future that completes when a sealed batch has been committed or has failed.
pub(super) type Done = Shared<BoxFuture<'static, Result<()>>>;

/// Permission to buffer a write: the session to commit it in, and its share of the write buffer.
pub(crate) struct Admitted {
    session: Session,
    pid: u32,
    room: OwnedSemaphorePermit,
    /// Whether the writer is unprivileged, so that the commit must clear the setuid bit. Another client may have set
    /// that bit just now.
    clears_setuid: bool,
}

impl WriteSession for Session {
    fn id(&self) -> u64 {
        Session::id(self)
    }

    fn block_size(&self) -> u64 {
        self.settings().block_size
    }

    fn max_file_size(&self) -> u64 {
        self.settings().max_file_size
    }
}

/// Turns a panic into `EIO`. A commit must always finish, because the file's later commits wait for it.
fn without_panic<T>(work: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .map(|ended| ended.unwrap_or(Err(Errno::EIO)))
}

/// Returns whether `patch` must not land on somebody else's newer save.
fn is_guarded(patch: &Patch) -> bool {
    patch.write.seen_version.is_some()
}

impl State {
    fn address_patch(&mut self, fs: &Fs, session: &Session, patch: &mut Patch) {
        // Other mounts also serve databases and logs, whose commits would fill a bucket with versions.
        if fs.owners.is_personal() {
            // Programs that lock a file share it on purpose.
            if self.has_locked.is_some() {
                self.saves.expect_any_size();
            }
            if !patch.appends {
                patch.write.seen_version = Some(self.node.version);
                patch.write.seen_mtime_ms = self.node.mtime_ms;
                patch.write.clock_offset_ms = session.clock_offset_ms();
            }
            self.saves.follow_document(patch, self.node.size, Instant::now());
        }
        patch.write.file = Some(self.address.handle());
        self.saves.mark(patch);
    }

    /// Puts a patch into the session's queue of changes, and returns whether that was possible. `bytes` is the
    /// file's size after the patch.
    fn queue(
        &mut self,
        fs: &Fs,
        session: &Session,
        bytes: u64,
        patch: impl FnOnce(&mut Self) -> Option<Patch>,
    ) -> bool {
        let file = self.address.handle();
        let mut data = Bytes::new();
        let node = fs.leases.queue_content(session, &file, bytes, || {
            let mut patch = patch(self)?;
            self.address_patch(fs, session, &mut patch);
            data = patch.content.first().cloned().unwrap_or_default().1;
            Some((fs.transfers.clone(), patch))
        });
        let Some(node) = node else {
            return false;
        };
        fs.metrics.queued.inc();
        self.known.clear();
        self.known.add(fs, 0, &data);
        locked(&fs.prefetcher).keep(&node, data);
        self.set_node(node);
        self.as_of = Some(Instant::now());
        self.view = None;
        true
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
        if patch.appends || is_edit(patch) || bytes_of(patch) > SMALL {
            self.known.clear();
        } else {
            for (at, data) in &patch.content {
                self.known.add(fs, *at, data);
            }
        }
        self.as_of = is_only_change.then_some(sent);
        self.has_new_commit = true;
        self.saves.note_committed(patch, written.version);
        self.node.version = written.version;
        self.node.size = written.size;
        self.committed_size = written.size;
        set_patched(&mut self.node, patch);
    }
}

impl File {
    /// Records how a buffered write affects the page cache. Returns a growth if the write bypasses that cache.
    pub(crate) fn meet_pages(
        &self,
        range: &Range<u64>,
        placement: Placement,
        is_direct: bool,
    ) -> Option<Growth> {
        let kernel = &mut self.state().kernel;
        if is_direct {
            return Some(kernel.write_directly(range));
        }
        kernel.fill();
        // The final offset of an append is decided at commit time, so the kernel may have cached the data at the wrong
        // offset.
        if !matches!(placement, Placement::At(_)) {
            kernel.outdate();
        }
        None
    }

    /// Records that a write of `thread` is about to return. `end` is the offset at which the kernel believes that the
    /// write ended. Returns `None` if `growth` must start over.
    pub(crate) fn try_finish_write(
        self: &Arc<Self>,
        thread: u32,
        end: u64,
        growth: Option<Growth>,
    ) -> Option<Resizing> {
        let resizing = self.resizing();
        let kernel = &mut self.state().kernel;
        if growth.is_some_and(|growth| !kernel.allows(growth)) {
            return None;
        }
        kernel.reply(growth.map_or(Call::Write, |_| Call::DirectWrite), end, thread);
        Some(resizing)
    }

    /// Begins the growth of a direct write again, once the kernel's size has been lowered.
    pub(crate) async fn restart_growth(&self, range: &Range<u64>) -> Growth {
        self.wait_until(|kernel| kernel.shrinking == 0 && kernel.store.is_none())
            .await;
        self.state().kernel.write_directly(range)
    }

    /// Records that `thread` is in another call than `write`, so that its last append is complete. Thread 0 proves
    /// nothing, because it stands for all processes outside the mount's pid namespace.
    pub(super) fn note_other_call(&self, thread: u32) {
        if thread != 0 {
            self.note_next_write(thread);
        }
    }

    /// Records that `thread` begins a `write` call, so that its last append is complete.
    pub(crate) fn note_next_write(&self, thread: u32) {
        self.state().pending.note_not_writing(Some(thread));
    }

    /// Starts committing all buffered writes.
    pub(crate) fn seal(self: &Arc<Self>, fs: &Arc<Fs>) {
        let mut state = self.state();
        let commit = state.pending.flush(Instant::now());
        self.start(fs, &mut state, commit);
    }

    pub(super) fn seal_if_old(self: &Arc<Self>, fs: &Arc<Fs>) {
        let mut state = self.state();
        let commit = state.pending.seal_if_old(Instant::now());
        self.start(fs, &mut state, commit);
    }

    /// Waits until all buffered writes are committed or lost. A loss is recorded in [`Losses`](crate::servers::losses::Losses).
    pub(crate) async fn flush(self: &Arc<Self>, fs: &Arc<Fs>) {
        self.seal(fs);
        while self.state().pending.is_due() {
            tokio::time::sleep(Duration::from_millis(1)).await;
            self.seal_if_old(fs);
        }
        let last_commit = self.state().last_commit.clone();
        if let Some(done) = last_commit {
            let _ = done.await;
        }
    }

    /// Makes the buffered writes visible to other clients. Under a write lease, it is enough to queue the content of a
    /// new small file. Otherwise this waits for the commit.
    pub(crate) async fn hand_over(self: &Arc<Self>, fs: &Arc<Fs>) {
        let session = self.state().pending.session_of_small_batch().cloned();
        if let Some(session) = session {
            session.wait_for_room().await;
            if self.write_behind(fs) {
                return;
            }
        }
        self.flush(fs).await;
    }

    /// Queues the buffered writes under a write lease, and returns whether that was possible.
    fn write_behind(&self, fs: &Fs) -> bool {
        let Ok(_gate) = self.gate.try_write() else {
            return false;
        };
        let mut state = self.state();
        let Some((session, bytes)) = state.pending.queueable(state.node.size) else {
            return false;
        };
        state.queue(fs, &session, bytes, |state| state.pending.take_for_queue())
    }

    /// Commits `write`, such as a truncation, after all buffered writes. If the servers reject it, that does not count
    /// as a lost write.
    ///
    /// Returns a future for the commit, or `None` if `write` truncates to zero and was queued under a write lease.
    pub(super) fn edit(self: &Arc<Self>, fs: &Arc<Fs>, session: Session, write: Write) -> Option<Done> {
        let gate = self.gate.try_write();
        let mut state = self.state();
        let patch = Patch {
            write,
            time: now(),
            ..Patch::default()
        };
        // Do not queue if the file was locked: the servers would reject the write if they have revoked the lock.
        let may_queue =
            gate.is_ok() && state.has_locked.is_none() && state.pending.may_queue_edit(&patch.write);
        if may_queue && state.queue(fs, &session, 0, |_| Some(patch.clone())) {
            return None;
        }
        let commits = state.pending.edit(session, patch);
        self.start(fs, &mut state, commits);
        state.last_commit.clone()
    }

    fn start(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        state: &mut State,
        commits: impl IntoIterator<Item = Commit<Session>>,
    ) {
        for mut commit in commits {
            state.address_patch(fs, &commit.session, &mut commit.patch);
            let task = tokio::spawn(self.clone().commit(fs.clone(), commit));
            let done = task.map(|ended| ended.unwrap_or(Err(Errno::EIO)));
            state.last_commit = Some(done.boxed().shared());
        }
    }

    /// Uploads the data at once, and commits it on the MetaServers when its turn has come.
    async fn commit(self: Arc<Self>, fs: Arc<Fs>, commit: Commit<Session>) -> Result<()> {
        let Commit {
            session,
            mut patch,
            room: _room,
            turn,
            is_rest,
        } = commit;
        let staged = tokio::select! {
            biased;
            staged = without_panic(self.stage(&fs, &patch)) => staged,
            () = session.ended() => Err(Errno::EIO),
        };
        let turn = turn.await.unwrap_or(Turn::Cancel);
        let _gate = self.gate.write().await;
        let sent = Instant::now();
        let changing = fs.leases.changing(vec![self.number]);
        self.state().saves.include_own_commits(&mut patch);
        if is_rest {
            patch.write.expected_size = Some(self.state().committed_size);
        }
        let is_overtaken = is_guarded(&patch) && self.state().saves.is_overtaken;
        let written = match (turn, staged) {
            (Turn::Cancel, _) => Err(Errno::ECANCELED),
            (Turn::Send, _) if is_overtaken => Err(Errno::ESTALE),
            (Turn::Send, Err(errno)) => Err(errno),
            (Turn::Send, Ok(staged)) => {
                without_panic(fs.transfers.commit_patch(&session, &patch, staged).map_err(errno)).await
            }
        };
        self.finish(&fs, &patch, written.map_err(gone), sent, changing)
    }

    async fn stage(&self, fs: &Fs, patch: &Patch) -> Result<Staged> {
        // Allocating blocks requires the servers to know the file, but its creation may still be queued.
        if bytes_of(patch) > MAX_INLINE_BYTES as u64 {
            fs.leases.settled(self.number).await;
        }
        fs.transfers.stage(patch).await.map_err(errno)
    }

    fn finish(
        &self,
        fs: &Fs,
        patch: &Patch,
        written: Result<Written>,
        sent: Instant,
        changing: Changing,
    ) -> Result<()> {
        let mut state = self.state();
        let is_new_loss = state.pending.finish(written.is_ok());
        if !state.pending.is_committing() {
            state.last_commit = None;
        }
        let cached = changing.written(&written, patch);
        match written {
            Ok(written) => {
                let replaced = cached.unwrap_or(written.replaced);
                state.committed(fs, patch, Written { replaced, ..written }, sent);
            }
            Err(errno) => {
                fs.notices.drop_attributes(self.number);
                state.saves.expect_any_size();
                if errno == Errno::ESTALE && is_guarded(patch) {
                    state.saves.note_overtaken();
                }
                state.forget_content();
                if is_new_loss {
                    let why = std::io::Error::from_raw_os_error(errno.code());
                    log::warn!("buffered writes of {} are lost: {why}", state.address.target.path);
                    fs.metrics.lost_writes.inc();
                    fs.lose(&mut fs.losses(), self.number, errno, None);
                }
            }
        }
        written.map(drop)
    }
}

impl OpenFile {
    /// Waits until the write buffer has room for `length` bytes.
    pub(crate) async fn admit(
        &self,
        fs: &Arc<Fs>,
        pid: u32,
        length: usize,
        clears_setuid: bool,
    ) -> Result<Admitted> {
        let session = fs.sessions.of(pid).await?;
        let room = match fs.write_buffer.clone().try_acquire_many_owned(length as u32) {
            Ok(room) => room,
            Err(_) => fs.wait_for_room(length as u32).await?,
        };
        Ok(Admitted {
            session,
            pid,
            room,
            clears_setuid,
        })
    }

    /// Buffers a write. Fails if earlier writes were lost, so that the program does not keep writing in vain.
    pub(crate) fn buffer(
        &self,
        fs: &Arc<Fs>,
        admitted: Admitted,
        placement: Placement,
        data: &[u8],
    ) -> Result<()> {
        let state = &mut *self.file.state();
        let lost = {
            let losses = fs.losses();
            let told = self.told_write.swap(losses.now(), Ordering::Relaxed);
            losses.since(self.file.number, told)
        };
        self.fail_with(lost)?;
        if matches!(placement, Placement::At(_)) {
            state.saves.check(self.refusals)?;
        }
        self.note_writer(admitted.pid);
        if !state.pending.is_collecting() {
            fs.leases.note_write(state.address.target.directory);
        }
        let request = Request {
            session: admitted.session,
            thread: admitted.pid,
            placement,
            data,
            room: admitted.room,
            clears_setuid: admitted.clears_setuid,
            time: now(),
        };
        let commits = state
            .pending
            .write(request, state.node.size, Instant::now())
            .map_err(|TooLarge| Errno::EFBIG)?;
        fs.metrics.written.inc_by(data.len() as u64);
        self.file.start(fs, state, commits);
        Ok(())
    }
}

impl Fs {
    async fn wait_for_room(self: &Arc<Self>, length: u32) -> Result<OwnedSemaphorePermit> {
        // Batches that are already sealed will free buffer space soon. Sealing more batches early would only fragment
        // the files.
        let files = self.all_files();
        if !files.iter().any(|file| file.state().pending.is_committing()) {
            files.iter().for_each(|file| file.seal(self));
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
