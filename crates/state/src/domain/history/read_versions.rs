//! Lists the versions and delete markers of one S3 key, newest first.
//!
//! The versions are the current entry and the history entries at the key's path, including those inside deleted
//! directories on that path. A renamed directory takes its versions along. In a bucket with versioning, only the
//! entries marked as *kept* are listed; they do not expire. Any other bucket lists everything that its history
//! contains.
//!
//! Invariant: every version that is found lies at the path of its key, so the rights at that path apply.

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::objects::imported::{IMPORTED, IMPORTED_MARKER, Imported};
use minfs_proto::objects::object_keys::{
    FOLDER, ITSELF, NULL, VERSION_MOMENTS, names_of, stamp_of, version_id,
};

use super::past::check_readable;
use crate::domain::access::rights::Demand;
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{
    WITH_IMPORTS, WITH_RIGHTS_ON_THE_WAY, WITH_SAFE_UNDO, WITH_VERSION_SEEK, WITH_VERSIONS,
};
use crate::domain::state::{Entry, EntryKind, PastEntry, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::{Versioning, id_of_gateway, is_folder};
use crate::domain::tree::walk::{Dentry, LastLink, allowed, place_of};

/// When a version is looked up by its stamp, at most this many records are read at the expected position. After that,
/// the search falls back to reading all versions.
const NEAR: usize = 64;

/// The settings that decide which entries of a bucket count as S3 versions, and which ids they get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// Whether the bucket has versioning. Without versioning, the id `null` always means the current object.
    has_ids: bool,
    /// Whether only history entries with `Role::kept` count as versions.
    pub(crate) only_kept: bool,
}

impl View {
    /// The view of a bucket with versioning.
    pub(crate) const KEPT: View = View {
        has_ids: true,
        only_kept: true,
    };

    /// Returns the view that matches the versioning setting of `bucket`.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn of<T: ReadTables>(tables: &T, bucket: &Entry) -> Result<View, T::Error> {
        let has_ids = Versioning::of(bucket).is_some();
        let only_kept = has_ids && has_roles(tables)?;
        Ok(View { has_ids, only_kept })
    }

    /// Returns whether the search for versions descends into the deleted directory that `past` describes.
    fn enters<T: ReadTables>(self, tables: &T, past: &PastEntry) -> Result<bool, T::Error> {
        let record = tables.directory(past.entry.inode)?;
        Ok(record
            .is_some_and(|record| record.deleted == Some(past.until) && (record.retained || !self.only_kept)))
    }

    /// Returns the entries at a name that lead to versions: every current or deleted directory that may contain some,
    /// and the newest file. Unless `needs_all` is set, the search stops at that file.
    pub(crate) fn leads<T: ReadTables>(
        self,
        tables: &T,
        directory: InodeId,
        name: &str,
        needs_all: bool,
    ) -> Result<Vec<Entry>, T::Error> {
        let mut leads = Vec::from_iter(tables.entry(directory, name)?);
        let mut has_file = leads.iter().any(Entry::is_file);
        let mut until = Stamp::PRESENT;
        while (needs_all || !has_file)
            && let Some(past) = tables.past_before(directory, name, until)?
        {
            until = past.until.before();
            let is_lead = if past.entry.is_directory() {
                self.enters(tables, &past)?
            } else {
                past.entry.is_file() && !std::mem::replace(&mut has_file, true)
            };
            leads.extend(is_lead.then_some(past.entry));
        }
        Ok(leads)
    }
}

/// Returns whether all history entries have a valid `Role`, which is the case once the migration in `adoption` is
/// complete.
pub(crate) fn has_roles<T: ReadTables>(tables: &T) -> Result<bool, T::Error> {
    let counters = tables.counters()?;
    Ok(counters.format >= WITH_VERSIONS && !counters.adoption.is_pending())
}

/// Splits an S3 key into the names of its path.
pub(crate) fn names_of_key(key: &str) -> Vec<String> {
    key.split('/').flat_map(names_of).map(String::from).collect()
}

/// A current entry or a history entry at the path of a key, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VersionRecord {
    pub(crate) directory: InodeId,
    pub(crate) name: String,
    /// When the directory, or one above it, was deleted.
    pub(crate) deleted: Option<Stamp>,
    pub(crate) kind: RecordKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// The entry of a file.
    File(Entry),
    /// The entry of a directory that is itself the object. The record's directory and name are those that a file for
    /// this object would have.
    Folder(Entry),
    /// The history entry of a file.
    Past(PastEntry),
}

impl VersionRecord {
    pub(crate) fn entry(&self) -> &Entry {
        match &self.kind {
            RecordKind::File(entry) | RecordKind::Folder(entry) => entry,
            RecordKind::Past(past) => &past.entry,
        }
    }

    /// Returns whether the record is the current object of its key.
    pub(crate) fn is_present(&self) -> bool {
        self.deleted.is_none() && !matches!(self.kind, RecordKind::Past(_))
    }
}

/// The state of the search at one component of the key's path.
#[derive(Clone)]
struct PathLevel {
    directory: InodeId,
    /// The index of the component in `Records::names`. The index after the last component stands for the name
    /// [`ITSELF`].
    depth: usize,
    deleted: Option<Stamp>,
    /// The entry of the directory that represents the object, in case no file represents it.
    folder: Option<Entry>,
    /// The latest end stamp that the next history entry may have, or `None` if the current entry is read next.
    until: Option<Stamp>,
}

/// A reader for the current entry and the history entries of an S3 key, newest first.
#[derive(Clone)]
pub(crate) struct Records {
    names: Vec<String>,
    view: View,
    /// The stack of the search. Recursion is avoided because a key can have 1,024 components.
    way: Vec<PathLevel>,
    /// How many entries were read.
    read: usize,
    /// Whether the search stops before the first history entry. The current object, if any, is always found before
    /// that.
    only_present: bool,
}

impl Records {
    pub(crate) fn new(bucket: InodeId, names: Vec<String>, view: View) -> Self {
        let first = PathLevel {
            directory: bucket,
            depth: 0,
            deleted: None,
            folder: None,
            until: None,
        };
        Records {
            names,
            view,
            way: vec![first],
            read: 0,
            only_present: false,
        }
    }

    pub(crate) fn next<T: ReadTables>(&mut self, tables: &T) -> Result<Option<VersionRecord>, T::Error> {
        while let Some(step) = self.way.last_mut() {
            let directory = step.directory;
            let depth = step.depth;
            let deleted = step.deleted;
            let name = self.names.get(depth).map_or(ITSELF, String::as_str);
            let is_last = depth + 1 >= self.names.len();
            self.read += 1;
            let mut folder = step.folder.take();
            let (kind, below) = match step.until.replace(Stamp::PRESENT) {
                None => match tables.entry(directory, name)? {
                    Some(entry) if entry.is_file() => (Some(RecordKind::File(entry)), None),
                    Some(entry) if entry.is_directory() => (None, Some((entry, deleted))),
                    Some(_) | None => (folder.take().map(RecordKind::Folder), None),
                },
                Some(_) if self.only_present => break,
                Some(until) => {
                    let Some(past) = tables.past_before(directory, name, until)? else {
                        self.way.pop();
                        continue;
                    };
                    step.until = Some(past.until.before());
                    if past.entry.is_directory() && self.view.enters(tables, &past)? {
                        (None, Some((past.entry, Some(past.until))))
                    } else {
                        (past.entry.is_file().then_some(RecordKind::Past(past)), None)
                    }
                }
            };
            if let Some((entry, deleted)) = below.filter(|_| depth < self.names.len()) {
                let is_object = self.names[depth + 1..] == [FOLDER] && is_folder(&entry);
                self.way.push(PathLevel {
                    directory: entry.inode,
                    depth: depth + 1,
                    deleted,
                    // A file for the folder object would be inside this directory if the directory has taken that
                    // file's name. So pass the folder down.
                    folder: folder.or(is_object.then_some(entry)),
                    until: None,
                });
            }
            if let Some(kind) = kind.filter(|_| is_last) {
                let name = name.to_owned();
                return Ok(Some(VersionRecord {
                    directory,
                    name,
                    deleted,
                    kind,
                }));
            }
        }
        Ok(None)
    }
}

/// A version of an object, or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The version id that S3 clients see.
    pub id: String,
    /// The stamp at which the version was stored. Converted with [`version_id`], it is a stable id for this version,
    /// regardless of which other versions are added or removed.
    pub stored: Stamp,
    /// Whether this is a delete marker, which has no content and records that the key was deleted.
    pub is_marker: bool,
    /// Whether this is the newest version of its key.
    pub is_latest: bool,
    pub(crate) record: VersionRecord,
}

impl Version {
    /// Returns the file or directory of this version, or `None` for a delete marker.
    pub fn entry(&self) -> Option<&Entry> {
        (!self.is_marker).then(|| self.record.entry())
    }

    /// Returns where this version or delete marker has come from, if it was imported.
    pub fn imported(&self) -> Option<Imported<'_>> {
        let attribute = if self.is_marker { IMPORTED_MARKER } else { IMPORTED };
        Imported::parse(
            self.record.entry().attributes.extended.get(attribute)?,
            self.stored.0,
        )
    }

    /// Returns the inode of the directory that contains this version.
    pub fn directory(&self) -> InodeId {
        self.record.directory
    }

    /// Returns the containing directory if this version is the current file of its key, and `None` otherwise.
    pub fn present_in(&self) -> Option<InodeId> {
        (self.record.is_present() && self.record.entry().is_file()).then_some(self.record.directory)
    }
}

/// Reads the versions and delete markers of a key, the newest first.
#[derive(Clone)]
pub struct Versions {
    records: Records,
    /// A record whose delete marker has just been returned, and whose version is returned next.
    waiting: Option<VersionRecord>,
    has_latest: bool,
    has_null: bool,
}

impl Versions {
    /// Creates a reader for the versions of `key` in `bucket`.
    pub fn of_key(bucket: InodeId, key: &str, view: View) -> Self {
        Versions::new(bucket, names_of_key(key), view)
    }

    pub(crate) fn new(bucket: InodeId, names: Vec<String>, view: View) -> Self {
        Versions {
            records: Records::new(bucket, names, view),
            waiting: None,
            has_latest: false,
            has_null: false,
        }
    }

    /// How many entries were read so far.
    pub(crate) fn read(&self) -> usize {
        self.records.read
    }

    /// Returns the next older version or delete marker, or `None` after the oldest.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn next<T: ReadTables>(&mut self, tables: &T) -> Result<Option<Version>, T::Error> {
        if let Some(record) = self.waiting.take() {
            return Ok(Some(self.version(record)));
        }
        while let Some(record) = self.records.next(tables)? {
            let (is_version, marker, is_null) = match &record.kind {
                RecordKind::Past(past) if self.records.view.only_kept && !past.role.kept => continue,
                RecordKind::Past(past) => {
                    let marker = past.is_marker().then_some(past.until);
                    (past.is_version(), marker, past.role.null_marker)
                }
                RecordKind::File(_) | RecordKind::Folder(_) => (true, record.deleted, false),
            };
            if let Some(stored) = marker {
                self.waiting = is_version.then(|| record.clone());
                let id = (!is_null).then(|| version_id(stored.0));
                return Ok(Some(self.named(record, stored, id, true)));
            }
            if is_version {
                return Ok(Some(self.version(record)));
            }
        }
        Ok(None)
    }

    /// Returns the record of the key's current object, or `None` if the key has no current object.
    pub(crate) fn present<T: ReadTables>(mut self, tables: &T) -> Result<Option<VersionRecord>, T::Error> {
        self.records.only_present = tables.counters()?.format >= WITH_VERSION_SEEK;
        let newest = self.next(tables)?.map(|newest| newest.record);
        Ok(newest.filter(VersionRecord::is_present))
    }

    /// Jumps directly to the version that was stored at `stored`, and returns it with a reader for the older versions.
    /// Searches only under the directory and name of the newest version. So it returns `None` for versions that arrived
    /// with a moved directory, and the caller must then read all versions.
    fn seek<T: ReadTables>(
        &self,
        tables: &T,
        stored: Stamp,
    ) -> Result<Option<(Version, Versions)>, T::Error> {
        let mut rest = self.clone();
        let Some(Version { record, .. }) = rest.next(tables)?.filter(|newest| newest.stored > stored) else {
            return Ok(None);
        };
        let is_there = |step: &&mut PathLevel| step.directory == record.directory;
        let Some(step) = rest.records.way.last_mut().filter(is_there) else {
            return Ok(None);
        };
        // A change of attributes makes another history entry of the same version.
        let mut until = stored.before();
        for _ in 0..NEAR {
            match tables.next_past(record.directory, &record.name, until)? {
                Some((name, past)) if name == record.name && past.entry.stored() <= stored => {
                    until = past.until
                }
                Some(_) | None => break,
            }
        }
        if step.until.is_none_or(|next| next < until) {
            return Ok(None);
        }
        (step.until, rest.waiting) = (Some(until), None);
        // One record can yield a delete marker first and its version second, so try twice.
        for _ in 0..2 {
            if let Some(version) = rest.next(tables)?.filter(|version| version.stored == stored) {
                return Ok(Some((version, rest)));
            }
        }
        Ok(None)
    }

    /// Returns up to `most` versions that follow the version stored at `seen`. If that version has been deleted
    /// meanwhile, returns the versions that were stored before `seen`.
    pub(crate) fn page<T: ReadTables>(
        mut self,
        tables: &T,
        mut seen: Option<Stamp>,
        most: usize,
    ) -> Result<Vec<Version>, T::Error> {
        if let Some(stored) = seen
            && let Some((_, rest)) = self.seek(tables, stored)?
        {
            let page = rest.page(tables, None, most)?;
            // Only the newest version without an id is called `null`, and the seek may have skipped that version. So a
            // page with `null` needs the full scan.
            if page.iter().all(|version| version.id != NULL) {
                return Ok(page);
            }
        }
        let mut page = Vec::new();
        while (page.len() < most || seen.is_some())
            && let Some(version) = self.next(tables)?
        {
            // A moved directory can bring versions of any age, so the stamps may be out of order. Only an exact match
            // with `seen` is a reliable position.
            if seen.take_if(|seen| *seen == version.stored).is_some() {
                page.clear();
            } else if page.len() < most && seen.is_none_or(|seen| version.stored < seen) {
                page.push(version);
            }
        }
        Ok(page)
    }

    /// Finds the version with this id. Call it only on a reader that has not returned any version yet.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn find<T: ReadTables>(&mut self, tables: &T, id: &str) -> Result<Option<Version>, T::Error> {
        let stamp = stamp_of(id).map(Stamp);
        if let Some(stored) = stamp
            && tables.counters()?.format >= WITH_VERSION_SEEK
            && let Some((version, rest)) = self.seek(tables, stored)?
            && version.id != NULL
        {
            *self = rest;
            return Ok(Some(version));
        }
        let mut by_former_id = None;
        while let Some(version) = self.next(tables)? {
            // An id that encodes a stamp is compared by stamp only. Any writer can put an arbitrary id into the
            // attribute that release 0.3.0 used, and that id must not hide another version.
            if stamp.map_or(version.id == id, |stamp| version.stored == stamp) {
                return Ok(Some(version));
            }
            // The id that a version had at its source finds it, too. The oldest such version wins, so that no writer can
            // hide a locked version by claiming its id.
            if stamp.is_none()
                && version.imported().is_some_and(|record| record.id == id)
                && tables.counters()?.format >= WITH_IMPORTS
            {
                by_former_id = Some((version, self.clone()));
            }
        }
        let Some((version, rest)) = by_former_id.filter(|_| self.records.view.has_ids) else {
            return Ok(None);
        };
        *self = rest;
        Ok(Some(version))
    }

    fn version(&mut self, record: VersionRecord) -> Version {
        let entry = record.entry();
        let has_ids = self.records.view.has_ids;
        let stored = entry.stored();
        let id = match (has_ids, entry.origin.has_id) {
            (true, false) => id_of_gateway(entry),
            (false, _) if record.is_present() => None,
            (true, true) | (false, _) => Some(version_id(stored.0)),
        };
        self.named(record, stored, id, false)
    }

    /// Builds a `Version`. Of the versions without an id, only the newest is called `null`; older ones get an id
    /// derived from their stamp.
    fn named(
        &mut self,
        record: VersionRecord,
        stored: Stamp,
        id: Option<String>,
        is_marker: bool,
    ) -> Version {
        let id = id.unwrap_or_else(|| {
            if std::mem::replace(&mut self.has_null, true) {
                version_id(stored.0)
            } else {
                NULL.to_owned()
            }
        });
        Version {
            id,
            stored,
            is_marker,
            is_latest: !std::mem::replace(&mut self.has_latest, true),
            record,
        }
    }
}

/// Resolves `target` at the moment `at`. A stamp in [`VERSION_MOMENTS`] selects a specific object version instead of a
/// time.
///
/// # Errors
/// The outer error means that the tables cannot be read. The inner refusal means that the moment has expired, the path
/// does not exist, or the caller lacks the permission.
pub fn place_at<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
    last_link: LastLink,
) -> Result<Result<Dentry, Refusal>, T::Error> {
    if VERSION_MOMENTS.contains(&at.0) {
        let stored = Stamp(at.0 - VERSION_MOMENTS.start);
        let (last, mut earlier) = behind_links(tables, demand, target)?;
        let mut found = place_of_version(tables, demand, target, last, stored)?;
        // A symbolic link may have replaced the deleted folder that contains the version. Retry without following that
        // link.
        while found.is_err()
            && tables.counters()?.format >= WITH_SAFE_UNDO
            && let Some(start) = earlier.pop()
        {
            found = place_of_version(tables, demand, target, start, stored)?.or(found);
        }
        return Ok(found);
    }
    if at != Stamp::PRESENT {
        allowed!(check_readable(tables, at)?);
    }
    let place = place_of(tables, demand, target, at, last_link)?;
    Ok(place.map_err(|missing| missing.or_not_found(target)))
}

/// A directory on the path to a target, and the number of path components that lead to that directory.
type Start = (InodeId, usize);

fn place_of_version<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    (start, behind): Start,
    stored: Stamp,
) -> Result<Result<Dentry, Refusal>, T::Error> {
    let names = Vec::from_iter(target.path.names().skip(behind).map(String::from));
    let is_behind_link = behind > 0;
    let demand = if is_behind_link {
        demand.behind_link()
    } else {
        demand
    };
    let key = names.join("/");
    if let Err(refusal) = demand.check(tables, (start, &key), None, target)? {
        return Ok(Err(refusal));
    }
    if is_behind_link && demand.evades_policy(tables, target, start, &key, None)? {
        return Ok(Err(demand.refusal(target)));
    }
    let found = Versions::new(start, names.clone(), View::default()).find(tables, &version_id(stored.0))?;
    let mut found = found
        .filter(|version| !version.is_marker)
        .map(|version| version.record);
    // The history also lists entries that are not object versions. Such an entry is identified by the last stamp at
    // which it was valid.
    let mut records = Records::new(start, names, View::default());
    while found.is_none()
        && tables.counters()?.format >= WITH_SAFE_UNDO
        && let Some(record) = records.next(tables)?
    {
        let is_it =
            matches!(&record.kind, RecordKind::Past(past) if past.stood() && past.until.before() == stored);
        found = is_it.then_some(record);
    }
    // The version may be in a bucket that was deleted, or in a folder that has moved.
    if let Some(record) = &found
        && let Err(refusal) =
            demand.check_policies(tables, record.directory, &record.name, Some(record.entry()))?
    {
        return Ok(Err(refusal));
    }
    Ok(match found {
        Some(record) if record.entry().is_shed() => Err(refusals::content_expired(target).into()),
        Some(record) => Ok(Dentry {
            directory: record.directory,
            entry: Some(record.entry().clone()),
            name: record.name,
        }),
        None => Err(Refusal::not_found(format!("not found: {target}"))),
    })
}

/// Follows the current symbolic links among the ancestors of `target`. Returns the directory that the last link leads
/// to, and the earlier starting points. This is needed because a bucket may be a link, or lie below a link.
fn behind_links<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
) -> Result<(Start, Vec<Start>), T::Error> {
    let names: Vec<String> = target.path.names().map(String::from).collect();
    let mut last = (target.directory, 0);
    let mut earlier = Vec::new();
    let mut directory = target.directory;
    let demand = if tables.counters()?.format >= WITH_RIGHTS_ON_THE_WAY {
        demand.to_see()
    } else {
        Demand::UNCHECKED
    };
    for (index, name) in names.iter().enumerate().take(names.len().saturating_sub(1)) {
        let mut entry = tables.entry(directory, name)?;
        let is_link = entry
            .as_ref()
            .is_some_and(|entry| matches!(entry.kind, EntryKind::Symlink { .. }));
        if is_link {
            let mut link = Target::from(directory);
            link.path = link.path.child(name);
            let place = place_of(tables, demand, &link, Stamp::PRESENT, LastLink::Follow)?;
            entry = place.ok().and_then(|place| place.entry);
        }
        let Some(entry) = entry.filter(Entry::is_directory) else {
            break;
        };
        directory = entry.inode;
        if is_link {
            earlier.push(std::mem::replace(&mut last, (directory, index + 1)));
        }
    }
    Ok((last, earlier))
}
