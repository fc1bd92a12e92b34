//! Handles `RequireEncryption`, which makes encryption at rest mandatory or optional. It can be required only while all
//! servers encrypt. If a server runs without encryption afterwards, it is drained (a DataServer) or stops (a
//! MetaServer).

use minfs_proto::admin::{RequireEncryptionRequest, RequireEncryptionResponse};
use minfs_state::domain::command::{Refusal, UpkeepOp};
use minfs_state::domain::tables::ReadTables;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;
use crate::raft_node::membership::requests::MemberRequest;

pub(super) async fn require(
    backend: &Backend,
    call: &Call,
    RequireEncryptionRequest { required }: RequireEncryptionRequest,
) -> Result<RequireEncryptionResponse, Failure> {
    backend.confirm_leadership(call).await?;
    let state = &backend.scanner.state;
    if state.read(|view| view.counters())?.encryption_required == required {
        return Ok(RequireEncryptionResponse {});
    }
    if required {
        backend
            .neighbours
            .membership
            .ask(call, MemberRequest::CheckEncryption)
            .await?;
        let reports = backend.neighbours.registry.reports(call).await?;
        super::check_complete(&reports)?;
        let plain = reports.listed().filter(|it| it.encryption.is_none());
        let plain = Vec::from_iter(plain.map(|it| it.id.as_str())).join(", ");
        if !plain.is_empty() {
            return Err(Refusal::about_servers(format!(
                "these DataServers report no encryption: {plain}. Convert them with `minfs encrypt`, or drain and forget them"
            ))
            .into());
        }
    }
    backend
        .propose(call, UpkeepOp::RequireEncryption(required))
        .await?;
    Ok(RequireEncryptionResponse {})
}
