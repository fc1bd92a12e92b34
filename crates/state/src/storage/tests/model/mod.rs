//! A second, simple implementation of the file system's rules, with which the tests compare the real state. The model
//! follows the documentation of the commands. It shares types with `domain`, but no code.
//!
//! Begin reading at [`Model`].
//!
//! - [`tree`] defines the directory tree. The model keeps a copy of the tree for every moment, and answers reads of the
//!   history from those copies.
//! - [`changes`], [`writes`], [`restores`] and [`forever`] implement client operations. [`upkeep`] implements the
//!   cluster's own maintenance commands.
//! - [`rights`] checks permissions, and [`quotas`] checks quotas.
//!
//! The model has no history records, so it does not know how much history the real state has reclaimed.
//! [`Model::observe`] reads that from the tables, and checks that no record that is still needed was removed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use super::soundness::Decoded;
use super::*;
use crate::domain::state::{BlockRun, ServerMode, ServerStatus, Totals, WriteState};

mod changes;
mod forever;
mod quotas;
mod restores;
pub mod rights;
pub mod tree;
mod upkeep;
mod writes;

use rights::Viewer;
use tree::{Folder, Kind, Node, Way};

/// The outcome of a change, or the kind of its refusal.
pub type Answer = Result<Outcome, RefusalKind>;

/// The answers to the changes of a command. A group that was refused as a whole has one.
pub fn answers_of(applied: &Applied) -> Vec<Answer> {
    let answer = |applied: &Applied| applied.clone().map_err(|refusal| refusal.kind);
    match applied {
        Ok(Outcome::Group(answers)) => answers.iter().map(answer).collect(),
        single => vec![answer(single)],
    }
}

const REQUEST_TTL_MS: i64 = 600_000;

/// The end of the first whole minute at or after a moment.
pub fn minute_end(at: Stamp) -> Stamp {
    let ms = (at.0 >> 16).next_multiple_of(60_000);
    Stamp(ms << 16 | 0xffff)
}

/// An allocation that is not finalized.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    pub inode: u64,
    pub size: u64,
    pub since_ms: i64,
    pub run: BlockRun,
    /// Of a staged write: the directory and the name for which it is.
    pub staged: Option<(u64, String)>,
    /// The directories with a quota for which it counts, and with how much.
    pub reserved: Vec<(u64, Totals)>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Server {
    pub id: String,
    pub addr: String,
    pub status: ServerStatus,
    pub own_from: Option<BlockId>,
    pub zone: String,
    pub mode: ServerMode,
}

/// What a change may change. A refused one leaves it as it was.
#[derive(Clone)]
pub struct Present {
    pub tree: Rc<Node>,
    /// By first block.
    pub writes: BTreeMap<u64, Write>,
    pub next_inode: u64,
    pub next_block: u64,
}

/// When a change happens.
#[derive(Clone, Copy)]
struct Moment {
    stamp: Stamp,
    now: i64,
}

struct Request {
    id: RequestId,
    time_ms: i64,
    /// What the client asked for, without the leader's plans.
    asked: Option<Op>,
    answers: Vec<Answer>,
}

pub struct Model {
    pub present: Present,
    /// The tree after each change, oldest first.
    pub trees: Vec<(Stamp, Rc<Node>)>,
    /// Like `trees`, but including what was deleted forever. Shows which versions the state did not have to keep.
    whole_trees: Vec<Rc<Node>>,
    /// The past is readable from here on.
    pub horizon: Stamp,
    pub snapshots: BTreeMap<String, Stamp>,
    /// Directories below which all versions are kept, and since when.
    kept_since: BTreeMap<u64, Stamp>,
    /// DataServer `n` has the index `n - 1`.
    pub servers: Vec<Server>,
    requests: VecDeque<Request>,
    /// The DataServers of each block that a record names.
    pub replicas: BTreeMap<u64, Vec<u32>>,
    /// Directories that were deleted forever.
    pub gone_forever: BTreeSet<u64>,
    /// The tables when they were observed last.
    pub seen: Decoded,
    /// Who asks for the present command.
    viewer: Viewer,
}

impl Model {
    pub fn new(seen: Decoded) -> Self {
        let root = Node::new(1, Stamp(0), 0, Kind::Directory(Folder::default()));
        let tree = Rc::new(root);
        Model {
            trees: vec![(Stamp(0), tree.clone())],
            whole_trees: vec![tree.clone()],
            present: Present {
                tree,
                writes: BTreeMap::new(),
                next_inode: 2,
                next_block: 1,
            },
            horizon: Stamp(0),
            snapshots: BTreeMap::new(),
            kept_since: BTreeMap::new(),
            servers: Vec::new(),
            requests: VecDeque::new(),
            replicas: BTreeMap::new(),
            gone_forever: BTreeSet::new(),
            seen,
            viewer: Viewer::default(),
        }
    }

    /// The tree as it was at a moment.
    pub fn tree_at(&self, at: Stamp) -> &Rc<Node> {
        &self.trees[self.trees.partition_point(|(since, _)| *since <= at) - 1].1
    }

    pub fn last_stamp(&self) -> Stamp {
        self.trees[self.trees.len() - 1].0
    }

    pub fn is_readable(&self, at: Stamp) -> bool {
        at >= self.horizon || self.snapshots.values().any(|snapshot| *snapshot == at)
    }

    /// Whether the state promises every version that stood in a directory at a moment, not only a similar one.
    pub fn is_exact(&self, directory: u64, at: Stamp) -> bool {
        let is_kept = |since: &Stamp| *since <= at;
        at >= self.last_stamp()
            || at == minute_end(at)
            || self.snapshots.values().any(|snapshot| *snapshot == at)
            || self.kept_since.get(&directory).is_some_and(is_kept)
    }

    /// Whether every version was kept from the first change on.
    pub fn keeps_all(&self) -> bool {
        let first = self.trees.get(1).map(|(stamp, _)| stamp);
        first.is_some() && self.kept_since.get(&1) == first
    }

    /// Moments at which the whole tree can be read exactly.
    pub fn exact_moments(&self) -> Vec<Stamp> {
        let changes = self.trees.iter().map(|(since, _)| *since);
        let near = changes.chain([self.horizon]).flat_map(|at| [at, minute_end(at)]);
        let all = near.chain(self.snapshots.values().copied());
        // Everything is below the root.
        all.filter(|at| self.is_readable(*at) && self.is_exact(1, *at))
            .collect()
    }

    /// Applies a command to which the state gave the answers `given`. Returns whether it was a repeat, and the right
    /// answers. `restored` is what the state has now at the place of a restored file.
    pub fn apply(
        &mut self,
        command: &Command,
        given: &[Answer],
        restored: Option<&Entry>,
    ) -> (bool, Vec<Answer>) {
        if self.trees.len() == 1 {
            self.date_root(command.time_ms);
        }
        let Some(id) = &command.request_id else {
            return (false, self.perform(command, given, restored));
        };
        let asked = asked(&command.op);
        if let Some(first) = self.requests.iter().find(|first| first.id == *id) {
            let answers = if first.asked == asked {
                first.answers.clone()
            } else {
                vec![Err(RefusalKind::InvalidArgument)]
            };
            return (true, answers);
        }
        let answers = self.perform(command, given, restored);
        self.requests.push_back(Request {
            id: id.clone(),
            time_ms: command.time_ms,
            asked,
            answers: answers.clone(),
        });
        // At most two each time, and never the newest one.
        for _ in 0..2 {
            if self.requests.len() > 1 && command.time_ms - self.requests[0].time_ms >= REQUEST_TTL_MS {
                self.requests.pop_front();
            } else {
                break;
            }
        }
        (false, answers)
    }

    /// The first command sets the time of the root.
    fn date_root(&mut self, now: i64) {
        let root = Rc::make_mut(&mut self.present.tree);
        let folder = tree::edit_folder(root);
        if folder.mtime == 0 {
            folder.mtime = now;
        }
        self.trees[0].1 = self.present.tree.clone();
        self.whole_trees[0] = self.present.tree.clone();
    }

    /// The request with this id, if its outcome is still stored.
    pub fn asked_under(&self, id: &RequestId) -> Option<Op> {
        let known = self.requests.iter().find(|known| known.id == *id);
        known.and_then(|known| known.asked.clone())
    }

    fn perform(&mut self, command: &Command, given: &[Answer], restored: Option<&Entry>) -> Vec<Answer> {
        let now = command.time_ms;
        self.viewer = Viewer::of(&command.caller);
        match &command.op {
            Op::Client(op) => vec![self.change(now, op, given.first(), restored)],
            Op::Upkeep(op) => vec![self.upkeep(now, op, given.first())],
            Op::Session(_) => unreachable!("mounts have a model of their own"),
            // The histories begin with their users.
            Op::User(_) => vec![Ok(Outcome::Changed)],
            Op::Group(Group { ops, atomic }) => {
                let before = (
                    self.present.clone(),
                    self.trees.len(),
                    self.snapshots.clone(),
                    self.kept_since.clone(),
                );
                let mut answers = Vec::new();
                for (op, n) in ops.iter().zip(0..) {
                    let answer = self.change(now, op, given.get(n), None);
                    if *atomic && answer.is_err() {
                        let trees;
                        (self.present, trees, self.snapshots, self.kept_since) = before;
                        self.trees.truncate(trees);
                        self.whole_trees.truncate(trees);
                        self.replicas.split_off(&self.present.next_block);
                        return vec![answer];
                    }
                    answers.push(answer);
                }
                answers
            }
        }
    }

    /// Takes over a change that is allowed.
    fn take_over(&mut self, stamp: Stamp, new: Present) {
        fn kept(node: &Node, above: bool, stamp: Stamp, since: &mut BTreeMap<u64, Stamp>) {
            let Some(folder) = node.folder() else { return };
            let keeps = above || folder.keeps_versions;
            if keeps {
                since.entry(node.inode).or_insert(stamp);
            } else {
                since.remove(&node.inode);
            }
            for child in folder.children.values() {
                kept(child, keeps, stamp, since);
            }
        }
        kept(&new.tree, false, stamp, &mut self.kept_since);
        self.trees.push((stamp, new.tree.clone()));
        self.whole_trees.push(new.tree.clone());
        self.present = new;
    }

    /// Learns what the tables have now, and checks that nothing went that is needed.
    pub fn observe(&mut self, tables: Decoded) {
        for garbage in tables.garbage.values() {
            if !self.seen.garbage.contains_key(&garbage.run.first.0) {
                let needed = garbage.run.blocks().find(|block| self.is_needed(block.0));
                assert_eq!(needed, None, "{garbage:?} can be read");
            }
        }
        let is_open = |first: &u64| matches!(tables.run(*first), Some(WriteState::Open(_)));
        let live = self.present.tree.clone();
        self.present.writes.retain(|first, write| {
            let must_stay = write.staged.is_some() || live.find(write.inode).is_some();
            assert!(is_open(first) || !must_stay, "{write:?} is gone");
            is_open(first) // the others were below a deleted directory
        });
        for used in tables.runs.values() {
            let first = used.run.first.0;
            let is_known = self.present.writes.contains_key(&first);
            assert_eq!(is_open(&first), is_known, "{used:?}");
        }
        self.seen = tables;
    }

    /// Whether something has this block at a moment that can be read.
    fn is_needed(&self, block: u64) -> bool {
        let has = |at: Stamp| self.tree_at(at).has_block(block);
        self.present.tree.has_block(block) || self.exact_moments().into_iter().any(has)
    }

    /// The answers to requests that are still stored, in the order of the requests.
    pub fn stored_answers(&self) -> Vec<(Vec<u8>, i64, Vec<Answer>)> {
        let stored = |request: &Request| {
            let id = request.id.as_bytes().to_vec();
            (id, request.time_ms, request.answers.clone())
        };
        self.requests.iter().map(stored).collect()
    }
}

/// The client's part of a command, without the leader's plans. `None` for upkeep commands.
fn asked(op: &Op) -> Option<Op> {
    let mut asked = op.clone();
    for op in asked.client_ops_mut() {
        if let ClientOp::Allocate { plan, .. } | ClientOp::Put { plan, .. } = op {
            *plan = None;
        }
    }
    (!matches!(asked, Op::Upkeep(_))).then_some(asked)
}
