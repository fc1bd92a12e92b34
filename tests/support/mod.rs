//! Code that the tests with real processes share. Each test program uses a part of it.
#![allow(dead_code, clippy::unwrap_used)]

pub mod blocks;
pub mod claims;
pub mod cluster;
pub mod data_servers;
pub mod etcd;
pub mod http;
pub mod http2;
pub mod load;
pub mod memory;
pub mod minfs;
pub mod mount;
pub mod network;
pub mod process;
pub mod prometheus;
pub mod s3;
pub mod s3_gateway;
pub mod skip;
pub mod small_disk;
pub mod wait;
pub mod writers;
