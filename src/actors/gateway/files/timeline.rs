//! Handles `Timeline`: streams the versions of a path, or of the names in one directory.

use std::sync::Arc;

use minfs_proto::ids::InodeId;
use minfs_proto::v1::{self, TimelineScope};
use minfs_state::domain::access::rights::{Visibility, real_path};
use minfs_state::domain::command::{Refusal, Target};
use minfs_state::domain::history::timeline::children::Children;
use minfs_state::domain::history::timeline::{Found, Span, Timeline};
use minfs_state::domain::state::{Change, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::buckets::arrival;
use minfs_state::encoding::{moment_from_proto, moment_to_proto, target_from_proto};
use minfs_state::storage::tables::StateView;
use prost::Message;
use tonic::codegen::BoxStream;

use super::history::{change_to_proto, deleted_files};
use super::pages::{PAGE_BYTES, pages};
use super::reads::visible_node;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::rights::{ReadAccess, Reader};
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// The position of a stream of the versions of a path.
#[derive(Clone)]
struct Cursor {
    timeline: Timeline,
    /// How many more versions the client wants.
    left: usize,
    /// Whether the last version that was sent is a hidden one. Those are merged, so that their number reveals nothing.
    was_hidden: bool,
}

pub(super) async fn timeline(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::TimelineRequest,
) -> Result<BoxStream<v1::HistoryPage>, Failure> {
    let scope = TimelineScope::try_from(request.scope)
        .map_err(|_| Refusal::invalid_argument(format!("unknown scope: {}", request.scope)))?;
    let target = target_from_proto(request.target)?;
    let at = moment_from_proto(request.at);
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    if scope != TimelineScope::Path {
        if !target.path.is_root() || request.limit != 0 {
            let why = "the names of a directory are listed by its inode, and without a limit";
            return Err(Refusal::invalid_argument(why).into());
        }
        let only_last = scope == TimelineScope::LastOfNames;
        let first = Children::new(target.directory, Stamp(request.from)..=at, only_last);
        let read = move |view: &StateView<'_>, from, size| of_names(view, &reader, &target, from, size);
        return Ok(pages(backend.clone(), call, first, read));
    }
    let asked = (reader.clone(), target.clone());
    let begin = move |view: &StateView<'_>| {
        let look = asked.0.look(view)?;
        Ok(Timeline::new(view, look.demand(), &asked.1, at)??)
    };
    let first = Cursor {
        timeline: backend.scanner.scan(call, begin).await?,
        left: match request.limit {
            0 => usize::MAX,
            limit => limit as usize,
        },
        was_hidden: false,
    };
    let read = move |view: &StateView<'_>, from, size| of_path(view, &reader, &target, from, size);
    Ok(pages(backend.clone(), call, first, read))
}

fn of_path(
    view: &StateView<'_>,
    reader: &Reader,
    target: &Target,
    mut cursor: Cursor,
    size: usize,
) -> Result<(v1::HistoryPage, Option<Cursor>), ScanError> {
    // Rights may change between two pages.
    let look = reader.look(view)?;
    let own_path = real_path(view, target.directory, &target.path.as_str()[1..])?;
    let own_path = own_path.filter(|path| look.access.visibility(path).is_some());
    let mut versions = Vec::new();
    let mut bytes = 0;
    for _ in 0..size {
        let version = match cursor.timeline.next(view, look.demand())? {
            None => return Ok((v1::HistoryPage { versions }, None)),
            Some(Found::Span(span)) if span.readable_at.is_some() => {
                let visibility = look.access.visibility_of(view, &span.entry)?;
                v1::Version {
                    is_former: span.former_path.is_some(),
                    path: span.former_path.clone().or(own_path.clone()).unwrap_or_default(),
                    ..version(view, &look, visibility.unwrap_or(Visibility::Way), *span)?
                }
            }
            Some(Found::Hidden) if !cursor.was_hidden => v1::Version {
                is_hidden: true,
                ..v1::Version::default()
            },
            Some(Found::Span(_) | Found::Hidden | Found::Nothing) => continue,
        };
        cursor.was_hidden = version.is_hidden;
        cursor.left -= 1;
        bytes += version.encoded_len();
        versions.push(version);
        if cursor.left == 0 {
            return Ok((v1::HistoryPage { versions }, None));
        }
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    Ok((v1::HistoryPage { versions }, Some(cursor)))
}

fn of_names(
    view: &StateView<'_>,
    reader: &Reader,
    target: &Target,
    mut cursor: Children,
    size: usize,
) -> Result<(v1::HistoryPage, Option<Children>), ScanError> {
    let look = reader.look(view)?;
    let directory = target.directory;
    let visible = look.access.visible_in(view, directory, target)??;
    let mut versions = Vec::new();
    let mut bytes = 0;
    for _ in 0..size {
        let Some(span) = cursor.next(view, look.demand())? else {
            return Ok((v1::HistoryPage { versions }, None));
        };
        if let Some(mut span) = span.filter(|span| span.readable_at.is_some())
            && let Some(visibility) = visible.visibility(&span.name, span.entry.is_directory())
        {
            visible.redact(view, &span.name, &mut span.entry)?;
            let version = version(view, &look, visibility, span)?;
            bytes += version.encoded_len();
            versions.push(version);
        }
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    Ok((v1::HistoryPage { versions }, Some(cursor)))
}

fn version(
    view: &StateView<'_>,
    look: &ReadAccess,
    visibility: Visibility,
    span: Span,
) -> Result<v1::Version, ScanError> {
    let at = span.readable_at.unwrap_or(Stamp::PRESENT);
    let mut version = v1::Version {
        since: span.since.0,
        at: moment_to_proto(at),
        directory: span.directory.0,
        is_expired: span.entry.is_shed(),
        ..v1::Version::default()
    };
    if let Some(end) = &span.end {
        version.until = end.at.0;
        version.set_ended_by(change_to_proto(end.change));
    }
    let mut quota = None;
    if visibility == Visibility::Whole {
        version.author.clone_from(&span.entry.attributes.author);
        if let Some(end) = span.end {
            if span.entry.is_directory() && end.change == Change::Deleted {
                version.deleted_files = deleted_files(view, span.entry.inode, end.at)?;
                quota = view.directory(span.entry.inode)?.map(|record| v1::Quota {
                    bytes: record.quota.bytes,
                    files: record.quota.files,
                });
            }
            version.caller = end.caller;
            version.is_interim = end.is_interim;
            version.by_rmdir = end.role.by_rmdir;
            version.by_restore = end.role.by_restore;
        }
        if span.entry.is_directory() {
            version.renamed = arrival(view, span.entry.inode)?.renamed.0;
        }
        if let Some(source) = span.source {
            version.renamed_by = Some(source.end.caller);
            version.renamed_from = (source.directory != InodeId::NONE).then_some(v1::Target {
                directory: source.directory.0,
                path: source.name,
            });
        }
    }
    let mut node = visible_node(
        view,
        look,
        visibility,
        (span.directory, span.name),
        span.entry,
        at,
    )?;
    // A restore needs to know that a copy of a deleted directory would lack its quota.
    if quota.is_some_and(|quota| quota != v1::Quota::default()) {
        node.quota = quota;
    }
    version.node = Some(node);
    Ok(version)
}
