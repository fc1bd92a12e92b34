//! What a restore brings back. The model reads it from its copies of the tree.
//!
//! Versions that stood for less than a minute may be forgotten, and those that expired may be reclaimed. The model does not
//! know which. So it tries all that could come back, newest first, up to one that the state must have kept.

use std::collections::BTreeSet;

use super::changes::Changed;
use super::tree::{Way, edit_folder, get};
use super::*;
use crate::domain::state::Right;

/// A version of something that stood under a path and does not stand there any more.
struct Lost {
    node: Node,
    /// The last moment at which it stood.
    last: Stamp,
    /// The state must have kept it, and everything on the way to it.
    is_kept: bool,
}

impl Model {
    /// The result of a restore. If there are several right ones, it is the one that the state gave.
    pub(super) fn restore(
        &self,
        at: Moment,
        from: &Target,
        to: &Target,
        given: Option<&Answer>,
        restored: Option<&Entry>,
    ) -> Changed {
        self.way(&self.present.tree, &from.directory.into(), false, None)?;
        let names: Vec<&str> = from.path.names().collect();
        let mut lost = Vec::new();
        self.find_lost(from.directory.0, &names, self.trees.len(), true, &mut lost);
        for mut version in lost {
            if let Some(Ok(Outcome::Restored { at, .. })) = given
                && !self.keeps_all()
                && minute_end(*at) == minute_end(version.last)
            {
                version.last = *at; // it took over the time of a version that is not kept
            }
            let is_kept = version.is_kept;
            let changed = self.bring_back(at, from, to, version);
            let answer = changed.as_ref().map(|(outcome, _)| outcome).map_err(|kind| *kind);
            let is_same = given.is_none_or(|given| given.as_ref().map_err(|kind| *kind) == answer);
            if is_kept || is_same && self.matches(&changed, to, restored) {
                return changed;
            }
        }
        Err(RefusalKind::NotFound)
    }

    /// Whether the state has the same at `to`.
    fn matches(&self, changed: &Changed, to: &Target, restored: Option<&Entry>) -> bool {
        let (Ok((_, new)), Some(entry)) = (changed, restored) else {
            return true;
        };
        let way = self.way(&self.present.tree, to, false, None).unwrap();
        let node = get(&new.tree, &way).unwrap();
        node.entry_beside(entry) == *entry
    }

    /// Adds the versions of `names` below `directory` in the trees before the one with this number, newest first.
    fn find_lost(&self, directory: u64, names: &[&str], until: usize, is_kept: bool, into: &mut Vec<Lost>) {
        let Some((&name, below)) = names.split_first() else {
            return;
        };
        let mut last = None;
        let is_present = |n: usize| until == self.trees.len() && n + 1 == until;
        for n in (0..until).rev() {
            let folder = self.trees[n].1.find(directory).and_then(Node::folder);
            let Some(node) = folder.and_then(|folder| folder.children.get(name)) else {
                continue;
            };
            let version = Some((node.inode, node.since));
            if std::mem::replace(&mut last, version) == version {
                continue;
            }
            let is_newest = into.is_empty();
            let is_kept = is_kept && (is_present(n) || self.is_kept(directory, name, node, is_newest));
            if !below.is_empty() {
                let until = if is_present(n) { until } else { n + 1 };
                self.find_lost(node.inode, below, until, is_kept, into);
            } else if !is_present(n) {
                let last = self.trees[n + 1].0.before();
                // If the directory was renamed, the state may restore a later version from the same minute.
                let later = self.trees[until..].iter();
                let later =
                    later.take_while(|(since, _)| !is_kept && n + 1 == until && *since <= minute_end(last));
                let stand_ins = later.filter_map(|(_, it)| it.find(directory)?.folder()?.children.get(name));
                for node in std::iter::once(node).chain(stand_ins) {
                    let node = (**node).clone();
                    into.push(Lost { node, last, is_kept });
                }
            }
        }
    }

    /// Whether the state must have kept a version.
    fn is_kept(&self, directory: u64, name: &str, node: &Node, is_newest: bool) -> bool {
        let stands = |(_, tree): &(Stamp, Rc<Node>)| {
            let folder = tree.find(directory).and_then(Node::folder);
            let found = folder.and_then(|folder| folder.children.get(name));
            found.is_some_and(|found| (found.inode, found.since) == (node.inode, node.since))
        };
        // The entry's directory may have been absent for a while, so search from the newest tree.
        let last = self.trees.iter().rposition(stands).unwrap();
        let (Some((ended, _)), Some(next)) = (self.trees.get(last + 1), self.whole_trees.get(last + 1))
        else {
            return true;
        };
        let all_are_kept = self.kept_since.get(&directory).is_some_and(|since| since < ended);
        let stood_at_minute = minute_end(node.since) < *ended;
        let lives_on = match node.content().blocks.first() {
            Some(first) => next.has_block(first.number),
            None => next.find(node.inode).is_some() || matches!(node.kind, Kind::File(_)),
        };
        let folder = next.find(directory).and_then(Node::folder);
        let was_deleted = next.find(node.inode).is_none()
            && !folder.is_some_and(|folder| folder.children.contains_key(name));
        *ended > self.horizon && (all_are_kept || stood_at_minute || was_deleted || is_newest && !lives_on)
    }

    fn bring_back(&self, at: Moment, from: &Target, to: &Target, lost: Lost) -> Changed {
        if !self.is_readable(lost.last) {
            return Err(RefusalKind::FailedPrecondition);
        }
        let way = self.way(&self.present.tree, to, false, Some(Right::Administer))?;
        let present = get(&self.present.tree, &way);
        if present.is_some_and(|old| from != to || old.is_directory() || lost.node.is_directory()) {
            return Err(RefusalKind::AlreadyExists);
        }
        let mut asked = self.way(&self.present.tree, &from.directory.into(), false, None)?;
        asked.extend(from.path.names().map(str::to_owned));
        // A link has taken the place of a directory on the way.
        if from == to && asked != way {
            return Err(RefusalKind::FailedPrecondition);
        }
        if let Some((whole, deleted)) = self.deleted_directory(&lost.node) {
            let new = self.with_whole(at, whole, &way);
            self.check_quotas(&new)?;
            let at = deleted.before();
            return Ok((Outcome::Restored { at, complete: true }, new));
        }
        let (_, new) = self.with_copy(at, &lost.node, &way);
        self.check_quotas(&new)?;
        let at = lost.last;
        let complete = !lost.node.is_directory();
        Ok((Outcome::Restored { at, complete }, new))
    }

    /// A directory as it was when it was deleted, and when that was. `None` if it lives elsewhere, or if it has expired.
    fn deleted_directory(&self, node: &Node) -> Option<(Node, Stamp)> {
        if self.gone_forever.contains(&node.inode) {
            return None;
        }
        let last = self
            .trees
            .iter()
            .rposition(|(_, tree)| tree.find(node.inode).is_some())?;
        let (deleted, _) = self.trees.get(last + 1).filter(|_| node.is_directory())?;
        let mut whole = self.trees[last].1.find(node.inode)?.clone();
        // Directories that were brought back alone since then are not in it any more.
        let elsewhere: BTreeSet<u64> = self.trees[last + 1..]
            .iter()
            .flat_map(|(_, tree)| tree.all())
            .map(|(_, node)| node.inode)
            .collect();
        without(&mut whole, &elsewhere);
        (*deleted > self.horizon).then_some((whole, *deleted))
    }

    fn with_whole(&self, at: Moment, whole: Node, way: &Way) -> Present {
        let mut new = self.present.clone();
        let since = at.stamp;
        new.put(way, Rc::new(Node { since, ..whole }), at.now);
        new
    }
}

fn without(node: &mut Node, gone: &BTreeSet<u64>) {
    let folder = edit_folder(node);
    folder
        .children
        .retain(|_, child| !child.is_directory() || !gone.contains(&child.inode));
    for child in folder.children.values_mut().filter(|child| child.is_directory()) {
        without(Rc::make_mut(child), gone);
    }
}
