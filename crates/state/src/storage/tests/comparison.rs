//! Reads the state in every way that clients can, at any moment, and compares what it shows with the model.

use super::model::tree::{Folder, Node};
use super::model::{Model, minute_end};
use super::soundness::Decoded;
use super::*;
use crate::domain::history::past::{Page, check_readable, children_at};
use crate::domain::state::EntryKind;
use crate::domain::tree::walk::{entry_at, with_totals};

/// Compares the tree as it was at a moment, [`Stamp::PRESENT`] included. `limit` is the size of the pages.
pub fn assert_shows(view: &StateView<'_>, model: &Model, at: Stamp, limit: usize) {
    let is_readable = check_readable(view, at).unwrap().is_ok();
    assert_eq!(is_readable, model.is_readable(at), "at {at:?}");
    if is_readable {
        let root = entry_at(view, InodeId::NONE, "", at).unwrap().unwrap();
        let tree = model.tree_at(at);
        let comparison = Comparison {
            view,
            model,
            at,
            limit,
        };
        comparison.assert_entry(&root, tree, "/");
        comparison.assert_children(tree, &CleanPath::root());
    }
}

struct Comparison<'c> {
    view: &'c StateView<'c>,
    model: &'c Model,
    at: Stamp,
    limit: usize,
}

impl Comparison<'_> {
    fn assert_children(&self, node: &Node, path: &CleanPath) {
        let Some(folder) = node.folder() else { return };
        if self.model.gone_forever.contains(&node.inode) && !self.model.seen.expired.is_empty() {
            return; // its content is being removed
        }
        let directory = InodeId(node.inode);
        let children = self.children(directory);
        assert!(
            children.keys().eq(folder.children.keys()),
            "{path} at {:?}: {children:?}, not {folder:?}",
            self.at
        );
        for (name, child) in &folder.children {
            let path = path.child(name);
            let entry = &children[name];
            let found = entry_at(self.view, directory, name, self.at).unwrap();
            assert_eq!(found.as_ref(), Some(entry), "{path}");
            self.assert_found(entry, path.as_str());
            if entry.since <= self.at {
                self.assert_entry(entry, child, path.as_str());
            } else {
                self.assert_stands_in(entry, node.inode, name, child);
            }
            self.assert_children(child, &path);
        }
        if self.at == Stamp::PRESENT {
            self.assert_record(directory, node, folder);
        }
    }

    /// The children of a directory, page by page.
    fn children(&self, directory: InodeId) -> BTreeMap<String, Entry> {
        let mut all = BTreeMap::new();
        let mut from = String::new();
        loop {
            let page = children_at(self.view, directory, &from, self.at, self.limit);
            let Page { children, next } = page.unwrap();
            for (name, entry) in children {
                assert!(name >= from && next.as_ref().is_none_or(|next| name < *next));
                assert_eq!(all.insert(name, entry), None);
            }
            match next {
                Some(next) => assert!(std::mem::replace(&mut from, next) < from, "no progress"),
                None => return all,
            }
        }
    }

    fn assert_entry(&self, entry: &Entry, node: &Node, path: &str) {
        let mut expected = node.entry_beside(entry);
        let mut entry = entry.clone();
        match &mut expected.kind {
            _ if self.at != Stamp::PRESENT => entry = entry.without_open_writes(),
            EntryKind::File { open, .. } => {
                let writes = self.model.open_writes_of(node.inode);
                open.extend(writes.iter().map(|write| write.run.first));
            }
            EntryKind::Directory | EntryKind::Symlink { .. } => {}
        }
        assert_eq!(entry, expected, "{path} at {:?}", self.at);
    }

    /// Checks that the path leads to the entry.
    fn assert_found(&self, entry: &Entry, path: &str) {
        let found = tree::find(
            self.view,
            Demand::UNCHECKED,
            &target(path),
            self.at,
            LastLink::Keep,
        )
        .unwrap()
        .unwrap();
        let whole = match self.at {
            Stamp::PRESENT => with_totals(self.view, entry.clone()).unwrap(),
            _ => entry.clone(),
        };
        assert_eq!(found, Some(whole), "{path} at {:?}", self.at);
    }

    fn assert_record(&self, directory: InodeId, node: &Node, folder: &Folder) {
        let record = self.view.directory(directory).unwrap().unwrap();
        assert_eq!(
            (
                record.totals,
                record.mtime_ms,
                record.quota,
                record.keeps_versions
            ),
            (node.totals(), folder.mtime, folder.quota, folder.keeps_versions),
            "directory {directory}"
        );
    }

    /// Between two whole minutes, a later version of a file may stand in for the one that stood. It is what it says it is.
    fn assert_stands_in(&self, entry: &Entry, directory: u64, name: &str, stood: &Node) {
        assert!(
            !self.model.is_exact(directory, self.at),
            "{name} at {:?}: {entry:?}",
            self.at
        );
        assert!(
            entry.is_file() && stood.entry().is_file(),
            "{entry:?} for {stood:?}"
        );
        assert!(entry.since <= minute_end(self.at), "{entry:?} at {:?}", self.at);
        let then = self
            .model
            .tree_at(entry.since)
            .find(directory)
            .and_then(Node::folder);
        self.assert_entry(entry, &then.unwrap().children[name], name);
    }
}

/// Compares what is not in the tree.
pub fn assert_same_records(tables: &Decoded, model: &Model) {
    for (first, write) in &model.present.writes {
        let used = &tables.runs[first];
        assert_eq!(used.run, write.run);
        let crate::domain::state::WriteState::Open(open) = &used.write else {
            panic!("{used:?} is finalized");
        };
        let place = (open.parent.0, open.name.clone());
        let staged = open.staged.then_some(place);
        assert_eq!(
            (open.inode.0, open.size, open.since_ms, staged),
            (write.inode, write.size, write.since_ms, write.staged.clone())
        );
    }
    assert_eq!(tables.replicas(), model.replicas);
    let servers = tables.servers.iter().map(|known| model::Server {
        id: known.id.clone(),
        addr: known.addr.clone(),
        status: known.status,
        own_from: known.own_from,
        zone: known.zone.clone(),
        mode: known.mode,
    });
    assert_eq!(servers.collect::<Vec<_>>(), model.servers);
    let snapshots = tables.snapshots.iter();
    let snapshots = snapshots.map(|snapshot| (snapshot.name.clone(), snapshot.at));
    assert_eq!(snapshots.collect::<BTreeMap<_, _>>(), model.snapshots);
    assert_eq!(tables.stored_answers(), model.stored_answers());
    let Counters {
        next_inode,
        next_block,
        last_stamp,
        horizon,
        ..
    } = tables.counters;
    assert_eq!(
        (next_inode, next_block, last_stamp, horizon),
        (
            model.present.next_inode,
            model.present.next_block,
            model.last_stamp(),
            model.horizon
        )
    );
}
