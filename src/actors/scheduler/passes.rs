//! The machinery that FSCK and garbage collection share: when a *pass* may begin, how it reads the state, and how it is
//! cancelled.
//!
//! # The problem
//!
//! The state records where each block should be, and the block reports show where it is. The leader must make the two
//! agree. But both change all the time, an order to a DataServer can be lost, and the leader can change at any moment.
//! A wrong conclusion could delete the last replica of a block.
//!
//! # The idea
//!
//! No task is tracked to its end. Instead, each pass compares records and reports again, and plans only the next step
//! for each block. The function `judge` in `domain::upkeep` decides what a block needs. For example, block 7 should
//! have three replicas, and DataServer C goes down:
//!
//! ```text
//! pass  recorded on  reported by  plan
//! 1     A, B, C      A, B         order D to copy the block
//! 2     A, B, C      A, B, D      propose to replace C with D in the record
//! 3     A, B, D      A, B, C, D   C is back: order it to delete its surplus replica
//! ```
//!
//! If an order or a command is lost, a later pass finds the same difference again, even on a new leader.
//!
//! The order of reading matters ([`PassSources::read`]). A pass first takes the reports. It then gets a read index,
//! which a majority confirms, and checks that this node has applied the log up to it. A block is allocated before it is
//! written, so the state then has the record of every reported block that is in use. In the opposite order, a new block
//! could look like an orphan.
//!
//! A pass also needs complete reports, or the replicas on a DataServer that has not reported yet would look lost. The
//! exception is a cluster that was restored or recovered, whose state may list DataServers that are gone. There, a pass
//! with incomplete reports corrects records and counts blocks, but copies and deletes nothing.
//!
//! # The trade-off
//!
//! A repair takes several passes, and passes are deliberately slow. A pass reads the state on a background thread, in
//! slices that each have their own read transaction. Every few milliseconds it sleeps for as long as it has worked, so
//! it uses about half of a core at most.
//!
//! Invariant: a cancelled pass ends after at most one slice and one pause, and has no result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use actix::Recipient;
use minfs_proto::ids::BlockId;
use minfs_raft::clock::Clock;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{StateReader, StorageError};

use crate::data_servers::messages::{DataServerReports, GetDataServerReports};
use crate::raft_node::messages::{GetReadIndex, ReadError};

/// A pass pauses once it has worked for this long since its last pause.
const MIN_WORK: Duration = Duration::from_millis(2);

/// After a pass that took longer than this, the next periodic pass is skipped until a pause in proportion to that
/// duration has passed.
pub(super) const SHORT_PASS: Duration = Duration::from_secs(1);

/// The longest pause between two slices. It is short because a shutdown may have to wait for it.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// How long another actor may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The lowest block number.
pub(super) const FIRST_BLOCK: BlockId = BlockId(1);

/// A shared flag that tells a pass to stop. The pass holds one clone, and its [`RunningPass`] holds another.
#[derive(Clone, Debug, Default)]
pub(super) struct Cancel(Arc<AtomicBool>);

impl Cancel {
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A pass under way, until its plan is carried out. Dropping this value cancels the pass.
#[derive(Debug)]
pub(super) struct RunningPass {
    /// The Raft term in which the pass began.
    pub term: u64,
    cancel: Cancel,
}

impl RunningPass {
    pub fn new(term: u64) -> (Self, Cancel) {
        let cancel = Cancel::default();
        let running = RunningPass {
            term,
            cancel: cancel.clone(),
        };
        (running, cancel)
    }

    pub fn cancel(&self) {
        self.cancel.cancel();
    }
}

impl Drop for RunningPass {
    fn drop(&mut self) {
        self.cancel();
    }
}

/// Why a pass did not begin, or has no result. The next one begins when it is due.
#[derive(Debug, thiserror::Error)]
pub(super) enum PassError {
    /// This node is a new leader, and not all DataServers have reported to it.
    #[error("not all DataServers have reported to this leader yet")]
    MissingReports,
    /// The state of this node may lack a committed command.
    #[error("log entry {index} is not applied yet")]
    Behind { index: u64 },
    /// No majority has confirmed that this node leads.
    #[error("{0}")]
    NotConfirmed(#[from] ReadError),
    /// An actor has stopped, or is too busy to answer.
    #[error("no answer from {0}")]
    NoAnswer(&'static str),
    /// The leadership has ended, or the node stops.
    #[error("cancelled")]
    Cancelled,
    /// The state cannot be read.
    #[error("{0}")]
    Storage(#[from] StorageError),
    /// The thread of the pass has failed.
    #[error("the thread of the pass has failed: {0}")]
    Thread(#[from] tokio::task::JoinError),
}

impl PassError {
    /// Logs the error: at `error` level only if it needs an operator.
    pub fn log(&self, what: &str) {
        match self {
            PassError::MissingReports
            | PassError::Behind { .. }
            | PassError::NotConfirmed(_)
            | PassError::NoAnswer(_)
            | PassError::Cancelled => log::debug!("{what} waits: {self}"),
            PassError::Storage(_) | PassError::Thread(_) => log::error!("{what} failed: {self}"),
        }
    }
}

/// The sources of the data that a pass needs.
#[derive(Clone)]
pub(super) struct PassSources {
    pub reports: Recipient<GetDataServerReports>,
    pub read_index: Recipient<GetReadIndex>,
    pub state: StateReader,
    pub clock: Clock,
}

impl PassSources {
    /// Reads the reports of the DataServers, and checks that this node has applied everything that was committed when
    /// they were taken. So if a reported block has no record in the state, it has none in the cluster.
    ///
    /// # Errors
    /// Fails if the reports are incomplete (unless the cluster was restored or recovered), if this node has not applied
    /// all committed commands, or if another actor does not answer.
    pub async fn read(&self) -> Result<DataServerReports, PassError> {
        // The recipients are cloned: actix does not wake a sender that finds the mailbox full a second time.
        let reports = reports(self.reports.clone()).await?;
        if !reports.complete && !has_epochs(&self.state) {
            return Err(PassError::MissingReports);
        }
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let read_index = self.read_index.clone();
        let asked = tokio::time::timeout_at(deadline.into(), read_index.send(GetReadIndex { deadline }));
        let Ok(Ok(index)) = asked.await else {
            return Err(PassError::NoAnswer("the raft node"));
        };
        let index = index?;
        let applied = self.state.read(|view| view.progress())?.applied;
        if applied.map_or(0, |applied| applied.index) < index {
            return Err(PassError::Behind { index });
        }
        Ok(reports)
    }
}

/// Returns whether the cluster was ever restored or recovered. If so, passes may run on incomplete reports, but such
/// passes copy and delete nothing.
pub(super) fn has_epochs(state: &StateReader) -> bool {
    let counters = state.read(|view| view.counters());
    counters.is_ok_and(|counters| counters.epoch_from > 0)
}

/// The last reports of the DataServers, complete or not.
pub(super) async fn reports(
    data_servers: Recipient<GetDataServerReports>,
) -> Result<DataServerReports, PassError> {
    match tokio::time::timeout(ANSWER_TIMEOUT, data_servers.send(GetDataServerReports)).await {
        Ok(Ok(reports)) => Ok(reports),
        Ok(Err(_)) | Err(_) => Err(PassError::NoAnswer("data_servers")),
    }
}

/// Returns whether a task may run again. `last` is the end and the duration of its last run. The time since then must
/// be at least `pause`, and at least `factor` times that duration.
pub(super) fn has_rested(last: Option<(Instant, Duration)>, pause: Duration, factor: u32) -> bool {
    last.is_none_or(|(ended, took)| ended.elapsed() >= pause.max(took * factor))
}

/// Reads the state for an FSCK or garbage collection pass in short transactions (slices), and pauses between them.
pub(super) struct SliceReader<'p> {
    state: &'p StateReader,
    cancel: &'p Cancel,
    /// The end of the last pause.
    since: Instant,
}

impl<'p> SliceReader<'p> {
    pub fn new(state: &'p StateReader, cancel: &'p Cancel) -> Self {
        let since = Instant::now();
        SliceReader { state, cancel, since }
    }

    /// Runs `read` in a new read transaction, after a pause if one is due. Fails if the pass was cancelled.
    pub fn read<R>(
        &mut self,
        read: impl FnOnce(&StateView<'_>) -> Result<R, StorageError>,
    ) -> Result<R, PassError> {
        let worked = self.since.elapsed();
        if worked >= MIN_WORK {
            std::thread::sleep(worked.min(MAX_PAUSE));
            self.since = Instant::now();
        }
        if self.cancel.is_cancelled() {
            return Err(PassError::Cancelled);
        }
        Ok(self.state.read(read)?)
    }
}
