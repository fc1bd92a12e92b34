//! A blank data directory: one without blocks that no cluster has accepted yet.
//!
//! It may be the mount point of a disk that is not mounted. Only the leader can tell: it knows the id or the address from
//! before. So the heartbeats say that the directory is blank, and the leader refuses them until an operator admits it.
//!
//! Invariant: a blank directory takes no block. Clients may still have allocations for the DataServer that was here.

use std::io;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// How long a write waits for the answer to the first heartbeat.
const FIRST_ANSWER: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    Unanswered,
    Waiting,
    #[default]
    Accepted,
}

/// Whether the data directory is blank. Clones share that. By default it is not.
#[derive(Debug, Clone, Default)]
pub(super) struct Blank(watch::Sender<State>);

impl Blank {
    pub fn new(is_blank: bool) -> Blank {
        Blank(watch::Sender::new(match is_blank {
            true => State::Unanswered,
            false => State::Accepted,
        }))
    }

    pub fn is_blank(&self) -> bool {
        *self.0.borrow() != State::Accepted
    }

    /// A heartbeat was not accepted.
    pub fn refuse(&self) {
        if self.is_blank() {
            self.0.send_replace(State::Waiting);
        }
    }

    /// A heartbeat was accepted, and the directory names its cluster.
    pub fn accept(&self) {
        self.0.send_replace(State::Accepted);
    }

    /// Fails with [`io::ErrorKind::ReadOnlyFilesystem`] if the directory is blank.
    pub async fn check(&self) -> io::Result<()> {
        if !self.is_blank() {
            return Ok(());
        }
        let mut state = self.0.subscribe();
        drop(timeout(FIRST_ANSWER, state.wait_for(|state| *state != State::Unanswered)).await);
        match self.is_blank() {
            true => Err(io::Error::new(
                io::ErrorKind::ReadOnlyFilesystem,
                "the data directory is empty, and the cluster has not accepted it: is its disk mounted?",
            )),
            false => Ok(()),
        }
    }
}
