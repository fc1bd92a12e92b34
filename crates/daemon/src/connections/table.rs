//! The open connections of a port by address, and which one gives way when the port is full.
//!
//! 1. First an unverified one, of the address that has most of these.
//! 2. Then a verified one of the address that has most, if that is at least two more than the new client's address has.
//! 3. Else [`WhenFull`] decides.
//!
//! Within an address, the connection goes that has been silent for longest.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::connection::Connection;
use super::metrics::{Counts, Reason};
use crate::logging::LogThrottle;

/// With [`WhenFull::Wait`], and when file descriptors are short, a connection may be silent for so long before it gives way.
pub(super) const GRACE: Duration = Duration::from_millis(20);

/// The same when the new client's address has more connections. So a flood does not break the handshakes of others.
const HANDSHAKE_GRACE: Duration = Duration::from_secs(1);

/// So many connections of an address are compared to find a silent one. This bounds the cost of an accept.
const COMPARED: usize = 1024;

/// So many unverified connections are closed at once when file descriptors are short.
const SHED: usize = 32;

/// The connections of all ports of this process.
static OPEN_IN_PROCESS: AtomicUsize = AtomicUsize::new(0);

/// What happens to a new connection when the port is full, and all others have as good a right to stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It is closed. For clients that hold one connection for long.
    Refuse,
    /// A verified connection is closed for it. For clients that keep pools of idle connections.
    Evict,
    /// It waits, and no verified connection is closed. For connections that are verified only for a moment.
    Wait,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Unverified,
    Served,
    /// Verified when no place was free. It ends soon by itself.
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

/// The connections of one address: for each [`Class`], by id.
type Held = [HashMap<u64, Arc<Connection>>; 3];

fn count(held: &Held) -> usize {
    held.iter().map(HashMap::len).sum()
}

#[derive(Default)]
struct Open {
    by_address: HashMap<IpAddr, Held>,
    by_class: [usize; 3],
}

impl Open {
    fn insert(&mut self, connection: Arc<Connection>) {
        let class = Class::of(&connection) as usize;
        self.by_class[class] += 1;
        self.by_address.entry(connection.address()).or_default()[class].insert(connection.id(), connection);
    }

    /// `None`: it was evicted, or has ended.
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

    /// Closes a connection of the address that has most of this class. `grace` gets the number of all connections of that
    /// address, and says how long the connection must have been silent; `None`: the address keeps all. Returns whether one was
    /// closed.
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

/// See the [module](self).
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
        (connections, excess): (usize, usize),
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

    pub fn open_in_process() -> usize {
        OPEN_IN_PROCESS.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        // Nothing panics while it is held.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds a place for a new connection. Another one may be closed for it.
    pub fn admit(&self, connection: &Arc<Connection>) -> Option<Place> {
        let mut open = self.lock();
        let has_too_many_unverified = open.by_class[Class::Unverified as usize] >= self.max_unverified;
        if has_too_many_unverified || open.by_class.iter().sum::<usize>() >= self.connections + self.excess {
            let own = open.held_by(connection.address());
            let grace = |held| match self.when_full {
                // While it waits, the port accepts nobody else.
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
        OPEN_IN_PROCESS.fetch_add(1, Ordering::Relaxed);
        self.counts.opened();
        Some(Place(connection.clone()))
    }

    /// Closes a verified connection for an address that has `own` connections with its new one.
    fn evict_served(&self, open: &mut Open, own: usize) -> bool {
        open.evict(Class::Served, |held| match self.when_full {
            WhenFull::Refuse => (held > own).then_some(Duration::ZERO),
            WhenFull::Evict => Some(Duration::ZERO),
            WhenFull::Wait => None,
        })
    }

    /// Marks a connection as verified or not. A verified one for which no place is free is an excess connection.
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

    /// Counts and logs that a connection has found no place.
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

    /// Frees some file descriptors.
    pub fn shed(&self) {
        let mut open = self.lock();
        let closed = (0..SHED).take_while(|_| open.evict(Class::Unverified, |_| Some(GRACE)));
        if closed.count() == 0 && self.when_full == WhenFull::Evict {
            open.evict(Class::Served, |_| Some(HANDSHAKE_GRACE));
        }
    }
}

/// A connection's place in its table. Dropping it frees the place.
pub(super) struct Place(Arc<Connection>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.table.lock().remove(&self.0);
        self.0.table.counts.ended();
        OPEN_IN_PROCESS.fetch_sub(1, Ordering::Relaxed);
    }
}
