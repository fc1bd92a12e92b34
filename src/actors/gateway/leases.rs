//! Lets a request wait for the leases that are in its way. Any node does that, by its own state.
//!
//! Invariant: a request that waits in vain is answered "try again" within its time, and has changed nothing.

use std::time::{Duration, Instant};

use minfs_leases::{Need, table};
use minfs_proto::ids::InodeId;
use minfs_proto::limits::MAX_OPERATIONS;
use minfs_state::domain::command::{Op, Outcome, UpkeepOp};
use minfs_state::domain::mounts::claims::Leases;
use minfs_state::domain::state::{Right, SessionId};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{StateReader, StorageError};

use super::call::Call;
use super::neighbours::RaftNodeClient;
use super::rights::Look;
use super::slow::Wait;
use super::status::Failure;

/// A recall is repeated after this time, so that its back-off goes on.
const REPEAT: Duration = Duration::from_millis(500);

/// The pauses between two looks at the state grow from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(25));

/// The answer when the time is over.
pub(super) const TRY_AGAIN: Failure =
    Failure::NotReady("a mount has not given back its lease yet: try again");

/// See the module.
#[derive(Clone)]
pub(super) struct Recaller {
    pub state: StateReader,
    pub raft_node: RaftNodeClient,
}

impl Recaller {
    /// Proposes a command until no lease is in its way. The steps of a session never wait here: its mount sends them again.
    pub async fn propose(&self, call: &Call, op: &Op) -> Result<Outcome, Failure> {
        let is_special = op.snapshots_the_present() || op.restricted_user().is_some();
        if is_special && self.state.read(|view| view.counters())?.sessions > 0 {
            return Box::pin(self.propose_among_mounts(call, op)).await;
        }
        self.until_applied(call, op).await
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

    /// Mounts queue changes that their programs regard as done. So a snapshot recalls their write leases first, or it would miss those
    /// changes. A snapshot of an earlier moment cannot have them in any case. A command that takes a right away is answered when the
    /// user's mounts have dropped their caches.
    async fn propose_among_mounts(&self, call: &Call, op: &Op) -> Result<Outcome, Failure> {
        if op.snapshots_the_present() && self.may_administer(call)? {
            self.raft_node.await_read(call).await?;
            self.recall(call, vec![call.snapshot_of()], Need::Flush).await?;
        }
        let outcome = self.until_applied(call, op).await?;
        // It has happened, so its outcome must get out.
        if let Some(user) = op.restricted_user()
            && self.raft_node.await_read(call).await.is_ok()
        {
            while let Ok(false) = self.wait(call, |view| has_no_recall(view, user)).await {}
        }
        Ok(outcome)
    }

    fn may_administer(&self, call: &Call) -> Result<bool, StorageError> {
        let may = |look: Look| look.access.check_path(Right::Administer, "/").is_ok();
        self.state
            .read(|view| Ok(call.reader().look(view).is_ok_and(may)))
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
            };
            // The client's request id belongs to its own command.
            let own = Call::within(call.deadline);
            self.raft_node
                .propose(&own, recall)
                .await
                .map_err(|_| TRY_AGAIN)?;
            is_done = self.wait(call, is_free).await?;
        }
        Ok(())
    }

    /// Returns whether `fact` came true within [`REPEAT`].
    async fn wait(
        &self,
        call: &Call,
        fact: impl Fn(&StateView<'_>) -> Result<bool, StorageError>,
    ) -> Result<bool, Failure> {
        let (_waiting, began) = (call.waits.begin(Wait::Lease), Instant::now());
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
