//! `console`: the web console of a cluster.

use std::path::PathBuf;

use clap::Args;
use minfs_client::Client;
use minfs_client::proto::admin::Condition;
use minfs_console::{PORT_OFFSET, Settings};
use minfs_daemon::observability::problems::Problems;
use minfs_daemon::settings::addresses;
use minfs_security::{Mode, Role};
use serde_json::json;

use crate::shared::arguments::paths::clean;
use crate::shared::endpoint::Endpoint;
use crate::shared::failure::{Exit, Failure};
use crate::shared::frontend;
use crate::shared::terminal::output::{Output, printable};

/// Run the web console
///
/// People sign in with their S3 key or through single sign-on, and then have the rights of their MinFS user. In a
/// secured cluster, the console needs a gateway certificate, and serves HTTPS. In a cluster without TLS and
/// authentication, you set the key for signing in with MINFS_ACCESS_KEY and MINFS_SECRET_KEY. The console is stateless:
/// you can run several instances, including behind a proxy and under any URL path.
#[derive(Debug, Args)]
pub(crate) struct Console {
    /// The address to listen on. `13000` accepts only connections from this machine, and `:13000` listens on all
    /// interfaces. Port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "localhost:13000")]
    listen: String,
    /// The public URL of the S3 gateway, used in the links and commands that the console shows [env: MINFS_ENDPOINT]
    /// [default: port 9000 on the console's host]
    #[arg(long, alias = "endpoint-url", value_name = "URL")]
    endpoint: Option<String>,
    /// The directory that the S3 gateway was given as --root
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) s3_root: String,
    /// Write an audit log to this file, with a line for each single sign-on and each refusal. The file is rotated
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    #[command(flatten)]
    providers: frontend::Providers,
    #[command(flatten)]
    certificate: frontend::Certificate,
}

impl Console {
    pub(crate) async fn run(self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let https = self.certificate.watch().map_err(Failure::Usage)?;
        frontend::check_certificate(&https).map_err(Failure::Usage)?;
        let client = &client.with_https(https.clone());
        let tls = &client.options().tls;
        // Only a gateway can act on behalf of other users. With any other credentials, everybody who signs in would get
        // the console's own rights.
        let is_gateway = tls
            .identity()
            .is_some_and(|identity| identity.role == Role::Gateway);
        if client.options().token.is_some() || (tls.mode() != Mode::Off && !is_gateway) {
            let why = "the console acts for its users: it takes no token, and in a secured cluster it needs the certificate of a \
                       gateway (`minfs security issue gateway NAME --host HOST`)";
            return Err(Failure::Usage(why.to_owned()));
        }
        let mut settings = Settings::default();
        settings.s3_endpoint = Endpoint::public_url(self.endpoint)?;
        settings.s3_root = clean(&self.s3_root)?;
        settings.sign_on = self.providers.read().map_err(Failure::Usage)?;
        settings
            .sign_on
            .iter()
            .try_for_each(|it| it.check_console())
            .map_err(Failure::Usage)?;
        self.providers.check(client)?;
        let keys = frontend::keys(client, "console")?;
        let (listener, address) = frontend::listen(&self.listen, addresses::S3 + PORT_OFFSET).await?;
        let record = frontend::record(self.record.as_deref())?;
        settings.record = record.clone();
        if tls.mode() != Mode::Required && !https.is_on() && !address.ip().is_loopback() {
            log::warn!(
                "{address} takes requests without encryption: others on the network can read secrets and files"
            );
        }
        let problems = Problems::default();
        let sign_on = settings.sign_on.clone();
        let review = async || {
            let mut all = https.problems();
            if let Some(sign_on) = &sign_on {
                all.extend(sign_on.enforce(client).await);
            }
            let all = all
                .iter()
                .map(|it| printable(&format!("the console at {address}: {it}")));
            for new in problems.set("files", all.collect()) {
                log::warn!("{new}");
            }
        };
        review().await;
        let line = format!("serving the console on {}://{address}/", tls.http_scheme());
        let stop = frontend::announce(out, &json!({"address": address.to_string()}), line)?;
        let console = minfs_console::Console::new(client.clone(), keys, settings);
        let condition = || Condition {
            problems: problems.all(),
            ..Condition::default()
        };
        let reviewing = async {
            loop {
                tokio::time::sleep(super::startup::INTERVAL).await;
                review().await;
            }
        };
        tokio::select! {
            () = console.serve(listener, stop) => {}
            () = reviewing => {}
            never = async { client.start_reporting(condition).await.await } => match never {},
        }
        record.flush();
        Ok(Exit::Ok)
    }
}
