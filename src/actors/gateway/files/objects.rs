//! Lists directories as an object store does, page by page, and finds the versions of objects.

use std::sync::Arc;

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::path_of;
use minfs_proto::v1;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::history::read_versions::{Version, View};
use minfs_state::domain::objects::keys::Key;
use minfs_state::domain::objects::listing::{ListItem, ListItemKind, Position, Question, list};
use minfs_state::domain::state::{Entry, Stamp};
use minfs_state::domain::tree::buckets::arrival;
use minfs_state::encoding::{key_from_proto, moment_from_proto, moment_to_proto, target_from_proto};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::tables::meter::ReadBudget;

use super::reads::{directory_at, node};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::files::beginning::check_existed;
use crate::gateway::rights::{ReadAccess, Reader, Rule};
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// The maximum number of objects in one page.
const MAX_FOUND: u32 = 1000;

/// A page ends after roughly this many records have been read from the state.
const RECORDS: usize = 4096;

/// The maximum total size of the large records that are read for one page, in bytes. The tree walk keeps many of them
/// in memory at once.
const LARGE_BYTES: usize = 128 << 20;

/// The reduced limit on objects and records with which a page is read again if it exceeded `LARGE_BYTES`.
const FEW: usize = 16;

/// Returns one page of the objects below a directory.
pub(super) async fn list_objects(
    backend: &Backend,
    call: &Call,
    request: v1::ListObjectsRequest,
) -> Result<v1::ListObjectsResponse, Failure> {
    let at = moment_from_proto(request.at);
    let at_or_all = (!request.versions).then_some(at);
    let read = move |view: &StateView<'_>, look: &ReadAccess, bucket: &Entry, question: Question| {
        let page = list(
            view,
            bucket.inode,
            &Question {
                at: at_or_all,
                ..question
            },
        )?;
        let mut last = (InodeId::NONE, Stamp::default());
        let found = page
            .found
            .into_iter()
            .map(|found| to_proto(view, look, found, at, &mut last));
        Ok(v1::ListObjectsResponse {
            found: found.collect::<Result<_, ScanError>>()?,
            next: page.next.map(position_to_proto),
        })
    };
    page(backend, call, request, at, read).await
}

/// Returns one page of the object versions and delete markers in a bucket.
pub(super) async fn list_versions(
    backend: &Backend,
    call: &Call,
    request: v1::ListObjectsRequest,
) -> Result<v1::ListVersionsResponse, Failure> {
    let read = |view: &StateView<'_>, look: &ReadAccess, bucket: &Entry, question: Question| {
        let of_bucket = Some(View::of(view, bucket)?);
        let page = list(
            view,
            bucket.inode,
            &Question {
                view: of_bucket,
                ..question
            },
        )?;
        let versions = page.found.into_iter().map(|ListItem { key, what }| match what {
            ListItemKind::Listed(version) => version_to_proto(view, look, key, &version),
            ListItemKind::Prefix | ListItemKind::Stood(_) => Ok(v1::ObjectVersion {
                key,
                ..v1::ObjectVersion::default()
            }),
        });
        Ok(v1::ListVersionsResponse {
            versions: versions.collect::<Result<_, ScanError>>()?,
            next: page.next.map(position_to_proto),
        })
    };
    page(backend, call, request, Stamp::PRESENT, read).await
}

/// Checks a request for a list, and answers it with `read`, which also gets the caller's rights.
async fn page<P: Send + 'static>(
    backend: &Backend,
    call: &Call,
    request: v1::ListObjectsRequest,
    at: Stamp,
    read: impl Fn(&StateView<'_>, &ReadAccess, &Entry, Question) -> Result<P, ScanError> + Send + Sync + 'static,
) -> Result<P, Failure> {
    let limit = request.limit;
    if !(1..=MAX_FOUND).contains(&limit) {
        let why = format!("a page can have 1 to {MAX_FOUND} objects, not {limit}");
        return Err(Refusal::invalid_argument(why).into());
    }
    let target = target_from_proto(request.target.clone())?;
    backend.neighbours.raft_node.await_read(call).await?;

    let reader = Reader {
        rule: Rule::See,
        ..call.reader(&backend.clock)
    };
    let since_ms = backend.settings.member_since_ms;
    let scan = Arc::new(move |view: &StateView<'_>, records: usize| {
        let bucket = directory_at(view, &reader, &target, at)?;
        check_existed(since_ms, view, bucket.inode, at)?;
        // The walk stays below the deepest directory in the prefix, so check the right to read there. The walk itself
        // checks the rights on directories that have since moved elsewhere.
        let below = request
            .prefix
            .rsplit_once('/')
            .map_or_else(String::new, |(key, _)| path_of(key));
        let look = reader.look(view)?;
        let folder = (bucket.inode, below.trim_start_matches('/'));
        look.access
            .check_tree(view, folder, &format_args!("{target}{below}"))??;
        let question = Question {
            access: look.access.clone(),
            at: None,
            view: None,
            prefix: request.prefix.clone(),
            delimiter: request.delimiter.clone(),
            after: position_from_proto(request.after.clone().unwrap_or_default()),
            limit: records.min(limit as usize),
            records,
        };
        read(view, &look, &bucket, question)
    });
    if let Some(page) = backend
        .scanner
        .scan_medium(call, |view| scan(view, RECORDS))
        .await?
    {
        return Ok(page);
    }
    let large = move |view: &StateView<'_>| {
        let budget = ReadBudget {
            large_bytes: LARGE_BYTES,
            ..view.budget()
        };
        for records in [RECORDS, FEW] {
            view.set_budget(budget);
            match scan(view, records) {
                Err(ScanError::OverBudget) => {}
                result => return result,
            }
        }
        Err(ScanError::NoMemory)
    };
    backend.scanner.scan_large(call, large).await
}

/// Returns the requested version of an object, or the latest version if the request has no version id. The version may
/// be a delete marker.
pub(super) async fn stat_version(
    backend: &Backend,
    call: &Call,
    request: v1::StatVersionRequest,
) -> Result<v1::ObjectVersion, Failure> {
    let bucket = target_from_proto(request.bucket)?;
    let key = key_from_proto(request.key)?;
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let id = request.id;
    let scan = move |view: &StateView<'_>| {
        let look = reader.look(view)?;
        let mut versions = Key::find(view, look.demand(), &bucket, &key)??.versions();
        let found = match id.as_str() {
            "" => versions.next(view)?,
            id => versions.find(view, id)?,
        };
        let missing = || Refusal::not_found(format!("version not found: {bucket}/{key}"));
        version_to_proto(view, &look, key.clone(), &found.ok_or_else(missing)?)
    };
    backend.scanner.scan(call, scan).await
}

fn version_to_proto(
    view: &StateView<'_>,
    look: &ReadAccess,
    key: String,
    version: &Version,
) -> Result<v1::ObjectVersion, ScanError> {
    let node = version.entry().map(|entry| {
        object_node(
            view,
            look,
            (version.directory(), &key),
            entry.clone(),
            version.stored,
        )
    });
    let moves = arrival(view, version.directory())?;
    let arrived = version.present_in().map_or(0, |_| moves.arrived.0);
    let renamed = moves.renamed.0;
    Ok(v1::ObjectVersion {
        key,
        id: version.id.clone(),
        node: node.transpose()?.map(|node| v1::Node {
            arrived,
            renamed,
            unapproved: moves.unapproved.0,
            ..node
        }),
        stored: version.stored.0,
        is_latest: version.is_latest,
        imported: version
            .imported()
            .filter(|_| version.is_marker)
            .map(|record| record.bytes())
            .unwrap_or_default(),
    })
}

/// Converts a listed object into its protobuf form. `last` caches the directory of the previous object and that
/// directory's [`arrival`].
fn to_proto(
    view: &StateView<'_>,
    look: &ReadAccess,
    found: ListItem,
    at: Stamp,
    last: &mut (InodeId, Stamp),
) -> Result<v1::FoundObject, ScanError> {
    let ListItemKind::Stood(version) = found.what else {
        return Ok(v1::FoundObject {
            key: found.key,
            ..v1::FoundObject::default()
        });
    };
    if at == Stamp::PRESENT && last.0 != version.directory {
        *last = (version.directory, arrival(view, version.directory)?.arrived);
    }
    let arrived = if version.entry.is_file() { last.1.0 } else { 0 };
    let node = object_node(view, look, (version.directory, &found.key), version.entry, at)?;
    Ok(v1::FoundObject {
        key: found.key,
        node: Some(v1::Node { arrived, ..node }),
        since: version.since.0,
        until: moment_to_proto(version.until),
    })
}

/// Converts the entry of the object `key` in `directory`. The node has no name, because the answer has the key.
fn object_node(
    view: &StateView<'_>,
    look: &ReadAccess,
    (directory, key): (InodeId, &str),
    entry: Entry,
    at: Stamp,
) -> Result<v1::Node, StorageError> {
    let mut name = String::new();
    if look.access.may_be_denied() {
        name.extend(path_of(key.trim_end_matches('/')).rsplit('/').next());
    }
    Ok(v1::Node {
        name: String::new(),
        ..node(view, look, (directory, name), entry, at)?
    })
}

fn position_from_proto(position: v1::Position) -> Position {
    Position {
        key: position.key,
        whole_prefix: position.whole_prefix,
        version: (position.version != 0).then_some(Stamp(position.version)),
    }
}

fn position_to_proto(position: Position) -> v1::Position {
    v1::Position {
        key: position.key,
        whole_prefix: position.whole_prefix,
        version: position.version.map_or(0, |version| version.0),
    }
}
