//! Finds an inode by its number alone, as the file handles of NFS and `open_by_handle_at` require.
//!
//! The cluster can find a directory by its inode number, but for a file it also needs the parent directory and the
//! name. So when the kernel forgets an inode, the mount remembers its last parent and name.
//!
//! Invariant: a number resolves only to an inode that this mount has given to the kernel, or to a directory below the
//! mount's root. So a guessed handle cannot escape from the mounted tree.

use std::collections::HashMap;
use std::sync::Arc;

use fuser::{Errno, FileAttr, INodeNo};
use minfs_client::Kind;
use minfs_client::proto::ids::ID_LIMIT;
use minfs_client::proto::limits::MAX_DEPTH;

use crate::errno::Result;
use crate::file::RefreshReason;
use crate::fs::Fs;
use crate::inodes::{Address, ChildName, ROOT};
use crate::names::long_names::local_name;

/// The size of each of the two generations of forgotten inodes. So the mount remembers between this many and twice as
/// many.
const REMEMBERED: usize = 100_000;

/// The last known parent and name of inodes that the kernel has forgotten.
#[derive(Debug, Default)]
pub(crate) struct Forgotten {
    newer: HashMap<u64, ChildName>,
    older: HashMap<u64, ChildName>,
}

impl Forgotten {
    pub(crate) fn add(&mut self, number: u64, place: ChildName) {
        if self.newer.len() >= REMEMBERED {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(number, place);
    }

    pub(crate) fn get(&self, number: u64) -> Option<&ChildName> {
        self.newer.get(&number).or_else(|| self.older.get(&number))
    }
}

impl Fs {
    /// Looks up the inode `number` itself (the name `.`), or its parent (`..`) if `wants_parent` is set.
    pub(crate) async fn lookup_by_number(
        self: &Arc<Self>,
        number: u64,
        wants_parent: bool,
    ) -> Result<FileAttr> {
        let root = self.present(ROOT).map_err(|_| Errno::ESTALE)?;
        let directory = |inode| Address::of_directory(root.tree, inode);
        let place = self.inodes().last_place(number).filter(|_| !wants_parent);
        if let Some(place) = place {
            let parent = self.present(place.parent).map_err(|_| Errno::ESTALE)?;
            let target = parent.child(&place.name);
            let address = Address {
                target,
                ..directory(number)
            };
            match self.fetch(&address).await? {
                node if node.links == Some(0) => return Err(Errno::ESTALE),
                node if node.kind() != Kind::Directory => {
                    return self.found(&parent, place, &node).await;
                }
                _ => (),
            }
        }
        // Another client may have moved the directory, so ask the servers for each of its ancestors up to the mount's
        // root.
        let mut way = Vec::new();
        let mut inode = self.inode_of(number);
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
                let place = ChildName::new(self.number_of(node.parent), &local_name(node));
                self.found(&directory(node.parent), place, node).await
            }
            None => Ok(FileAttr {
                ino: INodeNo(ROOT),
                ..self.getattr(ROOT, RefreshReason::Entry).await?
            }),
        }
    }
}
