//! Gives a multipart object blocks of one size without copying its bytes. The gateway asks for this when an old client
//! reads the object, because old clients compute a block's index from an offset.
//!
//! Parts of 5 MiB are stored as blocks of 4 and 1 MiB. Alignment puts patched blocks over them, which DataServers assemble:
//!
//! ```text
//! stored   [A A A A][B][C C C C][D]
//! aligned  [A A A A][B  C C C][C D]
//! ```
//!
//! Invariant: the file keeps its bytes, its attributes and its S3 version, as in a rewrite.

use minfs_proto::errors::refusals;

use super::allocations::place_to_write;
use super::finalize::{Successor, put_version};
use super::fold::Folding;
use super::layout::Layout;
use super::store_layout;
use crate::domain::blocks::pieces::add_references;
use crate::domain::command::{Applied, Outcome, Target};
use crate::domain::history::past::ChangeContext;
use crate::domain::state::Entry;
use crate::domain::tables::Tables;
use crate::domain::tree::walk::allowed;

/// The number of blocks that one command aligns. The caller repeats the command for a larger file.
const STEP: usize = 2048;

/// Aligns the next blocks of the file at `target`. Does nothing unless [`Entry::can_be_aligned`].
pub(crate) fn align<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
) -> Result<Applied, T::Error> {
    let place = allowed!(place_to_write(tables, context, target)?);
    let Some(mut entry) = place.entry.clone().filter(Entry::can_be_aligned) else {
        return Ok(Ok(Outcome::Changed));
    };
    let first = entry.pieces().first().map(|piece| tables.run_of(piece.first));
    let Some(first) = first.transpose()?.flatten() else {
        return Ok(Err(refusals::uneven_blocks(target).into()));
    };
    let mut layout = Layout::of(tables, &entry, first.run.block_size)?;
    layout.align(tables, STEP)?;
    let folding = Folding {
        is_steady: true,
        pieces: entry.pieces().len(),
        hides_runs: false,
        is_asked: false,
    };
    tables.all_or_none(|tables| {
        let now = context.now_ms;
        let mut patched = allowed!(store_layout::record(
            tables,
            now,
            layout,
            first.run.replication,
            folding,
            target
        )?);
        patched.split_runs(tables, entry.pieces(), context.format)?;
        entry.since = context.stamp;
        entry.set_content(std::mem::take(&mut patched.pieces), patched.is_uneven);
        add_references(tables, &entry)?;
        put_version(tables, context, place, entry, None, Successor::Rewritten)?;
        patched.settle(tables, now, Vec::new())?;
        Ok(Ok(Outcome::Changed))
    })
}
