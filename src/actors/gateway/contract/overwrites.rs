//! Refuses the `FinalizeWrite` of an old client that has tried to overwrite a file in place.
//!
//! If the new content has the same size as the file, `GetBlockLocations` returns the file's existing blocks.
//! DataServers refuse to overwrite these blocks with different bytes, but old clients ignore a failed block write and
//! finalize anyway. The file would then keep its old bytes, but get the MD5 of the new ones.
//!
//! The check runs before the command is proposed, because applying a command must give the same result in all releases
//! that share a format.

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_state::domain::access::rights::Demand;
use minfs_state::domain::blocks::pieces::runs_of_file;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::{ClientOp, Refusal, Target};
use minfs_state::domain::content::finalize::run_to_end;
use minfs_state::domain::state::{Entry, EntryKind, Right, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{LastLink, find};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// Refuses `op` if it would change a file's checksums without changing its content.
pub(super) async fn check(backend: &Backend, call: &Call, op: &ClientOp) -> Result<(), Failure> {
    let ClientOp::Finalize {
        target,
        inode,
        size: size @ 1..,
        checksums,
        staged: None,
        ..
    } = op
    else {
        return Ok(());
    };
    let reader = call.reader(&backend.clock);
    let id = call.request_id()?;
    let written = (*inode, *size);
    let file = target.clone();
    let md5 = checksums.md5.clone();
    let scan = move |view: &StateView<'_>| {
        // Let a retried request through, so that it gets its original answer.
        if let Some(id) = &id
            && view.request(id)?.is_some()
        {
            return Ok(false);
        }
        match reader.look(view) {
            Ok(look) => is_overwrite(view, look.access.to(Right::Write), &file, written, &md5),
            Err(ScanError::Refused(_)) => Ok(false),
            Err(error) => Err(error),
        }
    };
    // The leader has applied every change that it has acknowledged. So on the leader, an ordinary write can pass this
    // check without a round trip for a read permit.
    if backend.leadership.current().is_leader() && !backend.scanner.scan(call, scan.clone()).await? {
        return Ok(());
    }
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    if backend.scanner.scan(call, scan).await? {
        return Err(Refusal::from(refusals::overwritten_in_place(target)).into());
    }
    Ok(())
}

/// Returns whether the file would keep its bytes but get a different MD5. All other errors are detected when the
/// command is applied.
fn is_overwrite(
    view: &StateView<'_>,
    demand: Demand<'_>,
    target: &Target,
    (inode, size): (InodeId, u64),
    md5: &str,
) -> Result<bool, ScanError> {
    let Ok(Some(file)) = find(view, demand, target, Stamp::PRESENT, LastLink::Follow)? else {
        return Ok(false);
    };
    let EntryKind::File { checksums, .. } = &file.kind else {
        return Ok(false);
    };
    // Old clients send no CRC-32C. So a file with a CRC-32C and no MD5 was written by another client, and this request
    // is not a retry.
    let is_repeat =
        checksums.md5.eq_ignore_ascii_case(md5) && (!md5.is_empty() || checksums.crc32c.is_none());
    Ok((file.inode, file.size) == (inode, size)
        && !is_repeat
        && !file.is_patched()
        && run_to_end(view, &file, size)?.is_none()
        && !is_only_on_old_data_servers(view, &file)?)
}

/// Returns whether only old DataServers store the file. They do overwrite blocks in place, so refusing the write would
/// leave the file with the wrong MD5. A DataServer counts as old if it cannot assemble patched blocks.
fn is_only_on_old_data_servers(view: &StateView<'_>, file: &Entry) -> Result<bool, StorageError> {
    for used in runs_of_file(view, file)? {
        // Readers get inline content from the MetaServers.
        if view.content(used.run.first)?.is_some() {
            return Ok(false);
        }
        for block in used.run.blocks() {
            for server in replicas_of(view, &used.run, block)? {
                if view.server(server)?.is_some_and(|server| server.assembles) {
                    return Ok(false);
                }
            }
        }
    }
    Ok(true)
}
