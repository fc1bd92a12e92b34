//! What the kernel may have of a file, and what it must be told before it hears another size. A plain state machine.
//!
//! It follows from three habits of the kernel:
//! - A notice makes it discard each answer with attributes that is under way.
//! - With an answer, it takes a larger size first, and drops its pages then. Meanwhile programs read zeros behind the old end.
//! - Only a stored byte gives it a larger size without an answer. Nothing but an answer or a short read gives it a smaller one.
//!
//! Invariant: the kernel gets a larger size only when it has no page of a shorter version.

/// See the module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KernelView {
    pub pages: Pages,
    pub size: u64,
    /// It has read since the last direct write.
    has_read: bool,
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
            has_read: true,
        }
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

    /// A read for its pages has ended early, at `end`.
    pub fn cut(&mut self, end: u64) {
        self.size = self.size.min(end);
    }

    /// It has written up to `end`.
    pub fn grow(&mut self, end: u64) {
        self.size = self.size.max(end);
    }

    /// Whether the pages of a direct write must be dropped before it returns. The kernel does so before it sends the write, but a
    /// reader may have filled them again.
    pub fn meets_direct_write(&mut self) -> bool {
        std::mem::take(&mut self.has_read) && self.pages != Pages::None
    }

    /// Whether it shows the present version, which has `size` bytes, as far as a notice can make it.
    pub fn shows(&self, size: u64) -> bool {
        self.pages != Pages::Stale && size <= self.size
    }

    /// It is about to see the present version, which has `size` bytes. Returns whether its pages must be dropped first. If the file
    /// has grown, its last byte must be stored then. `answers`: an answer with that size follows.
    pub fn show(&mut self, size: u64, answers: bool) -> bool {
        if size < self.size && answers {
            // The kernel drops them itself. After a notice it would keep the old size.
            (self.size, self.pages) = (size, Pages::Current);
            return false;
        }
        let drops = self.pages != Pages::None && !self.shows(size);
        if drops {
            self.pages = Pages::None;
        }
        self.grow(size);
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
            for event in events {
                match event {
                    Event::Foreign(size) => {
                        file = (file.0 + 1, size);
                        view.outdate();
                    }
                    Event::Read if kernel.page.is_none() && kernel.size > 0 => {
                        view.fill();
                        view.cut(file.1);
                        (kernel.page, kernel.size) = (Some(file), kernel.size.min(file.1));
                    }
                    Event::Read => (),
                    Event::Extend => {
                        file = (file.0 + 1, file.1 + 1);
                        kernel.page = kernel.page.filter(|_| !view.meets_direct_write());
                        view.grow(file.1);
                        kernel.size = kernel.size.max(file.1);
                    }
                    Event::Stat | Event::Notice => {
                        let (answers, stores) = (matches!(event, Event::Stat), file.1 > view.size);
                        let drops = view.show(file.1, answers);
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
        let mut view = KernelView::new(Pages::Current, 5);
        assert!(!view.show(5, true) && !view.show(5, false));
        assert!(view.meets_direct_write() && !view.meets_direct_write());
    }
}
