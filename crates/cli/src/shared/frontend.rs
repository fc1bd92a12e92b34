//! Options and startup code that `minfs s3`, `minfs console` and `minfs server` share. The S3 gateway and the console
//! are both HTTP servers that act on behalf of users who present an access key.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::keys::{AccessKey, ClusterKeys, MINIO_VARIABLES, OneKey, VARIABLES};
use minfs_daemon::host::listener::bind_named;
use minfs_daemon::observability::record::{self, Recorder};
use minfs_daemon::settings::addresses::{parse_listen, split_list};
use minfs_security::transport::old_clients::parse_network;
use minfs_security::{Https, Mode, PublicCertificate};
use minfs_sign_on::SignOn;
use serde_json::Value;
use tokio::net::TcpListener;

use super::failure::{Failure, local_failure, wait_for_signal};
use super::terminal::output::Output;

/// Returns the access keys that the server accepts: the keys of the cluster's users, and a key from the environment if
/// one is set. `frontend` is the server's name in error messages.
pub(crate) fn keys(client: &Client, frontend: &str) -> Result<Arc<ClusterKeys>, Failure> {
    let security = client.options().tls.mode();
    let of = |names: [&str; 2]| {
        let key = AccessKey::from_variables(names).map_err(Failure::Usage)?;
        if let Some(key) = &key {
            key.check_id(names[0]).map_err(Failure::Usage)?;
        }
        Ok::<_, Failure>(key)
    };
    let key = match (security, of(VARIABLES)) {
        (Mode::Off, Ok(None)) => of(MINIO_VARIABLES)?,
        (Mode::Off, key) => key?,
        // In a secured cluster, the access key from the environment is optional. Ignore MinIO's variables, so that a
        // key meant for MinIO does not grant access.
        (Mode::Optional | Mode::Required, key) => key.unwrap_or_else(|why| {
            log::warn!("{why}");
            None
        }),
    };
    let key = key.map(|key| OneKey::new(&key.id, &key.secret, &key.id));
    // A cluster without TLS cannot authenticate a gateway, and so does not give it the users' keys. A key from the
    // environment is then required.
    if key.is_none() && security == Mode::Off {
        let [access_key, secret] = VARIABLES;
        return Err(Failure::Usage(format!(
            "the {frontend} of an open cluster needs a key: set {access_key} and {secret} in the environment"
        )));
    }
    Ok(Arc::new(ClusterKeys::new(client, key)))
}

/// Binds the address given with `--listen`, and returns the listener and its actual address.
pub(crate) async fn listen(typed: &str, default_port: u16) -> Result<(TcpListener, SocketAddr), Failure> {
    let unusable = |source| local_failure(typed, source);
    let address =
        parse_listen(typed, default_port).map_err(|why| Failure::Usage(format!("--listen: {why}")))?;
    let listener = bind_named(&address).await.map_err(unusable)?;
    let address = listener.local_addr().map_err(unusable)?;
    Ok((listener, address))
}

pub(crate) fn record(file: Option<&Path>) -> Result<Recorder, Failure> {
    Recorder::open(file, record::KEEP).map_err(|error| Failure::Usage(format!("{error} (--record)")))
}

/// Prints and flushes the line that reports the server as ready, for which scripts wait. Returns a future that
/// completes on SIGINT or SIGTERM.
pub(crate) fn announce(
    out: &mut Output,
    document: &Value,
    line: String,
) -> Result<BoxFuture<'static, ()>, Failure> {
    out.result(document, line);
    out.finish()
        .map_err(|source| local_failure("the output", source))?;
    Ok(Box::pin(async {
        wait_for_signal(false).await;
    }))
}

/// The options `--trusted-proxy` and `--allow-sse-c`.
#[derive(Debug, Clone, Args)]
pub struct Proxies {
    /// The address or network of a trusted reverse proxy. The gateway uses that proxy's X-Forwarded-For and
    /// X-Forwarded-Proto headers for bucket policies and SSE-C. May be repeated
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = parse_network)]
    pub trusted_proxy: Vec<minfs_s3::IpNet>,
    /// Allow encryption with customer-provided keys (SSE-C) in every bucket that does not block it. SSE-C requests must
    /// use TLS
    #[arg(long, env = "MINFS_ALLOW_SSE_C", hide_env_values = true, value_parser = clap::builder::BoolishValueParser::new())]
    pub allow_sse_c: bool,
}

/// Returns the path given for a file option, with `~` expanded. An empty value, such as an empty environment variable,
/// counts as unset.
pub(crate) fn named(file: Option<&OsString>) -> Option<PathBuf> {
    file.filter(|file| !file.is_empty())
        .map(minfs_input::home::expand)
}

/// The option `--sign-on`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Providers {
    /// Enable single sign-on. This YAML file lists the OpenID Connect providers, and the rules that decide who may sign
    /// in
    #[arg(long, value_name = "FILE", env = "MINFS_SIGN_ON", hide_env_values = true)]
    sign_on: Option<OsString>,
}

impl Providers {
    pub(crate) fn read(&self) -> Result<Option<Arc<SignOn>>, String> {
        let read = named(self.sign_on.as_ref())
            .as_deref()
            .map(SignOn::read)
            .transpose();
        read.map(|found| found.map(Arc::new))
            .map_err(|why| format!("{why} (--sign-on)"))
    }

    /// Refuses `--sign-on` unless the client has a gateway certificate, because a cluster gives the users' keys only to
    /// an authenticated gateway.
    pub(crate) fn check(&self, client: &Client) -> Result<(), Failure> {
        let is_gateway = client
            .options()
            .tls
            .identity()
            .is_some_and(|it| it.role == minfs_security::Role::Gateway);
        let why = "--sign-on needs `minfs server`, or a secured cluster and the certificate of a gateway";
        (is_gateway || named(self.sign_on.as_ref()).is_none()).ok_or_else(|| Failure::Usage(why.to_owned()))
    }
}

/// The options `--https-cert` and `--https-key`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Certificate {
    /// Serve HTTPS with this certificate from a public CA. Give a PEM file that includes the chain, such as
    /// fullchain.pem. The file is reloaded when it changes
    #[arg(long, value_name = "FILE", env = "MINFS_HTTPS_CERT", hide_env_values = true)]
    https_cert: Option<OsString>,
    /// The file with the private key for --https-cert [default: the certificate file itself]
    #[arg(long, value_name = "FILE", env = "MINFS_HTTPS_KEY", hide_env_values = true)]
    https_key: Option<OsString>,
}

impl Certificate {
    /// Loads the certificate and key, and starts watching their files for changes. This succeeds even if the files are
    /// unusable; call [`check_certificate`] to find out.
    pub(crate) fn watch(&self) -> Result<Https, String> {
        let public = match (named(self.https_cert.as_ref()), named(self.https_key.as_ref())) {
            (None, None) => None,
            (None, Some(_)) => return Err("--https-key needs --https-cert".to_owned()),
            (Some(chain), key) => Some(PublicCertificate::watch(chain.clone(), key.unwrap_or(chain))),
        };
        Ok(Https { own: None, public })
    }
}

/// Checks that the files of `--https-cert` and `--https-key` can be served.
pub(crate) fn check_certificate(https: &Https) -> Result<(), String> {
    let checked = https.public.iter().try_for_each(|it| it.check());
    checked.map_err(|why| format!("{why} (--https-cert, --https-key)"))
}

/// The files that a gateway reads at its start.
#[derive(Debug, Clone, Args)]
pub(crate) struct GatewayFiles {
    #[command(flatten)]
    pub(crate) certificate: Certificate,
    #[command(flatten)]
    pub(crate) providers: Providers,
    /// A YAML file with the webhooks to which buckets can send events
    #[arg(long, value_name = "FILE", env = "MINFS_WEBHOOKS", hide_env_values = true)]
    pub(crate) webhooks: Option<OsString>,
    /// At startup, make the users and buckets match this file, as `minfs apply` does
    #[arg(long, value_name = "FILE", env = "MINFS_APPLY", hide_env_values = true)]
    pub(crate) apply: Option<OsString>,
    /// With --apply, also remove the users, grants, keys and settings that the file does not list
    #[arg(long, requires = "apply")]
    pub(crate) prune: bool,
}

/// The buckets that a gateway makes at its start.
#[derive(Debug, Clone, Args)]
pub(crate) struct Buckets {
    /// Create this bucket at startup if it does not exist; may be repeated
    #[arg(long, value_name = "NAME[,…]", env = "MINFS_BUCKETS", hide_env_values = true, value_parser = buckets)]
    bucket: Vec<String>,
}

impl Buckets {
    pub(crate) fn names(&self) -> Vec<&str> {
        self.bucket.iter().flat_map(|list| split_list(list)).collect()
    }
}

fn buckets(list: &str) -> Result<String, String> {
    match split_list(list).find(|name| !minfs_s3::is_bucket_name(name)) {
        Some(name) => Err(format!(
            "`{name}` is no name of a bucket: it has letters, digits, `-`, `_` and `.`, and begins with a letter or digit"
        )),
        None => Ok(list.to_owned()),
    }
}

/// The name of the first administrator.
pub(crate) const ADMINISTRATOR: &str = "admin";
