//! What clients and servers exchange with DataServers: block content, its checksums and shards, and block reports.

pub mod checksum;
pub mod direct_reads;
pub mod direct_writes;
pub mod heartbeat;
pub mod reports;
pub mod shards;
