//! Keeps a personal mount from hanging while its servers cannot be reached, as when a laptop has left the office.
//!
//! The servers answer a renewal of the session twice a second, so their silence shows an outage, and any answer ends
//! it. A request never fails only because it takes long.
//!
//! - After [`QUIET`], `stat` and `statfs` of the mount point get their last answers, and new changes are held back.
//! - After [`AWAY`], every call that needs a server fails with `EHOSTDOWN`. So does a call that has waited as long while
//!   the DataServers fail. No call fails while file content is moving, because that can delay the answers on a slow link.
//!
//! Invariant: only the program's wait ends. Buffered writes stay, and are sent when the servers return.

use std::sync::Mutex;
use std::time::Duration;

use fuser::{Errno, FileAttr};
use minfs_client::{Kind, Node};
use tokio::sync::{SetOnce, watch};
use tokio::time::{Instant, sleep};

use crate::attributes::attr_of;
use crate::errno::Result;
use crate::fs::{Fs, locked};
use crate::inodes::ROOT;
use crate::space::Space;

/// The mount option that lets a personal mount start without its servers.
pub(crate) const BACKGROUND: &str = "bg";

const QUIET: Duration = Duration::from_millis(1200);

/// This outlasts the election of a leader, the restart of a server, and a change of the Wi-Fi network.
const AWAY: Duration = Duration::from_secs(15);

/// The time that a call gets even during an outage, because it may wait for the kernel, and not for a server.
const GRACE: Duration = Duration::from_millis(100);

/// When a personal mount last heard from its servers, and what they said about its root.
pub(crate) struct Contact {
    /// The time of the last answer. It is set once the mount knows its root. The clock stands still while a laptop sleeps.
    pub(crate) heard: SetOnce<watch::Receiver<Instant>>,
    /// The error of calls that get no answer. It is not `EHOSTDOWN` if the servers refuse to start the mount.
    pub(crate) error: Mutex<Errno>,
    pub(crate) root: Mutex<FileAttr>,
    pub(crate) space: Mutex<Space>,
}

impl Contact {
    pub(crate) fn new() -> Self {
        let directory = Node {
            kind: Kind::Directory.into(),
            ..Node::default()
        };
        Contact {
            heard: SetOnce::new(),
            error: Mutex::new(Errno::EHOSTDOWN),
            root: Mutex::new(attr_of(ROOT, &directory)),
            space: Mutex::default(),
        }
    }

    fn silence(&self) -> Duration {
        self.heard.get().map_or(Duration::MAX, |at| at.borrow().elapsed())
    }

    /// Completes when a waiting call should fail, and returns its error. `transfers` returns the times since file content
    /// last moved, and since a transfer last failed.
    pub(crate) async fn until_away(&self, transfers: impl Fn() -> (Duration, Duration)) -> Errno {
        let began = Instant::now();
        loop {
            sleep(GRACE).await;
            let (since_moved, since_failed) = transfers();
            let is_stuck = began.elapsed() >= AWAY && since_failed < AWAY;
            if since_moved >= AWAY && (is_stuck || self.silence() >= AWAY) {
                return *locked(&self.error);
            }
        }
    }

    /// Waits until a request may begin. None may before the mount knows its root. A change also waits during an outage,
    /// because once it is sent, it may take effect long after its call has failed.
    pub(crate) async fn admit(&self, is_change: bool) {
        let mut heard = self.heard.wait().await.clone();
        // This cannot fail, because the mount's client has the sender.
        let _ = heard.wait_for(|at| !is_change || at.elapsed() < QUIET).await;
    }

    /// Runs `work`. Returns `None` instead once the servers are silent, or if they refuse the person's key.
    pub(crate) async fn unless_quiet<T>(&self, work: impl Future<Output = Result<T>>) -> Option<Result<T>> {
        let quiet = async {
            while self.silence() < QUIET {
                sleep(QUIET.saturating_sub(self.silence())).await;
            }
        };
        tokio::select! {
            biased;
            () = quiet => None,
            done = work => (!matches!(done, Err(Errno::EACCES))).then_some(done),
        }
    }
}

impl Fs {
    /// Asks the servers regularly, for a personal mount of the past, which has no session to renew. Never returns.
    pub(crate) async fn keep_contact(&self) {
        while self.contact.is_some() {
            let _ = self.transfers.client().stat(&self.path).await;
            sleep(QUIET / 3).await;
        }
        std::future::pending().await
    }

    /// Runs `work` for the inode `number`. For the root of a personal mount, keeps the result in `last`, and returns the
    /// last result while the servers are silent.
    pub(crate) async fn or_last<T: Copy>(
        &self,
        number: u64,
        last: fn(&Contact) -> &Mutex<T>,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let Some(contact) = self.contact.as_ref().filter(|_| number == ROOT) else {
            return work.await;
        };
        if let Some(fresh) = contact.unless_quiet(Box::pin(work)).await {
            return fresh.inspect(|fresh| *locked(last(contact)) = *fresh);
        }
        Ok(*locked(last(contact)))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_silence_ends_a_wait() {
        let contact = Contact::new();
        assert_eq!(contact.admit(false).now_or_never(), None);
        let began = Instant::now();
        let (answered, heard) = watch::channel(began);
        contact.heard.set(heard).unwrap();
        let answers = async {
            for _ in 0..=100 {
                answered.send_replace(Instant::now());
                sleep(Duration::from_secs(1)).await;
                assert_eq!(contact.admit(true).now_or_never(), Some(()));
            }
        };
        tokio::join!(answers, contact.until_away(|| (Duration::MAX, Duration::MAX)));
        assert_eq!(began.elapsed(), Duration::from_secs(100) + AWAY);
        assert_eq!(
            [false, true].map(|is_change| contact.admit(is_change).now_or_never()),
            [Some(()), None]
        );
        assert_eq!(contact.unless_quiet(async { Ok(1) }).await, None);

        let began = Instant::now();
        contact
            .until_away(|| (began.elapsed().saturating_sub(AWAY), Duration::ZERO))
            .await;
        assert_eq!(began.elapsed(), 2 * AWAY, "content moved in the first half");
    }
}
