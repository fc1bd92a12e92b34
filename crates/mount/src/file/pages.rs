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
//! - When a reply carries a larger size, the kernel adopts the size first and drops its pages afterwards.
//! - The only way to raise the size without a reply is to store data in the page cache (`FUSE_NOTIFY_STORE`).
//! - Only a reply with attributes, or a short read, lowers the size.
//! - The kernel ignores the size from a reply or a short read if a notification, a write or another reply touches the
//!   file at the same time. Such an event is called a *disturbance* here. After an ignored short read, the missing
//!   bytes read as zeros.
//!
//! # Example
//!
//! The kernel has cached a file of 100 bytes, and another client appends 50 bytes. Simply replying "150" would briefly
//! expose 50 zeros from the old page. So the mount first drops the pages and stores byte 149, which raises the size,
//! and only then replies.
//!
//! Next, the other client truncates the file to 40 bytes, and the mount replies "40". If there was a recent
//! disturbance, the mount cannot know whether the kernel accepted that. So it tracks a range: `size` is 40, and
//! `ceiling` stays 150. A short read is unsafe until the file has been undisturbed for `SETTLE`. The mount rejects such
//! a read, holds back writes and notifications, and answers the kernel's retry. Then `ceiling` becomes 40, too.
//!
//! # Invariant and trade-off
//!
//! The kernel never holds a page from a version of the file that is shorter than the kernel's cached size.
//!
//! The kernel does not acknowledge replies, so shrinking a file relies on timing. A read that races with a remote
//! truncation can fail with `EINTR`, or see zeros on a very busy machine. In return, programs keep the use of the page
//! cache and of `mmap`.

use std::ops::Range;
use std::time::{Duration, Instant};

/// The time within which the kernel is assumed to have processed a reply.
const SETTLE: Duration = Duration::from_millis(20);

/// The delay before an unsafe short read is rejected. The delay lets the file settle before the kernel retries.
pub(super) const RETRY: Duration = Duration::from_millis(30);

/// How long writes and notifications are held back after a rejected read, unless the kernel retries sooner. The retry
/// must succeed, because a second failure kills a program that has mapped the page.
const QUIET: Duration = Duration::from_millis(200);

/// What the mount knows about the kernel's cached size and pages of one file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KernelView {
    pub pages: Pages,
    /// The lower bound of the kernel's cached size; `ceiling` is the upper bound. They differ while the kernel may have
    /// ignored a smaller size.
    pub size: u64,
    ceiling: u64,
    /// Whether the kernel has filled pages since the last write that bypassed the page cache.
    has_read: bool,
    /// When `size` was last sent to the kernel in a reply.
    answered: Option<Instant>,
    /// When an event last occurred that can make the kernel ignore a new size, such as a write or a notification.
    disturbed: Option<Instant>,
    /// Writes and notifications must wait until this time, so that the kernel can adopt a smaller size.
    settles_at: Option<Instant>,
    /// The thread that last truncated the file, and the time of the reply to that truncation.
    truncated: Option<(u32, Instant)>,
    /// The number of running calls, such as writes and truncations, during which the kernel ignores any size that the
    /// mount reports.
    pub resizing: u32,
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
    pub fn new(pages: Pages, size: u64) -> Self {
        Self {
            pages,
            size,
            ceiling: size,
            has_read: true,
            ..Self::default()
        }
    }

    /// Returns the largest file size that the kernel may have cached.
    pub fn ceiling(&self) -> u64 {
        self.ceiling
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

    pub fn disturb(&mut self, now: Instant) {
        self.disturbed = Some(now);
    }

    /// Records that the smaller `size` is sent in reply to a request that arrived at `asked`. Returns whether the
    /// kernel is certain to adopt that size.
    fn lower(&mut self, size: u64, asked: Instant, now: Instant) -> bool {
        if size < self.size {
            self.disturbed = self.disturbed.max(self.answered);
        }
        let takes = self.resizing == 0 && self.disturbed.is_none_or(|at| at + SETTLE <= asked);
        if takes {
            (self.size, self.ceiling) = (self.size.min(size), size);
            self.settles_at = Some(now + SETTLE);
        }
        takes
    }

    /// Returns the time until which notifications and writes must wait, or `None` if they may proceed.
    pub fn settles_at(&self, now: Instant) -> Option<Instant> {
        self.settles_at.filter(|at| now < *at)
    }

    /// Returns whether a page cache read that arrived at `asked` may safely get a short reply that stops at `end`. If
    /// not, writes and notifications are held back, so that a retry after [`RETRY`] can succeed.
    ///
    /// `is_exact` is true if `end` is the real end of the file, and false if the file ends before the start of the
    /// read.
    pub fn cut(&mut self, end: u64, is_exact: bool, asked: Instant, now: Instant) -> bool {
        if end >= self.ceiling {
            return true;
        }
        // An inexact short read would lower the size only part of the way, and make the kernel ignore the next short
        // read. If programs are requesting attributes anyway, let that reply set the final size in one step.
        let is_asked = self.answered.is_some_and(|at| now < at + 50 * SETTLE);
        let is_safe = (is_exact || !is_asked) && self.lower(end, asked, now);
        match is_safe {
            true => self.disturb(now),
            false => self.settles_at = Some(now + QUIET),
        }
        is_safe
    }

    /// Records that the kernel has written up to the offset `end`, which may raise its cached size.
    pub fn grow(&mut self, end: u64, now: Instant) {
        (self.size, self.ceiling) = (self.size.max(end), self.ceiling.max(end));
        self.disturb(now);
    }

    /// Records the reply to a truncation that `thread` requested.
    pub fn truncate(&mut self, size: u64, thread: u32, now: Instant) {
        self.truncated = Some((thread, now));
        // If a call other than this truncation is running, it may be about to store a byte that raises the size again.
        // Keep the old upper bound in that case.
        let before = if self.resizing > 1 { self.ceiling } else { 0 };
        (self.size, self.ceiling) = (size, size.max(before));
        self.disturb(now);
    }

    /// Returns until when a short read by `thread` that stops at `end` must be delayed, because the kernel is still
    /// adopting a smaller size.
    pub fn holds_cut(&self, end: u64, thread: u32, now: Instant) -> Option<Instant> {
        let of_other = self.truncated.filter(|(by, _)| *by != thread || *by == 0);
        let until = of_other
            .map(|(_, at)| at + SETTLE)
            .max(self.settles_at.filter(|_| end > self.ceiling));
        until.filter(|until| now < *until)
    }

    /// Records a write of `range` that bypasses the page cache. Returns the offset from which pages must be dropped
    /// before the write returns.
    ///
    /// The kernel drops the pages of `range` before it sends the write. But a concurrent reader may have filled them
    /// again since, or may have seen a smaller size.
    pub fn write_directly(&mut self, range: &Range<u64>, now: Instant) -> Option<u64> {
        let from = self.size.min(range.start);
        self.ceiling = self.ceiling.max(range.end);
        self.disturb(now);
        (std::mem::take(&mut self.has_read) && self.pages != Pages::None).then_some(from)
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

    /// Returns whether the file's last byte must be stored in the page cache to raise the kernel's size to `size`.
    /// `answers` is true if a reply with that size follows.
    pub fn needs_last_byte(&self, size: u64, answers: bool) -> bool {
        size > self.size && !(answers && size < self.ceiling)
    }

    /// Records that the kernel is about to be shown the current version, which is `size` bytes long. Returns whether
    /// its pages must be dropped first.
    ///
    /// If a reply with that size follows, `asked` is the arrival time of the request.
    pub fn show(&mut self, size: u64, asked: Option<Instant>, now: Instant) -> bool {
        if let Some(asked) = asked.filter(|_| size < self.ceiling) {
            // When the size shrinks, the kernel drops the pages by itself. A notification would only make it ignore the
            // new size.
            if self.lower(size, asked, now) {
                self.pages = Pages::Current;
            }
            (self.size, self.answered) = (size, Some(now));
            return false;
        }
        let drops = self.pages != Pages::None && !self.shows(size);
        if drops {
            self.pages = Pages::None;
        }
        if drops || size > self.size {
            self.grow(size, now);
        }
        self.answered = asked.map(|_| now).or(self.answered);
        drops
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Event {
        /// Another client replaces the file's content with new content of this size.
        Foreign(u64),
        /// A call that asks for attributes.
        Stat,
        /// A revalidation without a reply: by the background poll, an `open` or a lock.
        Notice,
        /// A read that does not request the attributes first.
        Read,
        /// A direct write that overwrites the file's last byte and appends one byte.
        Extend,
    }

    fn event() -> impl Strategy<Value = Event> {
        use Event::*;
        prop_oneof![
            (0..4_u64).prop_map(Foreign),
            Just(Stat),
            Just(Notice),
            Just(Read),
            Just(Extend)
        ]
    }

    /// A model of the kernel, as the module header describes it, with a one-page file. A version is `(number, size)`.
    #[derive(Default)]
    struct Kernel {
        size: u64,
        page: Option<(u32, u64)>,
    }

    impl Kernel {
        fn reads_no_zeros(&self) -> bool {
            self.page.is_none_or(|(_, size)| size >= self.size)
        }
    }

    proptest! {
        #[test]
        fn the_kernel_follows_and_reads_no_zeros(events in prop::collection::vec(event(), 1..40)) {
            let (mut view, mut kernel, mut file) = (KernelView::default(), Kernel::default(), (0, 0));
            let mut now = Instant::now();
            for event in events {
                now += SETTLE;
                match event {
                    Event::Foreign(size) => {
                        file = (file.0 + 1, size);
                        view.outdate();
                    }
                    Event::Read if kernel.page.is_none() && kernel.size > 0 => {
                        view.fill();
                        prop_assert!(view.cut(file.1, true, now, now));
                        (kernel.page, kernel.size) = (Some(file), kernel.size.min(file.1));
                    }
                    Event::Read => (),
                    Event::Extend => {
                        file = (file.0 + 1, file.1 + 1);
                        kernel.page = kernel.page.filter(|_| view.write_directly(&(0..file.1), now).is_none());
                        view.grow(file.1, now);
                        kernel.size = kernel.size.max(file.1);
                    }
                    Event::Stat | Event::Notice => {
                        let answers = matches!(event, Event::Stat);
                        let stores = view.needs_last_byte(file.1, answers);
                        let drops = view.show(file.1, answers.then_some(now), now);
                        kernel.page = kernel.page.filter(|_| !drops);
                        if stores {
                            kernel.size = kernel.size.max(file.1);
                        } else if answers && !drops && kernel.size != file.1 {
                            kernel.size = file.1;
                            prop_assert!(kernel.reads_no_zeros());
                            kernel.page = None;
                        }
                        prop_assert!(kernel.page.is_none_or(|page| page == file));
                        prop_assert!(kernel.size == file.1 || kernel.size > file.1 && !answers);
                    }
                }
                prop_assert!(kernel.reads_no_zeros());
            }
        }
    }

    #[test]
    fn an_unchanged_file_keeps_its_pages() {
        let (mut view, now) = (KernelView::new(Pages::Current, 5), Instant::now());
        assert!(!view.show(5, Some(now), now) && !view.show(5, None, now) && view.has(5));
        assert_eq!(
            [(); 2].map(|()| view.write_directly(&(7..8), now)),
            [Some(5), None]
        );
    }

    #[test]
    fn no_read_ends_early_while_the_kernel_may_keep_a_larger_size() {
        let (mut view, now) = (KernelView::new(Pages::Current, 9), Instant::now());
        view.show(9, Some(now), now);
        view.outdate();
        // The first answer may come into effect after the second one has been asked for.
        assert!(!view.show(2, Some(now), now) && !view.has(2));
        assert!(!view.cut(2, true, now, now) && view.cut(9, true, now, now));
        assert!(view.needs_last_byte(4, false) && !view.needs_last_byte(4, true));
        view.resizing += 1;
        assert!(!view.cut(2, true, now + SETTLE, now + SETTLE));
        view.resizing -= 1;
        assert!(!view.cut(4, false, now + SETTLE, now + SETTLE));
        assert!(view.cut(2, true, now + SETTLE, now + SETTLE) && view.cut(2, true, now, now));
        assert_eq!(
            [now + SETTLE, now + 2 * SETTLE].map(|at| view.settles_at(at)),
            [Some(now + 2 * SETTLE), None]
        );
    }
}
