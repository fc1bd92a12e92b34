//! What an object store would list: everything below a directory in the byte order of whole keys.
//!
//! An object store has no directories. `a.txt` comes before `a/b`, though the directory `a` comes before the file `a.txt`. So
//! the walk puts what comes later aside, in `Level::waiting`. [`object_keys`](minfs_proto::object_keys) has the paths of
//! keys.
//!
//! Invariants: the walk reads only what is behind the position where it begins, and stops when it has found or read enough.
//! Each key comes once, with all its versions if those are asked for.

use std::ops::ControlFlow;

use minfs_proto::ids::InodeId;
use minfs_proto::object_keys::{MAX_KEY_BYTES, names_of};

use self::level::{DirectorySpan, Level, Next, Waiting, places_of, versions_of};
use crate::domain::access::rights::Access;
use crate::domain::history::read_versions::{self, Versions, View};
use crate::domain::state::{Entry, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::is_folder;

mod level;

/// The most bytes of attributes in an answer.
const MAX_BYTES: usize = 1 << 20;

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
    Listed(Box<read_versions::Version>),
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
    /// The directory that it is in.
    pub directory: InodeId,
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

/// Adds the times in which a folder was an object without one of these files. All are in order, the newest first.
fn add_between(files: &mut Vec<Version>, folders: &[Version]) {
    let mut between = Vec::new();
    for folder in folders {
        let later = files.partition_point(|file| file.since >= folder.until);
        let within = files[later..].iter().take_while(|file| file.until > folder.since);
        let mut until = folder.until;
        for (since, next) in within
            .map(|file| (file.until, file.since))
            .chain([(folder.since, folder.since)])
        {
            between.extend((since < until).then(|| Version {
                since,
                until,
                ..folder.clone()
            }));
            until = next;
        }
    }
    files.append(&mut between);
    files.sort_by_key(|version| std::cmp::Reverse(version.since));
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

impl<T: ReadTables> Walk<'_, T> {
    /// Goes to the last directory on the way to the prefix.
    fn begin(&mut self, directory: InodeId) -> Result<(), T::Error> {
        let root = DirectorySpan {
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
    fn enter(
        &mut self,
        key: String,
        versions: Vec<Version>,
        places: Vec<DirectorySpan>,
    ) -> Result<(), T::Error> {
        let after = &self.question.after;
        let is_passed = after.whole_prefix && key.starts_with(&after.key);
        let is_before = key < after.key && !after.key.starts_with(&key);
        if is_passed || is_before || key.len() > MAX_KEY_BYTES {
            return Ok(());
        }
        let mut level = Level::new(self.tables, self.question, key, places, &mut self.records)?;
        let marked: Vec<_> = versions
            .into_iter()
            .filter(|version| is_folder(&version.entry))
            .collect();
        if !marked.is_empty() {
            // If an object with this key has content, that is a file in the directory.
            let is_history = self.question.at.is_none() && self.question.view.is_none();
            match level.waiting.get_mut("") {
                Some(Waiting::Object(files)) if is_history => add_between(files, &marked),
                Some(_) => (),
                None => drop(level.waiting.insert(String::new(), Waiting::Object(marked))),
            }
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
