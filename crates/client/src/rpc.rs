//! The MetaServers' unary gRPC calls, each wrapped in the client's retry loop.
//!
//! The body of an `async fn` is compiled again in each crate that polls it. These functions return boxed futures, so
//! gRPC and protobuf are compiled once, here, and the methods of [`Client`] that call them stay small.

use futures::future::BoxFuture;
use minfs_proto::{admin, dfs, v1};

use super::Result;
use super::client::Client;
use super::retry::OperationKind;

macro_rules! calls {
    ($($kind:ident $service:ident.$method:ident($request:ty) -> $answer:ty;)*) => {$(
        pub(super) fn $method(client: &Client, request: $request) -> BoxFuture<'_, Result<$answer>> {
            Box::pin(client.call(OperationKind::$kind, request, |server, request| {
                Box::pin(async move { server.$service().$method(request).await })
            }))
        }
    )*};
}

// A call that does no harm when it is repeated counts as a read.
calls! {
    Write files.change(v1::ChangeRequest) -> v1::ChangeResponse;
    Read files.stat(v1::StatRequest) -> v1::Node;
    Read files.locate_page(v1::LocatePageRequest) -> v1::LocatePageResponse;
    Read files.renew_ticket(v1::Block) -> v1::Block;
    Read files.locate_patched(v1::Block) -> v1::Block;
    Read files.renew_session(v1::RenewSessionRequest) -> v1::RenewSessionResponse;
    Read files.list_objects(v1::ListObjectsRequest) -> v1::ListObjectsResponse;
    Read files.list_versions(v1::ListObjectsRequest) -> v1::ListVersionsResponse;
    Read files.stat_version(v1::StatVersionRequest) -> v1::ObjectVersion;
    Read files.list_snapshots(v1::ListSnapshotsRequest) -> v1::ListSnapshotsResponse;

    Read meta.get_node_info(dfs::GetNodeInfoRequest) -> dfs::GetNodeInfoResponse;
    Read meta.list_directory(dfs::ListDirectoryRequest) -> dfs::ListDirectoryResponse;
    Read meta.get_block_locations(dfs::GetBlockLocationsRequest) -> dfs::GetBlockLocationsResponse;
    Read meta.get_cluster_info(dfs::GetClusterInfoRequest) -> dfs::GetClusterInfoResponse;
    Read meta.get_replication_info(dfs::GetReplicationInfoRequest) -> dfs::GetReplicationInfoResponse;
    Read meta.heartbeat(dfs::HeartbeatRequest) -> dfs::HeartbeatResponse;
    Read reports.report_blocks(admin::ReportBlocksRequest) -> admin::ReportBlocksResponse;

    Read admin.check_files(admin::CheckFilesRequest) -> admin::CheckFilesResponse;
    Read admin.get_fault_tolerance(admin::GetFaultToleranceRequest) -> admin::GetFaultToleranceResponse;
    Read admin.get_erasure_coding(admin::GetErasureCodingRequest) -> admin::GetErasureCodingResponse;
    Read admin.set_erasure_coding(admin::SetErasureCodingRequest) -> admin::SetErasureCodingResponse;
    Read admin.require_encryption(admin::RequireEncryptionRequest) -> admin::RequireEncryptionResponse;
    Read admin.set_past_replicas(admin::SetPastReplicasRequest) -> admin::SetPastReplicasResponse;
    Read admin.get_upkeep(admin::GetUpkeepRequest) -> admin::GetUpkeepResponse;
    Read admin.get_block_sizes(admin::GetBlockSizesRequest) -> admin::GetBlockSizesResponse;
    Read admin.allow_mass_delete(admin::AllowMassDeleteRequest) -> admin::AllowMassDeleteResponse;
    Read admin.admit_data_server(admin::AdmitDataServerRequest) -> admin::AdmitDataServerResponse;
    Read admin.change_members(admin::ChangeMembersRequest) -> admin::ChangeMembersResponse;
    Read admin.change_data_server(admin::ChangeDataServerRequest) -> admin::ChangeDataServerResponse;
    Read admin.check_stop(admin::CheckStopRequest) -> admin::CheckStopResponse;
    Write admin.change_user(admin::ChangeUserRequest) -> admin::ChangeUserResponse;
    Read admin.list_users(admin::ListUsersRequest) -> admin::ListUsersResponse;
    Write admin.add_key(admin::AddKeyRequest) -> admin::AddKeyResponse;
    Read admin.get_key(admin::GetKeyRequest) -> admin::GetKeyResponse;
    Read admin.locate_blocks(admin::LocateBlocksRequest) -> admin::LocateBlocksResponse;
    Read admin.discard_replica(admin::DiscardReplicaRequest) -> admin::DiscardReplicaResponse;
    Read admin.place_lost_blocks(admin::PlaceLostBlocksRequest) -> admin::PlaceLostBlocksResponse;
    Read admin.list_mounts(admin::ListMountsRequest) -> admin::ListMountsResponse;
    Write admin.end_mount(admin::EndMountRequest) -> admin::EndMountResponse;
    Read admin.list_backups(admin::ListBackupsRequest) -> admin::ListBackupsResponse;
}
