//! Answers "when did this path change?". Every list of versions, every default of a restore and every erasure begins here.
//!
//! A path leads to the same entry for as long as none of the names on its way changes. So the timeline resolves the path
//! as a point-in-time read does, notes the latest change of those names, and goes on just before that change. It
//! therefore agrees with such reads, whatever has happened to the directories and links above the entry.
//!
//! If that change was a rename, the file had another path before. A *branch* then follows the former path:
//!
//! ```text
//! stamp 10  /a/f is written          timeline of /b/g:   40..      version 2
//! stamp 20  /a/f is written again                        30..40    version 2, as /b/f
//! stamp 30  mv /a /b                                     20..30    version 2, as /a/f
//! stamp 40  mv /b/f /b/g                                 10..20    version 1, as /a/f
//! ```
//!
//! A rename that replaces a file starts no branch: that is how editors save, and people mean the name. A branch ends
//! where its file or folder began, because earlier entries of that name were other files, unless an editor has
//! set them aside as `NAME~`.
//!
//! Invariants:
//!
//! - The cost depends on the changes of the names on the way, and not on the number of files.
//! - A version is listed only if the caller may read it.
//! - Only reads use this module, so its results are no part of the format.

pub mod children;
pub mod renames;

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::VERSION_MOMENTS;
use minfs_proto::path::CleanPath;

use self::renames::{Source, path_at, set_aside, source_of};
use crate::domain::access::rights::Demand;
use crate::domain::command::{Refusal, Target};
use crate::domain::state::{Change, Entry, EntryKind, PastEntry, Role, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::walk::{Lookup, Missing, trace};

/// The maximum number of former paths that are followed at the same time.
const MAX_BRANCHES: usize = 1000;

/// The time for which a path led to one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The directory that had the entry. It may have been moved or deleted since.
    pub directory: InodeId,
    /// The entry's name in that directory.
    pub name: String,
    /// The entry.
    pub entry: Entry,
    /// The first stamp of the span.
    pub since: Stamp,
    /// The change that ended the span, or `None` if it lasts. It may be a change of a directory above the entry.
    pub end: Option<End>,
    /// The latest moment at which a read returns the entry, or `None` if the entry only waits for its removal. An entry
    /// whose content has expired early has such a moment, too.
    pub readable_at: Option<Stamp>,
    /// The absolute path that the entry had, if that is not the path which was asked for. It is empty if the history of a
    /// folder on that path is gone, or if the caller may not see the path.
    pub former_path: Option<String>,
    /// Where a rename has brought the entry from, also if it replaced another entry.
    pub source: Option<Source>,
}

/// The change that ended a [`Span`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    /// The stamp of the change.
    pub at: Stamp,
    /// The kind of change.
    pub change: Change,
    /// Who asked for it, as in [`PastEntry::caller`].
    pub caller: String,
    /// The role of the history entry that the change has left.
    pub role: Role,
    /// Whether the entry was only an intermediate state: see [`PastEntry::is_interim`].
    pub is_interim: bool,
}

impl End {
    fn of(past: &PastEntry) -> End {
        End {
            at: past.until,
            change: past.ended_by,
            caller: past.caller.clone(),
            role: past.role,
            is_interim: past.is_interim(),
        }
    }
}

/// The result of one step of a [`Timeline`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// The path led to an entry.
    Span(Box<Span>),
    /// The path led through a directory that the caller may not read, so it is unknown whether it had an entry.
    Hidden,
    /// The path led to nothing.
    Nothing,
}

/// A reader for the timeline of one path. It returns the spans in the order of their ends, the newest first. It holds no
/// records, so it can go on in another transaction.
#[derive(Clone, Debug)]
pub struct Timeline {
    target: Target,
    branches: Vec<Branch>,
}

/// A path that is being followed backward.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Branch {
    target: Target,
    /// The next moment to look at.
    at: Stamp,
    follows: Follows,
    /// The change that took the entry away from this path.
    end: Option<End>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Follows {
    /// The path that was asked for, back to the beginning of the history.
    Path,
    /// A former name of the entry, back to when that name was free.
    Name,
    /// A path that begins with a former name of this directory, for as long as the directory had that name.
    Folder(InodeId),
    /// A path inside a directory whose own earlier entries have expired. Snapshots and S3 versions can outlast those.
    Inside,
}

/// What one name on the way of a path referred to.
struct Link {
    lookup: Lookup,
    entry: Option<Entry>,
    since: Stamp,
    end: Option<End>,
    /// Whether the entry is a noncurrent S3 version, which stays readable after its time has expired.
    is_kept: bool,
}

impl Timeline {
    /// Begins the timeline of `target` at the moment `at`. A symbolic link at the end of the path is not followed.
    ///
    /// # Errors
    /// The outer error means that the tables cannot be read. The inner refusal means that the caller lacks the right at
    /// the path as it is now.
    pub fn new<T: ReadTables>(
        tables: &T,
        demand: Demand<'_>,
        target: &Target,
        at: Stamp,
    ) -> Result<Result<Timeline, Refusal>, T::Error> {
        if let (Err(Missing::Denied(refusal)), _) = trace(tables, demand, target, Stamp::PRESENT)? {
            return Ok(Err(refusal));
        }
        let own = Branch {
            target: target.clone(),
            at,
            follows: Follows::Path,
            end: None,
        };
        Ok(Ok(Timeline {
            target: target.clone(),
            branches: vec![own],
        }))
    }

    /// Takes one step back. Returns `None` after the oldest change.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn next<T: ReadTables>(&mut self, tables: &T, demand: Demand<'_>) -> Result<Option<Found>, T::Error> {
        let is_own = |branch: &Branch| branch.follows == Follows::Path;
        let order = |index: &usize| (self.branches[*index].at, is_own(&self.branches[*index]));
        let Some(newest) = (0..self.branches.len()).max_by_key(order) else {
            return Ok(None);
        };
        let branch = self.branches.swap_remove(newest);
        // A former path may lead through directories that the caller may not read, so only its entry is checked.
        let on_the_way = if is_own(&branch) {
            demand
        } else {
            Demand::UNCHECKED
        };
        let (place, lookups) = trace(tables, on_the_way, &branch.target, branch.at)?;
        let way = links_at(tables, lookups, branch.at, place.is_ok())?;
        let first = way.first().and_then(|link| link.entry.as_ref());
        let is_over = match branch.follows {
            Follows::Name if first.is_some() => false,
            Follows::Name => {
                let name = &branch.target.path.as_str()[1..];
                set_aside(tables, branch.target.directory, name, branch.at)?.is_none()
            }
            Follows::Folder(inode) => first.is_some_and(|entry| entry.inode != inode),
            Follows::Path | Follows::Inside => false,
        };
        if is_over {
            return Ok(Some(Found::Nothing));
        }
        let since = way.iter().map(|link| link.since).max().unwrap_or_default();
        let is_denied = matches!(place, Err(Missing::Denied(_)));
        let is_astray = !is_own(&branch) && way.iter().rev().skip(1).any(Link::is_symlink);
        let mut has_moved_on = false;
        let mut found = if is_denied { Found::Hidden } else { Found::Nothing };
        if !is_denied && !is_astray {
            has_moved_on = self.branch_off(tables, &branch, &way, since, place.is_ok())?;
            if let Ok(place) = place
                && let Some(entry) = place.entry
            {
                let place = (place.directory, place.name, entry);
                found = self.span(tables, demand, &branch, &way, place, since)?;
            }
        }
        if since > Stamp::default() && !has_moved_on {
            let at = since.before();
            self.branches.push(Branch { at, ..branch });
        }
        Ok(Some(found))
    }

    /// Starts a branch if the change at `since` has brought one of the entries on `way` from another name. Returns
    /// whether the new branch takes the place of `branch`.
    fn branch_off<T: ReadTables>(
        &mut self,
        tables: &T,
        branch: &Branch,
        way: &[Link],
        since: Stamp,
        is_whole: bool,
    ) -> Result<bool, T::Error> {
        #[cfg(feature = "planted-bugs")]
        if minfs_proto::planted::is_planted("timeline-ends-at-rename") {
            return Ok(false);
        }
        let Some((index, link)) = way.iter().enumerate().find(|(_, link)| link.since == since) else {
            return Ok(false);
        };
        let (Some(entry), Some(left)) = (&link.entry, link.lookup.left) else {
            return Ok(false);
        };
        let Lookup { directory, name, .. } = &link.lookup;
        let is_last = is_whole && index + 1 == way.len();
        let before = tables.past_before(*directory, name, since)?;
        let is_replacement = before.as_ref().is_some_and(|before| before.until == since);
        if is_last && is_replacement || !is_last && !entry.is_directory() {
            return Ok(false);
        }
        let names = Vec::from_iter(branch.target.path.names());
        let rest = names[names.len() - left..].iter().copied();
        let (directory, path, follows, end) = match source_of(tables, *directory, name, entry, since)? {
            Some(Source { directory, name, end }) => {
                let path = CleanPath::root().child(&name).descendant(rest);
                let follows = if is_last {
                    Follows::Name
                } else {
                    Follows::Folder(entry.inode)
                };
                (directory, path, follows, end)
            }
            None if !is_last
                && entry.stored() < since
                && before.is_none_or(|before| before.entry.inode != entry.inode) =>
            {
                let end = End {
                    at: since,
                    change: Change::Modified,
                    caller: String::new(),
                    role: Role::default(),
                    is_interim: false,
                };
                (
                    entry.inode,
                    CleanPath::root().descendant(rest),
                    Follows::Inside,
                    end,
                )
            }
            None => return Ok(false),
        };
        let former = Branch {
            target: Target { directory, path },
            at: since.before(),
            follows,
            end: Some(end),
        };
        if self.branches.len() < MAX_BRANCHES && !self.branches.contains(&former) {
            self.branches.push(former);
        }
        Ok(index == 0 && matches!(branch.follows, Follows::Name | Follows::Folder(_)))
    }

    fn span<T: ReadTables>(
        &self,
        tables: &T,
        demand: Demand<'_>,
        branch: &Branch,
        way: &[Link],
        (directory, name, mut entry): (InodeId, String, Entry),
        since: Stamp,
    ) -> Result<Found, T::Error> {
        let mut former_path = None;
        if branch.follows != Follows::Path {
            let had_own_path = |at| {
                let (own, _) = trace(tables, Demand::UNCHECKED, &self.target, at)?;
                Ok::<_, T::Error>(own.is_ok_and(|own| (own.directory, &own.name) == (directory, &name)))
            };
            // A directory that was undeleted into a new parent has had no other path meanwhile.
            let is_listed =
                had_own_path(branch.at)? || branch.follows == Follows::Inside && had_own_path(since)?;
            if is_listed || !demand.to_read().is_met(tables, directory, &name, Some(&entry))? {
                return Ok(Found::Nothing);
            }
            let then = path_at(tables, directory, &name, branch.at)?;
            let visible = then.filter(|path| demand.check_path(Some(path), path).is_ok());
            former_path = Some(visible.unwrap_or_default());
        }
        if entry.first() < since
            && let Some(author) = undeleter(tables, way, since)?
        {
            entry.attributes.author = author;
        }
        let last = way.last();
        let above = way.iter().rev().skip(1).filter_map(|link| link.end.as_ref());
        let ends = (last.and_then(|last| last.end.as_ref()).into_iter())
            .chain(above.filter(|end| end.change != Change::Modified))
            .chain(&branch.end);
        let directories = way.iter().map(|link| link.lookup.directory);
        let directories = directories.chain(entry.is_directory().then_some(entry.inode));
        let kept = last.is_some_and(|last| last.is_kept).then(|| entry.stored());
        let source = readable_source(tables, demand, directory, &name, &entry, since)?;
        Ok(Found::Span(Box::new(Span {
            end: ends.min_by_key(|end| end.at).cloned(),
            readable_at: readable_at(tables, directories, since, branch.at, kept)?,
            directory,
            name,
            entry,
            since,
            former_path,
            source,
        })))
    }
}

impl Link {
    fn is_symlink(&self) -> bool {
        (self.entry.as_ref()).is_some_and(|entry| matches!(entry.kind, EntryKind::Symlink { .. }))
    }

    fn at<T: ReadTables>(tables: &T, lookup: Lookup, at: Stamp) -> Result<Link, T::Error> {
        let Lookup { directory, name, .. } = &lookup;
        let mut entry = tables
            .entry(*directory, name)?
            .filter(|entry| entry.first() <= at);
        let mut end = None;
        let mut is_kept = false;
        if entry.is_none()
            && let Some((found, past)) = tables.next_past(*directory, name, at)?
            && found == *name
            && past.entry.first() <= at
        {
            end = Some(End::of(&past));
            is_kept = past.role.kept && past.is_version();
            entry = Some(past.entry);
        }
        let since = match &entry {
            Some(entry) => entry.first(),
            None => (tables.past_before(*directory, name, at)?).map_or(Stamp::default(), |past| past.until),
        };
        Ok(Link {
            lookup,
            entry,
            since,
            end,
            is_kept,
        })
    }
}

/// Reads what each of the `lookups` found at the moment `at`, and since when. With `is_whole`, the last lookup is that of
/// the path's last name.
fn links_at<T: ReadTables>(
    tables: &T,
    lookups: Vec<Lookup>,
    at: Stamp,
    is_whole: bool,
) -> Result<Vec<Link>, T::Error> {
    let mut way = Vec::with_capacity(lookups.len());
    let mut latest = Stamp::default();
    for lookup in lookups.into_iter().rev() {
        let mut link = Link::at(tables, lookup, at)?;
        let is_passed = !(is_whole && way.is_empty()) && link.entry.as_ref().is_some_and(Entry::is_directory);
        // New attributes of a directory change nothing below it.
        while is_passed
            && link.since > latest
            && let Some(before) = tables.past_before(link.lookup.directory, &link.lookup.name, link.since)?
            && (before.until, before.ended_by) == (link.since, Change::Modified)
            && before.stood()
        {
            link.since = before.entry.first();
        }
        latest = latest.max(link.since);
        way.push(link);
    }
    way.reverse();
    Ok(way)
}

/// Returns who has brought back a deleted directory on `way` at `since`, if that is how the way came about. The entries
/// below that directory keep their authors, who have done nothing at that moment.
fn undeleter<T: ReadTables>(tables: &T, way: &[Link], since: Stamp) -> Result<Option<String>, T::Error> {
    let Some(Link {
        lookup,
        entry: Some(entry),
        ..
    }) = way.iter().find(|link| link.since == since)
    else {
        return Ok(None);
    };
    let is_undeleted =
        entry.is_directory() && source_of(tables, lookup.directory, &lookup.name, entry, since)?.is_none();
    Ok(is_undeleted.then(|| entry.attributes.author.clone()))
}

/// Returns the name from which a rename brought `entry` at `since`, if the caller may read that name.
fn readable_source<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    directory: InodeId,
    name: &str,
    entry: &Entry,
    since: Stamp,
) -> Result<Option<Source>, T::Error> {
    let Some(mut source) = source_of(tables, directory, name, entry, since)? else {
        return Ok(None);
    };
    if !demand
        .to_read()
        .is_met(tables, source.directory, &source.name, None)?
    {
        source.directory = InodeId::NONE;
        source.name.clear();
    }
    Ok(Some(source))
}

/// Returns the latest moment in `since..=last` that can still be read through `directories`. `kept` is the stamp of an
/// entry that is also an S3 version.
fn readable_at<T: ReadTables>(
    tables: &T,
    directories: impl Iterator<Item = InodeId>,
    since: Stamp,
    last: Stamp,
    kept: Option<Stamp>,
) -> Result<Option<Stamp>, T::Error> {
    let counters = tables.counters()?;
    let mut horizon = counters.horizon;
    if last < counters.latest_horizon {
        for directory in directories {
            let record = tables.directory(directory)?;
            horizon = horizon.max(record.map_or(counters.latest_horizon, |record| record.horizon));
        }
    }
    if last >= horizon {
        return Ok(Some(last));
    }
    if tables.snapshot_in(since, Stamp(last.0 + 1))? {
        let moments = tables.snapshots()?.into_iter().map(|snapshot| snapshot.at);
        return Ok(moments.filter(|at| *at <= last).max());
    }
    Ok(kept.map(|stored| Stamp(VERSION_MOMENTS.start + stored.0)))
}
