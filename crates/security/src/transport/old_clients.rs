//! Support for legacy ("old") clients in a secured cluster. These clients support neither TLS nor tickets, so each
//! server offers them a separate port.

use std::net::IpAddr;

use ipnet::IpNet;
use minfs_proto::transport::address::HostPort;

/// The port for old clients is the server's normal port plus this offset, on both MetaServers and DataServers.
const PORT_OFFSET: u16 = 2000;

/// The settings for old clients: where they may connect from, and which user they act as.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OldClients {
    /// The networks from which old clients may connect. If the list is empty, no ports are opened for old clients.
    pub networks: Vec<IpNet>,
    /// The user with whose rights the requests of old clients run.
    pub user: String,
    /// The ids of the old DataServers that may send heartbeats from these networks.
    pub data_servers: Vec<String>,
}

impl OldClients {
    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.networks.iter().any(|network| network.contains(&address))
    }
}

/// A request extension that marks a request from an old client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FromOldClient;

/// Returns the port for old clients of a server whose normal port is `port`.
///
/// # Errors
/// Fails if the result would exceed 65535.
pub fn port_for_old_clients(port: u16) -> Result<u16, String> {
    port.checked_add(PORT_OFFSET)
        .ok_or_else(|| format!("the port for old clients is {PORT_OFFSET} above {port}, which is too high"))
}

/// Returns the address at which old clients reach the server whose normal address is `address` (`host:port`).
pub fn address_for_old_clients(address: &str) -> String {
    let port = HostPort::split(address).map(|address| port_for_old_clients(address.port));
    match (port, address.rsplit_once(':')) {
        (Some(Ok(port)), Some((host, _))) => format!("{host}:{port}"),
        _ => address.to_owned(),
    }
}

/// Reads a network such as `10.1.0.0/16`, or a single address.
///
/// # Errors
/// Fails if `text` is neither a network nor an IP address.
pub fn parse_network(text: &str) -> Result<IpNet, String> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| format!("must be a network such as 10.1.0.0/16, is `{text}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_networks() {
        for (address, expected) in [
            ("localhost:9090", "localhost:11090"),
            ("[::1]:8001", "[::1]:10001"),
            ("h:65000", "h:65000"),
            ("nonsense", "nonsense"),
        ] {
            assert_eq!(address_for_old_clients(address), expected);
        }
        let networks = ["10.1.0.0/16", "192.168.7.3", "fd00::/8"].map(|text| parse_network(text).unwrap());
        let old = OldClients {
            data_servers: Vec::new(),
            networks: networks.into(),
            user: "old".to_owned(),
        };
        for (address, allowed) in [
            ("10.1.2.3", true),
            ("::ffff:10.1.2.3", true),
            ("10.2.0.1", false),
            ("192.168.7.3", true),
            ("192.168.7.4", false),
            ("fd00::1", true),
            ("::1", false),
        ] {
            assert_eq!(old.allows(address.parse().unwrap()), allowed, "{address}");
        }
        assert!(parse_network("10.1.0.0/33").is_err() && parse_network("host").is_err());
    }
}
