//! Makes a request wait until mounts have given back the leases that conflict with it.
//!
//! # The problem
//!
//! A mount with a read lease on a directory answers from its cache. A mount with a write lease also queues changes that
//! its programs already regard as done. So another client must not change the directory while a mount has either lease,
//! and must not even read it while a mount has a write lease.
//!
//! # The idea
//!
//! Leases and their *recalls* (requests to give a lease back) are records in the replicated state. So any node can wait
//! for a lease by polling its own state, and a change of leader loses nothing. For example, a client deletes `/d/f`
//! while mount M has a read lease on `/d`:
//!
//! 1. The gateway proposes the delete. Applying it finds M's lease, so the file stays. The lease is marked as recalled,
//!    and the outcome is `Outcome::Leased`.
//! 2. M always has a `RenewSession` call waiting at the leader (`files::sessions`). That call returns with the recall.
//! 3. M drops its cache of `/d`, and gives the lease back in a command of its own.
//! 4. The gateway sees that the lease is gone, and proposes the delete again. This time it succeeds.
//!
//! A read is not a command, so it cannot mark a lease as recalled. Instead, the `Scanner` notes the write leases that
//! the read ran into, and `Recaller::recall` proposes `RecallLeases` for them. The read is then repeated.
//!
//! If M does not respond, the leader's scheduler revokes the lease once M can no longer be relying on it.
//! `docs/design/leases.md` describes the whole protocol.
//!
//! # Invariant
//!
//! If the lease is not given back in time, the request fails with "try again" before its deadline, and the blocked
//! command has changed no file.
//!
//! # The trade-off
//!
//! A conflict costs extra log entries and a round trip to the mount. In return, mounts can cache and queue without ever
//! showing outdated data.

use std::time::{Duration, Instant};

use minfs_leases::{Need, table};
use minfs_proto::ids::InodeId;
use minfs_proto::limits::MAX_OPERATIONS;
use minfs_raft::clock::Clock;
use minfs_state::domain::command::{Op, Outcome, UpkeepOp};
use minfs_state::domain::mounts::claims::Leases;
use minfs_state::domain::state::{Right, SessionId};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{StateReader, StorageError};

use super::call::Call;
use super::neighbours::RaftNodeClient;
use super::rights::ReadAccess;
use super::slow::Wait;
use super::status::Failure;

/// A request that is still waiting for a mount's lease recalls the lease again after this time. That extends the
/// back-off during which the directory gets no new lease.
const REPEAT: Duration = Duration::from_millis(500);

/// The shortest and the longest pause between two polls of the state. The pause grows while a request waits.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(25));

/// The error for a request that runs out of time while it waits for a lease.
pub(super) const TRY_AGAIN: Failure =
    Failure::NotReady("a mount has not given back its lease yet: try again");

/// Recalls the leases that conflict with a request, and waits until mounts have given them back.
#[derive(Clone)]
pub(super) struct Recaller {
    pub state: StateReader,
    pub clock: Clock,
    pub raft_node: RaftNodeClient,
}

impl Recaller {
    /// Proposes a command, and proposes it again for as long as a lease blocks it. The operations of a mount's session
    /// never wait here, because the mount resends blocked operations itself.
    pub async fn propose(&self, call: &Call, op: &Op) -> Result<Outcome, Failure> {
        let is_special = op.snapshots_the_present() || op.restricted_user().is_some();
        if is_special && self.state.read(|view| view.counters())?.sessions > 0 {
            return Box::pin(self.propose_among_mounts(call, op)).await;
        }
        self.until_applied(call, op).await
    }

    /// Gives the mounts a moment to commit their queued changes. A mount that does not answer loses nothing.
    pub async fn ask_mounts_to_flush(&self, call: &Call) -> Result<(), Failure> {
        self.raft_node.await_read(call).await?;
        let is_done = |view: &StateView<'_>| {
            Ok(!table::may_return(
                &Leases(view),
                self.clock.unix_ms(),
                (InodeId::ROOT.0, Need::Flush),
            )?)
        };
        let until = call.deadline.halfway();
        while Instant::now() < until && !self.state.read(is_done)? {
            // If the command fails, the mounts still send their queues by themselves meanwhile.
            let _ = self
                .raft_node
                .propose(&Call::within(call.deadline), UpkeepOp::AskMountsToFlush)
                .await;
            if self.wait(call, is_done).await.unwrap_or(true) {
                break;
            }
        }
        Ok(())
    }

    /// Gives the mount that has the write lease on `directory` a moment to return it. A mount that does not answer loses
    /// nothing.
    pub async fn ask_for(&self, call: &Call, directory: InodeId) -> Result<(), Failure> {
        let need = Need::Read;
        let is_done = |view: &StateView<'_>| {
            Ok(!table::may_return(
                &Leases(view),
                self.clock.unix_ms(),
                (directory.0, need),
            )?)
        };
        let mut has_ended = self.state.read(is_done)?;
        while !has_ended {
            let recall = UpkeepOp::RecallLeases {
                directories: vec![directory],
                need,
                is_soft: true,
            };
            let own = Call::within(call.deadline);
            self.raft_node
                .propose(&own, recall)
                .await
                .map_err(|_| TRY_AGAIN)?;
            has_ended = self.wait(call, is_done).await?;
        }
        Ok(())
    }

    async fn until_applied(&self, call: &Call, op: &Op) -> Result<Outcome, Failure> {
        loop {
            match self.raft_node.propose(call, op.clone()).await? {
                Outcome::Leased { directory, need } => {
                    Box::pin(self.wait(call, |view| is_free(view, &[directory], need))).await?
                }
                outcome => return Ok(outcome),
            };
        }
    }

    /// Proposes one of the two kinds of commands that need extra care while mounts exist.
    ///
    /// - A snapshot of the present. Mounts queue changes that their programs already regard as done. So their write
    ///   leases are recalled first, or the snapshot would miss those changes. A snapshot of an earlier moment cannot
    ///   contain them anyway.
    /// - A command that takes a right away from a user. It is answered only after that user's mounts have dropped their
    ///   caches.
    async fn propose_among_mounts(&self, call: &Call, op: &Op) -> Result<Outcome, Failure> {
        if op.snapshots_the_present() && self.may_administer(call)? {
            self.raft_node.await_read(call).await?;
            self.recall(call, vec![call.snapshot_of()], Need::Flush).await?;
        }
        let outcome = self.until_applied(call, op).await?;
        // The command is already applied, so return its outcome even if the following wait fails.
        if let Some(user) = op.restricted_user()
            && self.raft_node.await_read(call).await.is_ok()
        {
            while let Ok(false) = self.wait(call, |view| has_no_recall(view, user)).await {}
        }
        Ok(outcome)
    }

    fn may_administer(&self, call: &Call) -> Result<bool, StorageError> {
        let may = |look: ReadAccess| look.access.check_path(Right::Administer, "/").is_ok();
        self.state
            .read(|view| Ok(call.reader(&self.clock).look(view).is_ok_and(may)))
    }

    /// Recalls leases, and waits until they are gone.
    pub async fn recall(
        &self,
        call: &Call,
        mut directories: Vec<InodeId>,
        need: Need,
    ) -> Result<(), Failure> {
        directories.truncate(MAX_OPERATIONS);
        let is_free = |view: &StateView<'_>| is_free(view, &directories, need);
        let mut is_done = self.state.read(is_free)?;
        while !is_done {
            let recall = UpkeepOp::RecallLeases {
                directories: directories.clone(),
                need,
                is_soft: false,
            };
            // Use a separate call without the client's request id, which is reserved for the client's own command.
            let own = Call::within(call.deadline);
            self.raft_node
                .propose(&own, recall)
                .await
                .map_err(|_| TRY_AGAIN)?;
            is_done = self.wait(call, is_free).await?;
        }
        Ok(())
    }

    /// Polls the state until `fact` is true. Returns false if that takes longer than [`REPEAT`], and fails if the
    /// request runs out of time.
    async fn wait(
        &self,
        call: &Call,
        fact: impl Fn(&StateView<'_>) -> Result<bool, StorageError>,
    ) -> Result<bool, Failure> {
        let _waiting = call.waits.begin(Wait::Lease);
        let began = Instant::now();
        while began.elapsed() < REPEAT {
            tokio::time::sleep((began.elapsed() / 4).clamp(PAUSES.0, PAUSES.1)).await;
            if Instant::now() >= call.deadline.for_leases() {
                return Err(TRY_AGAIN);
            }
            if self.state.read(&fact)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn is_free(view: &StateView<'_>, directories: &[InodeId], need: Need) -> Result<bool, StorageError> {
    for directory in directories {
        if table::in_the_way(&Leases(view), 0, (directory.0, need))?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn has_no_recall(view: &StateView<'_>, user: &str) -> Result<bool, StorageError> {
    for recall in table::standing(&Leases(view))? {
        if recall.has_reads
            && view
                .session(SessionId(recall.session))?
                .is_some_and(|it| it.user == user)
        {
            return Ok(false);
        }
    }
    Ok(true)
}
