//! Tells whether a client reaches its servers through a relay. `channel` detects the relay when it connects.

use super::Tls;
use crate::transport::relay::KnownRelay;

impl Tls {
    /// Keeps the certificates, but forgets the detected [`relay`](crate::transport::relay). Use this for a new client, which may connect to
    /// another site and must detect its own relay.
    #[must_use]
    pub fn without_relay(self) -> Tls {
        let relay = KnownRelay::default();
        Tls { relay, ..self }
    }

    /// Whether the MetaServer that was reached is behind a [`relay`](crate::transport::relay).
    pub fn has_relay(&self) -> bool {
        self.relay.get().is_some()
    }
}
