//! Opens the ports of servers, so that "all addresses" means both IPv4 and IPv6 on every machine.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::io::Errno;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket};

/// The maximum number of connections that wait for `accept`. The kernel caps it at `net.core.somaxconn`.
pub(crate) const BACKLOG: u16 = 4096;

/// Listens on `address`. The wildcard `[::]` also accepts IPv4 connections, regardless of `net.ipv6.bindv6only`. On a
/// kernel without IPv6, the wildcard accepts only IPv4.
///
/// # Errors
/// The address is in use, or is not one of this machine.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip() != IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
        return TcpListener::bind(address).await;
    }
    let socket = match TcpSocket::new_v6() {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
            return TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await;
        }
        socket => socket?,
    };
    set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG.into())
}

/// Listens on `host:port` like [`bind`], but also accepts a host name.
///
/// # Errors
/// Fails if the host name does not resolve, or if the address is in use or does not belong to this machine.
pub async fn bind_named(address: &str) -> io::Result<TcpListener> {
    match address.parse() {
        Ok(address) => bind(address).await,
        Err(_) => TcpListener::bind(address).await,
    }
}
