//! Finds an inode by its number, for the file handles of NFS and of `open_by_handle_at`.
//!
//! The cluster finds a directory by its inode, but no file. So the mount remembers where it has seen those that the kernel has forgotten.
//!
//! Invariant: a number leads only to what this mount has given out, or to a directory below its root. So a guessed handle cannot leave that.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use fuser::{Errno, FileAttr, INodeNo};
use minfs_client::Kind;
use minfs_client::proto::ids::ID_LIMIT;
use minfs_client::proto::limits::MAX_DEPTH;

use crate::errno::Result;
use crate::fs::Fs;
use crate::inodes::{Address, Place, ROOT};
use crate::long_names::local_name;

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
        number: u64,
        wants_parent: bool,
    ) -> Result<FileAttr> {
        let (root, asked) = (self.present(ROOT).map_err(|_| Errno::ESTALE)?, Instant::now());
        let directory = |inode| Address::of_directory(root.tree, inode);
        let place = self.inodes().last_place(number).filter(|_| !wants_parent);
        if let Some(place) = place {
            let parent = self.present(place.parent).map_err(|_| Errno::ESTALE)?;
            let target = parent.child(&place.name);
            match self
                .fetch(&Address {
                    target,
                    ..directory(number)
                })
                .await?
            {
                node if node.links == Some(0) => return Err(Errno::ESTALE),
                node if node.kind() != Kind::Directory => {
                    return self.found(&parent, place, &node, asked).await;
                }
                _ => (),
            }
        }
        // Another client may have moved it, so the servers tell the way.
        let (mut way, mut inode) = (Vec::new(), self.inode_of(number));
        while inode != root.inode {
            if !(1..ID_LIMIT).contains(&inode) || way.len() > MAX_DEPTH as usize {
                return Err(Errno::ESTALE);
            }
            let node = self.fetch(&directory(inode)).await?;
            inode = node.parent;
            way.push(node);
        }
        match way.get(usize::from(wants_parent)) {
            Some(node) => {
                let place = Place::new(self.number_of(node.parent), &local_name(node));
                self.found(&directory(node.parent), place, node, asked).await
            }
            None => Ok(FileAttr {
                ino: INodeNo(ROOT),
                ..self.getattr(ROOT, None).await?
            }),
        }
    }
}
