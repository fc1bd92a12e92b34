//! Describes how a change affects the cache, and decides whether the servers are certain to accept the change.
//!
//! Only the servers assign real version numbers. So the cache gives a new file a placeholder version, which stays until
//! the content changes. Placeholders are much smaller than any real version, so the two cannot collide.

use fuser::FileType;
use minfs_client::proto::path::MAX_NAME_BYTES;
use minfs_client::proto::v1::{Expected, Handle, SetInode, Time};
use minfs_client::{Kind, Node, Replace};

use super::cache::{Cache, Tick};
use crate::attributes::{keep_atime, set_written};
use crate::inodes::ChildName;
use crate::names::listing::ReaddirEntry;

/// The maximum number of directory levels through which a write lease is inherited. This keeps a queued `mkdir` within
/// the servers' depth limit.
const MAX_LEVELS: u32 = 32;

/// A creation is queued only if its inherited ACLs take at most this many bytes, which is within the servers' limit.
const MAX_INHERITED: usize = 16 << 10;

/// A directory entry that a change creates, removes or replaces.
#[derive(Clone)]
pub(crate) struct Name {
    /// The inode of the parent directory.
    pub(crate) directory: u64,
    pub(crate) place: ChildName,
    /// The inode that the name last referred to, if any.
    pub(crate) inode: Option<u64>,
}

pub(crate) enum Effect {
    Create(Name, Box<Node>),
    /// A hard link: the new name, and the inode that it refers to.
    Link(Name, u64),
    Remove(Name),
    Rename(Name, Name, Replace),
    /// A rename that leaves a whiteout device file at the old name (`RENAME_WHITEOUT`).
    Whiteout(Name, Name),
    /// A change of attributes: the inode, its parent directory if known, and the new values.
    Set(u64, Option<u64>, Box<SetInode>),
}

/// Returns the parent directory of a cached file, provided that the file has no further hard links and no S3 object
/// lock.
fn plain_file(cache: &Cache, inode: u64) -> Option<u64> {
    let (directory, node) = cache.node(inode)?;
    (node.kind() != Kind::Directory && node.links.is_none() && node.object_lock.is_none())
        .then_some(directory)
}

/// Like `plain_file`, but also requires the handle to contain the file's current name. The servers may not find a file
/// by an old name.
pub(super) fn plain_handle(cache: &Cache, file: &Handle) -> Option<u64> {
    let target = file.target.as_ref()?;
    if cache.name(target.directory, &target.path)??.number != file.inode {
        return None;
    }
    plain_file(cache, file.inode)
}

impl Name {
    fn entry<'c>(&self, cache: &'c Cache) -> Option<Option<&'c ReaddirEntry>> {
        cache.name(self.directory, &self.place.name)
    }

    fn is_plain(&self, cache: &Cache) -> bool {
        let is_known = self
            .entry(cache)
            .is_some_and(|entry| entry.map(|it| it.number) == self.inode);
        is_known && self.place.whole.is_none() && self.place.name.len() <= MAX_NAME_BYTES
    }

    /// Updates this name in the cache. `new` is `Some(None)` if the name was removed, and `None` if the result is
    /// unknown. Returns whether the parent directory is cached.
    fn set(&self, cache: &mut Cache, new: Option<Option<ReaddirEntry>>, (time, began): (Time, Tick)) -> bool {
        if !cache.is_held_since(self.directory, began) {
            return false;
        }
        let count =
            |entry: Option<&ReaddirEntry>| i64::from(entry.is_some_and(|it| it.kind == FileType::Directory));
        let more = new
            .as_ref()
            .zip(self.entry(cache))
            .map(|(new, old)| count(new.as_ref()) - count(old));
        match cache.node_mut(self.directory).zip(more) {
            Some((node, more)) => {
                set_written(node, time);
                node.links = node.links.map(|links| links.saturating_add_signed(more));
            }
            None => drop(cache.take_node(self.directory)),
        }
        let named = |entry| ReaddirEntry {
            name: self.place.local_name(),
            ..entry
        };
        cache.set_name(self.directory, &self.place.name, new.map(|new| new.map(named)));
        true
    }
}

impl Effect {
    pub(super) fn names(&self) -> Vec<&Name> {
        match self {
            Effect::Create(name, _) | Effect::Link(name, _) | Effect::Remove(name) => vec![name],
            Effect::Rename(from, to, _) | Effect::Whiteout(from, to) => vec![from, to],
            Effect::Set(..) => Vec::new(),
        }
    }

    /// Returns the existing inodes that this change modifies, including the parent directories of the affected names.
    pub(super) fn inodes(&self) -> Vec<u64> {
        let own = match self {
            Effect::Link(_, inode) | Effect::Set(inode, ..) => Some(*inode),
            Effect::Create(..) | Effect::Remove(_) | Effect::Rename(..) | Effect::Whiteout(..) => None,
        };
        self.names()
            .iter()
            .flat_map(|name| [Some(name.directory), name.inode])
            .chain([own])
            .flatten()
            .collect()
    }

    /// Returns the directories whose write leases are needed to queue this change. Returns `None` if the servers might
    /// reject the change even with those leases.
    pub(super) fn needs(&self, cache: &Cache) -> Option<Vec<u64>> {
        if !self.names().iter().all(|name| name.is_plain(cache)) {
            return None;
        }
        let is_file = |inode| plain_file(cache, inode).is_some();
        match self {
            Effect::Create(name, node) => {
                let is_shallow = cache.peek(name.directory)?.writing.level < MAX_LEVELS;
                let is_small = node.extended.values().map(Vec::len).sum::<usize>() <= MAX_INHERITED;
                (name.inode.is_none() && is_shallow && is_small).then(|| vec![name.directory])
            }
            Effect::Remove(name) if is_file(name.inode?) => Some(vec![name.directory]),
            Effect::Remove(name) => {
                let inside = cache.peek(name.inode?)?;
                (inside.is_complete && inside.behind("").next().is_none())
                    .then_some(vec![name.directory, name.inode?])
            }
            Effect::Rename(from, to, replace) => {
                let is_free = match to.inode {
                    Some(old) => *replace == Replace::Yes && is_file(old) && from.inode != to.inode,
                    None => *replace != Replace::Exchange,
                };
                (is_free && is_file(from.inode?)).then(|| vec![from.directory, to.directory])
            }
            Effect::Set(inode, parent, set) => {
                set.attributes
                    .as_ref()
                    .filter(|it| it.set_extended.is_empty() && it.remove_extended.is_empty())?;
                if let Some(directory) = plain_handle(cache, set.file.as_ref()?) {
                    return Some(vec![directory]);
                }
                let (own, node) = cache.node(*inode)?;
                (own == *inode && cache.name((*parent)?, &node.name)??.number == own)
                    .then_some(vec![(*parent)?, own])
            }
            Effect::Link(..) | Effect::Whiteout(..) => None,
        }
    }

    /// Returns whether the cached state satisfies the preconditions in `expected`. If it does not, the change must wait
    /// for the servers.
    pub(super) fn meets(&self, cache: &Cache, expected: Expected) -> bool {
        if let (Effect::Set(inode, ..), Some(_)) = (self, expected.mode.or(expected.owner)) {
            return cache.node(*inode).is_some_and(|(_, node)| {
                expected.mode.is_none_or(|mode| mode == node.mode)
                    && expected.owner.is_none_or(|uid| uid == node.uid)
            });
        }
        let names = self.names();
        let [first, second] = [0, 1].map(|n| names.get(n).and_then(|name| name.entry(cache)?));
        first.is_none_or(|it| {
            expected
                .is_directory
                .is_none_or(|is| is == (it.kind == FileType::Directory))
                && expected.inode.is_none_or(|inode| inode == it.number)
        }) && second.is_none_or(|it| expected.replaced.is_none_or(|inode| inode == it.number))
    }

    /// Applies a committed or queued change to the cache. `when` contains the change's timestamp, and the value of the
    /// cache's logical clock when the change began.
    pub(super) fn apply(&self, cache: &mut Cache, when: (Time, Tick), is_queued: bool) {
        match self {
            Effect::Create(name, node) => {
                let is_cached = name.set(cache, Some(Some(ReaddirEntry::of(node.inode, node))), when);
                let node = Node {
                    version: cache.tick(),
                    ..(**node).clone()
                };
                match node.kind() {
                    Kind::Directory if is_queued => cache.set_node(node.inode, node),
                    Kind::File | Kind::Symlink if is_cached => cache.set_node(name.directory, node),
                    Kind::Directory | Kind::File | Kind::Symlink => {}
                }
            }
            Effect::Link(name, inode) => {
                let entry = cache
                    .take_node(*inode)
                    .map(|node| Some(ReaddirEntry::of(*inode, &node)));
                name.set(cache, entry, when);
            }
            Effect::Remove(name) => {
                name.inode.map(|inode| cache.take_node(inode));
                name.set(cache, Some(None), when);
            }
            Effect::Rename(from, to, replace) => {
                let [moved, other] =
                    [from, to].map(|name| name.entry(cache).map(Option::<&ReaddirEntry>::cloned));
                let [node, _] = [from, to].map(|name| cache.take_node(name.inode?));
                // A rename between two hard links of one file does nothing. The mount can rule that out only if both
                // names are cached.
                let left = other.map(|other| other.filter(|_| *replace == Replace::Exchange));
                from.set(cache, left, when);
                to.set(cache, moved, when);
                if let Some(node) = node.filter(|_| is_queued) {
                    cache.set_node(
                        to.directory,
                        Node {
                            ctime: Some(when.0),
                            ..node
                        },
                    );
                }
            }
            Effect::Whiteout(from, to) => {
                for name in [from, to] {
                    name.inode.map(|inode| cache.take_node(inode));
                    name.set(cache, None, when);
                }
            }
            Effect::Set(inode, _, set) => match cache
                .node_mut(*inode)
                .zip(set.attributes.as_ref())
                .filter(|_| is_queued)
            {
                Some((node, new)) => {
                    node.mode = new.mode.unwrap_or(node.mode);
                    node.uid = new.uid.unwrap_or(node.uid);
                    node.gid = new.gid.unwrap_or(node.gid);
                    if let Some(mtime) = set.mtime {
                        keep_atime(node);
                        set_written(node, mtime);
                    }
                    (node.atime, node.ctime) = (set.atime.or(node.atime), Some(when.0));
                }
                None => drop(cache.take_node(*inode)),
            },
        }
    }
}
