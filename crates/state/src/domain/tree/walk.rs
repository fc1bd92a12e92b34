//! The shape of the tree: how a path is walked, at any moment.
//!
//! The rules in `namespace`, `finalize` and `past` use these functions, and gateways read with them.

use std::borrow::Cow;

use minfs_proto::ids::{ID_LIMIT, InodeId};
use minfs_proto::path::{CleanPath, MAX_NAME_BYTES};
use minfs_proto::refusals;

use crate::domain::access::rights::{Demand, real_path};
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{WITH_RIGHTS_ON_THE_WAY, WITH_VERSIONS};
use crate::domain::state::{Entry, EntryKind, ExpiryKey, Origin, Stamp};
use crate::domain::tables::{ReadTables, Tables};

/// The most symbolic links on one path, as on Linux.
const MAX_LINKS: usize = 40;

/// The most past entries that are read to find the former place of a directory.
const MAX_TRACED: usize = 10_000;

/// The value of a rule's result. A refusal ends the calling function, which returns `Ok(Err(refusal))`.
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
    /// The path means what the link points to.
    Follow,
    /// The path means the link itself.
    Keep,
}

/// A name in a directory, and what it stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dentry {
    /// The directory. [`InodeId::NONE`] for the root.
    pub directory: InodeId,
    /// The name in it.
    pub name: String,
    /// What is there.
    pub entry: Option<Entry>,
}

/// Why a path cannot be walked to its end. Each names the part of the path that is in the way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missing {
    /// There is nothing.
    NoSuchEntry(String),
    /// There is something else than a directory.
    NotADirectory(String),
    /// The path leads through too many symbolic links.
    TooManyLinks(String),
    /// Whoever asks may not do this there, or the past has expired there.
    Denied(Refusal),
}

impl Missing {
    /// The refusal for something that must exist.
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

/// Walks to `target` as the tree was at the moment `at`. The last name may stand for nothing. `demand` says what for, and
/// for whom: the place that the path really leads to must allow it.
///
/// # Errors
/// Those of the tables.
pub fn place_of<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
    last_link: LastLink,
) -> Result<Result<Dentry, Missing>, T::Error> {
    let mut walk = Walk::new(target);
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
            demand.is_met(tables, *directory, name, entry.as_ref())?
                && !(walk.links > 0
                    && demand.evades_policy(tables, target, (*directory, name), entry.as_ref())?)
        }
        // What is missing is told only to those who would see it.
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
        && entry.is_directory()
    {
        allowed!(check_horizon(tables, entry.inode, at)?);
    }
    Ok(found)
}

/// Checks that the children of a directory are still known as they were at `at`. They may have expired earlier than others.
fn check_horizon<T: ReadTables>(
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
    Ok(match at >= horizon {
        true => Ok(()),
        false => {
            let corrections = tables.counters()?.corrections;
            let [horizon, at] = [horizon, at].map(|stamp| corrections.shown(stamp));
            Err(Missing::Denied(refusals::past_expired(horizon, at).into()))
        }
    })
}

/// A position on the way to a target.
struct Walk<'t> {
    target: &'t Target,
    /// The name that the walk has come to, in the last directory of `way`.
    name: String,
    /// The directory where the way begins.
    start: InodeId,
    /// The directories since then, each with its name.
    way: Vec<(Cow<'t, str>, InodeId)>,
    /// The rest of the path, the next name last.
    names: Vec<Cow<'t, str>>,
    /// The number of symbolic links that were followed.
    links: usize,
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
                // Else a link that goes in and out of a directory would tell that it exists.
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
            // The last place says nothing about a link on the way, nor about what a name stood for earlier.
            if (follows || at != Stamp::PRESENT)
                && !demand.to_see().is_met(tables, directory, &name, entry.as_ref())?
            {
                return Ok(Err(Missing::Denied(demand.refusal(self.target))));
            }
            allowed!(check_horizon(tables, directory, at)?);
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
        // The path ends with a link to a directory on the way.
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

    /// Puts the path that a symbolic link points to before the rest.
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
                return Err(Missing::NoSuchEntry(self.target.to_string())); // no key is that long
            }
            self.names.push(Cow::Owned(name.to_owned()));
        }
        Ok(())
    }

    /// The part of the path that was walked. Behind a link nothing tells which part that was, so then it is all of it.
    fn walked(&self) -> String {
        let mut part = self.target.clone();
        if self.links == 0 {
            let walked = self.target.path.names().count().saturating_sub(self.names.len());
            part.path = CleanPath::root().descendant(self.target.path.names().take(walked));
        }
        part.to_string()
    }
}

/// The place of a directory that was found by its inode.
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
        // At another moment the directory may have had another place. Only its own entry says how it was.
        entry: entry.filter(|entry| entry.inode == inode),
    })
}

/// The entry that a directory had at `at`, before it was renamed. Each entry begins at the stamp at which the one before it ended.
/// `None`: it is younger, an entry in between has expired, or its former place may not be read.
///
/// Only for reads: what commands find is part of the format.
///
/// # Errors
/// Those of the tables.
pub fn entry_before_rename<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    inode: InodeId,
    at: Stamp,
) -> Result<Option<Entry>, T::Error> {
    let Some(record) = tables.directory(inode)? else {
        return Ok(None);
    };
    let last = record.deleted.map_or(Stamp::PRESENT, Stamp::before);
    let Some(last) = place_of_directory(tables, inode, last)?.entry else {
        return Ok(None);
    };
    let ended_at = |until| ExpiryKey {
        until,
        ..ExpiryKey::default()
    };
    let mut position = ended_at(last.since);
    for _ in 0..MAX_TRACED {
        let next = tables.next_to_expire(&position)?;
        let Some(key) = next.filter(|key| key.until == position.until && key.until > at) else {
            break;
        };
        let past = tables.past_before(key.directory, &key.name, key.until)?;
        position = match past.map(|past| past.entry).filter(|entry| entry.inode == inode) {
            None => key,
            Some(entry) if entry.since > at => ended_at(entry.since),
            Some(entry) => {
                let may_read = demand
                    .to_read()
                    .is_met(tables, key.directory, &key.name, Some(&entry))?;
                return Ok((may_read && check_horizon(tables, inode, at)?.is_ok()).then_some(entry));
            }
        };
    }
    Ok(None)
}

/// The directory above `directory` at the moment `at`. `None`: nothing says where the directory was then, because it has
/// another place now. The root is above itself.
fn parent_at<T: ReadTables>(tables: &T, directory: InodeId, at: Stamp) -> Result<Option<InodeId>, T::Error> {
    if directory == InodeId::ROOT {
        return Ok(Some(InodeId::ROOT));
    }
    let place = place_of_directory(tables, directory, at)?;
    Ok(place.entry.map(|_| place.directory))
}

/// Whether a directory exists, and neither it nor one above it is deleted.
pub(crate) fn is_in_tree<T: ReadTables>(tables: &T, mut directory: InodeId) -> Result<bool, T::Error> {
    while directory != InodeId::ROOT {
        match tables.directory(directory)? {
            Some(record) if record.deleted.is_none() => directory = record.parent,
            Some(_) | None => return Ok(false),
        }
    }
    Ok(true)
}

/// What `name` stood for at the moment `at`. If that was thinned out, it is a later version, whose `since` is after `at`.
///
/// # Errors
/// Those of the tables.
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

/// The entry at `target`. A directory has its size and time in it.
///
/// # Errors
/// Those of the tables. Inside: the demand is not met.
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

/// The entry with the size and the time that its directory record has.
///
/// # Errors
/// Those of the tables.
pub fn with_totals<T: ReadTables>(tables: &T, mut entry: Entry) -> Result<Entry, T::Error> {
    if entry.is_directory()
        && let Some(record) = tables.directory(entry.inode)?
    {
        entry.size = record.totals.bytes;
        entry.mtime_ms = record.mtime_ms;
    }
    Ok(entry)
}

/// The present path of a directory. Only for messages and for operators: it may change at once.
///
/// # Errors
/// Those of the tables.
pub fn path_of<T: ReadTables>(tables: &T, directory: InodeId) -> Result<String, T::Error> {
    let path = real_path(tables, directory, "")?;
    Ok(path.unwrap_or_else(|| format!("directory {directory}")))
}

/// [`Entry::continued`], if the format of the state has origins.
pub(crate) fn continued<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Origin, T::Error> {
    Ok(match tables.counters()?.format >= WITH_VERSIONS {
        true => entry.continued(),
        false => Origin::default(),
    })
}

/// A directory and all those above it.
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
