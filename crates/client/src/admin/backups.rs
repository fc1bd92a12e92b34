//! The calls that backups need: reading all metadata of the cluster, and locating blocks by their ids. These calls are
//! for administrators.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{self, BoxFuture};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use minfs_proto::admin::read_state_response::Content;
use minfs_proto::admin::{
    FollowStateRequest, ListBackupsRequest, ListBackupsResponse, LocateBlocksRequest, PlaceLostBlocksRequest,
    ReadStateRequest, ReadStateResponse, ReportFollowerRequest, StateSummary, StoredBlocks,
};
use minfs_proto::dfs::GetLeaderResponse;
use minfs_proto::v1::Block;
use tonic::{Response, Streaming};

use super::cluster::{host_port, single_attempt};
use crate::client::{Client, missing_content};
use crate::{Error, Result, rpc};

/// How long the client waits for the next piece of a MetaServer's state.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

/// A stream of a MetaServer's whole state (all metadata) as of one moment.
pub struct StateStream {
    /// The summary of the state, which the server sends before the records.
    pub summary: StateSummary,
    /// The encoded records of the state, in pieces.
    pub records: BoxStream<'static, Result<Bytes>>,
}

/// A stream of the pieces of a state. Each piece contains encoded records and, if the request asked for them, the
/// stored blocks that those records describe.
pub type StatePieces = BoxStream<'static, Result<(Bytes, Vec<StoredBlocks>)>>;

#[derive(Clone)]
enum Wanted {
    Whole(ReadStateRequest),
    Followed(FollowStateRequest),
}

impl Client {
    /// Reads the whole state for a backup: from a follower, or from the leader if no follower answers.
    ///
    /// # Errors
    /// If no MetaServer sends its state, returns the error from the last MetaServer that was tried.
    pub fn read_state(&self) -> BoxFuture<'_, Result<StateStream>> {
        Box::pin(async move {
            let (summary, pieces) = self.read_state_with(ReadStateRequest::default()).await?;
            let records = pieces.map_ok(|(records, _)| records).boxed();
            Ok(StateStream { summary, records })
        })
    }

    /// Reads the whole state for a backup, with the options in `request`. Tries the followers first and the leader
    /// last.
    ///
    /// # Errors
    /// If no MetaServer sends its state, returns the error from the last MetaServer that was tried.
    pub fn read_state_with(
        &self,
        request: ReadStateRequest,
    ) -> BoxFuture<'_, Result<(StateSummary, StatePieces)>> {
        Box::pin(self.state_of_any(Wanted::Whole(request)))
    }

    /// Reads the state for a follower, or what has changed in it.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no MetaServer knows the changes since the state that `request` names.
    pub fn follow_state(
        &self,
        request: FollowStateRequest,
    ) -> BoxFuture<'_, Result<(StateSummary, StatePieces)>> {
        Box::pin(self.state_of_any(Wanted::Followed(request)))
    }

    /// Sends a follower's report to all MetaServers, and returns the cluster's id.
    ///
    /// # Errors
    /// Fails if no MetaServer takes the report.
    pub fn report_follower(&self, report: ReportFollowerRequest) -> BoxFuture<'_, Result<String>> {
        Box::pin(async move {
            let GetLeaderResponse { leader, followers } = self.leader().await?;
            let mut reports = Vec::new();
            for member in leader.iter().chain(&followers) {
                let mut admin = self.node(&host_port(member))?.admin();
                let request = self.request(report.clone());
                // A hanging node must not hold up the reports to the leader.
                let limit = if reports.is_empty() {
                    self.timeout()
                } else {
                    crate::view::NODE_TIMEOUT
                };
                reports.push(async move { single_attempt(limit, admin.report_follower(request)).await });
            }
            match future::join_all(reports)
                .await
                .into_iter()
                .min_by_key(Result::is_err)
            {
                Some(answer) => Ok(answer?.cluster_id),
                None => Err(missing_content("GetLeader")),
            }
        })
    }

    async fn state_of_any(&self, wanted: Wanted) -> Result<(StateSummary, StatePieces)> {
        let GetLeaderResponse { leader, followers } = self.leader().await?;
        let mut members = Vec::from_iter(followers.iter().chain(&leader).map(host_port));
        if matches!(&wanted, Wanted::Followed(request) if !request.since_hash.is_empty()) {
            // Changes are cheap and urgent, and only the leader is known to run.
            members.reverse();
        }
        let mut failed = Error::Unavailable("no MetaServer is known".to_owned());
        for member in members {
            match self.state_of(&member, wanted.clone()).await {
                Ok(state) => return Ok(state),
                Err(_) if matches!(failed, Error::NotFound(_)) => {}
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    async fn state_of(&self, addr: &str, wanted: Wanted) -> Result<(StateSummary, StatePieces)> {
        let mut admin = self.node(addr)?.admin();
        let mut answer: Streaming<ReadStateResponse> = match wanted {
            Wanted::Whole(request) => {
                single_attempt(self.timeout(), admin.read_state(self.request(request))).await?
            }
            Wanted::Followed(request) => {
                single_attempt(self.timeout(), admin.follow_state(self.request(request))).await?
            }
        };
        let first = async { answer.message().await.map(Response::new) };
        let first = single_attempt(self.timeout(), first).await?;
        let Some(Content::Summary(summary)) = first.and_then(|first| first.content) else {
            return Err(missing_content("ReadState"));
        };
        let messages = stream::try_unfold(answer, |mut answer| async move {
            let next = async { answer.message().await.map(Response::new) };
            let next = single_attempt(PIECE_TIMEOUT, next).await?;
            Ok(next.map(|next| (next, answer)))
        });
        let pieces = messages.and_then(|next| {
            future::ready(match next.content {
                Some(Content::Records(records)) => Ok((records, next.blocks)),
                Some(Content::Summary(_)) | None => Err(missing_content("ReadState")),
            })
        });
        Ok((summary, pieces.boxed()))
    }

    /// Locates stored blocks by their ids, and returns one `Block` for each id. A block that no file uses is returned
    /// with the size 0.
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`] for more than 4,096 blocks, and [`Error::Unavailable`] if no MetaServer
    /// answers in time.
    pub async fn locate_blocks(&self, request: LocateBlocksRequest) -> Result<Vec<Block>> {
        let count = request.block_ids.len();
        let blocks = rpc::locate_blocks(self, request).await?.blocks;
        if blocks.len() != count {
            return Err(missing_content("LocateBlocks"));
        }
        Ok(blocks)
    }

    /// Finds the blocks in `request` that have no good replica, assigns them to DataServers that accept new blocks, and
    /// returns their ids.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if the request is for another cluster, or if no DataServer accepts new
    /// blocks.
    pub async fn place_lost_blocks(&self, request: PlaceLostBlocksRequest) -> Result<Vec<u64>> {
        Ok(rpc::place_lost_blocks(self, request).await?.block_ids)
    }

    /// Lists the backups that a MetaServer finds in the backup location (the setting `backup.to`).
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no MetaServer answers in time.
    pub async fn backups(&self) -> Result<ListBackupsResponse> {
        rpc::list_backups(self, ListBackupsRequest {}).await
    }
}
