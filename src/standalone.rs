//! All servers in one process: `minfs server --data DIR`.
//!
//! [`run`] is the whole program. The MetaServer has a thread of its own for its actors, as in `metaserver`. The DataServer
//! and the S3 gateway share the threads of another runtime.
//!
//! The data directory has everything: `config.yaml`, `meta/`, `blocks/`, `security/`, `credentials` and `minfs.log`. The first start
//! writes `config.yaml`. With it, `metaserver` starts the same MetaServer alone, so the directory can become the first node
//! of a cluster (`docs/standalone.md`).
//!
//! Invariant: unless `security.open_to_all` is set, only the account that runs it and root get files without a key or a token.

use std::error::Error;
use std::io::{self, Write};
use std::net::{self, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use minfs_cli::ServerArguments;
use minfs_client::{Client, Options, Source};
use minfs_daemon::logging::{self, Logging};
use minfs_daemon::{durable, private};
use minfs_dataserver::DataServer;
use minfs_proto::address::HostPort;
use minfs_s3::keys::VARIABLES;
use minfs_s3::{ClusterKeys, OneKey};
use minfs_security::Secrets;
use minfs_security::accounts::Owner;
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::config::{Config, NodeSettings, Overrides};
use crate::domain::access::ADMIN;
use crate::node::Node;

mod credentials;

use self::credentials::{Credentials, write_private};

/// The port for clients is the first free one from here on. The other servers have their ports at these distances.
const FIRST_PORT: u16 = 9090;
const RAFT_OFFSET: u16 = 1000;
const BLOCKS_OFFSET: u16 = 1089;

/// What the data directory has.
const ENTRIES: [&str; 7] = [
    "lock",
    "config.yaml",
    "meta",
    "blocks",
    "security",
    "credentials",
    "minfs.log",
];

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// Runs all servers until the process gets SIGINT or SIGTERM, or until one of them fails. Prints where they are.
pub fn run(arguments: ServerArguments) -> ExitCode {
    match start(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("minfs server: {error}");
            ExitCode::FAILURE
        }
    }
}

fn start(arguments: &ServerArguments) -> Result<()> {
    private::set_umask();
    let dir = std::path::absolute(&arguments.data)?;
    durable::create_dir_all(&dir)?;
    // The second one to start must not touch the settings.
    let _lock = durable::lock_directory(&dir)?;
    let (mut settings, warnings) = settings(&dir)?;
    logging::init(&Logging {
        level: settings.config.logging.level.clone(),
        file: settings.config.logging.file.clone(),
        stderr: false,
    })?;
    for warning in warnings {
        log::warn!("{warning}");
        // The log is in a file that few read.
        eprintln!("minfs server: warning: {warning}");
    }
    private::close_data_directory(&dir, &ENTRIES);
    match settings.config.security.open_to_all {
        true => log::warn!(
            "every account of this machine can read, change and delete all files (security.open_to_all)"
        ),
        false => settings.owner = Some(Owner::of_this_process()?),
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(serve(arguments, &dir, settings))
}

/// Reads `config.yaml`. Writes it first, if it is missing. Also returns warnings about it.
fn settings(dir: &Path) -> Result<(NodeSettings, Vec<String>)> {
    let path = dir.join("config.yaml");
    if !path.try_exists()? {
        // Keys of users are encrypted with it. A start that was interrupted may have made it already.
        let secret = dir.join("security").join(Secrets::FILE);
        if !secret.try_exists()? {
            durable::create_dir_all(&dir.join("security"))?;
            write_private(&secret, &rand::random::<[u8; 32]>())?;
        }
        durable::replace_file(&path, first_config(dir)?.as_bytes())?;
    }
    let loaded = Config::load(&path)?;
    let data_dir = Some(dir.join("meta"));
    let settings = loaded.config.for_node(Overrides {
        data_dir,
        ..Overrides::default()
    })?;
    Ok((settings, loaded.warnings))
}

fn first_config(dir: &Path) -> Result<String> {
    let port = free_ports().ok_or("no port from 9090 to 9990 is free")?;
    let raft_port = port + RAFT_OFFSET;
    // JSON strings are YAML, too.
    let in_dir = |name| serde_json::to_string(&dir.join(name));
    let (data, log, security) = (in_dir("meta")?, in_dir("minfs.log")?, in_dir("security")?);
    Ok(format!(
        "\
# Written by the first start of `minfs server`. Change it as you like: the file config.yaml of the release describes all
# settings.
server: {{ grpc_port: {port} }}
database: {{ dir: {data} }}
cluster: {{ default_replication: 1 }}
etcd: {{ endpoints: [] }}
raft:
  peers:
    - {{ id: \"meta-{port}\", raft_addr: \"localhost:{raft_port}\", grpc_addr: \"localhost:{port}\" }}
logging: {{ file: {log} }}
security: {{ dir: {security} }}
"
    ))
}

/// The first port from [`FIRST_PORT`] on that is free, with the two that belong to it.
fn free_ports() -> Option<u16> {
    let is_free = |port| net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    (FIRST_PORT..FIRST_PORT + 900).find(|port| {
        [0, RAFT_OFFSET].iter().all(|offset| is_free(port + offset)) && is_free(port - BLOCKS_OFFSET)
    })
}

async fn serve(arguments: &ServerArguments, dir: &Path, settings: NodeSettings) -> Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let environment = VARIABLES.map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()));
    let credentials = Credentials::of(environment, dir)?;
    let s3 = listen(&arguments.s3).await?;
    let s3_address = s3.local_addr()?;
    let address = settings.peer.grpc_addr.clone();
    let owner = settings.owner;
    let port = HostPort::split(&address).map(|address| address.port);
    let blocks_port = port.map(|port| port.saturating_sub(BLOCKS_OFFSET));
    let _reserved = [port, blocks_port].map(|port| reserve_for_ipv6(&address, port?));
    let mut meta_server = MetaServer::start(settings).await?;
    let mut data_server = start_data_server(dir, &address, blocks_port, owner).await?;
    let client = Client::connect(Source::servers(&address)?, Options::default()).await?;
    wait_until_writable(&client).await?;

    let (stop, stopped) = oneshot::channel::<()>();
    let key = OneKey::new(&credentials.access_key, &credentials.secret_key, ADMIN);
    let keys = ClusterKeys::new(&client, Some(key));
    let stopped = async {
        // Also ends when the sender is dropped.
        let _ = stopped.await;
    };
    let mut s3_settings = minfs_s3::Settings::default();
    s3_settings.domains.extend_from_slice(&arguments.domain);
    let gateway = minfs_s3::serve(s3, client, Arc::new(keys), s3_settings, stopped);
    let gateway = tokio::spawn(gateway);
    // A closed terminal does not end the servers.
    let _ = io::stdout().write_all(credentials.instructions(s3_address, &address).as_bytes());
    let ended = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        why = meta_server.failed() => Err(why),
        why = data_server.failed() => Err(why),
    };
    drop(stop);
    let _ = gateway.await;
    data_server.stop().await;
    meta_server.stop().await;
    ended.map_err(Into::into)
}

/// Listens on `host:port`, or on a port of this machine alone.
async fn listen(address: &str) -> Result<TcpListener> {
    let bound = match address.parse() {
        Ok(port) => TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await,
        Err(_) => TcpListener::bind(address).await,
    };
    Ok(bound.map_err(|error| format!("cannot listen on {address} (--s3): {error}"))?)
}

/// The servers at `localhost` listen on 127.0.0.1, but clients try `::1` first. While the returned socket is open, no other
/// account can listen there and get their requests.
fn reserve_for_ipv6(meta_server: &str, port: u16) -> Option<TcpSocket> {
    HostPort::split(meta_server).filter(|address| address.is_loopback() && address.ip().is_none())?;
    let socket = TcpSocket::new_v6().ok()?;
    if let Err(error) = socket.bind((Ipv6Addr::LOCALHOST, port).into())
        && error.kind() == io::ErrorKind::AddrInUse
    {
        log::warn!("another program uses [::1]:{port}: clients of localhost:{port} may reach that program");
    }
    Some(socket)
}

async fn start_data_server(
    dir: &Path,
    meta_server: &str,
    port: Option<u16>,
    owner: Option<Owner>,
) -> Result<DataServer> {
    let mut settings = minfs_dataserver::Settings::new(dir.join("blocks"), vec![meta_server.to_owned()]);
    settings.listen.set_port(port.unwrap_or(0));
    settings.monitoring_port = None;
    Ok(DataServer::start_for(settings, owner).await?)
}

/// Waits until the MetaServer knows a DataServer, so that the first write succeeds.
async fn wait_until_writable(client: &Client) -> Result<()> {
    while client.cluster_info().await?.data_server.is_empty() {
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// How long the start waits until the state has the newest format. Some requests are refused before that.
const UPGRADE_WITHIN: Duration = Duration::from_secs(3);

/// The MetaServer in its thread.
struct MetaServer {
    thread: JoinHandle<()>,
    stop: oneshot::Sender<()>,
    failed: oneshot::Receiver<String>,
}

impl MetaServer {
    async fn start(mut settings: NodeSettings) -> Result<MetaServer> {
        let (started, starting) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let (fail, failed) = oneshot::channel();
        let serve = async move {
            // It is a member of no other cluster.
            settings.config.raft.bootstrap_wait = Duration::ZERO;
            let mut node = match Node::start(settings, true).await {
                Ok(node) => node,
                Err(error) => return drop(started.send(Err(error))),
            };
            let removed = node.removed();
            let until = Instant::now() + UPGRADE_WITHIN;
            while !node.has_newest_format() && Instant::now() < until {
                sleep(Duration::from_millis(10)).await;
            }
            // If nobody waits any more, the process ends.
            let _ = started.send(Ok(()));
            let why = tokio::select! {
                _ = stopped => None,
                () = removed => Some("this MetaServer was removed from its cluster".to_owned()),
                error = node.failed() => Some(error.to_string()),
            };
            match why {
                Some(why) => drop(fail.send(why)),
                None => node.stop().await,
            }
        };
        let thread = thread::Builder::new().name("metaserver".to_owned());
        let thread = thread.spawn(move || actix_rt::System::new().block_on(serve))?;
        starting
            .await
            .map_err(|_| "the MetaServer ended during its start")??;
        Ok(MetaServer { thread, stop, failed })
    }

    /// Waits until it cannot go on, and says why.
    async fn failed(&mut self) -> String {
        let ended = |_| "the MetaServer ended".to_owned();
        (&mut self.failed).await.unwrap_or_else(ended)
    }

    async fn stop(self) {
        let _ = self.stop.send(());
        let thread = self.thread;
        let _ = tokio::task::spawn_blocking(move || thread.join()).await;
    }
}
