//! End-to-end tests that start clusters of real server processes. Each module covers one scenario or feature. All
//! modules form one test program, because linking each program takes seconds.
//!
//! Begin with `leader_killed` for a typical test, and with `support::cluster` for how a cluster is started. A test that
//! must run alone calls [`support::cluster::turn`].
//!
//! Many of these tests need root or other programs, so plain `cargo test` leaves them out. `scripts/test.sh --all` runs them.
//!
//! ```text
//! cargo test --test cluster                      runs all tests
//! cargo test --test cluster leader_killed        runs the tests of one file
//! ```
#![allow(clippy::unwrap_used)]

mod all_killed;
mod back_through_a_snapshot;
mod backups;
mod before_the_cluster;
mod big_delete;
mod block_tickets;
mod cloned_servers;
mod coded_writes;
mod compatibility;
mod connections;
mod copies;
mod costly_requests;
mod crossings;
mod crowd;
mod damaged_files;
mod data_server_directory;
mod data_server_lost;
mod data_server_process;
mod data_servers_come_and_go;
mod discovery;
mod disk_full;
mod drain_and_balance;
mod erasure;
mod fault_tolerance;
mod files_service;
mod first_steps;
mod golden_data;
mod hardware;
mod idle;
mod inline_content;
mod integrations;
mod integrity;
mod intruders;
mod ipv6;
mod large_files;
mod leader_cut_off;
mod leader_killed;
mod leader_leaves;
mod lease_reads;
mod log_behind_state;
mod log_files;
mod members;
mod monitoring;
mod mount;
mod no_quorum;
mod old_clients_and_the_past;
mod old_clients_failover;
mod old_data_server;
mod outdated_peers;
mod partial_partition;
mod patched_blocks;
mod patched_files;
mod quotas;
mod ranges;
mod reader;
mod recovery;
mod released_formats;
mod released_servers;
mod replaced_disks;
mod restart_log;
mod retries;
mod revocation;
mod rights;
mod s3;
mod s3_access;
mod s3_differential;
mod s3_guards;
mod s3_versions;
mod security;
mod stand_ins;
mod standalone;
mod standalone_accounts;
mod standalone_directory;
mod start_order;
mod state_hash;
#[path = "../support/mod.rs"]
mod support;
mod training;
mod upgrade;
mod watch;
mod wiped_node;
mod writer;
mod written_blocks;
