//! Applies the commands that address an S3 object by bucket and key. Also applies `MoveInside`, which lets the keys `a`
//! and `a/b` exist together.
//!
//! These commands follow no symbolic links within the bucket, because a link is not an object and has no versions.

use minfs_policy::other_doors::DELETE;
use minfs_proto::errors::refusals;
use minfs_proto::ids::{ID_LIMIT, InodeId};
use minfs_proto::objects::object_keys::{FOLDER, IMPLICIT, ITSELF};

use crate::domain::access::rights::Demand;
use crate::domain::access::rights::denials::Reach;
use crate::domain::blocks::pieces::add_references;
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Applied, AttributeChange, Condition, Outcome, Refusal, Target};
use crate::domain::content::finalize::check_condition;
use crate::domain::formats::WITH_COMPLETE_ERASURE;
use crate::domain::history::change_versions::{deleted, erase, file_of_folder, make_implicit, unlist};
use crate::domain::history::past::{ChangeContext, file_past, retire};
use crate::domain::history::read_versions::{RecordKind, Version, Versions, View, has_roles, names_of_key};
use crate::domain::history::{imports, inode_names};
use crate::domain::names::carry::inherit_group;
use crate::domain::state::{Change, Entry, EntryKind, Origin, RetentionMode, Right, Role, Stamp};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::{Versioning, is_folder};
use crate::domain::tree::depth::{check_new, place_new_directory};
use crate::domain::tree::object_lock::{note_lock, now};
use crate::domain::tree::quotas::check_quotas;
use crate::domain::tree::totals::{Growth, add_totals};
use crate::domain::tree::walk::{Dentry, LastLink, allowed, place_of};

/// An S3 key together with its resolved bucket.
pub struct Key {
    pub(crate) bucket: Entry,
    /// The components of the key's path below the bucket.
    names: Vec<String>,
    /// The full path of the key, for error messages.
    pub(crate) target: Target,
    view: View,
}

impl Key {
    /// Resolves the bucket, and checks the permission `demand` at the path of the key.
    ///
    /// # Errors
    /// The outer error means that the tables cannot be read. The inner refusal means that the bucket does not exist, or
    /// that the caller lacks the permission.
    pub fn find<T: ReadTables>(
        tables: &T,
        demand: Demand<'_>,
        bucket: &Target,
        key: &str,
    ) -> Result<Result<Key, Refusal>, T::Error> {
        let names = names_of_key(key);
        let mut target = bucket.clone();
        target.path = target.path.descendant(names.iter().map(String::as_str));
        let place = place_of(tables, demand.to_see(), bucket, Stamp::PRESENT, LastLink::Follow)?;
        let place = allowed!(place.map_err(|missing| missing.or_not_found(bucket)));
        let Some(entry) = place.entry.filter(Entry::is_directory) else {
            return Ok(Err(Refusal::not_found(format!("not found: {bucket}"))));
        };
        allowed!(demand.check(tables, (entry.inode, &names.join("/")), None, &target)?);
        Ok(Ok(Key {
            view: View::of(tables, &entry)?,
            bucket: entry,
            names,
            target,
        }))
    }

    /// Returns a reader for the key's versions and delete markers, newest first.
    pub fn versions(&self) -> Versions {
        Versions::new(self.bucket.inode, self.names.clone(), self.view)
    }

    /// Tells watchers that one of the key's versions or delete markers has changed.
    pub(super) fn note_change<T: Tables>(&self, tables: &mut T) -> Result<(), T::Error> {
        let names = Vec::from_iter(self.names.iter().map(String::as_str).chain([ITSELF]));
        tables.note_change(self.bucket.inode, &names)
    }
}

/// The path to the file of a key, split into the directories that exist and the remaining names.
struct Way {
    /// The deepest existing directory on the path.
    directory: InodeId,
    /// The remaining names below `directory`. A directory must be created for each of them except the last.
    names: Vec<String>,
    /// The file that exists at the first of `names`, if any.
    file: Option<Entry>,
}

impl Way {
    /// Follows the path of `key` as far as it exists, and checks that the missing directories may be created.
    fn to<T: ReadTables>(
        tables: &T,
        context: ChangeContext<'_>,
        key: &Key,
    ) -> Result<Result<Way, Refusal>, T::Error> {
        let mut directory = key.bucket.inode;
        let mut names = key.names.clone();
        names.push(ITSELF.to_owned());
        for depth in 0..names.len() {
            let file = match tables.entry(directory, &names[depth])? {
                Some(entry) if entry.is_directory() => {
                    directory = entry.inode;
                    continue;
                }
                Some(link) if !link.is_file() => break,
                file => file,
            };
            if !context
                .to_write()
                .is_met(tables, directory, &names[depth], None)?
            {
                return Ok(Err(context.to_write().refusal(&key.target)));
            }
            // Check for enough inode numbers here, because a rule must not refuse after it has begun to change the
            // state.
            if tables.counters()?.next_inode + names.len() as u64 >= ID_LIMIT {
                return Ok(Err(refusals::no_inode_numbers().into()));
            }
            let names = names[depth..key.names.len().max(depth + 1)].to_vec();
            if names.len() > 1 {
                allowed!(check_new(tables, directory, names.len() as u64 - 1)?);
            }
            return Ok(Ok(Way {
                directory,
                names,
                file,
            }));
        }
        Ok(Err(refusals::not_a_directory(&key.target).into()))
    }

    /// Creates the missing directories on the key's path. Returns the directory and name for the key's file, and the
    /// file itself if it exists.
    fn make<T: Tables>(mut self, tables: &mut T, context: ChangeContext<'_>) -> Result<Dentry, T::Error> {
        let name = self.names.pop().unwrap_or_default();
        for above in &self.names {
            self.directory = new_directory(tables, context, self.directory, above, self.file.take())?;
        }
        Ok(Dentry {
            directory: self.directory,
            name,
            entry: self.file,
        })
    }
}

/// Assigns the next inode number. The caller must have checked that a number is left.
fn next_inode<T: Tables>(tables: &mut T) -> Result<InodeId, T::Error> {
    let mut counters = tables.counters()?;
    counters.next_inode += 1;
    tables.put_counters(counters)?;
    Ok(InodeId(counters.next_inode - 1))
}

/// Creates an implicit directory, which exists only as the parent of keys. If a `file` already has this name, the file
/// moves into the new directory and keeps its S3 version.
fn new_directory<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    parent: InodeId,
    name: &str,
    file: Option<Entry>,
) -> Result<InodeId, T::Error> {
    let mut attributes = context.new_attributes(&EntryKind::Directory);
    attributes.extended.insert(IMPLICIT.to_owned(), Vec::new());
    let mut entry = Entry {
        inode: next_inode(tables)?,
        since: context.stamp,
        mtime_ms: context.now_ms,
        size: 0,
        attributes,
        kind: EntryKind::Directory,
        origin: Origin::default(),
    };
    inherit_group(tables, context, parent, &mut entry, &AttributeChange::default())?;
    place_new_directory(tables, entry.inode, parent, name, context.time)?;
    tables.put_entry(parent, name, &entry)?;
    let moved = file
        .as_ref()
        .map_or_else(Growth::default, |file| Growth::new(file.size as i64, 1));
    add_totals(
        tables,
        parent,
        Growth::NEW_DIRECTORY.minus(moved),
        Some(context.time),
    )?;
    if let Some(file) = file {
        discard_open_writes(tables, context.now_ms, &file)?;
        inode_names::moved(tables, context, (parent, name), (entry.inode, ITSELF), &file)?;
        let past = context.past(file, Change::Renamed, Role::NONE);
        file_past(tables, parent, name, None, &past)?;
        put_same_version(
            tables,
            context,
            entry.inode,
            ITSELF,
            &past.entry,
            past.entry.inode,
        )?;
    }
    Ok(entry.inode)
}

/// Stores a copy of `old` under an unused name. For S3 it remains the same version, with the same id and lock.
fn put_same_version<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    old: &Entry,
    inode: InodeId,
) -> Result<(), T::Error> {
    let entry = Entry {
        inode,
        since: context.stamp,
        origin: old.continued(),
        ..old.clone().without_open_writes()
    };
    add_references(tables, &entry)?;
    tables.put_entry(directory, name, &entry)?;
    note_lock(tables, directory, &entry)?;
    add_totals(
        tables,
        directory,
        Growth::new(entry.size as i64, 1),
        Some(context.time),
    )
}

/// Moves the S3 object at `target` into the directory of the same name. A file `a` becomes `a/%self`, so that keys
/// below `a/` can exist. A directory `a` that is an object gets the file `a/%`, which can have content and versions.
pub(crate) fn move_inside<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
) -> Result<Applied, T::Error> {
    let place = context.place_to_write(tables, target, LastLink::Keep)?;
    let place = allowed!(place.map_err(|missing| missing.or_not_found(target)));
    let is_object = |entry: &Entry| entry.inode != InodeId::ROOT && (entry.is_file() || is_folder(entry));
    let Some(entry) = place.entry.filter(is_object) else {
        return Ok(Ok(Outcome::Changed));
    };
    allowed!(check_quotas(tables, place.directory, Growth::new(0, 1), &[])?);
    if tables.counters()?.next_inode >= ID_LIMIT {
        return Ok(Err(refusals::no_inode_numbers().into()));
    }
    if entry.is_file() {
        allowed!(check_new(tables, place.directory, 1)?);
        new_directory(tables, context, place.directory, &place.name, Some(entry))?;
        return Ok(Ok(Outcome::Changed));
    }
    make_implicit(tables, context, entry.inode)?;
    let mut directory = entry.inode;
    let mut name = FOLDER;
    if let Some(inner) = tables.entry(directory, name)?.filter(Entry::is_directory) {
        (directory, name) = (inner.inode, ITSELF);
    }
    // If a file with this name already exists inside the directory, that file already represents the folder's S3
    // object.
    if tables.entry(directory, name)?.is_none() {
        let inode = next_inode(tables)?;
        put_same_version(
            tables,
            context,
            directory,
            name,
            &file_of_folder(&entry, context.stamp),
            inode,
        )?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Deletes the current object of a key, if there is one. In a bucket with versioning the key always gets a delete
/// marker, and the stamp in the answer is the marker's version id.
pub(crate) fn delete_object<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    bucket: &Target,
    key: &str,
    condition: Condition,
    imported: &[u8],
) -> Result<Applied, T::Error> {
    let key = allowed!(Key::find(tables, context.to_write(), bucket, key)?);
    let path = key.names.join("/");
    let place = (key.bucket.inode, path.as_str());
    allowed!(
        context
            .access
            .check_denials(tables, place, None, &[DELETE], Reach::Entry)?
    );
    let way = allowed!(Way::to(tables, context, &key)?);
    let present = key.versions().present(tables)?;
    let found = Dentry {
        directory: way.directory,
        name: String::new(),
        entry: present.as_ref().map(|record| record.entry().clone()),
    };
    allowed!(check_condition(&key.target, &found, condition));
    let done = Ok(Ok(Outcome::Finalized { since: context.stamp }));
    if present.is_none() {
        if Versioning::of(&key.bucket).is_none() {
            return done;
        }
        allowed!(check_quotas(
            tables,
            way.directory,
            Growth::new(0, way.names.len() as i64),
            &[]
        )?);
    }
    if let Some(folder) = folder_of(tables, &key)? {
        make_implicit(tables, context, folder)?;
    }
    let Dentry {
        directory,
        name,
        entry,
    } = way.make(tables, context)?;
    match (entry, present.map(|record| record.kind)) {
        (Some(file), _) => {
            discard_open_writes(tables, context.now_ms, &file)?;
            inode_names::unlinked(tables, context, (directory, &name), &file)?;
            tables.remove_entry(directory, &name)?;
            add_totals(
                tables,
                directory,
                Growth::new(-(file.size as i64), -1),
                Some(context.time),
            )?;
            retire(tables, context, directory, &name, file, Change::Deleted)?;
        }
        (None, Some(RecordKind::Folder(folder))) => {
            retire(
                tables,
                context,
                directory,
                &name,
                file_of_folder(&folder, context.stamp),
                Change::Deleted,
            )?;
        }
        (None, _) => mark_deleted(tables, context, &key, directory, &name)?,
    }
    imports::bind_marker(tables, context, (directory, &name), imported)?;
    deleted(tables, context, directory, &name)?;
    done
}

/// Returns the directory that itself represents the S3 object with this key, if there is one. Such a key ends in a
/// slash.
fn folder_of<T: ReadTables>(tables: &T, key: &Key) -> Result<Option<InodeId>, T::Error> {
    let Some((_, above)) = key
        .names
        .split_last()
        .filter(|(last, above)| *last == FOLDER && !above.is_empty())
    else {
        return Ok(None);
    };
    let mut found = key.bucket.clone();
    for name in above {
        match tables.entry(found.inode, name)?.filter(Entry::is_directory) {
            Some(below) => found = below,
            None => return Ok(None),
        }
    }
    Ok(is_folder(&found).then_some(found.inode))
}

/// Creates a delete marker for a key that has no current object. The marker is a history entry with an empty lifetime.
fn mark_deleted<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    key: &Key,
    directory: InodeId,
    name: &str,
) -> Result<(), T::Error> {
    let role = Role {
        kept: true,
        no_version: true,
        null_marker: Versioning::of(&key.bucket) == Some(Versioning::Suspended),
        ..Role::default()
    };
    let marker = context.past(Entry::nothing(context.stamp), Change::Deleted, role);
    key.note_change(tables)?;
    file_past(tables, directory, name, None, &marker)
}

/// Deletes one version or delete marker. If it was the newest, the previous version becomes current again. The content
/// stays in the ordinary history until it expires, so that `mc rb --force` can be undone like any other deletion.
///
/// `expired` is set when a lifecycle rule requests the deletion. The current object must then stay unchanged.
pub(crate) fn delete_version<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    bucket: &Target,
    key: &str,
    id: &str,
    expired: bool,
    bypass_governance: bool,
) -> Result<Applied, T::Error> {
    let key = allowed!(Key::find(
        tables,
        context.access.to(Right::Administer),
        bucket,
        key
    )?);
    if !has_roles(tables)? {
        return Ok(Err(refusals::versions_not_ready(&key.target).into()));
    }
    let mut versions = key.versions();
    let Some(version) = versions.find(tables, id)? else {
        return Ok(Err(Refusal::not_found(format!(
            "version not found: {id} of {}",
            key.target
        ))));
    };
    if let Some(mut lock) = version.entry().map(|entry| entry.origin.lock) {
        lock.retention
            .take_if(|(mode, _)| bypass_governance && *mode == RetentionMode::Governance);
        if lock.holds(now(tables, context.now_ms)?) {
            return Ok(Err(refusals::locked(&key.target).into()));
        }
    }
    let before = versions.next(tables)?.filter(|_| version.is_latest);
    if expired && version.is_latest && (!version.is_marker || before.is_some()) {
        return Ok(Err(refusals::other_version_required(&key.target).into()));
    }
    if before.is_some_and(|before| !before.is_marker) {
        allowed!(Way::to(tables, context, &key)?);
    }
    unlist(tables, context, key.view, &version)?;
    if context.format < WITH_COMPLETE_ERASURE && !expired && !version.is_marker {
        erase(
            tables,
            context,
            key.bucket.inode,
            key.names.clone(),
            version.stored,
        )?;
    }
    if let Some(newest) = key.versions().next(tables)?.filter(|_| version.is_latest) {
        bring_forward(tables, context, &key, &newest)?;
    }
    key.note_change(tables)?;
    Ok(Ok(Outcome::Deleted))
}

/// Makes the newest remaining version the current object. Quotas are not checked: a kept version already counts against
/// them, and any other version is allowed to exceed them.
fn bring_forward<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    key: &Key,
    newest: &Version,
) -> Result<(), T::Error> {
    let Some(entry) = newest.entry().filter(|_| !newest.record.is_present()) else {
        return Ok(());
    };
    let Ok(way) = Way::to(tables, context, key)? else {
        return Ok(());
    };
    let Dentry { directory, name, .. } = way.make(tables, context)?;
    // Use a new inode, because the version's original inode may still exist under another name.
    let inode = next_inode(tables)?;
    put_same_version(tables, context, directory, &name, entry, inode)?;
    unlist(tables, context, key.view, newest)
}
