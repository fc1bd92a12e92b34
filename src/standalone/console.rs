//! The web console of `minfs server`.

use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::keys::ClusterKeys;
use minfs_console::{Console, Settings};
use tokio::task::JoinHandle;

use super::ports::HttpPort;

/// Starts the console, which serves until `stop` completes. Returns the path of a one-time sign-in link for
/// `access_key`, and the console's task.
pub(super) fn start(
    port: HttpPort,
    client: &Client,
    keys: Arc<ClusterKeys>,
    settings: Settings,
    access_key: &str,
    stop: BoxFuture<'static, ()>,
) -> (String, JoinHandle<()>) {
    let console = Console::new(client.clone(), keys, settings);
    let link = console.link_for(access_key);
    let task = tokio::spawn(async move {
        let _reserved = port.reserved;
        console.serve(port.listener, stop).await;
    });
    (link, task)
}
