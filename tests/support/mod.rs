//! Helpers for the tests and benchmarks that start real processes. Each test program includes this module and uses only
//! a part of it.
//!
//! Begin with `cluster`, which starts MetaServers, and `wait`, which polls for a condition.
//!
//! - `blocks` starts real DataServers, and `data_servers` simulates DataServers.
//! - `minfs` runs the command, and `s3_gateway` runs the S3 gateway.
//! - `etcd`, `prometheus` and `s3` start third-party servers.
//! - `load` and `writers` keep clients writing while a test injects faults.
//! - `network` and `small_disk` provide network partitions and full disks.
//! - `turns` decides which tests run at the same time.
//! - `skip` reports tests that cannot run on this machine.
#![allow(dead_code, clippy::unwrap_used)]

pub mod blocks;
pub mod claims;
pub mod cluster;
pub mod data_servers;
pub mod etcd;
pub mod http;
pub mod http2;
pub mod link;
pub mod load;
pub mod memory;
pub mod minfs;
pub mod mount;
pub mod network;
pub mod process;
pub mod prometheus;
pub mod requests;
pub mod s3;
pub mod s3_gateway;
pub mod skip;
pub mod small_disk;
pub mod standalone;
mod turns;
pub mod wait;
pub mod writers;

/// Returns the value of an environment variable that sizes a test, or `otherwise` if it is not set.
pub fn setting<T: std::str::FromStr>(name: &str, otherwise: T) -> T {
    let parse = |text: String| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name}: not a number: {text:?}"))
    };
    std::env::var(name).map_or(otherwise, parse)
}
