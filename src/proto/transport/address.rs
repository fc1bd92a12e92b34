//! Parses addresses of the form `host:port`. This is the only parser for addresses in configurations, command
//! lines, messages and etcd.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs};

/// The text is not a valid `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an address of the form host:port: {0:?}")]
pub struct InvalidAddress(pub String);

/// An address that is split into its host and its port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPort<'a> {
    /// The host as written. An IPv6 address is in brackets.
    pub host: &'a str,
    /// The port, never 0.
    pub port: u16,
}

impl<'a> HostPort<'a> {
    /// Splits `text` at its last colon and checks only the port. Use it for listen addresses that old
    /// DataServers advertise: their host can be empty or an IPv6 address without brackets.
    pub fn split(text: &'a str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let digits = port.bytes().all(|byte| byte.is_ascii_digit());
        let port = port.parse().ok().filter(|&port| digits && port > 0)?;
        Some(Self { host, port })
    }

    /// Parses an address to connect to: a host name, an IPv4 address or an IPv6 address in brackets, and a
    /// port.
    ///
    /// # Errors
    /// Fails if the host or the port is missing or malformed.
    pub fn parse(text: &'a str) -> Result<Self, InvalidAddress> {
        let of_a_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        let valid = |host: &str| match bracketed(host) {
            Some(v6) => v6.parse::<Ipv6Addr>().is_ok(),
            None => !host.is_empty() && host.chars().all(of_a_name),
        };
        Self::split(text)
            .filter(|address| valid(address.host))
            .ok_or_else(|| InvalidAddress(text.to_owned()))
    }

    /// The IP address; `None` for a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        bracketed(self.host).unwrap_or(self.host).parse().ok()
    }

    /// Whether the host means "all addresses" (such as `0.0.0.0`). Other machines cannot connect to it.
    pub fn is_unspecified(&self) -> bool {
        self.host.is_empty() || self.ip().is_some_and(|ip| ip.is_unspecified())
    }

    /// Whether the host is a loopback address or `localhost`.
    pub fn is_loopback(&self) -> bool {
        self.host.eq_ignore_ascii_case("localhost") || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Returns the IP address on which a server must listen to be reachable at this address: the loopback address
    /// itself, or else the wildcard address. A host name gets `::`, which also accepts IPv4, because the name may
    /// resolve to either family.
    pub fn listen_ip(&self) -> IpAddr {
        match self.ip() {
            Some(ip) if ip.is_loopback() => ip,
            None if self.is_loopback() => localhost(),
            Some(IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
            Some(IpAddr::V6(_)) | None => Ipv6Addr::UNSPECIFIED.into(),
        }
    }
}

/// Where a server must listen to be reachable at `localhost`: `127.0.0.1`, unless this machine has only `::1` for that name.
pub fn localhost() -> IpAddr {
    let found: Vec<_> = ("localhost", 0).to_socket_addrs().into_iter().flatten().collect();
    if !found.is_empty() && found.iter().all(|address| address.is_ipv6()) {
        Ipv6Addr::LOCALHOST.into()
    } else {
        Ipv4Addr::LOCALHOST.into()
    }
}

fn bracketed(host: &str) -> Option<&str> {
    host.strip_prefix('[')?.strip_suffix(']')
}

/// Parses `host:port[,host:port…]`. Keeps the order and removes duplicates.
///
/// # Errors
/// Fails if an address is invalid or the list is empty. The error contains the first invalid address, or the whole text
/// of an empty list.
pub fn parse_list(list: &str) -> Result<Vec<String>, InvalidAddress> {
    let mut found: Vec<String> = Vec::new();
    for part in list.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        HostPort::parse(part)?;
        if !found.iter().any(|known| known == part) {
            found.push(part.to_owned());
        }
    }
    if found.is_empty() {
        return Err(InvalidAddress(list.to_owned()));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        for (text, host, port) in [
            ("localhost:9090", "localhost", 9090),
            ("ds_1.example-2.com:1", "ds_1.example-2.com", 1),
            ("10.0.0.1:65535", "10.0.0.1", 65535),
            ("[fd00::7]:80", "[fd00::7]", 80),
        ] {
            assert_eq!(HostPort::parse(text), Ok(HostPort { host, port }), "{text}");
        }
        for text in [
            "",
            ":",
            "host",
            "host:",
            ":80",
            "host:0",
            "host:65536",
            "host:+1",
            "host:-1",
            "host: 1",
            "a b:1",
            "::1:80",
            "[::1]",
            "[host]:1",
            "[::1:80",
            "http://h:1",
            "h:1/",
            "a@h:1",
            "h\n:1",
        ] {
            assert_eq!(HostPort::parse(text), Err(InvalidAddress(text.into())));
        }
    }

    #[test]
    fn a_listen_address_may_lack_a_host() {
        let split = |text| HostPort::split(text).map(|address| (address.host, address.port));
        assert_eq!(split(":8001"), Some(("", 8001)));
        assert_eq!(split(":::8001"), Some(("::", 8001)));
        for text in ["", "8001", "h:", "h:0", "h:+1", "h:70000"] {
            assert_eq!(split(text), None, "{text}");
        }
    }

    #[test]
    fn unspecified_and_loopback_hosts_are_recognized() {
        let split = |text| HostPort::split(text).unwrap();
        for text in [":1", "0.0.0.0:1", "[::]:1", ":::1"] {
            assert!(
                split(text).is_unspecified() && !split(text).is_loopback(),
                "{text}"
            );
        }
        for text in ["localhost:1", "LOCALHOST:1", "127.0.0.9:1", "[::1]:1"] {
            assert!(
                split(text).is_loopback() && !split(text).is_unspecified(),
                "{text}"
            );
        }
        for text in ["ds-1:1", "10.0.0.1:1", "[fd00::7]:1"] {
            assert!(
                !split(text).is_loopback() && !split(text).is_unspecified(),
                "{text}"
            );
        }
    }

    #[test]
    fn the_listen_address_matches_the_advertised_address() {
        for (text, ip) in [
            ("localhost:1", "127.0.0.1"),
            ("127.0.0.21:1", "127.0.0.21"),
            ("[::1]:1", "::1"),
            ("10.0.0.1:1", "0.0.0.0"),
            ("ds-1:1", "::"),
            ("[fd00::7]:1", "::"),
        ] {
            assert_eq!(
                HostPort::parse(text).unwrap().listen_ip().to_string(),
                ip,
                "{text}"
            );
        }
    }

    #[test]
    fn a_list_holds_each_address_once() {
        assert_eq!(
            parse_list(" a:1, [::1]:2,a:1,,b:3 ").unwrap(),
            ["a:1", "[::1]:2", "b:3"]
        );
        assert_eq!(parse_list("a:1,b"), Err(InvalidAddress("b".into())));
        for empty in ["", " ", ","] {
            assert_eq!(parse_list(empty), Err(InvalidAddress(empty.into())));
        }
    }
}
