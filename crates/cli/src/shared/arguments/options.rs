//! Options and value parsers that several commands share.

use std::num::NonZeroU64;
use std::time::Duration;

use clap::Args;
use minfs_client::Client;
use minfs_client::files::Files;
use minfs_daemon::settings::addresses::{DATA_SERVER, parse_server};
use minfs_daemon::settings::values::{any_duration, parse_rate};

use crate::shared::content;

pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let time = any_duration(text)?;
    if time.is_zero() {
        return Err("must be more than 0".to_string());
    }
    Ok(time)
}

/// Parses an argument that names a server by id or address. A URL is converted to `host:port`.
pub(crate) fn server_name(text: &str) -> Result<String, String> {
    if text.contains("://") {
        parse_server(text, DATA_SERVER)
    } else {
        Ok(text.to_owned())
    }
}

/// The option `--bwlimit`.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Bandwidth {
    /// Limit the transfer to this many bytes per second, such as 500K or 10M. 0 means no limit
    #[arg(long, value_name = "RATE", value_parser = bandwidth)]
    bwlimit: Option<u64>,
}

impl Bandwidth {
    pub(crate) fn limit(self, files: Files) -> Files {
        match self.bwlimit.and_then(NonZeroU64::new) {
            Some(rate) => files.with_rate(rate),
            None => files,
        }
    }
}

fn bandwidth(text: &str) -> Result<u64, String> {
    match if text == "off" { 0 } else { parse_rate(text)? } {
        1.. if text.trim().parse::<u64>().is_ok() => Err(format!(
            "`{text}` is ambiguous: rsync and rclone read it as KiB, and other sizes here are bytes. Write {text}K or {text}B"
        )),
        rate => Ok(rate),
    }
}

/// The number of concurrent block transfers.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Blocks {
    /// Maximum number of blocks to transfer in parallel (fewer if blocks are larger than 32 MiB)
    #[arg(short, long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    #[command(flatten)]
    bandwidth: Bandwidth,
}

impl Blocks {
    pub(crate) fn files(self, client: &Client) -> Files {
        self.bandwidth.limit(content::files(client, self.jobs.into()))
    }
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Jobs {
    /// Maximum number of concurrent requests
    #[arg(short, long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    jobs: u16,
}

impl Jobs {
    pub(crate) fn get(self) -> usize {
        usize::from(self.jobs)
    }
}
