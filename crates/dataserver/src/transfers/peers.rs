//! Connections to other DataServers, and recognition of this server's own address.
//!
//! Used by the pipeline, which forwards blocks, and by copies from other DataServers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tonic::transport::Channel;

use minfs_client::data_servers::direct_writes::DirectWrites;
use minfs_client::data_servers::hangs::{self, HangDetector};
use minfs_proto::blocks::blocks_client::BlocksClient;
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::transport::address::{HostPort, InvalidAddress};
use minfs_proto::transport::old_servers::OldServers;
use minfs_security::{Channels, Role, Tls};

use super::members::Members;

/// The client of another DataServer.
pub(crate) type Peer = DataServerServiceClient<Channel>;

/// The timeout for connecting to another DataServer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval of keep-alive pings, which end the connection to a host that is gone.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The timeout of a keep-alive ping. It is long because a ping queues behind block data on a slow link. Calls do not
/// depend on it, because they have their own stall timeouts.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(30);
/// HTTP/2 flow control windows in bytes, per stream and per connection. Many blocks share a connection, and a
/// stalled stream must not block the others.
pub(crate) const STREAM_WINDOW: u32 = 512 << 10;
pub(crate) const CONNECTION_WINDOW: u32 = 16 << 20;

/// The addresses of this DataServer.
#[derive(Debug, Clone)]
pub(crate) struct OwnAddress {
    /// The advertised address, `host:port`.
    pub advertised: String,
    pub listening: SocketAddr,
}

impl OwnAddress {
    /// Whether a connection to `addr` would reach this server. Names are not resolved, and the same port on
    /// another host is another server.
    pub fn is_own(&self, addr: &str) -> bool {
        if addr.eq_ignore_ascii_case(&self.advertised) {
            return true;
        }
        let Some(address) = HostPort::split(addr).filter(|address| address.port == self.listening.port())
        else {
            return false;
        };
        let own_ip = self.listening.ip();
        match address.ip() {
            Some(ip) if own_ip.is_unspecified() => ip.is_loopback() || ip.is_unspecified(),
            // A connection to the unspecified address reaches the loopback interface.
            Some(ip) => ip == own_ip || (ip.is_unspecified() && own_ip.is_loopback()),
            None => address.is_loopback() && (own_ip.is_loopback() || own_ip.is_unspecified()),
        }
    }
}

/// Clients for the other DataServers. Clones share their connections.
#[derive(Debug, Clone)]
pub(crate) struct Peers {
    own_address: Arc<OwnAddress>,
    channels: Channels,
    /// The Go DataServers among the peers, which lack the batch service for small blocks.
    pub old: OldServers,
    /// The cluster's DataServers. Clients may ask this server to connect only to these addresses.
    pub members: Members,
    pub hangs: HangDetector,
    pub direct: DirectWrites,
}

impl Peers {
    pub fn new(own_address: OwnAddress, tls: Tls, members: Members) -> Peers {
        Peers {
            own_address: Arc::new(own_address),
            old: OldServers::default(),
            members,
            direct: DirectWrites::new(tls.clone()),
            hangs: HangDetector::new(tls.clone(), hangs::DISK),
            channels: Channels::new(tls, Role::DataServer, |endpoint| {
                endpoint
                    .connect_timeout(CONNECT_TIMEOUT)
                    .http2_keep_alive_interval(KEEP_ALIVE)
                    .keep_alive_timeout(PING_TIMEOUT)
                    .initial_stream_window_size(STREAM_WINDOW)
                    .initial_connection_window_size(CONNECTION_WINDOW)
            }),
        }
    }

    pub fn own_address(&self) -> &OwnAddress {
        &self.own_address
    }

    /// The addresses in `replicas` that are not this server, without duplicates, in the same order.
    ///
    /// # Errors
    /// Fails if any of the addresses is invalid.
    pub fn others(&self, replicas: &[String]) -> Result<Vec<String>, InvalidAddress> {
        let mut others: Vec<String> = Vec::new();
        for addr in replicas {
            HostPort::parse(addr)?;
            if !self.own_address.is_own(addr) && !others.contains(addr) {
                others.push(addr.clone());
            }
        }
        Ok(others)
    }

    /// A client for the DataServer at `addr`. The first call opens the connection.
    ///
    /// # Errors
    /// `addr` is not a valid address.
    pub fn get(&self, addr: &str) -> Result<Peer, InvalidAddress> {
        self.channels.get(addr).map(Peer::new)
    }

    /// Returns a client for the small-block batch service of the DataServer at `addr`.
    ///
    /// # Errors
    /// `addr` is not a valid address.
    pub fn small_blocks(&self, addr: &str) -> Result<BlocksClient<Channel>, InvalidAddress> {
        self.channels.get(addr).map(BlocksClient::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(advertised: &str, listening: &str) -> OwnAddress {
        OwnAddress {
            advertised: advertised.to_owned(),
            listening: listening.parse().unwrap(),
        }
    }

    #[test]
    fn own_addresses_are_recognized() {
        let everywhere = at("ds-1.local:8001", "0.0.0.0:8001");
        for addr in [
            "ds-1.local:8001",
            "DS-1.local:8001",
            "localhost:8001",
            "127.0.0.1:8001",
            "127.0.0.2:8001",
            "0.0.0.0:8001",
            "[::1]:8001",
        ] {
            assert!(everywhere.is_own(addr), "{addr}");
        }
        for addr in [
            "ds-2.local:8001",
            "10.0.0.2:8001",
            "localhost:8002",
            "ds-1.local:8002",
            "ds-1.local",
            "",
        ] {
            assert!(!everywhere.is_own(addr), "{addr}");
        }
        let mapped = at("10.0.0.1:9001", "10.0.0.9:8001");
        assert!(mapped.is_own("10.0.0.1:9001") && mapped.is_own("10.0.0.9:8001"));
        for addr in [
            "10.0.0.1:8001",
            "localhost:8001",
            "127.0.0.1:8001",
            "0.0.0.0:8001",
        ] {
            assert!(!mapped.is_own(addr), "{addr}");
        }
        let local = at("localhost:8001", "127.0.0.1:8001");
        assert!(local.is_own("127.0.0.1:8001") && local.is_own("0.0.0.0:8001"));
        assert!(!local.is_own("127.0.0.2:8001") && !local.is_own("[::1]:8001"));
    }

    #[test]
    fn others_excludes_this_server_and_duplicates() {
        let peers = Peers::new(at("localhost:1", "127.0.0.1:1"), Tls::off(), Members::default());
        let list = ["a:1", "127.0.0.1:1", "b:1", "a:1", "localhost:1"].map(str::to_owned);
        assert_eq!(peers.others(&list).unwrap(), ["a:1", "b:1"]);
        assert_eq!(peers.others(&[]).unwrap(), [""; 0]);
        for wrong in ["a", "a:1,b:1", "", " a:1"] {
            let error = peers.others(&[wrong.to_owned()]).unwrap_err().to_string();
            assert!(error.contains("not an address"), "{wrong}: {error}");
        }
    }
}
