//! `server`: its options. The program `minfs` runs it, because this crate knows no servers.

use std::path::PathBuf;

use clap::Args;

use crate::shared::door::{Buckets, Proxies};
use crate::shared::endpoint::Endpoint;

/// Run all servers in this process, with S3: for a laptop, a test or a small site
///
/// DIR has everything that belongs to it, and is created if it is missing. The first start makes a key for S3 and keeps
/// it there. If MINFS_ACCESS_KEY and MINFS_SECRET_KEY are set, they are the key; else MINIO_ROOT_USER and
/// MINIO_ROOT_PASSWORD. With _FILE at its end, each of these variables names a file with the value.
#[derive(Debug, Clone, Args)]
pub struct ServerArguments {
    /// The directory for all data
    #[arg(
        long,
        value_name = "DIR",
        env = "MINFS_DATA",
        hide_env_values = true,
        required_unless_present = "dir"
    )]
    data: Option<PathBuf>,
    /// The same as --data
    dir: Option<PathBuf>,
    /// Where S3 listens. 9000: only on this machine; :9000: on all networks
    #[arg(
        long,
        alias = "address",
        value_name = "[HOST:]PORT",
        default_value = "localhost:9000"
    )]
    #[arg(env = "MINFS_S3", hide_env_values = true)]
    pub s3: String,
    /// Where the web console listens, or off [default: 4,000 above the port of S3, on its address]
    #[arg(
        long,
        alias = "console-address",
        value_name = "[HOST:]PORT",
        env = "MINFS_CONSOLE",
        hide_env_values = true
    )]
    pub console: Option<String>,
    /// The URL at which others reach S3, for the URLs and commands that the console shows [env: MINFS_ENDPOINT] [default: the
    /// address of --s3]
    #[arg(long, alias = "endpoint-url", value_name = "URL")]
    endpoint: Option<String>,
    #[command(flatten)]
    buckets: Buckets,
    /// Domain for virtual-hosted-style requests: s3.example.com for photos.s3.example.com; may be repeated
    /// [default: localhost]
    #[arg(long, value_name = "NAME")]
    pub domain: Vec<String>,
    /// The proxies before the gateway.
    #[command(flatten)]
    pub proxies: Proxies,
    /// Also mount all files at this directory, which is created if it is missing
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// First fill the new directory from a backup with content: a place for its newest one, or PLACE/NAME
    #[arg(long, value_name = "BACKUP")]
    pub restore: Option<String>,
    /// The file with the key of that backup [default: MINFS_BACKUP_KEY_FILE]
    #[arg(long, value_name = "FILE", requires = "restore")]
    pub key_file: Option<PathBuf>,
}

impl ServerArguments {
    /// The directory for all data.
    ///
    /// # Errors
    /// The command line names two.
    pub fn data(&self) -> Result<PathBuf, String> {
        let inherited = std::env::var_os("MINFS_DATA").map(minfs_proto::home::expand);
        match (&self.dir, &self.data) {
            (Some(dir), Some(data)) if dir != data && self.data != inherited => Err(format!(
                "two data directories: {} and {}",
                dir.display(),
                data.display()
            )),
            (dir, data) => Ok(dir.clone().or(data.clone()).unwrap_or_default()),
        }
    }

    /// The URL at which others reach S3, if one is named.
    ///
    /// # Errors
    /// It is no URL of a server.
    pub fn endpoint(&self) -> Result<Option<String>, String> {
        Endpoint::public_url(self.endpoint.clone()).map_err(|why| format!("{why} (--endpoint)"))
    }

    /// The buckets to make at the start.
    pub fn buckets(&self) -> Vec<&str> {
        self.buckets.names()
    }
}
