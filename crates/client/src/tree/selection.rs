//! Limits a [`Plan`](super::Plan) to some paths, and makes each of its changes conditional.
//!
//! Invariant: a plan with a selection replaces or deletes a file only while it has the version that the selection names,
//! and deletes a directory only if it is empty.

use std::collections::BTreeMap;

use super::{Pair, is_folder};

/// What a plan may do at one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Selected {
    /// The `Node::version` of the entry that may be replaced or deleted.
    pub(super) version: u64,
    /// Whether the path must become free, whatever it had at the plan's moment.
    pub(super) is_removed: bool,
    /// Whether the path was free when it was selected.
    pub(super) is_missing: bool,
}

/// The paths that a plan changes, from the plan's top as in [`Event::path`](super::Event::path).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Selection(pub(super) BTreeMap<String, Selected>);

impl Selection {
    /// Returns the entries that the plan compares at `path`, or `None` if it has nothing to do there or below.
    pub(super) fn pair_at(&self, path: &str, pair: Pair) -> Option<Pair> {
        match self.0.get(path) {
            Some(selected) if selected.is_removed => pair.now().cloned().map(Pair::Now),
            Some(_) => Some(pair),
            None if self.below(path).next().is_none() => None,
            None => match pair {
                // A missing folder is not created only to remove something in it.
                Pair::Then(_) if self.below(path).all(|selected| selected.is_removed) => None,
                Pair::Both(then, now) if is_folder(&now) && !is_folder(&then) => Some(Pair::Now(now)),
                Pair::Both(_, ref now) if !is_folder(now) => None,
                pair => Some(pair).filter(|pair| is_folder(pair.node())),
            },
        }
    }

    /// Returns what is selected below `path`.
    pub(super) fn below(&self, path: &str) -> impl Iterator<Item = &Selected> {
        // The digit 0 follows the slash in the order of bytes.
        self.0
            .range(format!("{path}/")..format!("{path}0"))
            .map(|(_, selected)| selected)
    }

    /// Returns the deepest path that is at or above all selected paths, and the selection from there.
    pub(super) fn narrowed(self) -> (String, Selection) {
        let mut top = self.0.keys().next().cloned().unwrap_or_default();
        for path in self.0.keys() {
            while *path != top && !path.starts_with(&format!("{top}/")) {
                top.truncate(top.rfind('/').unwrap_or(0));
            }
        }
        let paths = self.0.into_iter();
        let paths = paths.map(|(path, selected)| (path[top.len()..].to_owned(), selected));
        let selection = Selection(paths.collect());
        (top, selection)
    }
}
