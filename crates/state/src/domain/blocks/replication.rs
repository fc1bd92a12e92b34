//! Changes the recorded replication factor of written blocks. FSCK later finds the missing or surplus replicas.

use super::extents::stored_runs;
use super::pieces::{runs_in, runs_of};
use crate::domain::command::{AllocationPlan, Applied, MAX_REPLICAS, Outcome, Refusal};
use crate::domain::formats::WITH_INHERITED_REPLICATION;
use crate::domain::state::{Entry, Piece, Storage, UsedRun, WriteState};
use crate::domain::tables::{ReadTables, Tables};

/// Checks a replication factor for `target`.
///
/// # Errors
/// Returns an `InvalidArgument` refusal unless `replicas` is between 1 and `MAX_REPLICAS`.
pub fn check_factor(replicas: u32, target: impl std::fmt::Display) -> Result<(), Refusal> {
    match replicas {
        1..=MAX_REPLICAS => Ok(()),
        _ => Err(Refusal::invalid_argument(format!(
            "a file has 1 to {MAX_REPLICAS} replicas, not {replicas}: {target}"
        ))),
    }
}

/// Returns the block runs of `file` whose replication factor must change to become `replicas`. The factor of a run that
/// is shared with another entry is lowered only if `lowers_shared` is set.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn runs_to_set<T: ReadTables>(
    tables: &T,
    file: &Entry,
    replicas: u32,
    lowers_shared: bool,
) -> Result<Vec<Piece>, T::Error> {
    let may_lower =
        |used: &UsedRun| lowers_shared || matches!(used.write, WriteState::Written { references: 1, .. });
    let mut found = Vec::new();
    let mut add = |UsedRun { run, .. }: &UsedRun, lowers: bool| {
        if run.replication < replicas || run.replication > replicas && lowers {
            found.push(Piece {
                first: run.first,
                count: run.count,
            });
        }
    };
    for used in runs_of(tables, file) {
        let used = used?;
        let lowers = may_lower(&used);
        add(&used, lowers);
        if used.storage() == Storage::Patched {
            for stored in stored_runs(tables, used) {
                let (_, stored) = stored?;
                add(&stored, lowers && may_lower(&stored));
            }
        }
    }
    Ok(found)
}

/// Returns the replication factor that new blocks of `file` inherit, which is the factor of its first block. Returns
/// `None` if the file has no blocks, or if the format does not support inheritance.
pub(crate) fn inherited<T: ReadTables>(tables: &T, file: &Entry) -> Result<Option<u32>, T::Error> {
    Ok(match file.pieces().first() {
        Some(piece) if tables.counters()?.format >= WITH_INHERITED_REPLICATION => {
            tables.run(piece.first)?.map(|used| used.run.replication)
        }
        Some(_) | None => None,
    })
}

/// Lowers the replication factor in `plan` to the factor of `file`, if that is lower. A higher factor is applied only
/// at the end of the write, by [`raise`], because the plan may list too few DataServers for it.
pub(crate) fn fit_plan<T: ReadTables>(
    tables: &T,
    plan: &mut AllocationPlan,
    file: &Entry,
) -> Result<(), T::Error> {
    if let Some(factor) = inherited(tables, file)? {
        // Only files with the default replication factor are erasure-coded.
        plan.scheme = plan.scheme.filter(|_| factor == plan.replication);
        plan.replication = plan.replication.min(factor);
    }
    Ok(())
}

/// Raises the replication factor of blocks that a client has just written. The factor is never lowered here: that would
/// keep only the first replicas, and the client may have failed to write exactly those.
pub(crate) fn raise<T: Tables>(
    tables: &mut T,
    pieces: &[Piece],
    replicas: Option<u32>,
) -> Result<(), T::Error> {
    let Some(replicas) = replicas else { return Ok(()) };
    for piece in pieces {
        let mut runs = runs_in(tables, piece.blocks())?;
        runs.retain(|used| used.run.replication < replicas);
        set(tables, runs, replicas)?;
    }
    Ok(())
}

/// Sets the replication factor of the blocks in `pieces`. Skips blocks that no file uses.
pub(crate) fn set_of_pieces<T: Tables>(
    tables: &mut T,
    pieces: &[Piece],
    replicas: u32,
) -> Result<Applied, T::Error> {
    if let Err(refusal) = check_factor(replicas, "the history") {
        return Ok(Err(refusal));
    }
    for piece in pieces {
        set(tables, runs_in(tables, piece.blocks())?, replicas)?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Sets the replication factor of `runs`. Blocks that were moved have their own lists of DataServers; those lists are
/// shortened to the new factor.
pub(crate) fn set<T: Tables>(tables: &mut T, runs: Vec<UsedRun>, replicas: u32) -> Result<(), T::Error> {
    for mut used in runs {
        used.run.replication = replicas;
        tables.put_run(&used)?;
        for (block, mut servers) in tables.moved_in(used.run.first, used.run.count)? {
            if used.run.scheme.is_none() && servers.len() > replicas as usize {
                servers.truncate(replicas as usize);
                tables.put_moved(block, &servers)?;
            }
        }
    }
    Ok(())
}
