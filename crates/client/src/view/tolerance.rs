//! Which losses the cluster survives.

use std::fmt;

use futures::future::BoxFuture;
use minfs_proto::admin::{GetFaultToleranceRequest, GetFaultToleranceResponse};
use serde::Serialize;

use crate::{Client, Error, Result, rpc};

/// Which losses the cluster survives now: all files, versions and snapshots can still be read, and the MetaServers have a
/// majority. The numbers are alternatives. `Display` gives one line, with what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct FaultTolerance {
    /// `false`: the leader is still checking the files, and the numbers are 0.
    pub known: bool,
    /// Any so many zones.
    pub zones: u32,
    /// Any so many hosts.
    pub hosts: u32,
    /// Any so many disks, of which at most `meta_servers` have a MetaServer.
    pub disks: u32,
    /// Any so many MetaServers.
    pub meta_servers: u32,
    /// Whether an operator should act.
    pub at_risk: bool,
    /// The leader's words.
    pub summary: String,
    /// How long before the request the check of the files began. Above 0 only if a check takes seconds.
    pub age_ms: u64,
}

/// Asks the leader. `None`: it runs release 0.4.0 or an older one.
///
/// # Errors
/// [`Error::Unavailable`], [`Error::Denied`].
pub fn fault_tolerance(client: &Client) -> BoxFuture<'_, Result<Option<FaultTolerance>>> {
    Box::pin(async move {
        match rpc::get_fault_tolerance(client, GetFaultToleranceRequest {}).await {
            Ok(GetFaultToleranceResponse {
                known,
                zones,
                hosts,
                disks,
                meta_servers,
                at_risk,
                summary,
                age_ms,
            }) => Ok(Some(FaultTolerance {
                known,
                zones,
                hosts,
                disks,
                meta_servers,
                at_risk,
                summary,
                age_ms,
            })),
            Err(Error::Server {
                code: tonic::Code::Unimplemented,
                ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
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
