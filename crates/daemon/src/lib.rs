//! Infrastructure that all MinFS servers share: the MetaServer, the DataServer, the S3 gateway and the console.
//!
//! The modules are mostly independent of each other. To follow a request into a server, begin with [`connections`].
//!
//! - [`connections`] serves ports, and [`outbound`] sends HTTP requests to other programs.
//! - [`disk`] writes files that survive a power loss, and detects damaged files, copied directories, and full or slow
//!   disks. [`at_rest`] manages encryption.
//! - [`host`] opens ports, and knows the machine's mount points, its memory and the signals.
//! - [`settings`] parses what operators write, and [`shell`] quotes the commands that they paste.
//! - [`observability`] has the log, the audit log, metrics and problems. [`monitoring`] serves metrics and readiness over
//!   HTTP.

pub mod at_rest;
pub mod connections;
pub mod disk;
pub mod host;
pub mod monitoring;
pub mod observability;
pub mod outbound;
pub mod settings;
pub mod shell;
