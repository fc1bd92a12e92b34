//! Handles `SetPastReplicas`, which sets the replication factor of earlier versions, of files in snapshots and of the
//! rest of the history below a path. It works one page at a time.
//!
//! Invariant: a file outside the path never loses a replica. Such a file can share blocks with the history inside the
//! path, if it was renamed or copied from there.

use std::time::Instant;

use minfs_proto::admin::{SetPastReplicasRequest, SetPastReplicasResponse};
use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_state::domain::access::rights::real_path;
use minfs_state::domain::blocks::replication::{check_factor, runs_to_set};
use minfs_state::domain::command::{Refusal, UpkeepOp};
use minfs_state::domain::history::kept_files::{Position, Walk};
use minfs_state::domain::state::{Piece, Right, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{LastLink, place_of};
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::Backend;
use crate::gateway::blocks::lowering;
use crate::gateway::call::Call;
use crate::gateway::rights::Reader;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// The maximum number of block runs in one command. A page ends after the file with which it reaches this number.
const RUNS: usize = 512;

pub(super) async fn set_past_replicas(
    backend: &Backend,
    call: &Call,
    request: SetPastReplicasRequest,
) -> Result<SetPastReplicasResponse, Failure> {
    let replicas = request.replicas;
    check_factor(replicas, &request.path)?;
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let until = call.deadline.halfway();
    let scan = backend
        .scanner
        .scan_large(call, move |view| page(view, &reader, &request, until));
    let (runs, answer) = scan.await?;
    let changed = runs.iter().map(|run| (*run, replicas)).collect();
    lowering::prepare(backend, call, |_| Ok(changed)).await?;
    for runs in runs.chunks(RUNS).map(<[Piece]>::to_vec) {
        backend
            .propose(call, UpkeepOp::SetReplication { runs, replicas })
            .await?;
    }
    Ok(answer)
}

fn page(
    view: &StateView<'_>,
    reader: &Reader,
    request: &SetPastReplicasRequest,
    until: Instant,
) -> Result<(Vec<Piece>, SetPastReplicasResponse), ScanError> {
    let look = reader.look(view)?;
    let target = CleanPath::parse(&request.path).map_err(Refusal::from)?.into();
    let place = place_of(
        view,
        look.access.to(Right::Administer),
        &target,
        Stamp::PRESENT,
        LastLink::Follow,
    )?;
    let place = place.map_err(|missing| missing.or_not_found(&target))?;
    let not_found = || Refusal::not_found(format!("not found: {target}"));
    let scope = real_path(view, place.directory, &place.name)?.ok_or_else(not_found)?;
    let scope = scope.trim_end_matches('/');
    // The history of a single file is stored under its directory and name, so only those records need to be read.
    let is_file = !place.entry.as_ref().ok_or_else(not_found)?.is_directory();
    let after = match request.after.as_str() {
        "" if is_file => Position::before_name(place.directory, &place.name),
        "" => Position::before(InodeId::ROOT),
        after => after
            .parse()
            .map_err(|()| Refusal::invalid_argument("no page ends at this position"))?,
    };
    let is_inside = |directory, name: &str| {
        // The root also contains the expired directories, whose paths are unknown.
        if scope.is_empty() {
            return Ok(true);
        }
        let path = real_path(view, directory, name)?;
        let rest = path.as_ref().and_then(|path| path.strip_prefix(scope));
        Ok::<_, ScanError>(rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/')))
    };
    let mut walk = Walk::new(view, after)?.with_history();
    let mut runs = Vec::new();
    let goes_on = |position: &&Position| !is_file || position.key() == (place.directory, &place.name);
    while let Some((directory, _)) = walk.position().filter(goes_on).map(Position::key) {
        // Skip directories outside the path without reading them, so that the returned position cannot reveal a name
        // there to the caller.
        if !is_file && !is_inside(directory, "")? {
            walk.leave_directory(directory)?;
        } else if let Some(file) = walk.step()?
            && is_inside(file.directory, &file.name)?
        {
            for run in runs_to_set(view, &file.entry, request.replicas, scope.is_empty())? {
                let is_raised = view
                    .run(run.first)?
                    .is_some_and(|used| used.run.replication < request.replicas);
                runs.extend((is_raised || !request.only_raises).then_some(run));
            }
        }
        if runs.len() >= RUNS || Instant::now() >= until {
            break;
        }
    }
    let next = walk
        .position()
        .filter(goes_on)
        .map(Position::to_string)
        .unwrap_or_default();
    Ok((runs, SetPastReplicasResponse { next }))
}
