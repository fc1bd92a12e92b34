//! The S3 gateway of MinFS. It lets S3 clients use the files of a cluster as objects.
//!
//! Buckets are the directories directly below [`Settings::root`], and objects are the files in those directories. The
//! gateway stores no state of its own, so any number of gateways can run, and each can be replaced at any time.
//!
//! The `minfs` command runs a gateway through [`serve`] or [`serve_with`]. To follow a request, begin in `http`,
//! continue with the operation's function in `handlers`, and end in `store`, which calls the client library.
//!
//! # Layers
//!
//! A module imports only modules before it in this list. Each layer lists its own submodules in the same way. A test
//! enforces these lists.
//!
//! 1. `settings`: the configuration of a gateway, including its resource limits
//! 2. `memory`: the budgets that limit the memory used by requests
//! 3. `store`: stores buckets and objects as directories and files, without using any type of the `s3s` crate
//! 4. `events`: notifies webhooks of changed objects
//! 5. `handlers`: one function for each S3 operation, grouped by subject
//! 6. [`presign`]: computes signatures, and creates presigned URLs for `minfs share`
//! 7. `http`: connections, monitoring, host names and request signatures
//! 8. [`public`]: shows and changes which paths are public, for `minfs public` and the console
//! 9. [`exposure`]: finds the paths that a restore would make public
//! 10. [`rights`]: lists what policies and ACLs give to one user, for `minfs user show`
//! 11. [`setup`]: configures a bucket as a file describes it, for `minfs apply`
//! 12. [`import`]: copies buckets from another S3 server, for `minfs import`
//! 13. `fuzzing`: the fuzz targets, which are not compiled into any server
//!
//! [`object_keys`](minfs_client::proto::objects::object_keys) explains how object keys map to paths, and
//! [`minfs_policy`] evaluates bucket policies and ACLs.

mod events;
pub mod exposure;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handlers;
mod http;
pub mod import;
mod memory;
pub mod presign;
pub mod public;
pub mod rights;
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
pub use minfs_client::proto::objects::object_keys::is_bucket_name;
use minfs_policy as policy;
use tokio::net::TcpListener;

pub use self::events::may_be_partial;
pub use self::events::targets::Webhooks;
use self::http::gateway::Gateway;
use self::http::guard::Guard;
pub use self::settings::Settings;
pub use self::store::attributes::Described;
pub use self::store::changes::delete::EVENTS;
use self::store::session::Store;
pub use self::store::settings::known::KNOWN_FOR;

/// The unit in which the memory for content is counted, in bytes.
const MEMORY_UNIT: u64 = 64 << 10;

/// Creates a bucket below `root` for each of `names` that does not exist yet.
///
/// # Errors
/// Fails if a file already has the name of one of the buckets, or if the cluster refuses to create a directory.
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

/// The optional features of a gateway, in addition to its [`Settings`].
#[derive(Debug, Default)]
pub struct Extras {
    /// The listener on which the gateway serves `/metrics`, `/live` and `/ready`.
    pub monitoring: Option<TcpListener>,
    /// The proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` headers are trusted when the conditions of bucket
    /// policies are evaluated.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether SSE-C (encryption with a customer's key) is allowed in buckets that have no setting of their own for it.
    pub allows_sse_c: bool,
    /// The single sign-on providers whose tokens can be exchanged for temporary access keys.
    pub sign_on: Option<Arc<minfs_sign_on::SignOn>>,
    /// The webhooks to which buckets can send events.
    pub webhooks: Arc<Webhooks>,
    /// The problems that occurred while the gateway was starting. The metrics report them.
    pub problems: minfs_daemon::observability::problems::Problems,
}

/// The most connections to one MetaServer. It has no more threads for them.
const MAX_CONNECTIONS: usize = 8;

/// Serves S3 like [`serve`], with the optional features in `extras`.
pub fn serve_with(
    listener: TcpListener,
    extras: Extras,
    client: Client,
    keys: Arc<dyn Keys>,
    settings: Settings,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    // `for_gateway` makes two budgets of this size.
    let options = TransferOptions {
        jobs: usize::try_from(settings.memory / 2 / MEMORY_UNIT).unwrap_or(usize::MAX),
        job_bytes: MEMORY_UNIT,
        ..TransferOptions::default()
    };
    client.spread_over(
        minfs_daemon::host::capacity::cores()
            .div_ceil(2)
            .min(MAX_CONNECTIONS),
    );
    let tls = client.options().tls.clone();
    // A single user may take at most seven eighths of the memory for blocks, so that some remains for other users.
    let share = options.jobs - options.jobs / 8;
    let store = Arc::new(Store::new(
        Files::new(client, options).for_gateway(),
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
