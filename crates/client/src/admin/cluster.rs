//! Administrative operations: inspecting and changing the cluster's servers, replication and background upkeep.

use std::time::Duration;

use futures::future::BoxFuture;
use minfs_proto::admin::OfferBlocksRequest;
use minfs_proto::admin::change_data_server_request::Change;
use minfs_proto::admin::{
    AdmitDataServerRequest, AllowMassDeleteRequest, BlockSize, ChangeDataServerRequest, ChangeMembersRequest,
    CheckFilesRequest, CheckFilesResponse, CheckStopRequest, CheckStopResponse, EndMountRequest,
    GetBlockSizesRequest, GetErasureCodingRequest, GetErasureCodingResponse, GetNodeStatusRequest,
    GetNodeStatusResponse, GetUpkeepRequest, GetUpkeepResponse, ListMountsRequest, Mount,
    ReportBlocksRequest, ReportBlocksResponse, SetErasureCodingRequest, SetPastReplicasRequest,
    VerifyStateRequest, VerifyStateResponse,
};
use minfs_proto::data::shards::Scheme;
use minfs_proto::dfs::{
    ClusterInfo, GetClusterInfoRequest, GetLeaderRequest, GetLeaderResponse, GetReplicationInfoRequest,
    GetReplicationInfoResponse, HeartbeatRequest, HeartbeatResponse, MetaServerMsg,
};
use minfs_proto::v1::Block;
use tonic::{Response, Status};

use crate::client::{Client, DISCOVERY_INTERVAL, MEMBERS_INTERVAL, missing_content};
use crate::meta_servers::retry::{self, OperationKind};
use crate::meta_servers::servers::Server;
use crate::{Error, Result, rpc};

impl Client {
    /// Lists the mounts that have an open session.
    ///
    /// # Errors
    /// Returns [`Error::Denied`] if the user lacks the right, and [`Error::Unavailable`] if no MetaServer answers in
    /// time.
    pub async fn mounts(&self) -> Result<Vec<Mount>> {
        Ok(rpc::list_mounts(self, ListMountsRequest {}).await?.mounts)
    }

    /// Ends the session of a mount. The mount loses its locks, its leases and its uncommitted changes.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`](crate::Error::NotFound) if no session has this `id`.
    pub async fn end_mount(&self, id: u64) -> Result<()> {
        rpc::end_mount(self, EndMountRequest { id }).await.map(drop)
    }

    /// The MetaServers and DataServers of the cluster. A new leader answers when it knows the sizes of the DataServers,
    /// unless the client is [lagging](Client::lagging).
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no MetaServer answers in time.
    pub async fn cluster_info(&self) -> Result<ClusterInfo> {
        let answer = rpc::get_cluster_info(self, GetClusterInfoRequest {}).await?;
        answer
            .cluster_info
            .ok_or_else(|| missing_content("GetClusterInfo"))
    }

    /// Returns the replication state of the file at `path`. If `path` is empty, returns the totals for all files, and
    /// the state of as many files as fit into one response.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `path` does not exist, and [`Error::FailedPrecondition`] if it is a directory.
    pub async fn replication_info(&self, path: &str) -> Result<GetReplicationInfoResponse> {
        let request = GetReplicationInfoRequest {
            path: path.to_string(),
        };
        rpc::get_replication_info(self, request).await
    }

    /// Sends a DataServer's heartbeat to the leader. The answer holds the commands for the DataServer.
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`] if the heartbeat has no id or no address.
    pub async fn heartbeat(&self, heartbeat: HeartbeatRequest) -> Result<HeartbeatResponse> {
        rpc::heartbeat(self, heartbeat).await
    }

    /// Sends a DataServer's heartbeat with an incremental block report, which lists only the changed blocks.
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`] if the heartbeat has no id or no address.
    pub async fn report_blocks(&self, report: ReportBlocksRequest) -> Result<ReportBlocksResponse> {
        rpc::report_blocks(self, report).await
    }

    /// Returns the leader and the followers. Asks one MetaServer after the other until one of them knows a leader.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no server names a leader within the timeout.
    pub fn leader(&self) -> BoxFuture<'_, Result<GetLeaderResponse>> {
        Box::pin(async move {
            self.call(OperationKind::Read, GetLeaderRequest {}, |server, request| {
                Box::pin(async move {
                    let answer = server.meta().get_leader(request).await?;
                    match answer.get_ref().leader {
                        Some(_) => Ok(answer),
                        None => Err(Status::unavailable("no leader is known")),
                    }
                })
            })
            .await
        })
    }

    /// Sends requests to the leader first from now on, if it is one of the known servers. This saves the hop
    /// from a follower to the leader. Does nothing when no leader is known.
    pub fn prefer_leader(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let asked = async {
                let server = self.servers().get(self.servers().first_to_connect().await);
                server.meta().get_leader(GetLeaderRequest {}).await
            };
            if let Ok(Ok(answer)) = tokio::time::timeout(DISCOVERY_INTERVAL, asked).await
                && let Some(leader) = answer.into_inner().leader
                && let Some(index) = self.servers().find(&host_port(&leader))
            {
                self.servers().prefer(index);
            }
        })
    }

    /// Waits until the host name in `addr` is resolved, but no longer than the client's timeout. Call this before
    /// [`Client::node_status`] with a short limit, so that slow DNS does not look like a dead server.
    pub fn await_dns<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(self.options().tls.await_dns(addr, self.timeout()))
    }

    /// Asks the MetaServer at `addr` for its own status. Makes a single attempt, and waits at most `limit`.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the server does not answer.
    pub fn node_status<'a>(
        &'a self,
        addr: &'a str,
        limit: Duration,
    ) -> BoxFuture<'a, Result<GetNodeStatusResponse>> {
        Box::pin(async move {
            let mut admin = self.node(addr)?.admin();
            single_attempt(
                limit,
                admin.get_node_status(self.request(GetNodeStatusRequest {})),
            )
            .await
        })
    }

    /// Returns the metrics of the MetaServer at `addr` in the OpenMetrics text format. Makes a single attempt, and
    /// waits at most `limit`.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the server does not answer.
    pub fn metrics<'a>(&'a self, addr: &'a str, limit: Duration) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let mut admin = self.node(addr)?.admin();
            let request = self.request(minfs_proto::admin::GetMetricsRequest {});
            Ok(single_attempt(limit, admin.get_metrics(request)).await?.text)
        })
    }

    /// Returns how far the MetaServer at `addr` has got in verifying its state. With `begin`, starts a verification
    /// unless one is running. Makes a single attempt, and waits at most `limit`.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the server does not answer.
    pub fn verify_state<'a>(
        &'a self,
        addr: &'a str,
        begin: bool,
        limit: Duration,
    ) -> BoxFuture<'a, Result<VerifyStateResponse>> {
        Box::pin(async move {
            let mut admin = self.node(addr)?.admin();
            single_attempt(
                limit,
                admin.verify_state(self.request(VerifyStateRequest { begin })),
            )
            .await
        })
    }

    pub(crate) fn node(&self, addr: &str) -> Result<Server> {
        match self.servers().find(addr) {
            Some(index) => Ok(self.servers().get(index)),
            None => Ok(Server::new(addr, self.options())?),
        }
    }

    /// Asks the leader to check the replicas of files, and returns one page of the results.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the path does not exist, and [`Error::InvalidArgument`] if the request is
    /// malformed.
    pub async fn check_files(&self, request: CheckFilesRequest) -> Result<CheckFilesResponse> {
        rpc::check_files(self, request).await
    }

    /// Sets the replication factor of all history at or below `path`, including old versions and files in snapshots.
    /// For a current file, use [`Client::set_replicas`]. Blocks that several files share lose replicas only if `path`
    /// is `/`.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `path` does not exist, and [`Error::Denied`] if the user lacks the right.
    pub async fn set_past_replicas(&self, path: &str, replicas: u32) -> Result<()> {
        self.change_past_replicas(path, replicas, false).await
    }

    /// Raises the replication factor of all history at or below `path` to `replicas`. Unlike
    /// [`Client::set_past_replicas`], it never lowers the factor of a block.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `path` does not exist, and [`Error::Denied`] if the user lacks the right.
    pub async fn raise_past_replicas(&self, path: &str, replicas: u32) -> Result<()> {
        self.change_past_replicas(path, replicas, true).await
    }

    async fn change_past_replicas(&self, path: &str, replicas: u32, only_raises: bool) -> Result<()> {
        let mut request = SetPastReplicasRequest {
            path: path.to_owned(),
            replicas,
            only_raises,
            after: String::new(),
        };
        loop {
            request.after = rpc::set_past_replicas(self, request.clone()).await?.next;
            if request.after.is_empty() {
                return Ok(());
            }
        }
    }

    /// Returns the current erasure coding scheme, the progress of converting blocks to it, and the schemes that the
    /// cluster is large enough for.
    ///
    /// # Errors
    /// Returns [`Error::Denied`] if the user lacks the right.
    pub async fn erasure_coding(&self) -> Result<GetErasureCodingResponse> {
        rpc::get_erasure_coding(self, GetErasureCodingRequest {}).await
    }

    /// Sets the erasure coding scheme, or switches to plain replication if `scheme` is `None`. The servers convert
    /// existing blocks in the background. This call does not check whether the scheme tolerates fewer failures than
    /// replication does.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if the cluster cannot support the scheme, and [`Error::Denied`] if the user
    /// lacks the right.
    pub async fn set_erasure_coding(&self, scheme: Option<Scheme>) -> Result<()> {
        let scheme = scheme.map(|scheme| scheme.to_string()).unwrap_or_default();
        rpc::set_erasure_coding(self, SetErasureCodingRequest { scheme })
            .await
            .map(drop)
    }

    /// Sets whether the cluster requires all its servers to be encrypted at rest.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if a server is not encrypted, and [`Error::Denied`] if the user lacks the
    /// right.
    pub async fn require_encryption(&self, required: bool) -> Result<()> {
        let request = minfs_proto::admin::RequireEncryptionRequest { required };
        rpc::require_encryption(self, request).await.map(drop)
    }

    /// Returns the status of the leader's background work: the DataServers, garbage collection and repairs.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the leader does not answer in time.
    pub async fn upkeep(&self) -> Result<GetUpkeepResponse> {
        rpc::get_upkeep(self, GetUpkeepRequest {}).await
    }

    /// Returns, for each block, how many of its bytes belong to a file. This call is for DataServers and
    /// administrators.
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`] for more than 4,096 blocks, and [`Error::Unavailable`] if no MetaServer
    /// answers in time.
    pub async fn block_sizes(&self, block_ids: Vec<u64>) -> Result<Vec<BlockSize>> {
        self.block_sizes_for("", block_ids).await
    }

    /// Like [`Self::block_sizes`], but also tells which of the blocks on the DataServer with the id `data_server` belong to
    /// another cluster.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no server answers in time.
    #[doc(hidden)]
    pub async fn block_sizes_for(&self, data_server: &str, block_ids: Vec<u64>) -> Result<Vec<BlockSize>> {
        let request = GetBlockSizesRequest {
            block_ids,
            data_server: data_server.to_owned(),
        };
        Ok(rpc::get_block_sizes(self, request).await?.sizes)
    }

    /// Offers the blocks of a refused data directory to the leader, and returns those that the cluster lacks.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the leader does not answer in time.
    #[doc(hidden)]
    pub async fn offer_blocks(&self, request: OfferBlocksRequest) -> Result<Vec<Block>> {
        Ok(rpc::offer_blocks(self, request).await?.wanted)
    }

    /// Approves the block deletions that the leader is holding back as suspicious. Returns the number of blocks.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the leader does not answer in time.
    pub async fn allow_mass_delete(&self) -> Result<u64> {
        let answer = rpc::allow_mass_delete(self, AllowMassDeleteRequest {});
        Ok(answer.await?.blocks)
    }

    /// Allows a DataServer (given by id or address) to take new blocks although it holds blocks of another
    /// cluster.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] for an unknown DataServer, and [`Error::FailedPrecondition`] if the DataServer
    /// already accepts blocks or has not reported its blocks yet.
    pub async fn admit_data_server(&self, name: &str) -> Result<()> {
        let request = AdmitDataServerRequest {
            data_server: name.to_owned(),
        };
        rpc::admit_data_server(self, request).await.map(drop)
    }
}

impl Client {
    /// Adds, removes or replaces a MetaServer. Returns when the decision is recorded; [`Self::node_status`] shows when it is
    /// carried out. A repeated request changes nothing.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] for an unknown member, and [`Error::FailedPrecondition`] if the change is not
    /// possible at present. The message explains why.
    pub async fn change_members(&self, request: ChangeMembersRequest) -> Result<()> {
        rpc::change_members(self, request).await.map(drop)
    }

    /// Drains a DataServer, begins or ends its maintenance, or forgets it. Returns its id when the decision is recorded;
    /// [`Self::upkeep`] shows when it is carried out. A repeated request changes nothing.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] for an unknown DataServer, and [`Error::FailedPrecondition`] if the change is not
    /// possible at present. The message explains why.
    pub async fn change_data_server(&self, name: &str, change: Change) -> Result<String> {
        let request = ChangeDataServerRequest {
            data_server: name.to_owned(),
            change: Some(change),
        };
        rpc::change_data_server(self, request)
            .await
            .map(|answer| answer.id)
    }

    /// Reports what would become unavailable or lose redundancy if a given MetaServer or DataServer stopped. Returns
    /// one page of the results.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the server is unknown.
    pub async fn check_stop(&self, request: CheckStopRequest) -> Result<CheckStopResponse> {
        rpc::check_stop(self, request).await
    }

    /// Asks `server` for the current list of MetaServers, in the background and at most once per [`MEMBERS_INTERVAL`].
    /// This keeps the client working even after all of its initial servers have been replaced. After a failure the
    /// interval is shorter, because the next server may stop, too. Later requests go to the reported leader first.
    pub(crate) fn follow_members(&self, server: &Server, after_failure: bool) {
        let options = self.options();
        let has_one_server = options.pinned || options.legacy_server || self.servers().has_local();
        if has_one_server || !self.members_are_due(after_failure) {
            return;
        }
        let client = self.clone();
        let server = server.clone();
        tokio::spawn(async move {
            let mut server = server.meta();
            let asked = server.get_leader(GetLeaderRequest {});
            if let Ok(Ok(answer)) = tokio::time::timeout(MEMBERS_INTERVAL, asked).await {
                let GetLeaderResponse { leader, followers } = answer.into_inner();
                for member in leader.iter().chain(&followers) {
                    client.servers().learn(&host_port(member));
                }
                // Prefer the leader, because a request to a follower takes one more network hop.
                let leader = leader.and_then(|leader| client.servers().learn(&host_port(&leader)));
                if let Some(leader) = leader
                    && client.servers().get(leader).connect().await
                {
                    client.servers().prefer(leader);
                }
            }
        });
    }
}

/// The address of a MetaServer as `host:port`.
pub fn host_port(server: &MetaServerMsg) -> String {
    format!("{}:{}", server.host, server.port)
}

/// Waits up to `limit` for the call `asked` to one server, and does not retry. A timeout or a temporary failure becomes
/// [`Error::Unavailable`].
pub(crate) async fn single_attempt<A>(
    limit: Duration,
    asked: impl Future<Output = std::result::Result<Response<A>, Status>>,
) -> Result<A> {
    match tokio::time::timeout(limit, asked).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => match retry::classify(&status, false) {
            retry::Decision::Final(answer) => Err(answer),
            retry::Decision::Retry { .. } => Err(Error::Unavailable(retry::describe(&status))),
        },
        Err(_) => Err(Error::Unavailable(format!("no answer within {limit:?}"))),
    }
}
