//! The table of inodes that the kernel knows, each with its last known parent and name.
//!
//! The kernel uses the cluster's inode numbers, except that the mount's root is 1. Everything below `.past` gets a
//! number of 2^63 or more, which no real inode has.
//!
//! Invariant: a directory outside the history works without an entry in this table, because the cluster can find it by
//! its inode number alone.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use fuser::{FileAttr, FileType, Generation};
use minfs_client::proto::ids::ID_LIMIT;
use minfs_client::proto::v1::Handle;
use minfs_client::{Kind, Moment, Node, Target};
use minfs_daemon::host::usable_memory::usable_memory;

use crate::names::exports::Forgotten;

/// The inode number that the kernel uses for the mount's root directory.
pub(crate) const ROOT: u64 = 1;

/// When the table has more inodes without cached content than this, the kernel is asked to forget the oldest quarter of
/// them. On its own, the kernel forgets inodes only under memory pressure.
const MAX_INODES: usize = 1 << 16;

/// The kernel drops a file's pages with its inode. So the table also keeps one inode with cached content for this many
/// bytes of memory, and a data set that fits into memory is fetched only once.
const MEMORY_PER_FILE: u64 = 32 << 10;

/// A name in a directory. `parent` is the kernel's inode number of the directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ChildName {
    pub(crate) parent: u64,
    /// The name as it is stored in the cluster: escaped, and shortened if necessary.
    pub(crate) name: Arc<str>,
    /// The full name that programs see, if `name` had to be shortened.
    pub(crate) whole: Option<Arc<OsStr>>,
}

/// A directory tree at one point in time: either the mounted tree, or a past state that is shown below `.past`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tree {
    pub(crate) moment: Moment,
    /// Distinguishes the trees below `.past`. The mounted tree has the id 0.
    pub(crate) id: u64,
}

impl Tree {
    /// Returns the inode number that the kernel uses for the cluster's `inode` in this tree.
    pub(crate) fn number(self, inode: u64) -> u64 {
        match self.id {
            0 => inode,
            id => number_of((id, inode)),
        }
    }
}

/// Derives a synthetic inode number from `key`, for entries in `.past`. The same key always gives the same number.
pub(crate) fn number_of(key: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish() | ID_LIMIT
}

/// Identifies a file, symbolic link or directory in requests to the cluster.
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

    /// Returns the request target for the entry `name` in this directory.
    pub(crate) fn child(&self, name: &str) -> Target {
        Target {
            directory: self.inode,
            path: name.to_owned(),
        }
    }

    /// Returns the address of `node`, which is the entry `name` in this directory.
    pub(crate) fn of_child(&self, name: &str, node: &Node) -> Address {
        let mut address = Address::of_directory(self.tree, node.inode);
        // A directory in the history is addressed by name, like a file, because it may have been renamed since.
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
pub(crate) enum InodeKind {
    Real(Address),
    /// The virtual `.past` directory. The value is the inode of the real directory whose history it shows.
    Past(u64),
    /// A virtual symbolic link in `.past`, such as `10m-ago`. The value is the link's target.
    Link(String),
}

#[derive(Clone, Debug)]
pub(crate) struct Inode {
    pub(crate) what: InodeKind,
    pub(crate) place: ChildName,
    /// The last known attributes.
    pub(crate) attr: FileAttr,
    /// Whether this mount has removed one of the inode's names.
    pub(crate) was_removed: bool,
    /// Whether an account other than the owner has opened the file for writing.
    pub(crate) has_other_writer: bool,
    /// For a closed file, the version whose pages may still be in the kernel's page cache.
    pub(crate) pages: Option<u64>,
    /// For a closed file, the largest size that the kernel may have cached.
    pub(crate) ceiling: u64,
    /// For a closed file, whether the kernel may have ignored the group in the last lookup.
    pub(crate) doubts_group: bool,
    pub(crate) lookups: u64,
    used: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Inodes {
    /// The root's attributes in the mount's last reply to the kernel. The root has no entry in `by_number`.
    pub(crate) root: Option<FileAttr>,
    by_number: HashMap<u64, Inode>,
    by_place: HashMap<ChildName, u64>,
    forgotten: Forgotten,
    /// The generations that are not 0. See [`Self::delete`].
    generations: HashMap<u64, u64>,
    clock: u64,
    /// The number of inodes with cached content that [`Self::surplus`] has last left in the table.
    with_pages: usize,
}

impl Inodes {
    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    pub(crate) fn get(&mut self, number: u64) -> Option<&mut Inode> {
        self.by_number.get_mut(&number)
    }

    /// Returns the attributes in the mount's last reply. The kernel checks permissions against them.
    pub(crate) fn attr(&mut self, number: u64) -> Option<FileAttr> {
        let root = self.root.filter(|_| number == ROOT);
        root.or_else(|| Some(self.get(number)?.attr))
    }

    pub(crate) fn at(&self, place: &ChildName) -> Option<u64> {
        self.by_place.get(place).copied()
    }

    /// Returns the last known parent and name of an inode, even if the kernel has forgotten the inode.
    pub(crate) fn last_place(&self, number: u64) -> Option<ChildName> {
        let known = self.by_number.get(&number).map(|inode| &inode.place);
        known.or_else(|| self.forgotten.get(number)).cloned()
    }

    /// Records an inode that is being returned to the kernel, and increments its lookup count.
    pub(crate) fn remember(&mut self, place: ChildName, what: InodeKind, attr: FileAttr) {
        let number = attr.ino.0;
        let old = self.remove(number);
        let old = old.as_ref();
        self.clock += 1;
        self.by_place.insert(place.clone(), number);
        let inode = Inode {
            what,
            place,
            attr,
            was_removed: false,
            has_other_writer: old.is_some_and(|old| old.has_other_writer),
            pages: old.and_then(|old| old.pages),
            ceiling: old.map_or(0, |old| old.ceiling).max(attr.size),
            doubts_group: false,
            lookups: old.map_or(0, |old| old.lookups) + 1,
            used: self.clock,
        };
        self.by_number.insert(number, inode);
    }

    pub(crate) fn forget(&mut self, number: u64, lookups: u64) {
        if let Some(inode) = self.get(number) {
            inode.lookups = inode.lookups.saturating_sub(lookups);
            if inode.lookups == 0 {
                self.generations.remove(&number);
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

    /// Records that the name `place` was removed. Returns the inode that had this name.
    pub(crate) fn unlink(&mut self, place: &ChildName) -> Option<u64> {
        let number = self.by_place.remove(place)?;
        self.get(number)?.was_removed = true;
        Some(number)
    }

    /// Records that the entry at `place` was deleted or replaced.
    ///
    /// The kernel refuses all lookups in a directory that it has deleted, but a restore brings the directory back with
    /// the same number. A new generation makes the kernel discard its dead inode.
    pub(crate) fn delete(&mut self, place: &ChildName) {
        if let Some(number) = self.unlink(place)
            && self.by_number[&number].attr.kind == FileType::Directory
        {
            *self.generations.entry(number).or_default() += 1;
        }
    }

    pub(crate) fn generation(&self, number: u64) -> Generation {
        Generation(self.generations.get(&number).copied().unwrap_or(0))
    }

    /// Gives a new name to an inode whose old name was removed. Returns the inode's new address.
    pub(crate) fn relink(&mut self, number: u64, place: ChildName, target: Target) -> Option<Address> {
        let inode = self.by_number.get_mut(&number)?;
        let InodeKind::Real(address) = &mut inode.what else {
            return None;
        };
        if inode.attr.kind != FileType::Directory {
            address.target = target;
        }
        (inode.place, inode.was_removed) = (place.clone(), false);
        self.by_place.insert(place, number);
        Some(address.clone())
    }

    /// Returns the inodes with or without cached content, except for the `kept` newest ones.
    fn oldest(&self, has_pages: bool, kept: usize) -> Vec<u64> {
        let of_kind = self
            .by_number
            .iter()
            .filter(|(_, it)| it.pages.is_some() == has_pages);
        let mut all = Vec::from_iter(of_kind.map(|(number, it)| (it.used, *number)));
        let count = all.len().saturating_sub(kept);
        if count < all.len() {
            all.select_nth_unstable(count);
        }
        all[..count].iter().map(|(_, number)| *number).collect()
    }

    /// Returns the oldest inodes, which the kernel should be asked to forget. Directories of the mounted tree are
    /// removed from the table immediately.
    pub(crate) fn surplus(&mut self) -> Vec<(u64, Inode)> {
        if self.len() <= MAX_INODES + self.with_pages {
            return Vec::new();
        }
        let most_with_pages = (usable_memory() / MEMORY_PER_FILE) as usize;
        let mut oldest = self.oldest(false, MAX_INODES / 4 * 3);
        oldest.extend(self.oldest(true, most_with_pages));
        self.with_pages = self
            .by_number
            .values()
            .filter(|it| it.pages.is_some())
            .count()
            .min(most_with_pages);
        let mut surplus = Vec::with_capacity(oldest.len());
        for number in oldest {
            let Some(inode) = self.by_number.get_mut(&number) else {
                continue;
            };
            // The kernel keeps an inode that is in use. Mark it as recent, so that the next call picks other inodes.
            inode.used = self.clock;
            surplus.push((number, inode.clone()));
            if inode.attr.kind == FileType::Directory
                && number < ID_LIMIT
                && !self.generations.contains_key(&number)
            {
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

    fn look_up(inodes: &mut Inodes, number: u64, name: &str, kind: Kind) -> ChildName {
        let mut node = Node::default();
        node.set_kind(kind);
        let place = ChildName::new(ROOT, name.as_ref());
        inodes.remember(place.clone(), InodeKind::Past(0), attr_of(number, &node));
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
    fn a_walk_evicts_no_cached_content() {
        let mut inodes = Inodes::default();
        for number in 0..=MAX_INODES as u64 {
            look_up(&mut inodes, number, &number.to_string(), Kind::File);
            inodes.get(number).unwrap().pages = (number < 100).then_some(1);
        }
        assert_eq!(
            inodes.surplus().into_iter().map(|(number, _)| number).min(),
            Some(100)
        );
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
