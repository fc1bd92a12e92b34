//! Updates the kernel's cached size and pages of a file after other clients have written to it. This is called
//! *showing* a version. The module `pages` explains the rules.
//!
//! Invariant: the size in every reply about an open file comes from [`File::show`], except in the reply to a
//! truncation.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::FileAttr;
use tokio::time::{sleep_until, timeout};

use super::File;
use super::pages::Pages;
use crate::errno::Result;
use crate::fs::Fs;

/// The interval at which an open file is polled for changes while the kernel does not request its attributes. Polling
/// is needed because `sendfile`, memory mappings and appends never request attributes.
const FOLLOW: Duration = Duration::from_millis(300);

/// The timeout for fetching a file's last byte, so that `stat` and `open` do not hang while DataServers are down. Reads
/// and locks wait without a timeout, because they need content anyway.
const LAST_BYTE_WITHIN: Duration = Duration::from_secs(1);

/// The event that triggers an update of the kernel's view of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefreshReason {
    /// The kernel requested the file's attributes or looked up its name.
    Stat,
    /// The kernel requested the attributes in preparation for a read or seek.
    Read,
    /// A lock is granted.
    Lock,
    /// The file is being opened, or is polled in the background.
    Other,
}

/// A guard that marks a running call during which the kernel may ignore the file sizes that the mount reports.
pub(crate) struct Resizing<F: Deref<Target = File>>(F);

impl<F: Deref<Target = File>> Resizing<F> {
    fn begin(file: F) -> Self {
        file.state().kernel.resizing += 1;
        Resizing(file)
    }
}

impl<F: Deref<Target = File>> Drop for Resizing<F> {
    fn drop(&mut self) {
        let kernel = &mut self.0.state().kernel;
        kernel.resizing -= 1;
        kernel.disturb(Instant::now());
    }
}

impl File {
    /// Fetches the file's current version and updates the kernel's cache. Must not be called for a request during which
    /// the kernel holds a page locked, because invalidation would wait for that page.
    pub(crate) async fn catch_up(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        occasion: RefreshReason,
    ) -> Result<FileAttr> {
        let asked = Instant::now();
        let is_private = {
            let mut state = self.state();
            state.shown_at = asked;
            state.is_unnamed && occasion == RefreshReason::Read
        };
        self.refresh(fs, if is_private { Duration::MAX } else { Duration::ZERO })
            .await?;
        Ok(self.show(fs, occasion, asked).await)
    }

    /// Brings the kernel's cache up to the last known version of the file, and returns that version's attributes.
    /// `asked` is the arrival time of the request.
    pub(crate) async fn show(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        occasion: RefreshReason,
        asked: Instant,
    ) -> FileAttr {
        let answers = matches!(occasion, RefreshReason::Stat | RefreshReason::Read);
        loop {
            let (seen, has_grown) = {
                let state = self.state();
                let attr = state.attr(self.number);
                (attr, state.kernel.needs_last_byte(attr.size, answers))
            };
            let last = match has_grown {
                true => self.byte_at(fs, seen.size - 1, occasion).await,
                false => None,
            };
            let showing = self.showing.clone().lock_owned().await;
            if self.is_behind() {
                self.settled().await;
            }
            let (attr, drops, last) = {
                let mut state = self.state();
                let present = state.attr(self.number);
                if !state.kernel.shows(present.size) && state.kernel.settles_at(Instant::now()).is_some() {
                    continue;
                }
                let attr = match state.kernel.needs_last_byte(present.size, answers) {
                    false => present,
                    // The file has grown again. Report the size seen earlier, or a constantly growing file would keep
                    // this loop from ending.
                    true if has_grown && (state.kernel.size..=present.size).contains(&seen.size) => seen,
                    true => continue,
                };
                let (last, now) = (
                    last.filter(|_| state.kernel.needs_last_byte(attr.size, answers)),
                    Instant::now(),
                );
                state.shown_at = now;
                (
                    attr,
                    state.kernel.show(attr.size, answers.then_some(asked), now),
                    last,
                )
            };
            if drops || last.is_some() {
                let (last, resizing) = (
                    last.map(|byte| (attr.size - 1, byte)),
                    Resizing::begin(self.clone()),
                );
                fs.notices.show(self.number, drops, last, showing, resizing).await;
            }
            return attr;
        }
    }

    fn is_behind(&self) -> bool {
        let state = self.state();
        !state.kernel.shows(state.pending.size_after(state.node.size))
    }

    async fn settled(&self) {
        let settles_at = self.state().kernel.settles_at(Instant::now());
        if let Some(at) = settles_at {
            sleep_until(at.into()).await;
        }
    }

    /// Waits until the kernel has finished adopting a smaller size, which a write would interfere with. Returns a guard
    /// to hold during the write.
    pub(crate) async fn begin_write(&self) -> Resizing<&File> {
        loop {
            {
                let kernel = &mut self.state().kernel;
                if kernel.settles_at(Instant::now()).is_none() {
                    kernel.resizing += 1;
                    return Resizing(self);
                }
            }
            self.settled().await;
        }
    }

    /// Returns a guard. While it exists, the mount assumes that the kernel may ignore the file size from a reply or a
    /// short read.
    pub(crate) fn resizing(&self) -> Resizing<&File> {
        Resizing::begin(self)
    }

    /// Reads one byte. Returns `None` on failure, in which case the kernel learns the new size from a later reply.
    async fn byte_at(self: &Arc<Self>, fs: &Arc<Fs>, offset: u64, occasion: RefreshReason) -> Option<u8> {
        let read = self.read(fs, offset..offset + 1, None);
        let chunks = match occasion {
            RefreshReason::Read | RefreshReason::Lock => read.await,
            RefreshReason::Stat | RefreshReason::Other => timeout(LAST_BYTE_WITHIN, read).await.ok()?,
        };
        chunks.ok()?.concat().pop()
    }

    /// Returns the attributes for the reply to a truncation to `size`. The kernel always adopts the size in this reply.
    ///
    /// No notification may be sent here: it would wait for dirty pages, which the kernel holds back during a
    /// truncation. So data that other clients have appended in the meantime is shown later.
    pub(crate) async fn show_truncated(&self, fs: &Fs, pid: u32, size: u64) -> Result<FileAttr> {
        self.refresh(fs, Duration::ZERO).await?;
        let mut state = self.state();
        let attr = state.attr(self.number);
        let size = size.min(attr.size);
        state.kernel.truncate(size, pid, Instant::now());
        Ok(FileAttr { size, ..attr })
    }

    /// Returns the file's version and attributes if the kernel's cache is up to date. Returns `None` if the kernel must
    /// revalidate before it reads.
    pub(crate) fn shown(&self) -> Option<(u64, FileAttr)> {
        let state = self.state();
        let attr = state.attr(self.number);
        (state.kernel.has(attr.size) && self.showing.try_lock().is_ok()).then_some((state.node.version, attr))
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
            let size = state.pending.size_after(state.node.size);
            if state.kernel.shows(size) && fs.leases.version(state.address.inode) == Some(state.node.version)
            {
                return;
            }
            following
        };
        let (file, fs) = (self.clone(), fs.clone());
        tokio::spawn(async move {
            let _held = (following, fs.followers.acquire().await);
            // Skip the update if a kernel request arrived in the meantime. That request does the update itself, and a
            // notification would make the kernel ignore its reply.
            if file.glance(&fs).await.is_ok() && file.state().shown_at == began {
                file.show(&fs, RefreshReason::Other, began).await;
            }
        });
    }

    /// Fetches the metadata that [`Self::show`] needs. If another mount is writing the file, that mount's write lease
    /// is not recalled, so the result may miss its queued changes.
    async fn glance(&self, fs: &Fs) -> Result<()> {
        self.refresh_by(fs, Duration::ZERO, true).await?;
        let needs_blocks = {
            let state = self.state();
            state.view.is_none() && state.kernel.needs_last_byte(state.node.size, false)
        };
        match needs_blocks {
            true => self.locate_by(fs, true).await,
            false => Ok(()),
        }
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
        let resizing = Resizing::begin(self.clone());
        fs.notices.show(self.number, true, None, showing, resizing).await;
    }
}
