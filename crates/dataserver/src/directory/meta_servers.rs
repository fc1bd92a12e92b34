//! Stores the MetaServers' addresses in `<data dir>/metaservers`, one per line.
//!
//! MetaServers can be added and removed while a DataServer runs. By its next restart, all servers named in
//! `--metaserver` may be gone.
//!
//! Invariant: the stored addresses are used only if they include every address in `--metaserver`. So by naming a new
//! address, an operator can redirect this DataServer, for example after a restore.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use minfs_client::{Client, host_port};
use minfs_daemon::disk::durable;
use minfs_proto::transport::address::HostPort;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::block_store::BlockStore;

const FILE: &str = "metaservers";

/// How often to check whether the client has learned new addresses, and how long to pause after a failure.
const INTERVAL: Duration = Duration::from_millis(250);
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// Returns the `given` addresses, followed by the addresses stored in `dir` if those still apply.
pub(crate) fn recall(dir: &Path, given: &[String]) -> Vec<String> {
    // Without the file, the given addresses are all that is known.
    let text = std::fs::read_to_string(dir.join(FILE)).unwrap_or_default();
    let stored: Vec<&str> = text
        .lines()
        .filter(|addr| HostPort::parse(addr).is_ok())
        .collect();
    if given.iter().all(|addr| stored.contains(&addr.as_str())) {
        united(given, stored.into_iter().map(str::to_owned))
    } else {
        given.to_vec()
    }
}

fn united(given: &[String], more: impl Iterator<Item = String>) -> Vec<String> {
    let mut all = given.to_vec();
    all.extend(more.filter(|addr| !given.contains(addr)));
    all[given.len()..].sort_unstable();
    all
}

/// Stores the MetaServers' addresses whenever the client learns a new one. `problem` is `None` while the MetaServers
/// accept this DataServer. Does nothing if `given` is empty, because the addresses then come from etcd.
pub(crate) async fn remember(
    client: &Client,
    given: Vec<String>,
    store: BlockStore,
    problem: watch::Receiver<Option<String>>,
) -> Infallible {
    if given.is_empty() {
        std::future::pending().await
    }
    let mut known = 0;
    loop {
        sleep(INTERVAL).await;
        // The client's list only grows, so comparing lengths detects new addresses.
        let count = client.addresses().len();
        if count == known || problem.borrow().is_some() || store.disk().failure().is_some() {
            continue;
        }
        match store_members(client, &given, &store).await {
            Ok(()) => known = count,
            Err(why) => {
                log::debug!("the addresses of the MetaServers are not stored yet: {why}");
                sleep(AFTER_FAILURE).await;
            }
        }
    }
}

async fn store_members(client: &Client, given: &[String], store: &BlockStore) -> Result<(), String> {
    let members = client.leader().await.map_err(|e| e.to_string())?;
    let members = members.leader.iter().chain(&members.followers).map(host_port);
    let path = store.dir().join(FILE);
    let text = united(given, members).join("\n") + "\n";
    let disk = store.disk().clone();
    let stored = tokio::task::spawn_blocking(move || match std::fs::read_to_string(&path) {
        Ok(same) if same == text => Ok(()),
        Ok(_) | Err(_) => disk.flush(|| durable::replace_file(&path, text.as_bytes())),
    });
    let stored = stored.await.map_err(|e| e.to_string())?;
    stored.map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_addresses_count_until_the_operator_names_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let recalled = |given: &[&str]| {
            let given: Vec<_> = given.iter().map(|addr| (*addr).to_owned()).collect();
            recall(dir.path(), &given)
        };
        assert_eq!(recalled(&["b:1"]), ["b:1"]);
        std::fs::write(dir.path().join(FILE), "b:1\nc:1\nno address\na:1\n").unwrap();
        assert_eq!(recalled(&["b:1"]), ["b:1", "a:1", "c:1"]);
        assert_eq!(recalled(&["b:1", "new:1"]), ["b:1", "new:1"]);
    }
}
