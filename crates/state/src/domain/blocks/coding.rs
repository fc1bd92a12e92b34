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
use crate::domain::formats::WITH_CODED_FACTORS;
use crate::domain::state::{BlockRun, Counters, Erasure, Storage};
use crate::domain::tables::Tables;

pub(crate) fn set_erasure<T: Tables>(tables: &mut T, erasure: Option<Erasure>) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    let later_factors = counters.erasure.map_or(0, |before| before.later_factors);
    counters.erasure = erasure.map(|new| Erasure { later_factors, ..new });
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
        note_coded(&mut counters, new);
    }
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::ReplicaMoved))
}

/// Records in `counters` that the blocks of `run` are erasure-coded, if they are. They then stay so when the default
/// replication factor changes.
pub(crate) fn note_coded(counters: &mut Counters, run: &BlockRun) {
    if run.scheme.is_none() {
        return;
    }
    counters.coded_below = counters.coded_below.max(run.first.0 + run.count);
    if counters.format >= WITH_CODED_FACTORS
        && let Some(erasure) = &mut counters.erasure
    {
        erasure.keep_covering(run.replication);
    }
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

#[cfg(test)]
mod tests {
    use minfs_proto::ids::BlockId;

    use super::*;

    /// Returns the setting after blocks were erasure-coded under the default 4, when it had been chosen under 3.
    fn after_a_new_default(format: u32) -> Erasure {
        let scheme = "4+2".parse().unwrap();
        let mut counters = Counters {
            format,
            erasure: Some(Erasure::new(scheme, 3)),
            ..Counters::default()
        };
        let run = BlockRun {
            scheme: Some(scheme),
            first: BlockId(1),
            count: 1,
            block_size: 1 << 20,
            replication: 4,
            servers: (1..=6).map(ServerId).collect(),
        };
        note_coded(&mut counters, &run);
        counters.erasure.unwrap()
    }

    #[test]
    fn blocks_stay_coded_however_often_the_default_changes() {
        let covered =
            |format| Vec::from_iter((1..=32).filter(|it| after_a_new_default(format).covers(*it, 2)));
        assert_eq!(covered(WITH_CODED_FACTORS), [2, 3, 4]);
        assert_eq!(covered(WITH_CODED_FACTORS - 1), [2, 3]);
    }
}
