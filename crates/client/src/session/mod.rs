//! Sessions, through which a mount applies changes exactly once and in order, however long the servers are unavailable.
//! A session also owns the mount's file locks, and its pins, which keep deleted files readable while they are open.
//!
//! Begin with [`Session::change`], which queues a change and waits for its result. While a mount holds a write lease on
//! a directory, it may instead tell the program at once that the change has succeeded, and queue it with
//! [`Session::write_behind`]. The code says that such a change "has returned". The caller manages the leases, with a
//! [`minfs_leases::Holder`].
//!
//! - `sender`: sends the queued changes in batches
//! - `waiting`: one queued change
//! - `renewals`: keeps the session alive, and receives lease recalls
//!
//! Invariant: a change is only ever sent in the session that queued it.

mod renewals;
mod sender;
mod waiting;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use minfs_leases::{Queue, Renewal};
use minfs_proto::errors::refusals;
use minfs_proto::v1::{CloseSession, Expected, OpenSession, RenewSessionRequest, SetInode, Time};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use self::renewals::Stamps;
use self::waiting::QueuedChange;
use crate::client::missing_content;
use crate::files::{Files, Patch, Staged};
use crate::{Client, Error, Operation, Outcome, Reason, Result, rpc};

/// The time between two renewals of a session, and the pause between attempts while no MetaServer answers.
const INTERVAL: Duration = Duration::from_millis(500);

/// A session with the MetaServers, in which changes are applied exactly once and in order. Clones share the session. A
/// background task renews it until it ends or all clones are dropped.
#[derive(Debug, Clone)]
pub struct Session {
    state: Arc<State>,
    /// Wakes the sender task when a change is queued.
    added: mpsc::Sender<()>,
}

/// The leader's settings for new content.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ClusterSettings {
    /// The size of new blocks, in bytes.
    pub block_size: u64,
    /// The number of replicas of each new block.
    pub replication: u32,
    /// The maximum size of a file, in bytes.
    pub max_file_size: u64,
}

#[derive(Debug)]
struct State {
    client: Client,
    id: u64,
    settings: ClusterSettings,
    queue: Mutex<Queue<QueuedChange>>,
    progress: watch::Sender<SessionProgress>,
    /// The highest sequence number of a write-behind change that a barrier is waiting for.
    wanted: AtomicU64,
    /// Notified when a caller is waiting for a queued change, so that the sender stops collecting and sends at once.
    hurry: Notify,
    /// Notified when the servers have answered a change that was queued by [`Session::tell`].
    told: Notify,
    stamps: Mutex<Stamps>,
    renewals: watch::Sender<Option<(Duration, Renewal)>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SessionProgress {
    committed: u64,
    has_ended: bool,
    /// Whether the MetaServers lack the space for a queued change that the mount has already reported to its program as
    /// done.
    is_full: bool,
}

impl Session {
    /// Opens a session.
    ///
    /// # Errors
    /// Fails with [`Reason::LimitReached`] if too many sessions are open, and with [`Error::Unavailable`] if no
    /// MetaServer answers in time.
    pub async fn open(client: &Client) -> Result<Session> {
        let Outcome::Created(created) = client.change(Operation::OpenSession(OpenSession {})).await? else {
            return Err(missing_content("OpenSession"));
        };
        let id = created.inode;
        let request = RenewSessionRequest {
            session: id,
            ..RenewSessionRequest::default()
        };
        let sent = Self::clock();
        let answer = rpc::renew_session(client, request).await?;
        let plan = answer.plan.as_ref().filter(|plan| plan.block_size > 0);
        let plan = plan.ok_or_else(|| missing_content("RenewSession"))?;
        let settings = ClusterSettings {
            block_size: plan.block_size,
            replication: plan.replication,
            max_file_size: answer.max_file_size,
        };
        let state = Arc::new(State {
            client: client.clone(),
            id,
            settings,
            queue: Mutex::default(),
            progress: watch::Sender::default(),
            wanted: AtomicU64::new(0),
            hurry: Notify::new(),
            told: Notify::new(),
            stamps: Mutex::default(),
            renewals: watch::Sender::default(),
        });
        state.publish(sent, answer);
        client.read_in_session(id);
        Ok(Self::start(state))
    }

    fn start(state: Arc<State>) -> Session {
        let (added, woken) = mpsc::channel(1);
        let of_task = state.clone();
        tokio::spawn(async move {
            let renewals = tokio::spawn(of_task.clone().renew());
            of_task.send_all(woken).await;
            renewals.abort();
        });
        Session { state, added }
    }

    /// Reads the monotonic clock by which leases expire. This clock keeps running while the machine is suspended.
    pub fn clock() -> Duration {
        #[cfg(target_os = "linux")]
        let now = clock_gettime(ClockId::Boottime);
        #[cfg(not(target_os = "linux"))]
        let now = clock_gettime(ClockId::Monotonic);
        Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
    }

    /// Subscribes to the session's latest lease renewal, together with the [`Self::clock`] time at which its request
    /// was sent. The value is `None` until the first renewal has arrived.
    pub fn renewals(&self) -> watch::Receiver<Option<(Duration, Renewal)>> {
        self.state.renewals.subscribe()
    }

    /// Returns the id of the session in the cluster.
    pub fn id(&self) -> u64 {
        self.state.id
    }

    /// Returns the cluster's settings for new content, as they were when the session was opened.
    pub fn settings(&self) -> ClusterSettings {
        self.state.settings
    }

    /// Returns whether the client knows that the session has ended.
    pub fn has_ended(&self) -> bool {
        self.state.progress.borrow().has_ended
    }

    /// Waits until the session has ended.
    pub async fn ended(&self) {
        let _ = self.state.progress.subscribe().wait_for(|it| it.has_ended).await;
    }

    /// Queues a change immediately, and returns a future that waits for its result without a time limit. Dropping the
    /// future withdraws the change, unless it has already been applied.
    ///
    /// `time` is used for the timestamps of the changed entries. A change that conflicts with another session's lease
    /// is retried, and later changes may overtake it.
    ///
    /// # Errors
    /// Fails if the servers refuse the change. If the session ends first, fails with [`Reason::SessionEnded`] when the
    /// change was certainly not applied, and with [`Error::OutcomeUnknown`] otherwise.
    pub fn change(&self, operation: Operation, time: Time) -> BoxFuture<'static, Result<Outcome>> {
        self.change_if(Expected::default(), operation, time)
    }

    /// Queues a change like [`Self::change`], but the servers refuse it unless the conditions in `expected` hold.
    pub fn change_if(
        &self,
        expected: Expected,
        operation: Operation,
        time: Time,
    ) -> BoxFuture<'static, Result<Outcome>> {
        let session = self.clone();
        let began = Instant::now();
        let mut attempt = self.attempt(expected, operation.clone(), time);
        Box::pin(async move {
            loop {
                match attempt.await {
                    Err(error) if error.reason() == Some(Reason::Leased) => Self::pause(began).await,
                    result => return result,
                }
                attempt = session.attempt(expected, operation.clone(), time);
            }
        })
    }

    /// Queues a change like [`Self::change`], but fails with [`Reason::Leased`] instead of retrying if another
    /// session's lease conflicts with it.
    pub fn change_once(&self, operation: Operation, time: Time) -> BoxFuture<'static, Result<Outcome>> {
        self.attempt(Expected::default(), operation, time)
    }

    fn attempt(
        &self,
        expected: Expected,
        operation: Operation,
        time: Time,
    ) -> BoxFuture<'static, Result<Outcome>> {
        let (answer, answered) = oneshot::channel();
        let mut waiting = QueuedChange::new(operation, time);
        (waiting.answer, waiting.expected) = (Some(answer), expected);
        self.push(waiting);
        Box::pin(async move {
            let stopped = |_| Err(Error::OutcomeUnknown("the session's task has stopped".to_owned()));
            answered.await.unwrap_or_else(stopped)
        })
    }

    /// Sleeps before retrying a change that leases have blocked since `began`. The pause grows with the time waited,
    /// because each attempt costs a Raft log entry.
    pub async fn pause(began: Instant) {
        tokio::time::sleep((began.elapsed() / 4).clamp(Duration::from_millis(2), INTERVAL / 5)).await;
    }

    /// Queues a change whose answer nobody needs.
    pub fn tell(&self, operation: Operation) {
        self.push(QueuedChange::new(operation, Time::default()));
    }

    fn push(&self, waiting: QueuedChange) {
        match &mut *locked(&self.state.queue) {
            queue if queue.has_ended() => waiting.tell(Err(refusals::session_ended(self.id()).into())),
            queue => queue.push(waiting),
        }
        let _ = self.added.try_send(());
        self.state.hurry.notify_waiters();
    }

    /// Returns whether the session is open and its queue has room for a call of [`Self::write_behind`].
    pub fn has_room(&self) -> bool {
        !self.has_ended() && locked(&self.state.queue).has_room(Self::clock())
    }

    /// Queues a change that the caller, under a write lease, has already reported to its program as done. If the
    /// servers refuse the change, the session ends. For a `Write`, `content` supplies the bytes.
    ///
    /// Returns the change's sequence number, which [`Self::barrier`] can wait for.
    pub fn write_behind(&self, operation: Operation, time: Time, content: Option<(Files, Patch)>) -> u64 {
        let mut queue = locked(&self.state.queue);
        let last = queue.steps().next_back();
        if let Some((last, true)) = last
            && let (Operation::SetInode(earlier), Operation::SetInode(later)) =
                (&mut last.operation, &operation)
            && !last.was_sent
            && merge(earlier, later)
        {
            last.time = time;
            return queue.returned();
        }
        let mut waiting = QueuedChange::new(operation, time);
        waiting.content = content.map(Arc::new);
        self.push_returned(&mut queue, waiting)
    }

    /// Queues `patch` as a change that was already reported as done (see [`Self::write_behind`]), and returns its
    /// sequence number. Pass `staged` if the content is already on DataServers.
    pub fn write_content_behind(&self, files: Files, patch: Patch, staged: Option<Staged>) -> u64 {
        let mut waiting = QueuedChange::new(Operation::Write(patch.write.clone()), patch.time);
        (waiting.content, waiting.staged) = (Some(Arc::new((files, patch))), staged);
        self.push_returned(&mut locked(&self.state.queue), waiting)
    }

    fn push_returned(&self, queue: &mut Queue<QueuedChange>, waiting: QueuedChange) -> u64 {
        let content = waiting.content.iter().flat_map(|it| &it.1.content);
        let bytes = content.map(|(_, data)| data.len()).sum();
        queue.push_returned(waiting, bytes, Self::clock());
        let _ = self.added.try_send(());
        queue.returned()
    }

    /// Returns the sequence number up to which all changes from [`Self::write_behind`] are committed.
    pub fn committed(&self) -> u64 {
        self.state.progress.borrow().committed
    }

    /// Waits until all write-behind changes up to the sequence number `number` are committed. Returns `false` if the
    /// session ends first.
    pub async fn barrier(&self, number: u64) -> bool {
        self.wait_for(number, |_| false).await;
        self.committed() >= number
    }

    /// Waits until all write-behind changes up to `number` are committed, but fails instead of waiting if the
    /// MetaServers are out of space. The changes then stay in the queue.
    ///
    /// # Errors
    /// Fails with [`Reason::SessionEnded`] if the session ends first, and with [`Reason::NoSpace`] if the MetaServers
    /// are out of space.
    pub async fn barrier_unless_full(&self, number: u64) -> Result<()> {
        self.wait_for(number, |it| it.is_full).await;
        match *self.state.progress.borrow() {
            it if it.committed >= number => Ok(()),
            it if it.has_ended => Err(refusals::session_ended(self.id()).into()),
            _ => Err(refusals::no_room_for_metadata("queued changes wait for space").into()),
        }
    }

    /// Waits until [`Self::has_room`] is true, the session ends, or the MetaServers run out of space. This is better
    /// than falling back to [`Self::change`], which would wait until the whole queue has drained.
    pub async fn wait_for_room(&self) {
        loop {
            let next = self.committed() + 1;
            if self.has_room() || self.barrier_unless_full(next).await.is_err() {
                return;
            }
        }
    }

    async fn wait_for(&self, number: u64, gives_up: fn(&SessionProgress) -> bool) {
        if self.committed() < number {
            self.state.wanted.fetch_max(number, Ordering::Relaxed);
            self.state.hurry.notify_waiters();
            let _ = self
                .state
                .progress
                .subscribe()
                .wait_for(|it| it.committed >= number || it.has_ended || gives_up(it))
                .await;
        }
    }

    /// Declares that the caller has pinned every file that it looked up before `time` and still needs. Without this
    /// acknowledgement, the servers must keep every file that was deleted since the session began.
    pub fn acknowledge(&self, time: Instant) {
        locked(&self.state.stamps).acknowledge(time);
    }

    /// Ends the session after all queued changes. The servers free its locks and pins.
    pub async fn close(&self) {
        let close = self.change(Operation::CloseSession(CloseSession {}), Time::default());
        if let Err(error) = close.await {
            log::debug!("closing session {}: {error}", self.id());
        }
        self.state.end();
    }
}

fn says_ended(error: &Error) -> bool {
    error.reason() == Some(Reason::SessionEnded)
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl State {
    fn end(&self) {
        self.progress.send_modify(|progress| progress.has_ended = true);
    }
}

/// Merges the attribute change `later` into `earlier`, and returns whether that was possible. This helps programs such
/// as `tar`, which set the times, owner and mode in separate calls.
fn merge(earlier: &mut SetInode, later: &SetInode) -> bool {
    let (Some(all), Some(new)) = (&mut earlier.attributes, &later.attributes) else {
        return false;
    };
    if earlier.file != later.file || !new.set_extended.is_empty() || !new.remove_extended.is_empty() {
        return false;
    }
    (all.mode, all.uid, all.gid) = (new.mode.or(all.mode), new.uid.or(all.uid), new.gid.or(all.gid));
    (earlier.mtime, earlier.atime) = (later.mtime.or(earlier.mtime), later.atime.or(earlier.atime));
    true
}
