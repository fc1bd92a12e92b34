//! Describes blocks for current clients, which can read more than plain replicas. It builds on the gateway's `Locator`.
//!
//! A block is returned with a ticket, and with its content if the MetaServers store that inline. A patched block is
//! returned either with its extents, or with the DataServers that can assemble it for the client. Such a DataServer
//! calls `LocatePatched` to get the extents of a patched block, or the replicas or shards of a stored block.

use std::collections::BTreeMap;

use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::ids::BlockId;
use minfs_proto::v1;
use minfs_security::callers::tickets::{Operation, TicketOffice};
use minfs_state::domain::blocks::extents::extents_of;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{Storage, UsedRun};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use prost::Message;

use super::reads::block;
use crate::gateway::backend::Backend;
use crate::gateway::blocks::locator::{Locator, NO_DATA_SERVER, check_served};
use crate::gateway::call::Call;
use crate::gateway::reports::copies::check_epoch;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// The maximum amount of inline content in the answer for one file, in bytes. Content that an extent needs and that no
/// DataServer stores yet is included even above this limit.
const MAX_CONTENTS: usize = 1 << 20;

/// The lower limit on inline content for the blocks that extents refer to, in bytes. An extent uses only part of its
/// block, so beyond this amount it is cheaper to read from a DataServer.
const MAX_CONTENTS_OF_EXTENTS: usize = 128 << 10;

/// A page ends once its patched blocks take this many bytes. The last block can exceed the limit by up to 8 MiB,
/// because each of its extents may carry inline content.
const PAGE_BYTES: usize = 512 << 10;

/// The optional ways of reading blocks that a client supports.
#[derive(Clone, Copy)]
pub(super) struct Abilities {
    /// Whether the client can use inline content in the answer.
    pub(super) contents: bool,
    /// Whether the client can assemble patched blocks from their extents.
    pub(super) extents: bool,
}

/// Builds the descriptions of the blocks in one answer.
pub(super) struct Readable<'v, 'e> {
    view: &'v StateView<'e>,
    locator: Locator<'v, 'e>,
    reader: Abilities,
    /// How many more bytes of inline content the answer may include.
    room: usize,
    /// The encoded size of the patched blocks that are in the answer so far.
    patched_bytes: usize,
}

impl<'v, 'e> Readable<'v, 'e> {
    pub(super) fn new(view: &'v StateView<'e>, office: &'v TicketOffice, reader: Abilities) -> Self {
        Readable {
            view,
            locator: Locator::new(view).with_tickets(office, &[Operation::Read]),
            reader,
            room: if reader.contents { MAX_CONTENTS } else { 0 },
            patched_bytes: 0,
        }
    }

    /// Returns whether the page must end because its patched blocks have reached `PAGE_BYTES`.
    pub(super) fn is_full(&self) -> bool {
        self.patched_bytes >= PAGE_BYTES
    }

    /// Describes the block `id` of the block run `used`. `file` is the name to use in error messages.
    pub(super) fn block(
        &mut self,
        used: &UsedRun,
        id: BlockId,
        file: &impl std::fmt::Display,
    ) -> Result<v1::Block, ScanError> {
        let block = match used.storage() {
            Storage::Patched if self.reader.extents => return self.with_extents(used, id),
            Storage::Patched => block(self.locator.block(used, id)?, used.bytes_of(id)),
            Storage::Allocated | Storage::Inline | Storage::Replicated { .. } | Storage::Coded { .. } => {
                return self.stored(used, id, false);
            }
        };
        check_served(used, &block.locations, file)?;
        Ok(block)
    }

    fn with_extents(&mut self, used: &UsedRun, id: BlockId) -> Result<v1::Block, ScanError> {
        self.view.spend(1)?;
        let mut extents = Vec::new();
        let mut known = BTreeMap::<BlockId, v1::Block>::new();
        for extent in extents_of(self.view, id)? {
            let stored = match known.get(&extent.stored) {
                Some(stored) => {
                    self.room = self.room.saturating_sub(stored.content.len());
                    stored.clone()
                }
                None => {
                    let lost =
                        || StorageError::Corrupt(format!("block {id}: block {} has no run", extent.stored));
                    let of_extent = self.view.run(extent.stored)?.ok_or_else(lost)?;
                    let stored = self.stored(&of_extent, extent.stored, true)?;
                    known.entry(extent.stored).or_insert(stored).clone()
                }
            };
            extents.push(v1::Extent {
                offset: extent.offset,
                length: extent.length,
                stored: Some(stored),
                stored_offset: extent.stored_offset,
            });
        }
        let block = v1::Block {
            id: id.0,
            size: used.bytes_of(id),
            extents,
            ..v1::Block::default()
        };
        if !block.extents.is_empty() {
            self.patched_bytes += block.encoded_len();
        }
        Ok(block)
    }

    /// Describes a stored (not patched) block, and includes its inline content if there is room. Content that an extent
    /// needs and that only the MetaServers store is always included, because a patched block cannot be split across
    /// pages.
    fn stored(&mut self, used: &UsedRun, id: BlockId, is_of_extent: bool) -> Result<v1::Block, ScanError> {
        let size = used.bytes_of(id);
        let mut block = self.locator.with_shards(used, id)?;
        let is_needed = is_of_extent && self.reader.contents && used.storage() == Storage::Inline;
        let reserved = if is_of_extent {
            MAX_CONTENTS - MAX_CONTENTS_OF_EXTENTS
        } else {
            0
        };
        let fits =
            used.run.count == 1 && size <= MAX_INLINE_BYTES.min(self.room.saturating_sub(reserved)) as u64;
        let content = (fits || is_needed).then(|| self.view.content(id));
        match content.transpose()?.flatten() {
            Some(content) => {
                self.room = self.room.saturating_sub(content.len());
                // Content that an earlier release stored gets a checksum for its way to the reader, too.
                block.crc32c = block.crc32c.or_else(|| Some(crc32c::crc32c(&content)));
                block.content = content.into();
            }
            None => check_served(used, &block.locations, id)?,
        }
        block.withhold_if_disputed();
        Ok(block)
    }
}

/// Tells a DataServer where the data of a block is, so that it can assemble or rebuild the block. The DataServer must
/// present the ticket that it got from the reading client, or with the leader's order.
pub(super) async fn locate_patched(
    backend: &Backend,
    call: &Call,
    asked: v1::Block,
) -> Result<v1::Block, Failure> {
    let id = BlockId(asked.id);
    let settings = &backend.settings;
    // No ticket is needed if the cluster has ports for old clients. Those clients have no tickets, and may read any
    // block there.
    let needs_ticket = settings.security.required && settings.security.old_clients.is_none();
    let allowed = settings.tickets.recognize(&asked.ticket, id.0, [NO_DATA_SERVER]);
    if call.is_from_old_client || needs_ticket && !allowed.is_some_and(|all| all.contains(&Operation::Read)) {
        return Err(Refusal::permission_denied(format!("no valid ticket to read block {id}")).into());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    check_epoch(backend, call).await?;
    let office = settings.tickets.clone();
    let scan = backend.scanner.scan(call, move |view| {
        let Some(used) = view
            .run_of(id)?
            .filter(|used| used.storage() != Storage::Allocated)
        else {
            return Err(Refusal::not_found(format!("no file has the block {id}")).into());
        };
        let contents = true;
        let extents = true;
        Readable::new(view, &office, Abilities { contents, extents }).block(&used, id, &id)
    });
    scan.await
}
