//! Applies the commands for erasure coding. `apply` calls these functions.
//!
//! The record of a block run specifies one storage form for its blocks: either replicas, or the shards of one scheme.
//! These commands only change the record. The old form is deleted later, and only after [the
//! judge](crate::domain::upkeep::judge) has seen block reports that confirm the recorded form. So a command that
//! arrives late cannot cause data loss.

use minfs_proto::data::shards::{CODED_BELOW, Shard};
use minfs_proto::ids::ServerId;

use super::pieces::split_before;
use super::replicas::replicas_of;
use crate::domain::command::{Applied, Outcome, Refusal};
use crate::domain::state::{BlockRun, Erasure, Storage};
use crate::domain::tables::Tables;

pub(crate) fn set_erasure<T: Tables>(tables: &mut T, erasure: Option<Erasure>) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    counters.erasure = erasure;
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Changed))
}

/// Records the erasure coding scheme and the DataServers that `runs` specify for their blocks. Skips an element of
/// `runs` unless all its blocks still belong to a single block run that is stored on DataServers.
pub(crate) fn set_storage<T: Tables>(tables: &mut T, runs: &[BlockRun]) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    for new in runs {
        let end = new.first.0 + new.count;
        let Some(used) = tables.run_of(new.first)? else {
            continue;
        };
        let is_written = matches!(used.storage(), Storage::Replicated { .. } | Storage::Coded { .. });
        let fits = new
            .scheme
            .is_none_or(|scheme| end <= CODED_BELOW && new.servers.len() >= scheme.width());
        if !is_written || !fits || used.run.first.0 + used.run.count < end {
            continue;
        }
        split_before(tables, new.first.0)?;
        split_before(tables, end)?;
        if let Some(mut used) = tables.run(new.first)? {
            (used.run.scheme, used.run.servers) = (new.scheme, new.servers.clone());
            tables.put_run(&used)?;
            tables.remove_moved(new.first, new.count)?;
        }
        counters.coded_below = counters.coded_below.max(new.scheme.map_or(0, |_| end));
    }
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::ReplicaMoved))
}

/// Replaces the DataServer of one shard in its block's record.
pub(crate) fn move_shard<T: Tables>(
    tables: &mut T,
    Shard { block, scheme, index }: Shard,
    from: ServerId,
    to: ServerId,
) -> Result<Applied, T::Error> {
    let Some(used) = tables
        .run_of(block)?
        .filter(|used| used.run.scheme == Some(scheme))
    else {
        return Ok(Err(Refusal::not_found(format!(
            "no file has block {block} as {scheme}"
        ))));
    };
    let mut holders = replicas_of(tables, &used.run, block)?;
    match holders.get_mut(index) {
        Some(holder) if *holder == from && tables.server(to)?.is_some() => *holder = to,
        Some(_) | None => {
            let why = format!("shard {index} of block {block} cannot move from DataServer {from} to {to}");
            return Ok(Err(Refusal::about_servers(why)));
        }
    }
    tables.put_moved(block, &holders)?;
    Ok(Ok(Outcome::ReplicaMoved))
}
