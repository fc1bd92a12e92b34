//! Records each queued change until it is committed, together with the state of the file that it was made to. If the
//! session ends first, the module `servers::replay` stores the changes from this record.

use std::collections::{HashMap, VecDeque};

use minfs_client::files::Patch;
use minfs_client::proto::v1::{SetInode, Time};
use minfs_client::{Kind, Node, Operation, Target};

use super::cache::Cache;
use super::effect::Effect;

#[derive(Clone)]
pub(crate) enum Change {
    Create(Operation),
    /// The whole content of a small file. A truncation has no content.
    Write(Patch),
    Set(SetInode),
    Delete,
    Rename {
        to: Target,
        replaced: Option<Box<Node>>,
    },
}

/// A change that has returned to its program, but is not known to be committed.
#[derive(Clone)]
pub(crate) struct Queued {
    pub(crate) change: Change,
    pub(crate) target: Target,
    /// The entry at `target` before the change. For a creation, it is the new entry.
    pub(crate) seen: Node,
    /// The ctime that the change gives the entry.
    pub(crate) time: Time,
}

impl Queued {
    /// Describes `operation`, whose `effect` is not yet applied to `cache`. Returns `None` for a change that is never queued.
    pub(super) fn of(operation: &Operation, effect: &Effect, cache: &Cache, time: Time) -> Option<Queued> {
        // Only a directory can be removed without cached attributes.
        let seen = |inode| match cache.node(inode) {
            Some((_, node)) => node.clone(),
            None => Node {
                inode,
                kind: Kind::Directory.into(),
                ..Node::default()
            },
        };
        let (change, target, seen) = match effect {
            Effect::Create(name, node) => {
                (Change::Create(operation.clone()), name.target(), (**node).clone())
            }
            Effect::Remove(name) => (Change::Delete, name.target(), seen(name.inode?)),
            Effect::Rename(from, to, _) => {
                let rename = Change::Rename {
                    to: to.target(),
                    replaced: to.inode.map(|inode| seen(inode).into()),
                };
                (rename, from.target(), seen(from.inode?))
            }
            Effect::Set(inode, _, set) => {
                let target = set.file.as_ref()?.target.clone()?;
                (Change::Set((**set).clone()), target, seen(*inode))
            }
            Effect::Link(..) | Effect::Whiteout(..) => return None,
        };
        Some(Queued {
            change,
            target,
            seen,
            time,
        })
    }
}

#[derive(Default)]
pub(crate) struct Journal {
    /// The changes in order, each with its sequence number in the session.
    pub(crate) changes: VecDeque<(u64, Queued)>,
    /// The directories in which a file lock was released, each with the number of the last change before that.
    pub(crate) unlocked: HashMap<u64, u64>,
}

impl Journal {
    pub(super) fn forget_through(&mut self, committed: u64) {
        self.changes.retain(|(number, _)| *number > committed);
        self.unlocked.retain(|_, number| *number > committed);
    }
}
