//! Proposes the commands in the plan of a pass to the Raft log.
//!
//! The commands are small, and only a few are in flight at once, so that they hardly delay the commands of clients. If
//! a proposal fails, the remaining commands are skipped, because the next pass plans them again.

use futures::StreamExt;
use minfs_proto::ids::BlockId;
use minfs_state::domain::command::{Orphan, Outcome, UpkeepOp};
use minfs_state::domain::state::BlockRun;
use minfs_state::domain::tables::ExpiryKey;
use minfs_state::domain::upkeep::fsck::Move;

use super::passes::Cancel;
use crate::proposer::Proposer;

/// The maximum number of replica moves that are proposed at once. Concurrent proposals share log entries.
const MAX_MOVES_UNDER_WAY: usize = 64;

/// The maximum number of writes in one `AbandonWrites` command, and of block runs in one `SetStorage` command.
const WRITES_PER_COMMAND: usize = 256;

/// The maximum number of garbage records in one `ReleaseGarbage` command, and of orphans in one `DiscardOrphans`
/// command.
const ENTRIES_PER_COMMAND: usize = 512;

/// Records the new DataServers of replicas that have been copied. Returns how many replicas were recorded.
pub(super) async fn move_replicas(proposer: &Proposer, cancel: &Cancel, moves: Vec<Move>) -> u64 {
    let proposals = moves.into_iter().map(|Move { block, from, to }| {
        let proposal = proposer.propose(match from {
            Some(from) => UpkeepOp::MoveReplica { block, from, to },
            None => UpkeepOp::AddReplica { block, to },
        });
        async move {
            match proposal.await {
                Ok(Ok(_)) => Some(1),
                // The file was deleted, or the replica has moved again.
                Ok(Err(refusal)) => {
                    log::debug!("a replica of block {block} was not moved: {refusal}");
                    Some(0)
                }
                Err(error) => {
                    log::warn!("moving replicas stops for now: {error}");
                    None
                }
            }
        }
    });
    let mut answers = futures::stream::iter(proposals).buffer_unordered(MAX_MOVES_UNDER_WAY);
    let mut moved = 0;
    while let Some(Some(one)) = answers.next().await {
        moved += one;
        if cancel.is_cancelled() {
            break;
        }
    }
    moved
}

/// Updates the records of block runs that have been converted, for example from replicas to erasure-coded shards.
pub(super) async fn switch_forms(proposer: &Proposer, cancel: &Cancel, runs: &[BlockRun]) {
    let op = |runs: &[BlockRun]| UpkeepOp::SetStorage { runs: runs.to_vec() };
    propose_all(proposer, cancel, runs.chunks(WRITES_PER_COMMAND).map(op)).await;
}

/// Turns the blocks of abandoned writes into garbage. Returns the number of writes.
pub(super) async fn abandon_writes(proposer: &Proposer, cancel: &Cancel, writes: &[BlockId]) -> u64 {
    let op = |runs: &[BlockId]| UpkeepOp::AbandonWrites { runs: runs.to_vec() };
    propose_all(proposer, cancel, writes.chunks(WRITES_PER_COMMAND).map(op)).await
}

/// Removes the records of garbage that no DataServer has any more. Returns how many commands were carried out.
pub(super) async fn release_garbage(proposer: &Proposer, cancel: &Cancel, entries: &[BlockId]) -> u64 {
    let op = |runs: &[BlockId]| UpkeepOp::ReleaseGarbage { runs: runs.to_vec() };
    propose_all(proposer, cancel, entries.chunks(ENTRIES_PER_COMMAND).map(op)).await
}

/// Creates garbage records for orphaned blocks, so that they get deleted. Returns the number of blocks.
pub(super) async fn discard_orphans(proposer: &Proposer, cancel: &Cancel, orphans: &[Orphan]) -> u64 {
    let op = |orphans: &[Orphan]| UpkeepOp::DiscardOrphans {
        orphans: orphans.to_vec(),
    };
    propose_all(proposer, cancel, orphans.chunks(ENTRIES_PER_COMMAND).map(op)).await
}

/// Advances the counters of inode and block numbers by `skip`. Returns whether the command was applied.
pub(super) async fn skip_numbers(proposer: &Proposer, cancel: &Cancel, skip: u64) -> bool {
    propose_all(proposer, cancel, std::iter::once(UpkeepOp::BeginEpoch { skip })).await > 0
}

/// Proposes one command after the other, until one fails. Returns the sum of the counts in their outcomes. An outcome
/// without a count adds one.
async fn propose_all(proposer: &Proposer, cancel: &Cancel, commands: impl Iterator<Item = UpkeepOp>) -> u64 {
    let mut sum = 0;
    for op in commands.take_while(|_| !cancel.is_cancelled()) {
        match proposer.propose(op).await {
            Ok(Ok(Outcome::WritesAbandoned { writes })) => sum += u64::from(writes),
            Ok(Ok(Outcome::OrphansDiscarded { blocks })) => sum += u64::from(blocks),
            Ok(Ok(_)) => sum += 1,
            Ok(Err(refusal)) => log::warn!("a command of upkeep was refused: {refusal}"),
            Err(error) => {
                log::warn!("upkeep stops for now: {error}");
                break;
            }
        }
    }
    sum
}

/// Proposes `command` for the history entries `entries`, in batches. Returns for how many of them it was carried out.
pub(super) async fn propose_for(
    proposer: &Proposer,
    entries: &[ExpiryKey],
    command: fn(Vec<ExpiryKey>) -> UpkeepOp,
) -> usize {
    const ENTRIES_PER_COMMAND: usize = 512;
    let mut rest = entries;
    while !rest.is_empty() {
        let batch = rest[..rest.len().min(ENTRIES_PER_COMMAND)].to_vec();
        match proposer.propose(command(batch)).await {
            Ok(Ok(Outcome::Reclaimed {
                records: done @ 1.., ..
            })) => rest = rest.get(done as usize..).unwrap_or_default(),
            other => {
                log::warn!("the upkeep of the history stops for now: {other:?}");
                break;
            }
        }
    }
    entries.len() - rest.len()
}
