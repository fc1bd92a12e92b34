//! Shows and bounds what the history costs.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_proto::v1::{MeasureHistoryRequest, SetRetention, Target};

use super::changes::checked;
use crate::{Client, Operation, Result};

impl Client {
    /// Sets for how long the history below a directory is kept. `None` removes the directory's own retention.
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`](crate::Error::InvalidArgument) if `keep` is longer than the setting
    /// `history.keep`, and [`Error::FailedPrecondition`](crate::Error::FailedPrecondition) if `target` is no directory.
    pub async fn set_retention(&self, target: impl Into<Target>, keep: Option<Duration>) -> Result<()> {
        let set = SetRetention {
            target: Some(checked(target)?),
            keep_ms: keep.map(|keep| u64::try_from(keep.as_millis()).unwrap_or(u64::MAX)),
        };
        self.change(Operation::SetRetention(set)).await.map(drop)
    }

    /// Returns the bytes that only the history and the snapshots hold, for the inodes of the directory `target` and of
    /// the directories below it. Directories without such bytes are left out. The servers read the whole history.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`](crate::Error::NotFound) if `target` does not exist, and
    /// [`Error::FailedPrecondition`](crate::Error::FailedPrecondition) if it is no directory.
    pub fn history_bytes(&self, target: impl Into<Target>) -> BoxFuture<'_, Result<HashMap<u64, u64>>> {
        let target = checked(target);
        Box::pin(async move {
            let request = MeasureHistoryRequest {
                target: Some(target?),
            };
            let pages = self.all_pages(request, |server, request| {
                Box::pin(async move { server.files().measure_history(request).await })
            });
            Ok(pages.await?.into_iter().flat_map(|page| page.bytes).collect())
        })
    }
}
