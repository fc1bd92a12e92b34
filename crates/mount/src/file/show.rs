//! Shows the kernel what other clients have written. `pages` has the rules.
//!
//! Invariant: no answer about an open file has a size that has not passed [`File::show`], or that of a truncation.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::FileAttr;
use tokio::time::{sleep_until, timeout};

use super::File;
use super::pages::Pages;
use crate::errno::Result;
use crate::fs::Fs;

/// An open file that nobody asks about is looked at so often. `sendfile`, mappings and appends ask for no attributes.
const FOLLOW: Duration = Duration::from_millis(300);

/// For so long the last byte is waited for, unless the program needs content anyway. DataServers may be away.
const LAST_BYTE_WITHIN: Duration = Duration::from_secs(1);

/// Why the kernel gets to see a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// It has asked for the attributes, or looked the name up.
    Stat,
    /// The same before it reads or seeks.
    Read,
    /// A lock is granted.
    Lock,
    /// An `open`, or the timer.
    Other,
}

/// See [`File::resizing`].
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
    /// Asks for the present version, and shows it. Not for a request that holds a page.
    pub(crate) async fn catch_up(self: &Arc<Self>, fs: &Arc<Fs>, occasion: Occasion) -> Result<FileAttr> {
        let asked = Instant::now();
        let is_private = {
            let mut state = self.state();
            state.shown_at = asked;
            state.is_unnamed && occasion == Occasion::Read
        };
        self.refresh(fs, if is_private { Duration::MAX } else { Duration::ZERO })
            .await?;
        Ok(self.show(fs, occasion, asked).await)
    }

    /// Shows the version that is known, for a request that has arrived at `asked`. Returns its attributes.
    pub(crate) async fn show(self: &Arc<Self>, fs: &Arc<Fs>, occasion: Occasion, asked: Instant) -> FileAttr {
        let answers = matches!(occasion, Occasion::Stat | Occasion::Read);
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
                    // A file that grows all the time must not keep this loop going.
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
                fs.notices
                    .show(self.number, drops, last, (showing, resizing))
                    .await;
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

    /// Waits until a write may disturb the kernel.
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

    /// As long as the result lives, the kernel may ignore the size of an answer or of a short read.
    pub(crate) fn resizing(&self) -> Resizing<&File> {
        Resizing::begin(self)
    }

    /// `None`: it cannot be read. Then the kernel gets the size with a later answer.
    async fn byte_at(self: &Arc<Self>, fs: &Arc<Fs>, offset: u64, occasion: Occasion) -> Option<u8> {
        let read = self.read(fs, offset..offset + 1, None);
        let chunks = match occasion {
            Occasion::Read | Occasion::Lock => read.await,
            Occasion::Stat | Occasion::Other => timeout(LAST_BYTE_WITHIN, read).await.ok()?,
        };
        chunks.ok()?.concat().pop()
    }

    /// The answer to a truncation to `size`. The kernel takes it in any case, and holds up the changed pages that a notice would wait
    /// for. So what others have appended since is shown later.
    pub(crate) async fn show_truncated(&self, fs: &Fs, pid: u32, size: u64) -> Result<FileAttr> {
        self.refresh(fs, Duration::ZERO).await?;
        let mut state = self.state();
        let attr = state.attr(self.number);
        let size = size.min(attr.size);
        state.kernel.truncate(size, pid, Instant::now());
        Ok(FileAttr { size, ..attr })
    }

    /// Its version and attributes. `None`: the kernel must ask before it reads.
    pub(crate) fn shown(&self) -> Option<(u64, FileAttr)> {
        let state = self.state();
        let attr = state.attr(self.number);
        (state.kernel.has(attr.size) && self.showing.try_lock().is_ok()).then_some((state.node.version, attr))
    }

    /// Shows the present version in the background, if that is due.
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
            // A request that has come meanwhile shows it, and a notice would void its answer.
            if file.glance(&fs).await.is_ok() && file.state().shown_at == began {
                file.show(&fs, Occasion::Other, began).await;
            }
        });
    }

    /// Asks for all that [`Self::show`] needs, and disturbs no mount that writes the file.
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

    /// Makes the kernel write the pages that mappings have changed.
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
        fs.notices
            .show(self.number, true, None, (showing, resizing))
            .await;
    }
}
