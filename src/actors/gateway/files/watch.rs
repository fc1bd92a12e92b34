//! Watch: what changes below a directory, as this node applies it.
//!
//! Invariant: a client that follows the stamps of its pages, at any node, misses no change. If this node cannot promise
//! that, it says so.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use minfs_proto::ids::InodeId;
use minfs_proto::refusals;
use minfs_proto::v1;
use tokio::sync::watch;
use tonic::codegen::BoxStream;

use super::reads::{directory_at, node};
use crate::actors::gateway::backend::Backend;
use crate::actors::gateway::call::Call;
use crate::actors::gateway::rights::Reader;
use crate::actors::gateway::scanner::{ScanError, answer};
use crate::actors::gateway::status::{Failure, status_of};
use crate::domain::command::Target;
use crate::domain::state::Stamp;
use crate::domain::tables::ReadTables;
use crate::encoding::target_from_proto;
use crate::storage::changes::{ChangedNames, RecentChanges};
use crate::storage::tables::StateView;
use crate::storage::{StateReader, StorageError};

/// Starts to follow the changes below a directory.
pub(super) async fn watch(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::WatchRequest,
) -> Result<BoxStream<v1::WatchPage>, Failure> {
    let target = target_from_proto(request.target)?;
    backend.neighbours.raft_node.await_read(call).await?;
    let (state, reader) = (backend.scanner.state.clone(), call.reader());
    let found = state.read(|view| {
        let last_stamp = view.counters()?.last_stamp;
        Ok((directory_at(view, &reader, &target, Stamp::PRESENT), last_stamp))
    })?;
    let directory = answer(call, found.0)?;
    let after = match request.after {
        0 => found.1,
        after => Stamp(after),
    };
    let (backend, trace) = (backend.clone(), call.trace());
    let stopped = backend.stopped();
    let mut follower = Follower {
        reader,
        target,
        directory: directory.inode,
        after,
        changes: state.changes(),
        state,
    };
    // The first page answers at once whether the watch can begin there.
    let mut first = follower.next()?.unwrap_or_default();
    first.stamp = follower.after.0;
    let rest = stream::try_unfold(
        (follower, backend, trace),
        |(mut follower, backend, trace)| async move {
            loop {
                // The store has stopped.
                if follower.changes.changed().await.is_err() {
                    return Ok(None);
                }
                match follower.next() {
                    Ok(Some(page)) => return Ok(Some((page, (follower, backend, trace)))),
                    Ok(None) => {}
                    Err(failure) => {
                        backend.record_denial(&trace, &failure);
                        return Err(status_of(failure, None));
                    }
                }
            }
        },
    );
    Ok(stream::iter([Ok(first)]).chain(rest).take_until(stopped).boxed())
}

/// One client that watches.
struct Follower {
    reader: Reader,
    target: Target,
    directory: InodeId,
    /// The client knows everything up to here.
    after: Stamp,
    changes: watch::Receiver<RecentChanges>,
    state: StateReader,
}

impl Follower {
    /// The page with everything new; `None` if nothing below the directory has changed.
    fn next(&mut self) -> Result<Option<v1::WatchPage>, Failure> {
        let after = self.after;
        let changed = self.changes.borrow_and_update().after(after);
        let Some(changed) = changed else {
            return Err(refusals::changes_expired(after).into());
        };
        let Some(last) = changed.last() else {
            return Ok(None);
        };
        self.after = last.stamp;
        let changes = self.state.read(|view| {
            let changes = changed_paths(view, self.directory, &changed)?;
            // A right may be taken away, and the directory may get another place.
            let allowed = match changes.is_empty() {
                true => Ok(()),
                false => self.reader.check(view, self.directory, "", &self.target),
            };
            Ok(allowed.map(|()| changes))
        })?;
        let changes = match changes {
            Ok(changes) => changes,
            Err(ScanError::Refused(refusal)) => return Err(refusal.into()),
            Err(ScanError::Storage(error)) => return Err(error.into()),
            Err(ScanError::TooManyRecords | ScanError::Undelivered) => return Err(Failure::TooSlow),
        };
        let page = v1::WatchPage {
            stamp: self.after.0,
            changes,
        };
        Ok((!page.changes.is_empty()).then_some(page))
    }
}

/// The changed names below `directory`, each once, with what they stand for now.
fn changed_paths(
    view: &StateView<'_>,
    directory: InodeId,
    changed: &[Arc<ChangedNames>],
) -> Result<Vec<v1::ChangedPath>, StorageError> {
    let mut paths = Vec::new();
    let mut seen = std::collections::HashSet::new();
    for (parent, name) in changed.iter().flat_map(|changed| &changed.names) {
        if !seen.insert((parent, name)) {
            continue;
        }
        let Some(mut path) = path_below(view, directory, *parent)? else {
            continue;
        };
        path.push_str(name);
        let entry = view.entry(*parent, name)?;
        let node = entry.map(|entry| node(view, name.clone(), entry, Stamp::PRESENT));
        paths.push(v1::ChangedPath {
            path,
            node: node.transpose()?,
        });
    }
    Ok(paths)
}

/// The path of `inode` seen from `top`, with a slash at the end unless it is empty; `None` if it is not below `top`, or
/// deleted.
fn path_below(
    view: &StateView<'_>,
    top: InodeId,
    mut inode: InodeId,
) -> Result<Option<String>, StorageError> {
    let mut path = String::new();
    while inode != top {
        match view.directory(inode)? {
            Some(record) if record.deleted.is_none() && record.parent != InodeId::NONE => {
                path.insert_str(0, &format!("{}/", record.name));
                inode = record.parent;
            }
            Some(_) | None => return Ok(None),
        }
    }
    Ok(Some(path))
}
