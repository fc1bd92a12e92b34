//! Tracks the open connections of a port by client address, and chooses which connection to evict when the port is
//! full.
//!
//! A connection is *verified* once its client has proved legitimate, for example by a valid request. To make room for a
//! new connection:
//!
//! 1. Evict an unverified connection of the address with the most unverified connections.
//! 2. Otherwise evict a verified connection of the address with the most verified connections, if that address has at
//!    least two more connections than the new client's address.
//! 3. Otherwise act as [`WhenFull`] says.
//!
//! Among the connections of the chosen address, the one that has been idle longest is evicted.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::connection::Connection;
use super::metrics::{Counts, Reason};
use crate::observability::logging::LogThrottle;

/// How long an unverified connection must be idle before it can be evicted. Applies with [`WhenFull::Wait`], and when
/// file descriptors are running out.
pub(super) const GRACE: Duration = Duration::from_millis(20);

/// How long an unverified connection must be idle before it can be evicted in favour of an address that has more
/// connections. This keeps a flood from one address from breaking other clients' handshakes.
const HANDSHAKE_GRACE: Duration = Duration::from_secs(1);

/// The maximum number of an address's connections that are examined to find the one idle longest. This bounds the cost
/// of an accept.
const COMPARED: usize = 1024;

/// The maximum number of unverified connections that are closed in one step when file descriptors are running out.
const SHED: usize = 32;

/// What happens to a new connection when the port is full and no existing connection has a lower priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// Close the new connection. This suits clients that keep one connection for a long time.
    Refuse,
    /// Close a verified connection to make room. This suits clients that keep pools of idle connections.
    Evict,
    /// Let the new connection wait, and never close a verified connection. This suits ports whose connections are
    /// verified only briefly.
    Wait,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Unverified,
    Served,
    /// The connection was verified while the port was full. Its requests are refused, and a timeout soon closes it.
    Excess,
}

impl Class {
    fn of(connection: &Connection) -> Class {
        match (connection.is_verified(), connection.is_excess()) {
            (false, _) => Class::Unverified,
            (true, false) => Class::Served,
            (true, true) => Class::Excess,
        }
    }
}

/// The connections of one address, as one map per [`Class`], keyed by connection id.
type AddressConnections = [HashMap<u64, Arc<Connection>>; 3];

fn count(held: &AddressConnections) -> usize {
    held.iter().map(HashMap::len).sum()
}

#[derive(Default)]
struct Open {
    by_address: HashMap<IpAddr, AddressConnections>,
    by_class: [usize; 3],
}

impl Open {
    fn insert(&mut self, connection: Arc<Connection>) {
        let class = Class::of(&connection) as usize;
        self.by_class[class] += 1;
        self.by_address.entry(connection.address()).or_default()[class].insert(connection.id(), connection);
    }

    /// Removes `connection` and returns it. Returns `None` if it was already evicted or has ended.
    fn remove(&mut self, connection: &Connection) -> Option<Arc<Connection>> {
        let class = Class::of(connection) as usize;
        let held = self.by_address.get_mut(&connection.address())?;
        let removed = held[class].remove(&connection.id())?;
        if count(held) == 0 {
            self.by_address.remove(&connection.address());
        }
        self.by_class[class] -= 1;
        Some(removed)
    }

    fn held_by(&self, address: IpAddr) -> usize {
        self.by_address.get(&address).map_or(0, count)
    }

    /// Evicts a connection of `class` from the address with the most such connections, and returns whether it did.
    /// `grace` receives that address's total number of connections. It returns how long a connection must have been
    /// idle to be evicted, or `None` to evict nothing.
    fn evict(&mut self, class: Class, grace: impl Fn(usize) -> Option<Duration>) -> bool {
        let choose = || {
            let all = self.by_address.values();
            let held = all.max_by_key(|held| (held[class as usize].len(), count(held)))?;
            let grace = grace(count(held))?;
            let compared = held[class as usize].values().take(COMPARED);
            let silent = compared.min_by_key(|connection| connection.progress.last_moved())?;
            (silent.progress.last_moved().elapsed() >= grace).then(|| silent.clone())
        };
        let Some(evicted) = choose() else {
            return false;
        };
        self.remove(&evicted);
        evicted.closed_for(Reason::Evicted);
        evicted.abort.abort();
        true
    }
}

/// The open connections of one port, and the limits on their number.
pub(super) struct Table {
    connections: usize,
    excess: usize,
    max_unverified: usize,
    pub when_full: WhenFull,
    pub counts: Arc<Counts>,
    open: Mutex<Open>,
    warnings: LogThrottle,
}

impl Table {
    pub fn new(
        connections: usize,
        excess: usize,
        max_unverified: usize,
        when_full: WhenFull,
        counts: Arc<Counts>,
    ) -> Table {
        Table {
            connections,
            excess,
            max_unverified,
            when_full,
            counts,
            open: Mutex::default(),
            warnings: LogThrottle::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        // No code panics while it holds this lock, so poisoning can be ignored.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves a slot for a new connection, evicting another connection if necessary. Returns `None` if no slot can be
    /// freed.
    pub fn admit(&self, connection: &Arc<Connection>) -> Option<ConnectionSlot> {
        let mut open = self.lock();
        let has_too_many_unverified = open.by_class[Class::Unverified as usize] >= self.max_unverified;
        if has_too_many_unverified || open.by_class.iter().sum::<usize>() >= self.connections + self.excess {
            let own = open.held_by(connection.address());
            let grace = |held| match self.when_full {
                // Keep the grace period short, because the port accepts no other client while the new connection waits.
                WhenFull::Wait => Some(GRACE),
                WhenFull::Refuse | WhenFull::Evict if held < own => Some(HANDSHAKE_GRACE),
                WhenFull::Refuse | WhenFull::Evict => Some(Duration::ZERO),
            };
            let has_place = open.evict(Class::Unverified, grace)
                || !has_too_many_unverified && self.evict_served(&mut open, own + 1);
            if !has_place {
                return None;
            }
        }
        connection.progress.moved();
        open.insert(connection.clone());
        self.counts.opened();
        Some(ConnectionSlot(connection.clone()))
    }

    /// Tries to evict a verified connection to make room for a new client. `own` is the number of connections from that
    /// client's address, including the new connection.
    fn evict_served(&self, open: &mut Open, own: usize) -> bool {
        open.evict(Class::Served, |held| match self.when_full {
            WhenFull::Refuse => (held > own).then_some(Duration::ZERO),
            WhenFull::Evict => Some(Duration::ZERO),
            WhenFull::Wait => None,
        })
    }

    /// Marks a connection as verified or unverified. If no slot is free for another verified connection, it becomes an
    /// excess connection, whose requests are refused.
    pub fn classify(&self, connection: &Connection, is_verified: bool) {
        let mut open = self.lock();
        let own = open.held_by(connection.address());
        let Some(connection) = open.remove(connection) else {
            return;
        };
        let is_full = open.by_class[Class::Served as usize] >= self.connections;
        let is_excess = is_verified && is_full && !self.evict_served(&mut open, own);
        if is_excess {
            self.refused();
        }
        connection.excess.store(is_excess, Ordering::Relaxed);
        connection.verified.store(is_verified, Ordering::Relaxed);
        open.insert(connection);
    }

    /// Counts and logs that a connection was refused because the port is full.
    pub fn refused(&self) {
        self.counts.closed(Reason::Refused);
        let limit = self.connections;
        self.warn(format_args!(
            "refusing connections: {limit} are open, which is the limit"
        ));
    }

    pub fn warn(&self, message: std::fmt::Arguments<'_>) {
        if self.warnings.is_due() {
            log::warn!("{message} (port {})", self.counts.port);
        }
    }

    /// Closes some idle connections to free file descriptors.
    pub fn shed(&self) {
        let mut open = self.lock();
        let closed = (0..SHED).take_while(|_| open.evict(Class::Unverified, |_| Some(GRACE)));
        if closed.count() == 0 && self.when_full == WhenFull::Evict {
            open.evict(Class::Served, |_| Some(HANDSHAKE_GRACE));
        }
    }
}

/// A connection's slot in its port's table. Dropping this value frees the slot.
pub(super) struct ConnectionSlot(Arc<Connection>);

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.table.lock().remove(&self.0);
        self.0.table.counts.ended();
    }
}
