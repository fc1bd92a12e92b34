//! `minfs ready`: a health check for containers that have no HTTP client such as curl.

use std::time::Duration;

use clap::Args;
use minfs_daemon::monitoring::PORT_OFFSET;
use minfs_daemon::settings::addresses::{self, Typed, parse_listen, parse_server};
use minfs_proto::transport::address::HostPort;
use reqwest::header::HeaderMap;
use serde_json::json;

use crate::shared::endpoint::{WITHIN, get};
use crate::shared::environment::variable;
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

/// Check that a server is ready, for the health check of a container
///
/// The command requests /ready from the server's monitoring port. The exit code is 0 if the server is ready, and 1
/// otherwise.
#[derive(Debug, Args)]
pub(crate) struct Ready {
    /// The monitoring port, such as 12090 or m1:12090 [default: the monitoring port of `minfs server`, which is the
    /// port in MINFS_S3 plus 3,000]
    address: Option<String>,
}

impl Ready {
    pub(crate) async fn run(&self, out: &mut Output, limit: Option<Duration>) -> Result<Exit, Failure> {
        let address = self.address().map_err(Failure::Usage)?;
        let url = format!("http://{address}/ready");
        let why = match get(&url, HeaderMap::new(), limit.unwrap_or(WITHIN)).await {
            Ok((200, _)) => None,
            Ok((503, why)) => Some(why.trim().trim_start_matches("not ready: ").to_owned()),
            Ok((status, _)) => Some(format!(
                "this is no monitoring port: it answers with status {status}"
            )),
            Err(why) => Some(why),
        };
        match (out.json(), &why) {
            (true, _) => out.document(&json!({"address": address, "ready": why.is_none(), "why": why})),
            (false, None) => out.summary(format!("{address} is ready")),
            (false, Some(why)) => out.line(printable(&format!("{address} is not ready: {why}"))),
        }
        Ok(why.map_or(Exit::Ok, |_| Exit::Differences))
    }

    fn address(&self) -> Result<String, String> {
        if let Some(typed) = &self.address {
            return parse_server(
                typed.strip_suffix("/ready").unwrap_or(typed),
                addresses::S3 + PORT_OFFSET,
            );
        }
        let s3 = variable("MINFS_S3").unwrap_or_else(|| "localhost".to_owned());
        let port = Typed::parse(&s3)?
            .port
            .unwrap_or(addresses::S3)
            .saturating_add(PORT_OFFSET);
        let listen = parse_listen(&s3, addresses::S3)?;
        let reachable = HostPort::split(&listen).filter(|address| !address.is_unspecified());
        Ok(format!(
            "{}:{port}",
            reachable.map_or("127.0.0.1", |address| address.host)
        ))
    }
}
