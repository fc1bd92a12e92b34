//! The S3 gateway of MinFS: programs that speak S3 use the files of a cluster as objects.
//!
//! Buckets are the directories directly below [`Settings::root`], and objects the files in them. The gateway has no state of
//! its own, so there can be any number of gateways, and each can be replaced at any time. [`serve`] runs one.
//!
//! # Floors
//!
//! A module imports only modules before it in this list. Each floor has such a list of its own. A test holds both.
//!
//! 1. `settings`: what a gateway serves, and what it may take
//! 2. `memory`: the budgets for the memory of requests
//! 3. `policy`: what the policy and the ACLs of a bucket say about a request
//! 4. `store`: buckets and objects as directories and files, without a type of s3s
//! 5. `events`: tells webhooks of changed objects
//! 6. `handlers`: one function for each operation of S3, by subject
//! 7. `http`: connections, monitoring, hosts and signatures
//! 8. [`presign`]: signs links, for `minfs share`
//! 9. [`public`]: shows and switches what is public, for `minfs public` and the console
//! 10. [`exposure`]: what a restore makes public
//! 11. [`setup`]: makes a bucket match a file, for `minfs apply`
//! 12. `fuzzing`: the fuzz targets, which no server contains
//!
//! The paths of keys are explained in [`object_keys`](minfs_client::proto::object_keys).

mod events;
pub mod exposure;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handlers;
mod http;
mod memory;
mod policy;
pub mod presign;
pub mod public;
mod settings;
pub mod setup;
mod store;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt};
pub use ipnet::IpNet;
use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
pub use minfs_client::keys::{self, ClusterKeys, Key, Keys, OneKey};
pub use minfs_client::proto::object_keys::is_bucket_name;
use tokio::net::TcpListener;

pub use self::events::may_be_partial;
pub use self::events::targets::Webhooks;
use self::http::gateway::Gateway;
use self::http::guard::Guard;
pub use self::settings::Settings;
pub use self::store::attributes::Described;
pub use self::store::delete::EVENTS;
pub use self::store::known::KNOWN_FOR;
use self::store::session::Store;

/// The unit in which the memory for content is counted, in bytes.
const MEMORY_UNIT: u64 = 64 << 10;

/// Makes the buckets that are missing below `root`.
///
/// # Errors
/// A file has the name of one, or the cluster refuses.
pub async fn make_buckets(client: &Client, root: &str, names: &[&str]) -> minfs_client::Result<()> {
    for name in names {
        let path = format!("{}/{name}", root.trim_end_matches('/'));
        // A full disk must not keep a gateway from starting if its buckets exist.
        if !client
            .stat(&path)
            .await
            .is_ok_and(|node| node.kind() == minfs_client::Kind::Directory)
        {
            client.create_with_parents(&path).await?;
        }
    }
    Ok(())
}

/// Serves S3 on `listener` until `stop` completes. Then lets running requests finish.
pub async fn serve(
    listener: TcpListener,
    client: Client,
    keys: Arc<dyn Keys>,
    settings: Settings,
    stop: impl Future<Output = ()> + Send,
) {
    serve_with(
        listener,
        Extras::default(),
        client,
        keys,
        settings,
        Box::pin(stop),
    )
    .await;
}

/// What a gateway can have beside its [`Settings`].
#[derive(Debug, Default)]
pub struct Extras {
    /// Serves `/metrics`, `/live` and `/ready`.
    pub monitoring: Option<TcpListener>,
    /// The proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` count for the conditions of bucket policies.
    pub trusted_proxies: Vec<IpNet>,
    /// Buckets that neither allow nor block SSE-C allow it.
    pub allows_sse_c: bool,
    /// The providers whose tokens get temporary keys.
    pub sign_on: Option<Arc<minfs_sign_on::SignOn>>,
    /// Where events can go.
    pub webhooks: Arc<Webhooks>,
    /// What its start could not do, for the metrics.
    pub problems: minfs_daemon::problems::Problems,
}

/// The same as [`serve`], with `extras`.
pub fn serve_with(
    listener: TcpListener,
    extras: Extras,
    client: Client,
    keys: Arc<dyn Keys>,
    settings: Settings,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    let options = TransferOptions {
        jobs: usize::try_from(settings.memory / MEMORY_UNIT).unwrap_or(usize::MAX),
        job_bytes: MEMORY_UNIT,
        ..TransferOptions::default()
    };
    let tls = client.options().tls.clone();
    // One user leaves an eighth of the memory for blocks to others.
    let share = options.jobs - options.jobs / 8;
    let store = Arc::new(Store::new(
        Files::new(client, options),
        share,
        settings.root.clone(),
    ));
    let gateway = Gateway {
        guard: Guard::new(settings.record.clone()),
        settings: Arc::new(settings),
        keys,
        memory: Arc::default(),
        store,
        tls,
        trusted_proxies: extras.trusted_proxies,
        allows_sse_c: extras.allows_sse_c,
        sign_on: extras.sign_on,
        webhooks: extras.webhooks,
        problems: extras.problems,
    };
    Box::pin(async move {
        let lifecycle = tokio::spawn(store::lifecycle::run(gateway.store.own_session()));
        let stop = stop.shared();
        let events = events::run(
            gateway.store.own_session(),
            gateway.webhooks.clone(),
            gateway.settings.region.clone(),
        );
        let requests = http::server::serve(
            listener,
            extras.monitoring,
            Arc::new(gateway),
            stop.clone().boxed(),
        );
        futures::join!(requests, stop.then(|()| events.stop()));
        lifecycle.abort();
    })
}
