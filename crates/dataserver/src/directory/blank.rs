//! Tracks whether the data directory is *blank*: it contains no blocks, and no cluster has accepted it yet.
//!
//! A blank directory may really be the mount point of a disk that is not mounted. Only the leader can detect that,
//! because it already knows the DataServer's id or address. So heartbeats report that the directory is blank, and in
//! that case the leader rejects them until an operator admits the DataServer.
//!
//! Invariant: a blank directory accepts no blocks, even though clients may still hold allocations for the DataServer
//! that ran at this address.

use std::io;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// How long a write to an empty data directory waits for the leader to accept or reject this DataServer's first
/// heartbeat.
const FIRST_ANSWER: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    Unanswered,
    Waiting,
    #[default]
    Accepted,
}

/// A shared flag that tells whether the data directory is blank (empty and not yet accepted). The default is not blank.
#[derive(Debug, Clone, Default)]
pub(crate) struct Blank(watch::Sender<State>);

impl Blank {
    pub fn new(is_blank: bool) -> Blank {
        Blank(watch::Sender::new(if is_blank {
            State::Unanswered
        } else {
            State::Accepted
        }))
    }

    pub fn is_blank(&self) -> bool {
        *self.0.borrow() != State::Accepted
    }

    /// Records that the leader did not accept a heartbeat, so that writes stop waiting and fail.
    pub fn refuse(&self) {
        if self.is_blank() {
            self.0.send_replace(State::Waiting);
        }
    }

    /// Records that the leader accepted a heartbeat, and that the cluster's id is stored in the directory.
    pub fn accept(&self) {
        self.0.send_replace(State::Accepted);
    }

    /// Fails with [`io::ErrorKind::ReadOnlyFilesystem`] if the data directory is empty and no cluster has accepted it.
    /// Waits briefly for the reply to the first heartbeat.
    pub async fn check(&self) -> io::Result<()> {
        if !self.is_blank() {
            return Ok(());
        }
        let mut state = self.0.subscribe();
        drop(timeout(FIRST_ANSWER, state.wait_for(|state| *state != State::Unanswered)).await);
        if self.is_blank() {
            return Err(io::Error::new(
                io::ErrorKind::ReadOnlyFilesystem,
                "the data directory is empty, and the cluster has not accepted it: is its disk mounted?",
            ));
        }
        Ok(())
    }
}
