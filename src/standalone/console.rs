//! The web console of `minfs server`.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::keys::ClusterKeys;
use minfs_console::{Console, Settings};
use minfs_sign_on::SignOn;
use tokio::task::JoinHandle;

use super::ports::HttpPort;

/// Serves until `stop` completes. Returns the link that signs in once with `access_key`, and the task.
pub(super) fn start(
    port: HttpPort,
    (client, keys, sign_on): (&Client, Arc<ClusterKeys>, Option<Arc<SignOn>>),
    access_key: &str,
    (s3, public_url): (SocketAddr, Option<String>),
    stop: BoxFuture<'static, ()>,
) -> (String, JoinHandle<()>) {
    let mut settings = Settings::default();
    settings.sign_on = sign_on;
    settings.s3_port = s3.port();
    // On all networks, S3 is on whichever host the browser uses.
    settings.s3_endpoint = public_url.or((!s3.ip().is_unspecified()).then(|| format!("http://{s3}")));
    let console = Console::new(client.clone(), keys, settings);
    let link = format!("{}/{}", port.endpoint, console.link_for(access_key));
    let task = tokio::spawn(async move {
        let _reserved = port.reserved;
        console.serve(port.listener, stop).await;
    });
    (link, task)
}
