//! Collects the connection metrics of each port.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::observability::metrics::Labeled;

/// Why a server closes a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reason {
    /// The port is full.
    Refused,
    /// The connection was closed to make room for another connection.
    Evicted,
    /// The client was silent or slow.
    Timeout,
    /// The handshake failed.
    Handshake,
}

impl Reason {
    const ALL: [Reason; 4] = [
        Reason::Refused,
        Reason::Evicted,
        Reason::Timeout,
        Reason::Handshake,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Reason::Refused => "refused",
            Reason::Evicted => "evicted",
            Reason::Timeout => "timeout",
            Reason::Handshake => "handshake",
        }
    }
}

/// The connection and traffic counters of one port.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub port: &'static str,
    limit: u64,
    open: AtomicU64,
    accepted: AtomicU64,
    accept_failures: AtomicU64,
    closed: [AtomicU64; Reason::ALL.len()],
    pub received: AtomicU64,
    pub sent: AtomicU64,
}

impl Counts {
    pub fn opened(&self) {
        self.accepted.fetch_add(1, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
    }

    pub fn ended(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
    }

    pub fn closed(&self, reason: Reason) {
        self.closed[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub fn accept_failed(&self) {
        self.accept_failures.fetch_add(1, Ordering::Relaxed);
    }
}

fn read(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

/// The connection counters of all ports of one server. All clones share the same counters.
#[derive(Clone, Debug, Default)]
pub struct ConnectionMetrics(Arc<Mutex<Vec<Arc<Counts>>>>);

impl ConnectionMetrics {
    fn ports(&self) -> MutexGuard<'_, Vec<Arc<Counts>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, port: &'static str, limit: usize) -> Arc<Counts> {
        let counts = Arc::new(Counts {
            port,
            limit: limit as u64,
            ..Counts::default()
        });
        self.ports().push(counts.clone());
        counts
    }

    /// Returns how many bytes `port` has received and sent. The counts include HTTP headers but not the overhead of
    /// TLS.
    pub fn traffic(&self, port: &str) -> (u64, u64) {
        let ports = self.ports();
        let found = ports.iter().find(|counts| counts.port == port);
        found.map_or((0, 0), |counts| (read(&counts.received), read(&counts.sent)))
    }

    /// Adds the metrics that begin with `minfs_connections_`.
    pub fn register(&self, registry: &mut Registry) {
        let ports = self.ports();
        let by_port = || {
            ports
                .iter()
                .map(|counts| (vec![("port", counts.port.to_owned())], counts))
        };
        let gauge = |value: fn(&Counts) -> u64| -> Labeled<_> {
            by_port()
                .map(|(labels, counts)| (labels, ConstGauge::new(value(counts))))
                .collect()
        };
        let counter = |value: fn(&Counts) -> u64| -> Labeled<_> {
            by_port()
                .map(|(labels, counts)| (labels, ConstCounter::new(value(counts))))
                .collect()
        };
        registry.register(
            "connections_open",
            "Open connections",
            gauge(|counts| read(&counts.open)),
        );
        let help = "The most connections that the port serves";
        registry.register("connections_limit", help, gauge(|counts| counts.limit));
        let help = "Accepted connections";
        registry.register(
            "connections_accepted",
            help,
            counter(|counts| read(&counts.accepted)),
        );
        let help = "Failed attempts to accept a connection, usually for lack of file descriptors";
        let failures = counter(|counts| read(&counts.accept_failures));
        registry.register("connections_accept_failures", help, failures);
        let closed = by_port().flat_map(|(labels, counts)| {
            Reason::ALL.map(|reason| {
                let labels = [&labels[..], &[("reason", reason.name().to_owned())]].concat();
                (labels, ConstCounter::new(read(&counts.closed[reason as usize])))
            })
        });
        let help = "Connections that the server closed: refused or evicted at the limit, after a timeout, or in the handshake";
        registry.register("connections_closed", help, closed.collect::<Labeled<_>>());
    }
}
