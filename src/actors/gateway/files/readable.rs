//! The part of the resolver for readers that know more than replicas.
//!
//! Blocks as they get them: with tickets, with contents, and patched ones with their extents or with DataServers that assemble
//! them. LocatePatched tells such a DataServer the extents, or the replicas or shards of a stored block.

use std::collections::BTreeMap;

use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::ids::BlockId;
use minfs_proto::v1;
use minfs_security::tickets::{Operation, TicketOffice};
use minfs_state::domain::blocks::extents::extents_of;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{Storage, UsedRun};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use prost::Message;

use super::reads::block;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::copies::check_position;
use crate::gateway::locator::{Locator, NO_DATA_SERVER, check_served};
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// The most bytes of contents for one file, beside those of extents that no DataServer has yet.
const MAX_CONTENTS: usize = 1 << 20;

/// The same for extents. Each takes a part of its content, so for more of them a DataServer is cheaper.
const MAX_CONTENTS_OF_EXTENTS: usize = 128 << 10;

/// A page ends when its blocks with extents have so many bytes. The last of them may add a content for each extent, up to 8 MiB.
const PAGE_BYTES: usize = 512 << 10;

/// What a reader can do.
#[derive(Clone, Copy)]
pub(super) struct Abilities {
    /// It takes contents from the answer.
    pub(super) contents: bool,
    /// It reads patched blocks from their extents.
    pub(super) extents: bool,
}

/// Makes the blocks of one answer.
pub(super) struct Readable<'v, 'e> {
    view: &'v StateView<'e>,
    locator: Locator<'v, 'e>,
    reader: Abilities,
    /// The bytes that are left for contents.
    room: usize,
    /// The bytes of the blocks with extents so far.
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

    /// Whether a page must end, because its extents take much room.
    pub(super) fn is_full(&self) -> bool {
        self.patched_bytes >= PAGE_BYTES
    }

    /// One block of a run. `file` names its file in refusals.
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
        let (mut extents, mut known) = (Vec::new(), BTreeMap::<BlockId, v1::Block>::new());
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

    /// A stored block. It has its content if the MetaServers have it and there is room. A block cannot be divided between pages,
    /// so there is always room for what an extent needs.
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
                block.content = content.into();
            }
            None => check_served(used, &block.locations, id)?,
        }
        Ok(block)
    }
}

/// Where the bytes of a block are, for a DataServer that shows the ticket of its reader or of an order.
pub(super) async fn locate_patched(
    backend: &Backend,
    call: &Call,
    asked: v1::Block,
) -> Result<v1::Block, Failure> {
    let (id, settings) = (BlockId(asked.id), &backend.settings);
    // A reader at a port for old clients has no ticket, and may read any block there.
    let needs_ticket = settings.security.required && settings.security.old_clients.is_none();
    let allowed = settings.tickets.recognize(&asked.ticket, id.0, [NO_DATA_SERVER]);
    if call.is_from_old_client || needs_ticket && !allowed.is_some_and(|all| all.contains(&Operation::Read)) {
        return Err(Refusal::permission_denied(format!("no valid ticket to read block {id}")).into());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    check_position(backend, call).await?;
    let office = settings.tickets.clone();
    let scan = backend.scanner.scan(call, move |view| {
        let Some(used) = view
            .run_of(id)?
            .filter(|used| used.storage() != Storage::Allocated)
        else {
            return Err(Refusal::not_found(format!("no file has the block {id}")).into());
        };
        let (contents, extents) = (true, true);
        Readable::new(view, &office, Abilities { contents, extents }).block(&used, id, &id)
    });
    scan.await
}
