//! Which right each call needs: [`rule_of`] is the table, and `docs/reference/access-control.md` has it for people.
//!
//! A new call must be added here before it compiles. [`guard`](super::guard) checks what needs only an identity, or a right at
//! the root. What needs a right at a path is checked with the state that answers: changes where they are applied, and reads
//! with a [`Reader`].

use minfs_proto::Rpc;
use minfs_proto::ids::InodeId;
use minfs_state::domain::access::rights::{Access, Demand};
use minfs_state::domain::command::{Subject, Target};
use minfs_state::domain::state::Right;
use minfs_state::storage::tables::StateView;

use super::scanner::ScanError;
use crate::unix_ms;

/// What a call needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Nothing: clients find the cluster with it.
    Anybody,
    /// To be a user.
    User,
    /// To read at the path, or below it: then only the way there is shown.
    See,
    /// To read at the path.
    Read,
    /// What the operation needs, where it is applied.
    Change,
    /// To be the DataServer itself.
    DataServer,
    /// To be a gateway.
    Gateway,
    /// To be a server of the cluster, or to administer the root. Every node answers by its own state.
    Status,
    /// To administer the root.
    Inspect,
    /// The same. It goes into the record.
    Command,
}

/// The table.
pub(super) fn rule_of(rpc: Rpc) -> Rule {
    match rpc {
        Rpc::GetLeader | Rpc::GetClusterInfo => Rule::Anybody,
        // They do nothing any more.
        Rpc::SyncWAL | Rpc::RequestWALSync => Rule::Anybody,
        Rpc::Heartbeat | Rpc::ReportBlocks => Rule::DataServer,
        Rpc::CreateNode | Rpc::DeleteNode | Rpc::FinalizeWrite | Rpc::Change => Rule::Change,
        Rpc::GetNodeInfo | Rpc::ListDirectory | Rpc::Stat | Rpc::List => Rule::See,
        // New blocks need the right to write, where they are allocated.
        Rpc::GetBlockLocations => Rule::Read,
        Rpc::GetReplicationInfo
        | Rpc::Locate
        | Rpc::LocateEach
        | Rpc::LocatePage
        | Rpc::History
        | Rpc::Watch
        | Rpc::ListObjects
        | Rpc::ListVersions
        | Rpc::StatVersion => Rule::Read,
        // The old ticket shows what is allowed.
        Rpc::RenewTicket => Rule::Read,
        Rpc::ChangeInSession => Rule::Change,
        // The session must be the user's own.
        Rpc::RenewSession => Rule::User,
        Rpc::LocatePatched => Rule::DataServer,
        Rpc::ListSnapshots | Rpc::ListUsers => Rule::User,
        Rpc::ChangeUser | Rpc::AddKey | Rpc::SetPastReplicas => Rule::Change,
        Rpc::GetKey => Rule::Gateway,
        Rpc::GetNodeStatus | Rpc::ReportCondition | Rpc::GetMetrics | Rpc::GetBlockSizes => Rule::Status,
        Rpc::CheckFiles
        | Rpc::GetUpkeep
        | Rpc::GetFaultTolerance
        | Rpc::GetErasureCoding
        | Rpc::CheckStop
        | Rpc::LocateBlocks
        | Rpc::ListBackups
        | Rpc::ListMounts => Rule::Inspect,
        Rpc::VerifyState
        | Rpc::EndMount
        | Rpc::ReadState
        | Rpc::PlaceLostBlocks
        | Rpc::DiscardReplica
        | Rpc::AllowMassDelete
        | Rpc::SetErasureCoding
        | Rpc::RequireEncryption
        | Rpc::AdmitDataServer
        | Rpc::ChangeMembers
        | Rpc::ChangeDataServer => Rule::Command,
    }
}

/// Whose rights count for a read, and what it needs.
#[derive(Clone, Debug)]
pub(super) struct Reader {
    pub subject: Subject,
    pub rule: Rule,
}

impl Reader {
    /// What may be read, by the state that answers.
    pub fn look(&self, view: &StateView<'_>) -> Result<Look, ScanError> {
        let access = Access::of(view, &self.subject, unix_ms())??;
        let rule = self.rule;
        Ok(Look { access, rule })
    }

    /// Checks again what was allowed before: rights may be taken away while an answer is under way.
    pub fn check(
        &self,
        view: &StateView<'_>,
        directory: InodeId,
        name: &str,
        target: &Target,
    ) -> Result<(), ScanError> {
        let look = self.look(view)?;
        match look.demand().is_met(view, directory, name, None)? {
            true => Ok(()),
            false => Err(look.demand().refusal(target).into()),
        }
    }
}

/// What may be read in one transaction.
pub(super) struct Look {
    pub access: Access,
    rule: Rule,
}

impl Look {
    /// What the call needs at its path.
    pub fn demand(&self) -> Demand<'_> {
        match self.rule {
            Rule::See => self.access.to_see(),
            _ => self.access.to(Right::Read),
        }
    }
}
