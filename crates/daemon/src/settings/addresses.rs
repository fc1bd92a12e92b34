//! Parses network addresses as people write them: `host`, `9000`, `:9000`, `host:9000`, `http://host:9000/`. Each is
//! normalized to `host:port`, the only form used in messages and in the state. The tests in `forms.rs` list the
//! accepted forms.

use std::net::{Ipv6Addr, ToSocketAddrs};

use minfs_proto::transport::address::HostPort;

/// The default port of a MetaServer for clients.
pub const META_SERVER: u16 = 9090;
/// The default port of a MetaServer for the other MetaServers.
pub const RAFT: u16 = 10090;
/// The default port of a DataServer.
pub const DATA_SERVER: u16 = 8001;

/// Returns the DataServer's port in a `minfs server` whose MetaServer listens at `meta_server`. The two ports are as
/// far apart as their defaults. A result of 0 means any free port.
pub fn data_port_beside(meta_server: &str) -> u16 {
    HostPort::split(meta_server).map_or(0, |address| {
        address.port.saturating_sub(META_SERVER - DATA_SERVER)
    })
}

/// The default port of the S3 gateway.
pub const S3: u16 = 9000;
/// The default port of etcd.
pub const ETCD: u16 = 2379;

/// An address as it was typed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Typed {
    /// Whether the address begins with `https://`.
    pub is_https: bool,
    /// The host, which is `None` for `9000` and empty for `:9000`. An IPv6 address is in brackets.
    pub host: Option<String>,
    /// The port, if one was given. Port 0 is allowed here.
    pub port: Option<u16>,
}

impl Typed {
    /// Splits an address.
    ///
    /// # Errors
    /// Returns a message for the user if the text is invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| format!("not an address such as host:port: `{}`{why}", text.escape_debug());
        let (scheme, rest) = text.trim().split_once("://").unwrap_or(("http", text.trim()));
        let scheme = scheme.to_ascii_lowercase();
        if !["http", "https", "grpc", "minfs"].contains(&scheme.as_str()) {
            return Err(wrong(" (it may begin with http:// or https://)"));
        }
        let rest = rest.trim_end_matches('/');
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let is_v6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
        let (host, port) = match rest.rsplit_once(':') {
            _ if rest.contains('/') => return Err(wrong(" (it must have no path)")),
            _ if is_number(rest) => (None, Some(rest)),
            Some((host, port)) if is_v6(host) && is_number(port) => {
                return Err(format!(
                    "`{rest}` is ambiguous: write an IPv6 address in brackets, as in [{host}]:{port}"
                ));
            }
            _ if is_v6(rest) => (Some(format!("[{rest}]")), None),
            Some((host, port)) if !rest.ends_with(']') => (Some(host.to_owned()), Some(port)),
            _ => (Some(rest.to_owned()), None),
        };
        let is_host = |host: &String| HostPort::parse(&format!("{host}:1")).is_ok();
        if host
            .as_ref()
            .is_some_and(|host| !(is_host(host) || host.is_empty() && port.is_some()))
        {
            return Err(wrong(""));
        }
        let number = |port: &str| port.parse().ok().filter(|_| is_number(port));
        let port = port.map(|port| number(port).ok_or_else(|| wrong(" (a port is a number up to 65535)")));
        Ok(Self {
            is_https: scheme == "https",
            host,
            port: port.transpose()?,
        })
    }
}

/// Parses an address to connect to, and returns it as `host:port`. The host defaults to `localhost`.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn parse_server(text: &str, default_port: u16) -> Result<String, String> {
    let Typed { host, port, .. } = Typed::parse(text)?;
    let host = host.filter(|host| !host.is_empty());
    match (
        host.as_deref().unwrap_or("localhost"),
        port.unwrap_or(default_port),
    ) {
        (_, 0) => Err(format!(
            "not an address to connect to: `{text}` needs a port above 0"
        )),
        (host, port) => Ok(format!("{host}:{port}")),
    }
}

/// The addresses in a list. Commas or spaces separate them.
pub fn split_list(list: &str) -> impl Iterator<Item = &str> {
    let parts = list.split(|c: char| c == ',' || c.is_whitespace());
    parts.filter(|part| !part.is_empty())
}

/// Parses a list of addresses to connect to, and removes duplicates.
///
/// # Errors
/// The list is empty, or one address is wrong.
pub fn parse_servers(list: &str, default_port: u16) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    for part in split_list(list) {
        let address = parse_server(part, default_port)?;
        if !found.contains(&address) {
            found.push(address);
        }
    }
    if found.is_empty() {
        return Err(format!("not an address such as host:port: `{list}`"));
    }
    Ok(found)
}

/// Parses a list of server addresses from a command line. If no address has a port, at least one host name must
/// resolve. Otherwise any mistyped word would pass as a host, and the client would keep trying it for a long time.
///
/// # Errors
/// Fails if [`parse_servers`] fails, or if the list contains neither a port nor a host that resolves.
pub fn find_servers(list: &str, default_port: u16) -> Result<Vec<String>, String> {
    let found = parse_servers(list, default_port)?;
    let has_no_ports = split_list(list).all(|server| Typed::parse(server).is_ok_and(|it| it.port.is_none()));
    if has_no_ports && found.iter().all(|address| address.to_socket_addrs().is_err()) {
        return Err(format!(
            "not an address such as host:port, and no known host: `{list}`"
        ));
    }
    Ok(found)
}

/// Parses an address to listen on. `9000` means the loopback interface only, and `:9000` means all interfaces, as in
/// other servers.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn parse_listen(text: &str, default_port: u16) -> Result<String, String> {
    let Typed { host, port, .. } = Typed::parse(text)?;
    let host = match host.as_deref() {
        None => "127.0.0.1",
        Some("") => "[::]",
        Some(host) => host,
    };
    Ok(format!("{host}:{}", port.unwrap_or(default_port)))
}
