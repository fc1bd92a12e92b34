//! Opens the sockets for direct reads and direct writes, and keeps them between requests.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use minfs_security::{Role, Stream, Tls};
use tokio::time::timeout;

/// The time limit for opening a connection to a DataServer.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an idle connection may still be reused. The server keeps idle connections open for longer than this.
const IDLE: Duration = Duration::from_secs(30);

/// The sockets that wait for their next request, by server. The pool of a single server needs no key.
#[derive(Debug)]
pub(crate) struct Pool<S, K = ()>(Mutex<BTreeMap<K, Vec<(S, Instant)>>>);

impl<S, K> Default for Pool<S, K> {
    fn default() -> Self {
        Pool(Mutex::default())
    }
}

impl<S, K: Ord> Pool<S, K> {
    /// Closes the sockets that have been idle for too long, and takes the socket to `server` that was used last.
    pub(crate) fn take<Q: Ord + ?Sized>(&self, server: &Q) -> Option<S>
    where
        K: Borrow<Q>,
    {
        let mut idle = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        idle.retain(|_, sockets| {
            sockets.retain(|(_, since)| since.elapsed() < IDLE);
            !sockets.is_empty()
        });
        idle.get_mut(server)?.pop().map(|(socket, _)| socket)
    }

    pub(crate) fn put(&self, server: K, socket: S) {
        let mut idle = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        idle.entry(server).or_default().push((socket, Instant::now()));
    }
}

/// Connects to the DataServer at `addr`, or returns why it is unavailable.
pub(crate) async fn connect(tls: &Tls, addr: &str) -> Result<Stream, String> {
    match timeout(CONNECT_TIMEOUT, tls.connect_to(addr, Role::DataServer)).await {
        Ok(connected) => connected.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no connection within {CONNECT_TIMEOUT:?}")),
    }
}
