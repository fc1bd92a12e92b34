//! Caches the names and attributes in the directories on which this mount holds a lease.
//!
//! Invariants:
//!
//! - The cache reflects every change that this mount has reported as done. A server response is not cached if such a
//!   change raced with it.
//! - A file's attributes are cached under the lease of a directory that contains the file. A directory's attributes are
//!   cached under its own lease.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

use fuser::FileType;
use minfs_client::{Kind, Node};

use crate::names::listing::ReaddirEntry;

/// The memory limit of the cache. At three quarters of this limit, the mount starts to give back the leases of the
/// least recently used directories.
const MAX_BYTES: usize = 64 << 20;

/// The number of cached directories at which the mount starts to give leases back. The servers' limit also counts the
/// ancestors of leased directories.
const MAX_DIRECTORIES: usize = 6000;

/// The size of the table that records when each inode last changed. Inodes share slots, and a collision only keeps a
/// response from being cached.
const SLOTS: usize = 4096;

/// A logical timestamp that orders this mount's changes, queries and leases.
pub(super) type Tick = u64;

#[derive(Default)]
pub(super) struct Directory {
    /// The cached entries. A value of `None` records that the name does not exist.
    pub names: BTreeMap<Arc<str>, Option<ReaddirEntry>>,
    /// `names` contains every entry up to and including this name. If `is_complete` is set, it contains the whole
    /// directory.
    pub listed: String,
    pub is_complete: bool,
    pub misses: u32,
    /// Whether a program has looked up a name in this directory.
    pub is_entered: bool,
    /// When a program last listed this directory.
    pub read: Option<Instant>,
    pub writing: Writing,
    since: Tick,
    used: Tick,
}

/// Describes the most recent write lease on a directory.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Writing {
    pub(super) since: Tick,
    /// The directory for which the lease was requested. New subdirectories inherit the lease, and `level` is their
    /// depth below that directory.
    pub(crate) taken_in: u64,
    pub(super) level: u32,
    /// The inode of the nearest directory at or above this one that has a quota.
    pub(super) quota: Option<u64>,
}

pub(super) struct Cache {
    directories: HashMap<u64, Directory>,
    /// The cached attributes by inode, each with the directory whose lease covers them.
    nodes: HashMap<u64, (u64, Box<Node>)>,
    /// For each inode, the number of synchronous (not queued) changes in flight.
    changing: HashMap<u64, u32>,
    changed: Vec<Tick>,
    clock: Tick,
    bytes: usize,
}

fn bytes_of_name(name: &str) -> usize {
    128 + 2 * name.len()
}

fn bytes_of_node(node: &Node) -> usize {
    let extended: usize = node
        .extended
        .iter()
        .map(|(name, value)| 600 + name.len() + value.len())
        .sum();
    size_of::<Node>() + 128 + node.name.len() + node.link_to.len() + node.access.len() + extended
}

impl Default for Cache {
    fn default() -> Self {
        Cache {
            directories: HashMap::new(),
            nodes: HashMap::new(),
            changing: HashMap::new(),
            changed: vec![0; SLOTS],
            clock: 0,
            bytes: 0,
        }
    }
}

impl Directory {
    fn is_listed(&self, name: &str) -> bool {
        self.is_complete || name <= &*self.listed
    }

    /// Returns the entries that sort after the name `after`, as far as the cached listing has no gaps.
    pub fn behind(&self, after: &str) -> impl Iterator<Item = (&Arc<str>, &ReaddirEntry)> {
        let names = self
            .names
            .range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        names
            .take_while(|(name, _)| self.is_listed(name))
            .filter_map(|(name, entry)| Some((name, entry.as_ref()?)))
    }
}

impl Cache {
    pub fn tick(&mut self) -> Tick {
        self.clock += 1;
        self.clock
    }

    /// Starts caching `directory`, whose lease was just acquired.
    pub fn open(&mut self, directory: u64) -> &mut Directory {
        let since = self.tick();
        self.directories.entry(directory).or_insert_with(|| Directory {
            since,
            used: since,
            ..Directory::default()
        })
    }

    /// Drops everything that is cached under the lease of `directory`.
    pub fn close(&mut self, directory: u64) {
        for (name, entry) in self.directories.remove(&directory).unwrap_or_default().names {
            self.dropped(directory, &name, entry);
        }
        self.take_node(directory);
    }

    fn dropped(&mut self, directory: u64, name: &str, entry: Option<ReaddirEntry>) {
        self.bytes -= bytes_of_name(name);
        if let Some(entry) = entry.filter(|it| self.node(it.number).is_some_and(|(of, _)| of == directory)) {
            self.take_node(entry.number);
        }
    }

    /// Returns a cached directory, and marks it as recently used.
    pub fn directory(&mut self, directory: u64) -> Option<&mut Directory> {
        let now = self.tick();
        let found = self.directories.get_mut(&directory)?;
        found.used = now;
        Some(found)
    }

    pub fn peek(&self, directory: u64) -> Option<&Directory> {
        self.directories.get(&directory)
    }

    /// Returns whether the lease on `directory` has been held continuously since `tick`.
    pub fn is_held_since(&self, directory: u64, tick: Tick) -> bool {
        self.peek(directory).is_some_and(|it| it.since < tick)
    }

    /// Looks up a name. Returns `None` if the cache cannot tell, and `Some(None)` if the name is known not to exist.
    pub fn name(&self, directory: u64, name: &str) -> Option<Option<&ReaddirEntry>> {
        let known = self.peek(directory)?;
        known
            .names
            .get(name)
            .map(Option::as_ref)
            .or(known.is_listed(name).then_some(None))
    }

    /// Sets the value that [`Self::name`] returns for this name. Drops the cached attributes of the file that had the
    /// name before.
    pub fn set_name(&mut self, directory: u64, name: &str, new: Option<Option<ReaddirEntry>>) {
        let Some(known) = self.directories.get_mut(&directory) else {
            return;
        };
        if new.is_none() {
            (known.listed, known.is_complete) = (String::new(), false);
        }
        let old = match new.filter(|entry| entry.is_some() || !known.is_listed(name)) {
            Some(entry) => {
                self.bytes += bytes_of_name(name);
                known.names.insert(name.into(), entry)
            }
            None => known.names.remove(name),
        };
        old.into_iter().for_each(|old| self.dropped(directory, name, old));
    }

    /// Returns the directory whose lease covers `inode`, and the inode's cached attributes.
    pub fn node(&self, inode: u64) -> Option<(u64, &Node)> {
        self.nodes
            .get(&inode)
            .map(|(directory, node)| (*directory, &**node))
    }

    /// Returns the cached attributes for changing fixed-size fields. The cache's memory accounting is not updated.
    pub fn node_mut(&mut self, inode: u64) -> Option<&mut Node> {
        self.nodes.get_mut(&inode).map(|(_, node)| &mut **node)
    }

    pub fn take_node(&mut self, inode: u64) -> Option<Node> {
        let (_, node) = self.nodes.remove(&inode)?;
        self.bytes -= bytes_of_node(&node);
        Some(*node)
    }

    pub fn set_node(&mut self, directory: u64, node: Node) {
        self.take_node(node.inode);
        self.bytes += bytes_of_node(&node);
        self.nodes.insert(node.inode, (directory, node.into()));
    }

    pub fn is_changing(&self, inode: u64) -> bool {
        self.changing.contains_key(&inode)
    }

    pub fn begin_change(&mut self, inode: u64) {
        *self.changing.entry(inode).or_default() += 1;
    }

    /// Records that a change of `inode` has finished. A queued change calls only this method, without `begin_change`.
    pub fn end_change(&mut self, inode: u64) {
        self.changed[inode as usize % SLOTS] = self.tick();
        if let Some(more @ 2..) = self.changing.remove(&inode) {
            self.changing.insert(inode, more - 1);
        }
    }

    /// Returns whether a response about `inode` that was requested at `asked` is still current, and whether the cache
    /// has room for it.
    fn may_keep(&self, directory: u64, inode: u64, asked: Tick) -> bool {
        let is_unchanged = !self.is_changing(inode) && self.changed[inode as usize % SLOTS] < asked;
        is_unchanged && self.is_held_since(directory, asked) && self.bytes < MAX_BYTES
    }

    /// Caches attributes from the servers, if `node` is `directory` itself or a file whose name is cached in it.
    pub fn keep_node(&mut self, directory: u64, node: &Node, asked: Tick) {
        let belongs = match node.kind() {
            Kind::Directory => node.inode == directory,
            Kind::File | Kind::Symlink => self
                .name(directory, &node.name)
                .flatten()
                .is_some_and(|it| it.number == node.inode),
        };
        if belongs && self.may_keep(directory, node.inode, asked) {
            self.set_node(directory, node.clone());
        }
    }

    /// Caches the result of a lookup. Returns `false` if the result may be stale or the cache is full.
    pub fn keep_name(&mut self, directory: u64, name: &str, found: Option<&Node>, asked: Tick) -> bool {
        let may_keep = self.may_keep(directory, directory, asked);
        if may_keep && self.name(directory, name).is_none() {
            self.set_name(
                directory,
                name,
                Some(found.map(|node| ReaddirEntry::of(node.inode, node))),
            );
        }
        // Do not replace cached attributes. They are equally current, and the kernel's pages are tied to their version
        // number.
        if let Some(node) = found.filter(|node| self.node(node.inode).is_none()) {
            self.keep_node(directory, node, asked);
        }
        may_keep
    }

    /// Caches one page of a listing: the entries `nodes`, which follow the name `after`.
    pub fn keep_page(&mut self, directory: u64, after: &str, is_last: bool, nodes: &[Node], asked: Tick) {
        let has_all = self.may_keep(directory, directory, asked)
            && nodes
                .iter()
                .all(|node| self.keep_name(directory, &node.name, Some(node), asked));
        if let Some(known) = self
            .directory(directory)
            .filter(|known| has_all && known.is_listed(after))
        {
            known.listed = nodes
                .last()
                .map_or(after, |node| &node.name)
                .max(&known.listed)
                .to_owned();
            known.is_complete |= is_last;
        }
    }

    /// Returns up to `most` known directories below `top`, in depth-first order.
    pub fn subdirectories(&self, top: u64, most: usize) -> Vec<u64> {
        let mut found = Vec::new();
        let mut next = vec![top];
        while found.len() <= most
            && let Some(directory) = next.pop()
        {
            let entries = self
                .peek(directory)
                .into_iter()
                .flat_map(|it| it.names.values().rev().flatten());
            next.extend(
                entries
                    .filter(|it| it.kind == FileType::Directory)
                    .map(|it| it.number),
            );
            found.push(directory);
        }
        found.split_off(1)
    }

    /// Returns whether the cache is so full that directories must be evicted.
    pub fn is_crowded(&self) -> bool {
        self.bytes >= MAX_BYTES / 4 * 3 || self.directories.len() >= MAX_DIRECTORIES
    }

    /// Returns the directories to evict: the least recently used quarter, if the cache is too full.
    pub fn surplus(&self) -> Vec<u64> {
        if !self.is_crowded() {
            return Vec::new();
        }
        let mut all = Vec::from_iter(
            self.directories
                .iter()
                .map(|(directory, it)| (it.used, *directory)),
        );
        all.sort_unstable();
        all[..all.len().div_ceil(4)]
            .iter()
            .map(|(_, directory)| *directory)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_dropped_if_a_change_or_a_gap_in_the_lease_overlaps_it() {
        let page = [Node {
            name: "f".to_owned(),
            inode: 7,
            ..Node::default()
        }];
        let kept_after = |meanwhile: fn(&mut Cache)| {
            let mut cache = Cache::default();
            cache.open(1);
            let asked = cache.tick();
            meanwhile(&mut cache);
            cache.keep_page(1, "", true, &page, asked);
            let kept = (cache.name(1, "missing").is_some(), cache.node(7).is_some());
            cache.close(1);
            assert_eq!((cache.bytes, cache.nodes.len()), (0, 0));
            kept
        };
        assert_eq!(kept_after(|_| ()), (true, true));
        assert_eq!(kept_after(|cache| cache.begin_change(7)), (true, false));
        assert_eq!(kept_after(|cache| cache.end_change(7)), (true, false));
        assert_eq!(kept_after(|cache| cache.end_change(1)), (false, false));
        assert_eq!(
            kept_after(|cache| {
                cache.close(1);
                cache.open(1);
            }),
            (false, false)
        );
    }
}
