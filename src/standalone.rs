//! `minfs server --data DIR`: runs all servers of MinFS on one machine.
//!
//! The program `minfs` calls [`run`]. Begin with `serve_single`, which runs everything in one process for a single data
//! directory. The MetaServer's actors have their own thread, as in `metaserver`. The DataServer, the S3 gateway and the
//! console share a multi-threaded runtime. The main thread only waits for signals, so it can always react to them.
//!
//! - `directory` manages the data directory and its settings. The same settings work for `metaserver`, so the directory
//!   can become the first node of a cluster (`docs/guides/standalone.md`).
//! - `credentials` provides the server's own S3 key.
//! - `ports`, `meta_server` and `ready` choose the ports, start the MetaServer, and wait until the servers work.
//! - `restore` fills a new directory from a backup.
//! - `disk` watches the directory for failures, and keeps reserve space for a full disk.
//! - `frontends` starts the interfaces for users: the S3 gateway, the `console` and the `mount`.
//! - `network` and `relay` provide the certificates and the port for other machines.
//! - `disks` runs a server with several data directories, with one child process for each.
//!
//! Invariants: unless `security.open_to_all` is set, only root and the account that runs the server can access files
//! without a key or token. With a single directory, the process exits and prints the reason if any of its servers
//! fails.

use std::error::Error;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use minfs_cli::{ServerArguments, Startup};
use minfs_client::{Client, Options, Source};
use minfs_daemon::disk::private;
use minfs_daemon::host::signals::StopSignals;
use minfs_daemon::observability::logging::{self, Logging, LoggingError};
use minfs_daemon::settings::tuning::Tuning;
use minfs_dataserver::DataServer;
use minfs_proto::admin::Condition;
use minfs_security::callers::accounts::Owner;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::config::{Database, NodeSettings, Peer};

mod console;
mod credentials;
mod directory;
mod disk;
mod disks;
mod frontends;
mod meta_server;
mod minio;
mod mount;
mod network;
mod ports;
mod ready;
mod relay;
mod restore;

use self::credentials::Credentials;
use self::directory::{Directory, Inherited};
use self::disk::{Reserve, Watch};
use self::frontends::{Backend, Frontends};
use self::meta_server::MetaServer;
use self::ready::Servers;
use self::relay::Targets;
use self::restore::Restore;

/// How long running S3 requests and the mount's last writes may continue after a stop signal.
const REQUESTS_END_WITHIN: Duration = Duration::from_secs(5);
/// The time limit for the whole shutdown. Container runtimes kill the process after 10 s.
const STOP_WITHIN: Duration = Duration::from_secs(9);

/// The start of a hint in the MetaServer's error messages. The hint is cut off, because it does not apply to a server
/// without peers.
const REFILL: &str = "; to refill this node from its peers";

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// Runs all servers and prints their addresses. Returns on SIGINT or SIGTERM, or when one of the servers fails.
pub fn run(arguments: ServerArguments) -> ExitCode {
    private::set_umask();
    let runtime = Builder::new_current_thread().enable_all().build();
    let ended = runtime.map(|runtime| runtime.block_on(supervise(arguments)));
    match ended.unwrap_or_else(|error| Err(error.into())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let error = error.to_string();
            say(error.split(REFILL).next().unwrap_or_default());
            ExitCode::FAILURE
        }
    }
}

/// Prints a message for the operator on stderr, and also logs it. The log alone is not enough, because it goes to a
/// file that is rarely read.
fn say(message: &str) {
    // Ignore write errors, so that a closed terminal does not stop the servers.
    let _ = writeln!(io::stderr(), "minfs server: {message}");
    log::warn!("{message}");
}

/// Runs the servers on other threads, and waits until they end or a signal arrives. It may return before the servers
/// have stopped cleanly, which loses no stored data.
async fn supervise(arguments: ServerArguments) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let (stop, stopped) = oneshot::channel();
    let (end, mut ended) = oneshot::channel();
    let is_ready = Arc::new(AtomicBool::new(false));
    let ready = is_ready.clone();
    let runtime = Builder::new_multi_thread().enable_all().build()?;
    std::thread::Builder::new()
        .name("servers".to_owned())
        .spawn(move || {
            let _ = end.send(runtime.block_on(serve(&arguments, &ready, stopped)));
            runtime.shutdown_background();
        })?;
    tokio::select! {
        ended = &mut ended => return ended?,
        _ = signals.next() => {}
    }
    if !is_ready.load(Ordering::SeqCst) {
        return Ok(());
    }
    drop(stop);
    tokio::select! {
        ended = ended => ended?,
        _ = signals.next() => Ok(()),
        () = sleep(STOP_WITHIN) => Ok(()),
    }
}

/// Reads the settings of a data directory, and starts logging. If the directory is one of several disks, `own` is its
/// MetaServer's name and addresses.
fn open(dir: &Directory, own: Option<Peer>) -> Result<NodeSettings> {
    let reserve = Reserve::of(&dir.path);
    reserve.make_room()?;
    let is_single = own.is_none();
    let (mut settings, warnings) = dir.settings(own)?;
    if is_single {
        dir.check_owner(&settings)?;
    }
    let log = Logging {
        level: settings.config.logging.level.clone(),
        file: settings.config.logging.file.clone(),
        stderr: false,
    };
    match logging::init(&log) {
        Err(error @ LoggingError::File { .. }) => {
            say(&format!(
                "warning: {error}. The log goes to the standard error until the next start"
            ));
            logging::init(&Logging { file: None, ..log })?;
        }
        begun => begun?,
    }
    for warning in warnings.iter().filter(|_| is_single).chain(&dir.warnings) {
        say(&format!("warning: {warning}"));
    }
    dir.close_to_others();
    settings.owner = owner_by(&settings)?;
    let min_free = &mut settings.config.database.min_free_space;
    if *min_free == Database::default().min_free_space {
        *min_free = reserve.min_free_space(*min_free)?;
    }
    Ok(settings)
}

/// Returns the Unix account that may connect without a token, or `None` if every account may.
fn owner_by(settings: &NodeSettings) -> Result<Option<Owner>> {
    if !settings.config.security.trusted_networks.is_empty() {
        let why = "security.trusted_networks is a setting of `metaserver`: remove it from config.yaml. `minfs server` admits \
                   other machines with --network";
        return Err(why.into());
    }
    if settings.config.security.open_to_all {
        log::warn!(
            "every account of this machine can read, change and delete all files (security.open_to_all)"
        );
        return Ok(None);
    }
    Ok(Some(Owner::of_this_process()?))
}

async fn serve(
    arguments: &ServerArguments,
    is_ready: &AtomicBool,
    stop: oneshot::Receiver<()>,
) -> Result<()> {
    arguments.endpoint()?;
    let paths = arguments.directories()?;
    let encryption = &arguments.encryption;
    if let ([path], true) = (&*paths, arguments.as_disk) {
        return disks::serve_one((path, encryption), is_ready, stop).await;
    }
    paths.iter().try_for_each(|path| minio::check_directory(path))?;
    minio::name_ignored_variables();
    // Read the files of options such as `--apply` and `--sign-on` first, so that an invalid file does not leave a
    // half-initialized data directory behind.
    let startup = arguments.startup()?;
    let inherited = Restore::prepare(arguments, &paths).await?;
    match &*paths {
        // Lock the directory first, so that a second server on the same directory fails before it touches the settings.
        [path] if disks::is_single(path, encryption).await? => {
            serve_single(
                arguments,
                startup,
                Directory::lock(path, encryption)?,
                &inherited,
                is_ready,
                stop,
            )
            .await
        }
        _ => disks::serve(arguments, startup, paths, &inherited, is_ready, stop).await,
    }
}

/// Runs the server with a single data directory. If an existing directory lacks a part such as `meta/` or `blocks/`,
/// fails without recreating that part. A new directory adopts what is `inherited` from the backup being restored.
async fn serve_single(
    arguments: &ServerArguments,
    startup: Startup,
    dir: Directory,
    inherited: &Inherited,
    is_ready: &AtomicBool,
    stop: oneshot::Receiver<()>,
) -> Result<()> {
    let restore = Restore::begin(arguments, &dir).await?;
    let environment = Credentials::from_environment()?;
    dir.check_parts(environment.is_none())?;
    dir.adopt(inherited)?;
    let settings = open(&dir, None)?;
    let credentials = Credentials::of(environment, &dir.path)?;
    let address = &settings.peer.grpc_addr;
    let _reserved = ports::reserve_for_servers(address)?;
    let frontends = Frontends::listen(arguments, startup, &settings, credentials).await?;
    if let Some(restore) = &restore {
        restore.make_state(&dir, &settings).await?;
    }
    let mut meta_server = MetaServer::start(settings.clone(), true).await?;
    // Clients can store files before the server is ready, and a signal can end it at any point until then.
    dir.record_parts()?;
    Reserve::of(&dir.path).refill()?;
    let client = Client::connect(Source::servers(address)?, Options::default()).await?;
    let servers = Servers {
        client: &client,
        settings: &settings,
        state: meta_server.state.clone(),
        proposer: meta_server.proposer.clone(),
    };
    let mut data_server = tokio::select! {
        biased;
        why = meta_server.failed() => return Err(why.into()),
        started = start_data_server(&dir, &servers, arguments.tuning) => started?,
    };
    dir.record_parts()?;
    if let Some(restore) = restore {
        restore.fill(&dir, &client).await?;
    }
    let watch = Watch::begin(&dir.path);
    let store = data_server.store().clone();
    let is_full = servers.check_disk(&store, false).await?;

    let names = [settings.name.clone(), data_server.id().to_owned()];
    let of_disks = || Condition {
        directories: names
            .clone()
            .map(|name| (name, dir.top.display().to_string()))
            .into(),
        ..Condition::default()
    };
    client.call_directly(meta_server.local.clone());
    let client = client.with_local(data_server.shortcut());
    let until = async {
        tokio::select! {
            biased;
            _ = stop => Ok(()),
            why = spawn_blocking(|| watch.run()) => Err(why?.into()),
            why = meta_server.failed() => Err(why.into()),
            why = data_server.failed() => Err(why.into()),
            why = servers.watch_disk(&store, is_full) => Err(why),
        }
    };
    let targets = Targets {
        meta_servers: vec![address.clone()],
        data_servers: vec![format!(
            "localhost:{}",
            minfs_daemon::settings::addresses::data_port_beside(address)
        )],
    };
    let backend = Backend {
        client: &client,
        servers: address,
        directories: std::slice::from_ref(&dir.top),
        condition: &of_disks,
        targets: Box::new(move || targets.clone()),
    };
    // On failure, `?` deliberately skips the clean shutdown below, because nothing more should be written.
    let unmounted = frontends.serve(backend, is_ready, until).await?;
    data_server.stop().await;
    meta_server.stop().await;
    unmounted
}

/// Waits for the MetaServer, checks that the stored blocks match the metadata, and starts the DataServer. Returns once
/// the DataServer accepts blocks.
async fn start_data_server(dir: &Directory, servers: &Servers<'_>, tuning: Tuning) -> Result<DataServer> {
    servers.wait_for_meta_server().await?;
    dir.check_blocks(&servers.state)?;
    servers.check_keys()?;
    servers.accept_older_state(dir).await?;
    let meta_server = &servers.settings.peer.grpc_addr;
    let settings = data_server_settings(dir, meta_server, vec![meta_server.clone()]).tuned(tuning);
    let port = settings.listen.port();
    servers
        .record_address(&dir.data_server_id()?, format!("localhost:{port}"))
        .await?;
    let data_server = DataServer::start_for(settings, servers.settings.owner).await?;
    servers.wait_for_data_server(data_server.id(), dir).await?;
    Ok(data_server)
}

/// Returns the settings of the DataServer in `dir`. Its port is derived from the MetaServer address `beside`.
fn data_server_settings(
    dir: &Directory,
    beside: &str,
    meta_servers: Vec<String>,
) -> minfs_dataserver::Settings {
    let mut settings = minfs_dataserver::Settings::new(dir.path.join("blocks"), meta_servers);
    settings
        .listen
        .set_port(minfs_daemon::settings::addresses::data_port_beside(beside));
    settings.monitoring_port = None;
    settings.at_rest = dir.at_rest.clone();
    settings.stop_timeout = (STOP_WITHIN - REQUESTS_END_WITHIN) / 2;
    settings
}
