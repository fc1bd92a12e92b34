//! Secured clusters: certificates, rights and tickets.

pub(crate) mod block_tickets;
pub(crate) mod intruders;
pub(crate) mod ipv6;
pub(crate) mod revocation;
pub(crate) mod rights;
pub(crate) mod security;
pub(crate) mod strangers;
