//! Keeps the mount's session open, and opens a new one when it ends. Also pins open files, so that they survive
//! deletion.
//!
//! Invariant: every descriptor and process that lost a lock with the old session is marked before the new session is
//! used. So a program that wrongly believes that it still holds a lock cannot change anything.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use fuser::Errno;
use futures::future::join_all;
use minfs_client::proto::v1::{Expected, Time};
use minfs_client::{Error, Moment, Operation, Outcome, Reason, Session};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::attributes::now;
use crate::errno::{PAUSE, Result, errno};
use crate::file::OpenFile;
use crate::fs::{Fs, locked};
use crate::requests::processes::process_of;
use crate::servers::replay::Replay;

/// Once a file has been open for this long, the mount pins it, so that the servers keep the file even if it is deleted.
/// Most files are closed sooner, which saves that request.
const PIN_AFTER: Duration = Duration::from_secs(1);

/// The longest time that is assumed to pass between the lookup of a file and its `open`.
const OPEN_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
enum Link {
    #[default]
    Opening,
    Open(Session),
    /// There is no session, and changes fail with this errno.
    Refused(Errno),
}

#[derive(Default)]
pub(crate) struct Sessions {
    link: watch::Sender<Link>,
    /// The processes that lost a lock with an earlier session. Their changes fail until they close the locked file.
    lost_locks: Mutex<Vec<(u32, Weak<OpenFile>)>>,
}

impl Sessions {
    /// Returns the mount's session, or `None` if there is none or it is known to have ended.
    pub(crate) fn current(&self) -> Option<Session> {
        match &*self.link.borrow() {
            Link::Open(session) if !session.has_ended() => Some(session.clone()),
            Link::Open(_) | Link::Opening | Link::Refused(_) => None,
        }
    }

    /// Waits for an open session, for a change by the thread `pid`. Fails with `EIO` if that process has lost a lock.
    pub(crate) async fn of(&self, pid: u32) -> Result<Session> {
        let mut link = self.link.subscribe();
        loop {
            let seen = link.borrow_and_update().clone();
            match seen {
                Link::Refused(errno) => return Err(errno),
                Link::Open(session) if !session.has_ended() => {
                    return (!self.has_lost_lock(pid)).then_some(session).ok_or(Errno::EIO);
                }
                Link::Open(_) | Link::Opening => link.changed().await.map_err(|_| Errno::EIO)?,
            }
        }
    }

    fn has_lost_lock(&self, thread: u32) -> bool {
        let mut lost = locked(&self.lost_locks);
        lost.retain(|(_, open)| open.strong_count() > 0);
        !lost.is_empty() && process_of(thread).is_some_and(|pid| lost.iter().any(|(loser, _)| *loser == pid))
    }

    /// Sends a change on behalf of the thread `pid`, and waits for its outcome.
    pub(crate) async fn change(
        &self,
        pid: u32,
        (operation, expected): (Operation, Expected),
        time: Time,
    ) -> Result<Outcome> {
        loop {
            match self
                .of(pid)
                .await?
                .change_if(expected, operation.clone(), time)
                .await
            {
                // The change was neither applied nor reported as done, so it is safe to retry in the next session.
                Err(error) if error.reason() == Some(Reason::SessionEnded) => (),
                outcome => return outcome.map_err(errno),
            }
        }
    }

    /// Makes all further changes through this mount fail with `errno`. Returns the session that was open, if any.
    pub(crate) fn refuse(&self, errno: Errno) -> Option<Session> {
        let session = self.current();
        self.link.send_replace(Link::Refused(errno));
        session
    }
}

impl Fs {
    /// Opens the mount's first session. If the servers refuse, the mount stays read-only until a later attempt
    /// succeeds.
    pub(crate) async fn open_first_session(&self) -> Result<(), Error> {
        match self.open_session(&mut None).await {
            Err(error) if !error.is_user_mistake() => return Err(error),
            Err(error) => log::warn!("the mount is read-only until it gets a session: {error}"),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Opens a session, and runs `replay` in it before any program can use it. If the servers refuse a session, the
    /// changes of `replay` are lost.
    async fn open_session(&self, replay: &mut Option<Replay>) -> Result<(), Error> {
        let opened = Session::open(&self.client(Moment::PRESENT)).await;
        let link = match &opened {
            Ok(session) => {
                log::info!("session {} is open", session.id());
                self.metrics.sessions.inc();
                if let Some(replay) = replay.take() {
                    Box::pin(replay.run(session)).await;
                }
                Link::Open(session.clone())
            }
            Err(Error::Denied(_)) => Link::Refused(Errno::EACCES),
            Err(error) if error.is_user_mistake() => Link::Refused(Errno::EROFS),
            Err(error) => return Err(error.clone()),
        };
        *replay = None;
        self.sessions.link.send_replace(link);
        opened.map(drop)
    }

    /// Maintains the session, and replaces it whenever it ends. Never returns.
    pub(crate) async fn keep_session(self: Arc<Self>, description: String) {
        let mut replay = None;
        loop {
            let link = self.sessions.link.borrow().clone();
            if let Link::Open(session) = link {
                tokio::select! {
                    () = session.ended() => (),
                    () = self.keep_pins(&session) => (),
                    () = self.leases.follow(&session, &description) => (),
                }
                log::warn!(
                    "session {} has ended: its locks and the buffered writes of open files are lost",
                    session.id()
                );
                replay = Some(self.end_queue()).filter(|replay| !replay.is_empty());
                for file in self.all_files() {
                    locked(&self.sessions.lost_locks).extend(file.lose_locks());
                    file.seal(&self);
                }
                self.sessions.link.send_replace(Link::Opening);
            }
            if let Err(error) = self.open_session(&mut replay).await {
                log::debug!("no session: {error}");
                sleep(PAUSE * 4).await;
            }
        }
    }

    /// Regularly pins the files that stay open, and then tells the servers that they need not keep other deleted files
    /// for this mount. Never returns.
    async fn keep_pins(&self, session: &Session) {
        loop {
            if let Some(opened_before) = Instant::now().checked_sub(PIN_AFTER) {
                let files = self.all_files().into_iter();
                let pins =
                    files.filter_map(|file| Some(session.change(file.pin(session, opened_before)?, now())));
                for refusal in join_all(pins).await.into_iter().filter_map(Result::err) {
                    log::debug!("a file is not pinned: {refusal}");
                }
                session.acknowledge(opened_before.checked_sub(OPEN_WITHIN).unwrap_or(opened_before));
            }
            sleep(PAUSE).await;
        }
    }
}
