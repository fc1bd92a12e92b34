//! Old clients of a secured cluster: they know neither TLS nor tickets. Servers have a port of its own for them.

use std::net::IpAddr;

use ipnet::IpNet;
use minfs_proto::address::HostPort;

/// The port for old clients is this much above that for the others, on MetaServers and on DataServers.
const PORT_OFFSET: u16 = 2000;

/// Which old clients are served, and as whom.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OldClients {
    /// Their networks. Empty: there are no ports for them.
    pub networks: Vec<IpNet>,
    /// The user that their requests count as.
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

/// Marks a request of an old client, among its extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FromOldClient;

/// The port for old clients of a server whose others use `port`.
///
/// # Errors
/// There is no port so high.
pub fn port_for_old_clients(port: u16) -> Result<u16, String> {
    port.checked_add(PORT_OFFSET)
        .ok_or_else(|| format!("the port for old clients is {PORT_OFFSET} above {port}, which is too high"))
}

/// Where old clients reach the server at `address` (`host:port`).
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
/// The text is neither.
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
