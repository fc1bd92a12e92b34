//! The sequential specification of a small directory, written from the contract: the answer and the effect of each
//! operation when no other operation runs.
//!
//! The server chooses inode and block numbers. A client whose request got no answer does not learn them. So a number
//! in the model may be open until the first answer that names it. A state with open numbers stands for all states
//! that differ only in these numbers.

mod names;

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Answer, Attributes, Op, Outcome, Record, Refused};

/// The default size of a block, in bytes.
pub const BLOCK: u64 = 4 << 20;

/// The state of a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    tree: Tree,
    /// The inode numbers of deleted files. No other file ever gets them.
    dead: BTreeSet<u64>,
    /// By name: what ended last. Only entries of the unit's own directory, and only if some operation is a restore:
    /// without the past, fewer states differ.
    past: Option<BTreeMap<String, Node>>,
}

/// The entries of a directory by name.
pub type Tree = BTreeMap<String, Node>;

/// An entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Node {
    /// A file.
    File(File),
    /// A directory and its entries.
    Directory(Tree),
}

/// A file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct File {
    inode: Option<u64>,
    size: u64,
    md5: String,
    blocks: Blocks,
    /// As the service `minfs.v1` names it.
    version: Option<u64>,
    /// Allocations that are not finalized, oldest first. They do not change the content.
    open: Vec<Allocation>,
}

/// Blocks for new content.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Allocation {
    /// The bytes that the client asked for.
    size: u64,
    blocks: Blocks,
}

/// The most open allocations of one file.
const OPEN_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Blocks {
    These(Vec<u64>),
    /// So many. No answer named them yet.
    Unknown {
        count: u64,
    },
}

impl Default for Blocks {
    fn default() -> Self {
        Blocks::These(Vec::new())
    }
}

/// Whether an operation and its outcome fit a state, and the state afterwards.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// It does not fit.
    Impossible,
    /// It fits and changes nothing, here or in any other place where it has this outcome.
    Same,
    /// It fits and leads to this state.
    To(State),
}

/// The known part of an outcome: the answer, the refusal, or nothing.
type Told<'a> = Option<Result<&'a Answer, Refused>>;

/// Applies an operation to `state`. An unknown outcome fits any state; `Same` then means that the operation would
/// change nothing.
pub fn step(state: &State, op: &Op, outcome: &Outcome) -> Step {
    let told: Told<'_> = match outcome {
        Outcome::Ok(answer) => Some(Ok(answer)),
        Outcome::Refused(refused) => Some(Err(*refused)),
        Outcome::Unknown => None,
        // The server promised that nothing happened. So the operation never has a place in the order.
        Outcome::NotDone => return Step::Impossible,
    };
    if let Some(fits) = looks(&state.tree, op, told) {
        return if fits { Step::Same } else { Step::Impossible };
    }
    let mut after = state.clone();
    // An exchange of two equal files changes nothing, but it may in another place. So may a restore, or a resize.
    let elsewhere =
        told.is_some() && matches!(op, Op::Rename { .. } | Op::Restore { .. } | Op::Resize { .. });
    match (perform(&mut after, op, told), told) {
        (Err(_), None) => Step::Same,
        (Err(refused), Some(Err(told))) if refused == told => Step::Same,
        (Ok(true), None | Some(Ok(_))) if after == *state && !elsewhere => Step::Same,
        (Ok(true), None | Some(Ok(_))) => Step::To(after),
        (Ok(_) | Err(_), _) => Step::Impossible,
    }
}

/// Whether the answer to a read fits, when it settles no open number. `None` for all other operations.
fn looks(tree: &Tree, op: &Op, told: Told<'_>) -> Option<bool> {
    let result: Result<Answer, Refused> = match op {
        Op::List { path } => match find(tree, path) {
            None => Err(Refused::NotFound),
            Some(Found::File) => Err(Refused::FailedPrecondition),
            Some(Found::Directory(tree)) => Ok(Answer::Entries(
                tree.iter()
                    .map(|(name, node)| (name.clone(), attributes(node)))
                    .collect(),
            )),
        },
        Op::Stat { path } => match find(tree, path) {
            None => Err(Refused::NotFound),
            Some(Found::Directory(tree)) => Ok(Answer::Found(Attributes {
                directory: true,
                size: size_of(tree),
                md5: String::new(),
                blocks: Some(Vec::new()),
            })),
            Some(Found::File) => return None,
        },
        Op::Create { .. }
        | Op::Delete { .. }
        | Op::Blocks { .. }
        | Op::Allocate { .. }
        | Op::Finalize { .. }
        | Op::Rename { .. }
        | Op::Copy { .. }
        | Op::Restore { .. }
        | Op::Version { .. }
        | Op::Resize { .. }
        | Op::Write { .. } => return None,
    };
    Some(match (result, told) {
        (_, None) => true,
        (Ok(answer), Some(Ok(told))) => answer == *told,
        (Err(refused), Some(Err(told))) => refused == told,
        (Ok(_), Some(Err(_))) | (Err(_), Some(Ok(_))) => false,
    })
}

/// Applies the operation. Returns false when the result cannot be the answer that the client got.
fn perform(state: &mut State, op: &Op, told: Told<'_>) -> Result<bool, Refused> {
    let State { tree, dead, .. } = state;
    let done = matches!(told, None | Some(Ok(Answer::Done)));
    match op {
        Op::Create { path, directory } => {
            let (parent, name) = parent(tree, path)?;
            if parent.contains_key(name) {
                return Err(Refused::AlreadyExists);
            }
            let node = if *directory {
                Node::Directory(Tree::new())
            } else {
                Node::File(File::default())
            };
            parent.insert(name.to_owned(), node);
            Ok(done)
        }
        Op::Delete { path, recursive } => {
            let (parent, name) = parent(tree, path).map_err(|_| Refused::NotFound)?;
            if let Some(Node::Directory(below)) = parent.get(name)
                && !below.is_empty()
                && !recursive
            {
                return Err(Refused::FailedPrecondition);
            }
            let old = parent.remove(name).ok_or(Refused::NotFound)?;
            state.ends(path, &old);
            Ok(done)
        }
        Op::Allocate { path, size } => {
            let (parent, name) = parent(tree, path)?;
            let node = parent
                .entry(name.to_owned())
                .or_insert_with(|| Node::File(File::default()));
            let Node::File(file) = node else {
                return Err(Refused::FailedPrecondition);
            };
            let of_size = file.open.iter().position(|allocation| allocation.size == *size);
            // The file's own size asks for the present blocks.
            let blocks = if file.size == *size {
                None
            } else if of_size.is_some() {
                of_size
            } else if file.open.len() >= OPEN_MAX {
                return Err(Refused::FailedPrecondition);
            } else {
                let count = size.div_ceil(BLOCK);
                file.open.push(Allocation {
                    size: *size,
                    blocks: Blocks::Unknown { count },
                });
                Some(file.open.len() - 1)
            };
            Ok(match told {
                None => true,
                Some(Ok(Answer::Blocks { inode, blocks: named })) => {
                    file.has(*inode, dead)
                        && match blocks {
                            Some(open) => file.open[open].blocks.are(named),
                            None => file.blocks.are(named),
                        }
                }
                Some(_) => false,
            })
        }
        Op::Finalize {
            path,
            inode,
            size,
            md5,
        } => {
            let (parent, name) = parent(tree, path).map_err(|_| Refused::NotFound)?;
            let file = match parent.get_mut(name) {
                None => return Err(Refused::NotFound),
                Some(Node::Directory(_)) => return Err(Refused::FailedPrecondition),
                Some(Node::File(file)) => file,
            };
            // A file with an open number may be another file. So this answer settles nothing.
            let another = file.inode.is_none() && matches!(told, Some(Err(_)));
            let old = file.clone();
            if another || !file.has(*inode, dead) || !file.finalize(*size) {
                return Err(Refused::FailedPrecondition);
            }
            file.md5.clone_from(md5);
            file.version = None;
            state.replaced(path, old);
            Ok(done)
        }
        Op::Stat { path } => {
            let (parent, name) = parent(tree, path).map_err(|_| Refused::NotFound)?;
            let Some(Node::File(file)) = parent.get_mut(name) else {
                return Err(Refused::NotFound);
            };
            Ok(match told {
                None => true,
                Some(Ok(Answer::Found(seen))) => {
                    let blocks = seen.blocks.as_deref().unwrap_or_default();
                    !seen.directory
                        && seen.size == file.size
                        && seen.md5 == file.md5
                        && file.blocks.are(blocks)
                }
                Some(_) => false,
            })
        }
        Op::Blocks { path } => {
            let (parent, name) = parent(tree, path).map_err(|_| Refused::NotFound)?;
            let file = match parent.get_mut(name) {
                None => return Err(Refused::NotFound),
                Some(Node::Directory(_)) => return Err(Refused::FailedPrecondition),
                Some(Node::File(file)) => file,
            };
            Ok(match told {
                None => true,
                Some(Ok(Answer::Blocks { inode, blocks })) => {
                    file.has(*inode, dead) && file.blocks.are(blocks)
                }
                Some(_) => false,
            })
        }
        Op::Resize { path, size } => match parent(tree, path).map(|(parent, name)| parent.get_mut(name))? {
            Some(Node::File(file)) => {
                file.size = *size;
                Ok(done)
            }
            Some(Node::Directory(_)) => Err(Refused::FailedPrecondition),
            None => Err(Refused::NotFound),
        },
        // `looks` has handled these operations.
        Op::List { .. } => Ok(true),
        Op::Rename { .. } | Op::Copy { .. } | Op::Restore { .. } | Op::Version { .. } | Op::Write { .. } => {
            names::perform(state, op, told)
        }
    }
}

impl File {
    /// Whether this can be the file's number. Settles an open number.
    fn has(&mut self, inode: u64, dead: &BTreeSet<u64>) -> bool {
        !dead.contains(&inode) && *self.inode.get_or_insert(inode) == inode
    }

    /// Makes blocks of this size the content. The rule that chooses them is in `docs/decisions/0006-staged-writes.md`.
    /// Returns false when no blocks fit.
    fn finalize(&mut self, size: u64) -> bool {
        // `max_by_key` returns the last of equal elements, which is the newest.
        let allocations = self.open.iter().enumerate();
        let best = allocations.max_by_key(|(_, open)| (open.size == size, open.size >= size));
        let Some((at, open)) = best else {
            return size == self.size;
        };
        if open.size != size && self.size == size && self.blocks.count() > 0 {
            return true;
        }
        if size > open.blocks.count() * BLOCK {
            return false;
        }
        self.blocks = self.open.remove(at).blocks;
        self.blocks.keep(size.div_ceil(BLOCK));
        self.size = size;
        true
    }
}

impl Blocks {
    /// Whether these may be the blocks. From then on they are.
    fn are(&mut self, named: &[u64]) -> bool {
        match self {
            Blocks::These(these) => these == named,
            Blocks::Unknown { count } if *count == named.len() as u64 => {
                *self = Blocks::These(named.to_vec());
                true
            }
            Blocks::Unknown { .. } => false,
        }
    }

    fn count(&self) -> u64 {
        match self {
            Blocks::These(these) => these.len() as u64,
            Blocks::Unknown { count } => *count,
        }
    }

    /// Frees the blocks after the first `most`.
    fn keep(&mut self, most: u64) {
        match self {
            Blocks::These(these) => these.truncate(most as usize),
            Blocks::Unknown { .. } if most == 0 => *self = Blocks::default(),
            Blocks::Unknown { count } => *count = most.min(*count),
        }
    }
}

enum Found<'t> {
    File,
    Directory(&'t Tree),
}

fn find<'t>(tree: &'t Tree, path: &str) -> Option<Found<'t>> {
    let mut at = tree;
    let mut names = path.split('/').filter(|name| !name.is_empty()).peekable();
    while let Some(name) = names.next() {
        match at.get(name)? {
            Node::Directory(below) => at = below,
            Node::File(_) if names.peek().is_none() => return Some(Found::File),
            Node::File(_) => return None,
        }
    }
    Some(Found::Directory(at))
}

/// Adds the numbers of all files in `node` to the deleted ones.
fn bury(node: &Node, dead: &mut BTreeSet<u64>) {
    match node {
        Node::File(file) => dead.extend(file.inode),
        Node::Directory(below) => below.values().for_each(|node| bury(node, dead)),
    }
}

/// The directory that contains `path`, and the name in it. Otherwise the refusal that a create gets.
fn parent<'t, 'p>(tree: &'t mut Tree, path: &'p str) -> Result<(&'t mut Tree, &'p str), Refused> {
    let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
    let mut at = tree;
    for name in above.split('/').filter(|name| !name.is_empty()) {
        match at.get_mut(name) {
            None => return Err(Refused::NotFound),
            Some(Node::File(_)) => return Err(Refused::FailedPrecondition),
            Some(Node::Directory(below)) => at = below,
        }
    }
    Ok((at, name))
}

/// The attributes that a listing shows.
fn attributes(node: &Node) -> Attributes {
    let (directory, size, md5) = match node {
        Node::File(file) => (false, file.size, file.md5.clone()),
        Node::Directory(tree) => (true, size_of(tree), String::new()),
    };
    Attributes {
        directory,
        size,
        md5,
        blocks: None,
    }
}

fn size_of(tree: &Tree) -> u64 {
    tree.values()
        .map(|node| match node {
            Node::File(file) => file.size,
            Node::Directory(below) => size_of(below),
        })
        .sum()
}

impl State {
    /// An empty directory. It has a past if something is restored in it.
    pub fn empty(with_past: bool) -> State {
        State {
            past: with_past.then(BTreeMap::new),
            ..State::default()
        }
    }

    /// The state before all operations of a unit.
    pub fn before(records: &[Record]) -> State {
        State::empty(
            records
                .iter()
                .any(|record| matches!(record.op, Op::Restore { .. })),
        )
    }

    /// The possible answers with content of a server in this state. `next` is its next free number. Tests use it to
    /// generate histories.
    pub fn answers(&self, op: &Op, next: u64) -> Vec<Outcome> {
        let answer = match op {
            Op::Create { .. }
            | Op::Delete { .. }
            | Op::Finalize { .. }
            | Op::Rename { .. }
            | Op::Resize { .. }
            | Op::Restore { .. } => return vec![],
            Op::Copy { .. } => Answer::Copied { inode: next },
            Op::Write { .. } => Answer::Version(Some(next)),
            Op::Version { path } => {
                let mut tree = self.tree.clone();
                let found = parent(&mut tree, path).ok();
                match found.and_then(|(parent, name)| parent.get(name)) {
                    Some(Node::File(file)) => Answer::Version(file.version.or(Some(next))),
                    Some(Node::Directory(_)) | None => Answer::Version(None),
                }
            }
            Op::List { path } => match find(&self.tree, path) {
                Some(Found::Directory(tree)) => Answer::Entries(
                    tree.iter()
                        .map(|(name, node)| (name.clone(), attributes(node)))
                        .collect(),
                ),
                Some(Found::File) | None => return vec![],
            },
            Op::Stat { path } | Op::Blocks { path } | Op::Allocate { path, .. } => {
                let mut tree = self.tree.clone();
                let found = parent(&mut tree, path)
                    .ok()
                    .and_then(|(parent, name)| parent.get(name));
                let file = match found {
                    Some(Node::File(file)) => file.clone(),
                    Some(node @ Node::Directory(_)) => {
                        let mut directory = attributes(node);
                        directory.blocks = Some(Vec::new());
                        return vec![Outcome::Ok(Answer::Found(directory))];
                    }
                    None => File::default(),
                };
                let blocks = match op {
                    Op::Allocate { size, .. } if file.size != *size => {
                        let same = file.open.iter().find(|open| open.size == *size);
                        let count = size.div_ceil(BLOCK);
                        same.map_or(Blocks::Unknown { count }, |open| open.blocks.clone())
                    }
                    _ => file.blocks.clone(),
                };
                let blocks = match blocks {
                    Blocks::These(these) => these,
                    Blocks::Unknown { count } => (next..next + count).collect(),
                };
                match op {
                    Op::Stat { .. } => Answer::Found(Attributes {
                        directory: false,
                        size: file.size,
                        md5: file.md5,
                        blocks: Some(blocks),
                    }),
                    _ => Answer::Blocks {
                        inode: file.inode.unwrap_or(next),
                        blocks,
                    },
                }
            }
        };
        vec![Outcome::Ok(answer)]
    }
}
