//! Code that all servers share: the connection layer ([`connections`]),
//! logging ([`logging`]), the record of who did what ([`record`]), ports ([`listener`]),
//! encryption at rest ([`at_rest`]), durable files ([`durable`]) and their modes ([`private`]), full and slow disks ([`free_space`], [`slow_disk`]), copied data directories ([`copies`]), what people type
//! ([`values`], [`times`], [`addresses`], [`yaml`]), requests to other programs ([`outbound`]), and monitoring: an HTTP server
//! ([`monitoring`]), metrics ([`metrics`]) and the counting of gRPC calls ([`calls`]).

pub mod addresses;
pub mod at_rest;
pub mod calls;
pub mod connections;
pub mod copies;
pub mod durable;
pub mod free_space;
pub mod listener;
pub mod logging;
pub mod metrics;
pub mod monitoring;
pub mod outbound;
pub mod private;
pub mod record;
pub mod slow_disk;
pub mod times;
pub mod values;
pub mod yaml;

#[cfg(test)]
mod forms;
