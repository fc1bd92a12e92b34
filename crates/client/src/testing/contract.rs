//! The test MetaServers' service of the old contract. It reads files and directories as the first MinFS server (Go)
//! does, with its faults: no MD5, DataServers at `0.0.0.0`, and surplus blocks after a longer file was replaced.

use minfs_proto::dfs::meta_server_service_server::MetaServerService;
use minfs_proto::dfs::*;
use minfs_proto::refusals;
use minfs_proto::v1::{Kind, Node};
use tonic::{Request, Response, Status};

use super::state::State;
use super::{Answer, Handler};

fn stat_info(path: &str, node: &Node) -> StatInfo {
    let kind = match node.kind() {
        Kind::Directory => FileType::Directory,
        Kind::File | Kind::Symlink => FileType::File,
    };
    StatInfo {
        path: path.to_owned(),
        size: node.size as i64,
        mtime: node.mtime_ms,
        r#type: kind.into(),
        ..StatInfo::default()
    }
}

fn blocks_of(state: &State, path: &str) -> Result<Vec<BlockLocations>, Status> {
    let mut blocks = state.find(&path.into(), 0, true)?.1.blocks;
    let earlier = state.past.get(path).into_iter().flatten();
    for past in earlier {
        let left_over = past.entry.blocks.iter().skip(blocks.len()).cloned();
        blocks.extend(left_over.collect::<Vec<_>>());
    }
    let blocks = blocks.into_iter().map(|block| BlockLocations {
        block_id: block.id,
        locations: { block.locations.iter() }
            .map(|addr| addr.replace("127.0.0.1", "0.0.0.0"))
            .collect(),
        ..BlockLocations::default()
    });
    Ok(blocks.collect())
}

fn not_for_clients_of_today<T>() -> Answer<T> {
    Err(Status::unimplemented("changes are for minfs.v1"))
}

#[tonic::async_trait]
impl MetaServerService for Handler {
    async fn create_node(&self, _: Request<CreateNodeRequest>) -> Answer<SimpleResponse> {
        not_for_clients_of_today()
    }

    async fn delete_node(&self, _: Request<DeleteNodeRequest>) -> Answer<SimpleResponse> {
        not_for_clients_of_today()
    }

    async fn finalize_write(&self, _: Request<FinalizeWriteRequest>) -> Answer<SimpleResponse> {
        not_for_clients_of_today()
    }

    async fn get_node_info(&self, request: Request<GetNodeInfoRequest>) -> Answer<GetNodeInfoResponse> {
        let path = &request.get_ref().path;
        self.enter("GetNodeInfo", path, request.metadata()).await?;
        let (_, found) = self.cluster.state().find(&path.into(), 0, true)?;
        let stat_info = Some(stat_info(path, &found.node));
        Ok(Response::new(GetNodeInfoResponse { stat_info }))
    }

    async fn list_directory(&self, request: Request<ListDirectoryRequest>) -> Answer<ListDirectoryResponse> {
        let path = &request.get_ref().path;
        self.enter("ListDirectory", path, request.metadata()).await?;
        let nodes = self.cluster.state().list(&path.into(), 0)?;
        let child = |node: &Node| stat_info(&format!("{}/{}", path.trim_end_matches('/'), node.name), node);
        let nodes = nodes.iter().map(child).collect();
        Ok(Response::new(ListDirectoryResponse { nodes }))
    }

    async fn get_block_locations(
        &self,
        request: Request<GetBlockLocationsRequest>,
    ) -> Answer<GetBlockLocationsResponse> {
        let asked = request.get_ref();
        self.enter("GetBlockLocations", &asked.path, request.metadata())
            .await?;
        if asked.size != 0 {
            return not_for_clients_of_today();
        }
        Ok(Response::new(GetBlockLocationsResponse {
            block_locations: blocks_of(&self.cluster.state(), &asked.path)?,
            ..GetBlockLocationsResponse::default()
        }))
    }

    async fn get_cluster_info(
        &self,
        request: Request<GetClusterInfoRequest>,
    ) -> Answer<GetClusterInfoResponse> {
        self.enter("GetClusterInfo", "", request.metadata()).await?;
        let cluster_info = Some(self.cluster.state().cluster.clone());
        Ok(Response::new(GetClusterInfoResponse { cluster_info }))
    }

    async fn get_replication_info(
        &self,
        request: Request<GetReplicationInfoRequest>,
    ) -> Answer<GetReplicationInfoResponse> {
        self.enter("GetReplicationInfo", &request.get_ref().path, request.metadata())
            .await?;
        let (state, path) = (self.cluster.state(), &request.get_ref().path);
        let found = state.entries.get(path.trim_end_matches('/'));
        if found.is_some_and(|found| found.node.kind() == Kind::Directory) {
            return Err(refusals::not_a_file(path).into());
        }
        Ok(Response::new(state.replication_info.clone()))
    }

    async fn heartbeat(&self, _: Request<HeartbeatRequest>) -> Answer<HeartbeatResponse> {
        Ok(Response::new(HeartbeatResponse::default()))
    }

    async fn get_leader(&self, request: Request<GetLeaderRequest>) -> Answer<GetLeaderResponse> {
        self.enter("GetLeader", "", request.metadata()).await?;
        let state = self.cluster.state();
        let followers = state.cluster.slave_meta_server.clone();
        Ok(Response::new(GetLeaderResponse {
            leader: state.leader.clone(),
            followers,
        }))
    }

    async fn sync_wal(&self, _: Request<tonic::Streaming<LogEntry>>) -> Answer<SimpleResponse> {
        Err(Status::unimplemented("deprecated"))
    }

    type RequestWALSyncStream = tokio_stream::Empty<Result<LogEntry, Status>>;

    async fn request_wal_sync(
        &self,
        _: Request<RequestWalSyncRequest>,
    ) -> Answer<Self::RequestWALSyncStream> {
        Err(Status::unimplemented("deprecated"))
    }
}
