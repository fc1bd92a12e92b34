//! Code that all servers share: the connection layer ([`connections`]),
//! logging ([`logging`]), the record of who did what ([`record`]), ports ([`listener`]),
//! durable files ([`durable`]) and their modes ([`private`]), the parsing of settings ([`values`]) and times ([`times`]), and monitoring: an HTTP server
//! ([`monitoring`]), metrics ([`metrics`]) and the counting of gRPC calls ([`calls`]).

pub mod calls;
pub mod connections;
pub mod durable;
pub mod listener;
pub mod logging;
pub mod metrics;
pub mod monitoring;
pub mod private;
pub mod record;
pub mod times;
pub mod values;
