//! Completes a write, after the client has allocated blocks and sent their data to DataServers. `apply` calls these
//! rules.
//!
//! When a write is finalized, its blocks atomically replace the old content, and the old version moves to the history.
//! For a staged [allocation](super::allocations), the `FinalizeWrite` request specifies the first block. For a plain
//! allocation it does not, so [`run_to_end`] finds the allocation by its size.
//!
//! Invariant: all block runs in the content of a file are [`WriteState::Written`].

use minfs_proto::errors::refusals;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::v1::BlockChecksums;

use super::allocations::{abandon_refused, open_runs, requested_size};
use crate::domain::blocks::checksums::{seal_staged, unseal};
use crate::domain::blocks::extents::stored_runs;
use crate::domain::blocks::pieces::runs_of_file;
use crate::domain::blocks::placement::blocks_in;
use crate::domain::blocks::replicas::{discard_open_writes, discard_run};
use crate::domain::blocks::replication;
use crate::domain::command::{Applied, AttributeChange, Condition, Outcome, Refusal, Target};
use crate::domain::formats::{WITH_ALIGNMENT, WITH_EVERY_SAVE, WITH_RIGHTS_ON_THE_WAY, WITH_STABLE_INODES};
use crate::domain::history::change_versions::{store, what_stays};
use crate::domain::history::inode_names::unlinked;
use crate::domain::history::past::{ChangeContext, has_versions, keep_as_it_was, replace, retire_as};
use crate::domain::history::thinning::is_unseen;
use crate::domain::names::carry::{Operation, carry, drop_false_approval, inherit_group, review_approval};
use crate::domain::names::inodes::{Revision, check_other_names, spread};
use crate::domain::names::namespace::set_attributes_of;
use crate::domain::state::{
    Attributes, BlockRun, Change, Checksums, Entry, EntryKind, Garbage, GarbageReason, ObjectLock, Origin,
    Piece, Right, Role, Stamp, Storage, Time, UsedRun, WriteState,
};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::versioning_at;
use crate::domain::tree::object_lock::{has_same_metadata, is_locked};
use crate::domain::tree::quotas::{Claim, check_claim, release};
use crate::domain::tree::totals::{Growth, add_totals};
use crate::domain::tree::walk::{Dentry, LastLink, allowed, continued, place_of};

/// The content that a client reports at the end of a write.
pub(crate) struct WrittenContent<'a> {
    pub(crate) inode: InodeId,
    pub(crate) size: u64,
    pub(crate) checksums: &'a Checksums,
    pub(crate) block_checksums: &'a [BlockChecksums],
    /// The first block of the allocation if the write is staged, or `None` for a plain write.
    pub(crate) staged: Option<BlockId>,
    pub(crate) attributes: &'a AttributeChange,
    pub(crate) condition: Condition,
}

fn is_directory(target: &Target) -> Applied {
    Err(refusals::is_a_directory(target).into())
}

/// Completes a write, so that the file at `target` gets the new content. For a staged write, the staged inode replaces
/// the existing file.
pub(crate) fn finalize<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    content: WrittenContent<'_>,
) -> Result<Applied, T::Error> {
    let place = context.place_to_write(tables, target, LastLink::Follow)?;
    let place = allowed!(place.map_err(|missing| missing.or_not_found(target)));
    if place.entry.as_ref().is_some_and(Entry::is_directory) {
        return Ok(is_directory(target));
    }
    allowed!(check_condition(target, &place, content.condition));
    let ended = match content.staged {
        Some(first) => Some(allowed!(staged_run(
            tables,
            context,
            target,
            &place,
            content.inode,
            first
        )?)),
        None => allowed!(plain_run(tables, target, &place, &content)?),
    };
    let WrittenContent {
        inode,
        size,
        checksums,
        attributes,
        ..
    } = content;
    let old = place.entry.as_ref();
    allowed!(match &ended {
        Some(used) => check_room(target, size, &used.run),
        None => check_unchanged(target, size, old),
    });
    let successor = match ended {
        Some(_) => Successor::of(context, old, size, checksums, attributes, content.condition),
        None => Successor::Modified,
    };
    if let Err(refusal) = check_growth(tables, &place, size, successor, Claim::of(ended.iter()))? {
        abandon_refused(
            tables,
            context.now_ms,
            ended.map(|used| used.run.first).as_slice(),
        )?;
        return Ok(Err(refusal));
    }
    if let Some(old) = old.filter(|old| old.inode == inode) {
        let name = (place.directory, place.name.as_str());
        allowed!(check_other_names(tables, name, old, size)?);
    }
    let mut entry = allowed!(next_version(
        tables, context, &place, size, checksums, attributes, successor
    )?);
    entry.inode = inode;
    if let Some(old) = old.filter(|_| ended.is_none())
        && is_locked(tables, context.now_ms, old)?
        && (old.kind != entry.kind || !has_same_metadata(context.format, &old.attributes, &entry.attributes))
    {
        return Ok(Err(refusals::locked(target).into()));
    }
    let first = match ended {
        Some(used) => {
            let first = used.run.first;
            seal_staged(tables, content.block_checksums, (place.directory, &place.name))?;
            let pieces = close_run(tables, context.now_ms, used, size)?;
            entry.set_content(pieces.into_iter().collect(), false);
            Some(first)
        }
        None => {
            if let Some(old) = old.filter(|old| has_other_md5(old, checksums)) {
                // An old client has overwritten the blocks in place, which only old DataServers allow.
                for piece in old.pieces() {
                    unseal(tables, piece.blocks())?;
                }
            }
            None
        }
    };
    put_version(tables, context, place, entry, first, successor)?;
    Ok(Ok(Outcome::Finalized { since: context.stamp }))
}

fn has_other_md5(file: &Entry, new: &Checksums) -> bool {
    matches!(&file.kind, EntryKind::File { checksums, .. } if !checksums.md5.eq_ignore_ascii_case(&new.md5))
}

/// How a newly written version relates to the version that it replaces.
#[derive(Clone, Copy)]
pub(crate) enum Successor<'a> {
    /// The file gets new content, together with these attribute changes.
    New(&'a AttributeChange, Operation),
    /// The file was defragmented: it has the same content in different blocks.
    Rewritten,
    /// The file keeps its blocks, and only its metadata changes.
    Modified,
}

impl<'a> Successor<'a> {
    /// Classifies a write that supplies blocks as a rewrite (defragmentation), an edit or an overwrite of `old`.
    pub(crate) fn of(
        context: ChangeContext<'_>,
        old: Option<&Entry>,
        size: u64,
        checksums: &Checksums,
        change: &'a AttributeChange,
        condition: Condition,
    ) -> Self {
        let is_rewrite = old.is_some_and(|old| {
            let EntryKind::File { checksums: had, .. } = &old.kind else {
                return false;
            };
            let is_same = old.size == size
                && (had.md5.is_empty() || had.md5 == checksums.md5)
                && had.crc32c.is_none_or(|had| checksums.crc32c == Some(had));
            let keeps_the_rest = change.mtime_ms == Some(old.mtime_ms) && change.extended.is_empty();
            // The MetaServer cannot verify that a rewrite preserves the bytes. So under object lock, a user's write
            // never counts as a rewrite.
            let is_trusted = old.origin.lock == ObjectLock::default() || !context.access.is_of_user();
            old.needs_rewrite()
                && condition == Condition::Version(old.since)
                && is_same
                && keeps_the_rest
                && is_trusted
        });
        // A write that requires a specific old version and has no checksum of the whole new content is treated as a
        // partial change.
        let is_edit =
            matches!(condition, Condition::Version(_)) && *checksums == Checksums::default() && size > 0;
        match (is_rewrite, is_edit) {
            (true, _) => Successor::Rewritten,
            (false, true) => Successor::New(change, Operation::Edit),
            (false, false) => Successor::New(change, Operation::Overwrite),
        }
    }
}

/// Checks that the quotas above a file allow a new version of `size` bytes.
pub(crate) fn check_growth<T: ReadTables>(
    tables: &T,
    place: &Dentry,
    size: u64,
    successor: Successor<'_>,
    claim: Claim,
) -> Result<Result<(), Refusal>, T::Error> {
    let old = place.entry.as_ref();
    let stays = match successor {
        Successor::New(..) => what_stays(tables, place.directory, &place.name, old)?,
        Successor::Rewritten | Successor::Modified => Growth::default(),
    };
    check_claim(tables, place.directory, growth(old, size).plus(stays), &[], claim)
}

/// Returns how a directory's totals change when a file of `size` bytes replaces the version `old`.
fn growth(old: Option<&Entry>, size: u64) -> Growth {
    Growth::new(
        size as i64 - old.map_or(0, |old| old.size) as i64,
        i64::from(old.is_none()),
    )
}

/// Builds the entry for a new version of the file at `place`. The entry still has the pieces of the previous version
/// and no inode; the caller sets both.
pub(crate) fn next_version<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    place: &Dentry,
    size: u64,
    checksums: &Checksums,
    change: &AttributeChange,
    successor: Successor<'_>,
) -> Result<Result<Entry, Refusal>, T::Error> {
    let old = place.entry.as_ref();
    let mut kind = old.map_or_else(EntryKind::empty_file, |old| old.kind.clone());
    if let EntryKind::File {
        checksums: of_entry, ..
    } = &mut kind
    {
        of_entry.clone_from(checksums);
    }
    let mut entry = Entry {
        inode: InodeId::NONE,
        since: context.stamp,
        mtime_ms: 0,
        size,
        attributes: match old {
            Some(old) => Attributes {
                special: None,
                ..old.attributes.clone()
            },
            None => context.new_attributes(&kind),
        },
        kind,
        origin: Origin::default(),
    };
    entry.set_mtime(change.mtime_ms.map_or(context.time, Time::of_ms));
    match (old, successor) {
        (None, _) => inherit_group(tables, context, place.directory, &mut entry, change)?,
        (Some(_), Successor::New(_, operation)) => {
            carry(context, &mut entry.attributes, operation);
            review_approval(
                tables,
                context,
                (place.directory, &place.name),
                &mut entry.attributes,
            )?;
        }
        (Some(_), Successor::Rewritten | Successor::Modified) => {}
    }
    allowed!(set_attributes_of(&mut entry, change));
    drop_false_approval(
        tables,
        context,
        (place.directory, &place.name),
        &mut entry.attributes,
        change,
    )?;
    Ok(Ok(entry))
}

pub(crate) fn check_condition(target: &Target, place: &Dentry, condition: Condition) -> Result<(), Refusal> {
    match (condition, &place.entry) {
        (Condition::Any, _) | (Condition::Missing, None) => Ok(()),
        (Condition::Missing, Some(_)) => Err(Refusal::already_exists(format!("already exists: {target}"))),
        (Condition::Version(wanted), Some(file)) if file.since == wanted => Ok(()),
        (Condition::Version(_), _) => Err(refusals::other_version_written(target).into()),
    }
}

/// Changes the replication factor of a file's blocks. FSCK later finds the missing or surplus replicas.
pub(crate) fn set_replicas<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    replicas: u32,
) -> Result<Applied, T::Error> {
    allowed!(replication::check_factor(replicas, target));
    let demand = context.access.to(Right::Administer);
    let place = place_of(tables, demand, target, Stamp::PRESENT, LastLink::Follow)?;
    let place = allowed!(place.map_err(|missing| missing.or_not_found(target)));
    let Some(entry) = place.entry else {
        return Ok(Err(Refusal::not_found(format!("not found: {target}"))));
    };
    if entry.is_directory() {
        return Ok(is_directory(target));
    }
    let mut runs = runs_of_file(tables, &entry)?;
    for patched in runs
        .clone()
        .into_iter()
        .filter(|used| used.storage() == Storage::Patched)
    {
        for stored in stored_runs(tables, patched) {
            runs.push(stored?.1);
        }
    }
    replication::set(tables, runs, replicas)?;
    tables.note_change(place.directory, &[&place.name])?;
    Ok(Ok(Outcome::Changed))
}

/// Finds the open allocation that a plain `FinalizeWrite` completes. Returns `None` if the file keeps its current
/// content.
///
/// The request does not identify its allocation, so the first rule that matches decides:
///
/// 1. Use the open allocation of exactly this size. So a client that writes as much as it asked for always finds its
///    own allocation, even if other clients allocated other sizes. (An old client that only reads also allocates, and
///    never writes those blocks.)
/// 2. Use no allocation if the file has blocks and already has this size. Either the request is a retry, or old
///    DataServers let the client overwrite the blocks in place.
/// 3. Use the newest open allocation that is large enough: the client wrote less than it asked for.
/// 4. Use the newest open allocation. [`check_room`] decides whether the content fits.
fn plain_run<T: Tables>(
    tables: &T,
    target: &Target,
    place: &Dentry,
    content: &WrittenContent<'_>,
) -> Result<Result<Option<UsedRun>, Refusal>, T::Error> {
    let Some(file) = &place.entry else {
        return Ok(Err(Refusal::not_found(format!("not found: {target}"))));
    };
    if file.inode != content.inode {
        return Ok(Err(
            refusals::other_inode(target, file.inode, content.inode).into()
        ));
    }
    run_to_end(tables, file, content.size).map(Ok)
}

/// Returns the open allocation of `file` that a plain `FinalizeWrite` of `size` bytes completes. The private function
/// `plain_run` lists the rules.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn run_to_end<T: ReadTables>(tables: &T, file: &Entry, size: u64) -> Result<Option<UsedRun>, T::Error> {
    // `max_by_key` returns the last of equal elements, which is the newest.
    let best = open_runs(tables, file)?
        .into_iter()
        .max_by_key(|run| (requested_size(run) == size, requested_size(run) >= size));
    let stays = !file.pieces().is_empty() && file.size == size;
    Ok(best.filter(|best| !stays || requested_size(best) == size))
}

/// Looks up the staged allocation whose first block is `first`. Refuses unless it was made for `inode` and for the file
/// at `place`.
pub(crate) fn staged_run<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    target: &Target,
    place: &Dentry,
    inode: InodeId,
    first: BlockId,
) -> Result<Result<UsedRun, Refusal>, T::Error> {
    let used = tables.run(first)?;
    let found = used.as_ref().and_then(|used| match &used.write {
        WriteState::Open(open) if open.inode == inode && open.staged && !open.for_write => Some((used, open)),
        WriteState::Open(_) | WriteState::Written { .. } => None,
    });
    let Some((used, open)) = found else {
        return Ok(Err(refusals::no_staged_write(inode, first, target).into()));
    };
    if (open.parent, &open.name) != (place.directory, &place.name) {
        let to_read = context.access.to(Right::Read);
        if tables.counters()?.format >= WITH_RIGHTS_ON_THE_WAY
            && !to_read.is_met(tables, open.parent, &open.name, None)?
        {
            return Ok(Err(refusals::no_staged_write(inode, first, target).into()));
        }
        let staged_for = format!("{} in directory {}", open.name, open.parent);
        return Ok(Err(refusals::staged_for_other_file(
            first,
            staged_for,
            target,
            place.directory,
        )
        .into()));
    }
    Ok(Ok(used.clone()))
}

/// Checks that `size` bytes fit into the allocated blocks.
pub(crate) fn check_room(target: &Target, size: u64, run: &BlockRun) -> Result<(), Refusal> {
    let room = run.count.saturating_mul(run.block_size);
    if size > room {
        return Err(refusals::beyond_allocation(size, room, target).into());
    }
    Ok(())
}

/// Checks the size that a client reports when no write of the file is open: the write was abandoned, or there was none.
fn check_unchanged(target: &Target, size: u64, file: Option<&Entry>) -> Result<(), Refusal> {
    let has = file.map_or(0, |file| file.size);
    if size != has {
        return Err(refusals::no_open_write(has, size, target).into());
    }
    if file.is_some_and(Entry::is_patched) {
        // The client has tried to overwrite the existing blocks in place. That cannot have worked, because DataServers
        // accept no data for a patched block.
        Err(refusals::patched_in_place(target).into())
    } else {
        Ok(())
    }
}

/// Stores `entry` as the new version at `place`, and moves the old version, if any, to the history. `ended` is the
/// first block of the write that this version completes.
pub(crate) fn put_version<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    place: Dentry,
    mut entry: Entry,
    ended: Option<BlockId>,
    successor: Successor<'_>,
) -> Result<(), T::Error> {
    let Dentry {
        directory,
        name,
        entry: old,
    } = place;
    let growth = growth(old.as_ref(), entry.size);
    let mut still_open = Vec::new();
    if let Some(mut old) = old {
        let is_awaited = matches!(&old.kind, EntryKind::File { open, .. } if ended.is_some_and(|ended| open.contains(&ended)));
        let keeps_inode = tables.counters()?.format >= WITH_STABLE_INODES;
        let revision = match successor {
            Successor::New(..) => Revision::NEW,
            Successor::Rewritten => Revision::Rewrite,
            Successor::Modified => Revision::Attributes,
        };
        if revision == Revision::Rewrite {
            let factor = replication::inherited(tables, &old)?;
            replication::raise(tables, entry.pieces(), factor)?;
        }
        // A program that has the file open must not notice a rewrite (defragmentation), so the file keeps its inode and
        // its times.
        let ctime = (keeps_inode && revision == Revision::Rewrite).then(|| old.ctime());
        if ctime.is_some() {
            discard_open_writes(tables, context.now_ms, &old)?;
            old = old.without_open_writes();
            entry.inode = old.inode;
            entry.set_mtime(old.mtime());
        }
        if old.inode == entry.inode {
            spread(tables, context, (directory, &name), &entry, revision)?;
        } else {
            unlinked(tables, context, (directory, &name), &old)?;
        }
        if old.inode == entry.inode
            && let EntryKind::File { open, .. } = &mut old.kind
        {
            // Keep the file's other open allocations, because other clients may still be writing them.
            still_open = std::mem::take(open);
            still_open.retain(|open| Some(*open) != ended);
        }
        entry.origin = give_way(tables, context, (directory, &name), old, successor, is_awaited)?;
        entry.origin.ctime = ctime;
    }
    if let EntryKind::File { open, .. } = &mut entry.kind {
        *open = still_open;
    }
    match successor {
        Successor::New(change, _) => store(tables, context, directory, &name, &mut entry, change)?,
        Successor::Rewritten | Successor::Modified => tables.put_entry(directory, &name, &entry)?,
    }
    let is_unnoticed = matches!(successor, Successor::Rewritten) && context.format >= WITH_ALIGNMENT;
    add_totals(tables, directory, growth, (!is_unnoticed).then_some(context.time))
}

/// Moves the old version of a file to the history, and returns the `Origin` for the new version. `is_awaited` means that
/// the new version comes from an open write of the old one.
fn give_way<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    place: (InodeId, &str),
    old: Entry,
    successor: Successor<'_>,
    is_awaited: bool,
) -> Result<Origin, T::Error> {
    let (directory, name) = place;
    let same = continued(tables, &old)?;
    match successor {
        Successor::Modified => {
            keep_as_it_was(tables, context, place, &old, Change::Modified, Role::default())?;
            return Ok(same);
        }
        _ if !has_versions(tables)? => {}
        Successor::Rewritten => {
            discard_open_writes(tables, context.now_ms, &old)?;
            retire_as(
                tables,
                context.now_ms,
                directory,
                name,
                context.past(old, Change::Replaced, Role::NONE),
            )?;
            return Ok(same);
        }
        Successor::New(..) if is_placeholder(tables, context, place, &old, is_awaited)? => {
            discard_open_writes(tables, context.now_ms, &old)?;
            return Ok(Origin {
                stands_in_from: Some(old.first()),
                ..Origin::default()
            });
        }
        Successor::New(..) => {}
    }
    replace(tables, context, directory, name, old)?;
    Ok(Origin::default())
}

/// Returns whether `old` is only an empty placeholder, which the history need not keep when the file gets its content.
///
/// Old clients create an empty file before they write it. A request that must not replace anything does the same, in
/// the change directly before the write. In a bucket with versioning, only this second kind counts as a placeholder;
/// any other empty file is a real version.
fn is_placeholder<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    place: (InodeId, &str),
    old: &Entry,
    is_awaited: bool,
) -> Result<bool, T::Error> {
    let is_own_save = !is_awaited && old.since <= context.began;
    if is_own_save && context.format >= WITH_EVERY_SAVE {
        return Ok(false);
    }
    let was_only_created = old.kind == EntryKind::empty_file()
        && old.attributes.extended.is_empty()
        && old.stored() == context.stamp.before();
    Ok(old.pieces().is_empty()
        && old.origin.lock == ObjectLock::default()
        && (is_unseen(tables, context.now_ms, place, old, context.stamp)?
            || was_only_created && versioning_at(tables, place.0, place.1)?.is_some()))
}

/// Marks the blocks that hold the first `size` bytes of an open block run as written, and turns the remaining blocks
/// into garbage. Returns the written blocks, or `None` if `size` is 0.
pub(crate) fn close_run<T: Tables>(
    tables: &mut T,
    now: i64,
    mut used: UsedRun,
    size: u64,
) -> Result<Option<Piece>, T::Error> {
    let first = used.run.first;
    let needed = blocks_in(size, used.run.block_size);
    if needed == 0 {
        discard_run(tables, now, first, GarbageReason::Truncated)?;
        return Ok(None);
    }
    release(tables, &used)?;
    tables.remove_run(first)?;
    if needed < used.run.count {
        let rest = used.run.split_off(needed);
        tables.put_garbage(&Garbage {
            run: rest,
            reason: GarbageReason::Truncated,
            since_ms: now,
            was_inline: false,
        })?;
    }
    used.write = WriteState::Written {
        at_ms: now,
        size,
        references: 1,
    };
    tables.put_run(&used)?;
    let count = needed;
    Ok(Some(Piece { first, count }))
}
