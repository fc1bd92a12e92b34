//! Records which DataServers hold the replicas of a block, and turns blocks that no file uses into garbage.
//!
//! `apply` calls the functions that change the state.
//!
//! Invariant: from its allocation until no DataServer holds it, a block is either in a used block run or in a garbage
//! record, never in both. So each deletion of a block is justified by a replicated record.

use std::collections::BTreeSet;

use minfs_proto::ids::{BlockId, ServerId};

use super::checksums;
use crate::domain::command::{Applied, Orphan, Outcome, Refusal};
use crate::domain::formats::WITH_INLINE_GARBAGE;
use crate::domain::state::{BlockRun, Entry, EntryKind, Garbage, GarbageReason, Storage};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::quotas::release;

/// Returns the DataServers that should hold the replicas of `block`, which belongs to `run`. For an erasure-coded
/// block, returns the holders of the shards in shard order.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn replicas_of<T: ReadTables>(
    tables: &T,
    run: &BlockRun,
    block: BlockId,
) -> Result<Vec<ServerId>, T::Error> {
    Ok(match tables.moved(block)? {
        Some(moved) => moved,
        None => run.placed(block).collect(),
    })
}

/// A block run, and the DataServers that have the replicas of one of its blocks.
type Replicas = (BlockRun, Vec<ServerId>);

/// Checks that a block may get a replica on `to`. Returns its block run and the DataServers of its present replicas.
fn check_new_replica<T: Tables>(
    tables: &T,
    block: BlockId,
    to: ServerId,
) -> Result<Result<Replicas, Refusal>, T::Error> {
    let Some(used) = tables
        .run_of(block)?
        .filter(|used| used.storage() != Storage::Patched && used.run.scheme.is_none())
    else {
        return Ok(Err(Refusal::not_found(format!("no file has block {block}"))));
    };
    if tables.server(to)?.is_none() {
        return Ok(Err(Refusal::not_found(format!("no DataServer has number {to}"))));
    }
    let replicas = replicas_of(tables, &used.run, block)?;
    if replicas.contains(&to) {
        return Ok(Err(Refusal::already_exists(format!(
            "block {block} has a replica on DataServer {to}"
        ))));
    }
    Ok(Ok((used.run, replicas)))
}

/// Adds one replica to the record of a block that has too few.
pub(crate) fn add_replica<T: Tables>(
    tables: &mut T,
    block: BlockId,
    to: ServerId,
) -> Result<Applied, T::Error> {
    let (run, mut replicas) = match check_new_replica(tables, block, to)? {
        Ok(found) => found,
        Err(refusal) => return Ok(Err(refusal)),
    };
    if replicas.len() >= run.replication as usize {
        return Ok(Err(Refusal::about_servers(format!(
            "block {block} has all its {} replicas",
            replicas.len()
        ))));
    }
    replicas.push(to);
    tables.put_moved(block, &replicas)?;
    Ok(Ok(Outcome::ReplicaMoved))
}

/// Replaces one replica of a block in its record.
pub(crate) fn move_replica<T: Tables>(
    tables: &mut T,
    block: BlockId,
    from: ServerId,
    to: ServerId,
) -> Result<Applied, T::Error> {
    let mut replicas = match check_new_replica(tables, block, to)? {
        Ok((_, replicas)) => replicas,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let Some(replica) = replicas.iter_mut().find(|replica| **replica == from) else {
        return Ok(Err(Refusal::about_servers(format!(
            "block {block} has no replica on DataServer {from}"
        ))));
    };
    *replica = to;
    tables.put_moved(block, &replicas)?;
    Ok(Ok(Outcome::ReplicaMoved))
}

/// Records the new placement that `runs` specify. If a whole block run moves, its server list is replaced, so it stays
/// a single record. Otherwise each block gets its own list of DataServers, which overrides the run's list. Skips blocks
/// that no file uses, and erasure-coded blocks.
pub(crate) fn place_blocks<T: Tables>(tables: &mut T, runs: &[BlockRun]) -> Result<Applied, T::Error> {
    for new in runs {
        let last = BlockId(new.first.0 + new.count - 1);
        let Some(mut used) = tables.run_of(new.first)?.filter(|used| {
            used.storage().is_stored() && used.run.scheme.is_none() && used.run.contains(last)
        }) else {
            continue;
        };
        if used.run.count == new.count {
            used.run.servers.clone_from(&new.servers);
            tables.put_run(&used)?;
            tables.remove_moved(new.first, new.count)?;
            continue;
        }
        for block in new.blocks() {
            tables.put_moved(block, &new.placed(block).collect::<Vec<_>>())?;
        }
    }
    Ok(Ok(Outcome::ReplicaMoved))
}

/// Turns the blocks of a file's open writes into garbage.
pub(crate) fn discard_open_writes<T: Tables>(
    tables: &mut T,
    now: i64,
    entry: &Entry,
) -> Result<(), T::Error> {
    if let EntryKind::File { open, .. } = &entry.kind {
        for &first in open {
            discard_run(tables, now, first, GarbageReason::Abandoned)?;
        }
    }
    Ok(())
}

/// Turns a block run into garbage.
pub(crate) fn discard_run<T: Tables>(
    tables: &mut T,
    now: i64,
    first: BlockId,
    reason: GarbageReason,
) -> Result<(), T::Error> {
    if let Some(used) = tables.run(first)? {
        release(tables, &used)?;
        tables.remove_run(first)?;
        let was_inline = tables.counters()?.format >= WITH_INLINE_GARBAGE && tables.content(first)?.is_some();
        tables.remove_content(first)?;
        tables.put_garbage(&Garbage {
            run: used.run,
            reason,
            since_ms: now,
            was_inline,
        })?;
    }
    Ok(())
}

/// Removes garbage records whose blocks no DataServer holds any more.
pub(crate) fn release_garbage<T: Tables>(tables: &mut T, runs: &[BlockId]) -> Result<Applied, T::Error> {
    for &first in runs {
        if let Some(garbage) = tables.garbage(first)? {
            tables.remove_moved(first, garbage.run.count)?;
            checksums::unseal(tables, first.0..first.0 + garbage.run.count)?;
            tables.remove_garbage(first)?;
        }
    }
    Ok(Ok(Outcome::GarbageReleased))
}

/// Turns orphans (blocks on DataServers that no record refers to) into garbage.
///
/// The leader's list may be out of date, so each block is checked again here. A block is skipped if a record refers to
/// it by now. It is also skipped if its number was never allocated, because a file may get that number next.
pub(crate) fn discard_orphans<T: Tables>(
    tables: &mut T,
    now: i64,
    orphans: &[Orphan],
) -> Result<Applied, T::Error> {
    let next_block = tables.counters()?.next_block;
    let mut discarded = 0;
    for Orphan { block, holders } in orphans {
        let skip = block.0 == 0
            || block.0 >= next_block
            || holders.is_empty()
            || tables.run_of(*block)?.is_some()
            || tables.garbage_of(*block)?.is_some();
        if skip {
            continue;
        }
        // Remove duplicates, because a block run must not list a DataServer twice.
        let holders: BTreeSet<ServerId> = holders.iter().copied().collect();
        tables.put_garbage(&Garbage {
            run: BlockRun {
                scheme: None,
                first: *block,
                count: 1,
                block_size: 1,
                replication: u32::try_from(holders.len()).unwrap_or(u32::MAX),
                servers: holders.into_iter().collect(),
            },
            reason: GarbageReason::Orphaned,
            since_ms: now,
            was_inline: false,
        })?;
        discarded += 1;
    }
    Ok(Ok(Outcome::OrphansDiscarded { blocks: discarded }))
}
