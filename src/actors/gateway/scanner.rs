//! Runs reads (*scans*) of this node's state so that they do not delay other requests.
//!
//! A scan runs in one LMDB read transaction, which is closed before anything is awaited. Its size is not known in
//! advance, so it first runs at once with a small work budget. If it exceeds that budget, it waits for one of a few
//! slots and restarts with a medium budget. If it exceeds that too, it restarts on a background thread. So a large scan
//! does not hold up the requests and heartbeats that share its thread.
//!
//! Invariants: the scans of one tenant occupy a shared thread for only a few milliseconds at a time, and never take all
//! slots. No scan runs beyond its request's deadline.

use std::any::Any;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use minfs_daemon::connections::{Exhausted, Keyed, Tenant};
use minfs_daemon::host::capacity::depth;
use minfs_leases::Need;
use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_state::background;
use minfs_state::domain::access::rights::Demand;
use minfs_state::domain::command::{Refusal, RefusalKind};
use minfs_state::domain::state::{Entry, SessionId, Stamp};
use minfs_state::domain::tree::walk::{LastLink, find};
use minfs_state::storage::tables::StateView;
use minfs_state::storage::tables::meter::ReadBudget;
use minfs_state::storage::{StateReader, StorageError};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout_at;

use super::call::Call;
use super::leases::{Recaller, TRY_AGAIN};
use super::slow::Wait;
use super::status::{Failure, NoAnswer};

/// The work budget for the first attempt at a scan, which needs no slot. It takes at most a third of a millisecond.
const SMALL: ReadBudget = ReadBudget::of_work(1024);

/// The work budget for the second attempt at a scan, which needs a slot. It takes a few milliseconds, and reads at most
/// 2 MiB.
pub(super) const MEDIUM: ReadBudget = ReadBudget::of_work(16_384);

/// After the small scans of a tenant have run for this long in total, the next one first yields to the other tasks on
/// the thread.
const TURN: Duration = Duration::from_millis(2);

/// How many medium scans may run in a row before the other tasks on the thread get to run.
const MEDIUM_SLOTS: usize = 4;

/// How many large scans may run on background threads at once.
const LARGE_SLOTS: usize = 4;
/// How many large scans a single tenant may run at once.
const LARGE_SLOTS_OF_TENANT: usize = 2;

/// The pause between retries while a read waits for inline content to be delivered to DataServers.
const UNTIL_DELIVERED: Duration = Duration::from_millis(20);

/// The name of the scanner in messages.
const SCANNER: &str = "the reader of the state";

/// The result of a scan, without its type. The code that schedules scans is thus compiled once, and not for each scan.
type Found = Box<dyn Any + Send>;
type Scan = Box<dyn Fn(&StateView<'_>) -> Result<Found, ScanError> + Send + Sync>;
type LargeScan = Box<dyn FnOnce(&StateView<'_>) -> Result<Found, ScanError> + Send>;

fn typed<T: 'static>(found: Found) -> T {
    *found.downcast().expect("the scan has returned this type")
}

/// Why a scan has no result.
pub(super) enum ScanError {
    /// The request is refused, for example because the path does not exist or the caller lacks a right.
    Refused(Refusal),
    /// The scan needs more than its [`ReadBudget`].
    OverBudget,
    /// The answer does not fit into the memory that is free for answers.
    NoMemory,
    /// The content is still only inline in the MetaServers, and the client needs it on DataServers. It will be
    /// delivered shortly.
    Undelivered,
    /// Mounts have write leases on these directories, and may have queued changes there.
    Leased(Vec<InodeId>),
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
        match error {
            StorageError::OverBudget => ScanError::OverBudget,
            error => ScanError::Storage(error),
        }
    }
}

impl From<Exhausted> for ScanError {
    fn from(_: Exhausted) -> Self {
        ScanError::NoMemory
    }
}

/// Runs the gRPC services' reads of the state, and keeps large reads from delaying other requests.
pub(super) struct Scanner {
    /// Direct access to the state, for reads of single records that need no budget.
    pub state: StateReader,
    recaller: Option<Recaller>,
    medium: Semaphore,
    large: Arc<Semaphore>,
    lanes: Keyed<(Tenant, ThreadId), Lane>,
    large_of_tenant: Keyed<Tenant, Semaphore>,
}

/// The queue for the scans of one tenant on one thread. A tenant's scans wait for each other here, so they do not queue
/// up ahead of other tenants' scans.
#[derive(Default)]
struct Lane {
    /// How long the tenant's small scans have run since they last yielded.
    small: Mutex<Duration>,
    medium: Mutex<()>,
}

impl Scanner {
    pub fn new(state: StateReader, recaller: Option<Recaller>) -> Self {
        Scanner {
            recaller,
            state,
            medium: Semaphore::new(depth(MEDIUM_SLOTS)),
            large: Arc::new(Semaphore::new(LARGE_SLOTS)),
            lanes: Keyed::default(),
            large_of_tenant: Keyed::default(),
        }
    }

    /// Runs `scan` as a small, medium or large scan, depending on how much work it needs. Waits and retries while it
    /// fails with [`ScanError::Undelivered`].
    pub async fn scan<T: Send + 'static>(
        &self,
        call: &Call,
        scan: impl Fn(&StateView<'_>) -> Result<T, ScanError> + Send + Sync + 'static,
    ) -> Result<T, Failure> {
        self.run(call, Box::new(move |view| Ok(Box::new(scan(view)?))))
            .await
            .map(typed)
    }

    async fn run(&self, call: &Call, scan: Scan) -> Result<Found, Failure> {
        loop {
            match self.scan_small(call, &scan).await {
                Err(ScanError::OverBudget) => break,
                Err(ScanError::Leased(directories)) => self.recall(call, directories).await?,
                Err(ScanError::Undelivered) if Instant::now() < call.deadline.for_actors() => {
                    let _waiting = call.waits.begin(Wait::Scan);
                    tokio::time::sleep(UNTIL_DELIVERED).await;
                }
                result => return answer(call, result),
            }
        }
        // This path is rare and its future is large, so box it to keep the usual future small.
        Box::pin(async move {
            match self.scan_medium(call, &scan).await? {
                Some(found) => Ok(found),
                None => self.run_large(call, Box::new(scan)).await,
            }
        })
        .await
    }

    /// Recalls the write lease on `directory` softly, with [`Recaller::ask_for`].
    pub async fn ask_for(&self, call: &Call, directory: InodeId) -> Result<(), Failure> {
        match &self.recaller {
            Some(recaller) => recaller.ask_for(call, directory).await,
            None => Ok(()),
        }
    }

    async fn scan_small<T>(
        &self,
        call: &Call,
        scan: impl Fn(&StateView<'_>) -> Result<T, ScanError>,
    ) -> Result<T, ScanError> {
        let lane = self.lane(call);
        let mut spent = lane.small.lock().await;
        if *spent >= TURN {
            tokio::task::yield_now().await;
            *spent = Duration::ZERO;
        }
        let began = Instant::now();
        let result = read(&self.state, SMALL, call.session, scan);
        *spent += began.elapsed();
        result
    }

    /// Waits for a slot, yields to the other tasks, and then runs `scan` on the current thread. Returns `None` if the
    /// scan needs more work than [`MEDIUM`] allows.
    pub async fn scan_medium<T>(
        &self,
        call: &Call,
        scan: impl Fn(&StateView<'_>) -> Result<T, ScanError>,
    ) -> Result<Option<T>, Failure> {
        let lane = self.lane(call);
        loop {
            let waiting = call.waits.begin(Wait::Scan);
            let slots = async { (lane.medium.lock().await, self.medium.acquire().await) };
            let slots = timeout_at(call.deadline.for_service().into(), slots).await;
            let slots = slots.map_err(|_| timed_out(call))?;
            tokio::task::yield_now().await;
            let leased = match read(&self.state, MEDIUM, call.session, &scan) {
                Err(ScanError::OverBudget) => return Ok(None),
                Err(ScanError::Leased(directories)) => directories,
                result => return answer(call, result).map(Some),
            };
            drop((slots, waiting));
            self.recall(call, leased).await?;
        }
    }

    /// Waits for a slot, and runs `scan` on a low-priority thread. The scan holds the slot until it finishes or the
    /// request's deadline passes, even if the client has disconnected.
    pub async fn scan_large<T: Send + 'static>(
        &self,
        call: &Call,
        scan: impl FnOnce(&StateView<'_>) -> Result<T, ScanError> + Send + 'static,
    ) -> Result<T, Failure> {
        let running: BoxFuture<'_, _> =
            Box::pin(self.run_large(call, Box::new(move |view| Ok(Box::new(scan(view)?)))));
        running.await.map(typed)
    }

    async fn run_large(&self, call: &Call, scan: LargeScan) -> Result<Found, Failure> {
        let _waiting = call.waits.begin(Wait::Scan);
        let state = self.state.clone();
        let slots = self.large.clone();
        let session = call.session;
        let own = self
            .large_of_tenant
            .get(call.tenant, || Semaphore::new(LARGE_SLOTS_OF_TENANT));
        let budget = ReadBudget {
            until: Some(call.deadline.for_service()),
            ..ReadBudget::UNLIMITED
        };
        let work = async {
            // The semaphores are never closed, so this does not fail.
            let slots = (own.acquire_owned().await, slots.acquire_owned().await);
            let scan = move || {
                let _slots = slots;
                read(&state, budget, session, scan)
            };
            background::run("large-read", scan).await
        };
        match timeout_at(call.deadline.for_service().into(), work).await {
            // `scan` can run only once. So recall the leases, and tell the client to retry.
            Ok(Ok(Err(ScanError::Leased(directories)))) => {
                self.recall(call, directories).await.and(Err(TRY_AGAIN))
            }
            Ok(Ok(result)) => answer(call, result),
            Ok(Err(_)) => Err(NoAnswer::Stopped(SCANNER).into()),
            Err(_) => Err(timed_out(call)),
        }
    }

    async fn recall(&self, call: &Call, directories: Vec<InodeId>) -> Result<(), Failure> {
        let recaller = self.recaller.as_ref().ok_or(TRY_AGAIN)?;
        Box::pin(recaller.recall(call, directories, Need::Read)).await
    }

    fn lane(&self, call: &Call) -> Arc<Lane> {
        self.lanes
            .get((call.tenant, thread::current().id()), Lane::default)
    }
}

fn read<T>(
    state: &StateReader,
    budget: ReadBudget,
    session: Option<SessionId>,
    scan: impl FnOnce(&StateView<'_>) -> Result<T, ScanError>,
) -> Result<T, ScanError> {
    state.read(|view| {
        view.set_budget(budget);
        if let Some(session) = session {
            view.note_leases(session)?;
        }
        let result = scan(view);
        let met = view.leases_met();
        // A caller without permission must not trigger a lease recall, which would disturb the mount and reveal that it
        // exists.
        let is_denied =
            matches!(&result, Err(ScanError::Refused(it)) if it.kind == RefusalKind::PermissionDenied);
        Ok(if met.is_empty() || is_denied {
            result
        } else {
            Err(ScanError::Leased(met))
        })
    })?
}

fn answer<T>(call: &Call, result: Result<T, ScanError>) -> Result<T, Failure> {
    result.map_err(|error| match error {
        ScanError::Refused(refusal) => refusal.into(),
        ScanError::Storage(error) => error.into(),
        ScanError::OverBudget => timed_out(call),
        ScanError::Leased(_) => TRY_AGAIN,
        ScanError::NoMemory => Failure::NoMemory,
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

/// Looks up `path` for an old client. Symbolic links are followed, because old clients do not support them.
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

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;
    use crate::testing::TestState;

    #[actix::test]
    async fn large_scans_wait_for_a_slot_and_one_tenant_gets_half_of_them() {
        let state = TestState::empty();
        let scanner = Arc::new(Scanner::new(state.reader(), None));
        let end = Arc::new(Barrier::new(LARGE_SLOTS + 1));
        let waits = async |user: &str| {
            let call = Call::of_tenant(Tenant::of(user), Duration::from_millis(50));
            let result = scanner.scan_large(&call, |_| -> Result<(), _> { unreachable!("it has no slot") });
            matches!(result.await, Err(Failure::NoAnswer(NoAnswer::TimedOut { .. })))
        };
        let mut running = Vec::new();
        for (user, next) in [("anna", "anna"), ("bob", "carl")] {
            for _ in 0..LARGE_SLOTS_OF_TENANT {
                let scanner = scanner.clone();
                let end = end.clone();
                let (begins, begun) = tokio::sync::oneshot::channel();
                running.push(actix::spawn(async move {
                    let call = Call::of_tenant(Tenant::of(user), Duration::from_mins(1));
                    let scan = scanner.scan_large(&call, move |_| {
                        begins.send(()).unwrap();
                        end.wait();
                        Ok(())
                    });
                    scan.await.is_ok()
                }));
                begun.await.unwrap();
            }
            assert!(waits(next).await, "{next}");
        }
        end.wait();
        for scan in running {
            assert!(scan.await.unwrap());
        }
    }
}
