//! The *contract* with old clients: the gRPC service in `metaserver.proto`, which the Java SDK and the Go DataServer
//! call without modification.
//!
//! `MetaService` below passes each RPC to the module for its topic: `namespace`, `blocks` (with `overwrites`),
//! `replication` or `cluster`. A secured cluster has a separate port for old clients, and `old_clients` translates the
//! addresses in the answers on that port. The service also receives the heartbeats and block reports of all
//! DataServers, old and new, and passes them to `heartbeats`.

use std::sync::Arc;

use minfs_proto::admin::reports_server::Reports;
use minfs_proto::admin::{OfferBlocksRequest, OfferBlocksResponse};
use minfs_proto::admin::{ReportBlocksRequest, ReportBlocksResponse};
use minfs_proto::dfs::meta_server_service_server::MetaServerService;
use minfs_proto::dfs::*;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::backend::Backend;
use super::reports::heartbeats;
use super::status::{Failure, status_of};

mod blocks;
mod cluster;
mod namespace;
mod old_clients;
mod overwrites;
mod replication;

/// The service for clients and DataServers.
#[derive(Clone)]
pub(super) struct MetaService(pub(super) Arc<Backend>);

#[tonic::async_trait]
impl MetaServerService for MetaService {
    async fn create_node(
        &self,
        request: Request<CreateNodeRequest>,
    ) -> Result<Response<SimpleResponse>, Status> {
        self.0.dispatch(request, namespace::create).await
    }

    async fn delete_node(
        &self,
        request: Request<DeleteNodeRequest>,
    ) -> Result<Response<SimpleResponse>, Status> {
        self.0.dispatch(request, namespace::delete).await
    }

    async fn get_node_info(
        &self,
        request: Request<GetNodeInfoRequest>,
    ) -> Result<Response<GetNodeInfoResponse>, Status> {
        let (call, message) = self.0.accept(request);
        let answer = namespace::stat(&self.0, &call, message).await;
        self.0.respond_encoded(&call, answer)
    }

    async fn list_directory(
        &self,
        request: Request<ListDirectoryRequest>,
    ) -> Result<Response<ListDirectoryResponse>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond_encoded(&call, namespace::list(&self.0, &call, message).await)
    }

    async fn get_block_locations(
        &self,
        request: Request<GetBlockLocationsRequest>,
    ) -> Result<Response<GetBlockLocationsResponse>, Status> {
        let (call, message) = self.0.accept(request);
        let answer = blocks::locate_or_allocate(&self.0, &call, message).await;
        self.0.respond_encoded(&call, answer)
    }

    async fn finalize_write(
        &self,
        request: Request<FinalizeWriteRequest>,
    ) -> Result<Response<SimpleResponse>, Status> {
        self.0.dispatch(request, blocks::finalize).await
    }

    async fn get_replication_info(
        &self,
        request: Request<GetReplicationInfoRequest>,
    ) -> Result<Response<GetReplicationInfoResponse>, Status> {
        let (call, message) = self.0.accept(request);
        let answer = replication::info(&self.0, &call, message).await;
        self.0.respond_encoded(&call, answer)
    }

    async fn get_cluster_info(
        &self,
        request: Request<GetClusterInfoRequest>,
    ) -> Result<Response<GetClusterInfoResponse>, Status> {
        let (call, message) = self.0.accept(request);
        let answer = cluster::info(&self.0, &call, message).await;
        old_clients::respond(&self.0, &call, answer)
    }

    async fn get_leader(
        &self,
        request: Request<GetLeaderRequest>,
    ) -> Result<Response<GetLeaderResponse>, Status> {
        let (call, _) = self.0.accept(request);
        let answer = cluster::get_leader(&self.0, &call).await;
        old_clients::respond(&self.0, &call, Ok(answer))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let (call, message) = self.0.accept(request);
        let answer = heartbeats::receive(&self.0, &call, message).await;
        old_clients::respond(&self.0, &call, answer)
    }

    /// Fails without reading the stream: some old clients send entries of another type.
    async fn sync_wal(&self, _: Request<Streaming<LogEntry>>) -> Result<Response<SimpleResponse>, Status> {
        Err(status_of(Failure::Deprecated, None))
    }

    type RequestWALSyncStream = BoxStream<LogEntry>;

    async fn request_wal_sync(
        &self,
        _: Request<RequestWalSyncRequest>,
    ) -> Result<Response<Self::RequestWALSyncStream>, Status> {
        Err(status_of(Failure::Deprecated, None))
    }
}

#[tonic::async_trait]
impl Reports for MetaService {
    async fn report_blocks(
        &self,
        request: Request<ReportBlocksRequest>,
    ) -> Result<Response<ReportBlocksResponse>, Status> {
        let (call, message) = self.0.accept(request);
        let answer = heartbeats::receive_changes(&self.0, &call, message).await;
        old_clients::respond(&self.0, &call, answer)
    }

    async fn offer_blocks(
        &self,
        request: Request<OfferBlocksRequest>,
    ) -> Result<Response<OfferBlocksResponse>, Status> {
        self.0
            .dispatch(request, super::reports::offers::offer_blocks)
            .await
    }
}
