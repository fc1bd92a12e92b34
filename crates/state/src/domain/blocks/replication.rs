//! Changes the replication factor of written blocks. FSCK then finds what is missing, or more than needed.

use super::extents::stored_runs;
use super::pieces::{runs_in, runs_of};
use crate::domain::command::{AllocationPlan, Applied, MAX_REPLICAS, Outcome, Refusal};
use crate::domain::formats::WITH_INHERITED_REPLICATION;
use crate::domain::state::{Entry, Piece, Storage, UsedRun, WriteState};
use crate::domain::tables::{ReadTables, Tables};

/// Checks a replication factor for `target`.
///
/// # Errors
/// It is out of range.
pub fn check_factor(replicas: u32, target: impl std::fmt::Display) -> Result<(), Refusal> {
    match replicas {
        1..=MAX_REPLICAS => Ok(()),
        _ => Err(Refusal::invalid_argument(format!(
            "a file has 1 to {MAX_REPLICAS} replicas, not {replicas}: {target}"
        ))),
    }
}

/// The runs of a file that lack this factor. That of a shared run is lowered only with `lowers_shared`.
///
/// # Errors
/// Those of the tables.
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

/// The factor that new blocks of a file inherit: that of its first block. `None`: it has none, or the format is too old.
pub(crate) fn inherited<T: ReadTables>(tables: &T, file: &Entry) -> Result<Option<u32>, T::Error> {
    Ok(match file.pieces().first() {
        Some(piece) if tables.counters()?.format >= WITH_INHERITED_REPLICATION => {
            tables.run(piece.first)?.map(|used| used.run.replication)
        }
        Some(_) | None => None,
    })
}

/// Gives the plan for new blocks of `file` the factor of that file, if it is lower. The plan may have too few DataServers for a
/// higher factor, so the end of the write calls [`raise`].
pub(crate) fn fit_plan<T: ReadTables>(
    tables: &T,
    plan: &mut AllocationPlan,
    file: &Entry,
) -> Result<(), T::Error> {
    if let Some(factor) = inherited(tables, file)? {
        // Only files with the default factor are coded.
        plan.scheme = plan.scheme.filter(|_| factor == plan.replication);
        plan.replication = plan.replication.min(factor);
    }
    Ok(())
}

/// Raises the factor of blocks that a client has just written. It is never lowered: the first replica may be one that failed.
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

/// Sets the factor of these blocks. Those that no file has any more are skipped.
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

/// Sets the factor of these runs.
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
