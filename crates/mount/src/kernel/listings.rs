//! Answers `READDIR` and `READDIRPLUS`. The second also gives attributes, so `ls -l` needs no lookup for each file.
//!
//! Invariant: only cached attributes are given. So a listing asks the servers nothing more, and waits for no lease in a subdirectory.

use std::time::Duration;

use fuser::{FileAttr, INodeNo, ReplyDirectory, ReplyDirectoryPlus};
use minfs_client::Node;

use super::answers::GENERATION;
use crate::attributes::attr_of;
use crate::fs::Fs;
use crate::inodes::Place;
use crate::listing::{Entry, Window};

/// The size of `fuse_direntplus` without the name. An entry is padded to eight bytes.
const ENTRY_BYTES: usize = 152;

/// `.` and `..` come first. The kernel takes no attributes for them.
const DOTS: u64 = 2;

pub(super) fn answer(window: &Window, offset: u64, mut reply: ReplyDirectory) {
    for (entry, next) in window.entries_from(offset) {
        if reply.add(INodeNo(entry.number), next, entry.kind, &entry.name) {
            break;
        }
    }
    reply.ok();
}

/// The kernel lists an entry with an impossible size, but takes nothing else of it, and sends a `FORGET`. The protocol's own way is
/// the node 0, which fuser would also give the program as the inode number.
fn without_attributes(entry: &Entry) -> FileAttr {
    FileAttr {
        kind: entry.kind,
        size: u64::MAX,
        ..attr_of(entry.number, &Node::default())
    }
}

impl Fs {
    /// What a lookup of an entry would give, if that needs no server. An open file needs more: see `show`.
    fn look_up_cached(&self, directory: u64, entry: &Entry) -> Option<(Place, FileAttr)> {
        let (parent, place) = (self.present(directory).ok()?, Place::new(directory, &entry.name));
        let node = self.leases.child(parent.inode, &place.name)?;
        (node.inode == entry.number && self.open_file(entry.number).is_none())
            .then(|| (place.clone(), self.enter(&parent, place, &node)))
    }

    /// Answers `thread` with the entries of `directory` from `offset` on, as many as fit.
    pub(super) fn answer_with_attributes(
        &self,
        thread: u32,
        (directory, window, offset): (u64, &Window, u64),
        mut reply: ReplyDirectoryPlus,
    ) {
        let (mut room, mut entries) = (reply.remaining_capacity(), Vec::new());
        for (entry, next) in window.entries_from(offset) {
            // A lookup is counted, so its entry must get out.
            let Some(left) = room.checked_sub((ENTRY_BYTES + entry.name.len()).next_multiple_of(8)) else {
                break;
            };
            let found = (next > DOTS).then(|| self.look_up_cached(directory, entry));
            if let Some(None) = found {
                self.inodes().expect_forget(entry.number);
            }
            entries.push((entry, next, found.flatten()));
            room = left;
        }
        let mut answering = self.answering(thread);
        for (entry, next, found) in entries {
            let (attr, (of_name, of_attr)) = match found {
                Some((place, attr)) => (
                    self.owners.shown(attr),
                    answering.times(Some(place), Some((entry.number, &attr)), None),
                ),
                None => (without_attributes(entry), (Duration::ZERO, Duration::ZERO)),
            };
            reply.add_with_ttls(attr.ino, next, &entry.name, &of_attr, &of_name, &attr, GENERATION);
        }
        reply.ok();
    }
}
