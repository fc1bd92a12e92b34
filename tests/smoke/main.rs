//! Tests the main jobs with real server processes: a cluster that loses its leader, the gRPC contract of old clients,
//! files on DataServers, S3 and the command.
//!
//! Plain `cargo test` runs these tests. So a test belongs here only if it needs neither root nor another program, uses
//! no fixed port, and passes on a busy machine. All other tests with real processes belong in `tests/cluster`.
#![allow(clippy::unwrap_used)]

mod files_in_and_out;
mod objects;
mod old_clients_day;
mod puts_across_a_failover;
mod single_server;
#[path = "../support/mod.rs"]
mod support;
mod unoptimized;
