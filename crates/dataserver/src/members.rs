//! The addresses of the cluster's DataServers. In a secured cluster, a client can make this server connect to these only.
//!
//! The heartbeat task asks the leader for them ([`Members::follow`]): regularly, and when a client names an unknown address,
//! because a DataServer may have joined or moved a moment ago. Addresses are compared as text, so no name of a client is resolved.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use minfs_client::Client;
use minfs_proto::address::HostPort;
use minfs_security::old_clients::address_for_old_clients;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// The longest and the shortest time between two questions. Clients that name unknown addresses cause no more than that.
const INTERVAL: Duration = Duration::from_secs(30);
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// How long a write waits for the leader's answer.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// Clones share the addresses. By default every address counts as a member: the cluster is open.
#[derive(Debug, Clone, Default)]
pub(super) struct Members {
    shared: Option<Arc<Shared>>,
    /// Whether the ports for old clients count, too.
    with_old_ports: bool,
}

#[derive(Debug, Default)]
struct Shared {
    known: watch::Sender<Known>,
    wanted: Notify,
}

#[derive(Debug, Default)]
struct Known {
    addresses: HashSet<String>,
    /// The ports for old clients, of all addresses.
    old_ports: HashSet<String>,
    /// The same for the old DataServers, which have no such port.
    missing_ports: Vec<String>,
    /// When the last question began that has ended.
    asked: Option<Instant>,
}

impl Members {
    /// Those of a secured cluster. There are none until the leader has answered.
    pub fn of_secured_cluster() -> Members {
        Members {
            shared: Some(Arc::default()),
            with_old_ports: false,
        }
    }

    /// The same for the port of old clients.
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
        let (known, addr) = (shared.known.borrow(), format!("{host}:{port}"));
        known.addresses.contains(&addr)
            || self.with_old_ports && known.old_ports.contains(&addr) && !known.missing_ports.contains(&addr)
    }

    /// Waits for a new answer of the leader, unless all `addresses` are known.
    pub async fn look_up(&self, addresses: &[impl AsRef<str>]) {
        let is_known = || addresses.iter().all(|addr| self.contains(addr.as_ref()));
        let Some(shared) = self.shared.as_ref().filter(|_| !is_known()) else {
            return;
        };
        let (mut known, now) = (shared.known.subscribe(), Some(Instant::now()));
        shared.wanted.notify_one();
        // Without an answer the addresses stay unknown.
        drop(timeout(MAX_WAIT, known.wait_for(|known| known.asked >= now)).await);
    }

    /// Records where the DataServers are that know no encryption.
    pub fn set_old_data_servers(&self, addresses: &[String]) {
        if let Some(shared) = &self.shared {
            let ports = addresses.iter().map(|addr| address_for_old_clients(addr));
            shared
                .known
                .send_modify(|known| known.missing_ports = ports.collect());
        }
    }

    /// Keeps the addresses up to date.
    pub async fn follow(self, client: &Client) -> Infallible {
        let Some(shared) = self.shared else {
            return std::future::pending().await;
        };
        loop {
            let asked = Instant::now();
            let answer = client.cluster_info().await;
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
