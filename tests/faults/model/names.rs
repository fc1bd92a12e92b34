//! The operations of `minfs.v1` on the model: rename, copy, restore, and writes that build on a version.

use std::collections::BTreeSet;

use super::{Blocks, File, Node, State, Told, Tree, bury, parent};
use crate::history::{Answer, Condition, Op, Refused, Replace};
use crate::model::BLOCK;

/// Applies the operation. Returns false when the result cannot be the answer that the client got.
pub(super) fn perform(state: &mut State, op: &Op, told: Told<'_>) -> Result<bool, Refused> {
    let done = matches!(told, None | Some(Ok(Answer::Done)));
    match op {
        Op::Rename { from, to, replace } => rename(state, from, to, *replace).map(|()| done),
        Op::Copy { from, to, replace } => {
            let inode = match told {
                Some(Ok(Answer::Copied { inode })) => Some(*inode),
                _ => None,
            };
            copy(state, from, to, *replace, inode)?;
            Ok(told.is_none() || inode.is_some())
        }
        Op::Restore { path } => restore(state, path).map(|()| done),
        Op::Version { path } => version(&mut state.tree, path, told),
        Op::Write {
            path,
            inode,
            blocks,
            size,
            md5,
            condition,
        } => {
            let version = match told {
                Some(Ok(Answer::Version(version))) => *version,
                _ => None,
            };
            let written = File {
                inode: Some(*inode),
                size: *size,
                md5: md5.clone(),
                blocks: Blocks::These(blocks[..size.div_ceil(BLOCK) as usize].to_vec()),
                version,
                ..File::default()
            };
            write(state, path, written, *condition)?;
            Ok(told.is_none() || version.is_some())
        }
        Op::Create { .. }
        | Op::Delete { .. }
        | Op::Stat { .. }
        | Op::List { .. }
        | Op::Blocks { .. }
        | Op::Allocate { .. }
        | Op::Resize { .. }
        | Op::Finalize { .. } => unreachable!("an operation of old clients or of a mount"),
    }
}

fn node<'t>(tree: &'t mut Tree, path: &str) -> Result<&'t mut Node, Refused> {
    let found = parent(tree, path).ok();
    found
        .and_then(|(parent, name)| parent.get_mut(name))
        .ok_or(Refused::NotFound)
}

/// Returns `node` as it is after a rename. A renamed file gets a new version, so its known version is cleared.
fn renamed(mut node: Node) -> Node {
    if let Node::File(file) = &mut node {
        file.version = None;
    }
    node
}

fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.starts_with('/'))
}

fn rename(state: &mut State, from: &str, to: &str, replace: Replace) -> Result<(), Refused> {
    let State { tree, dead, .. } = state;
    let source = node(tree, from)?.clone();
    let (directory, name) = parent(tree, to)?;
    if from == to {
        return Ok(());
    }
    if is_below(to, from) {
        return Err(Refused::InvalidArgument);
    }
    let old = directory.get(name).cloned();
    match (&source, &old, replace) {
        (_, None, Replace::No | Replace::Yes) => {}
        (_, None, Replace::Exchange) => return Err(Refused::NotFound),
        (_, Some(_), Replace::No) => return Err(Refused::AlreadyExists),
        (_, Some(_), Replace::Exchange) if is_below(from, to) => return Err(Refused::FailedPrecondition),
        (_, Some(_), Replace::Exchange) | (Node::File(_), Some(Node::File(_)), Replace::Yes) => {}
        (Node::Directory(_), Some(Node::Directory(below)), Replace::Yes) if below.is_empty() => {}
        (_, Some(_), Replace::Yes) => return Err(Refused::FailedPrecondition),
    }
    directory.insert(name.to_owned(), renamed(source));
    let (directory, name) = parent(tree, from)?;
    match old {
        Some(old) if replace == Replace::Exchange => drop(directory.insert(name.to_owned(), renamed(old))),
        old => {
            directory.remove(name);
            old.iter().for_each(|old| bury(old, dead));
        }
    }
    Ok(())
}

fn copy(state: &mut State, from: &str, to: &str, replace: bool, inode: Option<u64>) -> Result<(), Refused> {
    let copy = match node(&mut state.tree, from)? {
        Node::Directory(_) => Node::Directory(Tree::new()),
        Node::File(file) => Node::File(file.copied(inode)),
    };
    let (directory, name) = parent(&mut state.tree, to)?;
    match (&copy, directory.get(name)) {
        (_, None) => {}
        (Node::File(_), Some(Node::File(_))) if replace => {}
        (_, Some(_)) => return Err(Refused::AlreadyExists),
    }
    let old = directory.insert(name.to_owned(), copy);
    old.iter().for_each(|old| state.ends(to, old));
    Ok(())
}

fn restore(state: &mut State, path: &str) -> Result<(), Refused> {
    let past = state.past.as_ref();
    let lost = past
        .and_then(|past| past.get(path))
        .cloned()
        .ok_or(Refused::NotFound)?;
    match (&lost, state.tree.get(path)) {
        (_, None) | (Node::File(_), Some(Node::File(_))) => {}
        (_, Some(_)) => return Err(Refused::AlreadyExists),
    }
    // The files below a directory are the same as before.
    if let Node::Directory(below) = &lost {
        let mut back = BTreeSet::new();
        below.values().for_each(|node| bury(node, &mut back));
        state.dead.retain(|inode| !back.contains(inode));
    }
    let old = state.tree.insert(path.to_owned(), lost);
    old.iter().for_each(|old| state.ends(path, old));
    Ok(())
}

fn version(tree: &mut Tree, path: &str, told: Told<'_>) -> Result<bool, Refused> {
    Ok(match (node(tree, path)?, told) {
        (_, None) => true,
        (Node::Directory(_), Some(Ok(Answer::Version(None)))) => true,
        (Node::File(file), Some(Ok(Answer::Version(Some(version))))) => {
            *file.version.get_or_insert(*version) == *version
        }
        (_, Some(_)) => false,
    })
}

fn write(state: &mut State, path: &str, written: File, condition: Condition) -> Result<(), Refused> {
    match (condition, state.tree.get(path)) {
        (_, Some(Node::Directory(_))) => return Err(Refused::FailedPrecondition),
        (Condition::Missing, None) => {}
        (Condition::Missing, Some(_)) => return Err(Refused::AlreadyExists),
        // Whoever names a version has read it, or was told. So the model knows it, too.
        (Condition::Version(version), Some(Node::File(file))) if file.version == Some(version) => {}
        (Condition::Version(_), _) => return Err(Refused::FailedPrecondition),
    }
    let old = state.tree.insert(path.to_owned(), Node::File(written));
    old.iter().for_each(|old| state.ends(path, old));
    Ok(())
}

impl File {
    /// A copy of the content. The writes that wait for this file do not wait for the copy.
    fn copied(&self, inode: Option<u64>) -> File {
        File {
            inode,
            version: None,
            open: Vec::new(),
            ..self.clone()
        }
    }
}

impl State {
    /// Something ends. Its files are deleted, and it is what a restore brings back.
    pub(super) fn ends(&mut self, path: &str, old: &Node) {
        bury(old, &mut self.dead);
        self.remember(path, old);
    }

    /// A file has new content. The old one is what a restore brings back.
    pub(super) fn replaced(&mut self, path: &str, old: File) {
        self.remember(path, &Node::File(old));
    }

    fn remember(&mut self, path: &str, old: &Node) {
        if let Some(past) = self.past.as_mut().filter(|_| !path.contains('/')) {
            let old = match old {
                Node::File(file) => Node::File(file.copied(None)),
                Node::Directory(_) => old.clone(),
            };
            past.insert(path.to_owned(), old);
        }
    }
}
