//! Resolves paths, in the current tree or as the tree was at an earlier moment. The rules that change the tree and the
//! services that answer reads both use these functions.
//!
//! A point-in-time read must show the whole tree as it was, although directories may have been renamed or deleted
//! since, and no copy of the old tree exists. This works because current entries and history entries are both keyed by
//! the inode of their directory and their name, and each knows the range of stamps in which it was valid.
//!
//! [`entry_at`] looks up one name at a stamp. It returns the current entry if that is old enough. Otherwise it seeks
//! the first history entry of the name that ended after the stamp, and returns it if it had already begun. [`place_of`]
//! repeats this for each component of the path, always with the same stamp.
//!
//! For example:
//!
//! ```text
//! stamp 10  /a (inode 7) contains f, version 1
//! stamp 20  mv /a /b
//! stamp 30  /b/f is overwritten with version 2
//! stamp 40  mkdir /a (inode 9)
//!
//! read /a/f at stamp 15:
//!   (root, a)  the current entry began at 40, so use the history entry that ended at 20: inode 7
//!   (7, f)     the current entry began at 30, so use the history entry that ended at 30: version 1
//! ```
//!
//! At stamp 25, `/a` does not exist, and `/b/f` leads to the same version 1.
//!
//! Invariant: the lifetimes of the entries of one name never overlap. So each component needs at most two entry
//! lookups, however long the history is.
//!
//! There are three limits. A version that was thinned out is answered with a later version. `Directory` records have no
//! history, so totals are available only for the current tree. And rights are checked at a directory's current path,
//! not at its path at that moment.

use std::borrow::Cow;

use minfs_proto::errors::refusals;
use minfs_proto::ids::{ID_LIMIT, InodeId};
use minfs_proto::path::{CleanPath, MAX_NAME_BYTES};

use crate::domain::access::rights::{Demand, real_path};
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{WITH_RIGHTS_ON_THE_WAY, WITH_VERSIONS};
use crate::domain::state::{Entry, EntryKind, Origin, Stamp};
use crate::domain::tables::{ReadTables, Tables};

/// The maximum number of symbolic links that are followed in one path, as on Linux.
const MAX_LINKS: usize = 40;

/// Works like `?` for refusals: unwraps `Ok(value)`, or makes the calling function return `Ok(Err(refusal))`.
macro_rules! allowed {
    ($result:expr) => {
        match $result {
            Ok(value) => value,
            Err(refusal) => return Ok(Err(refusal.into())),
        }
    };
}
pub(crate) use allowed;

/// What happens to a symbolic link at the end of a path. Links before the end are always followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastLink {
    /// The link is followed, so the path refers to the link's target.
    Follow,
    /// The link is not followed, so the path refers to the link itself.
    Keep,
}

/// The result of resolving a path: a directory, a name in it, and the entry with that name if one exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dentry {
    /// The directory that contains the name, or [`InodeId::NONE`] if the path is the root itself.
    pub directory: InodeId,
    /// The name within `directory`.
    pub name: String,
    /// The entry with this name, or `None` if the name does not exist.
    pub entry: Option<Entry>,
}

/// The reason why a path cannot be resolved. The strings contain the path up to the component that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missing {
    /// A directory on the path does not exist.
    NoSuchEntry(String),
    /// A component before the last one is not a directory.
    NotADirectory(String),
    /// The path leads through too many symbolic links.
    TooManyLinks(String),
    /// The caller lacks the permission, or the history of the requested moment has expired in a directory on the path.
    Denied(Refusal),
}

impl Missing {
    /// Converts this error to the refusal "not found" for `target`. A denial keeps its own refusal.
    pub fn or_not_found(self, target: &Target) -> Refusal {
        match self {
            Missing::Denied(refusal) => refusal,
            Missing::NoSuchEntry(_) | Missing::NotADirectory(_) | Missing::TooManyLinks(_) => {
                Refusal::not_found(format!("not found: {target}"))
            }
        }
    }
}

impl From<Missing> for Refusal {
    fn from(missing: Missing) -> Self {
        match missing {
            Missing::NoSuchEntry(path) => refusals::parent_not_found(path).into(),
            Missing::NotADirectory(path) => refusals::not_a_directory(path).into(),
            Missing::TooManyLinks(path) => refusals::too_many_links(path).into(),
            Missing::Denied(refusal) => refusal,
        }
    }
}

/// Resolves `target` in the tree as it was at the moment `at`. The last component need not exist. The permission in
/// `demand` is checked at the real location that the path leads to, after symbolic links.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn place_of<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
    last_link: LastLink,
) -> Result<Result<Dentry, Missing>, T::Error> {
    resolve(tables, demand, &mut Walk::new(target), at, last_link)
}

/// A name that a path resolution has looked up.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) directory: InodeId,
    pub(crate) name: String,
    /// How many of the path's last names were still to be resolved. `None` if names from a symbolic link were, too.
    pub(crate) left: Option<usize>,
}

impl Lookup {
    fn new(directory: InodeId, name: &str, left: &[Cow<'_, str>]) -> Self {
        // The names from a link are owned, and are resolved before those of the path.
        let is_of_path = left.last().is_none_or(|next| matches!(next, Cow::Borrowed(_)));
        Lookup {
            directory,
            name: name.to_owned(),
            left: is_of_path.then_some(left.len()),
        }
    }
}

/// The result of a path resolution, and the names that it depends on.
pub(crate) type Trace = (Result<Dentry, Missing>, Vec<Lookup>);

/// Resolves `target` like [`place_of`], and also returns the names on the way. It keeps a link at the end, and does not
/// check whether the moment has expired.
pub(crate) fn trace<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
) -> Result<Trace, T::Error> {
    let mut walk = Walk::new(target);
    walk.lookups = Some(Vec::new());
    let found = resolve(tables, demand, &mut walk, at, LastLink::Keep)?;
    Ok((found, walk.lookups.unwrap_or_default()))
}

fn resolve<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    walk: &mut Walk<'_>,
    at: Stamp,
    last_link: LastLink,
) -> Result<Result<Dentry, Missing>, T::Error> {
    let target = walk.target;
    let found = walk.go(tables, demand, at, last_link)?;
    let demand = if walk.links > 0 {
        demand.behind_link()
    } else {
        demand
    };
    let is_met = match &found {
        Err(Missing::Denied(_)) => return Ok(found),
        _ if demand.is_unlimited() => true,
        Ok(Dentry {
            directory,
            name,
            entry,
        }) => {
            if let Err(refusal) = demand.check(tables, (*directory, name), entry.as_ref(), target)? {
                return Ok(Err(Missing::Denied(refusal)));
            }
            !(walk.links > 0 && demand.evades_policy(tables, target, *directory, name, entry.as_ref())?)
        }
        // Reveal that a component is missing only to a caller who would be allowed to see it.
        Err(_) => demand
            .to_see()
            .is_met(tables, walk.directory(), &walk.name, None)?,
    };
    if !is_met {
        return Ok(Err(Missing::Denied(demand.refusal(target))));
    }
    if let Ok(Dentry {
        entry: Some(entry), ..
    }) = &found
        && walk.lookups.is_none()
    {
        if entry.is_shed() {
            return Ok(Err(Missing::Denied(refusals::content_expired(target).into())));
        }
        if entry.is_directory() {
            allowed!(check_horizon(tables, entry.inode, at)?);
        }
    }
    Ok(found)
}

/// Checks that the history of a directory's children is still complete at `at`. When space is short, one directory's
/// history can expire ahead of the rest.
pub(crate) fn check_horizon<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    at: Stamp,
) -> Result<Result<(), Missing>, T::Error> {
    if at == Stamp::PRESENT {
        return Ok(Ok(()));
    }
    let latest = tables.counters()?.latest_horizon;
    if at >= latest || tables.snapshot_in(at, Stamp(at.0 + 1))? {
        return Ok(Ok(()));
    }
    let horizon = tables
        .directory(directory)?
        .map_or(latest, |record| record.horizon);
    Ok(if at >= horizon {
        Ok(())
    } else {
        let corrections = tables.counters()?.corrections;
        let [horizon, at] = [horizon, at].map(|stamp| corrections.shown(stamp));
        Err(Missing::Denied(refusals::past_expired(horizon, at).into()))
    })
}

/// The state of a path resolution in progress.
struct Walk<'t> {
    target: &'t Target,
    /// The name at which the resolution failed, within the last directory of `way`.
    name: String,
    /// The directory from which `way` starts.
    start: InodeId,
    /// The directories that have been entered since `start`, each with its name.
    way: Vec<(Cow<'t, str>, InodeId)>,
    /// The remaining path components, in reverse order.
    names: Vec<Cow<'t, str>>,
    /// The number of symbolic links that were followed.
    links: usize,
    /// The names that were looked up, if this is a [`trace`].
    lookups: Option<Vec<Lookup>>,
}

impl<'t> Walk<'t> {
    fn new(target: &'t Target) -> Self {
        let mut names: Vec<_> = target.path.names().map(Cow::Borrowed).collect();
        names.reverse();
        Walk {
            target,
            name: String::new(),
            start: target.directory,
            way: Vec::new(),
            names,
            links: 0,
            lookups: None,
        }
    }

    fn directory(&self) -> InodeId {
        self.way.last().map_or(self.start, |(_, directory)| *directory)
    }

    fn go<T: ReadTables>(
        &mut self,
        tables: &T,
        demand: Demand<'_>,
        at: Stamp,
        last_link: LastLink,
    ) -> Result<Result<Dentry, Missing>, T::Error> {
        if at == Stamp::PRESENT && !is_in_tree(tables, self.target.directory)? {
            let missing = format!("directory {}", self.target.directory);
            return Ok(Err(Missing::NoSuchEntry(missing)));
        }
        while let Some(name) = self.names.pop() {
            let directory = self.directory();
            if name == ".." {
                // Leaving a directory requires the right to see it. Otherwise a link to `secret/..` would reveal that
                // `secret` exists.
                if !demand.is_unlimited()
                    && tables.counters()?.format >= WITH_RIGHTS_ON_THE_WAY
                    && !demand.to_see().is_met(tables, directory, "", None)?
                {
                    return Ok(Err(Missing::Denied(demand.refusal(self.target))));
                }
                if self.way.pop().is_none() {
                    match parent_at(tables, directory, at)? {
                        Some(parent) => self.start = parent,
                        None => return Ok(Err(Missing::NoSuchEntry(self.walked()))),
                    }
                }
                continue;
            }
            let entry = entry_at(tables, directory, &name, at)?;
            let is_last = self.names.is_empty();
            let is_link = matches!(
                &entry,
                Some(Entry {
                    kind: EntryKind::Symlink { .. },
                    ..
                })
            );
            let follows = is_link && (!is_last || last_link == LastLink::Follow);
            // The check at the end of the path does not cover symbolic links on the way, or names at an earlier moment.
            // So check those here.
            if (follows || at != Stamp::PRESENT)
                && !demand
                    .to_see()
                    .is_granted(tables, directory, &name, entry.as_ref())?
            {
                return Ok(Err(Missing::Denied(demand.refusal(self.target))));
            }
            match &mut self.lookups {
                Some(lookups) => lookups.push(Lookup::new(directory, &name, &self.names)),
                None => allowed!(check_horizon(tables, directory, at)?),
            }
            match entry {
                Some(Entry {
                    kind: EntryKind::Symlink { target: to },
                    ..
                }) if follows => allowed!(self.follow(&to)),
                entry if is_last => {
                    let name = name.into_owned();
                    return Ok(Ok(Dentry {
                        directory,
                        name,
                        entry,
                    }));
                }
                Some(entry) if entry.is_directory() => self.way.push((name, entry.inode)),
                missing => {
                    let walked = self.walked();
                    self.name = name.into_owned();
                    return Ok(Err(match missing {
                        None => Missing::NoSuchEntry(walked),
                        Some(_) => Missing::NotADirectory(walked),
                    }));
                }
            }
        }
        // No final name was looked up, so the path ends at a directory that the walk has already reached, for example
        // through a link to `..`.
        let Some((name, _)) = self.way.pop() else {
            return place_of_directory(tables, self.start, at).map(Ok);
        };
        let directory = self.directory();
        Ok(Ok(Dentry {
            directory,
            entry: entry_at(tables, directory, &name, at)?,
            name: name.into_owned(),
        }))
    }

    /// Follows a symbolic link, by inserting its target `to` before the remaining path components.
    fn follow(&mut self, to: &str) -> Result<(), Missing> {
        self.links += 1;
        if self.links > MAX_LINKS {
            return Err(Missing::TooManyLinks(self.target.to_string()));
        }
        if to.starts_with('/') {
            self.start = InodeId::ROOT;
            self.way.clear();
        }
        for name in to.rsplit('/').filter(|name| !name.is_empty() && *name != ".") {
            if name.len() > MAX_NAME_BYTES {
                return Err(Missing::NoSuchEntry(self.target.to_string())); // no name is that long
            }
            self.names.push(Cow::Owned(name.to_owned()));
        }
        Ok(())
    }

    /// Returns the part of the path that has been resolved, for error messages. After a symbolic link that part is
    /// unknown, so the whole path is returned.
    fn walked(&self) -> String {
        let mut part = self.target.clone();
        if self.links == 0 {
            let walked = self.target.path.names().count().saturating_sub(self.names.len());
            part.path = CleanPath::root().descendant(self.target.path.names().take(walked));
        }
        part.to_string()
    }
}

/// Returns the parent, the name and the entry of the directory with this inode.
fn place_of_directory<T: ReadTables>(tables: &T, inode: InodeId, at: Stamp) -> Result<Dentry, T::Error> {
    let Some(record) = tables.directory(inode)? else {
        return Ok(Dentry {
            directory: inode,
            name: String::new(),
            entry: None,
        });
    };
    let entry = entry_at(tables, record.parent, &record.name, at)?;
    Ok(Dentry {
        directory: record.parent,
        name: record.name,
        // At the moment `at`, the directory may have had another name. So use the entry only if it has the right inode.
        entry: entry.filter(|entry| entry.inode == inode),
    })
}

/// Returns the parent of `directory` at the moment `at`, or `None` if that is unknown because the directory has moved
/// since. The root is its own parent.
fn parent_at<T: ReadTables>(tables: &T, directory: InodeId, at: Stamp) -> Result<Option<InodeId>, T::Error> {
    if directory == InodeId::ROOT {
        return Ok(Some(InodeId::ROOT));
    }
    let place = place_of_directory(tables, directory, at)?;
    Ok(place.entry.map(|_| place.directory))
}

/// Returns whether a directory exists, and neither the directory nor any of its ancestors is deleted.
pub(crate) fn is_in_tree<T: ReadTables>(tables: &T, mut directory: InodeId) -> Result<bool, T::Error> {
    while directory != InodeId::ROOT {
        match tables.directory(directory)? {
            Some(record) if record.deleted.is_none() => directory = record.parent,
            Some(_) | None => return Ok(false),
        }
    }
    Ok(true)
}

/// Returns the entry that `name` had in `directory` at the moment `at`. If that version was thinned out, returns the
/// later version that stands in for it, whose `since` is after `at`.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn entry_at<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    name: &str,
    at: Stamp,
) -> Result<Option<Entry>, T::Error> {
    let present = tables.entry(directory, name)?;
    if at == Stamp::PRESENT || present.as_ref().is_some_and(|entry| entry.first() <= at) {
        return Ok(present);
    }
    let past = tables.next_past(directory, name, at)?;
    let past = past.filter(|(found, past)| found == name && past.entry.first() <= at);
    Ok(past.map(|(_, past)| past.entry))
}

/// Returns the entry at `target`, or `None` if it does not exist. For a directory in the current tree, the entry's size
/// and mtime are filled in from its `Directory` record.
///
/// # Errors
/// The outer error means that the tables cannot be read. The inner refusal means that the caller lacks the permission,
/// or that the history of a directory on the path has expired.
pub fn find<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
    last_link: LastLink,
) -> Result<Result<Option<Entry>, Refusal>, T::Error> {
    match place_of(tables, demand, target, at, last_link)? {
        Ok(Dentry {
            entry: Some(entry), ..
        }) if at == Stamp::PRESENT => Ok(Ok(Some(with_totals(tables, entry)?))),
        Ok(place) => Ok(Ok(place.entry)),
        Err(Missing::Denied(refusal)) => Ok(Err(refusal)),
        Err(_) => Ok(Ok(None)),
    }
}

/// Fills in the total size and the mtime of a directory's entry from its `Directory` record. Other entries are returned
/// unchanged.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn with_totals<T: ReadTables>(tables: &T, mut entry: Entry) -> Result<Entry, T::Error> {
    if entry.is_directory()
        && let Some(record) = tables.directory(entry.inode)?
    {
        entry.size = record.totals.bytes;
        entry.mtime_ms = record.mtime_ms;
    }
    Ok(entry)
}

/// Returns the current path of a directory. Use it only for display, because a rename can change the path at any time.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn path_of<T: ReadTables>(tables: &T, directory: InodeId) -> Result<String, T::Error> {
    let path = real_path(tables, directory, "")?;
    Ok(path.unwrap_or_else(|| format!("directory {directory}")))
}

/// Returns [`Entry::continued`], or the default `Origin` in older formats that do not store origins.
pub(crate) fn continued<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Origin, T::Error> {
    Ok(if tables.counters()?.format >= WITH_VERSIONS {
        entry.continued()
    } else {
        Origin::default()
    })
}

/// Returns `directory` followed by all its ancestors.
pub(crate) fn with_those_above<T: ReadTables>(
    tables: &T,
    mut directory: InodeId,
) -> Result<Vec<InodeId>, T::Error> {
    let mut all = Vec::new();
    while let Some(record) = tables.directory(directory)? {
        all.push(directory);
        directory = record.parent;
    }
    Ok(all)
}

/// Assigns an inode number.
pub(crate) fn assign_inode<T: Tables>(tables: &mut T) -> Result<Result<InodeId, Refusal>, T::Error> {
    let mut counters = tables.counters()?;
    let inode = counters.next_inode;
    if inode >= ID_LIMIT {
        return Ok(Err(refusals::no_inode_numbers().into()));
    }
    counters.next_inode += 1;
    tables.put_counters(counters)?;
    Ok(Ok(InodeId(inode)))
}
