//! Tests the `minfs` command and the Rust client against real servers. The servers run in this process, and the tests
//! run in parallel.
//!
//! Begin with `servers`, which starts the servers. `client` and `files` test the Rust client, `command` tests the
//! subcommands, and `process` tests `minfs` as a script sees it.
//!
//! A test belongs here if it needs neither an injected fault (see `minfs_client::testing`) nor several MetaServers (see
//! `tests/cluster`).

#![allow(clippy::unwrap_used)]

mod client;
mod command;
mod files;
mod process;
mod servers;
#[path = "../support/mod.rs"]
mod support;
