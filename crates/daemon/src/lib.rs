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

pub mod at_rest;
pub mod connections;
pub mod disk;
pub mod host;
pub mod monitoring;
pub mod observability;
pub mod outbound;
pub mod settings;
pub mod shell;
