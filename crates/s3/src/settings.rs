//! The settings of a gateway.

use std::time::Duration;

use minfs_daemon::record::Recorder;

/// The region of AWS that programs expect if nothing else is said.
pub(crate) const DEFAULT_REGION: &str = "us-east-1";

/// What a gateway serves, and what it may take.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The directory whose directories are the buckets. Default: `/`.
    pub root: String,
    /// The region that the gateway says it is in. Requests may name any. Default: `us-east-1`.
    pub region: String,
    /// The names of this gateway below which each bucket has a name of its own: `photos.localhost`. Default: `localhost`.
    pub domains: Vec<String>,
    /// The most connections, if the limit of open files allows them. Default: 4,000.
    pub connections: usize,
    /// The most memory for content on its way, in bytes. Default: 256 MiB.
    pub memory: u64,
    /// A client that sends less than 64 KiB of content in this time has gone. While memory is short, it has a sixth of the time.
    /// Default: 30 s.
    pub stall: Duration,
    /// Gets a line for each refused connection and request. Default: there is no record.
    pub record: Recorder,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            root: "/".to_owned(),
            region: DEFAULT_REGION.to_owned(),
            domains: vec!["localhost".to_owned()],
            connections: 4000,
            memory: 256 << 20,
            stall: Duration::from_secs(30),
            record: Recorder::default(),
        }
    }
}
