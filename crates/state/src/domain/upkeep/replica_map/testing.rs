//! Builds DataServers and block runs for the tests of the upkeep modules.

#![allow(missing_docs, clippy::unwrap_used)]

use super::*;

/// A healthy DataServer with free space. Its last report came at 1,000,000 ms.
pub fn holds(server: u32, good: &[u64], corrupt: &[u64]) -> ReportedServer {
    ReportedServer {
        takes_shards: true,
        is_full: false,
        is_nearly_full: false,
        server: ServerId(server),
        status: ServerStatus::Healthy,
        alive: true,
        has_left: false,
        reported_ms: Some(1_000_000),
        takes_blocks: true,
        free_space: Some(1 << 30),
        place: FailureDomains {
            zone: 0,
            host: server,
        },
        draining: false,
        blocks: good.into(),
        corrupt: corrupt.into(),
        own_from: crate::domain::state::ALL_OWN,
    }
}

/// A DataServer that is permanently down.
pub fn down(server: u32) -> ReportedServer {
    ReportedServer {
        status: ServerStatus::Down,
        alive: false,
        reported_ms: None,
        takes_blocks: false,
        ..holds(server, &[], &[])
    }
}

/// A DataServer that sends no heartbeats, but is not yet down.
pub fn silent(server: u32, good: &[u64]) -> ReportedServer {
    ReportedServer {
        status: ServerStatus::Unhealthy,
        alive: false,
        takes_blocks: false,
        ..holds(server, good, &[])
    }
}

pub fn ids(servers: &[u32]) -> Vec<ServerId> {
    servers.iter().copied().map(ServerId).collect()
}

pub fn run(first: u64, count: u64, replication: u32, servers: &[u32]) -> BlockRun {
    BlockRun {
        scheme: None,
        first: BlockId(first),
        count,
        block_size: 4,
        replication,
        servers: ids(servers),
    }
}
