//! Determines the client's address and whether it uses TLS, for the conditions of bucket policies.
//!
//! Invariant: only the parts of an `X-Forwarded-*` header that trusted proxies have written are believed.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;
use ipnet::IpNet;

use crate::handlers::access::facts::Peer;
use crate::handlers::fields::text_of;

/// Returns the real client of a request. If `connection` comes from a trusted proxy, the client is taken from the
/// `X-Forwarded-*` headers.
pub(crate) fn peer_of(connection: Peer, headers: &HeaderMap, proxies: &[IpNet]) -> Peer {
    let is_proxy = |address: Option<IpAddr>| {
        address.is_some_and(|address| proxies.iter().any(|network| network.contains(&address)))
    };
    if !is_proxy(connection.address) {
        return connection;
    }
    let mut peer = connection;
    // Each proxy appends the address of its own client. So read from the right, and stop at the first address that is
    // not a trusted proxy: everything to the left of it could be forged.
    let addresses = text_of(headers, "x-forwarded-for");
    for named in addresses.iter().flat_map(|list| list.rsplit(',')).map(str::trim) {
        let address = named
            .parse()
            .or_else(|_| named.parse().map(|with_port: SocketAddr| with_port.ip()));
        peer.address = address.ok().map(|address: IpAddr| address.to_canonical());
        if !is_proxy(peer.address) {
            break;
        }
    }
    if let Some(schemes) = text_of(headers, "x-forwarded-proto") {
        peer.is_encrypted = schemes
            .split(',')
            .all(|scheme| scheme.trim().eq_ignore_ascii_case("https"));
    }
    peer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trusted_proxies_are_believed() {
        for (from, addresses, schemes, expected, is_encrypted) in [
            ("192.0.2.1", "10.0.0.9", "https", "192.0.2.1", false),
            ("10.0.0.1", "", "", "10.0.0.1", false),
            (
                "10.0.0.1",
                "198.51.100.1, 192.0.2.1, 10.0.0.2",
                "HTTPS",
                "192.0.2.1",
                true,
            ),
            (
                "10.0.0.1",
                "[::ffff:192.0.2.1]:4711",
                "https, http",
                "192.0.2.1",
                false,
            ),
            ("10.0.0.1", "192.0.2.1, unknown", "http", "none", false),
        ] {
            let lines = [("x-forwarded-for", addresses), ("x-forwarded-proto", schemes)];
            let headers = HeaderMap::from_iter(
                lines.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())),
            );
            let connection = Peer {
                address: from.parse().ok(),
                is_encrypted: false,
            };
            let address = expected.parse().ok();
            assert_eq!(
                peer_of(connection, &headers, &["10.0.0.0/8".parse().unwrap()]),
                Peer {
                    address,
                    is_encrypted
                }
            );
        }
    }
}
