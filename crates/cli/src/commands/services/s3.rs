//! `minfs s3`: starts the S3 gateway, which the crate `minfs_s3` implements.

use std::path::PathBuf;

use clap::Args;
use minfs_client::Client;
use minfs_client::proto::admin::{Condition, Gateway};
use minfs_daemon::monitoring;
use minfs_daemon::settings::addresses;
use minfs_s3::{Extras, Settings, serve_with};
use minfs_security::Mode;
use serde_json::json;

use crate::commands::services::startup::Startup;
use crate::shared::failure::{Exit, Failure};
use crate::shared::frontend::{self, ADMINISTRATOR, Buckets, GatewayFiles, Proxies};
use crate::shared::terminal::output::Output;

/// Run the S3 gateway
///
/// Each directory directly below --root is a bucket, and the files in it are its objects. In a secured cluster, clients
/// use the access keys of MinFS users. In a cluster without TLS and authentication, you set the access key and its
/// secret with MINFS_ACCESS_KEY and MINFS_SECRET_KEY. The gateway is stateless, so you can run several instances.
///
/// On SIGTERM or SIGINT, the gateway lets running requests finish, and then exits.
#[derive(Debug, Args)]
pub(crate) struct S3 {
    /// The address to listen on. `9000` accepts only connections from this machine, and `:9000` listens on all
    /// interfaces. Port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "localhost:9000")]
    listen: String,
    /// The directory in the cluster whose subdirectories are the buckets
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) root: String,
    #[command(flatten)]
    buckets: Buckets,
    #[command(flatten)]
    files: GatewayFiles,
    /// The domain for virtual-hosted-style requests. With s3.example.com, the host name photos.s3.example.com means the
    /// bucket photos. May be repeated [default: localhost]
    #[arg(long, value_name = "NAME")]
    domain: Vec<String>,
    #[command(flatten)]
    proxies: Proxies,
    /// The region that the gateway reports
    #[arg(long, value_name = "NAME", default_value = "us-east-1")]
    region: String,
    /// Write an audit log to this file, with a line for each refused connection and each refused request. The file is
    /// rotated
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// HTTP port for /metrics, /live and /ready; 0 turns it off [default: the port of --listen plus 3,000]
    #[arg(long, value_name = "PORT")]
    monitoring_port: Option<u16>,
}

impl S3 {
    pub(crate) async fn run(self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let security = client.options().tls.mode();
        let mut startup = Startup::read(&self.files, &self.buckets, &self.root).map_err(Failure::Usage)?;
        frontend::check_certificate(&startup.https).map_err(Failure::Usage)?;
        let client = &client.with_https(startup.https.clone());
        self.files.providers.check(client)?;
        let keys = frontend::keys(client, "gateway")?;
        let (listener, address) = frontend::listen(&self.listen, addresses::S3).await?;
        let monitoring = monitoring::listen(self.monitoring_port, address).await;
        let monitoring = monitoring.map_err(|error| Failure::Local {
            path: format!("{} (--monitoring-port)", error.addr).into(),
            source: error.source,
        })?;
        let monitored_at = monitoring
            .as_ref()
            .and_then(|listener| listener.local_addr().ok());
        let record = frontend::record(self.record.as_deref())?;
        if security != Mode::Required && !startup.https.is_on() && !address.ip().is_loopback() {
            log::warn!(
                "{address} takes requests without encryption: others on the network can read the objects"
            );
        }
        // A gateway certificate carries no rights of its own, so create buckets and users on behalf of the
        // administrator.
        let maker = if security == Mode::Off {
            client.clone()
        } else {
            client.acting_for(ADMINISTRATOR)
        };
        let say = |line: &str| log::warn!("{line}");
        startup.run(&maker, say).await?;
        let problems = startup.problems.clone();
        let gateway = Gateway {
            webhooks: startup.webhooks.described(),
            ..Gateway::default()
        };
        let condition = || Condition {
            problems: Vec::from_iter(
                problems
                    .all()
                    .iter()
                    .map(|it| format!("the gateway at {address}: {it}")),
            ),
            gateways: vec![gateway.clone()],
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
        let stop = frontend::announce(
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
