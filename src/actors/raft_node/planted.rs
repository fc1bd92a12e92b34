//! Deliberate bugs in the leader, which check that the tests can detect such bugs; see [`minfs_proto::planted`].

use std::time::Duration;

use minfs_proto::ids::InodeId;
use minfs_proto::planted::is_planted;
use minfs_raft::server::Raft;
use minfs_raft::types::{Batch, BatchOutcome, TypeConfig};
use minfs_state::domain::command::{ClientOp, Command, Op, Outcome};
use minfs_state::domain::state::Stamp;
use minfs_state::encoding::decode_batch;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};

use super::consensus::WriteError;

/// How long the leader waits for the commit before it acknowledges without one.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(300);

/// `acknowledge-before-commit`: the leader acknowledges commands that are in its log and not committed in time.
pub async fn write(raft: &Raft, batch: &Batch) -> Option<Result<BatchOutcome, WriteError>> {
    if !is_planted("acknowledge-before-commit") {
        return None;
    }
    let expected: Option<Vec<_>> = decode_batch(&batch.0)
        .ok()?
        .iter()
        .map(expected_outcome)
        .collect();
    let expected = expected?;
    let raft = raft.clone();
    let batch = batch.clone();
    let written = tokio::spawn(async move { raft.client_write(batch).await });
    match tokio::time::timeout(COMMIT_TIMEOUT, written).await {
        Ok(Ok(Ok(response))) => Some(Ok(response.data)),
        Ok(Ok(Err(_))) => Some(Err(WriteError::NotLeader)),
        Ok(Err(error)) => Some(Err(WriteError::Unknown(error.to_string()))),
        Err(_) => Some(Ok(BatchOutcome(expected.into_iter().map(Ok).collect()))),
    }
}

fn expected_outcome(command: &Command) -> Option<Outcome> {
    match command.op {
        Op::Client(ClientOp::Create { .. }) => Some(Outcome::Created { inode: InodeId(0) }),
        Op::Client(ClientOp::Delete { .. }) => Some(Outcome::Deleted),
        Op::Client(ClientOp::Finalize { .. }) => Some(Outcome::Finalized {
            since: Stamp::default(),
        }),
        Op::Client(_) | Op::User(_) | Op::Group(_) | Op::Session(_) | Op::Upkeep(_) => None,
    }
}

/// Part of the bug `read-without-leadership`: a leader that has lost its majority still considers itself the leader.
pub fn leads_without_majority(metrics: &RaftMetrics<TypeConfig>) -> bool {
    is_planted("read-without-leadership") && metrics.state == ServerState::Leader
}

/// Part of the bug `read-without-leadership`: a leader serves reads without confirming its leadership.
pub fn read_index(raft: &Raft) -> Option<u64> {
    if !is_planted("read-without-leadership") {
        return None;
    }
    let metrics = raft.metrics().borrow_watched().clone();
    let leads = metrics.state == ServerState::Leader;
    metrics
        .last_applied
        .filter(|_| leads)
        .map(|log_id| log_id.index())
}
