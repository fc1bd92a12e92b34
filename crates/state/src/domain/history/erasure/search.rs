//! Plans an erasure. The service that answers `PlanErasure` calls [`Search::read`] until the search is complete, each
//! time in a new transaction.
//!
//! The search has a stack of tasks for each of its stages. It reads the paths, then everything below them, then their
//! former names, and last, if necessary, the rest of the state.

mod plan;

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

pub use self::plan::Step;
use super::check_unlocked;
use super::content::Content;
use super::places::{entries_of, is_last_place, parents_of};
use crate::domain::access::rights::{Access, Demand};
use crate::domain::command::{Refusal, Target};
use crate::domain::history::inode_names::Name;
use crate::domain::history::lineage::{past_at, predecessor, renamed_from};
use crate::domain::history::timeline::renames::set_aside;
use crate::domain::history::timeline::{Found, Span, Timeline};
use crate::domain::state::{Entry, Right, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables};
use crate::domain::tree::object_lock::check_may_forget;
use crate::domain::tree::walk::{Dentry, LastLink, Missing, allowed, is_in_tree, place_of};

/// About how many records one call reads.
const SLICE: usize = 20_000;

/// How many children of a directory are read at once.
const PAGE: usize = 256;

/// A place to read. The last field is the index of the path for which it is read.
#[derive(Debug)]
enum Task {
    Path(usize),
    /// The rest of the timeline of a path.
    Timeline(Box<Timeline>, usize),
    /// The children of an erased directory, from a name on.
    Children(InodeId, String, usize),
    /// The history of an erased directory, after a name and a stamp.
    History(InodeId, String, Stamp, usize),
}

/// The position of the scan for holders.
#[derive(Debug)]
enum Scan {
    History(ExpiryKey),
    Directory(InodeId, String),
}

/// The search for everything that some paths have had.
#[derive(Debug)]
pub struct Search {
    targets: Vec<Target>,
    recursive: bool,
    tasks: Vec<Task>,
    /// The entries under former names that are still to be read.
    former: Vec<(ExpiryKey, usize)>,
    scan: Option<Scan>,
    /// What is erased: whole directories, whole names, and single entries.
    directories: BTreeSet<InodeId>,
    names: BTreeSet<(InodeId, String)>,
    entries: BTreeMap<ExpiryKey, usize>,
    content: Content,
    /// What holds content, unless it turns out to be erased for another path.
    holders: BTreeMap<usize, Vec<ExpiryKey>>,
    refusals: BTreeMap<usize, Refusal>,
    /// The paths that lead to a name which is erased as a whole.
    whole: BTreeSet<usize>,
}

fn key_of((directory, name): Name<'_>, until: Stamp) -> ExpiryKey {
    ExpiryKey {
        until,
        directory,
        name: name.to_owned(),
    }
}

fn key_of_span<T: ReadTables>(tables: &T, span: &Span) -> Result<ExpiryKey, T::Error> {
    let past = tables.next_past(span.directory, &span.name, span.entry.since)?;
    let past = past.filter(|(name, past)| *name == span.name && past.entry.since == span.entry.since);
    let until = past.map_or(Stamp::PRESENT, |(_, past)| past.until);
    Ok(key_of((span.directory, &span.name), until))
}

impl Search {
    /// Creates a search. Unless `recursive` is set, it refuses a directory that exists and is not empty.
    pub fn new(targets: Vec<Target>, recursive: bool) -> Self {
        Search {
            tasks: (0..targets.len()).rev().map(Task::Path).collect(),
            targets,
            recursive,
            former: Vec::new(),
            scan: None,
            directories: BTreeSet::new(),
            names: BTreeSet::new(),
            entries: BTreeMap::new(),
            content: Content::default(),
            holders: BTreeMap::new(),
            refusals: BTreeMap::new(),
            whole: BTreeSet::new(),
        }
    }

    /// Returns whether the next call of [`Self::read`] reads the paths, and not the rest of the state.
    pub fn reads_paths(&self) -> bool {
        self.scan.is_none()
    }

    /// Reads the next records. When the search is complete, returns the plan, with the index of the path of each step.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read<T: ReadTables>(
        &mut self,
        tables: &T,
        access: &Access,
        now_ms: i64,
    ) -> Result<Option<Vec<(usize, Step)>>, T::Error> {
        self.content.tally.work = 0;
        while self.content.tally.work < SLICE {
            self.content.tally.work += 1;
            if let Some(task) = self.tasks.pop() {
                self.perform(tables, access, now_ms, task)?;
            } else if let Some((key, path)) = self.former.pop() {
                self.read_former(tables, access, now_ms, key, path)?;
            } else if let Some(scan) = self.scan.take() {
                self.scan = self.scan_next(tables, scan)?;
                if self.scan.is_none() {
                    return self.plan(tables, access).map(Some);
                }
            } else if self.content.tally.has_other_holders() || has_older_snapshot(tables)? {
                self.scan = Some(Scan::History(ExpiryKey::default()));
                break;
            } else {
                return self.plan(tables, access).map(Some);
            }
        }
        Ok(None)
    }

    fn perform<T: ReadTables>(
        &mut self,
        tables: &T,
        access: &Access,
        now_ms: i64,
        task: Task,
    ) -> Result<(), T::Error> {
        match task {
            Task::Path(path) => {
                if let Err(refusal) = self.read_path(tables, access, now_ms, path)? {
                    self.refusals.insert(path, refusal);
                }
            }
            Task::Timeline(mut timeline, path) => {
                let Some(found) = timeline.next(tables, Demand::UNCHECKED)? else {
                    return Ok(());
                };
                // Whatever `minfs log` lists is either erased or named.
                if let Found::Span(span) = found {
                    self.add_holder(key_of_span(tables, &span)?, path);
                }
                self.tasks.push(Task::Timeline(timeline, path));
            }
            Task::Children(directory, from, path) => {
                let mut children = tables.children(directory, &from, PAGE + 1)?;
                if children.len() > PAGE {
                    let rest = children
                        .pop()
                        .map(|(next, _)| Task::Children(directory, next, path));
                    self.tasks.extend(rest);
                }
                for (name, child) in children {
                    self.take_child(tables, key_of((directory, &name), Stamp::PRESENT), &child, path)?;
                }
            }
            Task::History(directory, name, after, path) => {
                if let Some((name, past)) = tables.next_past(directory, &name, after)? {
                    let key = key_of((directory, &name), past.until);
                    // `DeleteForever` does not reach what only a snapshot keeps of an expired directory.
                    if tables.directory(directory)?.is_none() {
                        self.take_child(tables, key.clone(), &past.entry, path)?;
                        self.entries.entry(key).or_insert(path);
                    } else {
                        self.take_child(tables, key, &past.entry, path)?;
                    }
                    self.tasks.push(Task::History(directory, name, past.until, path));
                }
            }
        }
        Ok(())
    }

    /// Returns the present directory and name of a path, if its parent exists. Refuses what `DeleteForever` would refuse,
    /// because the former names are erased before that operation.
    fn check_path<T: ReadTables>(
        &self,
        tables: &T,
        access: &Access,
        now_ms: i64,
        target: &Target,
    ) -> Result<Result<Option<Dentry>, Refusal>, T::Error> {
        let demand = access.to(Right::Administer);
        let place = match place_of(tables, demand, target, Stamp::PRESENT, LastLink::Keep)? {
            Ok(place) => place,
            Err(Missing::Denied(refusal)) => return Ok(Err(refusal)),
            Err(Missing::NoSuchEntry(_) | Missing::NotADirectory(_) | Missing::TooManyLinks(_)) => {
                let rest = target.path.as_str().trim_start_matches('/');
                if !demand.is_met(tables, target.directory, rest, None)? {
                    return Ok(Err(demand.refusal(target)));
                }
                return Ok(Ok(None));
            }
        };
        if place.directory == InodeId::NONE {
            return Ok(Err(Refusal::invalid_argument("the root cannot be deleted: /")));
        }
        allowed!(check_may_forget(
            tables,
            now_ms,
            place.directory,
            &place.name,
            target
        )?);
        if let Some(entry) = &place.entry {
            allowed!(check_unlocked(tables, now_ms, entry, target)?);
            if entry.is_directory() && !self.recursive && !tables.children(entry.inode, "", 1)?.is_empty() {
                return Ok(Err(refusals::not_empty(target).into()));
            }
        }
        Ok(Ok(Some(place)))
    }

    fn read_path<T: ReadTables>(
        &mut self,
        tables: &T,
        access: &Access,
        now_ms: i64,
        path: usize,
    ) -> Result<Result<(), Refusal>, T::Error> {
        let target = self.targets[path].clone();
        let present = allowed!(self.check_path(tables, access, now_ms, &target)?);
        let timeline = allowed!(Timeline::new(tables, Demand::UNCHECKED, &target, Stamp::PRESENT)?);
        self.tasks.push(Task::Timeline(Box::new(timeline), path));
        if let Some(Dentry { directory, name, .. }) = &present {
            let entries = entries_of(tables, (*directory, name))?;
            if !entries.is_empty() {
                self.whole.insert(path);
            }
            for (entry, until) in entries {
                let key = key_of((*directory, name), until);
                if !self.is_erased(&key) {
                    self.take(tables, &key, &entry, path)?;
                }
            }
            self.names.insert((*directory, name.clone()));
        }
        let Some(name) = target.path.names().last() else {
            return Ok(Ok(()));
        };
        for (directory, left) in parents_of(tables, &target)? {
            let is_deleted = !is_in_tree(tables, directory)?;
            for (entry, until) in entries_of(tables, (directory, name))? {
                let key = key_of((directory, name), until);
                if entry.first() >= left || self.is_erased(&key) {
                    continue;
                }
                if is_deleted && may_erase(tables, access, now_ms, &key, &entry)? {
                    self.take(tables, &key, &entry, path)?;
                    self.entries.insert(key, path);
                } else {
                    self.add_holder(key, path);
                }
            }
        }
        Ok(Ok(()))
    }

    fn read_former<T: ReadTables>(
        &mut self,
        tables: &T,
        access: &Access,
        now_ms: i64,
        key: ExpiryKey,
        path: usize,
    ) -> Result<(), T::Error> {
        #[cfg(feature = "planted-bugs")]
        if minfs_proto::planted::is_planted("erasure-spares-former-names") {
            return Ok(());
        }
        let Some(past) = past_at(tables, &key)?.filter(|_| !self.is_erased(&key)) else {
            return Ok(());
        };
        if !may_erase(tables, access, now_ms, &key, &past.entry)? {
            self.add_holder(key, path);
            return Ok(());
        }
        self.take(tables, &key, &past.entry, path)?;
        let place = (key.directory, key.name.as_str());
        let before = match predecessor(tables, place, &past.entry)? {
            Some((_, before)) => Some(before),
            None => set_aside(tables, key.directory, &key.name, past.entry.first())?,
        };
        self.former
            .extend(before.map(|before| (key_of(place, before.until), path)));
        self.entries.insert(key, path);
        Ok(())
    }

    /// Notes an entry that is erased together with its directory, unless an earlier path has done so.
    fn take_child<T: ReadTables>(
        &mut self,
        tables: &T,
        key: ExpiryKey,
        entry: &Entry,
        path: usize,
    ) -> Result<(), T::Error> {
        if self.entries.contains_key(&key) || self.names.contains(&(key.directory, key.name.clone())) {
            return Ok(());
        }
        self.take(tables, &key, entry, path)
    }

    /// Notes the content and the former name of an entry that is erased, and what is below it.
    fn take<T: ReadTables>(
        &mut self,
        tables: &T,
        key: &ExpiryKey,
        entry: &Entry,
        path: usize,
    ) -> Result<(), T::Error> {
        let place = (key.directory, key.name.as_str());
        for at in BTreeSet::from([entry.first(), entry.since]) {
            let former = renamed_from(tables, place, entry, at)?;
            self.former.extend(former.map(|(key, _)| (key, path)));
        }
        if entry.is_directory() && !self.directories.contains(&entry.inode) {
            if let Some(record) = tables.directory(entry.inode)?
                && !is_last_place(tables, entry.inode, place)?
            {
                let until = record.deleted.unwrap_or(Stamp::PRESENT);
                self.add_holder(key_of((record.parent, &record.name), until), path);
                return Ok(());
            }
            self.directories.insert(entry.inode);
            self.tasks.push(Task::Children(entry.inode, String::new(), path));
            self.tasks
                .push(Task::History(entry.inode, String::new(), Stamp::default(), path));
        }
        self.content.add(tables, entry, path)
    }

    fn is_erased(&self, key: &ExpiryKey) -> bool {
        self.directories.contains(&key.directory)
            || self.entries.contains_key(key)
            || self.names.contains(&(key.directory, key.name.clone()))
    }

    /// Notes an entry that holds content of a path, unless it is erased, now or later in the search.
    fn add_holder(&mut self, key: ExpiryKey, path: usize) {
        #[cfg(feature = "planted-bugs")]
        if minfs_proto::planted::is_planted("erasure-spares-former-names") && key.until != Stamp::PRESENT {
            return;
        }
        if !self.is_erased(&key) {
            self.holders.entry(path).or_default().push(key);
        }
    }

    /// Reads the next records of the state, and returns the position after them.
    fn scan_next<T: ReadTables>(&mut self, tables: &T, scan: Scan) -> Result<Option<Scan>, T::Error> {
        let mut found = Vec::new();
        let next = match scan {
            Scan::History(position) => match tables.next_to_expire(&position)? {
                Some(key) => {
                    found.extend(past_at(tables, &key)?.map(|past| (key.clone(), past.entry)));
                    Some(Scan::History(key))
                }
                None => Some(Scan::Directory(InodeId::ROOT, String::new())),
            },
            Scan::Directory(directory, from) => {
                let mut children = tables.children(directory, &from, PAGE + 1)?;
                let next = if children.len() > PAGE {
                    children.pop().map(|(next, _)| Scan::Directory(directory, next))
                } else {
                    let next = tables.directories_from(InodeId(directory.0 + 1), 1)?.pop();
                    next.map(|next| Scan::Directory(next, String::new()))
                };
                let with_key =
                    |(name, child): (String, _)| (key_of((directory, &name), Stamp::PRESENT), child);
                found.extend(children.into_iter().map(with_key));
                next
            }
        };
        self.content.tally.work += found.len();
        for (key, entry) in found {
            if let Some(path) = self.content.path_held_by(tables, &entry, key.until)?
                && !self.is_erased(&key)
            {
                // What is erased is known by now. So the holders that are too many to name need not be kept.
                let holders = self.holders.entry(path).or_default();
                if holders.len() >= PAGE {
                    holders.pop();
                }
                self.add_holder(key, path);
            }
        }
        Ok(next)
    }
}

/// Returns whether a snapshot outlives the history around it. The rename that leads to a former name in that snapshot
/// may then have expired.
fn has_older_snapshot<T: ReadTables>(tables: &T) -> Result<bool, T::Error> {
    let counters = tables.counters()?;
    tables.snapshot_in(Stamp::default(), counters.horizon.max(counters.latest_horizon))
}

fn may_erase<T: ReadTables>(
    tables: &T,
    access: &Access,
    now_ms: i64,
    key: &ExpiryKey,
    entry: &Entry,
) -> Result<bool, T::Error> {
    let demand = access.to(Right::Administer);
    Ok(demand.is_met(tables, key.directory, &key.name, None)?
        && check_unlocked(tables, now_ms, entry, &Target::from(key.directory))?.is_ok())
}
