//! `minfs ready`: a health check for containers that have no HTTP client such as curl.

use std::time::Duration;

use clap::Args;
use minfs_client::Client;
use minfs_client::proto::admin::GetNodeStatusResponse;
use minfs_daemon::monitoring::PORT_OFFSET;
use minfs_daemon::settings::addresses::{self, Typed, parse_listen, parse_server};
use minfs_proto::transport::address::HostPort;
use reqwest::header::HeaderMap;
use serde_json::json;

use crate::shared::connection::Connection;
use crate::shared::endpoint::{WITHIN, get};
use crate::shared::environment::{Environment, variable};
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

/// Check that a server is ready, for the health check of a container
///
/// The command requests /ready from the server's monitoring port. The exit code is 0 if the server is ready, and 1
/// otherwise.
#[derive(Debug, Args)]
pub(crate) struct Ready {
    /// The monitoring port, such as 12090 or m1:12090 [default: the monitoring port of `minfs server`, which is its S3
    /// port plus 3,000]
    address: Option<String>,
}

/// How long the MetaServer may take to say where the monitoring port is.
const ASKED_WITHIN: Duration = Duration::from_secs(1);

/// Returns the address and the status of the MetaServer on this machine that `client` uses.
async fn local_server(client: Option<&Client>) -> Option<(String, GetNodeStatusResponse)> {
    let is_local = |address: &String| HostPort::split(address).is_some_and(|it| it.is_loopback());
    let address = client?.addresses().into_iter().find(is_local)?;
    let status = client?.node_status(&address, ASKED_WITHIN).await.ok()?;
    Some((address, status))
}

/// Requests `/ready` at `address`. Returns why the server is not ready, if it is not.
async fn obstacle_at(address: &str, limit: Duration) -> Option<String> {
    match get(&format!("http://{address}/ready"), HeaderMap::new(), limit).await {
        Ok((200, _)) => None,
        Ok((503, why)) => Some(why.trim().trim_start_matches("not ready: ").to_owned()),
        Ok((status, _)) => Some(format!(
            "this is no monitoring port: it answers with status {status}"
        )),
        Err(why) => Some(why),
    }
}

impl Ready {
    /// Returns the address that was asked, and why the server is not ready, if it is not.
    async fn check(
        &self,
        client: Option<&Client>,
        limit: Duration,
    ) -> Result<(String, Option<String>), Failure> {
        let mut address = self.address().map_err(Failure::Usage)?;
        // The container image sets MINFS_S3 to the default port, and --s3 overrides that.
        let is_default =
            self.address.is_none() && address.ends_with(&format!(":{}", addresses::S3 + PORT_OFFSET));
        if is_default && let Some((server, status)) = local_server(client).await {
            let condition = status.condition.unwrap_or_default();
            if condition.is_starting {
                return Ok((server, Some("it is starting".to_owned())));
            }
            match condition.gateways.into_iter().find(|it| !it.url.is_empty()) {
                Some(gateway) if gateway.monitoring.is_empty() => {
                    let why = status.leader.is_none().then(|| "it has no leader".to_owned());
                    return Ok((server, why));
                }
                Some(gateway) => address = gateway.monitoring,
                None => {}
            }
        }
        let why = obstacle_at(&address, limit).await;
        Ok((address, why))
    }

    /// Returns a client that can ask for the monitoring port, if the command needs one and the settings allow it.
    pub(crate) async fn client(&self, connection: &Connection, environment: &Environment) -> Option<Client> {
        let profile = connection.settings(environment).ok()?;
        if self.address.is_some() || profile.etcd.is_some() {
            return None;
        }
        profile.connect(environment).await.ok()
    }

    pub(crate) async fn run(
        &self,
        client: Option<&Client>,
        out: &mut Output,
        limit: Option<Duration>,
    ) -> Result<Exit, Failure> {
        let (address, why) = self.check(client, limit.unwrap_or(WITHIN)).await?;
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
