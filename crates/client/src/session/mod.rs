//! A session: changes that happen exactly once and in order, however long the servers are away. It also owns locks and pins.
//!
//! Under a write lease, a change may return before it is sent. The caller keeps the leases, with a [`minfs_leases::Holder`].
//!
//! Invariant: no step is sent in another session than the one that took it.

mod renewals;
mod sender;
mod waiting;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use minfs_leases::{Queue, Renewal};
use minfs_proto::refusals;
use minfs_proto::v1::{CloseSession, Expected, OpenSession, RenewSessionRequest, SetInode, Time};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use self::renewals::Stamps;
use self::waiting::Waiting;
use crate::client::missing_content;
use crate::files::{Files, Patch, Staged};
use crate::{Client, Error, Operation, Outcome, Reason, Result, rpc};

/// The time between two renewals, and between two tries while no server answers.
const INTERVAL: Duration = Duration::from_millis(500);

/// A session of the client's user. Clones share it. It is renewed until it ends, or until all clones are dropped.
#[derive(Debug, Clone)]
pub struct Session {
    state: Arc<State>,
    /// Wakes the task that sends.
    added: mpsc::Sender<()>,
}

/// The leader's settings for new content.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ClusterSettings {
    /// In bytes.
    pub block_size: u64,
    /// The replicas of each block.
    pub replication: u32,
    /// In bytes.
    pub max_file_size: u64,
}

#[derive(Debug)]
struct State {
    client: Client,
    id: u64,
    settings: ClusterSettings,
    queue: Mutex<Queue<Waiting>>,
    progress: watch::Sender<Progress>,
    /// The highest number that a barrier waits for.
    wanted: AtomicU64,
    /// Somebody waits for the queue.
    hurry: Notify,
    /// A change of [`Session::tell`] is answered.
    told: Notify,
    stamps: Mutex<Stamps>,
    renewals: watch::Sender<Option<(Duration, Renewal)>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    committed: u64,
    has_ended: bool,
    /// The MetaServers have no space for the next queued change, which its program already regards as done.
    is_full: bool,
}

impl Session {
    /// Opens a session.
    ///
    /// # Errors
    /// [`Reason::FormatNotRaised`], also from servers that know no sessions; [`Reason::LimitReached`]; [`Error::Unavailable`].
    pub async fn open(client: &Client) -> Result<Session> {
        let id = match client.change(Operation::OpenSession(OpenSession {})).await {
            Ok(Outcome::Created(created)) => created.inode,
            Ok(_) => return Err(missing_content("OpenSession")),
            // The request has no argument, so the server does not know the operation.
            Err(
                Error::InvalidArgument(_)
                | Error::Server {
                    code: tonic::Code::Unimplemented,
                    ..
                },
            ) => return Err(refusals::format_not_raised().into()),
            Err(error) => return Err(error),
        };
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

    /// The clock of leases. It runs while the machine sleeps.
    pub fn clock() -> Duration {
        #[cfg(target_os = "linux")]
        let now = clock_gettime(ClockId::Boottime);
        #[cfg(not(target_os = "linux"))]
        let now = clock_gettime(ClockId::Monotonic);
        Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
    }

    /// The last answer about its leases, and when its request was sent. `None`: the cluster has no leases yet.
    pub fn renewals(&self) -> watch::Receiver<Option<(Duration, Renewal)>> {
        self.state.renewals.subscribe()
    }

    /// Its number in the cluster.
    pub fn id(&self) -> u64 {
        self.state.id
    }

    /// What held for new content when it was opened.
    pub fn settings(&self) -> ClusterSettings {
        self.state.settings
    }

    /// Whether it is known to have ended.
    pub fn has_ended(&self) -> bool {
        self.state.progress.borrow().has_ended
    }

    /// Waits until it has ended.
    pub async fn ended(&self) {
        let _ = self.state.progress.subscribe().wait_for(|it| it.has_ended).await;
    }

    /// Queues a change at once. The future waits for the servers without a limit. If it is dropped, the change is withdrawn, unless
    /// it has happened by then. `time` becomes the times of what is changed. A change that meets another session's lease
    /// lets later ones pass.
    ///
    /// # Errors
    /// The refusal of the change. If the session ends: [`Reason::SessionEnded`] for a change that has not happened, otherwise
    /// [`Error::OutcomeUnknown`].
    pub fn change(&self, operation: Operation, time: Time) -> BoxFuture<'static, Result<Outcome>> {
        self.change_if(Expected::default(), operation, time)
    }

    /// The same, but it is refused unless `expected` holds. Clusters of an older format ignore that.
    pub fn change_if(
        &self,
        expected: Expected,
        operation: Operation,
        time: Time,
    ) -> BoxFuture<'static, Result<Outcome>> {
        let (session, began) = (self.clone(), Instant::now());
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

    /// As [`Self::change`], but it fails with [`Reason::Leased`].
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
        let mut waiting = Waiting::new(operation, time);
        (waiting.answer, waiting.expected) = (Some(answer), expected);
        self.push(waiting);
        Box::pin(async move {
            let stopped = |_| Err(Error::OutcomeUnknown("the session's task has stopped".to_owned()));
            answered.await.unwrap_or_else(stopped)
        })
    }

    /// The pause before the next try of a change that meets leases since it `began`. Each try is a log entry.
    pub async fn pause(began: Instant) {
        tokio::time::sleep((began.elapsed() / 4).clamp(Duration::from_millis(2), INTERVAL / 5)).await;
    }

    /// Queues a change whose answer nobody needs.
    pub fn tell(&self, operation: Operation) {
        self.push(Waiting::new(operation, Time::default()));
    }

    fn push(&self, waiting: Waiting) {
        match &mut *locked(&self.state.queue) {
            queue if queue.has_ended() => waiting.tell(Err(refusals::session_ended(self.id()).into())),
            queue => queue.push(waiting),
        }
        let _ = self.added.try_send(());
        self.state.hurry.notify_waiters();
    }

    /// Whether [`Self::write_behind`] may be called now.
    pub fn has_room(&self) -> bool {
        !self.has_ended() && locked(&self.state.queue).has_room(Self::clock())
    }

    /// Queues a change that has returned under a write lease. If it is refused, the session ends. A `Write` gets the ranges of
    /// `content`. Returns its number, for [`Self::barrier`].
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
        let mut waiting = Waiting::new(operation, time);
        waiting.content = content.map(Arc::new);
        self.push_returned(&mut queue, waiting)
    }

    /// The same for a patch. With `staged`, its content is on DataServers already.
    pub fn write_content_behind(&self, files: Files, patch: Patch, staged: Option<Staged>) -> u64 {
        let mut waiting = Waiting::new(Operation::Write(patch.write.clone()), patch.time);
        (waiting.content, waiting.staged) = (Some(Arc::new((files, patch))), staged);
        self.push_returned(&mut locked(&self.state.queue), waiting)
    }

    fn push_returned(&self, queue: &mut Queue<Waiting>, waiting: Waiting) -> u64 {
        let content = waiting.content.iter().flat_map(|it| &it.1.content);
        let bytes = content.map(|(_, data)| data.len()).sum();
        queue.push_returned(waiting, bytes, Self::clock());
        let _ = self.added.try_send(());
        queue.returned()
    }

    /// The changes of [`Self::write_behind`] up to this number are committed.
    pub fn committed(&self) -> u64 {
        self.state.progress.borrow().committed
    }

    /// Waits until that holds for `number`. `false`: the session has ended first.
    pub async fn barrier(&self, number: u64) -> bool {
        self.wait_for(number, |_| false).await;
        self.committed() >= number
    }

    /// The same, but it does not wait while the MetaServers are full. The changes stay in the queue then.
    ///
    /// # Errors
    /// [`Reason::SessionEnded`], [`Reason::NoSpace`].
    pub async fn barrier_unless_full(&self, number: u64) -> Result<()> {
        self.wait_for(number, |it| it.is_full).await;
        match *self.state.progress.borrow() {
            it if it.committed >= number => Ok(()),
            it if it.has_ended => Err(refusals::session_ended(self.id()).into()),
            _ => Err(refusals::no_room_for_metadata("queued changes wait for space").into()),
        }
    }

    /// Waits until [`Self::has_room`], unless that is hopeless. An awaited change would wait for the whole queue, and leave it empty.
    pub async fn wait_for_room(&self) {
        loop {
            let next = self.committed() + 1;
            if self.has_room() || self.barrier_unless_full(next).await.is_err() {
                return;
            }
        }
    }

    async fn wait_for(&self, number: u64, gives_up: fn(&Progress) -> bool) {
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

    /// Says that each file that the caller has found before `time` is pinned, or not needed any more. Until then the servers keep
    /// what was deleted since the session began.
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

/// Makes one change of two, if it can. `tar` sets times, owner and mode with a call each.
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
