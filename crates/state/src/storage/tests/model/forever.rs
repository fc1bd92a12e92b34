//! Deleting something with its whole past, and forgetting single changes.

use std::collections::BTreeSet;

use super::changes::Changed;
use super::rights::or_not_found;
use super::tree::{edit, edit_folder, get};
use super::*;
use crate::domain::state::{Change, Right};

impl Model {
    pub(super) fn delete_forever(&mut self, at: Moment, target: &Target, recursive: bool) -> Changed {
        let mut new = self.present.clone();
        let way = self.way(&self.present.tree, target, false, Some(Right::Administer));
        let way = way.map_err(or_not_found)?;
        let (name, above) = way.split_last().ok_or(RefusalKind::InvalidArgument)?;
        let place = (get(&new.tree, above).unwrap().inode, name.clone());
        match get(&new.tree, &way).cloned() {
            Some(node) if !recursive && node.folder().is_some_and(|folder| !folder.children.is_empty()) => {
                return Err(RefusalKind::FailedPrecondition);
            }
            Some(node) => {
                new.take(&way, at.now);
                new.end_writes_of(&node);
            }
            None if self.seen.past.contains_key(&place) => {}
            None => return Err(RefusalKind::NotFound),
        }
        let gone = self.gone_with(&place);
        for (_, tree) in &mut self.trees {
            for (way, node) in [vec![(Way::new(), tree.clone())], tree.all()].concat() {
                // What is above may be gone from this tree already.
                if !node.is_directory() || get(tree, &way).is_none() {
                    continue;
                }
                if gone.contains(&node.inode) {
                    edit_folder(edit(tree, &way)).children.clear();
                } else if node.inode == place.0 {
                    edit_folder(edit(tree, &way)).children.remove(&place.1);
                }
            }
        }
        self.gone_forever.extend(gone);
        Ok((Outcome::Deleted, new))
    }

    /// What stood at a name before the change stands on until the next one, in every tree. The tables say which versions there
    /// are.
    pub(super) fn forget_change(&mut self, at: Moment, target: &Target, change: Stamp) -> Changed {
        let mut new = self.present.clone();
        let way = self.way(&self.present.tree, target, false, Some(Right::Administer));
        let way = way.map_err(or_not_found)?;
        let (name, above) = way.split_last().ok_or(RefusalKind::NotFound)?;
        let directory = get(&new.tree, above).unwrap().inode;
        let present = get(&new.tree, &way).cloned();
        let past = self
            .seen
            .past
            .get(&(directory, name.clone()))
            .cloned()
            .unwrap_or_default();
        let newer = past.iter().find(|version| version.until > change);
        let next = newer
            .map(|newer| &newer.entry)
            .or(self.seen.entries.get(&(directory, name.clone())));
        let change = next
            .filter(|next| next.since == change)
            .map_or(change, Entry::first);
        let older = past.iter().find(|version| version.until == change);
        let begun = next.map(|next| (next.first(), next.is_directory()));
        let next = begun;
        let begun = begun.filter(|(since, _)| *since == change);
        if older.is_none() && begun.is_none() {
            return Err(RefusalKind::NotFound);
        }
        if older.is_some_and(|older| older.entry.is_directory())
            || begun.is_some_and(|(_, directory)| directory)
        {
            return Err(RefusalKind::FailedPrecondition);
        }
        let end = match (begun, newer, next) {
            (Some(_), Some(newer), _) => newer.until,
            (None, _, Some((since, _))) => since,
            _ => Stamp::PRESENT,
        };
        if begun.is_some() && self.snapshots.values().any(|at| (change..end).contains(at)) {
            return Err(RefusalKind::FailedPrecondition);
        }
        let mut back = older.map(|older| self.node_of(directory, name, &older.entry));
        if let (Some(back), Stamp::PRESENT) = (&mut back, end)
            && present.as_ref().is_none_or(|present| present.inode != back.inode)
        {
            back.inode = new.draw_inode();
        }
        let back = back.map(Rc::new);
        if end == Stamp::PRESENT {
            if let Some(present) = present {
                new.take(&way, at.now);
                if back.as_ref().is_none_or(|back| back.inode != present.inode) {
                    new.end_writes_of(&present);
                }
            }
            match back.clone() {
                Some(back) => new.put(&way, back, at.now),
                None => edit_folder(edit(&mut new.tree, above)).mtime = at.now,
            }
        }
        // A refusal must leave the past as it is.
        self.check_quotas(&new)?;
        // Also for the time when it stood before: it may have another number now, and the time of versions that are not kept.
        let from = older.map_or(change, |older| older.entry.first());
        for (_, tree) in self
            .trees
            .iter_mut()
            .filter(|(stamp, _)| (from..end).contains(stamp))
        {
            let all = [vec![(Way::new(), tree.clone())], tree.all()].concat();
            let Some((above, _)) = all.into_iter().find(|(_, node)| node.inode == directory) else {
                continue;
            };
            let children = &mut edit_folder(edit(tree, &above)).children;
            match &back {
                Some(back) => drop(children.insert(name.clone(), back.clone())),
                None => drop(children.remove(name)),
            }
        }
        Ok((Outcome::Changed, new))
    }

    /// When versions of a name began or ended, as far as the tables know.
    pub fn changes_of(&self, target: &Target) -> Vec<u64> {
        let Ok(way) = self.way(&self.present.tree, target, false, None) else {
            return Vec::new();
        };
        let Some((name, above)) = way.split_last() else {
            return Vec::new();
        };
        let place = (get(&self.present.tree, above).unwrap().inode, name.clone());
        let past = self.seen.past.get(&place).into_iter().flatten();
        let past = past.flat_map(|version| [version.entry.since.0, version.until.0]);
        let present = get(&self.present.tree, &way).map(|node| node.since.0);
        past.chain(present).collect()
    }

    /// The node that a past entry shows. It stood at some time before the entry ended.
    fn node_of(&self, directory: u64, name: &str, entry: &Entry) -> Node {
        let found = self.trees.iter().rev().find_map(|(_, tree)| {
            let node = tree.find(directory)?.folder()?.children.get(name)?;
            let shown = Entry {
                since: entry.since,
                ..node.entry_beside(entry)
            };
            (shown == *entry).then(|| (**node).clone())
        });
        Node {
            since: entry.since,
            ..found.unwrap()
        }
    }

    /// The directories that had their last place there, or in one of these.
    fn gone_with(&self, place: &(u64, String)) -> BTreeSet<u64> {
        let mut last: BTreeMap<u64, (u64, String)> = BTreeMap::new();
        for (_, tree) in &self.trees {
            for (above, node) in [vec![(Way::new(), tree.clone())], tree.all()].concat() {
                let directories = node.folder().into_iter().flat_map(|folder| &folder.children);
                for (name, child) in directories.filter(|(_, child)| child.is_directory()) {
                    assert!(above.len() < 1000);
                    last.insert(child.inode, (node.inode, name.clone()));
                }
            }
        }
        let mut gone = BTreeSet::new();
        loop {
            let before = gone.len();
            let is_gone = |of: &(u64, String)| of == place || gone.contains(&of.0);
            let found: Vec<u64> = last
                .iter()
                .filter(|(_, of)| is_gone(of))
                .map(|(inode, _)| *inode)
                .collect();
            gone.extend(found);
            if gone.len() == before {
                return gone;
            }
        }
    }

    /// Whether the model knows what goes with a place. There are two cases in which it does not:
    /// - A directory was deleted there, restored, and deleted elsewhere, and only snapshots keep something of it.
    /// - A directory was moved away, and its files have versions from before. The state keeps them, the model does not.
    pub fn is_clear_what_goes_with(&self, target: &Target) -> bool {
        let Ok(way) = self.way_for_anyone(target, false) else {
            return true;
        };
        let Some((name, above)) = way.split_last() else {
            return true;
        };
        let place = (get(&self.present.tree, above).unwrap().inode, name.clone());
        let gone = self.gone_with(&place);
        let there = self.seen.past.iter();
        let there = there.filter(|(of, _)| **of == place || gone.contains(&of.0));
        let ended_before = |moved: Stamp| {
            let elsewhere = self.seen.past.iter().filter(|(of, _)| of.0 != place.0);
            let mut versions = elsewhere.flat_map(|(_, versions)| versions);
            versions.any(|version| version.until <= moved)
        };
        !there.flat_map(|(_, versions)| versions).any(|past| {
            let inode = past.entry.inode.0;
            let is_unclear = match past.ended_by {
                Change::Deleted => !self.seen.directories.contains_key(&inode),
                Change::Renamed => ended_before(past.until),
                Change::Modified | Change::Replaced => false,
            };
            past.entry.is_directory() && !gone.contains(&inode) && is_unclear
        })
    }
}
