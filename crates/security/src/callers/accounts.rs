//! Finds out which Unix account on this machine has opened a TCP connection. Without a token, `minfs server` trusts
//! only its owner and root.
//!
//! The kernel knows the uid of the socket at the other end. `sock_diag(7)` looks that socket up by its addresses. If
//! `sock_diag` is missing or forbidden, this module searches `/proc/net/tcp` instead.
//!
//! Invariant: only a socket that is open in both directions counts. The kernel reports uid 0 for a closed socket, which
//! would look like root.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{self, IpAddr, Ipv4Addr, SocketAddr};

use rustix::net::netlink::SOCK_DIAG;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};
use tokio::net::TcpStream;

/// The error message for a request from another Unix account that has no token.
pub const NEEDS_TOKEN: &str = "this `minfs server` belongs to another account: set MINFS_TOKEN or MINFS_TOKEN_FILE to a token, \
     which its owner makes with `minfs user token NAME`. For old clients, the owner can set security.open_to_all: true in \
     its config.yaml";

/// The error message for a request through the relay that has no token.
pub const NEEDS_INVITATION: &str = "this `minfs server` needs a token: its administrator makes an invitation with \
     `minfs user invite NAME`, and you give that to `minfs connect`";

/// The error message for another Unix account on a port that does not accept tokens.
pub const OWNER_ONLY: &str = "this port of `minfs server` serves only its owner and root. The owner can set \
     security.open_to_all: true in its config.yaml";

/// `TCP_ESTABLISHED` of the kernel.
const ESTABLISHED: u8 = 1;

/// This constant and the next come from `linux/sock_diag.h` and `linux/netlink.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;

/// The size of `nlmsghdr` in bytes. A request adds an `inet_diag_req_v2` to this header, and an answer adds an
/// `inet_diag_msg`.
const HEADER: usize = 16;
const REQUEST: usize = HEADER + 56;
const ANSWER: usize = HEADER + 72;

/// The kind of Unix account that has opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Account {
    /// The account was not checked, because the server treats all accounts alike.
    Any,
    /// The account that runs the server, or root.
    Owner,
    /// Another account, another machine, or a socket that was not found.
    Other,
}

/// The account that runs a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    uid: u32,
    lookup: Lookup,
}

/// Where the uid of a socket comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lookup {
    SockDiag,
    Proc,
}

impl Owner {
    /// Returns the account of this process. Opens a test connection to itself, to find out which lookup method works on
    /// this system.
    ///
    /// # Errors
    /// Fails if the test connection cannot be opened, or if no lookup method works.
    pub fn of_this_process() -> io::Result<Owner> {
        let uid = rustix::process::geteuid().as_raw();
        let listener = net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .or_else(|_| net::TcpListener::bind("[::1]:0"))?;
        let server = listener.local_addr()?;
        let connection = net::TcpStream::connect(server)?;
        let client = connection.local_addr()?;
        let mut lookups = [Lookup::SockDiag, Lookup::Proc].into_iter();
        let works = lookups.find(|lookup| lookup.uid(client, server) == Some(uid));
        works.map(|lookup| Owner { uid, lookup }).ok_or_else(|| {
            io::Error::other(
                "this system does not tell which account opens a connection: allow netlink sockets or /proc/net/tcp, or set \
                 security.open_to_all: true in config.yaml",
            )
        })
    }

    /// Returns which account is at the other end of a connection that this process has accepted.
    pub fn account_of(self, socket: &TcpStream) -> Account {
        let ends = socket
            .peer_addr()
            .and_then(|peer| Ok((peer, socket.local_addr()?)));
        let uid = ends.ok().and_then(|(peer, own)| self.lookup.uid(peer, own));
        // If the connection was reset meanwhile, the socket that was found may be a new one with the same addresses.
        match uid.filter(|_| socket.peer_addr().is_ok()) {
            Some(uid) if uid == self.uid || uid == 0 => Account::Owner,
            Some(_) | None => Account::Other,
        }
    }
}

impl Lookup {
    /// The uid of the socket at `from` that is connected to `to`.
    fn uid(self, from: SocketAddr, to: SocketAddr) -> Option<u32> {
        let from = canonical(from);
        let to = canonical(to);
        match self {
            Lookup::SockDiag => ask_kernel(from, to),
            Lookup::Proc => ["/proc/net/tcp", "/proc/net/tcp6"].iter().find_map(|path| {
                let mut lines = BufReader::new(File::open(path).ok()?)
                    .lines()
                    .map_while(Result::ok);
                lines.find_map(|line| uid_in_line(&line, from, to))
            }),
        }
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4, because an IPv6 socket can carry an IPv4 connection.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

fn ask_kernel(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let (family, interface) = match from {
        SocketAddr::V4(_) => (AddressFamily::INET, 0),
        SocketAddr::V6(from) => (AddressFamily::INET6, from.scope_id()),
    };
    let mut request = Vec::with_capacity(REQUEST);
    request.extend((REQUEST as u32).to_ne_bytes());
    request.extend(
        [SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST]
            .map(u16::to_ne_bytes)
            .concat(),
    );
    // Leave the sequence number and the sender's port id at zero.
    request.resize(HEADER, 0);
    request.extend([family.as_raw() as u8, IPPROTO_TCP, 0, 0]);
    request.extend((1u32 << ESTABLISHED).to_ne_bytes());
    request.extend([from.port(), to.port()].map(u16::to_be_bytes).concat());
    for address in [from, to] {
        let end = request.len() + 16;
        match address.ip() {
            IpAddr::V4(ip) => request.extend(ip.octets()),
            IpAddr::V6(ip) => request.extend(ip.octets()),
        }
        request.resize(end, 0);
    }
    request.extend(interface.to_ne_bytes());
    // Fill the socket cookie with `INET_DIAG_NOCOOKIE` (all bits set).
    request.resize(REQUEST, 0xff);

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let kernel = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(SOCK_DIAG)).ok()?;
    // The kernel queues its answer before `send` returns, so the non-blocking `recv` finds it.
    send(&kernel, &request, SendFlags::empty()).ok()?;
    let mut answer = [0; ANSWER];
    let (length, _) = recv(&kernel, &mut answer[..], RecvFlags::empty()).ok()?;
    let is_socket = length == ANSWER && answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    // Check the state here: the kernel ignores the request's state filter when it looks up a single socket, and may
    // even return a listening socket.
    let is_open = answer[HEADER + 1] == ESTABLISHED;
    let [.., a, b, c, d, _, _, _, _] = answer;
    (is_socket && is_open).then_some(u32::from_ne_bytes([a, b, c, d]))
}

/// Returns the uid from a line of `/proc/net/tcp`, if the line describes this connection and it is established.
fn uid_in_line(line: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let mut fields = line.split_whitespace().skip(1);
    let mut has =
        |address: SocketAddr| fields.next().and_then(address_in) == Some((address.ip(), address.port()));
    if !(has(from) && has(to)) || u8::from_str_radix(fields.next()?, 16) != Ok(ESTABLISHED) {
        return None;
    }
    fields.nth(3)?.parse().ok()
}

/// Parses an address and port such as `0100007F:2382`. The address consists of 32-bit words in this machine's byte
/// order.
fn address_in(field: &str) -> Option<(IpAddr, u16)> {
    let (ip, port) = field.split_once(':')?;
    let mut octets = Vec::new();
    for at in (0..ip.len()).step_by(8) {
        octets.extend(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&octets[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
#[path = "../../../../tests/support/skip.rs"]
mod skip;

#[cfg(test)]
mod tests {
    use std::net::Shutdown;

    use tokio::net::TcpListener;

    use super::*;

    /// Calls `check` with each lookup and each kind of connection that this machine has.
    async fn with_connections(check: impl Fn(Owner, net::TcpStream, &TcpStream)) {
        let uid = Owner::of_this_process().unwrap().uid;
        for lookup in [Lookup::SockDiag, Lookup::Proc] {
            for (listening, dialed) in [
                ("127.0.0.1", "127.0.0.1"),
                ("127.0.0.2", "127.0.0.2"),
                ("::1", "::1"),
                ("127.0.0.1", "::ffff:127.0.0.1"),
                ("::ffff:127.0.0.1", "127.0.0.1"),
            ] {
                if (listening.contains(':') || dialed.contains(':')) && !skip::ipv6_or_skip() {
                    continue;
                }
                let listener = TcpListener::bind((listening, 0)).await.unwrap();
                let client =
                    net::TcpStream::connect((dialed, listener.local_addr().unwrap().port())).unwrap();
                check(Owner { uid, lookup }, client, &listener.accept().await.unwrap().0);
            }
        }
    }

    #[tokio::test]
    async fn the_owner_counts_only_while_its_socket_is_open() {
        with_connections(|owner, client, accepted| {
            assert_eq!(owner.account_of(accepted), Account::Owner, "{owner:?} {client:?}");
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(owner.account_of(accepted), Account::Other, "{owner:?} {client:?}");
            drop(client);
            assert_eq!(owner.account_of(accepted), Account::Other, "{owner:?}");
        })
        .await;
    }

    #[tokio::test]
    #[ignore = "it needs root: scripts/test.sh --all runs it"]
    async fn with_root_the_uid_of_the_client_decides() {
        if !skip::root_or_skip() {
            return;
        }
        with_connections(|root, client, accepted| {
            let anna = Owner { uid: 1234, ..root };
            assert_eq!(
                anna.account_of(accepted),
                Account::Owner,
                "root: {root:?} {client:?}"
            );
            std::os::unix::fs::fchown(&client, Some(anna.uid), None).unwrap();
            assert_eq!(anna.account_of(accepted), Account::Owner, "{root:?} {client:?}");
            assert_eq!(root.account_of(accepted), Account::Other, "{root:?} {client:?}");
        })
        .await;
    }

    #[test]
    fn a_listening_socket_is_not_the_client() {
        let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
        let from = listener.local_addr().unwrap();
        let to = "127.0.0.1:1".parse().unwrap();
        for lookup in [Lookup::SockDiag, Lookup::Proc] {
            assert_eq!(lookup.uid(from, to), None, "{lookup:?}");
        }
    }
}
