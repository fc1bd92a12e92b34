//! Finds what has changed below a folder: when, and by whom. `minfs log`, the console's slider and restores use it.
//!
//! It joins the timeline of the folder's path with the versions of the names in each directory below it. So it reads every
//! name below the folder, and nothing outside it.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use minfs_proto::objects::object_keys::{IMPLICIT, UPLOADS};
use minfs_proto::v1::{Change, TimelineScope, Version};

use super::{is_folder, walk};
use crate::{Client, Error, Moment, Node, Result};

/// A pause of this many milliseconds ends a burst of changes.
pub const PAUSE_MS: i64 = 2000;

/// An older S3 version that becomes current, and is deleted within this many milliseconds, was not meant to be current.
const PASSING_MS: i64 = 60_000;

/// The number of directories that are read at once.
const JOBS: usize = 16;

/// The user whose name the servers do not record as an author.
const ADMIN: &str = "admin";

/// What a change did to a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The path was free, and got an entry.
    Added,
    /// The path got other content.
    Changed,
    /// Only the entry's attributes were changed.
    Attributes,
    /// The entry was deleted or moved away, alone or with a folder above it.
    Deleted,
}

/// One change of one path below a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The moment of the change.
    pub at: Moment,
    /// The path from the folder, with a leading slash. It is empty for the folder itself.
    pub path: String,
    /// The user who made the change.
    pub user: String,
    /// What the change did.
    pub effect: Effect,
    /// Whether the entry is a directory.
    pub is_folder: bool,
}

/// The changes of one user that follow each other without a [pause](PAUSE_MS). The numbers count paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Burst {
    /// The first change. The moment [before](Moment::before) it has none of the burst's changes.
    pub first: Moment,
    /// The last change.
    pub last: Moment,
    /// Who made the changes.
    pub user: String,
    /// The files and links that were created, written or moved here.
    pub written: u64,
    /// The files and links that were deleted or moved away.
    pub deleted: u64,
    /// The changed folders, and the files of which only attributes were changed.
    pub others: u64,
}

/// The time for which one path below a folder had one version.
#[derive(Clone, Debug)]
pub(super) struct Stay {
    /// As in [`Event::path`].
    pub(super) path: String,
    pub(super) inode: u64,
    /// The entry's `Node::version`, and the stamp at which its content was stored.
    pub(super) version: u64,
    pub(super) stored: u64,
    pub(super) is_folder: bool,
    /// Whether this is a folder that is no S3 object itself.
    is_implicit: bool,
    pub(super) since: u64,
    pub(super) begun_by: String,
    /// Whether the stay began with a rename of the entry, or of a folder above it.
    pub(super) was_moved: bool,
    /// The change that ended the stay: its stamp, its kind and its user. `None` if the stay lasts.
    pub(super) end: Option<(u64, Change, String)>,
}

impl Stay {
    fn of(path: String, version: &Version, node: &Node) -> Stay {
        let begun_by = match &version.renamed_by {
            Some(caller) => user_of(caller),
            None if version.author.is_empty() => ADMIN,
            None => &version.author,
        };
        let end = (
            version.until,
            version.ended_by(),
            user_of(&version.caller).to_owned(),
        );
        Stay {
            path,
            inode: node.inode,
            version: node.version,
            stored: if node.stored == 0 {
                node.version
            } else {
                node.stored
            },
            is_folder: is_folder(node),
            is_implicit: node.extended.contains_key(IMPLICIT),
            since: version.since,
            begun_by: begun_by.to_owned(),
            was_moved: version.renamed_by.is_some(),
            end: (version.until != 0).then_some(end),
        }
    }

    pub(super) fn until(&self) -> u64 {
        self.end.as_ref().map_or(u64::MAX, |(until, ..)| *until)
    }

    /// Returns whether this is an older S3 version that became current because the newer one was deleted. `before` is the
    /// previous stay at its path.
    fn has_returned(&self, before: Option<&Stay>) -> bool {
        let goes_on = |before: &Stay| (before.until(), before.stored) == (self.since, self.stored);
        !self.is_folder
            && !self.was_moved
            && self.version == self.since
            && self.stored < self.since
            && !before.is_some_and(goes_on)
    }

    /// Returns whether this is an older S3 version that was current only between two deletions, as when a tool removes a
    /// bucket version by version. Nobody has written it then.
    fn is_passing(&self, before: Option<&Stay>) -> bool {
        let ms = |stamp| Moment::of_change(stamp).unix_ms();
        self.has_returned(before)
            && matches!(self.end, Some((until, Change::Deleted, _)) if ms(until) - ms(self.since) < PASSING_MS)
    }

    /// Cuts the stay to the time in which `folder` was in its place.
    fn within(mut self, folder: &Stay) -> Stay {
        if self.since < folder.since {
            self.since = folder.since;
            self.begun_by.clone_from(&folder.begun_by);
            self.was_moved = folder.was_moved;
        }
        if self.until() > folder.until() {
            self.end.clone_from(&folder.end);
        }
        self
    }
}

/// Returns the `timeline` of a path without its [passing](Stay::is_passing) versions.
pub(super) fn without_passing(timeline: &[Version]) -> Vec<Version> {
    let stay = |version: &Version| Some(Stay::of(String::new(), version, version.node.as_ref()?));
    let stays = Vec::from_iter(timeline.iter().map(stay));
    let is_passing = |index: usize| {
        let before = stays.get(index + 1).and_then(Option::as_ref);
        stays[index].as_ref().is_some_and(|stay| stay.is_passing(before))
    };
    let kept = (0..timeline.len()).filter(|index| !is_passing(*index));
    kept.map(|index| timeline[index].clone()).collect()
}

/// Returns the user's name in `caller`, which has the form of `Version::caller`. A client without a name has acted with
/// the rights of the administrator, and its new entries have no author either.
pub fn user_of(caller: &str) -> &str {
    match caller.rsplit_once('@') {
        Some((user, address)) if address.parse::<IpAddr>().is_ok() => user,
        _ if caller.is_empty() || caller.parse::<IpAddr>().is_ok() => ADMIN,
        _ => caller,
    }
}

/// The history of everything below a folder, from some moment on.
#[derive(Debug, Default)]
pub struct Changes {
    /// Sorted by path, and then by time.
    pub(super) stays: Vec<Stay>,
    /// The moment after which the changes are complete.
    pub(super) from: u64,
    /// The former paths of the folders that have moved to places which the user may not read. Their changes are missing.
    pub hidden: Vec<String>,
}

impl Changes {
    /// Reads the changes at and below the normalized `path` after the moment `from`, or else all that have not expired.
    /// They include those in earlier folders with that path, and those from before the folder was renamed.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the history has no such path.
    pub fn read<'a>(
        client: &'a Client,
        path: &'a str,
        from: Option<Moment>,
    ) -> BoxFuture<'a, Result<Changes>> {
        Box::pin(async move {
            let client = client.at(Moment::PRESENT);
            let versions = client.timeline(path.into(), 0).await?;
            crate::namespace::timeline::check_known(&versions, path)?;
            Changes::below(&client, path, &versions, from.map_or(0, Moment::number)).await
        })
    }

    /// Reads the changes below `versions`, which are a part of the timeline of `path`.
    pub(super) async fn below(
        client: &Client,
        path: &str,
        versions: &[Version],
        from: u64,
    ) -> Result<Changes> {
        let from = from.max(client.snapshots().await?.horizon);
        let mut stays = stays_of_top(versions);
        stays.retain(|stay| stay.until() > from);
        let mut hidden = Vec::new();
        for folder in folders_among(&stays) {
            let mut found = walk(folder, JOBS, |folder| read_folder(client, folder, from));
            while let Some(more) = found.try_next().await? {
                match more {
                    Names::Read(more) => stays.extend(more),
                    Names::Hidden(below) => hidden.push(format!("{}{below}", path.trim_end_matches('/'))),
                }
            }
        }
        stays.sort_by(|a, b| (&a.path, a.since).cmp(&(&b.path, b.since)));
        Ok(Changes { stays, from, hidden })
    }

    /// Leaves out the [passing](Stay::is_passing) versions.
    pub(super) fn without_passing_versions(mut self) -> Changes {
        let mut passing = HashSet::new();
        for stays in self.paths() {
            for (index, stay) in stays.iter().enumerate() {
                if stay.since > self.from && stay.is_passing(stays[..index].last()) {
                    passing.insert(stay.since);
                }
            }
        }
        // The folders that were made for such a version begin at the same stamp.
        self.stays.retain(|stay| !passing.contains(&stay.since));
        self
    }

    /// If some files are [older S3 versions](Stay::has_returned) at the moment `at`, returns the last moment that has
    /// the newer ones.
    pub(super) fn before_returns(&self, at: Moment) -> Option<Moment> {
        let of_path = |stays: &[Stay]| {
            let is_then = |stay: &Stay| (stay.since..stay.until()).contains(&at.number());
            let then = stays.iter().position(is_then)?;
            let written = (0..=then).rfind(|index| !stays[*index].has_returned(stays[..*index].last()))?;
            (stays[written].stored > stays[then].stored).then(|| stays[written].until() - 1)
        };
        self.paths().filter_map(of_path).min().map(Moment::of_change)
    }

    /// Returns the stays of each path.
    pub(super) fn paths(&self) -> impl Iterator<Item = &[Stay]> {
        self.stays.chunk_by(|a, b| a.path == b.path)
    }

    /// Returns all changes, the oldest first.
    pub fn events(&self) -> Vec<Event> {
        let mut events = Vec::from_iter(self.paths().flat_map(|stays| events_of(stays, self.from)));
        events.sort_by_key(|event| event.at.number());
        events
    }

    /// Groups the changes into bursts, the newest first. Bursts of different users may overlap.
    pub fn bursts(&self) -> Vec<Burst> {
        let events = self.events();
        let mut bursts: Vec<Burst> = Vec::new();
        let mut latest = HashMap::new();
        let mut counted = HashSet::new();
        for event in &events {
            let goes_on = |index: &usize| !is_pause(bursts[*index].last, event.at);
            let index = latest.get(&event.user).copied().filter(goes_on);
            let index = index.unwrap_or_else(|| {
                bursts.push(Burst {
                    first: event.at,
                    user: event.user.clone(),
                    ..Burst::default()
                });
                bursts.len() - 1
            });
            latest.insert(&event.user, index);
            let burst = &mut bursts[index];
            burst.last = event.at;
            let (column, count) = match event.effect {
                Effect::Added | Effect::Changed if !event.is_folder => ("written", &mut burst.written),
                Effect::Deleted if !event.is_folder => ("deleted", &mut burst.deleted),
                Effect::Added | Effect::Changed | Effect::Attributes | Effect::Deleted => {
                    ("others", &mut burst.others)
                }
            };
            *count += u64::from(counted.insert((index, &event.path, column)));
        }
        bursts.reverse();
        bursts
    }
}

pub(super) fn is_pause(earlier: Moment, later: Moment) -> bool {
    later.unix_ms() - earlier.unix_ms() >= PAUSE_MS
}

/// Returns the changes after `from` among the `stays` of one path, the oldest first.
pub(super) fn events_of(stays: &[Stay], from: u64) -> Vec<Event> {
    let mut events = Vec::new();
    for (index, stay) in stays.iter().enumerate() {
        let mut add = |at, user: &str, effect| {
            events.extend((at > from).then(|| Event {
                at: Moment::of_change(at),
                path: stay.path.clone(),
                user: user.to_owned(),
                effect,
                is_folder: stay.is_folder,
            }));
        };
        let before = stays[..index]
            .last()
            .filter(|before| before.until() == stay.since);
        match before.and_then(|before| Some((before, before.end.as_ref()?))) {
            None => add(stay.since, &stay.begun_by, Effect::Added),
            // An S3 client has deleted the folder's own key.
            Some((before, (_, Change::Modified, user))) if stay.is_implicit && !before.is_implicit => {
                add(stay.since, user, Effect::Deleted);
            }
            Some((_, (_, Change::Modified, user))) => add(stay.since, user, Effect::Attributes),
            // A DataServer has only moved the content to other blocks.
            Some((before, _)) if (before.inode, before.stored) == (stay.inode, stay.stored) => {}
            Some((_, (_, _, user))) => add(stay.since, user, Effect::Changed),
        }
        if stay.stored > stay.since && !stay.is_folder {
            // The version stands in for earlier ones, so it is a change of its own.
            add(stay.stored, &stay.begun_by, Effect::Changed);
        }
        let goes_on = stays
            .get(index + 1)
            .is_some_and(|next| next.since == stay.until());
        if let Some((until, _, user)) = stay.end.as_ref().filter(|_| !goes_on) {
            add(*until, user, Effect::Deleted);
        }
    }
    events
}

/// Returns the stays of the top path, the oldest first. The rename that brought it to its path is no change below it.
fn stays_of_top(versions: &[Version]) -> Vec<Stay> {
    let own = Vec::from_iter(versions.iter().filter(|version| !version.is_former));
    let mut stays: Vec<Stay> = Vec::new();
    for version in versions {
        let Some(node) = &version.node else { continue };
        let stay = Stay::of(String::new(), version, node);
        if !version.is_former {
            stays.push(stay);
            continue;
        }
        // A path has one entry at a time, so a former path counts only while this path was free and no other one counts.
        let overlaps = |since, until| since < stay.until() && (until == 0 || stay.since < until);
        if own.iter().any(|own| overlaps(own.since, own.until)) {
            continue;
        }
        match stays.last_mut().filter(|newer| newer.since == stay.until()) {
            Some(newer) if version.ended_by() == Change::Renamed => {
                *newer = Stay {
                    end: newer.end.take(),
                    ..stay
                }
            }
            Some(_) => stays.push(stay),
            None => {}
        }
    }
    stays.reverse();
    stays
}

/// Returns the times for which directories were at the paths of `stays`, whatever happened to their attributes.
fn folders_among(stays: &[Stay]) -> Vec<Stay> {
    let mut folders = Vec::from_iter(stays.iter().filter(|stay| stay.is_folder).cloned());
    folders.dedup_by(|later, earlier| {
        let goes_on =
            (&later.path, later.inode, later.since) == (&earlier.path, earlier.inode, earlier.until());
        if goes_on {
            earlier.end = later.end.take();
        }
        goes_on
    });
    folders
}

/// The result of reading one folder.
enum Names {
    Read(Vec<Stay>),
    /// The user may not read the folder that had this path.
    Hidden(String),
}

/// Returns the stays of the names in `folder`, and the folders among them.
async fn read_folder(client: &Client, folder: Stay, from: u64) -> Result<(Names, Vec<Stay>)> {
    let last = folder.end.as_ref().map_or(0, |(until, ..)| until - 1);
    let versions = client.versions_in(
        folder.inode,
        TimelineScope::Names,
        folder.since.max(from),
        Moment::of_change(last),
    );
    let versions = match versions.await {
        Err(Error::Denied(_)) => return Ok((Names::Hidden(folder.path), Vec::new())),
        versions => versions?,
    };
    let stays = versions.iter().filter_map(|version| {
        let node = version.node.as_ref()?;
        let is_of_gateway = node.name == UPLOADS && node.extended.contains_key(IMPLICIT);
        let path = format!("{}/{}", folder.path, node.name);
        (!is_of_gateway).then(|| Stay::of(path, version, node).within(&folder))
    });
    let stays = Vec::from_iter(stays);
    let folders = folders_among(&stays);
    Ok((Names::Read(stays), folders))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the stamp of a change at the time `ms`.
    pub(crate) fn stamp(ms: u64) -> u64 {
        ms << 16
    }

    /// Builds a history from lines of the form `PATH SINCE_MS USER [UNTIL_MS USER]`. A path that ends with a slash is a
    /// directory.
    pub(crate) fn history(lines: &[&str]) -> Changes {
        let stays = lines.iter().zip(1..).map(|(line, inode)| {
            let words = Vec::from_iter(line.split(' '));
            let at = |word: &str| stamp(word.parse().unwrap());
            Stay {
                path: words[0].trim_end_matches('/').to_owned(),
                inode,
                version: at(words[1]),
                stored: at(words[1]),
                is_folder: words[0].ends_with('/'),
                is_implicit: false,
                since: at(words[1]),
                begun_by: words[2].to_owned(),
                was_moved: false,
                end: words
                    .get(3)
                    .map(|until| (at(until), Change::Deleted, words[4].to_owned())),
            }
        });
        let mut stays = Vec::from_iter(stays);
        stays.sort_by_key(|stay| (stay.path.clone(), stay.since));
        Changes {
            stays,
            ..Changes::default()
        }
    }

    #[test]
    fn a_burst_has_one_user_and_counts_each_path_once() {
        let changes = history(&[
            "/ 1 anna",
            "/a 10 anna 20 anna",
            "/a 20 anna 9000 bert",
            "/b 30 anna 9500 bert",
            "/c 9200 anna",
        ]);
        let bursts = changes.bursts();
        let found = bursts.iter().map(|it| {
            (
                it.first.unix_ms(),
                it.user.as_str(),
                it.written,
                it.deleted,
                it.others,
            )
        });
        assert_eq!(
            Vec::from_iter(found),
            [
                (9200, "anna", 1, 0, 0),
                (9000, "bert", 0, 2, 0),
                (1, "anna", 2, 0, 1)
            ]
        );
    }

    #[test]
    fn the_newer_version_of_a_returned_one_is_found() {
        let mut changes = history(&["/a 10 a 20 a", "/a 20 a 30 a", "/a 30 a 99000 a"]);
        let at = Moment::of_change(stamp(98000));
        assert_eq!(changes.before_returns(at), None);
        changes.stays[2].stored = stamp(10);
        assert_eq!(changes.before_returns(at), Some(Moment::of_change(stamp(30) - 1)));
    }

    #[test]
    fn a_user_may_have_an_at_sign() {
        let callers = [
            "eva@example.com@10.0.0.7",
            "eva@example.com",
            "anna@::1",
            "10.0.0.7",
        ];
        assert_eq!(
            callers.map(user_of),
            ["eva@example.com", "eva@example.com", "anna", "admin"]
        );
    }
}
