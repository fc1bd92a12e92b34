//! Reports how many zones, hosts or disks the cluster can lose.

use std::fmt;

use futures::future::BoxFuture;
use minfs_proto::admin::GetFaultToleranceRequest;
use serde::Serialize;

use crate::{Client, Result, rpc};

/// The failures that the cluster can currently survive, meaning that all files, versions and snapshots stay readable
/// and the MetaServers keep a majority. Each number applies on its own; the losses cannot be combined. `Display` gives
/// a one-line summary with advice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct FaultTolerance {
    /// Whether the result is available. While the leader is still checking the files, this is `false` and all numbers
    /// are 0.
    pub known: bool,
    /// How many zones can fail at once, whichever they are.
    pub zones: u32,
    /// How many hosts can fail at once, whichever they are.
    pub hosts: u32,
    /// How many disks can fail at once, provided that at most `meta_servers` of them hold a MetaServer.
    pub disks: u32,
    /// How many MetaServers can fail at once.
    pub meta_servers: u32,
    /// Whether an operator should act.
    pub at_risk: bool,
    /// The leader's human-readable summary.
    pub summary: String,
    /// The age of the result: how many milliseconds before this request the check of the files began. It is above 0
    /// only if a check takes seconds.
    pub age_ms: u64,
}

/// Asks the leader which failures the cluster can survive.
///
/// # Errors
/// Returns [`crate::Error::Denied`] if the user lacks the right, and [`crate::Error::Unavailable`] if the leader does not
/// answer in time.
pub fn fault_tolerance(client: &Client) -> BoxFuture<'_, Result<FaultTolerance>> {
    Box::pin(async move {
        let answer = rpc::get_fault_tolerance(client, GetFaultToleranceRequest {}).await?;
        Ok(FaultTolerance {
            known: answer.known,
            zones: answer.zones,
            hosts: answer.hosts,
            disks: answer.disks,
            meta_servers: answer.meta_servers,
            at_risk: answer.at_risk,
            summary: answer.summary,
            age_ms: answer.age_ms,
        })
    })
}

impl fmt::Display for FaultTolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.age_ms.div_ceil(1000) {
            0 => f.write_str(&self.summary),
            age => write!(f, "{} The files were checked {age} s ago.", self.summary),
        }
    }
}
