//! Defines the right that each RPC requires. [`rule_of`] is the table, and `docs/reference/access-control.md` presents
//! it for users.
//!
//! A new RPC does not compile until it is added here. [`guard`](super::access::guard) enforces the rules that need only an
//! identity or a right on `/`. A right on a particular path is checked against the same state that serves the request:
//! for a change when it is applied, and for a read by a [`Reader`].

use minfs_proto::Rpc;
use minfs_proto::ids::InodeId;
use minfs_raft::clock::Clock;
use minfs_state::domain::access::rights::{Access, Demand};
use minfs_state::domain::command::{Subject, Target};
use minfs_state::domain::state::Right;
use minfs_state::storage::tables::StateView;

use super::scanner::ScanError;

/// The requirement that a caller must meet to use an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// No identity is required. Clients use these RPCs to discover the cluster.
    Anybody,
    /// The caller must be a user, but needs no particular right.
    User,
    /// The caller needs the right to read at the path, or somewhere below it. In the second case, only the directories
    /// that lead to the readable part are shown.
    See,
    /// The caller needs the right to read at the path.
    Read,
    /// The required rights depend on the operation, and are checked when its command is applied.
    Change,
    /// The caller must be a DataServer, and may speak only for itself.
    DataServer,
    /// The caller must be a gateway.
    Gateway,
    /// The caller must be a server of the cluster, or have the right to administer `/`. Each node answers from its own
    /// state, without needing a leader.
    Status,
    /// The caller needs the right to administer `/`.
    Inspect,
    /// The caller needs the right to back up `/`, or to administer it.
    Backup,
    /// The caller needs the right to administer `/`, and the call is written to the audit log.
    Command,
}

/// Returns the requirement for calling `rpc`.
pub(super) fn rule_of(rpc: Rpc) -> Rule {
    match rpc {
        Rpc::GetLeader | Rpc::GetClusterInfo => Rule::Anybody,
        // These RPCs are deprecated, and always fail.
        Rpc::SyncWAL | Rpc::RequestWALSync => Rule::Anybody,
        Rpc::Heartbeat | Rpc::ReportBlocks | Rpc::OfferBlocks => Rule::DataServer,
        Rpc::CreateNode | Rpc::DeleteNode | Rpc::FinalizeWrite | Rpc::Change => Rule::Change,
        Rpc::GetNodeInfo | Rpc::ListDirectory | Rpc::Stat | Rpc::List | Rpc::Timeline => Rule::See,
        // If the call allocates blocks, the right to write is checked when the allocation is applied.
        Rpc::GetBlockLocations => Rule::Read,
        Rpc::GetReplicationInfo
        | Rpc::Locate
        | Rpc::LocateEach
        | Rpc::LocatePage
        | Rpc::History
        | Rpc::MeasureHistory
        | Rpc::Watch
        | Rpc::ListObjects
        | Rpc::ListVersions
        | Rpc::StatVersion => Rule::Read,
        // The caller's old ticket determines whether the new one also allows writing.
        Rpc::RenewTicket => Rule::Read,
        // The search checks the right to administer each path.
        Rpc::PlanErasure => Rule::Read,
        Rpc::ChangeInSession => Rule::Change,
        // The handler checks that the session belongs to this user.
        Rpc::RenewSession => Rule::User,
        Rpc::LocatePatched => Rule::DataServer,
        Rpc::ListSnapshots | Rpc::ListUsers | Rpc::FindUsers => Rule::User,
        Rpc::ChangeUser | Rpc::AddKey | Rpc::SetPastReplicas => Rule::Change,
        Rpc::GetKey | Rpc::CheckKey | Rpc::SetSignOnRules | Rpc::SignIn => Rule::Gateway,
        Rpc::GetNodeStatus | Rpc::ReportCondition | Rpc::GetMetrics | Rpc::GetBlockSizes => Rule::Status,
        // The console of an open cluster has no certificate, so it does not count as a gateway.
        Rpc::SignOut => Rule::Status,
        Rpc::CheckFiles
        | Rpc::GetUpkeep
        | Rpc::GetFaultTolerance
        | Rpc::GetErasureCoding
        | Rpc::CheckStop
        | Rpc::ListBackups
        | Rpc::ListMounts => Rule::Inspect,
        Rpc::FollowState | Rpc::ReportFollower | Rpc::LocateBlocks => Rule::Backup,
        Rpc::VerifyState
        | Rpc::EndMount
        | Rpc::ReadState
        | Rpc::PlaceLostBlocks
        | Rpc::DiscardReplica
        | Rpc::SealBlock
        | Rpc::AllowMassDelete
        | Rpc::SetErasureCoding
        | Rpc::RequireEncryption
        | Rpc::AdmitDataServer
        | Rpc::ChangeMembers
        | Rpc::ChangeDataServer => Rule::Command,
    }
}

/// The caller of a read, and the rule that the read must satisfy.
#[derive(Clone, Debug)]
pub(super) struct Reader {
    pub subject: Subject,
    pub rule: Rule,
    pub clock: Clock,
}

impl Reader {
    /// Looks up the caller's rights in `view`, the same transaction that serves the read.
    pub fn look(&self, view: &StateView<'_>) -> Result<ReadAccess, ScanError> {
        let now_ms = self.clock.unix_ms();
        let access = Access::of(view, &self.subject, now_ms)??;
        let rule = self.rule;
        Ok(ReadAccess { access, now_ms, rule })
    }

    /// Checks the caller's right on `name` in `directory`. Streams repeat this for each page, because rights can be
    /// revoked while a stream is open.
    pub fn check(
        &self,
        view: &StateView<'_>,
        directory: InodeId,
        name: &str,
        target: &Target,
    ) -> Result<(), ScanError> {
        let look = self.look(view)?;
        Ok(look.demand().check(view, (directory, name), None, target)??)
    }
}

/// The rights of a caller, as of one read transaction.
pub(super) struct ReadAccess {
    pub access: Access,
    /// The cluster's time at which the rights were looked up, in Unix milliseconds.
    pub now_ms: i64,
    rule: Rule,
}

impl ReadAccess {
    /// Returns the right that the call requires on its path.
    pub fn demand(&self) -> Demand<'_> {
        match self.rule {
            Rule::See => self.access.to_see(),
            _ => self.access.to(Right::Read),
        }
    }
}
