//! Models the kernel's cached size and pages of one file, to keep them coherent when other clients change the file.
//!
//! This is a state machine without I/O. It decides what to tell the kernel, and the modules `show` and `read` carry
//! that out.
//!
//! # The problem
//!
//! The kernel fills the rest of a file's last page with zeros. If its cached size is ever larger than the version that
//! a cached page came from, programs read those zeros, which nobody wrote. FUSE cannot update the size and the pages
//! atomically. The kernel behaves as follows:
//!
//! - When a reply carries another size, the kernel adopts that size first. At an unknown later time, it clears the last
//!   page from that size on, even if the file has grown again. Only then does it drop its pages.
//! - The only way to raise the size without a reply is to store data in the page cache (`FUSE_NOTIFY_STORE`).
//! - Only a reply with attributes, or a short read, lowers the size. The kernel silently ignores both if a
//!   notification, a write or another reply has touched the file since the request (`attr_version` in `fs/fuse`).
//! - A write raises the size only when the writing thread runs again after the reply.
//!
//! # Example
//!
//! The kernel has cached a file of 100 bytes, and another client appends 50 bytes. Simply replying "150" would briefly
//! expose 50 zeros from the old page. So the mount first raises `ceiling` to 150 and drops the pages. Then it raises
//! `size` and stores byte 149, and only then replies.
//!
//! Next, the other client truncates the file to 40 bytes. `size` becomes 40, but `ceiling` stays 150, and short reads
//! wait. The mount makes the kernel request the attributes until it has measured that the kernel's size is 40 (see the
//! module `probe`). Then `ceiling` becomes 40, too.
//!
//! # Invariants
//!
//! - The kernel's size never exceeds `ceiling`, and no cached page comes from a version shorter than `ceiling`.
//! - Only the replies to `setattr` and to a probe change the kernel's size, and the size does not grow until the kernel
//!   has finished with such a reply. Every other reply has the kernel's size, or is voided by a notification.
//! - No reply has a larger size than the kernel, because a program that maps that many bytes would get `SIGBUS`.

use std::ops::Range;
use std::time::Instant;

use crate::attributes::Access;

/// What the mount knows about the kernel's cached size and pages of one file.
#[derive(Debug, Default)]
pub(super) struct KernelView {
    pub pages: Pages,
    /// The lower bound of the kernel's cached size; `ceiling` is the upper bound.
    pub size: u64,
    pub ceiling: u64,
    /// Whether the kernel has filled pages since the last write that bypassed the page cache.
    has_read: bool,
    /// Counts how often the file has shrunk or begun to shrink. A growth or a measurement remembers this number when it
    /// begins, and is void if the number has changed when it ends.
    pub epoch: u64,
    /// The number of tasks and threads that are lowering the kernel's size.
    pub shrinking: u32,
    /// The number of calls that set the kernel's size, and whose reply has not been sent yet.
    pub resizing: u32,
    /// The last of those calls. The earlier ones have finished, because each holds the kernel's lock of the inode.
    pub last_call: Option<Resize>,
    /// What the kernel checks permissions against, if that is known.
    pub access: Option<Access>,
    /// Whether `access` is only assumed, because the mount cannot probe its files.
    pub doubts_access: bool,
    /// Whether the file has a new owner that the kernel may not know yet.
    pub doubts_owner: bool,
    /// Whether the file has a new group that the kernel may not know yet.
    pub doubts_group: bool,
    /// The thread that is storing a byte.
    pub store: Option<u32>,
}

/// An answered call. The kernel sets its cached size to at least `end` when the calling thread wakes up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Resize {
    pub kind: Call,
    pub thread: u32,
    pub end: u64,
    pub at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// A write that bypasses the page cache. Some kernels wait for the written pages before they raise the size.
    DirectWrite,
    /// Any other write. If it extends the file, the kernel ignores all sizes until the write has ended.
    Write,
    /// A truncation, or any other `setattr`. The kernel never ignores the reply.
    Setattr,
}

/// The first step of raising the kernel's size. [`KernelView::allows`] says whether the second step may follow.
#[derive(Clone, Copy)]
pub(crate) struct Growth {
    /// The offset from which pages must be dropped between the two steps, if any.
    pub drops_from: Option<u64>,
    /// `None` if the file was shrinking at the first step.
    epoch: Option<u64>,
}

/// Whether the kernel may have cached pages of the file, and whether they are up to date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pages {
    #[default]
    None,
    Current,
    Stale,
}

impl KernelView {
    pub fn new(pages: Pages, size: u64, ceiling: u64, access: Access) -> Self {
        Self {
            pages,
            size,
            ceiling,
            access: Some(access),
            has_read: pages != Pages::None,
            ..Self::default()
        }
    }

    /// Returns whether the kernel may have a former owner or group.
    pub fn doubts_ids(&self) -> bool {
        self.doubts_owner || self.doubts_group
    }

    /// Records that the kernel has adopted `access`.
    pub fn confirm(&mut self, access: Access) {
        self.access = Some(access);
        self.doubts_owner = false;
        self.doubts_group = false;
    }

    /// Marks the cached pages as stale, after a change of content that bypassed the page cache.
    pub fn outdate(&mut self) {
        if self.pages == Pages::Current {
            self.pages = Pages::Stale;
        }
    }

    /// Records that the kernel is about to put data into its page cache.
    pub fn fill(&mut self) {
        self.has_read = true;
        if self.pages == Pages::None {
            self.pages = Pages::Current;
        }
    }

    /// Records that the file is at most `size` bytes long. The kernel may keep its larger size.
    pub fn lower(&mut self, size: u64) {
        if size < self.size {
            self.size = size;
            self.epoch += 1;
        }
    }

    pub fn begin_shrinking(&mut self) {
        self.shrinking += 1;
        self.epoch += 1;
    }

    pub fn awaits_setattr(&self) -> bool {
        self.last_call.is_some_and(|call| call.kind == Call::Setattr)
    }

    /// Returns whether the last call must end before a measurement, because it could raise the kernel's size after it.
    pub fn may_rise(&self) -> bool {
        self.last_call.is_some_and(|call| call.end > self.size)
    }

    /// Records the measured size of the kernel. `epoch` is the value from before the wait for the last call.
    pub fn measured(&mut self, size: u64, epoch: u64) {
        if epoch == self.epoch {
            self.ceiling = size.max(self.size);
            self.last_call.take_if(|call| call.end > self.size);
        }
    }

    fn begin_growth(&mut self, end: u64, drops_from: Option<u64>) -> Growth {
        self.ceiling = self.ceiling.max(end);
        let epoch = (self.shrinking == 0).then_some(self.epoch);
        Growth { drops_from, epoch }
    }

    /// Returns false if the growth must start over, because a short page may have been cached since it began. A
    /// store caches such a page if its byte is the first of the page.
    pub fn allows(&self, growth: Growth) -> bool {
        growth.epoch == Some(self.epoch) && self.store.is_none()
    }

    /// Records that the kernel is about to raise its size to at least `end`.
    pub fn grow(&mut self, end: u64) {
        self.size = self.size.max(end);
        self.ceiling = self.ceiling.max(end);
    }

    /// Records the reply to a call of `thread` that has written up to the offset `end`, or has truncated the file there.
    pub fn reply(&mut self, kind: Call, end: u64, thread: u32) {
        if kind == Call::Setattr {
            self.epoch += 1;
            self.size = end;
            // Thread 0 is in another pid namespace. The mount cannot see when it has run, so `ceiling` stays.
            if thread != 0 {
                self.ceiling = end;
            }
        }
        self.grow(end);
        let at = Instant::now();
        self.last_call = Some(Resize {
            kind,
            thread,
            end,
            at,
        });
    }

    /// Begins a write of `range` that bypasses the page cache.
    ///
    /// The kernel drops the pages of `range` before it sends the write. But a concurrent reader may have filled them
    /// again since, or may have seen a smaller size.
    pub fn write_directly(&mut self, range: &Range<u64>) -> Growth {
        let drops = std::mem::take(&mut self.has_read);
        self.begin_growth(range.end, drops.then_some(self.size.min(range.start)))
    }

    /// Returns whether the kernel needs no notification to show the current version, which is `size` bytes long. A
    /// cached size that is too large is ignored here, because no notification can lower it.
    pub fn shows(&self, size: u64) -> bool {
        self.pages != Pages::Stale && size <= self.size
    }

    /// Returns whether the kernel is fully up to date for a file of `size` bytes, so that it may cache the attributes.
    pub fn has(&self, size: u64) -> bool {
        self.shows(size) && self.ceiling == size
    }

    /// Begins to show the kernel the current version, which is `size` bytes long.
    pub fn show(&mut self, size: u64) -> Growth {
        let drops = self.pages != Pages::None && !self.shows(size);
        if drops {
            self.pages = Pages::None;
        }
        self.lower(size);
        self.begin_growth(size, drops.then_some(0))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The steps of a write, a shrinking and a read, which can interleave in any order.
    #[derive(Clone, Copy, Debug)]
    enum Step {
        Write,
        Shrink,
        Read,
    }

    proptest! {
        /// Another client may change the size before each step, and the kernel may ignore each smaller size.
        #[test]
        fn the_kernel_never_has_a_page_that_is_shorter_than_its_size(
            steps in prop::collection::vec(
                (prop::sample::select(&[Step::Write, Step::Shrink, Step::Read][..]), 0..5_u64, any::<bool>()),
                200,
            ),
        ) {
            let mut view = KernelView::default();
            let mut kernel_size = 0;
            let mut page = None;
            let mut writing = None;
            let mut replied = None;
            for (step, size, succeeds) in steps {
                match step {
                    Step::Write => {
                        if let Some(end) = replied.take() {
                            kernel_size = kernel_size.max(end);
                        } else if let Some((growth, end)) = writing.take() {
                            if view.allows(growth) {
                                view.reply(Call::DirectWrite, end, 1);
                                replied = Some(end);
                            }
                        } else {
                            let growth = if succeeds { view.show(size) } else { view.write_directly(&(0..size)) };
                            page.take_if(|_| growth.drops_from.is_some());
                            writing = Some((growth, size));
                        }
                    }
                    Step::Shrink if view.shrinking == 0 => view.begin_shrinking(),
                    Step::Shrink => {
                        view.lower(size);
                        if replied.is_none() || !view.may_rise() {
                            if succeeds {
                                kernel_size = view.size;
                                view.shrinking = 0;
                            }
                            view.measured(kernel_size, view.epoch);
                        }
                    }
                    Step::Read if page.is_none() && size >= view.ceiling => {
                        view.fill();
                        page = Some(size);
                    }
                    Step::Read => (),
                }
                prop_assert!(kernel_size <= view.ceiling);
                prop_assert!(page.is_none_or(|length| length >= kernel_size));
            }
        }
    }

    #[test]
    fn only_an_unchanged_file_keeps_its_pages() {
        let mut view = KernelView::new(Pages::Current, 5, 5, Access::default());
        assert!(view.show(5).drops_from.is_none() && view.has(5));
        assert_eq!(view.write_directly(&(7..8)).drops_from, Some(5));
        assert_eq!(view.write_directly(&(7..8)).drops_from, None);
        view.outdate();
        assert_eq!(view.show(5).drops_from, Some(0));
    }
}
