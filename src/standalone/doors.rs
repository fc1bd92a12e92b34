//! The ways to the files: the S3 gateway, the console and the mount.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{OptionFuture, join};
use minfs_cli::{ServerArguments, Startup};
use minfs_client::Client;
use minfs_daemon::{addresses, monitoring};
use minfs_proto::admin::Condition;
use minfs_s3::ClusterKeys;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::credentials::Credentials;
use super::mount::Mount;
use super::ports::{self, HttpPort};
use super::{REQUESTS_END_WITHIN, Result, console, say};
use crate::config::NodeSettings;
use crate::domain::access::rights::ADMIN;

/// The doors, before they serve.
pub(super) struct Doors<'a> {
    arguments: &'a ServerArguments,
    startup: Startup,
    credentials: Credentials,
    s3: HttpPort,
    monitoring_port: Option<u16>,
}

impl<'a> Doors<'a> {
    /// Takes the port of S3, so that a start that cannot have it ends early.
    pub async fn listen(
        (arguments, startup): (&'a ServerArguments, Startup),
        settings: &NodeSettings,
        credentials: Credentials,
    ) -> Result<Self> {
        Ok(Doors {
            arguments,
            startup,
            credentials,
            s3: ports::listen_for_http("--s3", &arguments.s3, addresses::S3).await?,
            // A configured port is the MetaServer's. Only "off" holds for the gateway, too.
            monitoring_port: settings.config.monitoring.port.filter(|port| *port == 0),
        })
    }

    /// Serves the files of the MetaServers at `servers`, whose directories are `data`, and prints where. `of_disks` is what the
    /// MetaServers are told about the disks. It stops when `until` ends. If `until` succeeds, running requests get time to finish. The
    /// inner result says whether the unmount worked.
    pub async fn serve(
        self,
        (client, servers): (&Client, &str),
        (data, of_disks): (&[PathBuf], impl Fn() -> Condition),
        is_ready: &AtomicBool,
        until: impl Future<Output = Result<()>>,
    ) -> Result<Result<()>> {
        let Doors {
            arguments,
            mut startup,
            credentials,
            s3,
            monitoring_port,
        } = self;
        let (public_url, s3_address) = (arguments.endpoint()?, s3.listener.local_addr()?);
        let started = startup.run(client, say).await;
        started.map_err(|error| format!("{error} (--apply)"))?;
        let (sign_on, problems) = (startup.sign_on.clone(), startup.problems.clone());
        let condition = || Condition {
            problems: problems.all(),
            ..of_disks()
        };
        let reporting = client.start_reporting(condition).await;
        let keys = Arc::new(ClusterKeys::new(client, None).and(credentials.keys(ADMIN)));
        let mut settings = minfs_s3::Settings::default();
        settings.domains.extend_from_slice(&arguments.domain);
        let (stop, stopped) = oneshot::channel::<()>();
        let stopped = stopped.map(drop).shared();
        let extras = minfs_s3::Extras {
            monitoring: monitoring::listen(monitoring_port, s3_address).await?,
            trusted_proxies: arguments.proxies.trusted_proxy.clone(),
            allows_sse_c: arguments.proxies.allow_sse_c,
            sign_on: sign_on.clone(),
            webhooks: startup.webhooks.clone(),
            problems: problems.clone(),
        };
        // It chooses its port last, so that it never takes that of another server.
        let console = ports::listen_for_console(arguments.console.as_deref(), s3_address).await?;
        let start = |port| {
            let (of_s3, stopped) = ((s3_address, public_url), stopped.clone().boxed());
            console::start(
                port,
                (client, keys.clone(), sign_on),
                credentials.id(),
                of_s3,
                stopped,
            )
        };
        let (link, console) = console.map(start).unzip();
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
        let mut mount = Mount::start(client, arguments.mount.as_deref(), data).await?;
        // A closed terminal does not end the servers.
        let _ = io::stdout().write_all(
            credentials
                .instructions(&s3.endpoint, servers, link.as_deref())
                .as_bytes(),
        );
        let ended = tokio::select! {
            biased;
            ended = until => ended,
            _ = &mut gateway => Err("the S3 gateway ended".into()),
            () = mount.watch() => Ok(()),
            never = startup.keep_trying(client, say) => match never {},
            never = reporting => match never {},
        };
        if let Err(why) = ended {
            // Only the mount point is freed.
            let _ = mount.stop(Duration::from_millis(500)).await;
            return Err(why);
        }
        drop(stop);
        let gateway = timeout(REQUESTS_END_WITHIN, join(gateway, OptionFuture::from(console)));
        Ok(join(mount.stop(REQUESTS_END_WITHIN), gateway).await.0)
    }
}
