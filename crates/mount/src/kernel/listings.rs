//! Answers `READDIR` and `READDIRPLUS`. `READDIRPLUS` includes attributes, so `ls -l` needs no lookup for each file.
//!
//! Invariant: a reply includes only attributes that are already cached. So the attributes cost no extra requests to the
//! servers, and a listing never waits for a lease on a subdirectory.

use fuser::{FileAttr, INodeNo, ReplyDirectory, ReplyDirectoryPlus};

use crate::fs::Fs;
use crate::inodes::ChildName;
use crate::names::listing::{ReaddirEntry, Window};
use crate::names::spelling::Spelling;

/// The size of `fuse_direntplus` without the name. An entry is padded to eight bytes.
const ENTRY_BYTES: usize = 152;

/// The number of entries for `.` and `..`, which come first. The kernel ignores their attributes.
const DOTS: u64 = 2;

pub(super) fn answer(window: &Window, offset: u64, spelling: Spelling, mut reply: ReplyDirectory) {
    for (entry, next) in window.entries_from(offset) {
        if reply.add(
            INodeNo(entry.number),
            next,
            entry.kind,
            spelling.shown(&entry.name),
        ) {
            break;
        }
    }
    reply.ok();
}

impl Fs {
    /// Looks up a listed entry in the cache alone. Returns `None` for an open file, whose attributes must go through
    /// `File::show`.
    fn look_up_cached(&self, directory: u64, entry: &ReaddirEntry) -> Option<(ChildName, FileAttr)> {
        let parent = self.present(directory).ok()?;
        let place = ChildName::new(directory, &entry.name);
        let node = self.leases.child(parent.inode, &place.name)?;
        (node.inode == entry.number && self.open_file(entry.number).is_none())
            .then(|| (place.clone(), self.enter(&parent, place, &node)))
    }

    /// Replies to a `READDIRPLUS` from `thread` with as many entries of `directory` as fit, starting at `offset`.
    pub(super) fn answer_with_attributes(
        &self,
        thread: u32,
        directory: u64,
        window: &Window,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let mut room = reply.remaining_capacity();
        let mut entries = Vec::new();
        for (entry, next) in window.entries_from(offset) {
            // Check for space first: the next step increments the lookup count, so the entry must then reach the
            // kernel.
            let name = self.notices.spelling.shown(&entry.name);
            let Some(left) = room.checked_sub((ENTRY_BYTES + name.len()).next_multiple_of(8)) else {
                break;
            };
            let found = (next > DOTS).then(|| self.look_up_cached(directory, entry));
            let generation = self.inodes().generation(entry.number);
            entries.push((entry, name, next, found.flatten(), generation));
            room = left;
        }
        let mut answering = self.answering(thread);
        for (entry, name, next, found, generation) in entries {
            let Some((place, attr)) = found else {
                reply.add_without_attr(INodeNo(entry.number), next, entry.kind, &name);
                continue;
            };
            let (of_name, of_attr) = answering.times(Some(place), Some((entry.number, &attr)), None);
            reply.add_with_ttls(next, &name, &of_attr, &of_name, &self.shown(attr), generation);
        }
        reply.ok();
    }
}
