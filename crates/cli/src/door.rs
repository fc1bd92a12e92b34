//! The start of `s3` and `console`: both are servers that act for the users of keys.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::keys::{AccessKey, ClusterKeys, MINIO_VARIABLES, OneKey, VARIABLES};
use minfs_daemon::addresses::parse_listen;
use minfs_daemon::listener::bind_named;
use minfs_daemon::record::{self, Recorder};
use minfs_security::Mode;
use serde_json::Value;
use tokio::net::TcpListener;

use super::output::Output;
use super::{Failure, wait_for_signal};

/// The keys of the cluster's users, and that in the environment. `door` names the server in messages.
pub(super) fn keys(client: &Client, door: &str) -> Result<Arc<ClusterKeys>, Failure> {
    let security = client.options().tls.mode();
    let of = |names| AccessKey::from_variables(names).map_err(Failure::Usage);
    let key = match (security, of(VARIABLES)) {
        (Mode::Off, Ok(None)) => of(MINIO_VARIABLES)?,
        (Mode::Off, key) => key?,
        // A secured cluster needs no key here. One that was meant for MinIO must not open it.
        (Mode::Optional | Mode::Required, key) => key.unwrap_or_else(|why| {
            log::warn!("{why}");
            None
        }),
    };
    let key = key.map(|key| OneKey::new(&key.id, &key.secret, &key.id));
    // Only a secured cluster knows who is a gateway, and gives it the keys of users.
    if key.is_none() && security == Mode::Off {
        let [access_key, secret] = VARIABLES;
        return Err(Failure::Usage(format!(
            "the {door} of an open cluster needs a key: set {access_key} and {secret} in the environment"
        )));
    }
    Ok(Arc::new(ClusterKeys::new(client, key)))
}

/// Listens where `--listen` says.
pub(super) async fn listen(typed: &str, default_port: u16) -> Result<(TcpListener, SocketAddr), Failure> {
    let unusable = |source| Failure::Local {
        path: typed.into(),
        source,
    };
    let address =
        parse_listen(typed, default_port).map_err(|why| Failure::Usage(format!("--listen: {why}")))?;
    let listener = bind_named(&address).await.map_err(unusable)?;
    let address = listener.local_addr().map_err(unusable)?;
    Ok((listener, address))
}

pub(super) fn record(file: Option<&Path>) -> Result<Recorder, Failure> {
    Recorder::open(file, record::KEEP).map_err(|error| Failure::Usage(format!("{error} (--record)")))
}

/// Prints the line for which a script waits. The returned future completes when the server must stop.
pub(super) fn announce(
    out: &mut Output,
    document: &Value,
    line: String,
) -> Result<BoxFuture<'static, ()>, Failure> {
    match out.json() {
        true => out.document(document),
        false => out.line(line),
    }
    out.finish().map_err(|source| Failure::Local {
        path: "the output".into(),
        source,
    })?;
    Ok(Box::pin(async {
        wait_for_signal(false).await;
    }))
}
