//! Handles requests about the history: the list of snapshots, and the records of one name or of one directory, from which
//! an S3 gateway derives its events. For the versions of a path, see `timeline`.

use std::sync::Arc;

use minfs_proto::ids::InodeId;
use minfs_proto::v1;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::history::held_space::snapshots_holding_space;
use minfs_state::domain::history::past::last_that_stood;
use minfs_state::domain::history::resolve::place_at;
use minfs_state::domain::state::{Change, PastEntry, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{Dentry, LastLink, place_of};
use minfs_state::encoding::target_from_proto;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use prost::Message;
use tonic::codegen::BoxStream;

use super::reads::{directory_at, node};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::files::pages::{PAGE_BYTES, pages};
use crate::gateway::rights::ReadAccess;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// Returns all snapshots, and how far back the history can be read.
pub(super) async fn snapshots(backend: &Backend, call: &Call) -> Result<v1::ListSnapshotsResponse, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let read = move |view: &StateView<'_>| {
        reader.look(view)?;
        Ok((
            view.snapshots()?,
            view.counters()?,
            snapshots_holding_space(view)?,
        ))
    };
    let (snapshots, counters, holding_space) = backend.scanner.scan(call, read).await?;
    let snapshots = snapshots.into_iter().map(|snapshot| v1::Snapshot {
        name: snapshot.name,
        at: snapshot.at.0,
    });
    Ok(v1::ListSnapshotsResponse {
        snapshots: snapshots.collect(),
        horizon: counters.horizon.0,
        latest_horizon: counters.latest_horizon.0,
        last_erased: counters.last_erased.0,
        corrections: counters.corrections.all().to_vec(),
        holding_space,
        keep_ms: backend.settings.history_keep.as_millis().try_into().ok(),
    })
}

/// Streams the versions of a name or, if `request.deleted` is set, the deleted entries of a directory.
pub(super) async fn history(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::HistoryRequest,
) -> Result<BoxStream<v1::HistoryPage>, Failure> {
    let target = target_from_proto(request.target)?;
    let newest = request.newest;
    if request.deleted && newest != 0 {
        return Err(Refusal::invalid_argument("`newest` cannot be combined with `deleted`").into());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let asked = (reader.clone(), target.clone());
    if request.deleted {
        let find = move |view: &StateView<'_>| {
            directory_at(view, &asked.0, &asked.1, last_moment(view, asked.1.directory)?)
        };
        let directory = backend.scanner.scan(call, find).await?.inode;
        let read = move |view: &StateView<'_>, from: String, size: usize| {
            reader.check(view, directory, "", &target)?;
            deleted(view, &reader.look(view)?, directory, from, size)
        };
        return Ok(pages(backend.clone(), call, String::new(), read));
    }
    let find = move |view: &StateView<'_>| {
        let look = asked.0.look(view)?;
        let target = &asked.1;
        let at = last_moment(view, target.directory)?;
        let place = match at {
            Stamp::PRESENT => {
                place_of(view, look.demand(), target, at, LastLink::Keep)?.map_err(Refusal::from)?
            }
            _ => place_at(view, look.demand(), target, at, LastLink::Keep)??,
        };
        let first = view.next_past(place.directory, &place.name, Stamp::default())?;
        if place.entry.is_none() && first.is_none_or(|(name, _)| name != place.name) {
            return Err(
                Refusal::not_found(format!("neither the present nor the history has {target}")).into(),
            );
        }
        let after = end_of_older(view, &place, newest)?;
        // The stream does not keep the entry, which may be large.
        Ok((Dentry { entry: None, ..place }, after))
    };
    let (place, after) = backend.scanner.scan(call, find).await?;
    let read = move |view: &StateView<'_>, after: Stamp, size: usize| {
        reader.check(view, place.directory, &place.name, &target)?;
        versions(view, &reader.look(view)?, &place, after, size)
    };
    Ok(pages(backend.clone(), call, after, read))
}

/// Returns the moment at which a target that begins at `directory` is looked up: the present, or the last moment of a
/// deleted directory.
fn last_moment(view: &StateView<'_>, directory: InodeId) -> Result<Stamp, StorageError> {
    let deletion = view.directory(directory)?.and_then(|it| it.deleted);
    Ok(deletion.map_or(Stamp::PRESENT, Stamp::before))
}

/// Returns the stamp after which a listing must start to contain only the `newest` most recent versions of a name.
/// Returns the lowest stamp, which lists all versions, if there are no older ones or if `newest` is 0.
fn end_of_older(view: &StateView<'_>, place: &Dentry, newest: u32) -> Result<Stamp, StorageError> {
    if newest == 0 {
        return Ok(Stamp::default());
    }
    let mut left = newest - u32::from(place.entry.is_some());
    let mut until = Stamp::PRESENT;
    while let Some(past) = view.past_before(place.directory, &place.name, until)? {
        if left == 0 {
            return Ok(past.until);
        }
        left -= u32::from(past.stood());
        until = past.until.before();
    }
    Ok(Stamp::default())
}

/// Returns a page of the versions of a name that ended after `after`, oldest first, and the stamp at which the next
/// page begins. The current version comes last.
fn versions(
    view: &StateView<'_>,
    look: &ReadAccess,
    place: &Dentry,
    mut after: Stamp,
    size: usize,
) -> Result<(v1::HistoryPage, Option<Stamp>), ScanError> {
    let mut versions = Vec::new();
    let mut seen = 0;
    let mut bytes = 0;
    while let Some((name, past)) = view.next_past(place.directory, &place.name, after)? {
        if name != place.name {
            break;
        }
        after = past.until;
        if past.stood() {
            let version = version(view, look, (place.directory, name), past)?;
            bytes += version.encoded_len();
            versions.push(version);
        }
        seen += 1;
        if seen >= size || bytes >= PAGE_BYTES {
            return Ok((v1::HistoryPage { versions }, Some(after)));
        }
    }
    if let Some(present) = view.entry(place.directory, &place.name)? {
        versions.push(v1::Version {
            author: present.attributes.author.clone(),
            node: Some(node(
                view,
                look,
                (place.directory, place.name.clone()),
                present,
                Stamp::PRESENT,
            )?),
            ..v1::Version::default()
        });
    }
    Ok((v1::HistoryPage { versions }, None))
}

/// Returns a page of the deleted names in `directory`, each with its last version. Examines at most `size` names,
/// starting at `from`.
fn deleted(
    view: &StateView<'_>,
    look: &ReadAccess,
    directory: InodeId,
    from: String,
    size: usize,
) -> Result<(v1::HistoryPage, Option<String>), ScanError> {
    let mut versions = Vec::new();
    let mut bytes = 0;
    let mut found = view.next_past(directory, &from, Stamp::default())?;
    for _ in 0..size {
        let Some((name, _)) = found else {
            return Ok((v1::HistoryPage { versions }, None));
        };
        let last = last_that_stood(view, directory, &name, Stamp::PRESENT)?;
        let last = last.filter(|last| last.ended_by == Change::Deleted);
        if let Some(last) = last
            && view.entry(directory, &name)?.is_none()
        {
            let version = version(view, look, (directory, name.clone()), last)?;
            bytes += version.encoded_len();
            versions.push(version);
        }
        found = view.next_past(directory, &name, Stamp::PRESENT)?;
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    Ok((v1::HistoryPage { versions }, found.map(|(name, _)| name)))
}

fn version(
    view: &StateView<'_>,
    look: &ReadAccess,
    place: (InodeId, String),
    past: PastEntry,
) -> Result<v1::Version, ScanError> {
    let until = past.until;
    Ok(v1::Version {
        is_interim: past.is_interim(),
        by_rmdir: past.role.by_rmdir,
        author: past.entry.attributes.author.clone(),
        deleted_files: match past.ended_by {
            Change::Deleted if past.entry.is_directory() => deleted_files(view, past.entry.inode, until)?,
            _ => None,
        },
        node: Some(node(view, look, place, past.entry, until.before())?),
        until: until.0,
        ended_by: change_to_proto(past.ended_by).into(),
        caller: past.caller,
        ..v1::Version::default()
    })
}

pub(super) fn change_to_proto(change: Change) -> v1::Change {
    match change {
        Change::Deleted => v1::Change::Deleted,
        Change::Replaced => v1::Change::Replaced,
        Change::Renamed => v1::Change::Renamed,
        Change::Modified => v1::Change::Modified,
    }
}

/// Returns how many files the directory `inode` contained when it was deleted at `until`, for `Version::deleted_files`.
/// Returns `None` if it was not deleted then, or if the count is unreliable.
pub(super) fn deleted_files(
    view: &StateView<'_>,
    inode: InodeId,
    until: Stamp,
) -> Result<Option<u64>, StorageError> {
    let horizon = view.counters()?.horizon;
    // Use the totals only if they are still right. They are not updated when history expires, and the totals of a
    // retained directory do not include its versions.
    let record = view.directory(inode)?.filter(|record| {
        record.deleted == Some(until) && until > horizon.max(record.horizon) && !record.retained
    });
    Ok(record.map(|record| record.totals.files))
}
