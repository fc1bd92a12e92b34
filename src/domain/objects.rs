//! What an object store would list: everything below a directory in the byte order of whole keys.
//!
//! An object store has no directories. `a.txt` comes before `a/b`, though the directory `a` comes before the file `a.txt`. So
//! the walk puts what comes later aside, in `Level::waiting`. [`object_keys`](minfs_proto::object_keys) has the paths of
//! keys.
//!
//! Invariants: the walk reads only what is behind the position where it begins, and stops when it has found or read enough.
//! Each key comes once, with all its versions if those are asked for.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;

use minfs_proto::ids::InodeId;
use minfs_proto::object_keys::{IMPLICIT, ITSELF, MAX_KEY_BYTES, Meaning, is_reserved, names_of};
use minfs_proto::path::MAX_NAME_BYTES;

use super::access::Access;
use super::past::children_at;
use super::state::{Entry, EntryKind, Right, Stamp};
use super::tables::ReadTables;
use super::tree::entry_at;
use super::versions::{self, Versions, View};

/// The most bytes of attributes in an answer.
const MAX_BYTES: usize = 1 << 20;

/// Names of a directory that are read in its first step, and at most. Often the first one is enough for a common prefix.
const NAMES: (usize, usize) = (4, 256);

/// Names of a directory that cannot be read in the order of their keys, and are sorted in memory.
const MAX_SORTED: usize = 10_000;

/// The most versions of one name. Older ones are not listed.
const MAX_VERSIONS: usize = 10_000;

/// Which objects are listed.
#[derive(Clone, Debug)]
pub struct Question {
    /// Who asks. It must have the right to read the last directory of the prefix.
    pub access: Access,
    /// The moment; `None`: all that the keys ever stood for.
    pub at: Option<Stamp>,
    /// Without a moment: the versions and delete markers of S3 instead. The walk then only finds the keys.
    pub view: Option<View>,
    /// Only keys that begin so.
    pub prefix: String,
    /// What ends a common prefix. Empty: there are none.
    pub delimiter: String,
    /// Only what is behind this.
    pub after: Position,
    /// The most objects and common prefixes.
    pub limit: usize,
    /// About how many records may be read.
    pub records: usize,
}

/// A position in the list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Behind this key.
    pub key: String,
    /// Also behind all keys that begin with it.
    pub whole_prefix: bool,
    /// Within the versions of this key: behind those that stood at this stamp or later.
    pub version: Option<Stamp>,
}

/// An object, or a common prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The key or the prefix.
    pub key: String,
    /// What it is.
    pub what: What,
}

/// What a list has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// A common prefix.
    Prefix,
    /// What the key stands for, or stood for.
    Stood(Box<Version>),
    /// With [`Question::view`]: a version or a delete marker.
    Listed(Box<versions::Version>),
}

impl What {
    /// Its position among those of its key, and its entry.
    fn parts(&self) -> (Stamp, Option<&Entry>) {
        match self {
            What::Prefix => (Stamp::default(), None),
            What::Stood(version) => (version.since, Some(&version.entry)),
            What::Listed(version) => (version.stored, version.entry()),
        }
    }
}

/// What a key stands for, or stood for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The file, or the directory.
    pub entry: Entry,
    /// The first moment.
    pub since: Stamp,
    /// The first moment at which it was not there any more.
    pub until: Stamp,
}

/// A page of the list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// In the order of the keys; versions of one key, the newest first.
    pub found: Vec<Found>,
    /// Where the next page begins. `None`: this is the last one.
    pub next: Option<Position>,
}

/// Lists what is below `directory`.
///
/// # Errors
/// Those of the tables.
pub fn list<T: ReadTables>(tables: &T, directory: InodeId, question: &Question) -> Result<Page, T::Error> {
    let mut walk = Walk {
        tables,
        question,
        bucket: directory,
        levels: Vec::new(),
        page: Page::default(),
        last: question.after.clone(),
        records: 0,
        bytes: 0,
    };
    walk.begin(directory)?;
    while let Some(level) = walk.levels.last_mut() {
        if walk.records >= question.records && walk.last != question.after {
            walk.page.next = Some(walk.last);
            break;
        }
        let next = level.next(tables, question, &mut walk.records)?;
        if walk.take(next)?.is_break() {
            break;
        }
    }
    Ok(walk.page)
}

/// A directory that had a path in `since..until`.
#[derive(Clone, Copy, Debug)]
struct Place {
    directory: InodeId,
    since: Stamp,
    until: Stamp,
}

/// What comes next in a directory.
enum Next {
    Object(String, Vec<Version>),
    /// A directory. The key ends with a slash.
    Directory(String, Vec<Version>),
    /// There is more than could be sorted.
    Unsorted,
    End,
}

/// What a name with another position than its own stands for.
enum Waiting {
    Object(Vec<Version>),
    Directory(Vec<Version>),
    Unsorted,
}

/// A directory that is being listed.
struct Level {
    /// Its key, with a slash at the end. Empty for the first one.
    key: String,
    /// Several, if versions are asked for and the path had several directories.
    places: Vec<Place>,
    /// Names that were read.
    names: VecDeque<(String, Vec<Version>)>,
    /// The next name to read. `None`: all were read.
    from: Option<String>,
    /// How many names are read in the next step.
    step: usize,
    /// By their position behind `key`.
    waiting: BTreeMap<String, Waiting>,
}

struct Walk<'w, T> {
    tables: &'w T,
    question: &'w Question,
    bucket: InodeId,
    /// The directories on the way to the present position.
    levels: Vec<Level>,
    page: Page,
    /// The last position that was looked at.
    last: Position,
    records: usize,
    bytes: usize,
}

/// The longest beginning of a text that can be a name.
fn as_name(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_NAME_BYTES)]
}

/// What is behind `key`, if `text` begins so.
fn behind<'t>(text: &'t str, key: &str) -> &'t str {
    text.strip_prefix(key).unwrap_or_default()
}

impl<T: ReadTables> Walk<'_, T> {
    /// Goes to the last directory on the way to the prefix.
    fn begin(&mut self, directory: InodeId) -> Result<(), T::Error> {
        let root = Place {
            directory,
            since: Stamp::default(),
            until: Stamp::PRESENT,
        };
        let (mut places, mut key, mut directories) = (vec![root], String::new(), Vec::new());
        while let Some((part, _)) = self.question.prefix[key.len()..].split_once('/') {
            for name in names_of(part) {
                directories = versions_of(self.tables, self.question, &places, &name)?;
                directories.retain(|version| version.entry.is_directory());
                places = places_of(&directories);
            }
            key.extend([part, "/"]);
            if places.is_empty() {
                return Ok(());
            }
        }
        self.enter(key, directories, places)?;
        if self.question.after.whole_prefix {
            let after = self.question.after.key.clone();
            self.pass(&after);
        }
        Ok(())
    }

    /// Begins to list a directory. `versions`: those of the directory itself.
    fn enter(&mut self, key: String, versions: Vec<Version>, places: Vec<Place>) -> Result<(), T::Error> {
        let after = &self.question.after;
        let is_passed = after.whole_prefix && key.starts_with(&after.key);
        let is_before = key < after.key && !after.key.starts_with(&key);
        if is_passed || is_before || key.len() > MAX_KEY_BYTES {
            return Ok(());
        }
        let mut level = Level::new(self.tables, self.question, key, places, &mut self.records)?;
        let marked: Vec<_> = versions.into_iter().filter(is_marked).collect();
        if !marked.is_empty() {
            // If an object with this key has content, that is a file in the directory.
            level
                .waiting
                .entry(String::new())
                .or_insert(Waiting::Object(marked));
        }
        self.levels.push(level);
        Ok(())
    }

    fn take(&mut self, next: Next) -> Result<ControlFlow<()>, T::Error> {
        match next {
            Next::Object(key, versions) => return self.object(key, versions),
            Next::Directory(key, versions) => {
                let places = places_of(&versions);
                self.enter(key, versions, places)?;
            }
            Next::Unsorted => {
                self.page.next = Some(self.last.clone());
                return Ok(ControlFlow::Break(()));
            }
            Next::End => {
                if let Some(level) = self.levels.pop()
                    && level.key > self.last.key
                {
                    self.last = Position {
                        key: level.key,
                        whole_prefix: true,
                        version: None,
                    };
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Adds what a key has behind the position.
    fn object(&mut self, key: String, mut versions: Vec<Version>) -> Result<ControlFlow<()>, T::Error> {
        let Question { prefix, after, .. } = self.question;
        let seen = after.version.filter(|_| key == after.key);
        let is_passed = key < after.key
            || (key == after.key && seen.is_none())
            || (after.whole_prefix && key.starts_with(&after.key));
        if !key.starts_with(prefix.as_str()) || key.len() > MAX_KEY_BYTES || is_passed {
            return Ok(ControlFlow::Continue(()));
        }
        let all: Vec<What> = match self.question.view {
            Some(view) => {
                // One more than fits shows that the page is full.
                let most = self.question.limit - self.page.found.len() + 1;
                let page = Versions::of_key(self.bucket, &key, view).page(self.tables, seen, most)?;
                self.records += page.len();
                page.into_iter().map(Box::new).map(What::Listed).collect()
            }
            None => {
                versions.retain(|version| seen.is_none_or(|seen| version.since < seen));
                versions.into_iter().map(Box::new).map(What::Stood).collect()
            }
        };
        Ok(match all.is_empty() {
            true => ControlFlow::Continue(()),
            false => self.found(key, all),
        })
    }

    /// Adds an object, or its common prefix. Ends the page if that is full.
    fn found(&mut self, key: String, all: Vec<What>) -> ControlFlow<()> {
        let Question {
            prefix,
            delimiter,
            limit,
            ..
        } = self.question;
        let is_full = |page: &Page, bytes| page.found.len() >= *limit || bytes >= MAX_BYTES;
        let ends = match delimiter.is_empty() {
            true => None,
            false => key[prefix.len()..].find(delimiter.as_str()),
        };
        if let Some(ends) = ends {
            if is_full(&self.page, self.bytes) {
                self.page.next = Some(self.last.clone());
                return ControlFlow::Break(());
            }
            let common = key[..prefix.len() + ends + delimiter.len()].to_owned();
            self.pass(&common);
            self.last = Position {
                key: common.clone(),
                whole_prefix: true,
                version: None,
            };
            self.page.found.push(Found {
                key: common,
                what: What::Prefix,
            });
            return ControlFlow::Continue(());
        }
        for what in all {
            if is_full(&self.page, self.bytes) {
                self.page.next = Some(self.last.clone());
                return ControlFlow::Break(());
            }
            let (since, entry) = what.parts();
            self.bytes += entry.map_or(0, weight) + key.len();
            self.last = Position {
                key: key.clone(),
                whole_prefix: false,
                version: self.question.at.is_none().then_some(since),
            };
            self.page.found.push(Found {
                key: key.clone(),
                what,
            });
        }
        self.last.version = None;
        ControlFlow::Continue(())
    }

    /// Leaves out everything that begins with `prefix`.
    fn pass(&mut self, prefix: &str) {
        while self
            .levels
            .last()
            .is_some_and(|level| level.key.starts_with(prefix))
        {
            self.levels.pop();
        }
        if let Some(level) = self.levels.last_mut()
            && let Some(rest) = prefix.strip_prefix(level.key.as_str())
        {
            level.pass(rest);
        }
    }
}

/// The bytes that an entry takes in an answer, about.
fn weight(entry: &Entry) -> usize {
    let extended = entry.attributes.extended.iter();
    100 + extended
        .map(|(name, value)| name.len() + value.len())
        .sum::<usize>()
}

/// Whether a directory is an object itself.
fn is_marked(directory: &Version) -> bool {
    !directory.entry.attributes.extended.contains_key(IMPLICIT)
}

/// The places of these versions of a directory, the newest first.
fn places_of(directories: &[Version]) -> Vec<Place> {
    let mut places: Vec<Place> = Vec::new();
    for version in directories {
        match places.last_mut() {
            // Only its attributes were changed.
            Some(newer) if newer.directory == version.entry.inode && newer.since == version.until => {
                newer.since = version.since;
            }
            _ => places.push(Place {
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
    places: Vec<Place>,
) -> Result<Vec<Place>, T::Error> {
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
    fn new<T: ReadTables>(
        tables: &T,
        question: &Question,
        key: String,
        places: Vec<Place>,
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
        let (first, _) = names_from(tables, question, &self.places, "%", 1)?;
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
                let (names, next) = names_from(tables, question, &places, &name, NAMES.1)?;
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
    fn next<T: ReadTables>(
        &mut self,
        tables: &T,
        question: &Question,
        records: &mut usize,
    ) -> Result<Next, T::Error> {
        loop {
            if self.names.is_empty()
                && let Some(from) = self.from.take()
            {
                let (names, next) = names_from(tables, question, &self.places, &from, self.step)?;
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
            let (objects, directories) = split(tables, question, versions)?;
            self.put_aside(&name, directories);
            if !objects.is_empty() {
                return Ok(Next::Object(format!("{}{name}", self.key), objects));
            }
        }
    }

    /// Leaves out everything that begins with `prefix`, seen from here.
    fn pass(&mut self, prefix: &str) {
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

/// The next names in these directories, from `from` on.
fn names_from<T: ReadTables>(
    tables: &T,
    question: &Question,
    places: &[Place],
    from: &str,
    most: usize,
) -> Result<Names, T::Error> {
    if let (Some(at), [place]) = (question.at, places) {
        let page = children_at(tables, place.directory, from, at, most)?;
        let version = |(name, entry): (String, Entry)| {
            let (since, until) = (entry.since, Stamp::PRESENT);
            (name, vec![Version { entry, since, until }])
        };
        return Ok((page.children.into_iter().map(version).collect(), page.next));
    }
    let mut names = Vec::new();
    let mut from = from.to_owned();
    while names.len() < most {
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
        let Some(name) = next else {
            return Ok((names, None));
        };
        from = format!("{name}\u{1}");
        let versions = versions_of(tables, question, places, &name)?;
        if !versions.is_empty() {
            names.push((name, versions));
        }
    }
    Ok((names, Some(from)))
}

/// What a name in these directories stands for, and, if versions are asked for, stood for: the newest first.
fn versions_of<T: ReadTables>(
    tables: &T,
    question: &Question,
    places: &[Place],
    name: &str,
) -> Result<Vec<Version>, T::Error> {
    let mut versions = Vec::new();
    for place in places {
        if let Some(at) = question.at {
            let entry = entry_at(tables, place.directory, name, at)?;
            versions.extend(entry.map(|entry| Version {
                since: entry.since,
                until: Stamp::PRESENT,
                entry,
            }));
            continue;
        }
        if let Some(view) = question.view {
            let entries = view.leads(tables, place.directory, name)?.into_iter();
            let (since, until) = (Stamp::default(), Stamp::PRESENT);
            versions.extend(entries.map(|entry| Version { entry, since, until }));
            continue;
        }
        let mut add = |entry: Entry, until: Stamp| {
            let (since, until) = (entry.first().max(place.since), until.min(place.until));
            if since < until {
                versions.push(Version { entry, since, until });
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
