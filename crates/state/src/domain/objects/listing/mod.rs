//! Lists everything below a directory as S3 does: in the byte order of the complete keys. The MetaServer's services
//! call [`list`], which is the place to begin reading.
//!
//! That order differs from a depth-first walk. The key `a.txt` sorts before `a/b`, because `.` is less than `/`, but
//! the directory `a` sorts before the file `a.txt`. So when the walk reads a directory's name, it sets the directory
//! aside in `Level::waiting` until the position `a/` is reached. [`object_keys`](minfs_proto::objects::object_keys) defines how
//! keys map to paths.
//!
//! Invariants: the walk starts reading at the requested position, and stops when it has found enough keys or read
//! enough records. Each key is listed once, with all its versions if they are requested.

use std::ops::ControlFlow;

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::{MAX_KEY_BYTES, is_reserved, names_of};

use self::level::{DeferredItem, DirectorySpan, Level, Next, places_of, versions_of};
use crate::domain::access::rights::Access;
use crate::domain::history::read_versions::{self, Versions, View};
use crate::domain::state::{Entry, EntryKind, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::is_folder;

mod level;

/// The maximum size of the keys and attributes in one page, in bytes.
const MAX_BYTES: usize = 1 << 20;

/// The parameters of a listing.
#[derive(Clone, Debug)]
pub struct Question {
    /// The caller's rights. The caller must be allowed to read the deepest directory in `prefix`.
    pub access: Access,
    /// The moment to list, or `None` to list the whole history of each key.
    pub at: Option<Stamp>,
    /// If this is set and `at` is `None`, S3 versions and delete markers are listed instead of the history. The walk
    /// then only finds the keys, and their versions are read separately.
    pub view: Option<View>,
    /// Only keys that start with this prefix are listed.
    pub prefix: String,
    /// The S3 delimiter, which groups keys into common prefixes. If it is empty, keys are not grouped.
    pub delimiter: String,
    /// The listing starts after this position.
    pub after: Position,
    /// The maximum number of objects and common prefixes in the page.
    pub limit: usize,
    /// The approximate maximum number of records to read for one page.
    pub records: usize,
}

/// A position in an S3 listing, after which the listing continues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The listing continues after this key.
    pub key: String,
    /// Whether all keys that start with `key` are skipped, too.
    pub whole_prefix: bool,
    /// If set, the listing continues within the versions of `key`, with those that began before this stamp.
    pub version: Option<Stamp>,
}

/// An object, or a common prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListItem {
    /// The key or the prefix.
    pub key: String,
    /// The kind of the item, with its details.
    pub what: ListItemKind,
}

/// The kinds of items in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListItemKind {
    /// A common prefix.
    Prefix,
    /// A current or earlier entry of the key.
    Stood(Box<Version>),
    /// An S3 version or delete marker. It is returned only if [`Question::view`] is set.
    Listed(Box<read_versions::Version>),
}

impl ListItemKind {
    /// Returns the stamp that orders this item among the versions of its key, and its entry if it has one.
    fn parts(&self) -> (Stamp, Option<&Entry>) {
        match self {
            ListItemKind::Prefix => (Stamp::default(), None),
            ListItemKind::Stood(version) => (version.since, Some(&version.entry)),
            ListItemKind::Listed(version) => (version.stored, version.entry()),
        }
    }
}

/// A current or earlier entry of a key, with the time span in which it was valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The file, or the directory.
    pub entry: Entry,
    /// The directory that contains the entry.
    pub directory: InodeId,
    /// The first stamp at which the entry was valid.
    pub since: Stamp,
    /// The stamp at which the entry stopped being valid (exclusive end).
    pub until: Stamp,
}

/// One page of an S3 listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The items in key order. The versions of one key are listed newest first.
    pub found: Vec<ListItem>,
    /// The position at which the next page starts, or `None` if this is the last page.
    pub next: Option<Position>,
}

/// Returns one page of the keys below `directory`.
///
/// # Errors
/// Fails if the tables cannot be read.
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

/// Completes the history of a key that ends in a slash. Such an object is represented by a special file inside the
/// directory or, if there is no such file, by the directory itself. Adds to `files` those time spans of `folders` in
/// which no such file existed. Both lists are sorted newest first.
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
    /// The stack of directories that lead to the current position.
    levels: Vec<Level>,
    page: Page,
    /// The last position that was looked at.
    last: Position,
    records: usize,
    bytes: usize,
}

impl<T: ReadTables> Walk<'_, T> {
    /// Descends to the deepest directory in the prefix, where the listing starts.
    fn begin(&mut self, directory: InodeId) -> Result<(), T::Error> {
        let root = DirectorySpan {
            directory,
            since: Stamp::default(),
            until: Stamp::PRESENT,
        };
        let mut places = vec![root];
        let mut key = String::new();
        let mut directories = Vec::new();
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

    /// Starts to list a directory. `versions` contains the versions of the directory's own entry.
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
            // If the object with the directory's key has content, a file inside the directory represents it.
            let is_history = self.question.at.is_none() && self.question.view.is_none();
            match level.waiting.get_mut("") {
                Some(DeferredItem::Object(files)) if is_history => add_between(files, &marked),
                Some(_) => (),
                None => drop(level.waiting.insert(String::new(), DeferredItem::Object(marked))),
            }
        }
        self.levels.push(level);
        Ok(())
    }

    /// Returns whether the directory `key` yields a common prefix, as far as its entry or its first name shows that. Such
    /// a directory need not be entered.
    fn is_surely_common(&mut self, key: &str, versions: &[Version]) -> Result<bool, T::Error> {
        let Question {
            at,
            prefix,
            delimiter,
            after,
            ..
        } = self.question;
        let (Some(Stamp::PRESENT), [Version { entry, .. }], Some(rest)) =
            (*at, versions, key.strip_prefix(prefix))
        else {
            return Ok(false);
        };
        let is_passed = *key <= *after.key || after.whole_prefix && key.starts_with(&after.key);
        if delimiter.is_empty() || !rest.contains(delimiter) || is_passed || key.len() > MAX_KEY_BYTES {
            return Ok(false);
        }
        if is_folder(entry) {
            return Ok(true);
        }
        self.records += 1;
        let first = self.tables.children(entry.inode, "", 1)?.pop();
        Ok(first.is_some_and(|(name, first)| {
            matches!(first.kind, EntryKind::File { .. })
                && !is_reserved(&name)
                && key.len() + name.len() <= MAX_KEY_BYTES
        }))
    }

    fn take(&mut self, next: Next) -> Result<ControlFlow<()>, T::Error> {
        match next {
            Next::Object(key, versions) => return self.object(key, versions),
            Next::Directory(key, versions) if self.is_surely_common(&key, &versions)? => {
                return Ok(self.found(key, Vec::new()));
            }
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

    /// Adds the versions of `key` that come after the start position to the page.
    fn object(&mut self, key: String, mut versions: Vec<Version>) -> Result<ControlFlow<()>, T::Error> {
        let Question { prefix, after, .. } = self.question;
        let seen = after.version.filter(|_| key == after.key);
        let is_passed = key < after.key
            || (key == after.key && seen.is_none())
            || (after.whole_prefix && key.starts_with(&after.key));
        if !key.starts_with(prefix.as_str()) || key.len() > MAX_KEY_BYTES || is_passed {
            return Ok(ControlFlow::Continue(()));
        }
        let all: Vec<ListItemKind> = match self.question.view {
            Some(view) => {
                // Ask for one more version than fits, to find out whether another page is needed.
                let most = self.question.limit - self.page.found.len() + 1;
                let page = Versions::of_key(self.bucket, &key, view).page(self.tables, seen, most)?;
                self.records += page.len();
                page.into_iter().map(Box::new).map(ListItemKind::Listed).collect()
            }
            None => {
                versions.retain(|version| seen.is_none_or(|seen| version.since < seen));
                versions
                    .into_iter()
                    .map(Box::new)
                    .map(ListItemKind::Stood)
                    .collect()
            }
        };
        Ok(if all.is_empty() {
            ControlFlow::Continue(())
        } else {
            self.found(key, all)
        })
    }

    /// Adds the versions of an object, or the common prefix of its key, to the page. Returns `Break` if the page is too
    /// full to take them all.
    fn found(&mut self, key: String, all: Vec<ListItemKind>) -> ControlFlow<()> {
        let Question {
            prefix,
            delimiter,
            limit,
            ..
        } = self.question;
        let is_full = |page: &Page, bytes| page.found.len() >= *limit || bytes >= MAX_BYTES;
        let ends = if delimiter.is_empty() {
            None
        } else {
            key[prefix.len()..].find(delimiter.as_str())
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
            self.page.found.push(ListItem {
                key: common,
                what: ListItemKind::Prefix,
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
            self.page.found.push(ListItem {
                key: key.clone(),
                what,
            });
        }
        self.last.version = None;
        ControlFlow::Continue(())
    }

    /// Skips all keys that start with `prefix`.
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

/// Estimates how many bytes an entry takes in the response.
fn weight(entry: &Entry) -> usize {
    let extended = entry.attributes.extended.iter();
    100 + extended
        .map(|(name, value)| name.len() + value.len())
        .sum::<usize>()
}
