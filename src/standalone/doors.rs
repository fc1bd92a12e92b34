//! The ways to the files: the S3 gateway, the console and the mount.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{OptionFuture, join};
use minfs_cli::{Integrations, ServerArguments};
use minfs_client::Client;
use minfs_daemon::{addresses, monitoring};
use minfs_s3::ClusterKeys;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::credentials::Credentials;
use super::mount::Mount;
use super::ports::{self, HttpPort};
use super::{REQUESTS_END_WITHIN, Result, console};
use crate::config::NodeSettings;
use crate::domain::access::rights::ADMIN;

/// The doors, before they serve.
pub(super) struct Doors<'a> {
    arguments: &'a ServerArguments,
    credentials: Credentials,
    s3: HttpPort,
    monitoring_port: Option<u16>,
}

impl<'a> Doors<'a> {
    /// Takes the port of S3, so that a start that cannot have it ends early.
    pub async fn listen(
        arguments: &'a ServerArguments,
        settings: &NodeSettings,
        credentials: Credentials,
    ) -> Result<Self> {
        Ok(Doors {
            arguments,
            credentials,
            s3: ports::listen_for_http("--s3", &arguments.s3, addresses::S3).await?,
            // A configured port is the MetaServer's. Only "off" holds for the gateway, too.
            monitoring_port: settings.config.monitoring.port.filter(|port| *port == 0),
        })
    }

    /// Serves the files of the MetaServers at `servers`, whose directories are `data`, and prints where. It stops when `until` ends.
    /// If `until` succeeds, running requests get time to finish. The inner result says whether the unmount worked.
    pub async fn serve(
        self,
        (client, servers): (&Client, &str),
        data: &[PathBuf],
        is_ready: &AtomicBool,
        until: impl Future<Output = Result<()>>,
    ) -> Result<Result<()>> {
        let Doors {
            arguments,
            credentials,
            s3,
            monitoring_port,
        } = self;
        let (public_url, s3_address) = (arguments.endpoint()?, s3.listener.local_addr()?);
        let made = minfs_s3::make_buckets(client, "/", &arguments.buckets()).await;
        made.map_err(|error| format!("a bucket cannot be made: {error} (--bucket)"))?;
        let (Integrations { sign_on, webhooks }, setup) = arguments.files()?;
        if let Some(setup) = setup {
            setup
                .apply(client, &webhooks)
                .await
                .map_err(|error| format!("{error} (--apply)"))?;
        }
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
            webhooks,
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
