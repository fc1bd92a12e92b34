//! Helpers for tests of DataServers: a MetaServer that receives heartbeats and gives orders, and clients that
//! write and read blocks.

#![allow(dead_code)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use prost::Message;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::codegen::BoxStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use minfs_proto::admin::admin_service_server::{AdminService, AdminServiceServer};
use minfs_proto::admin::reports_server::{Reports, ReportsServer};
use minfs_proto::admin::*;
use minfs_proto::data::reports::{BlockChanges, digest_of};
use minfs_proto::data::shards::Trailer;
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::dfs::meta_server_service_server::{MetaServerService, MetaServerServiceServer};
use minfs_proto::dfs::write_block_request::Content;
use minfs_proto::dfs::*;
use minfs_proto::ids::BlockId;
use minfs_proto::v1;
use minfs_proto::v1::file_system_server::{FileSystem, FileSystemServer};

use crate::block_store::{BlockStore, CHUNK, Checksums};

/// The maximum time that a test waits for a condition. Only a failing test waits that long.
pub const EVENTUALLY: Duration = Duration::from_mins(1);

/// Calls `fact` until it returns a value.
pub async fn until<T>(what: &str, mut fact: impl AsyncFnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = fact().await {
            return found;
        }
        assert!(begun.elapsed() < EVENTUALLY, "not within {EVENTUALLY:?}: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until `fact` is true.
pub async fn eventually(what: &str, mut fact: impl AsyncFnMut() -> bool) {
    until(what, async || fact().await.then_some(())).await;
}

/// The received heartbeats and the prepared answers of a test MetaServer.
#[derive(Debug, Default)]
pub struct MetaServerState {
    /// All accepted heartbeats.
    pub heartbeats: Vec<(Instant, HeartbeatRequest)>,
    /// The blocks that each DataServer has reported.
    lists: BTreeMap<String, BlockList>,
    /// The copy and delete orders to send, each with the id of the DataServer that receives it in its next heartbeat
    /// response.
    pub orders: Vec<(String, Command)>,
    pub cluster_id: String,
    /// The blocks whose write has ended.
    pub written: Vec<u64>,
    /// The blocks that are sealed right after the next question about them.
    pub being_sealed: Vec<u64>,
    sealed: Vec<u64>,
    /// If set, this server acts as a follower and rejects heartbeats. The inner value is the leader's address to
    /// redirect to, if any.
    pub refers_to: Option<Option<String>>,
}

impl MetaServerState {
    fn last_heartbeat(&self, id: &str) -> Option<HeartbeatRequest> {
        let mut heartbeats = self.heartbeats.iter().rev();
        heartbeats
            .find(|(_, beat)| beat.data_server_id == id)
            .map(|(_, beat)| beat.clone())
    }
}

/// What a test MetaServer knows about the blocks of one DataServer.
#[derive(Debug, Default)]
struct BlockList {
    /// For each block, whether it is damaged.
    blocks: BTreeMap<u64, bool>,
    /// Whether `blocks` matches the digest in the last report.
    is_in_step: bool,
}

impl BlockList {
    /// Applies a report. Returns where the DataServer must go on listing its blocks, if this list is incomplete.
    fn apply(&mut self, changes: BlockChanges) -> Option<u64> {
        if let Some(page) = &changes.page {
            self.blocks.retain(|block, _| !page.contains(block));
        }
        for block in changes.gone {
            self.blocks.remove(&block);
        }
        self.blocks
            .extend(changes.good.into_iter().map(|block| (block, false)));
        self.blocks
            .extend(changes.corrupt.into_iter().map(|block| (block, true)));
        let digests = self
            .blocks
            .iter()
            .map(|(block, is_damaged)| digest_of(*block, *is_damaged));
        self.is_in_step = digests.fold(0, u64::wrapping_add) == changes.digest;
        if self.is_in_step {
            return None;
        }
        Some(changes.page.map_or(0, |page| page.end().wrapping_add(1)))
    }

    fn is(&self, good: &[u64], corrupt: &[u64]) -> bool {
        let good = good.iter().map(|block| (*block, false));
        let corrupt = corrupt.iter().map(|block| (*block, true));
        self.is_in_step && self.blocks == good.chain(corrupt).collect()
    }
}

/// A test MetaServer with its own port. Dropping it acts like `kill -9`.
pub struct MetaServer {
    pub addr: String,
    state: Arc<Mutex<MetaServerState>>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl MetaServer {
    pub fn start() -> MetaServer {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let state = Arc::<Mutex<MetaServerState>>::default();
        let services = tonic::transport::Server::builder()
            .add_service(MetaServerServiceServer::new(Handler(state.clone())))
            .add_service(ReportsServer::new(Handler(state.clone())))
            .add_service(FileSystemServer::new(Handler(state.clone())))
            .add_service(AdminServiceServer::new(Handler(state.clone())));
        let (stop, stopped) = oneshot::channel::<()>();
        // With its own runtime, the tasks of all its connections end with the server.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let thread = std::thread::spawn(move || {
            runtime.block_on(async {
                let listener = TcpListener::from_std(listener).unwrap();
                tokio::select! {
                    result = services.serve_with_incoming(TcpListenerStream::new(listener)) => result.unwrap(),
                    _ = stopped => (),
                }
            });
        });
        MetaServer {
            addr,
            state,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, MetaServerState> {
        self.state.lock().unwrap()
    }

    /// The last heartbeat of the DataServer `id`.
    pub fn last_heartbeat(&self, id: &str) -> Option<HeartbeatRequest> {
        self.state().last_heartbeat(id)
    }

    /// Waits until `id` reports exactly these blocks.
    pub async fn reported(&self, id: &str, good: &[u64], corrupt: &[u64]) -> HeartbeatRequest {
        until(&format!("{id} reports {good:?} and {corrupt:?}"), async || {
            let state = self.state();
            let list = state.lists.get(id)?;
            state.last_heartbeat(id).filter(|_| list.is(good, corrupt))
        })
        .await
    }

    pub fn order(&self, id: &str, action: command::Action, block_id: u64, targets: &[&str]) {
        let targets = targets.iter().map(|&target| target.to_owned()).collect();
        let action = action as i32;
        let command = Command {
            action,
            block_id,
            targets,
            ..Command::default()
        };
        self.state().orders.push((id.to_owned(), command));
    }
}

impl Drop for MetaServer {
    fn drop(&mut self) {
        self.stop.take().map(|stop| stop.send(()));
        self.thread.take().map(JoinHandle::join);
    }
}

#[derive(Clone)]
struct Handler(Arc<Mutex<MetaServerState>>);

type Answer<T> = Result<Response<T>, Status>;

/// Implements the methods that a DataServer does not call. `async_trait` does not look into macros, so each method has
/// the signature that it would generate.
macro_rules! unsupported {
    ($($method:ident($request:ty) -> $response:ty;)*) => {$(
        fn $method<'s, 'f>(&'s self, _: Request<$request>) -> BoxFuture<'f, Answer<$response>>
        where
            's: 'f,
            Self: 'f,
        {
            Box::pin(async { Err(Status::unimplemented("not faked")) })
        }
    )*};
}

#[tonic::async_trait]
impl Reports for Handler {
    async fn report_blocks(&self, request: Request<ReportBlocksRequest>) -> Answer<ReportBlocksResponse> {
        let mut state = self.0.lock().unwrap();
        if let Some(leader) = &state.refers_to {
            let mut status = Status::unavailable("not the leader");
            if let Some(leader) = leader {
                status
                    .metadata_mut()
                    .insert("minfs-leader", leader.parse().unwrap());
            }
            return Err(status);
        }
        let (beat, changes) = request.into_inner().into_parts().unwrap();
        let list_from = state
            .lists
            .entry(beat.data_server_id.clone())
            .or_default()
            .apply(changes);
        let (given, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut state.orders)
            .into_iter()
            .partition(|(id, _)| *id == beat.data_server_id);
        state.orders = kept;
        state.heartbeats.push((Instant::now(), beat));
        let answer = HeartbeatResponse {
            commands: given.into_iter().map(|(_, command)| command).collect(),
            cluster_id: state.cluster_id.clone(),
            ..HeartbeatResponse::default()
        };
        Ok(Response::new(ReportBlocksResponse {
            answer: answer.encode_to_vec(),
            list_from,
            ..ReportBlocksResponse::default()
        }))
    }

    unsupported! {
        offer_blocks(OfferBlocksRequest) -> OfferBlocksResponse;
    }
}

#[tonic::async_trait]
impl FileSystem for Handler {
    /// Locates no block. So a sealed block never turns out to have other replicas.
    async fn locate_patched(&self, request: Request<v1::Block>) -> Answer<v1::Block> {
        if self.0.lock().unwrap().sealed.contains(&request.get_ref().id) {
            return Err(Status::permission_denied("the replicas are not shown"));
        }
        Err(Status::not_found("no file has the block"))
    }

    type ListStream = BoxStream<v1::ListPage>;
    type HistoryStream = BoxStream<v1::HistoryPage>;
    type PlanErasureStream = BoxStream<v1::ErasurePage>;
    type MeasureHistoryStream = BoxStream<v1::HistorySizePage>;
    type TimelineStream = BoxStream<v1::HistoryPage>;
    type WatchStream = BoxStream<v1::WatchPage>;

    unsupported! {
        change(v1::ChangeRequest) -> v1::ChangeResponse;
        stat(v1::StatRequest) -> v1::Node;
        list(v1::ListRequest) -> Self::ListStream;
        locate(v1::LocateRequest) -> v1::LocateResponse;
        locate_each(v1::LocateEachRequest) -> v1::LocateEachResponse;
        locate_page(v1::LocatePageRequest) -> v1::LocatePageResponse;
        renew_ticket(v1::Block) -> v1::Block;
        history(v1::HistoryRequest) -> Self::HistoryStream;
        plan_erasure(v1::PlanErasureRequest) -> Self::PlanErasureStream;
        measure_history(v1::MeasureHistoryRequest) -> Self::MeasureHistoryStream;
        timeline(v1::TimelineRequest) -> Self::TimelineStream;
        list_snapshots(v1::ListSnapshotsRequest) -> v1::ListSnapshotsResponse;
        list_objects(v1::ListObjectsRequest) -> v1::ListObjectsResponse;
        list_versions(v1::ListObjectsRequest) -> v1::ListVersionsResponse;
        stat_version(v1::StatVersionRequest) -> v1::ObjectVersion;
        watch(v1::WatchRequest) -> Self::WatchStream;
        change_in_session(v1::SessionRequest) -> v1::ChangeResponse;
        renew_session(v1::RenewSessionRequest) -> v1::RenewSessionResponse;
    }
}

#[tonic::async_trait]
impl MetaServerService for Handler {
    /// Accepts the notice of a DataServer that stops.
    async fn heartbeat(&self, _: Request<HeartbeatRequest>) -> Answer<HeartbeatResponse> {
        Ok(Response::new(HeartbeatResponse::default()))
    }

    async fn get_leader(&self, _: Request<GetLeaderRequest>) -> Answer<GetLeaderResponse> {
        Ok(Response::new(GetLeaderResponse::default()))
    }

    type RequestWALSyncStream = tokio_stream::Empty<Result<LogEntry, Status>>;

    unsupported! {
        create_node(CreateNodeRequest) -> SimpleResponse;
        get_node_info(GetNodeInfoRequest) -> GetNodeInfoResponse;
        list_directory(ListDirectoryRequest) -> ListDirectoryResponse;
        delete_node(DeleteNodeRequest) -> SimpleResponse;
        get_block_locations(GetBlockLocationsRequest) -> GetBlockLocationsResponse;
        finalize_write(FinalizeWriteRequest) -> SimpleResponse;
        get_cluster_info(GetClusterInfoRequest) -> GetClusterInfoResponse;
        get_replication_info(GetReplicationInfoRequest) -> GetReplicationInfoResponse;
        sync_wal(Streaming<LogEntry>) -> SimpleResponse;
        request_wal_sync(RequestWalSyncRequest) -> Self::RequestWALSyncStream;
    }
}

#[tonic::async_trait]
impl AdminService for Handler {
    type ReadStateStream = BoxStream<ReadStateResponse>;

    async fn get_node_status(&self, _: Request<GetNodeStatusRequest>) -> Answer<GetNodeStatusResponse> {
        let cluster_id = self.0.lock().unwrap().cluster_id.clone();
        Ok(Response::new(GetNodeStatusResponse {
            cluster_id,
            ..Default::default()
        }))
    }

    type FollowStateStream = Self::ReadStateStream;

    async fn get_block_sizes(&self, request: Request<GetBlockSizesRequest>) -> Answer<GetBlockSizesResponse> {
        let state = &mut *self.0.lock().unwrap();
        let sealed = state.sealed.clone();
        let asked = |block: &mut u64| request.get_ref().block_ids.contains(block);
        state.sealed.extend(state.being_sealed.extract_if(.., asked));
        let written = &state.written;
        let sizes = request.get_ref().block_ids.iter().map(|block| BlockSize {
            state: if written.contains(block) {
                block_size::State::Written.into()
            } else {
                block_size::State::Open.into()
            },
            crc32c: sealed.contains(block).then_some(0),
            inverted_crc32c: sealed.contains(block).then_some(!0),
            ..BlockSize::default()
        });
        Ok(Response::new(GetBlockSizesResponse {
            sizes: sizes.collect(),
        }))
    }

    unsupported! {
        read_state(ReadStateRequest) -> Self::ReadStateStream;
        get_metrics(GetMetricsRequest) -> GetMetricsResponse;
        verify_state(VerifyStateRequest) -> VerifyStateResponse;
        change_user(ChangeUserRequest) -> ChangeUserResponse;
        list_users(ListUsersRequest) -> ListUsersResponse;
        find_users(FindUsersRequest) -> FindUsersResponse;
        check_key(CheckKeyRequest) -> CheckKeyResponse;
        set_sign_on_rules(SetSignOnRulesRequest) -> SetSignOnRulesResponse;
        sign_in(SignInRequest) -> SignInResponse;
        sign_out(SignOutRequest) -> SignOutResponse;
        follow_state(FollowStateRequest) -> Self::FollowStateStream;
        report_follower(ReportFollowerRequest) -> ReportFollowerResponse;
        add_key(AddKeyRequest) -> AddKeyResponse;
        get_key(GetKeyRequest) -> GetKeyResponse;
        locate_blocks(LocateBlocksRequest) -> LocateBlocksResponse;
        place_lost_blocks(PlaceLostBlocksRequest) -> PlaceLostBlocksResponse;
        seal_block(SealBlockRequest) -> SealBlockResponse;
        discard_replica(DiscardReplicaRequest) -> DiscardReplicaResponse;
        get_fault_tolerance(GetFaultToleranceRequest) -> GetFaultToleranceResponse;
        set_past_replicas(SetPastReplicasRequest) -> SetPastReplicasResponse;
        get_erasure_coding(GetErasureCodingRequest) -> GetErasureCodingResponse;
        require_encryption(RequireEncryptionRequest) -> RequireEncryptionResponse;
        set_erasure_coding(SetErasureCodingRequest) -> SetErasureCodingResponse;
        list_backups(ListBackupsRequest) -> ListBackupsResponse;
        list_mounts(ListMountsRequest) -> ListMountsResponse;
        end_mount(EndMountRequest) -> EndMountResponse;
        check_files(CheckFilesRequest) -> CheckFilesResponse;
        report_condition(ReportConditionRequest) -> ReportConditionResponse;
        get_upkeep(GetUpkeepRequest) -> GetUpkeepResponse;
        allow_mass_delete(AllowMassDeleteRequest) -> AllowMassDeleteResponse;
        admit_data_server(AdmitDataServerRequest) -> AdmitDataServerResponse;
        change_members(ChangeMembersRequest) -> ChangeMembersResponse;
        change_data_server(ChangeDataServerRequest) -> ChangeDataServerResponse;
        check_stop(CheckStopRequest) -> CheckStopResponse;
    }
}

/// A client of one DataServer.
pub type Peer = DataServerServiceClient<Channel>;

pub fn peer(addr: &str) -> Peer {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    Peer::new(endpoint.connect_lazy())
}

/// The metadata of a write, as old clients send them.
pub fn metadata(block_id: u64, replicas: &[&str]) -> WriteBlockMetadata {
    WriteBlockMetadata {
        block_id,
        replica_locations: replicas.iter().map(|&addr| addr.to_owned()).collect(),
        ..Default::default()
    }
}

/// Returns the metadata of a write as current clients send it, with the length and checksum of `data`.
pub fn declared(block_id: u64, replicas: &[&str], data: &[u8]) -> WriteBlockMetadata {
    WriteBlockMetadata {
        length: Some(data.len() as u64),
        crc32c: Some(crc32c::crc32c(data)),
        ..metadata(block_id, replicas)
    }
}

pub fn first(metadata: WriteBlockMetadata) -> WriteBlockRequest {
    WriteBlockRequest {
        content: Some(Content::Metadata(metadata)),
    }
}

pub fn chunk(data: impl Into<Bytes>) -> WriteBlockRequest {
    WriteBlockRequest {
        content: Some(Content::ChunkData(data.into())),
    }
}

/// Writes a block in messages of 64 KiB.
pub async fn write(
    peer: &Peer,
    metadata: WriteBlockMetadata,
    data: &[u8],
) -> Result<WriteBlockResponse, Status> {
    let chunks: Vec<_> = data.chunks(64 << 10).map(|data| chunk(data.to_vec())).collect();
    let messages = futures::stream::iter([first(metadata)]).chain(futures::stream::iter(chunks));
    Ok(peer.clone().write_block(messages).await?.into_inner())
}

/// A write that sends the data and then stays open. Aborting the task cancels it.
pub fn write_and_wait(
    peer: &Peer,
    metadata: WriteBlockMetadata,
    data: Vec<u8>,
) -> tokio::task::JoinHandle<Result<WriteBlockResponse, Status>> {
    let chunks: Vec<_> = data.chunks(64 << 10).map(|data| chunk(data.to_vec())).collect();
    let messages = futures::stream::iter([first(metadata)])
        .chain(futures::stream::iter(chunks))
        .chain(futures::stream::pending());
    let mut peer = peer.clone();
    tokio::spawn(async move { Ok(peer.write_block(messages).await?.into_inner()) })
}

pub async fn read(peer: &Peer, block_id: u64) -> Result<Vec<u8>, Status> {
    let mut stream = begin_read(peer, block_id).await?;
    let mut data = Vec::new();
    while let Some(message) = stream.message().await? {
        assert!(message.chunk_data.len() <= 64 << 10);
        data.extend_from_slice(&message.chunk_data);
    }
    Ok(data)
}

/// Returns `length` bytes of deterministic test data that depend on `seed`. The chunks of a block all differ.
pub fn some_bytes(length: usize, seed: u8) -> Vec<u8> {
    (0..length)
        .map(|at| {
            (at as u8)
                .wrapping_mul(31)
                .wrapping_add((at >> 8) as u8 ^ (at >> 16) as u8)
                ^ seed
        })
        .collect()
}

/// The smallest block size that is stored as a separate file instead of in a pack.
pub const WITH_FILE: usize = crate::block_store::PACKED_BELOW as usize;

/// Lists the blocks in a data directory, each with the path of its file or pack. This works while a DataServer is using
/// the directory.
pub fn stored_blocks(dir: &Path) -> BTreeMap<u64, PathBuf> {
    // The directory may not exist yet.
    crate::block_store::list(dir).unwrap_or_default()
}

/// Returns the bytes of each replica and shard that a stopped DataServer takes for good. `dir` is its data directory.
pub fn stored_bytes(dir: &Path) -> BTreeMap<u64, Vec<u8>> {
    let store = BlockStore::open(dir, Some(0)).unwrap();
    let read = |id: u64| Some((id, store.read(BlockId(id)).ok()?.next(usize::MAX).ok()?.concat()));
    let all = stored_blocks(dir).into_keys().filter_map(read).collect();
    store.close();
    all
}

/// Makes these replicas and shards of a stopped DataServer wrong, but consistent in themselves: one bit flips in each
/// chunk, and all checksums that are stored with the bytes are computed again.
pub async fn plant_wrong(dir: &Path, blocks: BTreeMap<u64, Vec<u8>>) {
    let store = BlockStore::open(dir, Some(0)).unwrap();
    for (id, mut bytes) in blocks {
        let shard = BlockId(id).shard();
        let end = bytes.len() - shard.map_or(0, |shard| shard.scheme.trailer_bytes() as usize);
        bytes[..end].iter_mut().step_by(CHUNK).for_each(|byte| *byte ^= 1);
        if let Some(shard) = shard.filter(|shard| shard.index < shard.scheme.data()) {
            let mut trailer = Trailer::decode(shard.scheme, &bytes[end..]).unwrap();
            let unpadded = shard.scheme.unpadded_bytes(trailer.size, shard.index) as usize;
            trailer.checksums[shard.index] = crc32c::crc32c(&bytes[..unpadded]);
            bytes[end..].copy_from_slice(&trailer.encode());
        }
        let writer = store.write(BlockId(id), bytes.len() as u64).unwrap();
        let pieces = vec![Bytes::from(bytes)];
        let checksums = Checksums::of(&pieces);
        writer
            .append(pieces)
            .await
            .unwrap()
            .finish(checksums)
            .await
            .unwrap();
    }
    store.close();
}

/// Returns the path of a block's file in the data directory `dir`. The id must be below 256. Only a block of at least
/// [`WITH_FILE`] bytes has its own file.
pub fn block_file(dir: &Path, block: u64) -> PathBuf {
    assert!(block < 256);
    dir.join("blocks/00/00").join(format!("{block}.dat"))
}

/// The number of partially written block files in a data directory.
pub fn unfinished(dir: &Path) -> usize {
    let entries = std::fs::read_dir(dir.join("tmp")).unwrap();
    entries
        .filter(|entry| entry.as_ref().unwrap().path().is_file())
        .count()
}

/// Begins to read a block through the contract's streaming call.
pub async fn begin_read(peer: &Peer, block_id: u64) -> Result<Streaming<ReadBlockResponse>, Status> {
    let request = ReadBlockRequest {
        block_id,
        ..ReadBlockRequest::default()
    };
    Ok(peer.clone().read_block(request).await?.into_inner())
}
