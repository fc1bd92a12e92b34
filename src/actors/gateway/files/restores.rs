//! Refuses a restore that would replace a readable file with a version whose content is lost.
//!
//! Only the leader knows from the block reports which blocks can be read, so the check runs there, before the command
//! is proposed.

use minfs_state::domain::command::{ClientOp, Purpose, Refusal};
use minfs_state::domain::names::restore::replacement;
use minfs_state::domain::state::Entry;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::judge::{Health, judge_file};
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::{Backend, check_complete};
use crate::gateway::call::Call;
use crate::gateway::status::Failure;

/// Fails if one of `ops` would replace a readable file with an unreadable version.
pub(super) async fn check(backend: &Backend, call: &Call, ops: &[ClientOp]) -> Result<(), Failure> {
    let restores = Vec::from_iter(ops.iter().filter_map(|op| match op {
        ClientOp::Restore { to, .. }
        | ClientOp::Copy {
            to,
            replace: true,
            purpose: Purpose::Restore | Purpose::Undelete,
            ..
        } => Some((to.clone(), op.clone())),
        _ => None,
    }));
    if restores.is_empty() {
        return Ok(());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let id = call.request_id()?;
    let find = move |view: &StateView<'_>| {
        let mut found = Vec::new();
        // Let a retried request through, so that it gets its original answer.
        if let Some(id) = &id
            && view.request(id)?.is_some()
        {
            return Ok(found);
        }
        let look = reader.look(view)?;
        for (to, op) in restores {
            let files = replacement(view, &look.access, &op)?;
            found.extend(
                files
                    .filter(|[version, _]| !version.pieces().is_empty())
                    .map(|files| (to, files)),
            );
        }
        Ok(found)
    };
    let found = backend.scanner.scan_large(call, find).await?;
    if found.is_empty() {
        return Ok(());
    }
    backend.confirm_leadership(call).await?;
    let reports = backend.neighbours.registry.reports(call).await?;
    let replica_map = ReplicaMap::from(&reports);
    let judge = move |view: &StateView<'_>| {
        let mut lost = Vec::new();
        for (to, [version, present]) in found {
            if is_lost(view, &replica_map, &version)? {
                lost.push((to, is_lost(view, &replica_map, &present)?));
            }
        }
        Ok(lost)
    };
    for (to, is_lost_too) in backend.scanner.scan_large(call, judge).await? {
        // A new leader takes every block for lost until its DataServers have reported.
        check_complete(&reports)?;
        if !is_lost_too {
            let why = format!(
                "no running DataServer has the content of the version to restore, so the file is kept: {to}"
            );
            return Err(Refusal::about_servers(why).into());
        }
    }
    Ok(())
}

fn is_lost(view: &StateView<'_>, replica_map: &ReplicaMap, file: &Entry) -> Result<bool, StorageError> {
    let mut is_lost = false;
    judge_file(view, replica_map, file, |block, _, _| {
        // The MetaServers keep the content of recent small files, too.
        is_lost |= block.health == Health::Missing && view.content(block.view.block)?.is_none();
        Ok(())
    })?;
    Ok(is_lost)
}
