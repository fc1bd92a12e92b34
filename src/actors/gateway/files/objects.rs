//! Lists directories as an object store does, page by page.

use minfs_proto::object_keys::path_of;
use minfs_proto::v1;

use super::reads::{directory_at, node};
use crate::actors::gateway::backend::Backend;
use crate::actors::gateway::call::Call;
use crate::actors::gateway::rights::{Reader, Rule};
use crate::actors::gateway::scanner::{ScanError, answer};
use crate::actors::gateway::status::Failure;
use crate::domain::command::Refusal;
use crate::domain::objects::{Found, Position, Question, list};
use crate::domain::state::{Right, Stamp};
use crate::encoding::{moment_from_proto, moment_to_proto, target_from_proto};
use crate::storage::tables::StateView;

/// The most objects of one page.
const MAX_FOUND: u32 = 1000;

/// One page of the objects below a directory.
pub(super) async fn list_objects(
    backend: &Backend,
    call: &Call,
    request: v1::ListObjectsRequest,
) -> Result<v1::ListObjectsResponse, Failure> {
    let v1::ListObjectsRequest { limit, versions, .. } = request;
    if !(1..=MAX_FOUND).contains(&limit) {
        let why = format!("a page can have 1 to {MAX_FOUND} objects, not {limit}");
        return Err(Refusal::invalid_argument(why).into());
    }
    let (target, at) = (target_from_proto(request.target)?, moment_from_proto(request.at));
    backend.neighbours.raft_node.await_read(call).await?;

    let reader = Reader {
        rule: Rule::See,
        ..call.reader()
    };
    let scan = |view: &StateView<'_>, records: usize| {
        let directory = directory_at(view, &reader, &target, at)?;
        // The walk stays in the last directory of the prefix, so the right is needed there. The walk itself checks
        // directories that have moved away.
        let below = request
            .prefix
            .rsplit_once('/')
            .map_or_else(String::new, |(key, _)| path_of(key));
        let look = reader.look(view)?;
        let demand = look.access.to(Right::Read);
        if !demand.is_met(view, directory, below.trim_start_matches('/'), None)? {
            return Err(demand.refusal(&format_args!("{target}{below}")).into());
        }
        let question = Question {
            access: look.access,
            at: (!versions).then_some(at),
            prefix: request.prefix.clone(),
            delimiter: request.delimiter.clone(),
            after: position_from_proto(request.after.clone().unwrap_or_default()),
            limit: limit as usize,
            records,
        };
        let page = list(view, directory, &question)?;
        let found = page.found.into_iter().map(|found| to_proto(view, found, at));
        Ok(v1::ListObjectsResponse {
            found: found.collect::<Result<_, ScanError>>()?,
            next: page.next.map(position_to_proto),
        })
    };
    let page = backend.scanner.scan_medium(call, scan).await?;
    answer(call, page)
}

fn to_proto(view: &StateView<'_>, found: Found, at: Stamp) -> Result<v1::FoundObject, ScanError> {
    let Some(version) = found.version else {
        return Ok(v1::FoundObject {
            key: found.key,
            ..v1::FoundObject::default()
        });
    };
    Ok(v1::FoundObject {
        key: found.key,
        node: Some(node(view, String::new(), version.entry, at)?),
        since: version.since.0,
        until: moment_to_proto(version.until),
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
