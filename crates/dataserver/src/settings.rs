//! The settings of a DataServer: the command line, and the validated settings.
//!
//! `src/bin/dataserver.rs` parses [`Arguments`]; tests build [`Settings`] directly. Invariant: [`Settings`]
//! made from a command line are valid.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use ipnet::IpNet;

use minfs_daemon::at_rest::{self, AtRest};
use minfs_daemon::observability::logging::Logging;
use minfs_daemon::settings::addresses::{self, Typed, find_servers, parse_listen, parse_server};
use minfs_daemon::settings::tuning::Tuning;
use minfs_daemon::settings::values::{accept_home, parse_duration, parse_id};
use minfs_etcd::DATA_SERVERS;
use minfs_proto::transport::address::HostPort;
use minfs_security::callers::trusted;
use minfs_security::settings as security;
use minfs_security::transport::old_clients::parse_network;

/// The command line of `dataserver`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "dataserver",
    version,
    about = "Store blocks for a MinFS cluster and serve them to clients",
    mut_args = accept_home
)]
pub struct Arguments {
    /// Port for clients and other DataServers; 0 chooses a free port [default: the port of --advertise, or
    /// 8001]
    #[arg(long)]
    pub port: Option<u16>,
    /// Directory for the blocks
    #[arg(long)]
    pub data_dir: PathBuf,
    /// Id of this DataServer in the cluster; it is stored in the data directory at the first start [default:
    /// generated]
    #[arg(long)]
    pub id: Option<String>,
    /// Failure domain of this DataServer, for example its rack; the replicas of a block are placed in different zones
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Address at which clients and other servers reach this DataServer [default: the IP of --listen, or
    /// localhost, and the port]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// IP address to listen on, with or without the port [default: loopback, or all addresses if --advertise names another host]
    #[arg(long, value_name = "IP")]
    pub listen: Option<String>,
    /// Addresses of the MetaServers to report to [default: those registered in etcd]
    #[arg(long, value_name = "HOST:PORT[,…]", required_unless_present = "etcd")]
    pub metaserver: Option<String>,
    /// Addresses of etcd, to register there and to find the MetaServers
    #[arg(long, value_name = "HOST:PORT[,…]")]
    pub etcd: Option<String>,
    /// Prefix of this DataServer's key in etcd
    #[arg(long, value_name = "KEY", default_value = DATA_SERVERS)]
    pub etcd_prefix: String,
    /// Time between two heartbeats to the leader, such as 500ms or 5s
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_duration)]
    pub heartbeat_interval: Duration,
    /// The options for scrubbing, reserved space and concurrency.
    #[command(flatten)]
    pub tuning: Tuning,
    /// The encryption of connections.
    #[command(flatten)]
    pub security: security::Arguments,
    /// The networks that need no certificate.
    #[command(flatten)]
    pub trusted: trusted::Arguments,
    /// The encryption of the data directory.
    #[command(flatten)]
    pub encryption: at_rest::Arguments,
    /// Networks from which old clients may connect without TLS, such as 10.1.0.0/16; they use a separate port, 2,000
    /// above --port. The other DataServers must be in these networks, too
    #[arg(long, value_name = "NETWORK[,…]", value_delimiter = ',', value_parser = parse_network)]
    pub legacy_networks: Vec<IpNet>,
    /// HTTP port for /metrics, /live and /ready; 0 turns it off [default: 3,000 above --port]
    #[arg(long, value_name = "PORT")]
    pub monitoring_port: Option<u16>,
    /// Rejoin this cluster after the DataServer has switched to another restored cluster by mistake; the DataServer's
    /// log shows the id to use
    #[arg(long, value_name = "CLUSTER")]
    pub return_to: Option<String>,
    /// Log level (error, warn, info, debug, trace), or directives as in RUST_LOG
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub log_level: String,
    /// File that receives the log in addition to stderr; it is appended to
    #[arg(long, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
    /// File for the audit log, which records each rejected connection and ticket; the file is rotated
    #[arg(long, value_name = "FILE")]
    pub record: Option<PathBuf>,
}

/// The validated settings.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The DataServer's id. If `None`, the id is read from the data directory, or generated at the first start.
    pub id: Option<String>,
    /// The failure domain, for example a rack, or an empty string for none.
    pub zone: String,
    /// The listen address. Port 0 chooses a free port.
    pub listen: SocketAddr,
    /// The advertised address, as `host:port`. If `None`, the listen address is advertised.
    pub advertise: Option<String>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The id of a cluster epoch that the data directory has left and should rejoin (`--return-to`).
    pub return_to: Option<String>,
    /// The encryption at rest of the data directory.
    pub at_rest: AtRest,
    /// The addresses of the MetaServers. If the list is empty, they are discovered through etcd.
    pub metaservers: Vec<String>,
    /// The addresses of etcd. If the list is empty, etcd is not used.
    pub etcd: Vec<String>,
    /// The prefix of the key in etcd, with the slash at its end.
    pub etcd_prefix: String,
    /// How connections are secured.
    pub security: security::Settings,
    /// The networks that may access all blocks without a certificate, unless TLS is required.
    pub trusted_networks: Vec<IpNet>,
    /// The networks from which old clients may connect. If the list is empty, no port is opened for old clients.
    pub legacy_networks: Vec<IpNet>,
    /// The path of the audit log, which records rejected connections and tickets.
    pub record: Option<PathBuf>,
    /// The time between two heartbeats.
    pub heartbeat_interval: Duration,
    /// The time between two checks for changed block files.
    pub rescan_interval: Duration,
    /// The read rate of the scrubber in bytes per second; 0 disables it.
    pub scrub_rate: u64,
    /// The minimum time between the starts of two scrubber passes.
    pub scrub_interval: Duration,
    /// The disk space to keep free, in bytes, or `None` for the default of [`super::block_store::space`].
    pub reserved_space: Option<u64>,
    /// The maximum number of concurrent copies from other DataServers.
    pub max_copies: usize,
    /// The maximum number of concurrent writes. Further ones are refused.
    pub max_writes: usize,
    /// The HTTP port for monitoring; see [`minfs_daemon::monitoring::listen`].
    pub monitoring_port: Option<u16>,
    /// A sender or receiver of block data has failed when it makes no progress for this time.
    pub stall_timeout: Duration,
    /// How long a clean stop waits for running requests.
    pub stop_timeout: Duration,
}

impl Settings {
    /// The default settings, on a free port of the loopback interface and without monitoring.
    pub fn new(data_dir: impl Into<PathBuf>, metaservers: Vec<String>) -> Settings {
        Settings {
            id: None,
            zone: String::new(),
            listen: SocketAddr::new(minfs_proto::transport::address::localhost(), 0),
            advertise: None,
            data_dir: data_dir.into(),
            return_to: None,
            at_rest: AtRest::default(),
            metaservers,
            etcd: Vec::new(),
            etcd_prefix: DATA_SERVERS.to_owned(),
            security: security::Settings::default(),
            trusted_networks: Vec::new(),
            legacy_networks: Vec::new(),
            record: None,
            heartbeat_interval: Duration::from_secs(5),
            rescan_interval: Duration::from_secs(30),
            scrub_rate: 8 << 20,
            scrub_interval: Duration::from_hours(24),
            reserved_space: None,
            max_copies: 4,
            max_writes: 256,
            monitoring_port: Some(0),
            stall_timeout: Duration::from_secs(10),
            stop_timeout: Duration::from_secs(10),
        }
    }

    /// Returns these settings with the values from `tuning` applied.
    pub fn tuned(self, tuning: Tuning) -> Settings {
        Settings {
            rescan_interval: tuning.rescan_interval,
            scrub_rate: tuning.scrub_rate,
            scrub_interval: tuning.scrub_interval,
            reserved_space: tuning.reserved_space,
            max_copies: tuning.max_copies.into(),
            max_writes: tuning.max_writes.into(),
            ..self
        }
    }
}

/// An invalid command line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{argument}: {what}")]
pub struct UsageError {
    argument: &'static str,
    what: String,
}

impl Arguments {
    /// Validates the arguments. Also returns the logging settings.
    ///
    /// # Errors
    /// Fails with a description of the first invalid argument.
    pub fn settings(self) -> Result<(Settings, Logging), UsageError> {
        let wrong = |argument| move |what: String| UsageError { argument, what };
        let list = |argument, text: Option<&str>, port| match text {
            Some(text) => find_servers(text, port).map_err(wrong(argument)),
            None => Ok(Vec::new()),
        };
        if let Some(id) = &self.id {
            parse_id(id).map_err(wrong("--id"))?;
        }
        if let Some(zone) = &self.zone {
            parse_id(zone).map_err(wrong("--zone"))?;
        }
        let listen = self.listen.as_deref().map(listened).transpose();
        let (listen_ip, listen_port) = listen.map_err(wrong("--listen"))?.unzip();
        let port = match (self.port, listen_port.flatten()) {
            (Some(port), Some(other)) if port != other => {
                return Err(wrong("--listen")(format!(
                    "has the port {other}, and --port is {port}"
                )));
            }
            (port, other) => port.or(other),
        };
        let advertise = self.advertise.as_deref().map(|text| advertised(text, port));
        let advertise = advertise.transpose().map_err(wrong("--advertise"))?;
        let advertised = advertise.as_deref().and_then(HostPort::split);
        if !self.etcd_prefix.starts_with('/') || !self.etcd_prefix.ends_with('/') {
            let what = format!("must begin and end with a slash, is `{}`", self.etcd_prefix);
            return Err(wrong("--etcd-prefix")(what));
        }
        let ip = listen_ip
            .or(advertised.map(|address| address.listen_ip()))
            .unwrap_or_else(minfs_proto::transport::address::localhost);
        let port = port
            .or(advertised.map(|address| address.port))
            .unwrap_or(addresses::DATA_SERVER);
        if ip.is_unspecified() && self.advertise.is_none() {
            let what = "needed when --listen takes all addresses".to_owned();
            return Err(wrong("--advertise")(what));
        }
        minfs_daemon::observability::logging::check(&self.log_level).map_err(wrong("--log-level"))?;
        let security = self.security.settings(&security::Environment::read());
        let logging = Logging {
            level: self.log_level,
            file: self.log_file,
            stderr: true,
        };
        let settings = Settings {
            id: self.id,
            return_to: self.return_to,
            zone: self.zone.unwrap_or_default(),
            listen: SocketAddr::new(ip, port),
            advertise,
            metaservers: list("--metaserver", self.metaserver.as_deref(), addresses::META_SERVER)?,
            etcd: list("--etcd", self.etcd.as_deref(), addresses::ETCD)?,
            etcd_prefix: self.etcd_prefix,
            security: security.map_err(wrong("--tls"))?,
            trusted_networks: self.trusted.networks().unwrap_or_default(),
            legacy_networks: self.legacy_networks,
            record: self.record,
            heartbeat_interval: self.heartbeat_interval,
            monitoring_port: self.monitoring_port,
            ..Settings::new(self.data_dir, Vec::new()).tuned(self.tuning)
        };
        Ok((settings, logging))
    }
}

/// Parses the value of `--advertise`. If it contains no port, the listening `port` is used, or else the default port.
fn advertised(text: &str, port: Option<u16>) -> Result<String, String> {
    let addr = parse_server(text, port.unwrap_or(addresses::DATA_SERVER))?;
    match HostPort::split(&addr).filter(HostPort::is_unspecified) {
        Some(address) => Err(format!("others cannot reach this server at {}", address.host)),
        None => Ok(addr),
    }
}

/// Parses `--listen`: the IP address, and the port if it has one.
fn listened(text: &str) -> Result<(IpAddr, Option<u16>), String> {
    // Try a bare IP address first, so that the last group of an IPv6 address is not mistaken for a port.
    if let Ok(ip) = text.parse() {
        return Ok((ip, None));
    }
    let found = parse_listen(text, 0)?.to_socket_addrs();
    let ips = found
        .map_err(|error| format!("`{text}`: {error}"))?
        .map(|address| address.ip());
    let ip = ips.min().ok_or_else(|| format!("`{text}` has no IP address"))?;
    Ok((ip, Typed::parse(text)?.port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Settings, String> {
        let arguments = Arguments::try_parse_from(format!("dataserver {line}").split_whitespace());
        let arguments = arguments.map_err(|error| error.to_string())?;
        let settings = arguments.settings().map_err(|error| error.to_string())?;
        Ok(settings.0)
    }

    #[test]
    fn omitted_settings_have_defaults() {
        let settings = parse("--data-dir /d --metaserver a:1,b:2").unwrap();
        assert_eq!(settings.listen, "127.0.0.1:8001".parse().unwrap());
        assert_eq!(settings.metaservers, ["a:1", "b:2"]);
        assert_eq!(settings.heartbeat_interval, Duration::from_secs(5));
        assert_eq!((settings.reserved_space, settings.scrub_rate), (None, 8 << 20));
        assert_eq!((settings.id, settings.advertise), (None, None));
        assert_eq!(settings.monitoring_port, None);
        let settings = parse(
            "--data-dir /d --etcd e:1 --port 7 --id x --heartbeat-interval 500ms --reserved-space 2GiB \
             --scrub-rate 0 --max-copies 9",
        )
        .unwrap();
        assert_eq!((settings.listen.port(), settings.id.as_deref()), (7, Some("x")));
        assert_eq!(settings.heartbeat_interval, Duration::from_millis(500));
        assert_eq!(settings.reserved_space, Some(2 << 30));
        assert_eq!((settings.scrub_rate, settings.max_copies), (0, 9));
    }

    #[test]
    fn the_listen_address_follows_from_the_advertised_address() {
        let listen = |more: &str| {
            let settings = parse(&format!("--data-dir /d --etcd e:1 {more}")).unwrap();
            settings.listen.ip().to_string()
        };
        assert_eq!(listen("--advertise localhost:9"), "127.0.0.1");
        assert_eq!(listen("--advertise 127.0.0.1:9"), "127.0.0.1");
        assert_eq!(listen("--advertise 127.0.0.21:9"), "127.0.0.21");
        assert_eq!(listen("--advertise [::1]:9"), "::1");
        assert_eq!(listen("--advertise [fd00::7]:9"), "::");
        assert_eq!(listen("--advertise ds-1.local:9"), "::");
        assert_eq!(listen("--advertise ds-1:9 --listen 10.0.0.1"), "10.0.0.1");
    }

    #[test]
    fn addresses_sizes_and_paths_have_the_common_forms() {
        let line = "--data-dir=~/d --metaserver m1,http://m2:1/ --etcd localhost --advertise ds1 --listen :8002 --scrub-rate 1.5m/s";
        let settings = parse(line).unwrap();
        assert_eq!(settings.data_dir, std::env::home_dir().unwrap().join("d"));
        assert_eq!(settings.metaservers, ["m1:9090", "m2:1"]);
        assert_eq!(settings.etcd, ["localhost:2379"]);
        assert_eq!(settings.advertise.as_deref(), Some("ds1:8002"));
        assert_eq!(settings.listen, "[::]:8002".parse().unwrap());
        assert_eq!(settings.scrub_rate, 3 << 19);
    }

    #[test]
    fn the_port_defaults_to_the_advertised_port() {
        let port = |more: &str| {
            let settings = parse(&format!("--data-dir /d --etcd e:1 {more}")).unwrap();
            settings.listen.port()
        };
        assert_eq!(port("--advertise ds-1:9001"), 9001);
        assert_eq!(port("--advertise ds-1:9001 --port 8001"), 8001);
        assert_eq!(port(""), 8001);
    }

    #[test]
    fn an_error_names_the_invalid_argument() {
        for (line, named) in [
            ("--metaserver a:1", "--data-dir"),
            ("--data-dir /d", "--metaserver"),
            ("--data-dir /d --metaserver a:b", "--metaserver: not an address"),
            ("--data-dir /d --etcd ,", "--etcd: not an address"),
            ("--data-dir /d --etcd e:1 --id a/b", "--id: must be 1 to 64"),
            ("--data-dir /d --etcd e:1 --zone a/b", "--zone: must be 1 to 64"),
            (
                "--data-dir /d --etcd e:1 --advertise 0.0.0.0:1",
                "--advertise: others cannot",
            ),
            (
                "--data-dir /d --etcd e:1 --advertise a:1,b:1",
                "--advertise: not an address",
            ),
            ("--data-dir /d --etcd e:1 --listen 0.0.0.0", "--advertise: needed"),
            (
                "--data-dir /d --etcd e:1 --etcd-prefix x",
                "--etcd-prefix: must begin",
            ),
            (
                "--data-dir /d --etcd e:1 --heartbeat-interval 0s",
                "--heartbeat-interval",
            ),
            (
                "--data-dir /d --etcd e:1 --rescan-interval soon",
                "--rescan-interval",
            ),
            (
                "--data-dir /d --etcd e:1 --reserved-space 1,5GB",
                "--reserved-space",
            ),
            (
                "--data-dir /d --etcd e:1 --listen 1 --port 2",
                "--listen: has the port 1",
            ),
            ("--data-dir /d --etcd e:1 --scrub-rate 1.5", "--scrub-rate"),
            ("--data-dir /d --etcd e:1 --max-copies 0", "--max-copies"),
            ("--data-dir /d --etcd e:1 --log-level inof", "--log-level: `inof`"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(named), "{line}: {error}");
        }
    }
}
