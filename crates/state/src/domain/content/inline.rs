//! Inline content: a small file whose content comes with the command, in one step.
//!
//! The MetaServers keep the content, and the leader soon gives it to the DataServers that the plan names. From then on the
//! block is like any other. The MetaServers go on to keep the newest contents, so that a reader gets them with the
//! attributes.
//!
//! Invariants:
//! - Only blocks that a file or an extent has have a content here. When they lose such a block, the content goes at once.
//! - Content is removed earlier only if DataServers have the block.

use minfs_proto::ids::BlockId;
use minfs_proto::refusals;

use super::allocations::place_to_write;
use super::finalize::{Successor, check_condition, check_growth, next_version, put_version};
use crate::domain::blocks::epoch::stored_limit;
use crate::domain::command::{AllocationPlan, Applied, AttributeChange, Condition, Outcome, Refusal, Target};
use crate::domain::history::past::Cause;
use crate::domain::state::{BlockRun, Checksums, Piece, Storage, UsedRun, WriteState};
use crate::domain::tables::Tables;
use crate::domain::tree::quotas::Claim;
use crate::domain::tree::walk::{allowed, assign_inode};

/// The MetaServers keep up to so many bytes of contents that DataServers have, too. The oldest go first.
pub const KEPT_BYTES: u64 = 64 << 20;

/// With more bytes of contents, because DataServers do not take them, the leader accepts no more.
pub const MAX_BYTES: u64 = 2 * KEPT_BYTES;

/// The same for files that mounts have closed already. Mounts close no further ones early beyond [`MAX_BYTES`].
pub const MAX_RETURNED_BYTES: u64 = 4 * MAX_BYTES;

/// What a client puts into a file.
pub(crate) struct NewContent<'a> {
    pub(crate) content: &'a [u8],
    pub(crate) checksums: &'a Checksums,
    pub(crate) attributes: &'a AttributeChange,
    pub(crate) condition: Condition,
    pub(crate) plan: Option<&'a AllocationPlan>,
}

/// Gives the file at `target` this content. A missing file is created, another one replaced.
pub(crate) fn put<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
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
    let place = allowed!(place_to_write(tables, cause, target)?);
    allowed!(check_condition(target, &place, new.condition));
    let successor = Successor::of(
        cause,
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
        cause,
        &place,
        (size, new.checksums),
        new.attributes,
        successor
    )?);
    entry.inode = allowed!(assign_inode(tables)?);
    let piece = match plan.filter(|_| size > 0) {
        Some(plan) => Some(store(tables, plan, new.content)?),
        None => None,
    };
    entry.set_content(piece.into_iter().collect(), false);
    put_version(tables, cause, place, entry, None, successor)?;
    Ok(Ok(Outcome::Finalized { since: cause.stamp }))
}

/// Makes a block of the content, with one reference.
pub(crate) fn store<T: Tables>(
    tables: &mut T,
    plan: &AllocationPlan,
    content: &[u8],
) -> Result<Piece, T::Error> {
    let mut counters = tables.counters()?;
    let first = BlockId(counters.next_block);
    counters.next_block += 1;
    tables.put_counters(counters)?;
    tables.put_content(first, content)?;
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

/// Records that DataServers have the `delivered` blocks, and removes the content of the `dropped` ones.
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
