//! End-to-end tests that start clusters of real server processes. Each module covers one scenario or feature. All
//! modules form one test program, because linking each program takes seconds.
//!
//! Begin with `consensus::leader_killed` for a typical test, and with `support::cluster` for how a cluster is started. A test that
//! must run alone calls [`support::cluster::turn`].
//!
//! Many of these tests need root or other programs, so plain `cargo test` leaves them out. `scripts/test.sh --all` runs them.
//!
//! ```text
//! cargo test --test cluster                      runs all tests
//! cargo test --test cluster leader_killed        runs the tests of one file
//! ```
#![allow(clippy::unwrap_used)]

mod access;
mod backups;
mod consensus;
mod contract;
mod copies;
mod data_servers;
mod files;
mod hardware;
mod integrations;
mod integrity;
mod mount;
mod operations;
mod outdated_peers;
mod recovery;
mod releases;
mod s3;
mod single_server;
#[path = "../support/mod.rs"]
mod support;
mod training;
