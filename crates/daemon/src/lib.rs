//! Infrastructure that all MinFS servers share: the MetaServer, the DataServer, the S3 gateway and the console.
//!
//! The modules are mostly independent of each other. To follow a request into a server, begin with [`connections`].
//!
//! - Network: [`listener`] opens ports, [`connections`] serves them, and [`outbound`] sends HTTP requests to other
//!   programs.
//! - Files: [`durable`] writes files that survive a power loss, [`private`] restricts their permissions, [`checksum`]
//!   detects damage in small files, and [`at_rest`] manages encryption.
//! - Disks: [`mounts`], [`free_space`] and [`slow_disk`] detect unmounted, full and slow disks. [`copies`] deals with
//!   copied data directories.
//! - The process: [`usable_memory`] says how large caches may be, and [`signals`] when to stop.
//! - User input: [`values`], [`times`], [`addresses`] and [`yaml`] parse settings and arguments. [`tuning`] defines a
//!   DataServer's options.
//! - Monitoring: [`logging`] writes the log and [`record`] the audit log. [`monitoring`] serves [`metrics`] over HTTP,
//!   including the counts of gRPC [`calls`] and of current [`problems`].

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
pub mod shell;
pub mod signals;
pub mod slow_disk;
pub mod times;
pub mod tuning;
pub mod usable_memory;
pub mod values;
pub mod yaml;

#[cfg(test)]
mod forms;
