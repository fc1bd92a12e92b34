//! Answers `READDIR` and `READDIRPLUS`. `READDIRPLUS` includes attributes, so `ls -l` needs no lookup for each file.
//!
//! Invariant: a reply includes only attributes that are already cached. So the attributes cost no extra requests to the
//! servers, and a listing never waits for a lease on a subdirectory.

use std::time::Duration;

use fuser::{FileAttr, INodeNo, ReplyDirectory, ReplyDirectoryPlus};
use minfs_client::Node;

use crate::attributes::attr_of;
use crate::fs::Fs;
use crate::inodes::ChildName;
use crate::listing::{ReaddirEntry, Window};
use crate::spelling::Spelling;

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

/// Returns placeholder attributes for an entry whose real attributes are not cached.
///
/// The size is invalid on purpose: the kernel then lists the entry, ignores its attributes, and sends a `FORGET`. The
/// protocol intends node id 0 for this case, but fuser would also report that 0 to the program as the inode number.
fn without_attributes(entry: &ReaddirEntry) -> FileAttr {
    FileAttr {
        kind: entry.kind,
        size: u64::MAX,
        ..attr_of(entry.number, &Node::default())
    }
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
        let (mut room, mut entries) = (reply.remaining_capacity(), Vec::new());
        for (entry, next) in window.entries_from(offset) {
            // Check for space first: the next step increments the lookup count, so the entry must then reach the
            // kernel.
            let name = self.notices.spelling.shown(&entry.name);
            let Some(left) = room.checked_sub((ENTRY_BYTES + name.len()).next_multiple_of(8)) else {
                break;
            };
            let found = (next > DOTS).then(|| self.look_up_cached(directory, entry));
            if let Some(None) = found {
                self.inodes().expect_forget(entry.number);
            }
            entries.push((
                entry,
                name,
                next,
                found.flatten(),
                self.inodes().generation(entry.number),
            ));
            room = left;
        }
        let mut answering = self.answering(thread);
        for (entry, name, next, found, generation) in entries {
            let (attr, (of_name, of_attr)) = match found {
                Some((place, attr)) => (
                    self.shown(attr),
                    answering.times(Some(place), Some((entry.number, &attr)), None),
                ),
                None => (without_attributes(entry), (Duration::ZERO, Duration::ZERO)),
            };
            reply.add_with_ttls(attr.ino, next, &name, &of_attr, &of_name, &attr, generation);
        }
        reply.ok();
    }
}
