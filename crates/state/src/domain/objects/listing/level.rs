//! One directory of a list of objects: its names in the order of their keys, each with what it stands or stood for.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use minfs_proto::ids::InodeId;
use minfs_proto::object_keys::{ITSELF, Meaning, UPLOADS, is_reserved};
use minfs_proto::path::MAX_NAME_BYTES;

use super::{Question, Version};
use crate::domain::history::past::children_at;
use crate::domain::state::{Entry, EntryKind, Right, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::walk::entry_at;

/// Names of a directory that are read in its first step, and at most. Often the first one is enough for a common prefix.
const NAMES: (usize, usize) = (4, 256);

/// Names of a directory that cannot be read in the order of their keys, and are sorted in memory.
const MAX_SORTED: usize = 10_000;

/// The most versions of one name. Older ones are not listed.
const MAX_VERSIONS: usize = 10_000;

/// A directory that had a path in `since..until`.
#[derive(Clone, Copy, Debug)]
pub(super) struct DirectorySpan {
    pub(super) directory: InodeId,
    pub(super) since: Stamp,
    pub(super) until: Stamp,
}

/// What comes next in a directory.
pub(super) enum Next {
    Object(String, Vec<Version>),
    /// A directory. The key ends with a slash.
    Directory(String, Vec<Version>),
    /// There is more than could be sorted.
    Unsorted,
    End,
}

/// What a name with another position than its own stands for.
pub(super) enum Waiting {
    Object(Vec<Version>),
    Directory(Vec<Version>),
    /// Directories may have had the name of a file. Only all its versions can tell, so they are read when this is reached.
    Unread,
    Unsorted,
}

/// A directory that is being listed.
pub(super) struct Level {
    /// Its key, with a slash at the end. Empty for the first one.
    pub(super) key: String,
    /// Several, if versions are asked for and the path had several directories.
    places: Vec<DirectorySpan>,
    /// Names that were read.
    names: VecDeque<(String, Vec<Version>)>,
    /// The next name to read. `None`: all were read.
    from: Option<String>,
    /// How many names are read in the next step.
    step: usize,
    /// By their position behind `key`.
    pub(super) waiting: BTreeMap<String, Waiting>,
}

/// The longest beginning of a text that can be a name.
fn as_name(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_NAME_BYTES)]
}

/// What is behind `key`, if `text` begins so.
fn behind<'t>(text: &'t str, key: &str) -> &'t str {
    text.strip_prefix(key).unwrap_or_default()
}

/// The places of these versions of a directory, the newest first.
pub(super) fn places_of(directories: &[Version]) -> Vec<DirectorySpan> {
    let mut places: Vec<DirectorySpan> = Vec::new();
    for version in directories {
        match places.last_mut() {
            // Only its attributes were changed.
            Some(newer) if newer.directory == version.entry.inode && newer.since == version.until => {
                newer.since = version.since;
            }
            _ => places.push(DirectorySpan {
                directory: version.entry.inode,
                since: version.since,
                until: version.until,
            }),
        }
    }
    places
}

/// Leaves out directories that have since moved to where the asker may not read.
fn readable<T: ReadTables>(
    tables: &T,
    question: &Question,
    places: Vec<DirectorySpan>,
) -> Result<Vec<DirectorySpan>, T::Error> {
    if question.at == Some(Stamp::PRESENT) {
        return Ok(places);
    }
    let mut readable = Vec::new();
    for place in places {
        if question
            .access
            .to(Right::Read)
            .is_met(tables, place.directory, "", None)?
        {
            readable.push(place);
        }
    }
    Ok(readable)
}

impl Level {
    pub(super) fn new<T: ReadTables>(
        tables: &T,
        question: &Question,
        key: String,
        places: Vec<DirectorySpan>,
        records: &mut usize,
    ) -> Result<Self, T::Error> {
        let (prefix, after) = (behind(&question.prefix, &key), behind(&question.after.key, &key));
        // The next name to read is behind the directory on the way to the position, which is put aside.
        let way = after.find('/').unwrap_or(after.len());
        let from = prefix.max(&after[..after.len().min(way + 1)]);
        let mut level = Level {
            key,
            places: readable(tables, question, places)?,
            names: VecDeque::new(),
            from: Some(as_name(from).to_owned()),
            step: NAMES.0,
            waiting: BTreeMap::new(),
        };
        // `a/b` is behind `a-1`, though `a` is before it.
        let ends = after.char_indices().skip(1);
        for (end, next) in ends.take_while(|(end, _)| *end <= way.min(MAX_NAME_BYTES)) {
            let name = &after[..end];
            if next <= '/' && name.starts_with(prefix) && !is_reserved(name) {
                *records += 1;
                let versions = versions_of(tables, question, &level.places, name)?;
                level.put_aside(name, directories_of(versions));
            }
        }
        level.sort_reserved(tables, question, records)?;
        Ok(level)
    }

    /// Keeps the directories of a name until their position.
    fn put_aside(&mut self, name: &str, directories: Vec<Version>) {
        if !directories.is_empty() {
            self.waiting
                .insert(format!("{name}/"), Waiting::Directory(directories));
        }
    }

    /// Reads the names that have another position than their own.
    fn sort_reserved<T: ReadTables>(
        &mut self,
        tables: &T,
        question: &Question,
        records: &mut usize,
    ) -> Result<(), T::Error> {
        let (first, _) = names_from(tables, question, &self.places, ("%", "%", 1), false)?;
        if first.first().is_none_or(|(name, _)| !name.starts_with('%')) {
            return Ok(());
        }
        for name in ["%", "%.", "%.."] {
            let versions = versions_of(tables, question, &self.places, name)?;
            self.sort(tables, question, name[1..].to_owned(), versions)?;
        }
        let places = self.places.clone();
        // Where they are, what their names begin with, and how the part of the key begins.
        let mut all = vec![
            (places.clone(), "%%", String::new()),
            (places, "%~", String::new()),
        ];
        while let Some((places, begin, beginning)) = all.pop() {
            let mut from = Some(begin.to_owned());
            while let Some(name) = from.take() {
                let (names, next) = names_from(tables, question, &places, (begin, &name, NAMES.1), true)?;
                *records += names.len();
                from = next.filter(|next| next.starts_with(begin));
                for (name, versions) in names.into_iter().filter(|(name, _)| name.starts_with(begin)) {
                    match Meaning::of(&name) {
                        Meaning::Beginning(piece) => {
                            let places = readable(tables, question, places_of(&directories_of(versions)))?;
                            all.push((places, "", format!("{beginning}{piece}")));
                        }
                        Meaning::Part(part) if !beginning.is_empty() => {
                            let part = format!("{beginning}{part}");
                            // Nothing else can have been put there for a key.
                            if part.len() >= MAX_NAME_BYTES {
                                self.sort(tables, question, part, versions)?;
                            }
                        }
                        Meaning::Part(part) if is_reserved(&name) => {
                            self.sort(tables, question, part.to_owned(), versions)?;
                        }
                        Meaning::Part(_) | Meaning::Itself | Meaning::Uploads => {}
                    }
                }
            }
        }
        Ok(())
    }

    /// Puts a part aside, if the question is about it.
    fn sort<T: ReadTables>(
        &mut self,
        tables: &T,
        question: &Question,
        part: String,
        versions: Vec<Version>,
    ) -> Result<(), T::Error> {
        let after = behind(&question.after.key, &self.key);
        // What comes after the position may be in this directory.
        let directory = format!("{part}/");
        let is_before = *directory < *after && !after.starts_with(&directory);
        if is_before || !part.starts_with(behind(&question.prefix, &self.key)) {
            return Ok(());
        }
        let (objects, directories) = split(tables, question, versions)?;
        self.put_aside(&part, directories);
        if !objects.is_empty() {
            self.waiting.insert(part, Waiting::Object(objects));
        }
        while self.waiting.len() > MAX_SORTED {
            if let Some((part, _)) = self.waiting.pop_last()
                && let Some(mut last) = self.waiting.last_entry()
                && part > *last.key()
            {
                last.insert(Waiting::Unsorted);
            }
        }
        Ok(())
    }

    /// What has the next position.
    pub(super) fn next<T: ReadTables>(
        &mut self,
        tables: &T,
        question: &Question,
        records: &mut usize,
    ) -> Result<Next, T::Error> {
        loop {
            if self.names.is_empty()
                && let Some(from) = self.from.take()
            {
                let wanted = (behind(&question.prefix, &self.key), from.as_str(), self.step);
                let (names, next) = names_from(tables, question, &self.places, wanted, false)?;
                *records += names.len();
                self.step = (self.step * 4).min(NAMES.1);
                self.names.extend(names);
                self.from = next;
            }
            let waits = self.waiting.first_key_value();
            let is_first = match (waits, self.names.front()) {
                (Some((waits, _)), Some((name, _))) => waits < name,
                (Some(_), None) if self.from.is_some() => continue,
                (waits, _) => waits.is_some(),
            };
            if is_first && let Some((part, waiting)) = self.waiting.pop_first() {
                let key = format!("{}{part}", self.key);
                return Ok(match waiting {
                    Waiting::Object(versions) => Next::Object(key, versions),
                    Waiting::Directory(versions) => Next::Directory(key, versions),
                    Waiting::Unread => {
                        let name = part.trim_end_matches('/');
                        match directories_of(versions_of(tables, question, &self.places, name)?) {
                            none if none.is_empty() => continue,
                            versions => Next::Directory(key, versions),
                        }
                    }
                    Waiting::Unsorted => Next::Unsorted,
                });
            }
            let Some((name, versions)) = self.names.pop_front() else {
                match self.from {
                    Some(_) => continue,
                    None => return Ok(Next::End),
                }
            };
            let prefix = behind(&question.prefix, &self.key);
            if !name.starts_with(prefix) {
                if name.as_str() > prefix {
                    (self.from, self.names) = (None, VecDeque::new());
                }
                continue;
            }
            if is_reserved(&name) {
                continue;
            }
            let is_unread = question.view.is_some() && versions.iter().any(|it| it.entry.is_file());
            let (objects, directories) = split(tables, question, versions)?;
            match is_unread {
                true => drop(self.waiting.insert(format!("{name}/"), Waiting::Unread)),
                false => self.put_aside(&name, directories),
            }
            if !objects.is_empty() {
                return Ok(Next::Object(format!("{}{name}", self.key), objects));
            }
        }
    }

    /// Leaves out everything that begins with `prefix`, seen from here.
    pub(super) fn pass(&mut self, prefix: &str) {
        self.waiting.retain(|part, _| !part.starts_with(prefix));
        while self
            .names
            .front()
            .is_some_and(|(name, _)| name.starts_with(prefix))
        {
            self.names.pop_front();
        }
        let behind = format!("{prefix}{}", char::MAX);
        if let Some(from) = &mut self.from
            && self.names.is_empty()
            && *from < behind
            && behind.len() <= MAX_NAME_BYTES
        {
            *from = behind;
        }
    }
}

fn directories_of(mut versions: Vec<Version>) -> Vec<Version> {
    versions.retain(|version| version.entry.is_directory());
    versions
}

/// What a name stands for as the end of a key, and the directories with this name. They may have an object in them that has
/// their key without a slash.
fn split<T: ReadTables>(
    tables: &T,
    question: &Question,
    versions: Vec<Version>,
) -> Result<(Vec<Version>, Vec<Version>), T::Error> {
    let is_file = |version: &Version| matches!(version.entry.kind, EntryKind::File { .. });
    let (directories, mut objects): (Vec<_>, Vec<_>) = versions
        .into_iter()
        .partition(|version| version.entry.is_directory());
    objects.retain(is_file);
    if !directories.is_empty() {
        let places = readable(tables, question, places_of(&directories))?;
        objects.extend(versions_of(tables, question, &places, ITSELF)?);
        objects.retain(is_file);
        objects.sort_by_key(|version| Reverse(version.since));
    }
    Ok((objects, directories))
}

/// Names with their versions, and the first name that was not read.
type Names = (Vec<(String, Vec<Version>)>, Option<String>);

/// The next names in these directories, from `from` on, perhaps beyond those with `prefix`. See [`View::leads`](crate::domain::history::read_versions::View::leads) for
/// `needs_all`.
fn names_from<T: ReadTables>(
    tables: &T,
    question: &Question,
    places: &[DirectorySpan],
    (prefix, from, most): (&str, &str, usize),
    needs_all: bool,
) -> Result<Names, T::Error> {
    if let (Some(at), [place]) = (question.at, places) {
        let page = children_at(tables, place.directory, from, at, most)?;
        let version = |(name, entry): (String, Entry)| {
            let version = Version {
                directory: place.directory,
                since: entry.since,
                until: Stamp::PRESENT,
                entry,
            };
            (name, vec![version])
        };
        return Ok((page.children.into_iter().map(version).collect(), page.next));
    }
    let mut names = Vec::new();
    let (mut from, mut read) = (from.to_owned(), 0);
    while names.len() < most && read < MAX_VERSIONS {
        let mut next: Option<String> = None;
        for place in places {
            let present = tables
                .children(place.directory, &from, 1)?
                .pop()
                .map(|(name, _)| name);
            let past = tables
                .next_past(place.directory, &from, Stamp::default())?
                .map(|(name, _)| name);
            next = [next, present, past].into_iter().flatten().min();
        }
        let Some(name) = next.filter(|name| name.starts_with(prefix) || name.as_str() < prefix) else {
            return Ok((names, None));
        };
        from = format!("{name}\u{1}");
        // It is no key, and has a past entry for each upload.
        if name == UPLOADS {
            continue;
        }
        let versions = some_versions_of(tables, question, (places, &name), needs_all)?;
        read += versions.len();
        if !versions.is_empty() {
            names.push((name, versions));
        }
    }
    Ok((names, Some(from)))
}

/// What a name in these directories stands for, and, if versions are asked for, stood for: the newest first.
pub(super) fn versions_of<T: ReadTables>(
    tables: &T,
    question: &Question,
    places: &[DirectorySpan],
    name: &str,
) -> Result<Vec<Version>, T::Error> {
    some_versions_of(tables, question, (places, name), true)
}

fn some_versions_of<T: ReadTables>(
    tables: &T,
    question: &Question,
    (places, name): (&[DirectorySpan], &str),
    needs_all: bool,
) -> Result<Vec<Version>, T::Error> {
    let mut versions = Vec::new();
    for place in places {
        let directory = place.directory;
        if let Some(at) = question.at {
            let entry = entry_at(tables, place.directory, name, at)?;
            versions.extend(entry.map(|entry| Version {
                directory,
                since: entry.since,
                until: Stamp::PRESENT,
                entry,
            }));
            continue;
        }
        if let Some(view) = question.view {
            let entries = view.leads(tables, (directory, name), needs_all)?.into_iter();
            let (since, until) = (Stamp::default(), Stamp::PRESENT);
            versions.extend(entries.map(|entry| Version {
                entry,
                directory,
                since,
                until,
            }));
            continue;
        }
        let mut add = |entry: Entry, until: Stamp| {
            let (since, until) = (entry.first().max(place.since), until.min(place.until));
            if since < until {
                versions.push(Version {
                    entry,
                    directory,
                    since,
                    until,
                });
            }
        };
        let mut before = Stamp::PRESENT;
        if let Some(present) = tables.entry(place.directory, name)? {
            before = present.first();
            add(present, Stamp::PRESENT);
        }
        for _ in 0..MAX_VERSIONS {
            let Some(past) = tables.past_before(place.directory, name, before)? else {
                break;
            };
            before = past.entry.first().min(past.until.before());
            add(past.entry, past.until);
        }
    }
    versions.sort_by_key(|version| Reverse(version.since));
    Ok(versions)
}
