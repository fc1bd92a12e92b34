//! Tracks the addresses of the cluster's DataServers. In a secured cluster, these are the only addresses that a client
//! can make this server connect to.
//!
//! The heartbeat task fetches the list from the leader regularly ([`Members::follow`]). It also does so when a client
//! names an unknown address, because a DataServer may just have joined or moved. Addresses are compared as text, so
//! host names supplied by clients are never resolved.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use minfs_client::Client;
use minfs_proto::transport::address::HostPort;
use minfs_security::transport::old_clients::address_for_old_clients;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// The longest and the shortest interval between refreshes of the list. The minimum limits the load that clients can
/// cause by naming unknown addresses.
const INTERVAL: Duration = Duration::from_secs(30);
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// How long a request that names an unknown DataServer waits for the leader's current list of addresses.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The set of DataServer addresses, shared between clones. The default value is for an unsecured cluster, and contains
/// every address.
#[derive(Debug, Clone, Default)]
pub(crate) struct Members {
    shared: Option<Arc<Shared>>,
    /// Whether the DataServers' separate ports for old clients also count as member addresses.
    with_old_ports: bool,
}

#[derive(Debug, Default)]
struct Shared {
    known: watch::Sender<KnownMembers>,
    wanted: Notify,
}

#[derive(Debug, Default)]
struct KnownMembers {
    addresses: HashSet<String>,
    /// The address of each DataServer's port for old clients.
    old_ports: HashSet<String>,
    /// The entries of `old_ports` to exclude, because they belong to old DataServers, which have no such port.
    missing_ports: Vec<String>,
    /// The start time of the last completed refresh.
    asked: Option<Instant>,
}

impl Members {
    /// Creates the set for a secured cluster. It is empty until the leader has answered.
    pub fn of_secured_cluster() -> Members {
        Members {
            shared: Some(Arc::default()),
            with_old_ports: false,
        }
    }

    /// Returns a view of this set that also contains the DataServers' ports for old clients.
    pub fn for_old_clients(&self) -> Members {
        Members {
            shared: self.shared.clone(),
            with_old_ports: true,
        }
    }

    /// Whether a DataServer of the cluster is known to be at `addr`.
    pub fn contains(&self, addr: &str) -> bool {
        let Some(shared) = &self.shared else {
            return true;
        };
        let Some(HostPort { host, port }) = HostPort::split(addr) else {
            return false;
        };
        let known = shared.known.borrow();
        let addr = format!("{host}:{port}");
        known.addresses.contains(&addr)
            || self.with_old_ports && known.old_ports.contains(&addr) && !known.missing_ports.contains(&addr)
    }

    /// If any of `addresses` is unknown, triggers a refresh from the leader and waits for it.
    pub async fn look_up(&self, addresses: &[impl AsRef<str>]) {
        let is_known = || addresses.iter().all(|addr| self.contains(addr.as_ref()));
        let Some(shared) = self.shared.as_ref().filter(|_| !is_known()) else {
            return;
        };
        let mut known = shared.known.subscribe();
        let now = Some(Instant::now());
        shared.wanted.notify_one();
        // Ignore a timeout: the addresses then stay unknown, and the caller refuses to connect to them.
        drop(timeout(MAX_WAIT, known.wait_for(|known| known.asked >= now)).await);
    }

    /// Records the addresses of the old DataServers, which do not support TLS.
    pub fn set_old_data_servers(&self, addresses: &[String]) {
        if let Some(shared) = &self.shared {
            let ports = addresses.iter().map(|addr| address_for_old_clients(addr));
            shared
                .known
                .send_modify(|known| known.missing_ports = ports.collect());
        }
    }

    /// Refreshes the list of DataServer addresses from the leader, regularly and on demand. Never returns.
    pub async fn follow(self, client: &Client) -> Infallible {
        let Some(shared) = self.shared else {
            std::future::pending().await
        };
        loop {
            let asked = Instant::now();
            let answer = client.lagging().cluster_info().await;
            shared.known.send_modify(|known| {
                known.asked = Some(asked);
                match answer {
                    Ok(info) => {
                        let servers = info.data_server.iter();
                        known.addresses = servers
                            .map(|server| format!("{}:{}", server.host, server.port))
                            .collect();
                        known.old_ports = known
                            .addresses
                            .iter()
                            .map(|addr| address_for_old_clients(addr))
                            .collect();
                    }
                    Err(error) => log::debug!("the addresses of the DataServers stay as they were: {error}"),
                }
            });
            sleep(MIN_INTERVAL).await;
            let _ = timeout(INTERVAL, shared.wanted.notified()).await;
        }
    }
}
