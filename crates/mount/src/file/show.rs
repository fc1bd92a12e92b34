//! Updates the kernel's cached size and pages of a file after other clients have written to it. This is called
//! *showing* a version. The module `pages` explains the rules.
//!
//! Invariant: the size in every reply about an open file comes from [`File::show`], except in the reply to
//! `setattr` or a probe.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{Errno, FileAttr, INodeNo, Notifier};
use futures::future::OptionFuture;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::File;
use super::pages::{Call, Growth, KernelView, Pages, Resize};
use crate::attributes::access_of;
use crate::attributes::probe::Probe;
use crate::errno::Result;
use crate::fs::Fs;
use crate::requests::processes::{UNSEEN, has_run, this_thread};

/// The interval at which an open file is polled for changes while the kernel does not request its attributes. Polling
/// is needed because `sendfile`, memory mappings and appends never request attributes.
const FOLLOW: Duration = Duration::from_millis(300);

/// The timeout for fetching a file's last byte, so that `stat` and `open` do not hang while DataServers are down. Reads
/// and locks wait without a timeout, because they need content anyway.
const LAST_BYTE_WITHIN: Duration = Duration::from_secs(1);

/// The time after which the mount stops trying to lower the kernel's size. This ends a deadlock: a write that extends
/// the file makes the kernel ignore all sizes, and may itself wait for the page that a read keeps locked.
const SHRINK_WITHIN: Duration = Duration::from_secs(2);

/// The interval at which the mount checks whether a change of the kernel's size has finished.
const POLL: Duration = Duration::from_millis(1);

/// The event that triggers an update of the kernel's view of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefreshReason {
    /// The kernel requested the file's attributes.
    Stat,
    /// The kernel looked up, created or changed the file. It may hold a lock that a probe would wait for.
    Entry,
    /// The kernel requested the attributes in preparation for a read or seek.
    Read,
    /// A lock is granted.
    Lock,
    /// The file is being opened, or is polled in the background.
    Other,
}

/// A guard that a call which sets the kernel's size holds until its reply has been sent.
pub(crate) struct Resizing(Arc<File>);

impl Drop for Resizing {
    fn drop(&mut self) {
        self.0.state().kernel.resizing -= 1;
    }
}

/// A guard that keeps notifications and direct writes from raising the kernel's size.
pub(super) struct Shrinking(Arc<File>);

impl Drop for Shrinking {
    fn drop(&mut self) {
        self.0.state().kernel.shrinking -= 1;
    }
}

/// The outcome of [`File::correct_kernel`].
pub(super) enum Correction {
    /// The kernel's size does not exceed the file's size.
    Confirmed(Arc<Shrinking>),
    /// The mount cannot probe its files, and must trust that the kernel adopts the size from the next reply.
    Assumed,
    /// Another call is in the way, which may be waiting for a page that is being read.
    Blocked,
    /// The mount cannot probe its files, and a local write would make the kernel ignore the next reply.
    Impossible,
}

impl File {
    /// Fetches the file's current version and updates the kernel's cache. Must not be called for a request during which
    /// the kernel holds a page locked, because invalidation would wait for that page.
    pub(crate) async fn catch_up(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        occasion: RefreshReason,
    ) -> Result<FileAttr> {
        let is_private = {
            let mut state = self.state();
            state.shown_at = Instant::now();
            state.is_unnamed && occasion == RefreshReason::Read
        };
        self.refresh(fs, if is_private { Duration::MAX } else { Duration::ZERO })
            .await?;
        let began = Instant::now();
        while occasion != RefreshReason::Entry && self.state().needs_probe() {
            let offers_size = occasion != RefreshReason::Lock && self.state().has_shrunk();
            match self.correct_kernel(fs, true).await {
                // A notification would make the kernel ignore this reply.
                Correction::Assumed if offers_size => return Ok(self.attr_for_probe()),
                Correction::Blocked if self.is_written() => (),
                // The kernel would continue a read or a seek with its old size, whatever the reply says.
                Correction::Impossible if occasion == RefreshReason::Read => return Err(Errno::ESTALE),
                Correction::Blocked if occasion == RefreshReason::Read && self.state().has_shrunk() => {
                    if began.elapsed() >= SHRINK_WITHIN {
                        return Err(Errno::EINTR);
                    }
                    sleep(POLL).await;
                }
                Correction::Confirmed(_)
                | Correction::Assumed
                | Correction::Blocked
                | Correction::Impossible => break,
            }
        }
        Ok(self.show(fs, occasion).await)
    }

    /// Makes the kernel adopt a new owner or group, because it requests no attributes before it checks who may `chmod` a
    /// file and keep its setgid bit. A lookup is not enough: each notification of [`Self::show`] voids its reply.
    /// The wait is short: the program that looks the file up may have locked the mount's root, which a probe needs.
    pub(super) async fn show_owner(self: &Arc<Self>, fs: &Arc<Fs>) {
        if self.state().kernel.doubts_ids() {
            let _ = timeout(FOLLOW, self.correct_kernel(fs, true)).await;
        }
    }

    /// Returns whether a call is changing the file, or has just changed it. Such calls hold the inode's lock, so the
    /// program that requests the attributes is probably not holding it.
    fn is_written(&self) -> bool {
        let kernel = &self.state().kernel;
        kernel.resizing > 0 || kernel.last_call.is_some_and(|call| call.at.elapsed() < UNSEEN)
    }

    /// Makes the kernel adopt a smaller size, or another mode or owner. With `may_lock`, it also calls
    /// [`Probe::touch`], which waits for the inode's lock.
    pub(super) async fn correct_kernel(self: &Arc<Self>, fs: &Arc<Fs>, may_lock: bool) -> Correction {
        let outcome = timeout(SHRINK_WITHIN, Box::pin(self.correct_by_probe(fs, may_lock))).await;
        outcome.unwrap_or(Some(Correction::Blocked)).unwrap_or_else(|| {
            let is_written = self.is_written();
            let mut state = self.state();
            let access = Some(state.access());
            state.kernel.doubts_access |= std::mem::replace(&mut state.kernel.access, access) != access;
            if is_written && state.has_shrunk() {
                return Correction::Impossible;
            }
            let size = state.size();
            state.kernel.lower(size);
            state.kernel.ceiling = state.kernel.size;
            Correction::Assumed
        })
    }

    async fn correct_by_probe(self: &Arc<Self>, fs: &Arc<Fs>, may_lock: bool) -> Option<Correction> {
        let probe = Probe::open(fs, self).await?;
        if may_lock {
            let mut touch = probe.touch();
            while timeout(UNSEEN, &mut touch).await.is_err() && self.is_written() {}
        }
        self.state().kernel.begin_shrinking();
        let guard = Arc::new(Shrinking(self.clone()));
        let mut revalidation: Option<(u64, JoinHandle<()>)> = None;
        loop {
            let (epoch, store, may_rise) = {
                let mut state = self.state();
                let size = state.size();
                state.kernel.lower(size);
                (state.kernel.epoch, state.kernel.store, state.kernel.may_rise())
            };
            OptionFuture::from(store.map(has_run)).await;
            // A blocked direct write may still raise the size. The measured size cannot rule that out, because the
            // mount's own store may have raised it first.
            if may_rise
                && let Some(blocked) = self.settle().await
                && (blocked.kind == Call::DirectWrite || probe.size()? < blocked.end)
            {
                return Some(Correction::Blocked);
            }
            {
                let mut state = self.state();
                state.kernel.measured(probe.size()?, epoch);
                if probe.access()? == access_of(&fs.shown(state.attr(self.number))) {
                    let access = state.access();
                    state.kernel.confirm(access);
                }
                if !state.needs_probe() {
                    return Some(Correction::Confirmed(guard));
                }
                if state.kernel.epoch != epoch {
                    continue;
                }
            }
            // If the file has shrunk again, the running revalidation may wait for a page beyond the new end.
            if revalidation
                .as_ref()
                .is_none_or(|(began, task)| *began != epoch || task.is_finished())
            {
                revalidation = Some((epoch, probe.revalidate(guard.clone())));
            }
            sleep(POLL).await;
        }
    }

    /// Returns attributes that can only lower the kernel's size.
    pub(crate) fn attr_for_probe(&self) -> FileAttr {
        let state = self.state();
        FileAttr {
            size: state.kernel.size,
            ..state.attr(self.number)
        }
    }

    pub(super) async fn wait_until(&self, holds: impl Fn(&KernelView) -> bool) {
        while !holds(&self.state().kernel) {
            sleep(POLL).await;
        }
    }

    /// Brings the kernel's cache up to the last known version of the file, and returns that version's attributes. A
    /// size that is too large is left to [`Self::correct_kernel`].
    pub(crate) async fn show(self: &Arc<Self>, fs: &Arc<Fs>, occasion: RefreshReason) -> FileAttr {
        loop {
            let seen = self.state().attr(self.number);
            let is_larger = seen.size > self.state().kernel.size;
            let grows = is_larger || occasion != RefreshReason::Other && !self.has_risen(seen.size).await;
            let mut last = None;
            if grows {
                match self.byte_at(fs, seen.size - 1, occasion).await {
                    // The file has shrunk in the meantime.
                    Ok(None) => continue,
                    // After an error, the reply itself must raise the size, so that a read reports the error.
                    byte => last = byte.ok().flatten(),
                }
                self.wait_for_truncation().await;
                self.wait_until(|kernel| kernel.shrinking == 0).await;
            }
            let showing = self.showing.clone().lock_owned().await;
            let growth = {
                let mut state = self.state();
                let size = state.size();
                if size < seen.size || !grows && state.kernel.size < seen.size {
                    continue;
                }
                state.shown_at = Instant::now();
                state.kernel.access.take_if(|access| *access != access_of(&seen));
                // A later growth is left out, or a constantly growing file would keep this loop from ending.
                let size = state.kernel.size.clamp(seen.size, size);
                state.kernel.show(size)
            };
            if grows || growth.drops_from.is_some() {
                let file = self.clone();
                let notice = fs.notices.send(move |notifier| {
                    let _showing = showing;
                    if growth.drops_from.is_some() {
                        notifier.inval_inode(INodeNo(file.number), 0, 0)?;
                    }
                    Ok(!grows || file.raise(notifier, growth, seen.size, last)?)
                });
                if notice.await == Some(false) {
                    continue;
                }
            }
            // Make the kernel ignore a reply that would lower its size.
            if occasion != RefreshReason::Other && seen.size < self.state().kernel.ceiling {
                fs.notices.drop_attributes(self.number);
            }
            return seen;
        }
    }

    /// Returns false if the last call has made the file `size` bytes long, and the kernel may not have adopted that.
    async fn has_risen(&self, size: u64) -> bool {
        let last_call = self.state().kernel.last_call;
        match last_call.filter(|call| call.end == size && size > 0) {
            Some(call) if call.thread == 0 => call.at.elapsed() > UNSEEN,
            Some(_) => timeout(UNSEEN, self.settle()).await == Ok(None),
            None => true,
        }
    }

    /// Raises the kernel's size to `end` by storing the file's `last` byte. Returns false if `growth` must start over.
    fn raise(&self, notifier: &Notifier, growth: Growth, end: u64, last: Option<u8>) -> io::Result<bool> {
        let mut state = self.state();
        if !state.kernel.allows(growth) || state.kernel.awaits_setattr() {
            return Ok(false);
        }
        state.kernel.grow(end);
        let Some(byte) = last else {
            return Ok(true);
        };
        state.kernel.store = Some(this_thread());
        drop(state);
        let stored = notifier.store(INodeNo(self.number), end - 1, &[byte]);
        // Invalidate the stored byte again. It only served to raise the size, and may already be stale.
        let dropped = notifier.inval_inode(INodeNo(self.number), end as i64 - 1, 1);
        self.state().kernel.store = None;
        stored.and(dropped).map(|()| true)
    }

    pub(crate) fn resizing(self: &Arc<Self>) -> Resizing {
        let kernel = &mut self.state().kernel;
        kernel.resizing += 1;
        kernel.last_call = None;
        Resizing(self.clone())
    }

    /// Waits until the thread of the last call has handled its reply. Returns the call if the thread is blocked in the
    /// kernel instead, where it may be waiting for a page that is being read.
    pub(super) async fn settle(&self) -> Option<Resize> {
        let call = self.state().kernel.last_call?;
        self.wait_until(|kernel| kernel.resizing == 0 || kernel.last_call != Some(call))
            .await;
        let is_blocked = has_run(call.thread).await;
        let last_call = &mut self.state().kernel.last_call;
        last_call.take_if(|last| *last == call && !is_blocked);
        last_call.filter(|last| *last == call)
    }

    /// Waits until the kernel has cleared the pages behind a local truncation.
    async fn wait_for_truncation(&self) {
        let began = Instant::now();
        while self.state().kernel.awaits_setattr() && self.settle().await.is_some() {
            // By then, the thread is blocked in a later system call.
            if began.elapsed() > SHRINK_WITHIN {
                let last_call = &mut self.state().kernel.last_call;
                last_call.take_if(|call| call.kind == Call::Setattr);
            }
            sleep(POLL).await;
        }
    }

    /// Reads one byte. Returns `None` if the file ends before it.
    async fn byte_at(self: &Arc<Self>, fs: &Arc<Fs>, at: u64, occasion: RefreshReason) -> Result<Option<u8>> {
        let limit = match occasion {
            RefreshReason::Read | RefreshReason::Lock => Duration::MAX,
            RefreshReason::Stat | RefreshReason::Entry | RefreshReason::Other => LAST_BYTE_WITHIN,
        };
        let read = timeout(limit, self.read(fs, at..at + 1, None)).await;
        Ok(read.unwrap_or(Err(Errno::ETIMEDOUT))?.concat().pop())
    }

    /// Returns the attributes for the reply to a `setattr`, which may truncate the file to `size`.
    ///
    /// No notification may be sent here: it would wait for dirty pages, which the kernel holds back during a
    /// truncation. So data that other clients have appended in the meantime is shown later.
    pub(crate) async fn show_set(&self, pid: u32, size: Option<u64>) -> FileAttr {
        let (attr, store) = {
            let mut state = self.state();
            let mut attr = state.attr(self.number);
            attr.size = attr.size.min(size.unwrap_or(state.kernel.size));
            state.kernel.confirm(access_of(&attr));
            state.kernel.reply(Call::Setattr, attr.size, pid);
            (attr, state.kernel.store)
        };
        // A store that has begun must raise the size before the truncation lowers it.
        OptionFuture::from(store.map(has_run)).await;
        attr
    }

    /// Returns the file's version and attributes if the kernel's cache is up to date. Returns `None` if the kernel must
    /// revalidate before it reads.
    pub(crate) fn shown(&self) -> Option<(u64, FileAttr)> {
        let state = self.state();
        let attr = state.attr(self.number);
        let is_current = state.kernel.has(attr.size) && !state.needs_probe();
        (is_current && self.showing.try_lock().is_ok()).then_some((state.node.version, attr))
    }

    /// Starts a background check for changes by other clients, unless the file was checked recently.
    pub(super) fn follow(self: &Arc<Self>, fs: &Arc<Fs>) {
        let began = Instant::now();
        let following = {
            let mut state = self.state();
            if began - state.shown_at < FOLLOW || state.is_unnamed || !state.address.is_present() {
                return;
            }
            let Ok(following) = self.following.clone().try_lock_owned() else {
                return;
            };
            state.shown_at = began;
            let size = state.size();
            let is_current = fs.leases.version(state.address.inode) == Some(state.node.version);
            if is_current && state.kernel.shows(size) && !state.kernel.doubts_ids() {
                return;
            }
            following
        };
        let file = self.clone();
        let fs = fs.clone();
        tokio::spawn(async move {
            let _held = (following, fs.followers.acquire().await);
            // Skip the update if a kernel request arrived in the meantime. That request does the update itself, and a
            // notification would make the kernel ignore its reply.
            if file.glance(&fs).await.is_ok() && file.state().shown_at == began {
                file.show_owner(&fs).await;
                file.show(&fs, RefreshReason::Other).await;
            }
        });
    }

    /// Fetches the metadata that [`Self::show`] needs. If another mount is writing the file, that mount's write lease
    /// is not recalled, so the result may miss its queued changes.
    async fn glance(&self, fs: &Fs) -> Result<()> {
        self.refresh_by(fs, Duration::ZERO, true).await?;
        let needs_blocks = {
            let state = self.state();
            state.view.is_none() && state.node.size > state.kernel.size
        };
        if needs_blocks {
            self.locate_by(fs, true).await?;
        }
        Ok(())
    }

    /// Makes the kernel write back the pages that were dirtied through memory mappings.
    pub(crate) async fn write_mapped_pages(self: &Arc<Self>, fs: &Fs) {
        let showing = self.showing.clone().lock_owned().await;
        {
            let mut state = self.state();
            if !state.may_be_mapped || state.kernel.pages == Pages::None {
                return;
            }
            state.kernel.pages = Pages::None;
        }
        let number = INodeNo(self.number);
        let notice = fs.notices.send(move |notifier| {
            let _showing = showing;
            notifier.inval_inode(number, 0, 0)
        });
        notice.await;
    }
}
