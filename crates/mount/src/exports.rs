//! Finds an inode by its number, for the file handles of NFS and of `open_by_handle_at`.
//!
//! The cluster has no table of all inodes. So the mount remembers where it has seen those that the kernel has forgotten.
//!
//! Invariant: a number that this mount has not given out leads nowhere. So a guessed handle cannot leave the mounted directory.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use fuser::{Errno, FileAttr, INodeNo};

use crate::errno::Result;
use crate::fs::Fs;
use crate::inodes::{Place, ROOT};

/// So many forgotten inodes are remembered at least, and twice as many at most.
const REMEMBERED: usize = 100_000;

/// The last places of forgotten inodes.
#[derive(Debug, Default)]
pub(crate) struct Forgotten {
    newer: HashMap<u64, Place>,
    older: HashMap<u64, Place>,
}

impl Forgotten {
    pub(crate) fn add(&mut self, number: u64, place: Place) {
        if self.newer.len() >= REMEMBERED {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(number, place);
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Place> {
        self.newer.get(&number).or_else(|| self.older.get(&number))
    }
}

impl Fs {
    /// The lookup of `.` in an inode, or of `..` if `wants_parent`.
    pub(crate) async fn lookup_by_number(
        self: &Arc<Self>,
        mut number: u64,
        wants_parent: bool,
    ) -> Result<FileAttr> {
        let place_of = |number| self.inodes().last_place(number).ok_or(Errno::ESTALE);
        if wants_parent && number != ROOT {
            number = place_of(number)?.parent;
        }
        if number == ROOT {
            let attr = self.getattr(ROOT, None).await?;
            return Ok(FileAttr {
                ino: INodeNo(ROOT),
                ..attr
            });
        }
        let place = place_of(number)?;
        let parent = self.present(place.parent).map_err(|_| Errno::ESTALE)?;
        let (mut address, asked) = (parent.clone(), Instant::now());
        (address.inode, address.target) = (number, parent.child(&place.name));
        match self.fetch(&address).await? {
            node if node.links == Some(0) => Err(Errno::ESTALE),
            node => self.found(&parent, place, &node, asked).await,
        }
    }
}
