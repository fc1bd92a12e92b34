//! The inodes that the kernel knows, each with the place where it was seen last.
//!
//! The kernel's number of a present file is its inode in the cluster; only the root is 1. All that is below `.past` has a number
//! from 2^63 on, which no inode has.
//!
//! Invariant: a present directory needs no entry here, because the cluster finds it by its inode alone.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use fuser::{FileAttr, FileType};
use minfs_client::proto::ids::ID_LIMIT;
use minfs_client::proto::v1::Handle;
use minfs_client::{Kind, Moment, Node, Target};

use crate::exports::Forgotten;

/// The kernel's number of the mounted directory.
pub(crate) const ROOT: u64 = 1;

/// Beyond so many entries, the kernel is asked to forget the oldest quarter. By itself it does so only when memory is short.
const MAX_INODES: usize = 1 << 16;

/// A name in a directory. `parent` is a number of the kernel.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Place {
    pub(crate) parent: u64,
    /// As the cluster has it.
    pub(crate) name: Arc<str>,
    /// The local name, if `name` is shortened.
    pub(crate) whole: Option<Arc<OsStr>>,
}

/// The mounted tree, or a tree below `.past`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tree {
    pub(crate) moment: Moment,
    /// 0: the mounted tree.
    pub(crate) id: u64,
}

impl Tree {
    /// The kernel's number of an inode in it.
    pub(crate) fn number(self, inode: u64) -> u64 {
        match self.id {
            0 => inode,
            id => number_of((id, inode)),
        }
    }
}

/// A number for something that has no inode of its own. It is the same each time.
pub(crate) fn number_of(key: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish() | ID_LIMIT
}

/// Where the cluster has a file, link or directory.
#[derive(Clone, Debug)]
pub(crate) struct Address {
    pub(crate) tree: Tree,
    pub(crate) inode: u64,
    pub(crate) target: Target,
}

impl Address {
    pub(crate) fn of_directory(tree: Tree, inode: u64) -> Self {
        let target = Target {
            directory: inode,
            path: String::new(),
        };
        Self { tree, inode, target }
    }

    /// A name in this directory.
    pub(crate) fn child(&self, name: &str) -> Target {
        Target {
            directory: self.inode,
            path: name.to_owned(),
        }
    }

    /// The address of `node`, which has this name in this directory.
    pub(crate) fn of_child(&self, name: &str, node: &Node) -> Address {
        let mut address = Address::of_directory(self.tree, node.inode);
        // A directory of the past may have been renamed since.
        if node.kind() != Kind::Directory || !self.is_present() {
            address.target = self.child(name);
        }
        address
    }

    pub(crate) fn handle(&self) -> Handle {
        Handle {
            target: Some(self.target.clone()),
            inode: self.inode,
        }
    }

    pub(crate) fn is_present(&self) -> bool {
        self.tree.moment == Moment::PRESENT
    }
}

#[derive(Clone, Debug)]
pub(crate) enum What {
    Real(Address),
    /// The `.past` of the directory with this inode.
    Past(u64),
    /// A link in `.past`.
    Link(String),
}

#[derive(Clone, Debug)]
pub(crate) struct Inode {
    pub(crate) what: What,
    pub(crate) place: Place,
    /// As they were seen last.
    pub(crate) attr: FileAttr,
    /// This mount has removed a name of it.
    pub(crate) was_removed: bool,
    /// The version whose pages the kernel may have, while the file is not open.
    pub(crate) pages: Option<u64>,
    lookups: u64,
    used: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Inodes {
    by_number: HashMap<u64, Inode>,
    by_place: HashMap<Place, u64>,
    forgotten: Forgotten,
    /// See [`Self::expect_forget`].
    uncounted: HashMap<u64, u64>,
    clock: u64,
}

impl Inodes {
    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    pub(crate) fn get(&mut self, number: u64) -> Option<&mut Inode> {
        self.by_number.get_mut(&number)
    }

    pub(crate) fn at(&self, place: &Place) -> Option<u64> {
        self.by_place.get(place).copied()
    }

    /// Where an inode was seen last, also if the kernel has forgotten it.
    pub(crate) fn last_place(&self, number: u64) -> Option<Place> {
        let known = self.by_number.get(&number).map(|inode| &inode.place);
        known.or_else(|| self.forgotten.get(number)).cloned()
    }

    /// Counts a lookup that the kernel gets.
    pub(crate) fn remember(&mut self, place: Place, what: What, attr: FileAttr) {
        let number = attr.ino.0;
        let (lookups, pages) = self
            .remove(number)
            .map_or((0, None), |old| (old.lookups, old.pages));
        self.clock += 1;
        self.by_place.insert(place.clone(), number);
        let inode = Inode {
            what,
            place,
            attr,
            was_removed: false,
            pages,
            lookups: lookups + 1,
            used: self.clock,
        };
        self.by_number.insert(number, inode);
    }

    /// The kernel is about to forget a lookup that it has never taken.
    pub(crate) fn expect_forget(&mut self, number: u64) {
        // A program that is killed during a listing leaves some behind. To drop them all costs a lookup after `ESTALE` at worst.
        if self.uncounted.len() >= MAX_INODES {
            self.uncounted.clear();
        }
        *self.uncounted.entry(number).or_default() += 1;
    }

    pub(crate) fn forget(&mut self, number: u64, mut lookups: u64) {
        if let Some(expected) = self.uncounted.remove(&number) {
            lookups -= 1.min(lookups);
            self.uncounted
                .extend((expected > 1).then_some((number, expected - 1)));
        }
        if let Some(inode) = self.get(number) {
            inode.lookups = inode.lookups.saturating_sub(lookups);
            if inode.lookups == 0 {
                self.drop_entry(number);
            }
        }
    }

    fn drop_entry(&mut self, number: u64) {
        if let Some(inode) = self
            .remove(number)
            .filter(|inode| !inode.was_removed || inode.attr.nlink > 1)
        {
            self.forgotten.add(number, inode.place);
        }
    }

    fn remove(&mut self, number: u64) -> Option<Inode> {
        let inode = self.by_number.remove(&number)?;
        if self.at(&inode.place) == Some(number) {
            self.by_place.remove(&inode.place);
        }
        Some(inode)
    }

    /// The name is gone. Returns what had it.
    pub(crate) fn unlink(&mut self, place: &Place) -> Option<u64> {
        let number = self.by_place.remove(place)?;
        self.get(number)?.was_removed = true;
        Some(number)
    }

    /// Gives an inode whose name is gone another one. Returns its address.
    pub(crate) fn relink(&mut self, number: u64, place: Place, target: Target) -> Option<Address> {
        let inode = self.by_number.get_mut(&number)?;
        let What::Real(address) = &mut inode.what else {
            return None;
        };
        if inode.attr.kind != FileType::Directory {
            address.target = target;
        }
        (inode.place, inode.was_removed) = (place.clone(), false);
        self.by_place.insert(place, number);
        Some(address.clone())
    }

    /// The inodes that the kernel should forget. Directories of the mounted tree are dropped here at once.
    pub(crate) fn surplus(&mut self) -> Vec<(u64, Inode)> {
        if self.len() <= MAX_INODES {
            return Vec::new();
        }
        let mut oldest: Vec<_> = self
            .by_number
            .iter()
            .map(|(number, it)| (it.used, *number))
            .collect();
        let count = self.len() - MAX_INODES / 4 * 3;
        oldest.select_nth_unstable(count);
        let mut surplus = Vec::with_capacity(count);
        for &(_, number) in &oldest[..count] {
            let Some(inode) = self.by_number.get_mut(&number) else {
                continue;
            };
            // If it is in use and stays, others are next.
            inode.used = self.clock;
            surplus.push((number, inode.clone()));
            if inode.attr.kind == FileType::Directory && number < ID_LIMIT {
                self.drop_entry(number);
            }
        }
        surplus
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attributes::attr_of;

    fn look_up(inodes: &mut Inodes, number: u64, name: &str, kind: Kind) -> Place {
        let mut node = Node::default();
        node.set_kind(kind);
        let place = Place::new(ROOT, name.as_ref());
        inodes.remember(place.clone(), What::Past(0), attr_of(number, &node));
        place
    }

    #[test]
    fn an_inode_stays_until_all_its_lookups_are_forgotten() {
        let mut inodes = Inodes::default();
        let [first, second] = ["a", "b"].map(|name| look_up(&mut inodes, 7, name, Kind::File));
        assert_eq!((inodes.at(&first), inodes.at(&second)), (None, Some(7)));
        inodes.forget(7, 1);
        assert_eq!(inodes.len(), 1);
        // Another file has taken the name.
        look_up(&mut inodes, 8, "b", Kind::File);
        inodes.forget(7, 1);
        assert_eq!((inodes.len(), inodes.at(&second)), (1, Some(8)));
    }

    #[test]
    fn the_oldest_quarter_is_surplus() {
        let mut inodes = Inodes::default();
        for number in 0..=MAX_INODES as u64 {
            let kind = if number == 5 { Kind::Directory } else { Kind::File };
            look_up(&mut inodes, number, &number.to_string(), kind);
        }
        let newest = inodes.surplus().into_iter().map(|(number, _)| number).max();
        assert_eq!(newest, Some(MAX_INODES as u64 / 4));
        assert!(inodes.get(5).is_none() && inodes.get(6).is_some());
    }
}
