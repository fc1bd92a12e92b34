//! The main function of the program `metaserver`, as in `metaserver --config config.yaml --port 9090 --raft-port 10090
//! [--bootstrap]`.
//!
//! This code is in the library to save build time. Rust compiles a future in the crate that polls it, so in `src/bin/`
//! the whole node would be compiled a second time.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use minfs_daemon::at_rest;
use minfs_daemon::host::signals::StopSignals;
use minfs_daemon::observability::logging::{self, Logging};
use minfs_security::{Tls, settings as security};

use crate::config::arguments::{Arguments, Command, NodeArguments};
use crate::config::{self, Config, NodeSettings};
use crate::convert::Conversion;
use crate::node::recover::Remains;
use crate::node::restore::{Restoration, RestoreOptions};
use crate::node::{Node, NodeError};
use crate::profile::NOT_OPTIMIZED;
use crate::raft::identity::was_open;

/// The exit code when the disk is full: `EX_TEMPFAIL` of sysexits.h. After a restart the server waits until there is
/// space.
const DISK_FULL: u8 = 75;

/// Reads the command line, and runs a MetaServer or a maintenance command such as `recover`.
pub fn main() -> ExitCode {
    let Arguments {
        node,
        bootstrap,
        bootstrap_with_peers,
        check_config,
        command,
    } = Arguments::parse();
    minfs_daemon::disk::private::set_umask();
    let system = actix_rt::System::new();
    let done = match command {
        None if check_config => return print_settings(node),
        None => {
            let settings = match opened(node).and_then(start_logging) {
                Ok(settings) => settings,
                Err(error) => {
                    eprintln!("metaserver: {error}");
                    let is_of_disk = matches!(error.downcast_ref(), Some(at_rest::Error::Disk(_)));
                    return ExitCode::from(if is_of_disk { 1 } else { 2 });
                }
            };
            let bootstrap = bootstrap || bootstrap_with_peers && settings.config.raft.peers.len() > 1;
            let exit = system.block_on(serve(settings, bootstrap));
            // Leak the runtime, because dropping it would wait for DNS lookups, which may hang. The node has already
            // closed its files.
            std::mem::forget(system);
            return exit;
        }
        Some(Command::Recover {
            data_dir,
            security,
            encryption,
            yes,
        }) => (
            "recover",
            system.block_on(recover(&data_dir, &security, &encryption, yes)),
        ),
        Some(Command::Restore {
            node,
            yes,
            key_file,
            keep_dataservers,
            without_encryption,
            with_deleted_keys,
            backup,
        }) => match settings_for("restore", opened(node)) {
            Some(settings) => {
                let options = RestoreOptions {
                    key_file,
                    keeps_data_servers: keep_dataservers,
                    without_encryption,
                    with_deleted_keys,
                };
                (
                    "restore",
                    system.block_on(restore(settings, yes, &backup, options)),
                )
            }
            None => return ExitCode::from(2),
        },
        Some(Command::Convert {
            node,
            yes,
            without_majority,
            old,
        }) => match settings_for("convert", opened(node)) {
            Some(settings) => (
                "convert",
                system.block_on(convert(settings, yes, &old, without_majority)),
            ),
            None => return ExitCode::from(2),
        },
    };
    match done {
        (_, Ok(exit)) => exit,
        (command, Err(error)) => {
            eprintln!("metaserver {command}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The result of reading the configuration: the node's settings, and warnings to log.
type Read = Result<(NodeSettings, Vec<String>), Box<dyn std::error::Error>>;

fn settings(arguments: NodeArguments) -> Read {
    arguments.encryption.unlock_above(&arguments.config)?;
    let loaded = Config::load(&arguments.config)?;
    let mut settings = loaded.config.for_node(arguments.overrides)?;
    if let Some(networks) = arguments.trusted.networks() {
        settings.config.security.trusted_networks = networks;
    }
    let warnings = loaded.warnings.into_iter().chain(settings.warnings()).collect();
    Ok((settings, warnings))
}

/// Reads the settings, and opens the data directory, unlocking it if it is encrypted.
fn opened(arguments: NodeArguments) -> Read {
    let encryption = arguments.encryption.clone();
    let (mut settings, warnings) = settings(arguments)?;
    let opened = encryption.open(&settings.data_dir)?;
    (settings.data_dir, settings.at_rest) = (opened.data, opened.at_rest);
    Ok((settings, [warnings, opened.warnings].concat()))
}

/// Returns the settings for a maintenance command. Such a command has no log, so warnings and errors are printed to
/// stderr.
fn settings_for(command: &str, read: Read) -> Option<NodeSettings> {
    let read = read.inspect_err(|error| eprintln!("metaserver {command}: {error}"));
    let (settings, warnings) = read.ok()?;
    for warning in warnings {
        eprintln!("metaserver {command}: warning: {warning}");
    }
    Some(settings)
}

/// Implements `--check-config`, without writing any file.
fn print_settings(arguments: NodeArguments) -> ExitCode {
    let encryption = arguments.encryption.clone();
    let read = settings(arguments).and_then(|(settings, warnings)| {
        let data_dir = encryption.unlock(&settings.data_dir)?;
        settings.trusted(was_open(&data_dir))?;
        Ok((settings, warnings))
    });
    let Some(settings) = settings_for("--check-config", read) else {
        return ExitCode::from(2);
    };
    // A closed pipe is not an error here.
    let _ = writeln!(io::stdout(), "{settings}");
    match Tls::open(&settings.security()) {
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("metaserver --check-config: {error} (security.dir)");
            ExitCode::from(2)
        }
    }
}

fn start_logging(
    (settings, warnings): (NodeSettings, Vec<String>),
) -> Result<NodeSettings, Box<dyn std::error::Error>> {
    let config::Logging { level, file, .. } = settings.config.logging.clone();
    logging::init(&Logging {
        level,
        file,
        stderr: true,
    })?;
    if let Some(note) = NOT_OPTIMIZED {
        log::info!("{note}");
    }
    for warning in warnings {
        log::warn!("{warning}");
    }
    Ok(settings)
}

/// Asks the operator for confirmation, unless `yes` is set.
fn confirmed(yes: bool) -> io::Result<bool> {
    if yes {
        return Ok(true);
    }
    print!("\nGo on? Type yes: ");
    io::stdout().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    let confirmed = answer.trim() == "yes";
    if !confirmed {
        println!("nothing was changed");
    }
    Ok(confirmed)
}

/// Prints the operator's next steps after a recovery, a restore or a conversion.
fn cluster_began(cluster: impl std::fmt::Display) -> ExitCode {
    println!(
        "\nThis is cluster {cluster} now. Start this MetaServer. Then start the others with empty data directories."
    );
    ExitCode::SUCCESS
}

/// Runs `metaserver recover`: describes the surviving data, asks for confirmation, and makes this node the only voter.
async fn recover(
    data_dir: &Path,
    security: &security::Arguments,
    encryption: &at_rest::Arguments,
    yes: bool,
) -> io::Result<ExitCode> {
    let data_dir = &encryption.unlock(data_dir).map_err(io::Error::other)?;
    let security = security.settings(&security::Environment::read());
    let tls = Tls::open(&security.map_err(io::Error::other)?).map_err(io::Error::other)?;
    let remains = Remains::open(data_dir, &tls).await?;
    println!("{remains}");
    if !confirmed(yes)? {
        return Ok(ExitCode::FAILURE);
    }
    let cluster = remains.recover().await?;
    Ok(cluster_began(cluster))
}

/// Runs `metaserver restore`: describes the backup, asks for confirmation, and restores it into the data directory.
async fn restore(
    settings: NodeSettings,
    yes: bool,
    backup: &str,
    options: RestoreOptions,
) -> io::Result<ExitCode> {
    let restoration = Restoration::prepare(settings, backup, options).await?;
    println!("{restoration}");
    if !confirmed(yes)? {
        return Ok(ExitCode::FAILURE);
    }
    let last_step = restoration.last_step().await;
    let exit = cluster_began(restoration.run().await?);
    last_step.into_iter().for_each(|step| println!("{step}"));
    Ok(exit)
}

/// Runs `metaserver convert`: describes the old directories, asks for confirmation, and converts them.
async fn convert(
    settings: NodeSettings,
    yes: bool,
    old: &[PathBuf],
    without_majority: bool,
) -> io::Result<ExitCode> {
    let conversion = Conversion::prepare(settings, old, without_majority).await?;
    println!("{conversion}");
    if !confirmed(yes)? {
        return Ok(ExitCode::FAILURE);
    }
    Ok(cluster_began(conversion.run().await?))
}

fn failure(error: &NodeError) -> ExitCode {
    log::error!("{error}");
    match error {
        NodeError::DiskFull { .. } => ExitCode::from(DISK_FULL),
        NodeError::Data { source, .. } if source.kind() == ErrorKind::StorageFull => {
            ExitCode::from(DISK_FULL)
        }
        NodeError::Data { .. }
        | NodeError::Listen { .. }
        | NodeError::Monitoring(_)
        | NodeError::Record(_)
        | NodeError::Secrets(_)
        | NodeError::Threads(_)
        | NodeError::Tls(_)
        | NodeError::Trust(_)
        | NodeError::Raft(_)
        | NodeError::Fatal(_) => ExitCode::FAILURE,
    }
}

async fn serve(settings: NodeSettings, bootstrap: bool) -> ExitCode {
    let Ok(mut signals) = StopSignals::listen() else {
        log::error!("cannot listen for signals");
        return ExitCode::FAILURE;
    };
    // Handle signals during the start too, because the start may wait a long time for disk space.
    let started = tokio::select! {
        started = Node::start(settings, bootstrap) => started,
        _ = signals.next() => return ExitCode::SUCCESS,
    };
    let mut node = match started {
        Ok(node) => node,
        Err(error) => return failure(&error),
    };
    let removed = node.removed();
    tokio::select! {
        _ = signals.next() => {}
        () = removed => log::info!(
            "this node belongs to no cluster any more, so it stops. Its data directory can be deleted"
        ),
        error = node.failed() => return failure(&error),
    }
    node.stop().await;
    ExitCode::SUCCESS
}
