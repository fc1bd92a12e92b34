//! Operations on the cluster: its servers, its replicas, its upkeep.

use std::time::Duration;

use futures::future::BoxFuture;
use minfs_proto::admin::change_data_server_request::Change;
use minfs_proto::admin::{
    AdmitDataServerRequest, AllowMassDeleteRequest, BlockSize, ChangeDataServerRequest, ChangeMembersRequest,
    CheckFilesRequest, CheckFilesResponse, CheckStopRequest, CheckStopResponse, EndMountRequest,
    GetBlockSizesRequest, GetErasureCodingRequest, GetErasureCodingResponse, GetNodeStatusRequest,
    GetNodeStatusResponse, GetUpkeepRequest, GetUpkeepResponse, ListMountsRequest, Mount,
    ReportBlocksRequest, ReportBlocksResponse, SetErasureCodingRequest, SetPastReplicasRequest,
    VerifyStateRequest, VerifyStateResponse,
};
use minfs_proto::dfs::{
    ClusterInfo, GetClusterInfoRequest, GetLeaderRequest, GetLeaderResponse, GetReplicationInfoRequest,
    GetReplicationInfoResponse, HeartbeatRequest, HeartbeatResponse, MetaServerMsg,
};
use minfs_proto::shards::Scheme;
use tonic::{Response, Status};

use super::client::{Client, DISCOVERY_INTERVAL, MEMBERS_INTERVAL, missing_content};
use super::retry::{self, OperationKind};
use super::rpc;
use super::servers::Server;
use super::{Error, Result};

impl Client {
    /// The mounts that have a session.
    ///
    /// # Errors
    /// Those of every request.
    pub async fn mounts(&self) -> Result<Vec<Mount>> {
        Ok(rpc::list_mounts(self, ListMountsRequest {}).await?.mounts)
    }

    /// Ends the session of a mount. It loses its locks, its leases and what it has not committed.
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound), and those of every request.
    pub async fn end_mount(&self, id: u64) -> Result<()> {
        rpc::end_mount(self, EndMountRequest { id }).await.map(drop)
    }

    /// The MetaServers and DataServers of the cluster.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn cluster_info(&self) -> Result<ClusterInfo> {
        let answer = rpc::get_cluster_info(self, GetClusterInfoRequest {}).await?;
        answer
            .cluster_info
            .ok_or_else(|| missing_content("GetClusterInfo"))
    }

    /// The replication state of the file at `path`. With an empty `path`: as many files as fit into one
    /// answer, and the totals of all files.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] (`path` is a directory).
    pub async fn replication_info(&self, path: &str) -> Result<GetReplicationInfoResponse> {
        let request = GetReplicationInfoRequest {
            path: path.to_string(),
        };
        rpc::get_replication_info(self, request).await
    }

    /// Sends a DataServer's heartbeat to the leader. The answer holds the commands for the DataServer.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] when the heartbeat has no id or no address.
    pub async fn heartbeat(&self, heartbeat: HeartbeatRequest) -> Result<HeartbeatResponse> {
        rpc::heartbeat(self, heartbeat).await
    }

    /// The same with only the blocks that have changed. `None`: the leader is too old for that.
    ///
    /// # Errors
    /// Those of [`Self::heartbeat`].
    pub async fn report_blocks(&self, report: ReportBlocksRequest) -> Result<Option<ReportBlocksResponse>> {
        match rpc::report_blocks(self, report).await {
            Err(Error::Server {
                code: tonic::Code::Unimplemented,
                ..
            }) => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// The leader and the followers. Asks one server after the other until one of them knows a leader.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when none knows a leader within the timeout.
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

    /// The status of the MetaServer at `addr`, answered by that server itself. One attempt, at most `limit`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the server does not answer.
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

    /// The metrics of the MetaServer at `addr`, in the text format of OpenMetrics. One attempt, at most `limit`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the server does not answer.
    pub fn metrics<'a>(&'a self, addr: &'a str, limit: Duration) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let mut admin = self.node(addr)?.admin();
            let request = self.request(minfs_proto::admin::GetMetricsRequest {});
            Ok(single_attempt(limit, admin.get_metrics(request)).await?.text)
        })
    }

    /// The progress of the state verification of the MetaServer at `addr`. With `begin`, a verification
    /// starts unless one is running. One attempt, at most `limit`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the server does not answer.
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

    pub(super) fn node(&self, addr: &str) -> Result<Server> {
        match self.servers().find(addr) {
            Some(index) => Ok(self.servers().get(index)),
            None => Ok(Server::new(addr, self.options())?),
        }
    }

    /// Checks the replicas of files. Returns one page; the leader answers.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidArgument`].
    pub async fn check_files(&self, request: CheckFilesRequest) -> Result<CheckFilesResponse> {
        rpc::check_files(self, request).await
    }

    /// Gives the versions, the files of snapshots and the rest of the history at or below `path` a replication factor.
    /// [`Client::set_replicas`] does that for a present file. Blocks that several files share lose replicas only if `path` is `/`.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Denied`], [`Error::Unavailable`]; [`Error::Server`] from a server of release 0.4.0.
    pub async fn set_past_replicas(&self, path: &str, replicas: u32) -> Result<()> {
        self.change_past_replicas(path, replicas, false).await
    }

    /// Does what [`Client::set_past_replicas`] does, but gives no block a lower factor.
    ///
    /// # Errors
    /// The errors of [`Client::set_past_replicas`].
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

    /// The scheme of erasure coding, its progress, and the schemes that the cluster can carry.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::Unavailable`]; [`Error::Server`] from a server of release 0.4.0.
    pub async fn erasure_coding(&self) -> Result<GetErasureCodingResponse> {
        rpc::get_erasure_coding(self, GetErasureCodingRequest {}).await
    }

    /// Sets the scheme of erasure coding; `None`: replicas. The blocks follow in the background. It does not check whether the
    /// scheme survives less than the replicas.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: the cluster cannot carry it. Those of [`Client::erasure_coding`].
    pub async fn set_erasure_coding(&self, scheme: Option<Scheme>) -> Result<()> {
        let scheme = scheme.map(|scheme| scheme.to_string()).unwrap_or_default();
        rpc::set_erasure_coding(self, SetErasureCodingRequest { scheme })
            .await
            .map(drop)
    }

    /// Makes encryption at rest a rule of the cluster, or ends that rule.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: a server is not encrypted. Those of [`Client::erasure_coding`].
    pub async fn require_encryption(&self, required: bool) -> Result<()> {
        let request = minfs_proto::admin::RequireEncryptionRequest { required };
        rpc::require_encryption(self, request).await.map(drop)
    }

    /// The state of the leader's upkeep: DataServers, garbage, repairs.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn upkeep(&self) -> Result<GetUpkeepResponse> {
        rpc::get_upkeep(self, GetUpkeepRequest {}).await
    }

    /// How many bytes of each block belong to a file. For DataServers and administrators.
    ///
    /// # Errors
    /// [`Error::Unavailable`], [`Error::InvalidArgument`] (more than 4,096 blocks).
    pub async fn block_sizes(&self, block_ids: Vec<u64>) -> Result<Vec<BlockSize>> {
        let answer = rpc::get_block_sizes(self, GetBlockSizesRequest { block_ids });
        Ok(answer.await?.sizes)
    }

    /// Allows the deletes that upkeep holds back now. Returns their number.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn allow_mass_delete(&self) -> Result<u64> {
        let answer = rpc::allow_mass_delete(self, AllowMassDeleteRequest {});
        Ok(answer.await?.blocks)
    }

    /// Allows a DataServer (given by id or address) to take new blocks although it holds blocks of another
    /// cluster.
    ///
    /// # Errors
    /// [`Error::NotFound`] (no such DataServer), [`Error::FailedPrecondition`] (it takes blocks already, or
    /// has not reported yet).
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
    /// [`Error::NotFound`] (no such member), [`Error::FailedPrecondition`]: the message names what is in the way.
    pub async fn change_members(&self, request: ChangeMembersRequest) -> Result<()> {
        rpc::change_members(self, request).await.map(drop)
    }

    /// Drains a DataServer, begins or ends its maintenance, or forgets it. Returns its id when the decision is recorded;
    /// [`Self::upkeep`] shows when it is carried out. A repeated request changes nothing.
    ///
    /// # Errors
    /// [`Error::NotFound`] (no such DataServer), [`Error::FailedPrecondition`]: the message names what is in the way.
    pub async fn change_data_server(&self, name: &str, change: Change) -> Result<String> {
        let request = ChangeDataServerRequest {
            data_server: name.to_owned(),
            change: Some(change),
        };
        rpc::change_data_server(self, request)
            .await
            .map(|answer| answer.id)
    }

    /// Says what would be unavailable or less safe without a MetaServer or DataServer. Returns one page.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn check_stop(&self, request: CheckStopRequest) -> Result<CheckStopResponse> {
        rpc::check_stop(self, request).await
    }

    /// Learns the present MetaServers from `server`, in the background and at most once in [`MEMBERS_INTERVAL`]. So the
    /// client goes on when all the servers that it was given have been replaced. After a failure it asks sooner: the next
    /// server may stop, too. From then on the leader is asked first.
    pub(super) fn follow_members(&self, server: &Server, after_failure: bool) {
        let options = self.options();
        if options.pinned || options.legacy_server || !self.members_are_due(after_failure) {
            return;
        }
        let (client, server) = (self.clone(), server.clone());
        tokio::spawn(async move {
            let mut server = server.meta();
            let asked = server.get_leader(GetLeaderRequest {});
            if let Ok(Ok(answer)) = tokio::time::timeout(MEMBERS_INTERVAL, asked).await {
                let GetLeaderResponse { leader, followers } = answer.into_inner();
                for member in leader.iter().chain(&followers) {
                    client.servers().learn(&host_port(member));
                }
                // From a follower, a request takes one more step.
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

/// One attempt at one server, without a retry at another server.
pub(super) async fn single_attempt<A>(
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
