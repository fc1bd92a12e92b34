//! `minfs server --network`: makes the server reachable from other machines.
//!
//! The MetaServers and DataServers still listen only on loopback. Three ports are open to the network, all with TLS:
//! S3, the console and the [relay](super::relay). Their certificates come from the server's [own CA](OwnAuthority).

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_cli::ServerArguments;
use minfs_daemon::disk::durable;
use minfs_daemon::host::listener;
use minfs_daemon::settings::addresses::parse_listen;
use minfs_proto::admin::Entrance;
use minfs_proto::transport::address::HostPort;
use minfs_security::pki::ca_bundle;
use minfs_security::{Https, OwnAuthority, OwnCertificate, Role, Secrets};
use tokio::net::TcpListener;

use super::relay::{Relay, Targets};
use super::{Result, say};
use crate::config::NodeSettings;

/// The relay's default port is the S3 port plus this offset, such as 9443 for 9000.
const RELAY_OFFSET: u16 = 443;

/// The names under which programs on the server's own machine reach S3.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The certificates and the bound relay port for `--network`.
pub(super) struct Network {
    /// The first host given with `--network`, which is used in the URLs that the server prints.
    pub host: String,
    /// The certificates for S3 and the console.
    pub https: Https,
    /// The addresses and the CA certificate that go into invitations.
    pub entrance: Entrance,
    /// The CA bundle for S3 clients on this machine. It is `None` if the file could not be written.
    pub ca_file: Option<std::path::PathBuf>,
    certificate: OwnCertificate,
    listener: TcpListener,
}

impl Network {
    /// Creates the certificates and binds the relay's port. Returns `None` if `--network` was not given. `https` holds
    /// the certificate from a public CA, if there is one.
    pub async fn open(
        arguments: &ServerArguments,
        settings: &NodeSettings,
        s3: SocketAddr,
        https: &Https,
    ) -> Result<Option<Network>> {
        let hosts = arguments.network_hosts();
        let Some(host) = hosts.first().cloned() else {
            return Ok(None);
        };
        check_is_closed(settings)?;
        let dir = settings.security().dir;
        let missing = || format!("--network needs {}", dir.join(Secrets::FILE).display());
        let authority = OwnAuthority::new(&Secrets::open(&dir)?.ok_or_else(missing)?)?;
        let of_buckets = arguments
            .domain
            .iter()
            .flat_map(|domain| [domain.clone(), format!("*.{domain}")]);
        let names = hosts
            .iter()
            .cloned()
            .chain(LOCAL_HOSTS.map(str::to_owned))
            .chain(of_buckets);
        let https = Https {
            own: Some(Arc::new(authority.certificate(Role::Gateway, names.collect())?)),
            ..https.clone()
        };
        let listener = listen(arguments.relay().as_deref(), s3).await?;
        let port = listener.local_addr()?.port();
        // If S3 listens only on loopback, invitations get no default S3 URL.
        let own = (!s3.ip().is_loopback()).then(|| format!("https://{host}:{}", s3.port()));
        let endpoint = arguments.endpoint()?.or(own).unwrap_or_default();
        let is_endpoint = |host: &&String| {
            let rest = endpoint.strip_prefix(&format!("https://{host}"));
            rest.is_some_and(|port| port.starts_with(':'))
        };
        let entrance = Entrance {
            servers: hosts.iter().map(|host| format!("{host}:{port}")).collect(),
            ca: authority.pem().to_owned(),
            crl: String::new(),
            endpoint_has_ca: hosts
                .iter()
                .find(is_endpoint)
                .is_some_and(|host| !https.is_public(host)),
            endpoint,
        };
        let store = |name: &str, text: &str| {
            let file = dir.join(name);
            if !std::fs::read_to_string(&file).is_ok_and(|stored| stored == text) {
                durable::replace_file(&file, text.as_bytes())?;
            }
            std::io::Result::Ok(file)
        };
        let bundle = ca_bundle::with_public_authorities(&entrance.ca);
        let stored = store("ca.pem", &entrance.ca).and_then(|_| store(ca_bundle::FILE, &bundle));
        let stored = stored.inspect_err(|error| say(&format!("warning: {error}")));
        Ok(Some(Network {
            host,
            https,
            entrance,
            ca_file: stored.ok(),
            // The relay's certificate names no host, so it works at any address, even behind port forwarding. That is
            // safe because only this server has certificates from this CA.
            certificate: authority.certificate(Role::MetaServer, Vec::new())?,
            listener,
        }))
    }

    /// Relays connections to the `targets` until `stop` completes.
    pub fn serve(
        self,
        targets: Box<dyn Fn() -> Targets + Send + Sync>,
        stop: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let certificate = self.certificate;
        Relay { certificate, targets }.serve(self.listener, stop)
    }
}

/// Refuses settings that would give other machines access without authentication or without TLS.
fn check_is_closed(settings: &NodeSettings) -> Result<()> {
    if settings.config.security.open_to_all {
        return Err(
            "--network needs to know who connects: remove security.open_to_all from config.yaml".into(),
        );
    }
    let mut addresses = settings
        .config
        .raft
        .peers
        .iter()
        .flat_map(|peer| [&peer.grpc_addr, &peer.raft_addr]);
    match addresses.find(|address| !HostPort::split(address).is_some_and(|it| it.is_loopback())) {
        Some(address) => Err(format!(
            "with --network, the MetaServer stays on this machine: in raft.peers of config.yaml, replace the host of {address} with localhost"
        )
        .into()),
        None => Ok(()),
    }
}

/// Binds the relay's port, at the address of `--relay` or at a default derived from the S3 address.
async fn listen(option: Option<&str>, s3: SocketAddr) -> Result<TcpListener> {
    let port = s3.port().checked_add(RELAY_OFFSET).unwrap_or(0);
    let address = match option {
        Some(typed) => parse_listen(typed, port).map_err(|why| format!("{why} (--relay)"))?,
        // S3 may listen on loopback because a local proxy is in front of it. The relay cannot use such a proxy, so it
        // listens on all interfaces.
        None if s3.ip().is_loopback() => SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).to_string(),
        None => SocketAddr::new(s3.ip(), port).to_string(),
    };
    let listener = listener::bind_named(&address).await;
    Ok(listener.map_err(|error| format!("cannot listen on {address} (--relay): {error}"))?)
}
