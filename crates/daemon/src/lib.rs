//! Code that all servers share.
//!
//! - The network: [`connections`], [`listener`], and requests to other programs ([`outbound`]).
//! - Disks: [`durable`] files, their modes ([`private`]) and their [`checksum`]s, encryption ([`at_rest`]), [`mounts`], full and slow
//!   disks ([`free_space`], [`slow_disk`]), and copied data directories ([`copies`]).
//! - What people type: [`values`], [`times`], [`addresses`], [`yaml`], and the options of a DataServer ([`tuning`]).
//! - What operators see: [`logging`], the audit log ([`record`]), [`problems`], an HTTP server ([`monitoring`]), [`metrics`], and the
//!   counts of gRPC [`calls`].

pub mod addresses;
pub mod at_rest;
pub mod calls;
pub mod checksum;
pub mod connections;
pub mod copies;
pub mod durable;
pub mod free_space;
pub mod listener;
pub mod logging;
pub mod metrics;
pub mod monitoring;
pub mod mounts;
pub mod outbound;
pub mod private;
pub mod problems;
pub mod record;
pub mod secret_files;
pub mod slow_disk;
pub mod times;
pub mod tuning;
pub mod values;
pub mod yaml;

#[cfg(test)]
mod forms;
