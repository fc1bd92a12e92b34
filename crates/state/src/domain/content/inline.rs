//! Writes a small file in a single command that carries the content (*inline content*).
//!
//! The MetaServers store the content in the state, and the leader soon delivers it to the DataServers in the placement
//! plan. From then on it is an ordinary block. The MetaServers keep the most recent inline content even after delivery,
//! so that a reader gets it together with the attributes.
//!
//! Invariants:
//!
//! - Inline content exists only for blocks that a file or an extent refers to. It is removed together with the last
//!   reference.
//! - Inline content is removed before that only if DataServers have stored the block.

use minfs_proto::errors::refusals;
use minfs_proto::ids::BlockId;

use super::allocations::place_to_write;
use super::finalize::{Successor, check_condition, check_growth, next_version, put_version};
use crate::domain::blocks::checksums::seal_inline;
use crate::domain::blocks::epoch::stored_limit;
use crate::domain::command::{AllocationPlan, Applied, AttributeChange, Condition, Outcome, Refusal, Target};
use crate::domain::formats::WITH_BLOCK_CHECKSUMS;
use crate::domain::history::past::ChangeContext;
use crate::domain::state::{BlockRun, Checksums, Piece, Storage, UsedRun, WriteState};
use crate::domain::tables::Tables;
use crate::domain::tree::quotas::Claim;
use crate::domain::tree::walk::{allowed, assign_inode};

/// The maximum number of bytes of inline content that the MetaServers keep after delivery to DataServers. The oldest
/// content is dropped first.
pub const KEPT_BYTES: u64 = 64 << 20;

/// The leader refuses new inline content when the MetaServers hold more than this many bytes of it. That happens when
/// DataServers do not accept the deliveries.
pub const MAX_BYTES: u64 = 2 * KEPT_BYTES;

/// The higher limit, in bytes of inline content, that applies to files whose `close` has already returned in a mount.
/// Above [`MAX_BYTES`], mounts stop queueing further files.
pub const MAX_RETURNED_BYTES: u64 = 4 * MAX_BYTES;

/// The parameters of a `Put` operation.
pub(crate) struct NewContent<'a> {
    pub(crate) content: &'a [u8],
    pub(crate) checksums: &'a Checksums,
    pub(crate) attributes: &'a AttributeChange,
    pub(crate) condition: Condition,
    pub(crate) plan: Option<&'a AllocationPlan>,
}

/// Writes the file at `target` with inline content. Creates the file if it is missing, and replaces it otherwise.
pub(crate) fn put<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    new: NewContent<'_>,
) -> Result<Applied, T::Error> {
    let size = new.content.len() as u64;
    let plan = new.plan.filter(|plan| plan.is_sound() && size <= plan.block_size);
    if plan.is_none() && size > 0 {
        return Ok(Err(Refusal::invalid_argument(format!(
            "{size} bytes of content without a sound plan: {target}"
        ))));
    }
    let crc32c = allowed!(checked(context, new.content, new.checksums.crc32c));
    let place = allowed!(place_to_write(tables, context, target)?);
    allowed!(check_condition(target, &place, new.condition));
    let successor = Successor::of(
        context,
        place.entry.as_ref(),
        size,
        new.checksums,
        new.attributes,
        new.condition,
    );
    allowed!(check_growth(tables, &place, size, successor, Claim::New)?);
    let counters = tables.counters()?;
    if counters.next_block >= stored_limit(&counters) {
        return Ok(Err(refusals::no_block_numbers().into()));
    }
    let mut entry = allowed!(next_version(
        tables,
        context,
        &place,
        size,
        new.checksums,
        new.attributes,
        successor
    )?);
    entry.inode = allowed!(assign_inode(tables)?);
    let piece = match plan.filter(|_| size > 0) {
        Some(plan) => Some(store(tables, plan, new.content, crc32c)?),
        None => None,
    };
    entry.set_content(piece.into_iter().collect(), false);
    put_version(tables, context, place, entry, None, successor)?;
    Ok(Ok(Outcome::Finalized { since: context.stamp }))
}

/// Returns the checksum of inline content, or refuses the content if the writer has `declared` another checksum. The
/// content may have been damaged on its way to the leader.
pub(crate) fn checked(
    context: ChangeContext<'_>,
    content: &[u8],
    declared: Option<u32>,
) -> Result<u32, Refusal> {
    let crc32c = crc32c::crc32c(content);
    if context.format >= WITH_BLOCK_CHECKSUMS && declared.is_some_and(|declared| declared != crc32c) {
        return Err(refusals::damaged_inline().into());
    }
    Ok(crc32c)
}

/// Stores `content`, whose checksum is `crc32c`, as a new inline block with one reference.
pub(crate) fn store<T: Tables>(
    tables: &mut T,
    plan: &AllocationPlan,
    content: &[u8],
    crc32c: u32,
) -> Result<Piece, T::Error> {
    let mut counters = tables.counters()?;
    let first = BlockId(counters.next_block);
    counters.next_block += 1;
    tables.put_counters(counters)?;
    tables.put_content(first, content)?;
    seal_inline(tables, first, crc32c)?;
    let run = BlockRun {
        scheme: None,
        first,
        count: 1,
        block_size: plan.block_size,
        replication: plan.replication,
        servers: plan.servers.clone(),
    };
    tables.put_run(&UsedRun::inline(run, content.len() as u64))?;
    Ok(Piece { first, count: 1 })
}

/// Records that DataServers have stored the `delivered` blocks. Removes the MetaServers' inline copy of each `dropped`
/// block, unless that block is still undelivered.
pub(crate) fn record_delivery<T: Tables>(
    tables: &mut T,
    now: i64,
    delivered: &[BlockId],
    dropped: &[BlockId],
) -> Result<Applied, T::Error> {
    for &block in delivered {
        // The file may be gone by now.
        if let Some(mut used) = tables
            .run(block)?
            .filter(|used| used.storage() == Storage::Inline)
            && let WriteState::Written { at_ms, .. } = &mut used.write
        {
            *at_ms = now;
            tables.put_run(&used)?;
        }
    }
    for &block in dropped {
        if !tables
            .run(block)?
            .is_some_and(|used| used.storage() == Storage::Inline)
        {
            tables.remove_content(block)?;
        }
    }
    Ok(Ok(Outcome::Changed))
}
