//! Lists one directory for an S3 listing: yields its names in key order, each with its current or earlier entries.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::{ITSELF, Meaning, UPLOADS, is_reserved};
use minfs_proto::path::MAX_NAME_BYTES;

use super::{Question, Version};
use crate::domain::history::past::children_at;
use crate::domain::state::{Entry, EntryKind, Right, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::walk::entry_at;

/// The number of names in the first batch that is read from a directory, and the maximum batch size. Batches start
/// small, because one name is often enough to produce a common prefix.
const NAMES: (usize, usize) = (4, 256);

/// The maximum number of names per directory that are sorted in memory because their stored order differs from their
/// key order.
const MAX_SORTED: usize = 10_000;

/// The maximum number of versions that are listed for one name. Older versions are omitted.
const MAX_VERSIONS: usize = 10_000;

/// A directory, and the time span `since..until` during which it was at the listed path.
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
    /// Too many names had to be sorted in memory, so the page ends here.
    Unsorted,
    End,
}

/// An item that was set aside, because its key sorts at a different position than its stored name.
pub(super) enum DeferredItem {
    Object(Vec<Version>),
    Directory(Vec<Version>),
    /// A file's name that deleted directories may have had, too. Finding out requires reading all versions of the name,
    /// which is put off until the listing reaches this position.
    Unread,
    Unsorted,
}

/// A directory that is being listed.
pub(super) struct Level {
    /// The key prefix of this directory, ending in a slash. It is empty for the bucket itself.
    pub(super) key: String,
    /// The directories at this path. There can be several if versions are requested and different directories had this
    /// path over time.
    places: Vec<DirectorySpan>,
    /// The names that have been read but not yet listed.
    names: VecDeque<(String, Vec<Version>)>,
    /// The next name to read, or `None` if all names have been read.
    from: Option<String>,
    /// How many names are read in the next step.
    step: usize,
    /// The items that were set aside, sorted by the rest of their key after the prefix `key`.
    pub(super) waiting: BTreeMap<String, DeferredItem>,
}

/// Truncates `text` to the maximum length of a name, at a character boundary.
fn as_name(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_NAME_BYTES)]
}

/// Returns the rest of `text` after the prefix `key`, or an empty string if `text` does not start with `key`.
fn behind<'t>(text: &'t str, key: &str) -> &'t str {
    text.strip_prefix(key).unwrap_or_default()
}

/// Converts the versions of a directory entry to time spans, newest first. Consecutive versions of the same directory
/// are merged.
pub(super) fn places_of(directories: &[Version]) -> Vec<DirectorySpan> {
    let mut places: Vec<DirectorySpan> = Vec::new();
    for version in directories {
        match places.last_mut() {
            // This is the same directory, and only its attributes changed.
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

/// Filters out directories that have since moved to a path that the caller may not read.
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
        let prefix = behind(&question.prefix, &key);
        let after = behind(&question.after.key, &key);
        // If the start position lies inside a subdirectory, reading continues after that subdirectory's name. The loop
        // below sets the subdirectory itself aside.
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
        // Set aside directories whose names sort before the start position but whose keys sort after it. For example,
        // `a` is before `a-1`, but `a/b` is after it.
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

    /// Sets the directories called `name` aside until the listing reaches the key `name/`.
    fn put_aside(&mut self, name: &str, directories: Vec<Version>) {
        if !directories.is_empty() {
            self.waiting
                .insert(format!("{name}/"), DeferredItem::Directory(directories));
        }
    }

    /// Reads the escaped names, which start with `%`, and sets them aside under the keys that they encode.
    fn sort_reserved<T: ReadTables>(
        &mut self,
        tables: &T,
        question: &Question,
        records: &mut usize,
    ) -> Result<(), T::Error> {
        let (first, _) = names_from(tables, question, &self.places, "%", "%", 1, false)?;
        if first.first().is_none_or(|(name, _)| !name.starts_with('%')) {
            return Ok(());
        }
        for name in ["%", "%.", "%.."] {
            let versions = versions_of(tables, question, &self.places, name)?;
            self.sort(tables, question, name[1..].to_owned(), versions)?;
        }
        let places = self.places.clone();
        // Each item holds the directories to search, the prefix of the names to read, and the beginning of the key
        // component that is decoded so far.
        let mut all = vec![
            (places.clone(), "%%", String::new()),
            (places, "%~", String::new()),
        ];
        while let Some((places, begin, beginning)) = all.pop() {
            let mut from = Some(begin.to_owned());
            while let Some(name) = from.take() {
                let (names, next) = names_from(tables, question, &places, begin, &name, NAMES.1, true)?;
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
                            // Only long components are split over several names, so a shorter result cannot belong to a
                            // key.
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

    /// Sets the decoded key component `part` aside, if it matches the prefix and is not before the start position.
    fn sort<T: ReadTables>(
        &mut self,
        tables: &T,
        question: &Question,
        part: String,
        versions: Vec<Version>,
    ) -> Result<(), T::Error> {
        let after = behind(&question.after.key, &self.key);
        // Even if `part` is before the start position, keys inside the directory `part/` may come after it.
        let directory = format!("{part}/");
        let is_before = *directory < *after && !after.starts_with(&directory);
        if is_before || !part.starts_with(behind(&question.prefix, &self.key)) {
            return Ok(());
        }
        let (objects, directories) = split(tables, question, versions)?;
        self.put_aside(&part, directories);
        if !objects.is_empty() {
            self.waiting.insert(part, DeferredItem::Object(objects));
        }
        while self.waiting.len() > MAX_SORTED {
            if let Some((part, _)) = self.waiting.pop_last()
                && let Some(mut last) = self.waiting.last_entry()
                && part > *last.key()
            {
                last.insert(DeferredItem::Unsorted);
            }
        }
        Ok(())
    }

    /// Returns the next item of this directory in key order.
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
                let (names, next) = names_from(
                    tables,
                    question,
                    &self.places,
                    behind(&question.prefix, &self.key),
                    from.as_str(),
                    self.step,
                    false,
                )?;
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
                    DeferredItem::Object(versions) => Next::Object(key, versions),
                    DeferredItem::Directory(versions) => Next::Directory(key, versions),
                    DeferredItem::Unread => {
                        let name = part.trim_end_matches('/');
                        match directories_of(versions_of(tables, question, &self.places, name)?) {
                            none if none.is_empty() => continue,
                            versions => Next::Directory(key, versions),
                        }
                    }
                    DeferredItem::Unsorted => Next::Unsorted,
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
            if is_unread {
                self.waiting.insert(format!("{name}/"), DeferredItem::Unread);
            } else {
                self.put_aside(&name, directories);
            }
            if !objects.is_empty() {
                return Ok(Next::Object(format!("{}{name}", self.key), objects));
            }
        }
    }

    /// Skips all keys that start with `prefix`, which is relative to this directory.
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

/// Splits the versions of a name into objects and directories. The objects include the files `%self` inside those
/// directories, because such a file has the directory's key without the final slash.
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

/// Reads the next names in the directories `places`, starting at `from`. The result may include names that do not start
/// with `prefix`. [`View::leads`](crate::domain::history::read_versions::View::leads) explains `needs_all`.
fn names_from<T: ReadTables>(
    tables: &T,
    question: &Question,
    places: &[DirectorySpan],
    prefix: &str,
    from: &str,
    most: usize,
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
    let mut from = from.to_owned();
    let mut read = 0;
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
        // Skip the directory of multipart uploads. It is not a key, and it has a history entry for each upload.
        if name == UPLOADS {
            continue;
        }
        let versions = some_versions_of(tables, question, places, &name, needs_all)?;
        read += versions.len();
        if !versions.is_empty() {
            names.push((name, versions));
        }
    }
    Ok((names, Some(from)))
}

/// Returns the entry called `name` in the directories `places`. If versions are requested, returns the earlier entries
/// too, newest first.
pub(super) fn versions_of<T: ReadTables>(
    tables: &T,
    question: &Question,
    places: &[DirectorySpan],
    name: &str,
) -> Result<Vec<Version>, T::Error> {
    some_versions_of(tables, question, places, name, true)
}

fn some_versions_of<T: ReadTables>(
    tables: &T,
    question: &Question,
    places: &[DirectorySpan],
    name: &str,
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
            let entries = view.leads(tables, directory, name, needs_all)?.into_iter();
            let since = Stamp::default();
            let until = Stamp::PRESENT;
            versions.extend(entries.map(|entry| Version {
                entry,
                directory,
                since,
                until,
            }));
            continue;
        }
        let mut add = |entry: Entry, until: Stamp| {
            let since = entry.first().max(place.since);
            let until = until.min(place.until);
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
