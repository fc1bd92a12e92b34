//! Refuses the FinalizeWrite of an old client that has tried to overwrite a file in place.
//!
//! With the file's own size, GetBlockLocations returns the blocks that the file has. DataServers refuse other bytes for them, but
//! old clients ignore a failed block write and finalize. The file would get the MD5 of bytes that it does not have.
//!
//! The check comes before the log, because apply must give the same result in all releases that share a format.

use minfs_proto::ids::InodeId;
use minfs_proto::refusals;
use minfs_state::domain::access::rights::Demand;
use minfs_state::domain::blocks::pieces::runs_of_file;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::{ClientOp, Refusal, Target};
use minfs_state::domain::content::finalize::run_to_end;
use minfs_state::domain::formats::WITH_PATCHED_BLOCKS;
use minfs_state::domain::state::{Entry, EntryKind, Right, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{LastLink, find};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// Checks that `op` does not give other checksums to the content that a file has.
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
    let (reader, id, written) = (call.reader(), call.request_id()?, (*inode, *size));
    let (file, md5) = (target.clone(), checksums.md5.clone());
    let scan = move |view: &StateView<'_>| {
        // A repeated request gets its first answer.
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
    // The leader has applied what it has acknowledged. So the usual write needs no further round trip there.
    if backend.leadership.current().is_leader() && !backend.scanner.scan(call, scan.clone()).await? {
        return Ok(());
    }
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    match backend.scanner.scan(call, scan).await? {
        true => Err(Refusal::from(refusals::overwritten_in_place(target)).into()),
        false => Ok(()),
    }
}

/// Whether the file would keep its bytes and get another MD5. All other mistakes are left to apply.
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
    // Old clients send no CRC-32C. A file that has only that was written by another client.
    let is_repeat =
        checksums.md5.eq_ignore_ascii_case(md5) && (!md5.is_empty() || checksums.crc32c.is_none());
    Ok((file.inode, file.size) == (inode, size)
        && !is_repeat
        && !file.is_patched()
        && run_to_end(view, &file, size)?.is_none()
        && !is_only_on_old_data_servers(view, &file)?)
}

/// Old DataServers have taken the new bytes, so a refusal would leave the file with the wrong MD5. They are those that assemble
/// no patched blocks.
fn is_only_on_old_data_servers(view: &StateView<'_>, file: &Entry) -> Result<bool, StorageError> {
    if view.counters()?.format < WITH_PATCHED_BLOCKS {
        return Ok(false);
    }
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
