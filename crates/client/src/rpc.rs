//! The MetaServers' unary gRPC calls, each wrapped in the client's retry loop.
//!
//! The body of an `async fn` is compiled again in each crate that polls it. These functions return boxed futures, so
//! gRPC and protobuf are compiled once, here, and the methods of [`Client`] that call them stay small.
//!
//! tonic's generated clients compile the whole path of a call again for each pair of message types. So all calls here
//! hide their types from tonic, and share one path.

use std::any::Any;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt};
use minfs_proto::transport::codec::ContractCodec;
use minfs_proto::{Rpc, admin, dfs, v1};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;

use super::Result;
use super::client::Client;
use super::meta_servers::retry::OperationKind;

/// A request of any type, as the function that encodes it.
type AnyRequest = Arc<dyn Fn(&mut EncodeBuf<'_>) + Send + Sync>;
type AnyAnswer = Box<dyn Any + Send + Sync>;

/// The codec of all calls. It holds the function that decodes the answer of one call.
#[derive(Clone, Copy)]
struct AnyCodec(fn(&mut DecodeBuf<'_>) -> std::result::Result<Option<AnyAnswer>, Status>);

impl Codec for AnyCodec {
    type Encode = AnyRequest;
    type Decode = AnyAnswer;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for AnyCodec {
    type Item = AnyRequest;
    type Error = Status;

    fn encode(&mut self, request: AnyRequest, buf: &mut EncodeBuf<'_>) -> std::result::Result<(), Status> {
        request(buf);
        Ok(())
    }
}

impl Decoder for AnyCodec {
    type Item = AnyAnswer;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> std::result::Result<Option<AnyAnswer>, Status> {
        self.0(buf)
    }
}

#[inline(never)]
fn call_any(
    client: &Client,
    kind: OperationKind,
    rpc: Rpc,
    request: AnyRequest,
    codec: AnyCodec,
) -> BoxFuture<'_, Result<AnyAnswer>> {
    let answer = client.call(kind, request, move |server, request| {
        let mut grpc = server.grpc();
        Box::pin(async move {
            let not_ready = |error| Status::unknown(format!("Service was not ready: {error}"));
            grpc.ready().await.map_err(not_ready)?;
            grpc.unary(request, PathAndQuery::from_static(rpc.path()), codec)
                .await
        })
    });
    Box::pin(answer)
}

pub(super) fn call<Q, A>(
    client: &Client,
    kind: OperationKind,
    rpc: Rpc,
    request: Q,
) -> BoxFuture<'_, Result<A>>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let request: AnyRequest = Arc::new(move |buf| minfs_proto::transport::codec::encode(&request, buf));
    let codec = AnyCodec(|buf| {
        let answer = ContractCodec::<Q, A>::default().decoder().decode(buf)?;
        Ok(answer.map(|answer| Box::new(answer) as AnyAnswer))
    });
    call_any(client, kind, rpc, request, codec)
        .map(|answer| Ok(*answer?.downcast().expect("the codec decodes this type")))
        .boxed()
}

macro_rules! calls {
    ($($kind:ident $method:ident($request:ty) -> $answer:ty = $rpc:ident;)*) => {$(
        pub(super) fn $method(client: &Client, request: $request) -> BoxFuture<'_, Result<$answer>> {
            call(client, OperationKind::$kind, Rpc::$rpc, request)
        }
    )*};
}

// A call that does no harm when it is repeated counts as a read.
calls! {
    Write change(v1::ChangeRequest) -> v1::ChangeResponse = Change;
    Read stat(v1::StatRequest) -> v1::Node = Stat;
    Read locate_page(v1::LocatePageRequest) -> v1::LocatePageResponse = LocatePage;
    Read renew_ticket(v1::Block) -> v1::Block = RenewTicket;
    Read locate_patched(v1::Block) -> v1::Block = LocatePatched;
    Read renew_session(v1::RenewSessionRequest) -> v1::RenewSessionResponse = RenewSession;
    Read list_objects(v1::ListObjectsRequest) -> v1::ListObjectsResponse = ListObjects;
    Read list_versions(v1::ListObjectsRequest) -> v1::ListVersionsResponse = ListVersions;
    Read stat_version(v1::StatVersionRequest) -> v1::ObjectVersion = StatVersion;
    Read list_snapshots(v1::ListSnapshotsRequest) -> v1::ListSnapshotsResponse = ListSnapshots;

    Read get_node_info(dfs::GetNodeInfoRequest) -> dfs::GetNodeInfoResponse = GetNodeInfo;
    Read list_directory(dfs::ListDirectoryRequest) -> dfs::ListDirectoryResponse = ListDirectory;
    Read get_block_locations(dfs::GetBlockLocationsRequest) -> dfs::GetBlockLocationsResponse = GetBlockLocations;
    Read get_cluster_info(dfs::GetClusterInfoRequest) -> dfs::GetClusterInfoResponse = GetClusterInfo;
    Read get_replication_info(dfs::GetReplicationInfoRequest) -> dfs::GetReplicationInfoResponse = GetReplicationInfo;
    Read heartbeat(dfs::HeartbeatRequest) -> dfs::HeartbeatResponse = Heartbeat;
    Read report_blocks(admin::ReportBlocksRequest) -> admin::ReportBlocksResponse = ReportBlocks;
    Read offer_blocks(admin::OfferBlocksRequest) -> admin::OfferBlocksResponse = OfferBlocks;

    Read check_files(admin::CheckFilesRequest) -> admin::CheckFilesResponse = CheckFiles;
    Read get_fault_tolerance(admin::GetFaultToleranceRequest) -> admin::GetFaultToleranceResponse = GetFaultTolerance;
    Read get_erasure_coding(admin::GetErasureCodingRequest) -> admin::GetErasureCodingResponse = GetErasureCoding;
    Read set_erasure_coding(admin::SetErasureCodingRequest) -> admin::SetErasureCodingResponse = SetErasureCoding;
    Read require_encryption(admin::RequireEncryptionRequest) -> admin::RequireEncryptionResponse = RequireEncryption;
    Read set_past_replicas(admin::SetPastReplicasRequest) -> admin::SetPastReplicasResponse = SetPastReplicas;
    Read get_upkeep(admin::GetUpkeepRequest) -> admin::GetUpkeepResponse = GetUpkeep;
    Read get_block_sizes(admin::GetBlockSizesRequest) -> admin::GetBlockSizesResponse = GetBlockSizes;
    Read allow_mass_delete(admin::AllowMassDeleteRequest) -> admin::AllowMassDeleteResponse = AllowMassDelete;
    Read admit_data_server(admin::AdmitDataServerRequest) -> admin::AdmitDataServerResponse = AdmitDataServer;
    Read change_members(admin::ChangeMembersRequest) -> admin::ChangeMembersResponse = ChangeMembers;
    Read change_data_server(admin::ChangeDataServerRequest) -> admin::ChangeDataServerResponse = ChangeDataServer;
    Read check_stop(admin::CheckStopRequest) -> admin::CheckStopResponse = CheckStop;
    Write change_user(admin::ChangeUserRequest) -> admin::ChangeUserResponse = ChangeUser;
    Write add_key(admin::AddKeyRequest) -> admin::AddKeyResponse = AddKey;
    Read get_key(admin::GetKeyRequest) -> admin::GetKeyResponse = GetKey;
    Read find_users(admin::FindUsersRequest) -> admin::FindUsersResponse = FindUsers;
    Read check_key(admin::CheckKeyRequest) -> admin::CheckKeyResponse = CheckKey;
    Read set_sign_on_rules(admin::SetSignOnRulesRequest) -> admin::SetSignOnRulesResponse = SetSignOnRules;
    Read sign_in(admin::SignInRequest) -> admin::SignInResponse = SignIn;
    Read sign_out(admin::SignOutRequest) -> admin::SignOutResponse = SignOut;
    Read locate_blocks(admin::LocateBlocksRequest) -> admin::LocateBlocksResponse = LocateBlocks;
    Read seal_block(admin::SealBlockRequest) -> admin::SealBlockResponse = SealBlock;
    Read discard_replica(admin::DiscardReplicaRequest) -> admin::DiscardReplicaResponse = DiscardReplica;
    Read place_lost_blocks(admin::PlaceLostBlocksRequest) -> admin::PlaceLostBlocksResponse = PlaceLostBlocks;
    Read list_mounts(admin::ListMountsRequest) -> admin::ListMountsResponse = ListMounts;
    Write end_mount(admin::EndMountRequest) -> admin::EndMountResponse = EndMount;
    Read list_backups(admin::ListBackupsRequest) -> admin::ListBackupsResponse = ListBackups;
}
