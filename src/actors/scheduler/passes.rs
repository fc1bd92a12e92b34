//! Runs a pass: when it may begin, and how much processor time it takes.
//!
//! A pass begins only with complete data ([`PassSources::read`]): all DataServers have reported, and this node has applied
//! everything that was committed when the reports were taken. A majority has confirmed that. Exception: a cluster that was
//! restored or recovered may name DataServers that are gone. It does not wait for them to correct records and to count blocks.
//!
//! It then reads the state on a thread of its own, in slices. Each slice has its own read transaction. After a few
//! milliseconds the thread pauses for as long as it has worked, so a pass uses at most half of a core.
//!
//! Invariant: a cancelled pass ends after at most one slice and one pause, and has no result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use actix::Recipient;
use minfs_proto::ids::BlockId;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{StateReader, StorageError};

use crate::data_servers::messages::{DataServerReports, GetDataServerReports};
use crate::raft_node::messages::{GetReadIndex, ReadError};

/// A pass pauses when it has worked for so long.
const MIN_WORK: Duration = Duration::from_millis(2);

/// A pass that took longer does not begin again merely because its interval is over: it rests first.
pub(super) const SHORT_PASS: Duration = Duration::from_secs(1);

/// The longest pause after a slice. A server that stops may wait for it.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// How long another actor may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The lowest block number.
pub(super) const FIRST_BLOCK: BlockId = BlockId(1);

/// Tells a pass to stop. The pass has one, and its [`RunningPass`] has a clone.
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
    /// The term in which it began.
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
}

impl PassSources {
    /// Reads the reports of the DataServers, and checks that this node has applied everything that was committed when
    /// they were taken. So if a reported block has no record in the state, it has none in the cluster.
    ///
    /// # Errors
    /// The reports are not complete in the first epoch, or this node lacks a command, or another actor does not answer.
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

/// Whether the cluster was restored or recovered. Then passes begin with incomplete reports, and copy and delete nothing.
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

/// Whether upkeep that last ended at a time, and took so long, has rested for `pause`, and for `factor` times as long as it took.
pub(super) fn has_rested(last: Option<(Instant, Duration)>, pause: Duration, factor: u32) -> bool {
    last.is_none_or(|(ended, took)| ended.elapsed() >= pause.max(took * factor))
}

/// Reads the slices of a pass, with pauses.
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

    /// Reads in a transaction of its own.
    pub fn read<R>(
        &mut self,
        read: impl FnOnce(&StateView<'_>) -> Result<R, StorageError>,
    ) -> Result<R, PassError> {
        let worked = self.since.elapsed();
        if worked >= MIN_WORK {
            std::thread::sleep(worked.min(MAX_PAUSE));
            self.since = Instant::now();
        }
        match self.cancel.is_cancelled() {
            true => Err(PassError::Cancelled),
            false => Ok(self.state.read(read)?),
        }
    }
}
