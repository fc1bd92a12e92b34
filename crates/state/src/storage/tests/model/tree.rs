//! The model's tree. A change makes a new tree that shares with the old one what is the same. So the model can keep the
//! tree of every moment.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use minfs_proto::ids::{BlockId, InodeId};

use crate::domain::command::{AttributeChange, RefusalKind, Target};
use crate::domain::state::{
    Attributes, Checksums, Entry, EntryKind, Origin, Piece, Quota, Right, Stamp, Totals,
};

/// The names from the root to something, without links.
pub type Way = Vec<String>;

#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    pub inode: u64,
    pub since: Stamp,
    pub mtime: i64,
    pub attributes: Attributes,
    pub kind: Kind,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    File(Content),
    Link(String),
    Directory(Folder),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Content {
    pub size: u64,
    pub checksums: Checksums,
    pub blocks: Vec<Block>,
}

/// One block of a file.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Block {
    pub number: u64,
    pub bytes: u64,
    /// The most bytes that it could have.
    pub room: u64,
}

impl Content {
    /// Ranges of numbers that follow each other.
    fn pieces(&self) -> Vec<Piece> {
        let mut pieces: Vec<Piece> = Vec::new();
        for block in &self.blocks {
            match pieces.last_mut() {
                Some(last) if last.first.0 + last.count == block.number => last.count += 1,
                _ => pieces.push(Piece {
                    first: BlockId(block.number),
                    count: 1,
                }),
            }
        }
        pieces
    }

    /// Whether somebody who knows the size of the first block's room does not find every byte.
    fn is_uneven(&self) -> bool {
        let Some((last, before)) = self.blocks.split_last() else {
            return false;
        };
        let room = self.blocks[0].room;
        last.bytes > room || before.iter().any(|block| block.bytes != room)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Folder {
    /// The last change of the list of children.
    pub mtime: i64,
    pub quota: Quota,
    pub keeps_versions: bool,
    pub children: BTreeMap<String, Rc<Node>>,
}

impl Node {
    pub fn new(inode: u64, since: Stamp, mtime: i64, kind: Kind) -> Self {
        let mode = match kind {
            Kind::File(_) => 0o644,
            Kind::Link(_) => 0o777,
            Kind::Directory(_) => 0o755,
        };
        Node {
            inode,
            since,
            mtime,
            attributes: Attributes {
                mode,
                ..Attributes::new_for(&EntryKind::Directory)
            },
            kind,
        }
    }

    /// [`Self::entry`] with the creation time, author and origin of `real`. The model has none.
    pub fn entry_beside(&self, real: &Entry) -> Entry {
        let mut entry = self.entry();
        entry.origin = real.origin;
        entry.attributes.created = real.attributes.created;
        entry.attributes.author.clone_from(&real.attributes.author);
        entry
    }

    /// Converts this node to the entry that the state stores, without open writes and without an origin.
    pub fn entry(&self) -> Entry {
        Entry {
            inode: InodeId(self.inode),
            since: self.since,
            mtime_ms: self.mtime,
            size: self.content().size,
            attributes: self.attributes.clone(),
            origin: Origin::default(),
            kind: match &self.kind {
                Kind::Directory(_) => EntryKind::Directory,
                Kind::Link(to) => EntryKind::Symlink { target: to.clone() },
                Kind::File(content) => EntryKind::File {
                    checksums: content.checksums.clone(),
                    pieces: content.pieces(),
                    uneven: content.is_uneven(),
                    open: Vec::new(),
                },
            },
        }
    }

    pub fn folder(&self) -> Option<&Folder> {
        match &self.kind {
            Kind::Directory(folder) => Some(folder),
            Kind::File(_) | Kind::Link(_) => None,
        }
    }

    pub fn is_directory(&self) -> bool {
        self.folder().is_some()
    }

    pub fn content(&self) -> Content {
        match &self.kind {
            Kind::File(content) => content.clone(),
            Kind::Link(_) | Kind::Directory(_) => Content::default(),
        }
    }

    /// What is below a directory.
    pub fn totals(&self) -> Totals {
        let children = self
            .folder()
            .into_iter()
            .flat_map(|folder| folder.children.values());
        children.fold(Totals::default(), |sum, child| {
            let below = child.totals();
            Totals {
                bytes: sum.bytes + below.bytes + child.content().size,
                files: sum.files + below.files + 1,
            }
        })
    }

    /// Everything below a directory.
    pub fn all(&self) -> Vec<(Way, Rc<Node>)> {
        fn collect(node: &Node, way: &Way, into: &mut Vec<(Way, Rc<Node>)>) {
            for (name, child) in node.folder().into_iter().flat_map(|folder| &folder.children) {
                let way = [way.as_slice(), std::slice::from_ref(name)].concat();
                into.push((way.clone(), child.clone()));
                collect(child, &way, into);
            }
        }
        let mut all = Vec::new();
        collect(self, &Way::new(), &mut all);
        all
    }

    /// The node with this inode: this one, or one below it.
    pub fn find(&self, inode: u64) -> Option<&Node> {
        if self.inode == inode {
            return Some(self);
        }
        let mut children = self.folder()?.children.values();
        children.find_map(|child| child.find(inode))
    }

    /// Whether a file has this block.
    pub fn has_block(&self, number: u64) -> bool {
        let mut children = self
            .folder()
            .into_iter()
            .flat_map(|folder| folder.children.values());
        let has = |block: &Block| block.number == number;
        self.content().blocks.iter().any(has) || children.any(|child| child.has_block(number))
    }

    pub fn change_attributes(&mut self, change: &AttributeChange) {
        let Attributes {
            mode,
            uid,
            gid,
            extended,
            ..
        } = &mut self.attributes;
        *mode = change.mode.unwrap_or(*mode);
        *uid = change.uid.unwrap_or(*uid);
        *gid = change.gid.unwrap_or(*gid);
        for (name, value) in &change.extended {
            extended.remove(name);
            extended.extend(value.clone().map(|value| (name.clone(), value)));
        }
        self.mtime = change.mtime_ms.unwrap_or(self.mtime);
    }
}

pub fn get<'t>(root: &'t Rc<Node>, way: &[String]) -> Option<&'t Rc<Node>> {
    way.iter()
        .try_fold(root, |node, name| node.folder()?.children.get(name))
}

/// The node at `way`, which must exist, to change it.
pub fn edit<'t>(root: &'t mut Rc<Node>, way: &[String]) -> &'t mut Node {
    way.iter().fold(Rc::make_mut(root), |node, name| {
        Rc::make_mut(edit_folder(node).children.get_mut(name).unwrap())
    })
}

pub fn edit_folder(node: &mut Node) -> &mut Folder {
    match &mut node.kind {
        Kind::Directory(folder) => folder,
        other => panic!("{other:?} is no directory"),
    }
}

/// The way to a directory.
fn way_to(root: &Rc<Node>, directory: InodeId) -> Option<Way> {
    if directory.0 == root.inode {
        return Some(Way::new());
    }
    let mut directories = root.all().into_iter().filter(|(_, node)| node.is_directory());
    let found = directories.find(|(_, node)| node.inode == directory.0);
    found.map(|(way, _)| way)
}

/// Says whether `node`, which is `name` in a directory, may be used so. `None` as name: the directory itself. `None` as right:
/// to see that it is there.
type Allows<'a> = dyn Fn(u64, Option<&str>, Option<&Node>, Option<Right>) -> bool + 'a;

/// What a walk needs to be allowed.
pub struct Demands<'a> {
    pub need: Option<Right>,
    pub is_past: bool,
    pub allows: &'a Allows<'a>,
}

/// The way that a target means. Its last name may be missing.
pub fn way_of(
    root: &Rc<Node>,
    target: &Target,
    follow_last: bool,
    demands: &Demands<'_>,
) -> Result<Way, RefusalKind> {
    let Demands {
        need,
        is_past,
        allows,
    } = demands;
    // What is missing is told only to those who would see it.
    let failed = |kind, directory: u64, name: Option<&str>| {
        if allows(directory, name, None, None) {
            Err(kind)
        } else {
            Err(RefusalKind::PermissionDenied)
        }
    };
    let Some(mut way) = way_to(root, target.directory) else {
        return failed(RefusalKind::NotFound, target.directory.0, None);
    };
    let mut rest: VecDeque<String> = target.path.names().map(str::to_owned).collect();
    let mut links = 0;
    while let Some(name) = rest.pop_front() {
        if name == ".." {
            if !allows(get(root, &way).unwrap().inode, None, None, None) {
                return Err(RefusalKind::PermissionDenied);
            }
            way.pop();
            continue;
        }
        let directory = get(root, &way).unwrap().inode;
        way.push(name.clone());
        let node = get(root, &way).cloned();
        let node = node.as_deref();
        let follows = matches!(
            node,
            Some(Node {
                kind: Kind::Link(_),
                ..
            })
        ) && (follow_last || !rest.is_empty());
        if (follows || *is_past) && !allows(directory, Some(&name), node, None) {
            return Err(RefusalKind::PermissionDenied);
        }
        match node.map(|node| &node.kind) {
            Some(Kind::Link(to)) if follows => {
                links += 1;
                if links > 40 {
                    return failed(RefusalKind::FailedPrecondition, directory, None);
                }
                way.pop();
                if to.starts_with('/') {
                    way.clear();
                }
                let parts: Vec<&str> = to.split('/').filter(|part| !["", "."].contains(part)).collect();
                for part in parts.into_iter().rev() {
                    rest.push_front(part.to_owned());
                }
            }
            _ if rest.is_empty() => {
                return if allows(directory, Some(&name), node, *need) {
                    Ok(way)
                } else {
                    Err(RefusalKind::PermissionDenied)
                };
            }
            Some(Kind::Directory(_)) => {}
            None => return failed(RefusalKind::NotFound, directory, Some(&name)),
            Some(Kind::File(_) | Kind::Link(_)) => {
                return failed(RefusalKind::FailedPrecondition, directory, Some(&name));
            }
        }
    }
    let node = get(root, &way).unwrap();
    if !allows(node.inode, None, Some(node), *need) {
        return Err(RefusalKind::PermissionDenied);
    }
    Ok(way)
}
