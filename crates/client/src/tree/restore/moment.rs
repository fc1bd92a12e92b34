//! Chooses the moment of a restore for which the user has named none. These functions are pure.
//!
//! Invariant: a guess here only chooses a default, which the user is told, or brings back more.

use std::collections::{BTreeMap, HashSet};

use minfs_proto::v1::{Change, Version};

use crate::tree::changes::{Changes, Effect, Event, Stay, is_pause};
use crate::tree::listing::has_same_bytes;
use crate::tree::selection::{Selected, Selection};
use crate::tree::sqlite::database_of;
use crate::{Kind, Moment, Node};

/// The names of files that a file manager writes by itself, also into a folder that it is deleting.
const LITTER: [&str; 4] = [".DS_Store", "Thumbs.db", "desktop.ini", ".directory"];

/// The endings of files that a program removes as the last step of a write. If one came back, it could undo that write.
const JOURNALS: [&str; 3] = ["-journal", "-wal", "-shm"];

/// A commit deletes its journal within this many milliseconds after it has written the database.
const COMMIT_MS: i64 = 1000;

/// The endings of locks and scratch files. Lasting files such as `Cargo.lock` have them, too, so a file counts as temporary
/// only if the burst that has deleted it has also created it.
const TEMPORARY: [&str; 6] = [".lock", ".lck", "#", ".tmp", ".swp", ".swx"];

/// Where the history of a path leads a restore.
#[derive(Debug, PartialEq)]
pub(super) enum Choice<'v> {
    /// The path has a file or a link. These are its earlier saves, the best first. The restore takes the first one with
    /// other content.
    Saves(Vec<&'v Version>),
    /// The path is free, and this was its last version.
    Last(&'v Version),
    /// The path has a directory, so nobody knows which change is the mistake.
    Directory,
    /// The last version may be in a directory that the user may not read.
    Hidden,
    /// The history has nothing to bring back.
    Nothing,
}

/// Chooses from the `timeline` of a path. With `is_copy`, an existing directory is no obstacle, because an earlier one is
/// restored to another place.
pub(super) fn choose(timeline: &[Version], is_copy: bool) -> Choice<'_> {
    let now = timeline.first().filter(|first| first.until == 0);
    let now = now.and_then(|now| now.node.as_ref());
    let is_gone = |version: &&Version| {
        let is_other = |node: &Node| now.is_none_or(|now| now.inode != node.inode);
        version.is_hidden || version.node.as_ref().is_some_and(is_other)
    };
    // What had the path itself comes before what has only come there with a renamed folder.
    let own = timeline.iter().filter(is_gone).find(|version| !version.is_former);
    match (now, own.or(timeline.iter().find(is_gone))) {
        (Some(now), _) if now.kind() != Kind::Directory => Choice::Saves(saves(timeline, now.kind())),
        (Some(_), last) if !is_copy || last.is_none() => Choice::Directory,
        (_, Some(last)) if last.is_hidden => Choice::Hidden,
        (_, Some(last)) => Choice::Last(last),
        (_, None) => Choice::Nothing,
    }
}

/// Returns the finished saves before the first version of `timeline`, newest first and the empty ones last.
///
/// If a restore made that version, they begin before the save that it brought back. So a repeated restore goes further back.
pub(super) fn saves(timeline: &[Version], kind: Kind) -> Vec<&Version> {
    let mut versions = Vec::from_iter(timeline.iter().filter_map(|it| Some((it, it.node.as_ref()?))));
    versions.retain(|(_, node)| node.kind() == kind);
    let mut position = 0;
    while versions
        .get(position + 1)
        .is_some_and(|(before, _)| before.by_restore)
        && let Some(restored) = (position + 2..versions.len())
            .find(|earlier| is_same_save(versions[*earlier].1, versions[position].1))
    {
        position = restored;
    }
    let earlier = versions.into_iter().skip(position + 1);
    let mut saves = Vec::from_iter(earlier.filter(|(version, _)| !version.is_interim && !version.is_expired));
    saves.sort_by_key(|(_, node)| kind == Kind::File && node.size == 0);
    saves.into_iter().map(|(version, _)| version).collect()
}

fn is_same_save(a: &Node, b: &Node) -> bool {
    has_same_bytes(a, b) && (a.mtime_ms, &a.link_to) == (b.mtime_ms, &b.link_to)
}

/// Returns whether the metadata alone show that two entries have different content.
pub(super) fn surely_differs(then: &Node, now: &Node) -> bool {
    (then.kind, then.size, &then.link_to) != (now.kind, now.size, &now.link_to)
        || then.crc32c.zip(now.crc32c).is_some_and(|(then, now)| then != now)
        || !then.md5.is_empty() && !now.md5.is_empty() && !then.md5.eq_ignore_ascii_case(&now.md5)
}

pub(super) fn is_litter(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    LITTER.contains(&name) || name.starts_with("._")
}

/// How a folder comes back that was emptied before it was deleted.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Refill {
    pub(super) at: Moment,
    /// The last write below the folder.
    pub(super) written: Moment,
    /// The files that were deleted before `at` and come back, too, by the moment that each is taken from.
    pub(super) added: BTreeMap<u64, Selection>,
    /// The files that come back although a pause or a write followed their deletion, so that it may have been meant.
    pub(super) deleted_earlier: Vec<String>,
    /// The number of older files that were deleted during or just before the last write, and the moment before that. They
    /// do not come back.
    pub(super) left_out: Option<(u64, Moment)>,
    /// Whether the last write has expired from the history, so that the deletion may have begun before the history does.
    pub(super) is_open_ended: bool,
}

impl Refill {
    /// Returns one moment that has all the files that were deleted after the last write and come back.
    pub(super) fn before_all_deletions(&self) -> Moment {
        if self.added.range(self.written.number()..).next().is_some() {
            self.written
        } else {
            self.at
        }
    }
}

/// Chooses the moment for a folder whose last stay has these `changes`. Returns `None` if no file was deleted from it after
/// the last write.
///
/// After the last write only deletions follow, so neither later pauses nor other users matter, and no content is stale.
pub(super) fn refill(changes: &Changes) -> Option<Refill> {
    let all = changes.events();
    let mut events = all.clone();
    events.retain(|event| event.effect != Effect::Attributes && !is_litter(&event.path));
    // What happened after the last file was gone, such as a `mkdir`, has written nothing that could be lost.
    let last_file = events
        .iter()
        .rfind(|it| it.effect == Effect::Deleted && !it.is_folder)?
        .at;
    events.retain(|event| event.at.number() <= last_file.number());
    let end = changes
        .stays
        .iter()
        .filter(|stay| stay.path.is_empty())
        .map(|top| top.until())
        .max()?;
    let after_write = events
        .iter()
        .rposition(|event| event.effect != Effect::Deleted)
        .map_or(0, |last| last + 1);
    let written = events[..after_write]
        .last()
        .map_or(Moment::of_change(changes.from), |last| last.at);
    let deletions = Vec::from_iter(
        events[after_write..]
            .iter()
            .filter(|it| !it.is_folder && it.at != written),
    );
    deletions.first().filter(|first| first.at.number() < end)?;
    let times = Vec::from_iter([written].into_iter().chain(deletions.iter().map(|it| it.at)));
    let mut pauses = times.windows(2).filter(|pair| is_pause(pair[0], pair[1]));
    let first_pause = pauses.clone().next();
    let quiet_since = first_pause.map_or(written, |pause| pause[0]);
    // The deletion may have begun with an empty folder, or with a file manager's file.
    let next = all
        .iter()
        .find(|it| it.effect == Effect::Deleted && it.at.number() > quiet_since.number());
    let at = next?.at.before();
    let last_pause = pauses.next_back().map_or(0, |pause| pause[1].number());
    #[cfg(feature = "planted-bugs")]
    if minfs_proto::planted::is_planted("pause-ends-deletion") && last_pause > 0 {
        return Some(Refill {
            at: Moment::of_change(last_pause).before(),
            ..Refill::default()
        });
    }
    let earlier = deletions
        .iter()
        .filter(|it| (at.number() + 1..last_pause).contains(&it.at.number()));
    let mut refill = Refill {
        at,
        written,
        is_open_ended: after_write == 0,
        deleted_earlier: earlier.map(|it| it.path.clone()).collect(),
        ..Refill::default()
    };
    let began = burst_before(&events[..after_write]).unwrap_or(written).before();
    add_deleted_before(changes, &mut refill, began, written, first_pause.is_some());
    if let Some((count, before)) = deleted_until(&events, began) {
        let later = refill.left_out.map_or(0, |(count, _)| count);
        refill.left_out = Some((count + later, before));
    }
    Some(refill)
}

/// Counts the files of the bursts directly before `end` that have only deleted, and returns the moment before them. They
/// may be the first part of a deletion that a write has interrupted.
fn deleted_until(events: &[Event], end: Moment) -> Option<(u64, Moment)> {
    let (earlier, later) = events.split_at(events.partition_point(|it| it.at.number() <= end.number()));
    let written = earlier.iter().rposition(|it| it.effect != Effect::Deleted);
    let after_write = &earlier[written.unwrap_or(0)..];
    let pause = after_write
        .windows(2)
        .position(|pair| is_pause(pair[0].at, pair[1].at))?;
    let deletions = &after_write[pause + 1..];
    let reused: HashSet<_> = later.iter().map(|it| &it.path).collect();
    let files = deletions
        .iter()
        .filter(|it| !it.is_folder && !reused.contains(&it.path));
    let count = files.count() as u64;
    (count > 0).then(|| (count, deletions[0].at.before()))
}

/// Returns the first change of the burst that ends with the last of `events`.
fn burst_before(events: &[Event]) -> Option<Moment> {
    let pause = events.windows(2).rfind(|pair| is_pause(pair[0].at, pair[1].at));
    pause
        .map(|pair| &pair[1])
        .or(events.first())
        .map(|first| first.at)
}

/// Returns whether a log or a journal was deleted well after the last write of its database. Then no commit has deleted it,
/// and the database may need it.
fn has_outlived_its_commit(changes: &Changes, journal: &Stay) -> bool {
    let ms = |stamp| Moment::of_change(stamp).unix_ms();
    let Some(database) = database_of(&journal.path) else {
        return false;
    };
    let end = changes.stays.partition_point(|stay| *stay.path <= *database);
    let last = changes.stays[..end].last().filter(|stay| stay.path == database);
    last.is_some_and(|last| ms(journal.until()) - ms(last.stored) >= COMMIT_MS)
}

/// Decides about the files that were deleted between `began`, the moment before the last writing burst, and the refill's
/// moment. If no pause followed that burst, it was the deletion itself.
fn add_deleted_before(
    changes: &Changes,
    refill: &mut Refill,
    began: Moment,
    written: Moment,
    has_pause: bool,
) {
    let moved = changes.stays.iter().filter(|stay| stay.was_moved);
    let moved: HashSet<_> = moved.map(|stay| (stay.inode, stay.since)).collect();
    let mut left_out = 0;
    for stays in changes.paths() {
        let [.., last] = stays else { continue };
        let Some((until, change, _)) = last.end else {
            continue;
        };
        let is_inside = change == Change::Renamed && moved.contains(&(last.inode, until));
        let is_older = stays
            .iter()
            .any(|stay| (stay.since..stay.until()).contains(&began.number()));
        let ends_with = |endings: &[&str]| endings.iter().any(|ending| last.path.ends_with(ending));
        let is_temporary = ends_with(&JOURNALS) && !has_outlived_its_commit(changes, last)
            || !is_older && ends_with(&TEMPORARY);
        if until <= began.number() || until > refill.at.number() || is_inside || is_temporary {
            continue;
        }
        let from = if until > written.number() {
            written.number().max(last.since).max(last.version)
        } else if !is_older {
            continue;
        } else if has_pause {
            left_out += u64::from(!last.is_folder);
            continue;
        } else if last.since.max(last.version) <= began.number() {
            began.number()
        } else {
            until - 1
        };
        let selected = Selected {
            version: last.version,
            is_removed: false,
            is_missing: false,
        };
        refill
            .added
            .entry(from)
            .or_default()
            .0
            .insert(last.path.clone(), selected);
        refill
            .deleted_earlier
            .extend((!last.is_folder).then(|| last.path.clone()));
    }
    refill.left_out = (left_out > 0).then_some((left_out, began));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::changes::tests::{history, stamp};

    fn added(refill: &Refill) -> Vec<&str> {
        let paths = refill.added.values().flat_map(|selection| selection.0.keys());
        paths.map(String::as_str).collect()
    }

    #[test]
    fn neither_pauses_nor_other_users_nor_a_file_manager_end_a_deletion() {
        let refill = refill(&history(&[
            "/ 1 anna 90001 bert",
            "/a 10 anna 9000 anna",
            "/b 20 anna 90000 bert",
            "/.DS_Store 50000 bert 89999 bert",
        ]));
        let refill = refill.unwrap();
        assert_eq!(refill.at, Moment::of_change(stamp(9000) - 1));
        assert_eq!(refill.deleted_earlier, ["/a"]);
    }

    #[test]
    fn the_offered_moment_has_a_file_that_was_deleted_just_after_the_last_write() {
        let lines = ["/ 1 a 9001 a", "/early 5 a 40 a", "/late 20 a 9000 a"];
        let refill = refill(&history(&lines)).unwrap();
        assert_eq!(refill.before_all_deletions().unix_ms(), 20);
    }

    #[test]
    fn the_journal_of_the_last_commit_stays_deleted() {
        let lines = [
            "/ 1 a 9001 a",
            "/db 20 a 9000 a",
            "/db-journal 10 a 30 a",
            "/doc 5 a 40 a",
        ];
        let refill = refill(&history(&lines)).unwrap();
        assert_eq!((refill.at.unix_ms(), added(&refill)), (8999, vec!["/doc"]));
    }

    #[test]
    fn the_journal_of_a_crash_comes_back() {
        let lines = ["/ 1 a 9001 a", "/db 20 a 9000 a", "/db-journal 10 a 1500 a"];
        assert_eq!(added(&refill(&history(&lines)).unwrap()), ["/db-journal"]);
    }

    #[test]
    fn a_write_during_the_deletion_loses_no_file() {
        let lines = [
            "/ 1 a 9030 a",
            "/a 10 a 9000 a",
            "/b 9010 a 9020 a",
            "/queued 9001 a 9002 a",
        ];
        let refill = refill(&history(&lines)).unwrap();
        assert_eq!((refill.at.unix_ms(), added(&refill)), (9019, vec!["/a"]));
    }

    #[test]
    fn a_lasting_file_with_the_name_of_a_lock_comes_back() {
        let lines = ["/ 1 a 9030 a", "/Cargo.lock 10 a 9000 a", "/b 9010 a 9020 a"];
        let refill = refill(&history(&lines)).unwrap();
        assert_eq!(added(&refill), ["/Cargo.lock"]);
    }

    #[test]
    fn what_the_last_writer_has_deleted_is_counted() {
        let lines = ["/ 1 a 50001 a", "/old 10 a 9000 a", "/new 9010 a 50000 a"];
        let refill = refill(&history(&lines)).unwrap();
        assert_eq!(refill.left_out, Some((1, Moment::of_change(stamp(9000) - 1))));
        assert!(refill.added.is_empty());
    }

    #[test]
    fn a_deletion_before_the_last_write_is_counted() {
        let lines = [
            "/ 1 a 20001 a",
            "/a 10 a 5000 a",
            "/b 20 a 20000 a",
            "/log 9000 a 20000 a",
        ];
        let refill = refill(&history(&lines)).unwrap();
        assert_eq!(refill.left_out, Some((1, Moment::of_change(stamp(5000) - 1))));
    }

    #[test]
    fn a_pause_before_the_last_rmdir_does_not_choose_the_empty_folder() {
        let refill = refill(&history(&["/ 1 a 9000 a", "/a 10 a 20 a"])).unwrap();
        assert_eq!(refill.at.unix_ms(), 19);
    }
}
