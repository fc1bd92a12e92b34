//! The S3 gateway of MinFS: programs that speak S3 use the files of a cluster as objects.
//!
//! Buckets are the directories directly below [`Settings::root`], and objects the files in them. The gateway has no state of
//! its own, so there can be any number of gateways, and each can be replaced at any time. [`serve`] runs one.
//!
//! # Modules
//!
//! - `server`: connections within limits. `unread`: content that is refused
//! - `host`: the bucket in a host's name. `cors`, `form`: requests from browsers
//! - [`keys`]: who may use the gateway. `guard`: wrong signatures
//! - `service`: which function carries out which request. `gateway`: what they share
//! - `read`, `write`, `delete`, `copy`, `list`: objects
//! - `multipart`, `complete`: uploads in parts
//! - `versions`: earlier versions, which come from the past that every directory has
//! - `buckets`, `tags`, `configuration`, `lifecycle`: buckets and what programs set for them
//! - `place`: the directories on the way to an object
//! - `attributes`: what S3 stores with a file. `content`: what arrives from a client. `checksums`
//! - `errors`: errors as S3 programs expect them
//!
//! The paths of keys are explained in [`object_keys`](minfs_client::proto::object_keys).

mod attributes;
mod buckets;
mod checksums;
mod complete;
mod configuration;
mod content;
mod copy;
mod cors;
mod delete;
mod errors;
mod form;
mod gateway;
mod guard;
mod host;
pub mod keys;
mod lifecycle;
mod list;
mod multipart;
mod place;
mod read;
mod server;
mod service;
mod tags;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod unread;
mod versions;
mod write;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_daemon::record::Recorder;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::S3ServiceBuilder;
use tokio::net::TcpListener;

pub use self::keys::{ClusterKeys, Key, Keys, OneKey};

/// The region of AWS that programs expect if nothing else is said.
pub(crate) const DEFAULT_REGION: &str = "us-east-1";

/// The unit in which the memory for content is counted, in bytes.
const MEMORY_UNIT: u64 = 64 << 10;

/// The largest object that a browser can send with a form, in bytes. It is in memory until it is complete.
const MAX_FORM: u64 = 64 << 20;

/// What a gateway serves, and what it may take.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The directory whose directories are the buckets. Default: `/`.
    pub root: String,
    /// The region that the gateway says it is in. Requests may name any. Default: `us-east-1`.
    pub region: String,
    /// The names of this gateway below which each bucket has a name of its own: `photos.localhost`. Default: `localhost`.
    pub domains: Vec<String>,
    /// The most connections. Default: 4,000.
    pub connections: usize,
    /// The most memory for content on its way, in bytes. Default: 256 MiB.
    pub memory: u64,
    /// A client that sends less than 64 KiB of content in this time has gone. While memory is short, it has a sixth of the time.
    /// Default: 30 s.
    pub stall: Duration,
    /// Gets a line for each refused connection and request. Default: there is no record.
    pub record: Recorder,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            root: "/".to_owned(),
            region: DEFAULT_REGION.to_owned(),
            domains: vec!["localhost".to_owned()],
            connections: 4000,
            memory: 256 << 20,
            stall: Duration::from_secs(30),
            record: Recorder::default(),
        }
    }
}

/// Serves S3 on `listener` until `stop` completes. Then lets running requests finish.
pub async fn serve(
    listener: TcpListener,
    client: Client,
    keys: Arc<dyn Keys>,
    settings: Settings,
    stop: impl Future<Output = ()> + Send,
) {
    let options = TransferOptions {
        jobs: usize::try_from(settings.memory / MEMORY_UNIT).unwrap_or(usize::MAX),
        job_bytes: MEMORY_UNIT,
        ..TransferOptions::default()
    };
    let users = keys::Users::new(keys);
    let gateway = gateway::Gateway::new(Files::new(client, options), users.clone(), settings);
    let gateway = Arc::new(gateway);
    let mut config = S3Config::default();
    config.post_object_max_file_size = MAX_FORM;
    config.form_max_fields_size = 1 << 20;
    config.form_max_field_size = 64 << 10;
    let mut service = S3ServiceBuilder::new(service::Requests(gateway.clone()));
    service.set_auth(users);
    service.set_access(form::Forms);
    service.set_host(host::Domains(gateway.settings.domains.clone()));
    service.set_validation(buckets::BucketNames);
    service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    let lifecycle = tokio::spawn(lifecycle::run(gateway.own_session()));
    server::serve(listener, service.build(), gateway, pin!(stop)).await;
    lifecycle.abort();
}
