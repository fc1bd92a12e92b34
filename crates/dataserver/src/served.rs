//! The last position of the cluster's state that this DataServer has served, stored in `<data dir>/served`.
//!
//! Old directories of the MetaServers have the id of the cluster, and take its newer blocks for unused. So each call to a
//! MetaServer has the position, and one whose state lacks it does not answer.
//!
//! Invariant: the stored position may be behind, but never ahead. So no heartbeat waits for the disk.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use minfs_daemon::durable;
use tokio::sync::watch;

use super::block_store::BlockStore;

const FILE: &str = "served";

/// The shortest time between two writes of the file.
const INTERVAL: Duration = Duration::from_secs(1);

/// Clones share the position. It begins with the cluster's id, and only MetaServers read the rest.
#[derive(Clone)]
pub(super) struct Served(watch::Sender<String>);

impl Served {
    pub fn open(dir: &Path) -> Served {
        let stored = std::fs::read_to_string(dir.join(FILE)).unwrap_or_default();
        Served(watch::Sender::new(stored.trim().to_owned()))
    }

    pub fn subscribe(&self) -> watch::Receiver<String> {
        self.0.subscribe()
    }

    /// Takes the `position` in an answer of `cluster`. Returns false if the answer must not be obeyed: a release that checks no
    /// position cannot read a state that has named one, so it runs on an old directory.
    pub fn advance(&self, cluster: &str, position: &str) -> bool {
        if position.is_empty() {
            return !self.0.borrow().starts_with(&format!("{cluster} "));
        }
        if *self.0.borrow() != position {
            self.0.send_replace(position.to_owned());
        }
        true
    }

    /// Stores the position when it has changed.
    pub async fn store(self, store: BlockStore) -> Infallible {
        let mut served = self.subscribe();
        while served.changed().await.is_ok() {
            let text = format!("{}\n", *served.borrow_and_update());
            let (path, disk) = (store.dir().join(FILE), store.disk().clone());
            let stored = tokio::task::spawn_blocking(move || {
                // A file in a mount point would make it look used.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_that_has_named_a_position_must_go_on_naming_one() {
        let served = Served::open(tempfile::tempdir().unwrap().path());
        assert!(served.advance("c", ""));
        assert!(served.advance("c", "c 1 5 ab"));
        assert!(!served.advance("c", ""));
        assert!(served.advance("c.7", ""));
    }
}
