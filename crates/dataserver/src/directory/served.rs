//! Remembers the newest position of the cluster's state that this DataServer has seen, in `<data dir>/served`.
//!
//! MetaServers that are started from outdated copies of their directories have the right cluster id, but would treat
//! all newer blocks as unused. So every call to a MetaServer carries this position, and a MetaServer whose state does
//! not include the position rejects the call.
//!
//! Invariant: the position on disk may lag, but is never ahead. So it can be saved in the background, and no heartbeat
//! waits for the disk.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use minfs_daemon::disk::durable;
use tokio::sync::watch;

use crate::block_store::BlockStore;

const FILE: &str = "served";

/// The shortest time between two writes of the file.
const INTERVAL: Duration = Duration::from_secs(1);

/// The newest known position of the cluster's state, shared between clones. The text begins with the cluster's id, and
/// only MetaServers interpret the rest.
#[derive(Clone)]
pub(crate) struct Served(watch::Sender<String>);

impl Served {
    pub fn open(dir: &Path) -> Served {
        let stored = std::fs::read_to_string(dir.join(FILE)).unwrap_or_default();
        Served(watch::Sender::new(stored.trim().to_owned()))
    }

    pub fn subscribe(&self) -> watch::Receiver<String> {
        self.0.subscribe()
    }

    /// Records the `position` from a heartbeat response. A leader that does not know its cluster's id yet sends none.
    pub fn advance(&self, position: &str) {
        if !position.is_empty() && *self.0.borrow() != position {
            self.0.send_replace(position.to_owned());
        }
    }

    /// Saves the position to disk whenever it changes. Never returns.
    pub async fn store(self, store: BlockStore) -> Infallible {
        let mut served = self.subscribe();
        while served.changed().await.is_ok() {
            let text = format!("{}\n", *served.borrow_and_update());
            let path = store.dir().join(FILE);
            let disk = store.disk().clone();
            let stored = tokio::task::spawn_blocking(move || {
                // Do not write into the mount point of an unmounted disk, which would then look like a used data
                // directory.
                let works = disk.failure().is_none() && !disk.is_replaced();
                works && durable::replace_file(&path, text.as_bytes()).is_ok()
            });
            if !matches!(stored.await, Ok(true)) {
                served.mark_changed();
            }
            tokio::time::sleep(INTERVAL).await;
        }
        std::future::pending().await
    }
}
