//! What the kernel may have of a file, and what it must be told before it hears another size. A plain state machine.
//!
//! It follows from the habits of the kernel:
//! - With an answer, it takes a larger size first, and drops its pages then. Meanwhile programs read zeros behind the old end.
//! - Only a stored byte gives it a larger size without an answer. Nothing but an answer or a short read gives it a smaller one.
//! - It ignores the size of these two if anything else happens to the file meanwhile: a notice, a write, or another answer. The rest
//!   of a short read is zeros then.
//!
//! Invariant: the kernel has no page of a version that is shorter than its size.

use std::ops::Range;
use std::time::{Duration, Instant};

/// The kernel has acted on an answer after this time.
const SETTLE: Duration = Duration::from_millis(20);

/// A read that cannot end early yet is refused after this time.
pub(super) const RETRY: Duration = Duration::from_millis(30);

/// Nothing disturbs the kernel for so long then, unless it has asked again. A second refusal kills a program that maps the page.
const QUIET: Duration = Duration::from_millis(200);

/// See the module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KernelView {
    pub pages: Pages,
    /// The kernel's size is between these two. They differ while it may have ignored a smaller one.
    pub size: u64,
    ceiling: u64,
    /// It has read since the last direct write.
    has_read: bool,
    /// When it got `size` in an answer, and when anything else happened that makes it ignore a size.
    answered: Option<Instant>,
    disturbed: Option<Instant>,
    /// Until then nothing may disturb it, so that it can take a smaller size.
    settles_at: Option<Instant>,
    /// The thread that has truncated the file last, and when it got the answer.
    truncated: Option<(u32, Instant)>,
    /// The calls under way during which it ignores every size.
    pub resizing: u32,
}

/// What the kernel's cache may have.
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

    /// The largest size that it may have.
    pub fn ceiling(&self) -> u64 {
        self.ceiling
    }

    /// The content has changed, and not through the kernel's pages.
    pub fn outdate(&mut self) {
        if self.pages == Pages::Current {
            self.pages = Pages::Stale;
        }
    }

    /// It is about to fill pages.
    pub fn fill(&mut self) {
        self.has_read = true;
        if self.pages == Pages::None {
            self.pages = Pages::Current;
        }
    }

    pub fn disturb(&mut self, now: Instant) {
        self.disturbed = Some(now);
    }

    /// Gives it the smaller `size` in answer to a request that has arrived at `asked`. Returns whether it certainly takes that.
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

    /// For how long notices and writes must wait.
    pub fn settles_at(&self, now: Instant) -> Option<Instant> {
        self.settles_at.filter(|at| now < *at)
    }

    /// A read for its pages, which has arrived at `asked`, ends early at `end`. Returns whether it may be answered so. If not, one
    /// that comes after [`RETRY`] finds the file quiet. `is_exact`: the file ends there, and not before the read.
    pub fn cut(&mut self, end: u64, is_exact: bool, asked: Instant, now: Instant) -> bool {
        if end >= self.ceiling {
            return true;
        }
        // A size in between would void the next short read. Where programs ask for attributes, an answer does it in one step.
        let is_asked = self.answered.is_some_and(|at| now < at + 50 * SETTLE);
        let is_safe = (is_exact || !is_asked) && self.lower(end, asked, now);
        match is_safe {
            true => self.disturb(now),
            false => self.settles_at = Some(now + QUIET),
        }
        is_safe
    }

    /// It has written up to `end`.
    pub fn grow(&mut self, end: u64, now: Instant) {
        (self.size, self.ceiling) = (self.size.max(end), self.ceiling.max(end));
        self.disturb(now);
    }

    /// It gets the answer to the truncation by `thread`.
    pub fn truncate(&mut self, size: u64, thread: u32, now: Instant) {
        self.truncated = Some((thread, now));
        // Beside the truncation itself, a byte may be about to be stored.
        let before = if self.resizing > 1 { self.ceiling } else { 0 };
        (self.size, self.ceiling) = (size, size.max(before));
        self.disturb(now);
    }

    /// Until when such a read of `thread` must wait, because the kernel is taking a smaller size.
    pub fn holds_cut(&self, end: u64, thread: u32, now: Instant) -> Option<Instant> {
        let of_other = self.truncated.filter(|(by, _)| *by != thread || *by == 0);
        let until = of_other
            .map(|(_, at)| at + SETTLE)
            .max(self.settles_at.filter(|_| end > self.ceiling));
        until.filter(|until| now < *until)
    }

    /// A direct write of `range` is about to return. Returns the offset from which pages must be dropped before that. The kernel drops
    /// those of `range` before it sends the write, but a reader may have filled them again, or found a smaller size.
    pub fn write_directly(&mut self, range: &Range<u64>, now: Instant) -> Option<u64> {
        let from = self.size.min(range.start);
        self.ceiling = self.ceiling.max(range.end);
        self.disturb(now);
        (std::mem::take(&mut self.has_read) && self.pages != Pages::None).then_some(from)
    }

    /// Whether it shows the present version, which has `size` bytes, as far as a notice can make it.
    pub fn shows(&self, size: u64) -> bool {
        self.pages != Pages::Stale && size <= self.size
    }

    /// Whether it may keep attributes with this size.
    pub fn has(&self, size: u64) -> bool {
        self.shows(size) && self.ceiling == size
    }

    /// Whether the last byte of a file of `size` bytes must be stored. `answers`: an answer with that size follows.
    pub fn needs_last_byte(&self, size: u64, answers: bool) -> bool {
        size > self.size && !(answers && size < self.ceiling)
    }

    /// It is about to see the present version, which has `size` bytes. Returns whether its pages must be dropped first. `asked`:
    /// when the request arrived, if an answer with that size follows.
    pub fn show(&mut self, size: u64, asked: Option<Instant>, now: Instant) -> bool {
        if let Some(asked) = asked.filter(|_| size < self.ceiling) {
            // The kernel drops them itself. After a notice it would keep the old size.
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
        /// Another client gives the file this size, and other bytes.
        Foreign(u64),
        /// A call that asks for attributes.
        Stat,
        /// The timer, an `open` or a lock.
        Notice,
        /// A read that asks for none.
        Read,
        /// A direct write of the file's last byte, and one more.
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

    /// A kernel with the habits of the module's header, and a file of one page. A version is its number and its size.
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
