//! The calls that backups need: the whole state, and blocks by their numbers. They are for administrators.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{self, BoxFuture};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use minfs_proto::admin::read_state_response::Content;
use minfs_proto::admin::{
    ListBackupsRequest, ListBackupsResponse, LocateBlocksRequest, PlaceLostBlocksRequest, ReadStateRequest,
    StateSummary, StoredBlocks,
};
use minfs_proto::dfs::GetLeaderResponse;
use minfs_proto::v1::Block;
use tonic::Response;

use super::client::{Client, missing_content};
use super::cluster::{host_port, single_attempt};
use super::{Error, Result, rpc};

/// How long a MetaServer may take for the next piece of its state.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a MetaServer at one moment.
pub struct StateStream {
    /// What it is.
    pub summary: StateSummary,
    /// Its records, in pieces.
    pub records: BoxStream<'static, Result<Bytes>>,
}

/// The pieces of a state: records, and the blocks among them if the request asks for these.
pub type StatePieces = BoxStream<'static, Result<(Bytes, Vec<StoredBlocks>)>>;

impl Client {
    /// Reads the whole state for a backup: from a follower, or from the leader if no follower answers.
    ///
    /// # Errors
    /// Those of the last MetaServer that was asked.
    pub fn read_state(&self) -> BoxFuture<'_, Result<StateStream>> {
        Box::pin(async move {
            let (summary, pieces) = self.read_state_with(ReadStateRequest::default()).await?;
            let records = pieces.map_ok(|(records, _)| records).boxed();
            Ok(StateStream { summary, records })
        })
    }

    /// The same with the options of the request.
    ///
    /// # Errors
    /// Those of the last MetaServer that was asked.
    pub fn read_state_with(
        &self,
        request: ReadStateRequest,
    ) -> BoxFuture<'_, Result<(StateSummary, StatePieces)>> {
        Box::pin(async move {
            let GetLeaderResponse { leader, followers } = self.leader().await?;
            let mut failed = Error::Unavailable("no MetaServer is known".to_owned());
            for member in followers.iter().chain(&leader) {
                match self.read_state_of(&host_port(member), request.clone()).await {
                    Ok(state) => return Ok(state),
                    Err(error) => failed = error,
                }
            }
            Err(failed)
        })
    }

    async fn read_state_of(
        &self,
        addr: &str,
        request: ReadStateRequest,
    ) -> Result<(StateSummary, StatePieces)> {
        let mut admin = self.node(addr)?.admin();
        let mut answer = single_attempt(self.timeout(), admin.read_state(self.request(request))).await?;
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

    /// Locates stored blocks by their numbers. Returns one for each; its size is 0 if no file has it.
    ///
    /// # Errors
    /// [`Error::Unavailable`], [`Error::InvalidArgument`] (more than 4,096 blocks).
    pub async fn locate_blocks(&self, request: LocateBlocksRequest) -> Result<Vec<Block>> {
        let count = request.block_ids.len();
        let blocks = rpc::locate_blocks(self, request).await?.blocks;
        match blocks.len() == count {
            true => Ok(blocks),
            false => Err(missing_content("LocateBlocks")),
        }
    }

    /// Returns those of the blocks that have no good replica, and places them on DataServers that take blocks.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: it is another cluster, or no DataServer takes blocks.
    pub async fn place_lost_blocks(&self, request: PlaceLostBlocksRequest) -> Result<Vec<u64>> {
        Ok(rpc::place_lost_blocks(self, request).await?.block_ids)
    }

    /// The backups at `backup.to`, as a MetaServer finds them there.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn backups(&self) -> Result<ListBackupsResponse> {
        rpc::list_backups(self, ListBackupsRequest {}).await
    }
}
