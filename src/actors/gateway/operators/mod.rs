//! The gRPC service `AdminService`, which the administrative `minfs` commands and the console call.
//!
//! Begin at `OperatorService` below. It answers the requests about this node itself, and passes the others to the
//! module for their topic. For example, `check_files` and `upkeep` report what only the leader knows, and `users`
//! manages users and their access keys.

use std::sync::Arc;

use minfs_proto::admin::admin_service_server::AdminService;
use minfs_proto::admin::{
    self, AddKeyRequest, AddKeyResponse, AdmitDataServerRequest, AdmitDataServerResponse,
    AllowMassDeleteRequest, AllowMassDeleteResponse, ChangeDataServerRequest, ChangeDataServerResponse,
    ChangeMembersRequest, ChangeMembersResponse, ChangeUserRequest, ChangeUserResponse, CheckFilesRequest,
    CheckFilesResponse, CheckStopRequest, CheckStopResponse, GetKeyRequest, GetKeyResponse,
    GetNodeStatusRequest, GetNodeStatusResponse, GetUpkeepRequest, GetUpkeepResponse, ListUsersRequest,
    ListUsersResponse, ReadStateRequest, ReadStateResponse, StateVerification, VerifyStateRequest,
    VerifyStateResponse,
};
use minfs_proto::cluster::state_hash::StateHash;
use minfs_proto::ids::InodeId;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::SessionId;
use minfs_state::domain::tables::ReadTables;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::backend::{Backend, check_complete};
use super::call::Call;
use super::rights::Rule;
use super::status::Failure;
use crate::auditor::messages::Verification;
use crate::raft_node::membership::requests::MemberRequest;
use crate::raft_node::messages::{MemberStatus, Role};
use crate::surveyor::messages::{ConditionReported, SiteReports};

mod backups;
mod block_sizes;
mod check_files;
mod check_stop;
mod data_servers;
mod delete_person;
mod encryption;
mod erasure;
mod find_users;
mod follow;
mod lost_blocks;
mod memberships;
mod mounts;
pub(super) mod new_users;
mod past_replicas;
mod read_state;
mod sign_on;
mod upkeep;
mod users;

/// The service for operators.
#[derive(Clone)]
pub(super) struct OperatorService(pub(super) Arc<Backend>);

#[tonic::async_trait]
impl AdminService for OperatorService {
    async fn get_node_status(
        &self,
        request: Request<GetNodeStatusRequest>,
    ) -> Result<Response<GetNodeStatusResponse>, Status> {
        let (call, _) = self.0.accept(request);
        self.0.respond(&call, node_status(&self.0, &call).await)
    }

    async fn report_condition(
        &self,
        request: Request<admin::ReportConditionRequest>,
    ) -> Result<Response<admin::ReportConditionResponse>, Status> {
        self.0.dispatch(request, report_condition).await
    }

    async fn get_metrics(
        &self,
        request: Request<admin::GetMetricsRequest>,
    ) -> Result<Response<admin::GetMetricsResponse>, Status> {
        let (call, _) = self.0.accept(request);
        let text = minfs_daemon::observability::metrics::text(&self.0.neighbours.monitor.metrics().await);
        self.0.respond(&call, Ok(admin::GetMetricsResponse { text }))
    }

    async fn verify_state(
        &self,
        request: Request<VerifyStateRequest>,
    ) -> Result<Response<VerifyStateResponse>, Status> {
        let (call, VerifyStateRequest { begin }) = self.0.accept(request);
        self.0.respond(&call, verify_state(&self.0, &call, begin).await)
    }

    type ReadStateStream = BoxStream<ReadStateResponse>;

    async fn read_state(
        &self,
        request: Request<ReadStateRequest>,
    ) -> Result<Response<Self::ReadStateStream>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond(&call, read_state::read_state(&self.0, &call, message).await)
    }

    type FollowStateStream = BoxStream<ReadStateResponse>;

    async fn follow_state(
        &self,
        request: Request<admin::FollowStateRequest>,
    ) -> Result<Response<Self::FollowStateStream>, Status> {
        let (mut call, message) = self.0.accept(request);
        // The audit log gets a line for each whole state, and none for the steps.
        if message.since_hash.is_empty() {
            call.requester.rule = Rule::Command;
        }
        self.0
            .respond(&call, follow::follow_state(&self.0, &call, message).await)
    }

    async fn report_follower(
        &self,
        request: Request<admin::ReportFollowerRequest>,
    ) -> Result<Response<admin::ReportFollowerResponse>, Status> {
        self.0.dispatch(request, follow::report_follower).await
    }

    async fn locate_blocks(
        &self,
        request: Request<admin::LocateBlocksRequest>,
    ) -> Result<Response<admin::LocateBlocksResponse>, Status> {
        self.0.dispatch(request, backups::locate_blocks).await
    }

    async fn list_backups(
        &self,
        request: Request<admin::ListBackupsRequest>,
    ) -> Result<Response<admin::ListBackupsResponse>, Status> {
        let (call, _) = self.0.accept(request);
        self.0
            .respond(&call, Ok(backups::list_backups(&self.0, &call).await))
    }

    async fn place_lost_blocks(
        &self,
        request: Request<admin::PlaceLostBlocksRequest>,
    ) -> Result<Response<admin::PlaceLostBlocksResponse>, Status> {
        self.0.dispatch(request, lost_blocks::place_lost_blocks).await
    }

    async fn change_user(
        &self,
        request: Request<ChangeUserRequest>,
    ) -> Result<Response<ChangeUserResponse>, Status> {
        self.0.dispatch(request, users::change_user).await
    }

    async fn list_users(
        &self,
        request: Request<ListUsersRequest>,
    ) -> Result<Response<ListUsersResponse>, Status> {
        let (call, _) = self.0.accept(request);
        self.0
            .respond(&call, find_users::list_users(&self.0, &call).await)
    }

    async fn add_key(&self, request: Request<AddKeyRequest>) -> Result<Response<AddKeyResponse>, Status> {
        self.0.dispatch(request, users::add_key).await
    }

    async fn get_key(&self, request: Request<GetKeyRequest>) -> Result<Response<GetKeyResponse>, Status> {
        self.0.dispatch(request, users::get_key).await
    }

    async fn find_users(
        &self,
        request: Request<admin::FindUsersRequest>,
    ) -> Result<Response<admin::FindUsersResponse>, Status> {
        self.0.dispatch(request, find_users::find_users).await
    }

    async fn check_key(
        &self,
        request: Request<admin::CheckKeyRequest>,
    ) -> Result<Response<admin::CheckKeyResponse>, Status> {
        self.0.dispatch(request, sign_on::check_key).await
    }

    async fn set_sign_on_rules(
        &self,
        request: Request<admin::SetSignOnRulesRequest>,
    ) -> Result<Response<admin::SetSignOnRulesResponse>, Status> {
        self.0.dispatch(request, sign_on::set_sign_on_rules).await
    }

    async fn sign_in(
        &self,
        request: Request<admin::SignInRequest>,
    ) -> Result<Response<admin::SignInResponse>, Status> {
        self.0.dispatch(request, sign_on::sign_in).await
    }

    async fn sign_out(
        &self,
        request: Request<admin::SignOutRequest>,
    ) -> Result<Response<admin::SignOutResponse>, Status> {
        self.0.dispatch(request, users::sign_out).await
    }

    async fn get_block_sizes(
        &self,
        request: Request<admin::GetBlockSizesRequest>,
    ) -> Result<Response<admin::GetBlockSizesResponse>, Status> {
        self.0.dispatch(request, block_sizes::block_sizes).await
    }

    async fn check_files(
        &self,
        request: Request<CheckFilesRequest>,
    ) -> Result<Response<CheckFilesResponse>, Status> {
        self.0.dispatch(request, check_files::check_files).await
    }

    async fn get_upkeep(
        &self,
        request: Request<GetUpkeepRequest>,
    ) -> Result<Response<GetUpkeepResponse>, Status> {
        let (call, _) = self.0.accept(request);
        self.0.respond(&call, upkeep::get_upkeep(&self.0, &call).await)
    }

    async fn get_fault_tolerance(
        &self,
        request: Request<admin::GetFaultToleranceRequest>,
    ) -> Result<Response<admin::GetFaultToleranceResponse>, Status> {
        let (call, _) = self.0.accept(request);
        self.0
            .respond(&call, upkeep::fault_tolerance(&self.0, &call).await)
    }

    async fn seal_block(
        &self,
        request: Request<admin::SealBlockRequest>,
    ) -> Result<Response<admin::SealBlockResponse>, Status> {
        self.0.dispatch(request, upkeep::seal_block).await
    }

    async fn discard_replica(
        &self,
        request: Request<admin::DiscardReplicaRequest>,
    ) -> Result<Response<admin::DiscardReplicaResponse>, Status> {
        self.0.dispatch(request, upkeep::discard_replica).await
    }

    async fn set_past_replicas(
        &self,
        request: Request<admin::SetPastReplicasRequest>,
    ) -> Result<Response<admin::SetPastReplicasResponse>, Status> {
        let (mut call, message) = self.0.accept(request);
        let answer = past_replicas::set_past_replicas(&self.0, &call, message).await;
        // This RPC needs a right only on its path, so its rule is not `Command`. Set that rule here so that `respond`
        // writes the call to the audit log.
        call.requester.rule = Rule::Command;
        self.0.respond(&call, answer)
    }

    async fn get_erasure_coding(
        &self,
        request: Request<admin::GetErasureCodingRequest>,
    ) -> Result<Response<admin::GetErasureCodingResponse>, Status> {
        self.0.dispatch(request, erasure::get).await
    }

    async fn require_encryption(
        &self,
        request: Request<admin::RequireEncryptionRequest>,
    ) -> Result<Response<admin::RequireEncryptionResponse>, Status> {
        self.0.dispatch(request, encryption::require).await
    }

    async fn set_erasure_coding(
        &self,
        request: Request<admin::SetErasureCodingRequest>,
    ) -> Result<Response<admin::SetErasureCodingResponse>, Status> {
        self.0.dispatch(request, erasure::set).await
    }

    async fn list_mounts(
        &self,
        request: Request<admin::ListMountsRequest>,
    ) -> Result<Response<admin::ListMountsResponse>, Status> {
        let (call, _) = self.0.accept(request);
        self.0.respond(&call, mounts::list(&self.0, &call).await)
    }

    async fn end_mount(
        &self,
        request: Request<admin::EndMountRequest>,
    ) -> Result<Response<admin::EndMountResponse>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond(&call, mounts::end(&self.0, &call, SessionId(message.id)).await)
    }

    async fn allow_mass_delete(
        &self,
        request: Request<AllowMassDeleteRequest>,
    ) -> Result<Response<AllowMassDeleteResponse>, Status> {
        let (call, _) = self.0.accept(request);
        self.0
            .respond(&call, upkeep::allow_mass_delete(&self.0, &call).await)
    }

    async fn admit_data_server(
        &self,
        request: Request<AdmitDataServerRequest>,
    ) -> Result<Response<AdmitDataServerResponse>, Status> {
        let (call, message) = self.0.accept(request);
        self.0.respond(
            &call,
            upkeep::admit_data_server(&self.0, &call, message.data_server).await,
        )
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersResponse>, Status> {
        self.0.dispatch(request, change_members).await
    }

    async fn change_data_server(
        &self,
        request: Request<ChangeDataServerRequest>,
    ) -> Result<Response<ChangeDataServerResponse>, Status> {
        self.0.dispatch(request, data_servers::change_data_server).await
    }

    async fn check_stop(
        &self,
        request: Request<CheckStopRequest>,
    ) -> Result<Response<CheckStopResponse>, Status> {
        self.0.dispatch(request, check_stop::check_stop).await
    }
}

async fn change_members(
    backend: &Backend,
    call: &Call,
    request: ChangeMembersRequest,
) -> Result<ChangeMembersResponse, Failure> {
    let ChangeMembersRequest { add, remove } = request;
    let change = match (add.is_empty(), remove.is_empty()) {
        (false, true) => MemberRequest::Add(add),
        (true, false) => MemberRequest::Remove(remove),
        (false, false) => MemberRequest::Replace {
            member: remove,
            with: add,
        },
        (true, true) => return Err(Refusal::invalid_argument("no MetaServer is named").into()),
    };
    backend.confirm_leadership(call).await?;
    backend.neighbours.membership.ask(call, change).await?;
    Ok(ChangeMembersResponse {})
}

async fn verify_state(backend: &Backend, call: &Call, begin: bool) -> Result<VerifyStateResponse, Failure> {
    let status = backend.neighbours.auditor.verify(call, begin).await?;
    Ok(VerifyStateResponse {
        begun: status.begun,
        records_so_far: status.records_so_far,
        last: status.last.map(verification),
        recent: status.recent.into_iter().map(state_hash).collect(),
    })
}

async fn report_condition(
    backend: &Backend,
    call: &Call,
    request: admin::ReportConditionRequest,
) -> Result<admin::ReportConditionResponse, Failure> {
    let report = ConditionReported {
        reporter: request.reporter,
        condition: request.condition.unwrap_or_default(),
    };
    backend.neighbours.surveyor.report_condition(call, report).await?;
    Ok(admin::ReportConditionResponse {})
}

async fn node_status(backend: &Backend, call: &Call) -> Result<GetNodeStatusResponse, Failure> {
    let status = backend.neighbours.raft_node.status(call).await?;
    let raft = status.raft;
    let state = &backend.scanner.state;
    let root = state.read(|view| view.directory(InodeId::ROOT))?;
    let old = backend.settings.security.old_clients.clone().unwrap_or_default();
    let SiteReports {
        mut condition,
        followers,
    } = backend.neighbours.surveyor.site_reports(call).await?;
    condition.problems.extend(backend.settings.at_rest.problems());
    condition.is_starting = backend.settings.port_beside.is_some() && condition.gateways.is_empty();
    let if_backups = |id: u32| backend.settings.backup_to.as_ref().map_or(0, |_| id);
    Ok(GetNodeStatusResponse {
        followers,
        uid: if_backups(rustix::process::geteuid().as_raw()),
        gid: if_backups(rustix::process::getegid().as_raw()),
        condition: Some(condition).filter(|it| *it != admin::Condition::default()),
        name: status.name,
        incarnation: raft.incarnation,
        cluster_id: status.cluster_id.unwrap_or_default(),
        role: role(raft.role).into(),
        term: raft.term,
        leader: raft.leader,
        last_log_index: raft.last_log,
        committed_index: raft.committed,
        applied_index: raft.applied,
        snapshot_index: raft.snapshot,
        purged_index: raft.purged,
        members: raft.members.into_iter().map(member).collect(),
        inodes: root.map_or(0, |root| root.totals.files + 1),
        state_bytes: state.bytes_on_disk(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_ms: u64::try_from(backend.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        free_space: status.space.measured.free,
        wanted_space: status.space.required,
        writes_refused: status.writes_refused.unwrap_or_default(),
        raft_addr: backend.settings.raft_addr.clone(),
        backup_to: backend.settings.backup_to.clone().unwrap_or_default(),
        open: backend.settings.security.open,
        legacy_networks: old.networks.iter().map(ToString::to_string).collect(),
        legacy_user: old.user,
        legacy_data_servers: old.data_servers,
        encryption: backend.settings.at_rest.status(),
    })
}

fn role(role: Role) -> admin::Role {
    match role {
        Role::Learner => admin::Role::Learner,
        Role::Follower => admin::Role::Follower,
        Role::Candidate => admin::Role::Candidate,
        Role::Leader => admin::Role::Leader,
    }
}

fn member(member: MemberStatus) -> admin::Member {
    admin::Member {
        name: member.name,
        incarnation: member.incarnation,
        raft_addr: member.raft_addr,
        grpc_addr: member.grpc_addr,
        voter: member.voter,
        matched_index: member.matched,
        leaving: member.leaving,
    }
}

fn state_hash((index, hash): (u64, StateHash)) -> admin::StateHash {
    admin::StateHash {
        index,
        hash: hash.to_bytes().to_vec(),
    }
}

fn verification(verification: Verification) -> StateVerification {
    let Verification {
        number,
        applied,
        found,
        took,
    } = verification;
    let index = applied.unwrap_or_default();
    let common = StateVerification {
        number,
        took_ms: took.as_millis() as u64,
        ..StateVerification::default()
    };
    match found {
        Ok(found) => StateVerification {
            recorded: Some(state_hash((index, found.recorded))),
            computed: found.computed.to_bytes().to_vec(),
            records: found.records,
            ..common
        },
        Err(problem) => StateVerification { problem, ..common },
    }
}
