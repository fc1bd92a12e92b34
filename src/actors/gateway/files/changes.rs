//! Handles the `Change` RPC. All operations of a request normally go into one Raft command. A request that is not
//! atomic and needs much work is split into several commands.

use minfs_proto::ids::BlockId;
use minfs_proto::limits::{MAX_ALLOCATED_BLOCKS, MAX_CLOCK_SKEW_MS, MAX_OPERATIONS};
use minfs_proto::v1;
use minfs_proto::v1::operation_result::Result as P;
use minfs_raft::clock::Clock;
use minfs_state::domain::command::{Applied, ClientOp, Group, Op, Outcome, Part, Refusal};
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::{conflict_to_proto, digest_by, moment_to_proto, operation_from_proto};

use super::restores;
use crate::gateway::backend::Backend;
use crate::gateway::blocks::allocations::{check_size, locate_allocated};
use crate::gateway::blocks::locator::allocated_bytes;
use crate::gateway::blocks::lowering;
use crate::gateway::call::Call;
use crate::gateway::files::reads::block;
use crate::gateway::files::refused;
use crate::gateway::status::Failure;
use crate::raft_node::messages::ProposeError;

/// Checks and carries out the operations of a `Change` request, and returns the result of each.
pub(super) async fn change(
    backend: &Backend,
    call: &Call,
    mut request: v1::ChangeRequest,
) -> Result<v1::ChangeResponse, Failure> {
    let count = request.operations.len();
    if !(1..=MAX_OPERATIONS).contains(&count) {
        let why = format!("a request must have 1 to {MAX_OPERATIONS} operations, has {count}");
        return Err(Refusal::invalid_argument(why).into());
    }
    let mut operations = request.operations.iter_mut().flat_map(|it| &mut it.operation);
    if !operations.all(minfs_proto::data::checksum::unprotect) {
        return Err(Failure::NotReady(
            "the checksums in the request were damaged on their way",
        ));
    }
    request
        .operations
        .iter()
        .try_for_each(|operation| check_clock(operation, &backend.clock))?;
    let ops = request.operations.into_iter().map(operation_from_proto);
    let ops = ops.collect::<Result<Vec<_>, _>>()?;
    check_ops(backend, &ops)?;
    lowering::prepare_files(backend, call, &ops).await?;
    restores::check(backend, call, &ops).await?;
    let sizes = ops.iter().map(allocated_size).collect();
    let outcomes = carry_out(backend, call, ops, request.atomic).await?;
    results_of(backend, call, outcomes, sizes).await
}

/// Refuses to set an S3 retention if the sender's clock differs too much from this node's clock. The sender computes
/// the end date, but the leader's clock enforces it, so skew changes the length of the retention. Nobody could correct
/// that afterwards.
fn check_clock(operation: &v1::Operation, clock: &Clock) -> Result<(), Refusal> {
    if let Some(v1::operation::Operation::ChangeVersion(change)) = &operation.operation
        && change.lock.is_some_and(|lock| lock.retention.is_some())
        && let Some(skew) = change.sent_ms.map(|sent_ms| sent_ms.abs_diff(clock.unix_ms()))
        && skew > MAX_CLOCK_SKEW_MS.unsigned_abs()
    {
        let minutes = skew / 60_000;
        let why = format!(
            "no retention is set: the clocks of the gateway and the MetaServer differ by {minutes} minutes"
        );
        return Err(Refusal::invalid_argument(why));
    }
    Ok(())
}

/// Refuses a request if one of its operations is invalid or too large, or if it has too many parts or allocates too
/// many blocks.
pub(super) fn check_ops(backend: &Backend, ops: &[ClientOp]) -> Result<(), Failure> {
    for op in ops {
        check_op(op, backend.settings.max_file_size)?;
        if let ClientOp::SetRetention {
            target,
            keep_ms: Some(keep_ms),
        } = op
            && u128::from(*keep_ms) > backend.settings.history_keep.as_millis()
        {
            let why = format!("a directory cannot keep its history for longer than history.keep: {target}");
            return Err(Refusal::invalid_argument(why).into());
        }
    }
    let parts = ops.iter().map(|op| match op {
        ClientOp::Compose { parts, .. } => parts.len(),
        _ => 0,
    });
    let parts: usize = parts.sum();
    if parts > MAX_OPERATIONS {
        let why = format!("the files of a request can have {MAX_OPERATIONS} parts, not {parts}");
        return Err(Refusal::invalid_argument(why).into());
    }
    Ok(check_blocks(ops, backend.settings.block_size)?)
}

/// Converts the outcomes of the operations into the response. `sizes` contains the [`allocated_size`] of each
/// operation.
pub(super) async fn results_of(
    backend: &Backend,
    call: &Call,
    outcomes: Vec<Applied>,
    sizes: Vec<Size>,
) -> Result<v1::ChangeResponse, Failure> {
    let mut results = Vec::with_capacity(outcomes.len());
    // A mount may retry a request without resending its operations, so there can be fewer sizes than outcomes.
    for (outcome, size) in outcomes
        .into_iter()
        .zip(sizes.into_iter().chain(std::iter::repeat(Size::default())))
    {
        let result = match outcome {
            Ok(outcome) => result_of(backend, call, outcome, size).await?,
            Err(refusal) => P::Refusal(refused(refusal)),
        };
        results.push(v1::OperationResult { result: Some(result) });
    }
    Ok(v1::ChangeResponse { results })
}

/// Limits the number of blocks that one request allocates, because the answer lists every block. The limit allows one
/// allocation of the maximum size, plus one block for each operation.
fn check_blocks(ops: &[ClientOp], block_size: u64) -> Result<(), Refusal> {
    const MOST: u64 = MAX_ALLOCATED_BLOCKS + MAX_OPERATIONS as u64;
    let blocks = ops.iter().map(|op| match op {
        ClientOp::Allocate { size, .. } | ClientOp::Stage { size, .. } => {
            size.div_ceil(block_size).min(MAX_ALLOCATED_BLOCKS)
        }
        _ => 0,
    });
    match blocks.sum() {
        0..=MOST => Ok(()),
        blocks => Err(Refusal::invalid_argument(format!(
            "a request can allocate {MOST} blocks, not {blocks}"
        ))),
    }
}

/// Proposes commands until every operation has a result. Commands of other clients may be applied in between.
async fn carry_out(
    backend: &Backend,
    call: &Call,
    ops: Vec<ClientOp>,
    atomic: bool,
) -> Result<Vec<Applied>, Failure> {
    let first = match ops.as_slice() {
        [single] => Op::Client(single.clone()),
        _ => Op::Group(Group {
            ops: ops.clone(),
            atomic,
        }),
    };
    let mut answers = answers_of(propose(backend, call, first).await?);
    let mut done = answers.len();
    while answers.len() < ops.len() {
        call.begin_round();
        // Propose only about twice as many operations as the last command completed. Operations that a command does not
        // reach must be written to the Raft log again.
        let next = ops[answers.len()..].iter().take(2 * done + 1).cloned().collect();
        let next = Op::Group(Group {
            ops: next,
            atomic: false,
        });
        let more = answers_of(propose(backend, call, next).await.map_err(|failure| {
            let why = format!(
                "{} of {} operations have their result, and the next failed: {failure}",
                answers.len(),
                ops.len()
            );
            Failure::Propose(ProposeError::Unknown(why))
        })?);
        done = more.len();
        answers.extend(more);
    }
    Ok(answers)
}

fn answers_of(outcome: Outcome) -> Vec<Applied> {
    match outcome {
        Outcome::Group(answers) => answers,
        Outcome::Unfinished => Vec::new(),
        single => vec![Ok(single)],
    }
}

/// Refuses an operation that is too large, or that sets fields which are reserved for the servers.
fn check_op(op: &ClientOp, max_file_size: u64) -> Result<(), Failure> {
    let refused = |why: String| Err(Refusal::invalid_argument(why).into());
    match op {
        ClientOp::Allocate { target, size: 0, .. } => {
            refused(format!("a write needs a size of more than 0 bytes: {target}"))
        }
        ClientOp::Allocate {
            before: 0,
            target,
            plan,
            staged,
            ..
        } if plan.is_some() || !staged => {
            refused(format!("`plain` and `plan` are not for clients: {target}"))
        }
        ClientOp::Allocate {
            target, size, before, ..
        } => {
            check_size(size.saturating_add(*before), max_file_size, target)?;
            Ok(())
        }
        ClientOp::Put {
            target,
            plan: Some(_),
            ..
        } => refused(format!("`plan` is not for clients: {target}")),
        ClientOp::Put {
            target,
            content,
            checksums,
            ..
        } => {
            check_size(content.len() as u64, max_file_size, target)?;
            if Some(crc32c::crc32c(content)) == checksums.crc32c {
                Ok(())
            } else {
                refused(format!("the content differs from its CRC-32C: {target}"))
            }
        }
        ClientOp::Stage {
            file, plan: Some(_), ..
        } => refused(format!("`plan` is not for clients: {}", file.target)),
        ClientOp::Stage { file, size: 0, .. } => refused(format!(
            "a write needs a size of more than 0 bytes: {}",
            file.target
        )),
        ClientOp::Stage { file, size, .. } => Ok(check_size(*size, max_file_size, &file.target)?),
        ClientOp::Write(write) if write.plan.is_some() => {
            refused(format!("`plan` is not for clients: {}", write.file.target))
        }
        ClientOp::Compose { target, parts, .. } => {
            let written = parts.iter().map(|part| match part {
                Part::Write { size, .. } => *size,
                Part::File { .. } => 0, // only the state knows its size
            });
            check_size(written.fold(0, u64::saturating_add), max_file_size, target)?;
            Ok(())
        }
        ClientOp::Finalize {
            target, staged: None, ..
        } => refused(format!("first_block must not be 0: {target}")),
        _ => Ok(()),
    }
}

async fn propose(backend: &Backend, call: &Call, op: Op) -> Result<Outcome, Failure> {
    let allocates = op.client_ops().iter().any(|op| {
        matches!(
            op,
            ClientOp::Allocate { .. } | ClientOp::Put { .. } | ClientOp::Stage { .. }
        )
    });
    let id = call.request_id()?.filter(|_| allocates);
    let digest = digest_by(&call.requester.subject, &op);
    let refused = match (backend.propose(call, op).await, id) {
        (Err(Failure::Propose(ProposeError::Refused(refusal))), Some(id)) => (refusal, id),
        (answer, _) => return answer,
    };
    // The leader refused because it cannot place new blocks at present. But if this is a retry of a request that was
    // already applied, it must get its original answer.
    let (refusal, id) = refused;
    backend.neighbours.raft_node.await_read(call).await?;
    match backend.scanner.state.read(|view| view.request(&id))? {
        Some(first) => Ok(first.answer(digest)?),
        None => Err(refusal.into()),
    }
}

/// The bytes that an operation allocates.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    bytes: u64,
    /// Whether the client will write exactly `bytes` bytes.
    is_exact: bool,
}

pub(super) fn allocated_size(op: &ClientOp) -> Size {
    let (bytes, is_exact) = match op {
        ClientOp::Allocate { size, .. } => (*size, false),
        ClientOp::Stage { size, .. } => (*size, true),
        _ => (0, false),
    };
    Size { bytes, is_exact }
}

/// Converts the outcome of one operation into its protobuf result. `size` is the operation's [`allocated_size`].
async fn result_of(backend: &Backend, call: &Call, outcome: Outcome, size: Size) -> Result<P, Failure> {
    Ok(match outcome {
        Outcome::Created { inode } => P::Created(v1::Created { inode: inode.0 }),
        Outcome::Deleted | Outcome::Changed | Outcome::SnapshotDeleted => P::Done(v1::Done {}),
        Outcome::Restored { at, complete } => P::Restored(v1::Restored {
            at: moment_to_proto(at),
            complete,
        }),
        Outcome::SnapshotCreated { at } => P::SnapshotCreated(v1::SnapshotCreated {
            at: moment_to_proto(at),
        }),
        Outcome::Finalized { since } => P::Finalized(v1::Finalized { version: since.0 }),
        Outcome::Written {
            since,
            size,
            replaced,
        } => P::Written(v1::Written {
            version: since.0,
            size,
            replaced: replaced.0,
        }),
        Outcome::Booked { quota, room } => P::Booked(minfs_state::encoding::booked_to_proto(quota, room)),
        Outcome::Leased { .. } => P::Refusal(minfs_proto::errors::refusals::leased()),
        Outcome::LockConflict {
            session,
            lock,
            is_waiting,
        } => P::LockConflict(conflict_to_proto(session, &lock, is_waiting)),
        Outcome::Allocated { inode, blocks } => {
            let located = locate_allocated(backend, call, blocks.clone(), size.bytes).await?;
            let located = located.into_iter().map(|(mut located, shards)| {
                // Clients fill a block up to the size in this answer, so that size must not exceed what the ticket
                // allows.
                let room = if located.ticket.is_empty() && !size.is_exact {
                    blocks.block_size
                } else {
                    allocated_bytes(&blocks, size.bytes, BlockId(located.block_id))
                };
                // List no locations for an erasure-coded block, so that the client sends its DataServers only shards,
                // and never a whole replica.
                located.locations.retain(|_| shards.is_none());
                v1::Block {
                    shards,
                    ..block(located, room)
                }
            });
            let erasure = match blocks.scheme {
                None if blocks.count > 1 => backend.scanner.state.read(|view| view.counters())?.erasure,
                None | Some(_) => None,
            };
            P::Allocated(v1::Allocated {
                should_be_coded: erasure
                    .is_some_and(|it| it.covers(blocks.replication, backend.settings.replication)),
                inode: inode.0,
                blocks: located.collect(),
                replication: blocks.replication,
            })
        }
        other @ (Outcome::WritesAbandoned { .. }
        | Outcome::ReplicaMoved
        | Outcome::DataServerRegistered { .. }
        | Outcome::StatusSet
        | Outcome::GarbageReleased
        | Outcome::OrphansDiscarded { .. }
        | Outcome::Reclaimed { .. }
        | Outcome::ServedTimeAdded
        | Outcome::Unfinished
        | Outcome::Postponed
        | Outcome::Group(_)) => return Err(Failure::reused_request_id(&other)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_from_a_wrong_clock_is_refused() {
        let clock = Clock::default();
        for (minutes, is_refused) in [
            (0, false),
            (14, false),
            (-14, false),
            (16, true),
            (-525_600, true),
        ] {
            let lock = v1::ObjectLock {
                retention: Some(v1::Retention::default()),
                ..Default::default()
            };
            let change = v1::ChangeVersion {
                lock: Some(lock),
                sent_ms: Some(clock.unix_ms() + minutes * 60_000),
                ..Default::default()
            };
            let operation = v1::Operation {
                operation: Some(v1::operation::Operation::ChangeVersion(change)),
            };
            assert_eq!(check_clock(&operation, &clock).is_err(), is_refused, "{minutes}");
        }
    }
}
