//! Decides which paths a restore changes to take back what one user did. This function is pure.
//!
//! A path goes back to what it was before the user's last run of changes there. That is the restored moment, unless
//! somebody else has changed the path after it.
//!
//! Invariant: a path that another user changed last is not selected, and neither is the removal of a folder above it.

use std::collections::{BTreeMap, HashSet};

use crate::tree::changes::{Changes, Stay, events_of};
use crate::tree::selection::{Selected, Selection};

/// A path that a restore of one user's changes does not return to the restored moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Spared {
    /// The path.
    pub path: String,
    /// The reason, such as "changed by anna".
    pub why: String,
    /// Whether a change of that user stays, because it cannot be taken back alone.
    pub is_conflict: bool,
}

/// The paths to restore by the moment that each is taken from, and the paths that keep another user's change.
#[derive(Debug, Default)]
pub(super) struct TakeBack {
    pub(super) selections: BTreeMap<u64, Selection>,
    pub(super) spared: Vec<Spared>,
    /// The paths that exist afterwards.
    stays: Selection,
}

impl TakeBack {
    fn spare(&mut self, last: &Stay, why: String, is_conflict: bool) {
        if is_conflict || !last.is_folder {
            let path = last.path.clone();
            self.spared.push(Spared {
                path,
                why,
                is_conflict,
            });
        }
    }

    fn keep(&mut self, last: &Stay) {
        let selected = Selected {
            version: last.version,
            is_removed: false,
            is_missing: false,
        };
        self.stays.0.insert(last.path.clone(), selected);
    }
}

pub(super) fn take_back(changes: &Changes, user: &str) -> TakeBack {
    let from = changes.from;
    let ends: HashSet<_> = changes
        .stays
        .iter()
        .map(|stay| (stay.inode, stay.until()))
        .collect();
    let is_from_outside =
        |stay: &&Stay| stay.was_moved && stay.since > from && !ends.contains(&(stay.inode, stay.since));
    let from_outside: HashSet<_> = changes
        .stays
        .iter()
        .filter(is_from_outside)
        .map(|stay| stay.inode)
        .collect();
    let mut plan = TakeBack::default();
    // The folders that another user has deleted or replaced. A path sorts after the folders above it.
    let mut gone = HashSet::new();
    let mut moved_in = HashSet::new();
    let mut wanted = Vec::new();
    for stays in changes.paths() {
        let [.., last] = stays else { continue };
        let events = events_of(stays, from);
        let other = events.iter().rposition(|event| event.user != user);
        #[cfg(feature = "planted-bugs")]
        let other = other.filter(|_| {
            !minfs_proto::planted::is_planted("by-reverts-others") || events.iter().all(|it| it.user != user)
        });
        let own = &events[other.map_or(0, |other| other + 1)..];
        let has_own_before = events[..other.unwrap_or(0)]
            .iter()
            .any(|event| event.user == user);
        let changed_by = other.map(|other| format!("changed by {}", events[other].user));
        let mut above = last.path.match_indices('/').map(|(end, _)| &last.path[..end]);
        let at = own
            .first()
            .filter(|_| other.is_some())
            .map_or(from, |first| first.at.before().number());
        let then = stays.iter().find(|stay| (stay.since..stay.until()).contains(&at));
        if own.is_empty() {
            if last.end.is_some() || !last.is_folder {
                gone.insert(last.path.as_str());
            }
            if let Some(why) = changed_by {
                plan.spare(last, why, has_own_before && !last.is_folder);
            }
        } else if then.is_some() && above.any(|folder| gone.contains(folder)) {
            plan.spare(last, "its folder was deleted by another user".to_owned(), true);
        } else if then.is_none() && last.end.is_none() && from_outside.contains(&last.inode) {
            if !above.any(|folder| moved_in.contains(folder)) {
                plan.spare(last, "moved here from outside the restored path".to_owned(), true);
            }
            moved_in.insert(last.path.as_str());
        } else {
            if let Some(why) = changed_by {
                plan.spare(
                    last,
                    format!("{why}, whose version comes back"),
                    has_own_before && !last.is_folder,
                );
            }
            if then.is_some() {
                plan.keep(last);
            }
            wanted.push((last, at, then));
            continue;
        }
        if last.end.is_none() {
            plan.keep(last);
        } else {
            // The path stays free, even if a folder that had it is undeleted.
            wanted.push((last, from, None));
        }
    }
    for (last, at, then) in wanted {
        let has_content = plan.stays.below(&last.path).next().is_some();
        if has_content && then.is_none_or(|then| !then.is_folder) {
            if then.is_some() {
                plan.spare(last, "is now a folder with another user's files".to_owned(), true);
            }
            continue;
        }
        let selected = Selected {
            version: last.version,
            is_removed: then.is_none(),
            is_missing: last.end.is_some(),
        };
        // All removals belong to one plan, which deletes a folder after its content.
        let at = if selected.is_removed { from } else { at };
        plan.selections
            .entry(at)
            .or_default()
            .0
            .insert(last.path.clone(), selected);
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::changes::tests::{history, stamp};

    #[test]
    fn only_the_last_changes_of_the_user_are_taken_back() {
        let mut changes = history(&[
            "/ 1 anna",
            "/deleted 10 anna 200 evil",
            "/edited-after 10 anna 200 evil",
            "/edited-after 200 evil 300 anna",
            "/edited-after 300 anna",
            "/edited-before 10 anna 200 anna",
            "/edited-before 200 anna 300 evil",
            "/edited-before 300 evil",
            "/new/ 200 evil",
            "/new/hers 300 anna",
            "/new/note 210 evil",
            "/untouched 10 anna",
        ]);
        changes.from = stamp(100);
        let plan = take_back(&changes, "evil");
        let selected = plan.selections.iter().flat_map(|(at, selection)| {
            let paths = selection.0.iter();
            paths.map(move |(path, it)| (at >> 16, path.as_str(), it.is_removed))
        });
        assert_eq!(
            Vec::from_iter(selected),
            [
                (100, "/deleted", false),
                (100, "/new/note", true),
                (299, "/edited-before", false)
            ]
        );
        let spared = plan.spared.iter().map(|it| (it.path.as_str(), it.is_conflict));
        assert_eq!(
            Vec::from_iter(spared),
            [
                ("/edited-after", true),
                ("/edited-before", false),
                ("/new/hers", false)
            ]
        );
    }
}
