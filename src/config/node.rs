//! Derives the settings of one MetaServer, such as its name, listen addresses and data directory, from the shared
//! configuration file and the command line. The command line takes precedence.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use minfs_actors::raft_node::copies::CopySettings;
use minfs_daemon::at_rest::AtRest;
use minfs_proto::transport::address::HostPort;
use minfs_security::callers::accounts::Owner;
use minfs_security::callers::trusted::{Exposure, TrustError, Trusted};
use minfs_security::transport::old_clients::OldClients;

use super::{Config, ConfigError, Peer, Security};

/// The command-line options that override the configuration file. A field is `None` if its option was not given.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct Overrides {
    /// Port for clients and DataServers [default: server.grpc_port]
    #[arg(long)]
    pub port: Option<u16>,
    /// Port for the other MetaServers [default: the port in this node's raft_addr]
    #[arg(long)]
    pub raft_port: Option<u16>,
    /// This node's id in raft.peers [default: meta-PORT]
    #[arg(long)]
    pub node_id: Option<String>,
    /// This node's data directory [default: database.dir]
    #[arg(long)]
    pub data_dir: Option<PathBuf>,
    /// HTTP port for /metrics, /live and /ready; 0 turns it off [default: monitoring.port]
    #[arg(long)]
    pub monitoring_port: Option<u16>,
}

/// The settings of one MetaServer, as [`Config::for_node`] derives them.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeSettings {
    /// The node's name, equal to the `id` of [`NodeSettings::peer`].
    pub name: String,
    /// This MetaServer's own entry in `raft.peers`, with the addresses at which clients and peers reach it.
    pub peer: Peer,
    /// `address:port` to listen on for clients and DataServers.
    pub grpc_listen: String,
    /// `address:port` to listen on for the other MetaServers.
    pub raft_listen: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The remaining settings. Here, `logging.file` and `logging.record` already name this MetaServer's own log files.
    pub config: Config,
    /// The Unix account that, like root, may connect without a token. If `None`, all accounts are treated alike.
    pub owner: Option<Owner>,
    /// How the data directory is encrypted.
    pub at_rest: AtRest,
}

impl Config {
    /// The settings of this node: those of the file, overridden by the command line.
    ///
    /// - **Name**: `--node-id`, or `meta-<port>` with the port of `--port` or `server.grpc_port`. The name must be in
    ///   `raft.peers`.
    /// - **Ports**: `--port` and `--raft-port`, or the ports of the node's entry in `raft.peers`. Without `--port` and
    ///   `--node-id` the gRPC port is `server.grpc_port`.
    /// - **Listen address**: all interfaces. Only the loopback interface if the node's entry in `raft.peers` has
    ///   `localhost`, `127.…` or `[::1]`.
    /// - **Data directory**: `--data-dir` or `database.dir`. If other peers have the same host, they use the same
    ///   file, so each node uses `<database.dir>/<name>`.
    /// - **Log file**: `logging.file` and `logging.record`. If other peers have the same host, with `-<name>` before the extension
    ///   (`logs/metaServer-meta-9090.log`).
    ///
    /// # Errors
    /// [`ConfigError::UnknownNode`] when the name is not in `raft.peers`.
    pub fn for_node(self, overrides: Overrides) -> Result<NodeSettings, ConfigError> {
        let Overrides {
            port,
            raft_port,
            node_id,
            data_dir,
            monitoring_port,
        } = overrides;
        let named = node_id.is_some();
        let name = node_id.unwrap_or_else(|| format!("meta-{}", port.unwrap_or(self.server.grpc_port)));
        let Some(peer) = self.raft.peers.iter().find(|peer| peer.id == name).cloned() else {
            let known = self.raft.peers.iter().map(|peer| peer.id.clone()).collect();
            return Err(ConfigError::UnknownNode { id: name, known });
        };
        let fallback_port = (!named).then_some(self.server.grpc_port);
        let shares_machine = self
            .raft
            .peers
            .iter()
            .any(|other| other.id != name && same_machine(other, &peer));
        let mut config = self;
        config.monitoring.port = monitoring_port.or(config.monitoring.port);
        if shares_machine {
            config.logging.file = config.logging.file.map(|file| with_name(&file, &name));
            config.logging.record = config.logging.record.map(|file| with_name(&file, &name));
        }
        let data_dir = data_dir.unwrap_or_else(|| {
            if shares_machine {
                config.database.dir.join(&name)
            } else {
                config.database.dir.clone()
            }
        });
        Ok(NodeSettings {
            grpc_listen: listen_on(&peer.grpc_addr, port.or(fallback_port)),
            raft_listen: listen_on(&peer.raft_addr, raft_port),
            name,
            peer,
            data_dir,
            config,
            owner: None,
            at_rest: AtRest::default(),
        })
    }
}

impl NodeSettings {
    /// Returns the TLS settings of this node. The certificate is read from `<security.dir>/<node name>` if that
    /// directory exists, as `minfs security` creates it, and otherwise from `security.dir`.
    pub fn security(&self) -> minfs_security::Settings {
        let Security { tls, dir, .. } = &self.config.security;
        let own = dir.join(&self.name);
        minfs_security::Settings {
            tls: *tls,
            dir: if own.is_dir() { own } else { dir.clone() },
        }
    }

    /// Returns who may connect to `metaserver` without a certificate, as [`Exposure::trusted`] does. `was_open` is true
    /// if a release that served everybody has created the data directory.
    ///
    /// # Errors
    /// Fails if the MetaServer must not start with these settings.
    pub fn trusted(&self, was_open: bool) -> Result<Option<Trusted>, TrustError> {
        let is_public = |address: &&str| HostPort::split(address).is_none_or(|it| !it.is_loopback());
        let addresses = [self.peer.grpc_addr.as_str(), self.peer.raft_addr.as_str()];
        let exposure = Exposure {
            tls: self.config.security.tls,
            networks: &self.config.security.trusted_networks,
            public_address: addresses.into_iter().find(is_public),
            dir: &self.data_dir,
            was_open,
        };
        exposure.trusted()
    }

    /// Returns why this node would be unacceptable in a cluster that requires encryption at rest, or `None` if the node
    /// complies.
    pub fn lacks_encryption(&self) -> Option<String> {
        let backup = &self.config.backup;
        let why = match self.at_rest.status() {
            None => {
                "its data directory is not encrypted: convert it with `minfs encrypt`, or declare its volume with --encrypted-volume"
            }
            Some(_) if backup.to.is_some() && backup.key_file.is_none() => {
                "its scheduled backups are not encrypted: set backup.key_file"
            }
            Some(_) => return None,
        };
        Some(why.to_owned())
    }

    /// Returns the settings of the separate port for old clients, or `None` if `security.legacy_networks` is empty.
    pub fn old_clients(&self) -> Option<OldClients> {
        let security = &self.config.security;
        (!security.legacy_networks.is_empty()).then(|| OldClients {
            networks: security.legacy_networks.clone(),
            user: security.legacy_user.clone(),
            data_servers: security.legacy_data_servers.clone(),
        })
    }

    /// Returns a warning for each listen port that differs from the node's entry in `raft.peers`. Such a port is
    /// correct behind a port mapping. Otherwise it is a mistake on the command line, and nobody can reach the node.
    pub fn warnings(&self) -> Vec<String> {
        let pairs = [
            ("grpc_addr", "--port", &self.peer.grpc_addr, &self.grpc_listen),
            (
                "raft_addr",
                "--raft-port",
                &self.peer.raft_addr,
                &self.raft_listen,
            ),
        ];
        let port = |addr: &str| HostPort::split(addr).map(|address| address.port);
        let differ = pairs
            .into_iter()
            .filter(|(_, _, advertised, listen)| port(advertised) != port(listen));
        differ
            .map(|(key, option, advertised, listen)| {
                let name = &self.name;
                format!("{name} listens on {listen}, but raft.peers says {key} {advertised}: check {option}")
            })
            .collect()
    }
}

impl From<&NodeSettings> for CopySettings {
    fn from(settings: &NodeSettings) -> Self {
        CopySettings {
            me: settings.peer.clone(),
            peers: settings.config.raft.peers.clone(),
            data_dir: settings.data_dir.clone(),
        }
    }
}

/// Whether two peers run on the same machine: their hosts are equal, or both are loopback addresses.
fn same_machine(a: &Peer, b: &Peer) -> bool {
    HostPort::split(&a.raft_addr)
        .zip(HostPort::split(&b.raft_addr))
        .is_some_and(|(a, b)| a.host.eq_ignore_ascii_case(b.host) || (a.is_loopback() && b.is_loopback()))
}

/// Returns the address to listen on: a loopback address if the `advertised` host is loopback, and otherwise all
/// interfaces. `port` overrides the advertised port.
fn listen_on(advertised: &str, port: Option<u16>) -> String {
    match HostPort::split(advertised) {
        Some(address) => SocketAddr::new(address.listen_ip(), port.unwrap_or(address.port)).to_string(),
        // Pass an invalid address on unchanged. Binding to it then fails with an error that names it.
        None => advertised.to_owned(),
    }
}

/// Inserts the node's name into a file name: `logs/metaServer.log` becomes `logs/metaServer-meta-9090.log`.
fn with_name(file: &Path, name: &str) -> PathBuf {
    let mut own = file.file_stem().unwrap_or_default().to_owned();
    own.push(format!("-{name}"));
    if let Some(extension) = file.extension() {
        own.push(".");
        own.push(extension);
    }
    file.with_file_name(own)
}
