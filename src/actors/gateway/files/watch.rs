//! Handles `Watch`, which streams the changes below a directory as this node applies them.
//!
//! Invariant: a client that resumes from the stamp of its last page, on any node, misses no change. If this node cannot
//! guarantee that, the watch fails with an error.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use minfs_daemon::connections::{Share, Tenant};
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::v1;
use minfs_state::domain::command::Target;
use minfs_state::domain::state::{Entry, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::target_from_proto;
use minfs_state::storage::StorageError;
use minfs_state::storage::changes::{ChangedNames, RecentChanges};
use minfs_state::storage::tables::StateView;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::codegen::BoxStream;

use super::pages::count_page;
use super::reads::{directory_at, node};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::rights::Reader;
use crate::gateway::scanner::{MEDIUM, ScanError};
use crate::gateway::status::{Failure, status_of};

/// The maximum number of changed names that are examined for one page.
const PAGE_NAMES: usize = 1000;

/// A page ends once it reaches this many bytes. Each open watch keeps a buffer of this size.
const PAGE_BYTES: usize = 256 << 10;

/// How long the watch waits for a relevant change before it sends a page that contains only a newer stamp. Such pages
/// are sent only if the client has asked for progress.
const PROGRESS_AFTER: Duration = Duration::from_secs(1);

/// Starts to follow the changes below a directory.
pub(super) async fn watch(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::WatchRequest,
) -> Result<BoxStream<v1::WatchPage>, Failure> {
    let target = target_from_proto(request.target)?;
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let wants_all_changes = call.wants_all_changes();
    let find = move |view: &StateView<'_>| {
        let watched = Watched {
            directory: directory_at(view, &reader, &target, Stamp::PRESENT)?.inode,
            reader: reader.clone(),
            target: target.clone(),
            wants_all_changes,
        };
        Ok((watched, view.counters()?.last_stamp))
    };
    let (watched, last_stamp) = backend.scanner.scan(call, find).await?;
    let after = match request.after {
        0 => last_stamp,
        after => Stamp(after),
    };
    let mut follower = Follower {
        backend: backend.clone(),
        tenant: call.tenant,
        memory: backend.memory(call),
        watched: Arc::new(watched),
        position: WatchPosition { after, names: 0 },
        changes: backend.scanner.state.changes(),
        reports_progress: request.progress,
    };
    // Send the first page at once, even if it is empty, so that the client learns whether the watch can start at its
    // stamp.
    let first = follower.read().await?.unwrap_or(v1::WatchPage {
        stamp: after.0,
        changes: Vec::new(),
    });
    let rest = stream::try_unfold((follower, call.trace()), |(mut follower, trace)| async move {
        match follower.next().await {
            Ok(page) => Ok(page.map(|page| (page, (follower, trace)))),
            Err(failure) => {
                follower.backend.record_denial(&trace, &failure);
                Err(status_of(failure, None))
            }
        }
    });
    Ok(stream::iter([Ok(first)])
        .chain(rest)
        .take_until(backend.stopped())
        .boxed())
}

/// The watched directory, and the caller whose rights are checked.
struct Watched {
    reader: Reader,
    target: Target,
    directory: InodeId,
    wants_all_changes: bool,
}

/// How far a watch has got. It has covered all changes up to the stamp `after`, and the first `names` changed names of
/// the next log entry.
#[derive(Clone, Copy)]
struct WatchPosition {
    after: Stamp,
    names: usize,
}

/// The state of one client's watch.
struct Follower {
    backend: Arc<Backend>,
    tenant: Tenant,
    memory: Share,
    watched: Arc<Watched>,
    position: WatchPosition,
    changes: watch::Receiver<RecentChanges>,
    reports_progress: bool,
}

impl Follower {
    /// Waits for the next page that has changes or reports progress. Returns `None` if the store has stopped.
    async fn next(&mut self) -> Result<Option<v1::WatchPage>, Failure> {
        let mut progress_due = None;
        while progress_due.is_none_or(|due| Instant::now() < due) {
            match (self.read().await?, progress_due) {
                (Some(page), _) if !page.changes.is_empty() => return Ok(Some(page)),
                (Some(_), None) if self.reports_progress => {
                    progress_due = Some(Instant::now() + PROGRESS_AFTER);
                }
                (Some(_), _) => {}
                (None, None) if self.changes.changed().await.is_err() => return Ok(None),
                (None, None) => {}
                (None, Some(due)) => {
                    if let Ok(Err(_)) = timeout_at(due, self.changes.changed()).await {
                        return Ok(None);
                    }
                }
            }
        }
        Ok(Some(v1::WatchPage {
            stamp: self.position.after.0,
            changes: Vec::new(),
        }))
    }

    /// Builds a page from the next changed names, without waiting. Returns `None` if nothing has changed.
    async fn read(&mut self) -> Result<Option<v1::WatchPage>, Failure> {
        let from = self.position;
        let watched = self.watched.clone();
        let changed = self.changes.borrow_and_update().after(from.after, PAGE_NAMES);
        let changed = changed.ok_or_else(|| refusals::changes_expired(from.after))?;
        if changed.is_empty() {
            return Ok(None);
        }
        let call = Call::of_tenant(self.tenant, self.backend.settings.request_timeout);
        let scan = self
            .backend
            .scanner
            .scan(&call, move |view| watched.page(view, &changed, from));
        let (changes, position) = scan.await?;
        self.position = position;
        let stamp = position.after.0;
        let page = v1::WatchPage { stamp, changes };
        count_page(&mut self.memory, &page)?;
        Ok(Some(page))
    }
}

impl Watched {
    /// Returns the changed names below the watched directory, and the position of the next page. Each name appears
    /// once, with its current entry.
    fn page(
        &self,
        view: &StateView<'_>,
        changed: &[Arc<ChangedNames>],
        mut position: WatchPosition,
    ) -> Result<(Vec<v1::ChangedPath>, WatchPosition), ScanError> {
        let mut paths = Vec::new();
        let mut bytes = 0;
        let mut seen = HashSet::new();
        let mut directories = HashMap::new();
        let work = view.budget().work;
        let look = self.reader.look(view)?;
        let deleted_trees: HashSet<_> = changed
            .iter()
            .flat_map(|entry| &entry.deleted_trees)
            .map(|(parent, name)| (parent, name))
            .collect();
        'entries: for entry in changed {
            let in_place = entry.in_place.iter().filter(|_| self.wants_all_changes);
            for (parent, name) in entry.names.iter().chain(in_place).skip(position.names) {
                if seen.len() >= PAGE_NAMES
                    || bytes >= PAGE_BYTES
                    || work - view.budget().work > MEDIUM.work / 2
                {
                    break 'entries;
                }
                position.names += 1;
                view.spend(1)?;
                if !seen.insert((parent, name)) {
                    continue;
                }
                if !directories.contains_key(parent) {
                    directories.insert(parent, path_below(view, self.directory, *parent)?);
                }
                let Some(Some(above)) = directories.get(parent) else {
                    continue;
                };
                let path = format!("{above}{name}");
                let (parent, name) = &descend(view, *parent, name)?;
                let entry = if name.contains('/') {
                    None
                } else {
                    view.entry(*parent, name)?
                };
                let had_content = deleted_trees.contains(&(parent, name))
                    || entry.as_ref().map_or(Ok(false), |entry| {
                        follows_directory(view, *parent, name, entry, position.after)
                    })?;
                let node =
                    entry.map(|entry| node(view, &look, (*parent, name.clone()), entry, Stamp::PRESENT));
                let path = v1::ChangedPath {
                    path,
                    node: node.transpose()?,
                    had_content,
                };
                bytes += path.encoded_len();
                paths.push(path);
            }
            position = WatchPosition {
                after: entry.stamp,
                names: 0,
            };
        }
        // Check the rights again, because they may have been revoked, or the directory may have moved.
        if !paths.is_empty() {
            self.reader.check(view, self.directory, "", &self.target)?;
        }
        Ok((paths, position))
    }
}

/// Follows the directories of `path` as far as they exist. Returns the last of them, and the rest of the path.
fn descend(
    view: &StateView<'_>,
    mut directory: InodeId,
    mut path: &str,
) -> Result<(InodeId, String), StorageError> {
    while let Some((name, rest)) = path.split_once('/')
        && let Some(below) = view.entry(directory, name)?.filter(Entry::is_directory)
    {
        directory = below.inode;
        path = rest;
    }
    Ok((directory, path.to_owned()))
}

/// Returns the path of the directory `inode` relative to `top`, with a trailing slash unless the path is empty. Returns
/// `None` if the directory is deleted or is not below `top`.
fn path_below(
    view: &StateView<'_>,
    top: InodeId,
    mut inode: InodeId,
) -> Result<Option<String>, StorageError> {
    let mut names = Vec::new();
    while inode != top {
        match view.directory(inode)? {
            Some(record) if record.deleted.is_none() && record.parent != InodeId::NONE => {
                names.push(record.name);
                inode = record.parent;
            }
            Some(_) | None => return Ok(None),
        }
    }
    Ok(Some(
        names.iter().rev().flat_map(|name| [name.as_str(), "/"]).collect(),
    ))
}

/// Returns whether a name that currently refers to a file referred to a directory at some time after the stamp `after`.
fn follows_directory(
    view: &StateView<'_>,
    parent: InodeId,
    name: &str,
    entry: &Entry,
    after: Stamp,
) -> Result<bool, StorageError> {
    let mut since = entry.is_file().then(|| entry.first());
    while let Some(before) = since.filter(|since| *since > after)
        && let Some(past) = view
            .past_before(parent, name, before)?
            .filter(|past| past.until > after)
    {
        if past.entry.is_directory() {
            return Ok(true);
        }
        since = Some(past.entry.first()).filter(|earlier| *earlier < before);
    }
    Ok(false)
}
