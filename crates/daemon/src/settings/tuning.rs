//! The options of a DataServer that `dataserver` and `minfs server` both take.

use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::settings::values::{parse_bytes, parse_duration, parse_rate};

/// How a DataServer uses its disk.
#[derive(Debug, Clone, Copy, Args, Serialize, Deserialize)]
pub struct Tuning {
    /// Time between two checks for block files that other programs changed
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    pub rescan_interval: Duration,
    /// Bytes per second that the scrub reads to find silent corruption; 0 turns the scrub off
    #[arg(long, value_name = "BYTES", default_value = "8MiB", value_parser = parse_rate)]
    pub scrub_rate: u64,
    /// Minimum time between the starts of two scrubs
    #[arg(long, value_name = "TIME", default_value = "1day", value_parser = parse_duration)]
    pub scrub_interval: Duration,
    /// Disk space to keep free [default: 1GiB, or 5% of a disk under 20GiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub reserved_space: Option<u64>,
    /// Maximum number of blocks that are copied from other DataServers at once
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub max_copies: u16,
    /// Maximum number of concurrent block writes; further ones are refused
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..))]
    pub max_writes: u16,
}
