//! The settings of a gateway.

use std::time::Duration;

use minfs_daemon::host::capacity::transfer_budget;
use minfs_daemon::observability::record::Recorder;

/// The AWS region that S3 clients assume by default.
pub(crate) const DEFAULT_REGION: &str = "us-east-1";

/// The configuration of a gateway, including its resource limits.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The directory whose subdirectories are the buckets. Default: `/`.
    pub root: String,
    /// The region that the gateway reports. Requests may be signed for any region. Default: `us-east-1`.
    pub region: String,
    /// The domains under which a bucket can be addressed by host name, as in `photos.localhost`. Default: `localhost`.
    pub domains: Vec<String>,
    /// The maximum number of connections. The process's limit on open files can lower it. Default: 4,000.
    pub connections: usize,
    /// The maximum memory for the content of running uploads and downloads, in bytes. Default: 256 MiB, less with
    /// little memory, and more on a large machine.
    pub memory: u64,
    /// An upload fails if the client sends less than 64 KiB of content in this time. Default: 30 s.
    pub stall: Duration,
    /// The audit log, which gets a line for each refused connection and request. Default: no audit log.
    pub record: Recorder,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            root: "/".to_owned(),
            region: DEFAULT_REGION.to_owned(),
            domains: vec!["localhost".to_owned()],
            connections: 4000,
            memory: transfer_budget(256 << 20).max(64 << 20) as u64,
            stall: Duration::from_secs(30),
            record: Recorder::default(),
        }
    }
}
