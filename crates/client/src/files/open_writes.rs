//! Abandons the allocations of failed or cancelled writes. Otherwise they would count against quotas until the servers
//! free them an hour later.

use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

use minfs_proto::v1::{Abandon, Allocated};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::{Client, Operation};

/// How long a failed write waits for the servers to free its blocks.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Tracks the `Abandon` requests in flight: each of them holds a receiver of this channel.
static UNDER_WAY: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Waits up to two seconds until the servers have freed the blocks of failed and cancelled uploads. Call this before
/// shutting down the runtime. Otherwise those blocks count against quotas until the servers time them out.
pub async fn writes_given_up() {
    let _ = tokio::time::timeout(TIMEOUT, UNDER_WAY.closed()).await;
}

/// Returns `result`. After an error, first waits until the transfer's blocks are freed, so that they do not count
/// against the quota of a retry.
pub(super) async fn settled<T, E>(result: Result<T, E>) -> Result<T, E> {
    if result.is_err() {
        writes_given_up().await;
    }
    result
}

/// A guard that abandons an allocation when it is dropped, unless `keep` was called.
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

    /// Disarms the guard, because the blocks have become part of a file.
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
                // If the write was finalized after all, the servers ignore this `Abandon`, and the file keeps its
                // blocks.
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
