//! Reads this node's state without delaying other requests.
//!
//! A scan runs in one LMDB read transaction, which is closed before anything is awaited. A scan that turns out to be
//! large is repeated: first when it gets one of a few slots, then on a thread of its own. So it does not delay the
//! requests and heartbeats that share its thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use minfs_proto::path::CleanPath;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use super::call::Call;
use super::slow::Wait;
use super::status::{Failure, NoAnswer};
use crate::domain::access::Demand;
use crate::domain::command::Refusal;
use crate::domain::state::{Entry, Stamp};
use crate::domain::tree::{LastLink, find};
use crate::storage::tables::StateView;
use crate::storage::{StateReader, StorageError};

/// Records that a scan reads at once: it takes microseconds.
const SMALL: usize = 64;

/// Records that a scan reads when it has a slot: it takes a few milliseconds.
const MEDIUM: usize = 4096;

/// Medium scans between two turns of everything else on their thread.
const MEDIUM_SLOTS: usize = 4;

/// Scans on threads of their own at once. Each may hold a response of many MiB that the limits of responses do not
/// count yet.
const LARGE_SLOTS: usize = 4;

/// How often a client that reads from DataServers waits for them to get the content.
const UNTIL_DELIVERED: Duration = Duration::from_millis(20);

/// The name of the scanner in messages.
const SCANNER: &str = "the reader of the state";

/// Why a scan has no result.
pub(super) enum ScanError {
    /// The question is wrong.
    Refused(Refusal),
    /// There are more records than the scan may read.
    TooManyRecords,
    /// DataServers do not have the content yet. They get it in a moment.
    Undelivered,
    /// The state cannot be read.
    Storage(StorageError),
}

impl From<minfs_proto::v1::Refusal> for ScanError {
    fn from(refusal: minfs_proto::v1::Refusal) -> Self {
        Refusal::from(refusal).into()
    }
}

impl From<Refusal> for ScanError {
    fn from(refusal: Refusal) -> Self {
        ScanError::Refused(refusal)
    }
}

impl From<StorageError> for ScanError {
    fn from(error: StorageError) -> Self {
        ScanError::Storage(error)
    }
}

/// Scans the state for every service.
pub(super) struct Scanner {
    /// For reads of single records.
    pub state: StateReader,
    medium: Semaphore,
    large: Arc<Semaphore>,
}

impl Scanner {
    pub fn new(state: StateReader) -> Self {
        Scanner {
            state,
            medium: Semaphore::new(MEDIUM_SLOTS),
            large: Arc::new(Semaphore::new(LARGE_SLOTS)),
        }
    }

    /// Runs `scan` where its size allows. It gets the number of records that it may read, and fails with
    /// [`ScanError::TooManyRecords`] when there are more. Waits while it fails with [`ScanError::Undelivered`].
    pub async fn scan<T: Send + 'static>(
        &self,
        call: &Call,
        scan: impl Fn(&StateView<'_>, usize) -> Result<T, ScanError> + Send + 'static,
    ) -> Result<T, Failure> {
        loop {
            match self.state.read(|view| Ok(scan(view, SMALL)))? {
                Err(ScanError::TooManyRecords) => break,
                Err(ScanError::Undelivered) if Instant::now() < call.deadline.for_actors() => {
                    let _waiting = call.waits.begin(Wait::Scan);
                    tokio::time::sleep(UNTIL_DELIVERED).await;
                }
                result => return answer(call, result),
            }
        }
        match self.scan_medium(call, &scan).await? {
            Err(ScanError::TooManyRecords) => self.scan_large(call, move |view| scan(view, usize::MAX)).await,
            result => answer(call, result),
        }
    }

    /// Runs `scan` here when it gets a slot. Everything else on this thread gets its turn after each few of them.
    pub async fn scan_medium<T>(
        &self,
        call: &Call,
        scan: impl Fn(&StateView<'_>, usize) -> Result<T, ScanError>,
    ) -> Result<Result<T, ScanError>, Failure> {
        let _waiting = call.waits.begin(Wait::Scan);
        let slot = timeout_at(call.deadline.for_service().into(), self.medium.acquire()).await;
        let slot = slot.map_err(|_| timed_out(call))?;
        let result = self.state.read(|view| Ok(scan(view, MEDIUM)))?;
        tokio::task::yield_now().await;
        drop(slot);
        Ok(result)
    }

    /// Runs `scan` on another thread when it gets a slot. It keeps the slot until it ends, also when the client is gone.
    pub async fn scan_large<T: Send + 'static>(
        &self,
        call: &Call,
        scan: impl FnOnce(&StateView<'_>) -> Result<T, ScanError> + Send + 'static,
    ) -> Result<T, Failure> {
        let _waiting = call.waits.begin(Wait::Scan);
        let (state, slots) = (self.state.clone(), self.large.clone());
        let work = async {
            // The semaphore is never closed, so this does not fail.
            let slot = slots.acquire_owned().await;
            let scan = move || {
                let _slot = slot;
                state.read(|view| Ok(scan(view)))
            };
            tokio::task::spawn_blocking(scan).await
        };
        match timeout_at(call.deadline.for_service().into(), work).await {
            Ok(Ok(result)) => answer(call, result?),
            Ok(Err(_)) => Err(NoAnswer::Stopped(SCANNER).into()),
            Err(_) => Err(timed_out(call)),
        }
    }
}

pub(super) fn answer<T>(call: &Call, result: Result<T, ScanError>) -> Result<T, Failure> {
    result.map_err(|error| match error {
        ScanError::Refused(refusal) => refusal.into(),
        ScanError::Storage(error) => error.into(),
        ScanError::TooManyRecords => timed_out(call),
        ScanError::Undelivered => Failure::NotReady("no DataServer has the content yet"),
    })
}

fn timed_out(call: &Call) -> Failure {
    let timeout = call.deadline.timeout;
    NoAnswer::TimedOut {
        actor: SCANNER,
        timeout,
    }
    .into()
}

/// What a client of the contract finds at `path`. Such clients know no links, so they get what a link points to.
pub(super) fn entry_at(
    view: &StateView<'_>,
    demand: Demand<'_>,
    path: &CleanPath,
) -> Result<Entry, ScanError> {
    let found = find(
        view,
        demand,
        &path.clone().into(),
        Stamp::PRESENT,
        LastLink::Follow,
    )??;
    found.ok_or_else(|| Refusal::not_found(format!("not found: {path}")).into())
}
