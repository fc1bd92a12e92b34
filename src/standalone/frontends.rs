//! Starts and stops the interfaces through which users reach `minfs server`: the S3 gateway, the console, the mount,
//! and the relay for other machines.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{OptionFuture, join};
use minfs_cli::{ServerArguments, Startup};
use minfs_client::Client;
use minfs_daemon::monitoring;
use minfs_daemon::observability::record::Recorder;
use minfs_daemon::settings::addresses;
use minfs_proto::admin::{Condition, Gateway};
use minfs_s3::ClusterKeys;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::credentials::Credentials;
use super::mount::Mount;
use super::network::Network;
use super::ports::{self, HttpPort};
use super::relay::Targets;
use super::{REQUESTS_END_WITHIN, Result, console, say};
use crate::config::NodeSettings;
use crate::domain::access::rights::ADMIN;

/// The running MetaServers and DataServers that the interfaces connect to.
pub(super) struct Backend<'a> {
    pub client: &'a Client,
    /// The addresses of the MetaServers, as `--server` takes them.
    pub servers: &'a str,
    pub directories: &'a [PathBuf],
    /// Returns the information about the disks that is reported to the MetaServers.
    pub condition: &'a (dyn Fn() -> Condition + Sync),
    pub targets: Box<dyn Fn() -> Targets + Send + Sync>,
}

/// The user-facing interfaces before they start serving. The ports for S3 and the relay are already bound.
pub(super) struct Frontends<'a> {
    arguments: &'a ServerArguments,
    startup: Startup,
    credentials: Credentials,
    s3: HttpPort,
    network: Option<Network>,
    /// The writer with which S3 and the console add events to the MetaServer's audit log.
    record: Recorder,
    monitoring_port: Option<u16>,
}

impl<'a> Frontends<'a> {
    /// Binds the ports of S3 and of the relay, so that the start fails early if they are in use.
    pub async fn listen(
        arguments: &'a ServerArguments,
        startup: Startup,
        settings: &NodeSettings,
        credentials: Credentials,
    ) -> Result<Self> {
        let s3 = ports::listen_for_http("--s3", &arguments.on_network(&arguments.s3), addresses::S3).await?;
        Ok(Frontends {
            network: Network::open(arguments, settings, s3.listener.local_addr()?, &startup.https).await?,
            arguments,
            startup,
            credentials,
            s3,
            record: Recorder::beside(settings.config.logging.record.as_deref())?,
            // A configured monitoring port belongs to the MetaServer. Only the value 0 (off) also applies to the S3
            // gateway.
            monitoring_port: settings.config.monitoring.port.filter(|port| *port == 0),
        })
    }

    /// Starts all interfaces, prints their addresses, and serves until `until` completes. If `until` returns `Ok`,
    /// running requests get time to finish. The inner result tells whether the unmount succeeded.
    pub async fn serve(
        self,
        backend: Backend<'_>,
        is_ready: &AtomicBool,
        until: impl Future<Output = Result<()>>,
    ) -> Result<Result<()>> {
        let Frontends {
            arguments,
            mut startup,
            credentials,
            s3,
            network,
            record,
            monitoring_port,
        } = self;
        let client =
            &(backend.client).with_https(network.as_ref().map_or(&startup.https, |it| &it.https).clone());
        let scheme = client.options().tls.http_scheme();
        let host = network.as_ref().map(|it| &*it.host);
        let entrance = network.as_ref().map(|it| it.entrance.clone());
        let public_url = arguments.endpoint()?;
        let s3_address = s3.listener.local_addr()?;
        startup.own_key = Some(credentials.id().to_owned());
        startup.turns_sign_on_off = startup.sign_on.is_none();
        let started = startup.run(client, say).await;
        started.map_err(|error| format!("{error} (--apply)"))?;
        let sign_on = startup.sign_on.clone();
        let problems = startup.problems.clone();
        let https = startup.https.clone();
        let s3_url = s3.url(scheme, host, &https)?;
        let certified_host = s3.certified_host(&https).filter(|_| host.is_none());
        if let Some(name) = &certified_host {
            warn_of_local_port(name, s3_address);
        }
        let monitoring = monitoring::listen(monitoring_port, s3_address).await?;
        let monitored_at = monitoring.as_ref().map(ports::local_address).transpose()?;
        let reported = Gateway {
            url: public_url.clone().unwrap_or_else(|| s3_url.clone()),
            monitoring: monitored_at.map(|it| it.to_string()).unwrap_or_default(),
            webhooks: startup.webhooks.described(),
        };
        let condition = || Condition {
            gateways: vec![reported.clone()],
            problems: problems.all(),
            entrance: entrance.clone(),
            ..(backend.condition)()
        };
        let reporting = client.start_reporting(condition).await;
        let keys = Arc::new(ClusterKeys::new(client, None).and(credentials.keys(ADMIN)));
        let mut settings = minfs_s3::Settings {
            record: record.clone(),
            ..minfs_s3::Settings::default()
        };
        settings.domains.extend_from_slice(&arguments.domain);
        let (stop, stopped) = oneshot::channel::<()>();
        let stopped = stopped.map(drop).shared();
        let extras = minfs_s3::Extras {
            monitoring,
            trusted_proxies: arguments.proxies.trusted_proxy.clone(),
            allows_sse_c: arguments.proxies.allow_sse_c,
            sign_on: sign_on.clone(),
            webhooks: startup.webhooks.clone(),
            problems: problems.clone(),
        };
        // The console binds its port last, so that it cannot take a port that another server needs.
        let console = arguments
            .console
            .as_deref()
            .map(|typed| arguments.on_network(typed));
        let console = ports::listen_for_console(console.as_deref(), s3_address).await?;
        let console_url = console
            .as_ref()
            .map(|port| port.url(scheme, host, &https))
            .transpose()?;
        let mut of_console = minfs_console::Settings::default();
        (of_console.sign_on, of_console.record) = (sign_on, record.clone());
        of_console.s3_port = s3_address.port();
        of_console.s3_endpoint = public_url.or(match host {
            // If S3 listens on all interfaces, the console uses the host name that the browser connected to.
            _ if s3_address.ip().is_unspecified() => None,
            Some(_) => Some(s3_url.clone()),
            None if certified_host.is_some() => Some(s3_url.clone()),
            None => Some(format!("{scheme}://{s3_address}")),
        });
        let start = |port| {
            console::start(
                port,
                client,
                keys.clone(),
                of_console,
                credentials.id(),
                stopped.clone().boxed(),
            )
        };
        let (link, console) = console.map(start).unzip();
        let link = console_url.zip(link).map(|(url, link)| format!("{url}/{link}"));
        let instructions = credentials.instructions(
            &s3_url,
            backend.servers,
            link.as_deref(),
            network.as_ref(),
            arguments.is_quiet,
        );
        // The relay task is not awaited. It ends on the stop signal, or when the process exits.
        if let Some(network) = network {
            tokio::spawn(network.serve(backend.targets, stopped.clone().boxed()));
        }
        let gateway = minfs_s3::serve_with(
            s3.listener,
            extras,
            client.clone(),
            keys,
            settings,
            stopped.boxed(),
        );
        let mut gateway = tokio::spawn(gateway);
        is_ready.store(true, Ordering::SeqCst);
        let mut mount = Mount::start(client, arguments.mount.as_deref(), backend.directories).await?;
        // Ignore write errors, so that a closed terminal does not stop the servers.
        let _ = io::stdout().write_all(instructions.as_bytes());
        if let Some(note) = crate::profile::NOT_OPTIMIZED {
            let _ = writeln!(io::stdout(), "\nNote: {note}.");
        }
        let ended = tokio::select! {
            biased;
            ended = until => ended,
            _ = &mut gateway => Err("the S3 gateway ended".into()),
            () = mount.watch() => Ok(()),
            never = startup.keep_trying(client, say) => match never {},
            never = reporting => match never {},
        };
        if let Err(why) = ended {
            // After a failure, skip the clean shutdown, but unmount so that the mount point is usable again.
            let _ = mount.stop(Duration::from_millis(500)).await;
            return Err(why);
        }
        drop(stop);
        let gateway = timeout(REQUESTS_END_WITHIN, join(gateway, OptionFuture::from(console)));
        Ok(join(mount.stop(REQUESTS_END_WITHIN), gateway).await.0)
    }
}

/// Tells the operator if the host `name` in the printed URLs may not lead to S3, because S3 listens only on loopback.
fn warn_of_local_port(name: &str, s3: std::net::SocketAddr) {
    let ip = s3.ip();
    if ip.is_loopback() && name.trim_matches(['[', ']']) != ip.to_string() {
        say(&format!(
            "the certificate is for {name}, but S3 listens only on this machine: let that name resolve to {ip}, or pass --s3 :{}",
            s3.port()
        ));
    }
}
