//! Names the subject of each request for the audit log: a path, a server or a user. The handler of a new request type
//! does not compile until the type is listed here.

use minfs_proto::admin::change_data_server_request::Change;
use minfs_proto::{admin, dfs, v1};

/// Names the subject of a request for the audit log. The text must never contain a secret.
pub(crate) trait About {
    /// Returns a path, or the name of a server or user. An empty string stands for the whole cluster.
    fn about(&self) -> String;
}

/// Formats the path of a request's target in a human-readable form.
pub(crate) fn path_of(target: Option<&v1::Target>) -> String {
    match target {
        Some(v1::Target { directory: 0, path }) => path.clone(),
        Some(v1::Target { directory, path }) => format!("{path} in directory {directory}"),
        None => String::new(),
    }
}

macro_rules! about {
    ($($request:ty: $this:ident => $about:expr;)*) => {
        $(impl About for $request {
            fn about(&self) -> String {
                let $this = self;
                $about
            }
        })*
    };
}

about! {
    dfs::CreateNodeRequest: it => it.path.clone();
    dfs::DeleteNodeRequest: it => it.path.clone();
    dfs::GetNodeInfoRequest: it => it.path.clone();
    dfs::ListDirectoryRequest: it => it.path.clone();
    dfs::GetBlockLocationsRequest: it => it.path.clone();
    dfs::FinalizeWriteRequest: it => it.path.clone();
    dfs::GetReplicationInfoRequest: it => it.path.clone();
    dfs::GetClusterInfoRequest: _it => String::new();
    dfs::GetLeaderRequest: _it => String::new();
    dfs::HeartbeatRequest: it => it.data_server_id.clone();
    admin::OfferBlocksRequest: it => it.data_server.clone();
    admin::ReportBlocksRequest: it => {
        let heartbeat: Result<dfs::HeartbeatRequest, _> = prost::Message::decode(&it.heartbeat[..]);
        heartbeat.unwrap_or_default().data_server_id
    };
    // Each operation in this request gets its own entry in the audit log.
    v1::ChangeRequest: _it => String::new();
    v1::SessionRequest: _it => String::new();
    v1::RenewSessionRequest: it => format!("session {}", it.session);
    v1::StatRequest: it => path_of(it.target.as_ref());
    v1::ListRequest: it => path_of(it.target.as_ref());
    v1::ListObjectsRequest: it => path_of(it.target.as_ref());
    v1::StatVersionRequest: it => format!("{}/{}", path_of(it.bucket.as_ref()), it.key);
    v1::LocateRequest: it => path_of(it.target.as_ref());
    v1::LocateEachRequest: it => path_of(it.files.first().and_then(|file| file.target.as_ref()));
    v1::LocatePageRequest: it => path_of(it.target.as_ref());
    v1::Block: it => format!("block {}", it.id);
    v1::HistoryRequest: it => path_of(it.target.as_ref());
    v1::PlanErasureRequest: it => path_of(it.targets.first());
    v1::MeasureHistoryRequest: it => path_of(it.target.as_ref());
    v1::TimelineRequest: it => path_of(it.target.as_ref());
    v1::ListSnapshotsRequest: _it => String::new();
    v1::WatchRequest: it => path_of(it.target.as_ref());
    admin::GetNodeStatusRequest: _it => String::new();
    admin::ReportConditionRequest: _it => String::new();
    admin::VerifyStateRequest: _it => String::new();
    admin::ReadStateRequest: _it => String::new();
    admin::CheckFilesRequest: it => it.path.clone();
    admin::GetMetricsRequest: _it => String::new();
    admin::GetFaultToleranceRequest: _it => String::new();
    admin::GetErasureCodingRequest: _it => String::new();
    admin::SetErasureCodingRequest: it => it.scheme.clone();
    admin::RequireEncryptionRequest: it => it.required.to_string();
    admin::SetPastReplicasRequest: it => it.path.clone();
    admin::GetUpkeepRequest: _it => String::new();
    admin::AllowMassDeleteRequest: _it => String::new();
    admin::AdmitDataServerRequest: it => it.data_server.clone();
    admin::ChangeMembersRequest: it => match (it.remove.as_str(), it.add.as_str()) {
        (removed, "") => format!("without {removed}"),
        ("", added) => format!("with {added}"),
        (removed, added) => format!("{added} for {removed}"),
    };
    admin::ChangeDataServerRequest: it => match &it.change {
        Some(Change::Drain(drain)) => format!("{}: drain {drain}", it.data_server),
        Some(Change::MaintenanceMs(ms)) => format!("{}: maintenance for {ms} ms", it.data_server),
        Some(Change::Forget(loses_blocks)) => format!("{}: forget, also its last replicas: {loses_blocks}", it.data_server),
        None => it.data_server.clone(),
    };
    admin::CheckStopRequest: it => it.node.clone();
    admin::ChangeUserRequest: it => it.change.as_ref().map_or(String::new(), |change| change.user.clone());
    admin::ListUsersRequest: _it => String::new();
    admin::AddKeyRequest: it => it.user.clone();
    admin::FindUsersRequest: it => it.explain.clone();
    admin::CheckKeyRequest: it => it.id.clone();
    admin::SetSignOnRulesRequest: _it => String::new();
    admin::SignInRequest: _it => String::new();
    admin::SignOutRequest: it => it.session.as_ref().map_or(String::new(), |session| session.user.clone());
    admin::FollowStateRequest: _it => String::new();
    admin::ReportFollowerRequest: _it => String::new();
    admin::GetKeyRequest: it => it.id.clone();
    admin::GetBlockSizesRequest: _it => String::new();
    admin::LocateBlocksRequest: _it => String::new();
    admin::PlaceLostBlocksRequest: _it => String::new();
    admin::SealBlockRequest: it => format!("block {}", it.block_id);
    admin::DiscardReplicaRequest: it => format!("block {} on {}", it.block_id, it.data_server);
    admin::ListMountsRequest: _it => String::new();
    admin::EndMountRequest: it => format!("session {}", it.id);
    admin::ListBackupsRequest: _it => String::new();
}
