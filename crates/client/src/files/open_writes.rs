//! Gives up writes that do not become a file. They count for quotas, and the servers would free them only after an hour.

use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

use minfs_proto::v1::{Abandon, Allocated};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::{Client, Operation};

/// How long a failed write waits for the servers to free its blocks.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Each request under way that gives up a write holds a receiver.
static UNDER_WAY: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Waits until the writes of failed and cancelled transfers are given up, for two seconds at most. A program calls this before it
/// ends its runtime. Otherwise these writes count for their quotas until the servers abandon them.
pub async fn writes_given_up() {
    let _ = tokio::time::timeout(TIMEOUT, UNDER_WAY.closed()).await;
}

/// The result of a transfer, when its quota is free for another attempt.
pub(super) async fn settled<T, E>(result: Result<T, E>) -> Result<T, E> {
    if result.is_err() {
        writes_given_up().await;
    }
    result
}

/// An allocation that is given up when this is dropped, unless a file has got it.
#[derive(Debug)]
pub(super) struct OpenWrite(Mutex<Option<(Client, Abandon)>>);

impl OpenWrite {
    pub(super) fn new(client: &Client, allocated: &Allocated) -> Self {
        let abandon = Abandon {
            inode: allocated.inode,
            first_block: allocated.blocks.first().map_or(0, |block| block.id),
        };
        let can_be_abandoned = !client.options().legacy_server;
        OpenWrite(Mutex::new(can_be_abandoned.then(|| (client.clone(), abandon))))
    }

    /// A file has the blocks.
    pub(super) fn keep(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl Drop for OpenWrite {
    fn drop(&mut self) {
        let open = self.0.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        if let (Some((client, abandon)), Ok(runtime)) = (open, Handle::try_current()) {
            let under_way = UNDER_WAY.subscribe();
            runtime.spawn(async move {
                // If the write was finalized after all, the servers leave it as it is.
                if let Err(error) = client
                    .with_timeout(TIMEOUT)
                    .change(Operation::Abandon(abandon))
                    .await
                {
                    log::debug!(
                        "the write of block {} is not given up: {error}",
                        abandon.first_block
                    );
                }
                drop(under_way);
            });
        }
    }
}
