//! `s3`: a gateway for programs that speak S3.

use std::path::PathBuf;

use clap::Args;
use minfs_client::Client;
use minfs_client::proto::admin::Condition;
use minfs_daemon::{addresses, monitoring};
use minfs_s3::{Extras, Settings, serve_with};
use minfs_security::Mode;
use serde_json::json;

use crate::commands::startup::Startup;
use crate::shared::door::{self, ADMINISTRATOR, Buckets, GatewayFiles, Proxies};
use crate::shared::failure::{Exit, Failure};
use crate::shared::output::Output;

/// Run the S3 gateway
///
/// Buckets are the directories directly below the root, and objects the files in them. In an open cluster, the access key
/// and its secret come from MINFS_ACCESS_KEY and MINFS_SECRET_KEY; a secured cluster has the keys of its users. The gateway
/// is stateless: run as many as you like.
///
/// It runs until SIGTERM or SIGINT, and lets running requests finish.
#[derive(Debug, Args)]
pub(crate) struct S3 {
    /// Where the gateway listens. 9000: only on this machine; :9000: on all networks; port 0: any free one
    #[arg(long, value_name = "ADDRESS", default_value = "localhost:9000")]
    listen: String,
    /// The directory whose directories are the buckets
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) root: String,
    #[command(flatten)]
    buckets: Buckets,
    #[command(flatten)]
    files: GatewayFiles,
    /// Domain for virtual-hosted-style requests: s3.example.com for photos.s3.example.com; may be repeated
    /// [default: localhost]
    #[arg(long, value_name = "NAME")]
    domain: Vec<String>,
    #[command(flatten)]
    proxies: Proxies,
    /// The region that the gateway reports
    #[arg(long, value_name = "NAME", default_value = "us-east-1")]
    region: String,
    /// Audit log: this file gets a line for each refused connection and request; it is rotated
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// HTTP port for /metrics, /live and /ready; 0 turns it off [default: 3,000 above the port of --listen]
    #[arg(long, value_name = "PORT")]
    monitoring_port: Option<u16>,
}

impl S3 {
    pub(crate) async fn run(self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let security = client.options().tls.mode();
        let mut startup = Startup::read(&self.files, &self.buckets, &self.root).map_err(Failure::Usage)?;
        door::check_certificate(&startup.https).map_err(Failure::Usage)?;
        let client = &client.with_https(startup.https.clone());
        self.files.providers.check(client)?;
        let keys = door::keys(client, "gateway", startup.sign_on.as_deref())?;
        let (listener, address) = door::listen(&self.listen, addresses::S3).await?;
        let monitoring = monitoring::listen(self.monitoring_port, address).await;
        let monitoring = monitoring.map_err(|error| Failure::Local {
            path: format!("{} (--monitoring-port)", error.addr).into(),
            source: error.source,
        })?;
        let monitored_at = monitoring
            .as_ref()
            .and_then(|listener| listener.local_addr().ok());
        let record = door::record(self.record.as_deref())?;
        if security != Mode::Required && !startup.https.is_on() && !address.ip().is_loopback() {
            log::warn!(
                "{address} takes requests without encryption: others on the network can read the objects"
            );
        }
        // The certificate of a gateway has no rights of its own.
        let maker = if security == Mode::Off {
            client.clone()
        } else {
            client.acting_for(ADMINISTRATOR)
        };
        let say = |line: &str| log::warn!("{line}");
        startup.run(&maker, say).await?;
        let problems = startup.problems.clone();
        let condition = || Condition {
            problems: Vec::from_iter(
                problems
                    .all()
                    .iter()
                    .map(|it| format!("the gateway at {address}: {it}")),
            ),
            ..Condition::default()
        };
        let reporting = client.start_reporting(condition).await;
        let mut settings = Settings {
            record: record.clone(),
            root: self.root,
            region: self.region,
            ..Settings::default()
        };
        settings.domains.extend(self.domain);
        let document = json!({"address": address.to_string(), "monitoring": monitored_at});
        let stop = door::announce(
            out,
            &document,
            format!("serving S3 on {}://{address}", client.options().tls.http_scheme()),
        )?;
        let extras = Extras {
            monitoring,
            trusted_proxies: self.proxies.trusted_proxy,
            allows_sse_c: self.proxies.allow_sse_c,
            sign_on: startup.sign_on.clone(),
            webhooks: startup.webhooks.clone(),
            problems: startup.problems.clone(),
        };
        tokio::select! {
            () = serve_with(listener, extras, client.clone(), keys, settings, stop) => {}
            never = startup.keep_trying(&maker, say) => match never {},
            never = reporting => match never {},
        }
        record.flush();
        Ok(Exit::Ok)
    }
}
