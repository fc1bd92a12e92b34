//! Opens the TCP connections to MinFS servers. Connecting works even when DNS is slow.
//!
//! Callers allow a connection as little as half a second, so that they notice a dead server quickly. A DNS lookup can
//! take much longer: five seconds, for example, while the first name server is down. So a lookup keeps running when its
//! caller gives up, and the caller's next attempt can use the result. A caller that makes only one attempt waits for the
//! lookup first, with [`await_dns`]. The connector of `hyper-util` would discard the lookup with the attempt.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

/// How long one of a host's addresses is tried alone, before the next address is tried as well.
const NEXT_ADDRESS: Duration = Duration::from_millis(250);

/// How long a connection waits for a DNS lookup, if the result of an earlier lookup is available.
const SLOW_LOOKUP: Duration = Duration::from_millis(100);

/// The maximum number of remembered lookups, which is more than a cluster needs.
const MAX_REMEMBERED: usize = 4096;

/// Opens a TCP connection to `host:port`. If the host has several addresses, the next one is tried as soon as the
/// previous attempt fails or is slow (RFC 8305).
///
/// # Errors
/// Fails if the host name is unknown, or if none of its addresses accepts the connection.
pub async fn dial(address: &str) -> io::Result<TcpStream> {
    let mut addresses = resolve(address).await?.into_iter();
    let mut attempts = JoinSet::new();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, format!("{address} has no address"));
    let socket = loop {
        if let Some(next) = addresses.next() {
            attempts.spawn(TcpStream::connect(next));
        }
        match timeout(NEXT_ADDRESS, attempts.join_next()).await {
            Ok(Some(Ok(Ok(socket)))) => break socket,
            Ok(Some(Ok(Err(error)))) => failure = error,
            Ok(None) => return Err(failure),
            Ok(Some(Err(_))) | Err(_) => {}
        }
    };
    // Disable Nagle's algorithm. Otherwise a small request waits until the server has acknowledged the previous one.
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Waits up to `limit` until this process has resolved the host name in `address` (`host:port`). Call this before a
/// single attempt with a short timeout, which would otherwise mistake slow DNS for a dead server.
pub async fn await_dns(address: &str, limit: Duration) {
    if !remembered().contains_key(address) {
        // If the lookup fails, the caller's attempt fails too, and reports the error.
        let _ = timeout(limit, resolve(address)).await;
    }
}

/// Resolves `host:port` to IP addresses. If DNS is slow, this function returns the addresses from the last successful
/// lookup. If no lookup has succeeded yet, it keeps waiting.
async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(numeric) = address.parse() {
        return Ok(vec![numeric]);
    }
    let name = address.to_owned();
    let mut lookup = spawn_blocking(move || -> io::Result<_> {
        let found = Vec::from_iter(name.to_socket_addrs()?);
        let mut remembered = remembered();
        if remembered.len() >= MAX_REMEMBERED {
            remembered.clear();
        }
        remembered.insert(name, found.clone());
        Ok(found)
    });
    loop {
        if let Ok(found) = timeout(SLOW_LOOKUP, &mut lookup).await {
            return found?;
        }
        if let Some(earlier) = remembered().get(address) {
            return Ok(earlier.clone());
        }
    }
}

/// Locks and returns this process's DNS cache, which maps each `host:port` to the result of its last successful lookup.
fn remembered() -> MutexGuard<'static, BTreeMap<String, Vec<SocketAddr>>> {
    static REMEMBERED: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());
    REMEMBERED.lock().unwrap_or_else(PoisonError::into_inner)
}
