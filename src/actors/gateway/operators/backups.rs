//! Handles `LocateBlocks`, with which a backup or restore finds blocks by number, and `ListBackups`.

use minfs_backup::{BackupLocation, Listed};
use minfs_proto::admin::{
    Backup, ListBackupsResponse, LocateBlocksRequest, LocateBlocksResponse, MAX_LOCATED,
};
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use minfs_security::callers::tickets::Operation;
use minfs_state::background;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{Storage, WriteState};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;
use tokio::time::timeout_at;

use crate::gateway::backend::Backend;
use crate::gateway::blocks::locator::Locator;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// The approximate limit on inline content in one answer, in bytes. Clients accept messages of up to 4 MiB.
const CONTENT_BYTES: usize = 2 << 20;

pub(super) async fn locate_blocks(
    backend: &Backend,
    call: &Call,
    request: LocateBlocksRequest,
) -> Result<LocateBlocksResponse, Failure> {
    let count = request.block_ids.len();
    if count > MAX_LOCATED {
        let why = format!("a request can have {MAX_LOCATED} blocks, has {count}");
        return Err(Refusal::invalid_argument(why).into());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let office = backend.settings.tickets.clone();
    let writer = call.requester.subject.clone();
    let reader = call.reader(&backend.clock);
    let locate = move |view: &StateView<'_>| {
        if request.to_write {
            reader
                .look(view)?
                .access
                .check_path(minfs_state::domain::state::Right::Administer, "/")?;
        }
        let locator = if request.to_write {
            Locator::new(view).with_tickets_to_write(&office, 0, &writer)
        } else {
            Locator::new(view).with_tickets(&office, &[Operation::Read])
        };
        located(view, locator, &request)
    };
    // Scan on a background thread, so that the requests of clients are not delayed.
    let blocks = backend.scanner.scan_large(call, locate).await?;
    Ok(LocateBlocksResponse { blocks })
}

fn located(
    view: &StateView<'_>,
    mut locator: Locator<'_, '_>,
    request: &LocateBlocksRequest,
) -> Result<Vec<Block>, ScanError> {
    let mut content_bytes = 0;
    let locate = |&id: &u64| {
        let used = view
            .run_of(BlockId(id))?
            .filter(|used| used.storage().is_stored());
        let Some((&WriteState::Written { size, .. }, used)) = used.as_ref().map(|used| (&used.write, used))
        else {
            return Ok(Block {
                id,
                ..Block::default()
            });
        };
        locator.set_allocated(size);
        let mut block = locator.with_shards(used, BlockId(id))?;
        if request.to_write {
            block.shards = locator.shards_to_write(&used.run, BlockId(id))?;
        }
        let wants_content = request.with_content || used.storage() == Storage::Inline && !request.to_write;
        if wants_content
            && content_bytes < CONTENT_BYTES
            && let Some(content) = view.content(BlockId(id))?
        {
            content_bytes += content.len();
            block.crc32c = block.crc32c.or_else(|| Some(crc32c::crc32c(&content)));
            block.content = content.into();
        }
        if !request.to_write {
            block.withhold_if_disputed();
        }
        Ok(block)
    };
    request.block_ids.iter().map(locate).collect()
}

/// Lists the backups in the configured backup location. The location may hang, so it is read on a separate thread, and
/// for at most half of the request's remaining time.
pub(super) async fn list_backups(backend: &Backend, call: &Call) -> ListBackupsResponse {
    let Some(place) = backend.settings.backup_to.clone() else {
        return ListBackupsResponse::default();
    };
    let text = place.clone();
    let deadline = call.deadline.halfway().into();
    let list = background::block_on("backups", move || async move {
        timeout_at(deadline, async { BackupLocation::open(&text)?.0.list().await }).await
    });
    let (backups, problem) = match timeout_at(deadline, list).await {
        Ok(Ok(Ok(Ok(listed)))) => (listed.into_iter().map(backup).collect(), String::new()),
        Ok(Ok(Ok(Err(error)))) => (Vec::new(), error.to_string()),
        Ok(Err(error)) => (Vec::new(), error.to_string()),
        Ok(Ok(Err(_))) | Err(_) => (Vec::new(), format!("{place} does not answer")),
    };
    ListBackupsResponse {
        place,
        problem,
        backups,
    }
}

fn backup(Listed { name, manifest }: Listed) -> Backup {
    let manifest = match manifest {
        Ok(manifest) => manifest,
        Err(error) => {
            let problem = error.to_string();
            return Backup {
                name,
                problem,
                ..Backup::default()
            };
        }
    };
    Backup {
        name,
        problem: String::new(),
        time_ms: manifest.time.timestamp_millis(),
        files: manifest.files,
        file_bytes: manifest.file_bytes,
        has_content: manifest.content.is_some(),
        encrypted: manifest.key_id.is_some(),
        added_bytes: manifest.added_bytes(),
        unreadable_files: manifest.unreadable_files(),
    }
}
