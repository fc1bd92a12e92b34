//! Sorts the replicas of a block for a reader: first replicas on the reader's host, then replicas in its zone, then the
//! rest by response time.
//!
//! The reader's zone is the value of `MINFS_ZONE`, or else the zone of a DataServer on its host. Replicas that are
//! about equally near keep their order, which spreads the reads. If a replica is on the reader's own host, the reader
//! neither queries zones nor measures response times.
//!
//! Invariant: the order is only a hint. A read waits at most [`PATIENCE`] for host names to resolve, and at most as
//! long again for zones and response times.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use minfs_proto::transport::address::HostPort;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, timeout};

use crate::Client;
use crate::data_servers::hangs::{self, HangDetector};

const PATIENCE: Duration = Duration::from_millis(500);

/// How long the zones and response times of DataServers are cached.
const FRESH: Duration = Duration::from_mins(1);

/// The allowance for measurement noise. A DataServer counts as more distant than the fastest DataServer only if its
/// response time exceeds twice the best time plus this allowance.
const JITTER: Duration = Duration::from_millis(3);

/// The maximum number of DataServers in the caches.
const MAX_SERVERS: usize = 4096;

#[derive(Debug)]
pub(super) struct Nearest {
    client: Client,
    pub(super) checks: HangDetector,
    hosts: Mutex<HashMap<String, Arc<OnceCell<bool>>>>,
    known: watch::Sender<ServerLatencies>,
}

#[derive(Debug, Default)]
struct ServerLatencies {
    /// For each DataServer, when it was last probed, and its response time if it answered.
    times: HashMap<String, (Instant, Option<Duration>)>,
    /// When the client last asked a MetaServer for the zones of the DataServers.
    asked: Option<Instant>,
    /// The DataServers in the reader's zone, or `None` until the first query for zones has finished.
    neighbours: Option<Vec<String>>,
}

impl ServerLatencies {
    fn time(&self, addr: &str) -> Option<Duration> {
        self.times.get(addr)?.1
    }

    fn sort(&self, addresses: &mut [String]) {
        let is_outside = |addr: &String| !self.neighbours.iter().flatten().any(|near| near == addr);
        let all_outside = addresses.iter().all(is_outside);
        let nearest = addresses.iter().filter(|addr| all_outside || !is_outside(addr));
        let best = nearest
            .filter_map(|addr| self.time(addr))
            .min()
            .unwrap_or_default();
        addresses.sort_by_key(|addr| {
            let time = self.time(addr).unwrap_or(Duration::MAX);
            (
                is_outside(addr),
                Some(time).filter(|time| *time > 2 * best + JITTER),
            )
        });
    }
}

impl Nearest {
    pub(super) fn new(client: Client) -> Arc<Self> {
        Arc::new(Nearest {
            checks: HangDetector::new(client.options().tls.clone(), hangs::DISK),
            client,
            hosts: Mutex::default(),
            known: watch::Sender::default(),
        })
    }

    /// Sorts the addresses of DataServers, the nearest first.
    pub(super) async fn sort(self: &Arc<Self>, addresses: &mut [String]) {
        if addresses.len() < 2 {
            return;
        }
        let own = join_all(addresses.iter().map(|addr| self.is_own_host(addr))).await;
        if own.contains(&true) {
            let own: Vec<_> = addresses
                .iter()
                .zip(own)
                .filter(|(_, own)| *own)
                .map(|(addr, _)| addr.clone())
                .collect();
            self.known.borrow().sort(addresses_after(addresses, &own));
            return;
        }
        let waited = self.survey(addresses);
        let mut known = self.known.subscribe();
        let is_known = |known: &ServerLatencies| {
            known.neighbours.is_some() && addresses.iter().any(|addr| known.time(addr).is_some())
        };
        let _ = timeout(PATIENCE.saturating_sub(waited), known.wait_for(is_known)).await;
        known.borrow().sort(addresses);
    }

    /// Whether a DataServer that has failed answers again.
    pub(super) async fn answers(&self, addr: &str) -> bool {
        self.checks.time_of_answer(addr).await.is_some()
    }

    /// Starts background queries for response times and zones that are unknown or stale. Returns the age of the most
    /// recent probe of any of these DataServers.
    fn survey(self: &Arc<Self>, addresses: &[String]) -> Duration {
        let now = Instant::now();
        let mut newest = Duration::MAX;
        self.known.send_if_modified(|known| {
            if known.times.len() >= MAX_SERVERS {
                known.times.clear();
            }
            for addr in addresses {
                let (asked, time) = known.times.get(addr).copied().unzip();
                let age = asked.map_or(FRESH, |asked| now - asked);
                if age >= FRESH {
                    known.times.insert(addr.clone(), (now, time.flatten()));
                    tokio::spawn(self.clone().measure(addr.clone()));
                }
                newest = newest.min(if age >= FRESH { Duration::ZERO } else { age });
            }
            if known.asked.is_none_or(|asked| now - asked >= FRESH) {
                known.asked = Some(now);
                tokio::spawn(self.clone().find_neighbours());
            }
            false
        });
        newest
    }

    /// Measures a DataServer's response time as the best of three health checks. A single check would mislead, because
    /// the first also opens the connection, and any check may be delayed by other traffic.
    async fn measure(self: Arc<Self>, addr: String) {
        let mut best = None;
        for _ in 0..3 {
            best = [best, self.checks.time_of_answer(&addr).await]
                .into_iter()
                .flatten()
                .min();
            self.known.send_modify(|known| {
                known
                    .times
                    .get_mut(&addr)
                    .into_iter()
                    .for_each(|(_, time)| *time = best)
            });
        }
    }

    async fn find_neighbours(self: Arc<Self>) {
        let info = self.client.lagging().cluster_info().await;
        let mut servers = info.map(|info| info.data_server).unwrap_or_default();
        servers.retain(|server| !server.zone.is_empty());
        let addresses: Vec<_> = servers
            .iter()
            .map(|server| format!("{}:{}", server.host, server.port))
            .collect();
        let zone = match std::env::var("MINFS_ZONE")
            .ok()
            .filter(|zone| !zone.trim().is_empty())
        {
            Some(zone) => Some(zone.trim().to_owned()),
            None => {
                let own = join_all(addresses.iter().map(|addr| self.is_own_host(addr))).await;
                own.iter().position(|own| *own).map(|at| servers[at].zone.clone())
            }
        };
        let neighbours = addresses
            .into_iter()
            .zip(&servers)
            .filter(|(_, server)| Some(&server.zone) == zone.as_ref());
        let neighbours = neighbours.map(|(addr, _)| addr).collect();
        self.known
            .send_modify(|known| known.neighbours = Some(neighbours));
    }

    async fn is_own_host(&self, addr: &str) -> bool {
        let Some(address) = HostPort::split(addr) else {
            return false;
        };
        let cell = {
            let mut hosts = self.hosts();
            if hosts.len() >= MAX_SERVERS {
                hosts.clear();
            }
            hosts.entry(address.host.to_owned()).or_default().clone()
        };
        let look_up = async || {
            let found = timeout(PATIENCE, tokio::net::lookup_host(addr)).await;
            found.is_ok_and(|found| found.is_ok_and(|mut found| found.any(is_own)))
        };
        *cell.get_or_init(look_up).await
    }

    fn hosts(&self) -> MutexGuard<'_, HashMap<String, Arc<OnceCell<bool>>>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Moves the addresses listed in `first` to the front of `addresses`, and returns the remaining addresses.
fn addresses_after<'a>(addresses: &'a mut [String], first: &[String]) -> &'a mut [String] {
    addresses.sort_by_key(|addr| !first.contains(addr));
    &mut addresses[first.len()..]
}

/// Returns whether `address` belongs to this machine, by checking whether the kernel would use it as the source address
/// for packets to it. No packet is sent.
fn is_own(address: SocketAddr) -> bool {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => [0; 4].into(),
        SocketAddr::V6(_) => [0_u8; 16].into(),
    };
    let source = UdpSocket::bind((any, 0))
        .and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
    source.is_ok_and(|source| source.ip() == address.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_zone_comes_before_the_time_and_equal_times_keep_their_order() {
        let times = [
            ("far", 30_000),
            ("farther", 90_000),
            ("b", 900),
            ("a", 200),
            ("zone", 5_000),
        ];
        let times = times.map(|(addr, micros)| {
            (
                addr.to_owned(),
                (Instant::now(), Some(Duration::from_micros(micros))),
            )
        });
        let known = ServerLatencies {
            times: times.into(),
            asked: None,
            neighbours: Some(vec!["zone".to_owned()]),
        };
        for (given, expected) in [
            ("dead farther far b a", "b a far farther dead"),
            ("a far zone", "zone a far"),
        ] {
            let mut addresses: Vec<_> = given.split(' ').map(str::to_owned).collect();
            known.sort(&mut addresses);
            assert_eq!(addresses.join(" "), expected);
        }
    }
}
