//! Finds the MetaServers, and sends calls to them with batching and retries.

pub(crate) mod endpoints;
pub(crate) mod gather;
pub(crate) mod retry;
pub(crate) mod servers;
pub(crate) mod transport;
