//! The `dataserver` program: `dataserver --port 8001 --data-dir DIR --metaserver HOST:PORT[,…]`. This file handles
//! startup and signals; the server is in the crate `minfs_dataserver`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use minfs_daemon::at_rest;
use minfs_daemon::host::signals::StopSignals;
use minfs_dataserver::{Arguments, DataServer, Settings};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The maximum number of threads for blocking disk I/O. Each has a stack of 2 MiB.
const DISK_THREADS: usize = 64;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    minfs_daemon::disk::private::set_umask();
    let encryption = arguments.encryption.clone();
    // Check the encryption key before opening the log file, which may be inside the data directory. A start with a
    // wrong key must change nothing there.
    if let Err(error) = encryption.unlock(&arguments.data_dir) {
        eprintln!("dataserver: {error}");
        let is_bad_key = matches!(error, at_rest::Error::Key(_));
        return ExitCode::from(if is_bad_key { 2 } else { 1 });
    }
    // Raise the limit of open files, because the DataServer keeps every pack file open.
    minfs_daemon::connections::allow_open_files();
    let settings = match settings(arguments) {
        Ok(settings) => settings,
        Err(error) => {
            eprintln!("dataserver: {error}");
            return ExitCode::from(2);
        }
    };
    if let Some(note) = minfs::profile::NOT_OPTIMIZED {
        log::info!("{note}");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .max_blocking_threads(DISK_THREADS)
        .enable_all()
        .build();
    match runtime {
        Ok(runtime) => {
            let exit = runtime.block_on(serve(settings, &encryption));
            // Limit the wait at shutdown, because a pending DNS lookup can block a thread for much longer.
            runtime.shutdown_timeout(Duration::from_secs(2));
            exit
        }
        Err(error) => {
            log::error!("cannot start threads: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Reads the settings and starts logging. Errors go to the terminal, because there is no log yet.
fn settings(arguments: Arguments) -> Result<Settings, Box<dyn std::error::Error>> {
    let (settings, logging) = arguments.settings()?;
    minfs_daemon::observability::logging::init(&logging)?;
    Ok(settings)
}

/// Opens the data directory, which may be encrypted, and starts the server there.
async fn start(
    mut settings: Settings,
    encryption: at_rest::Arguments,
) -> Result<DataServer, Box<dyn std::error::Error>> {
    let dir = settings.data_dir.clone();
    let opened = tokio::task::spawn_blocking(move || encryption.open(&dir)).await??;
    opened.warnings.iter().for_each(|warning| log::warn!("{warning}"));
    (settings.data_dir, settings.at_rest) = (opened.data, opened.at_rest);
    Ok(DataServer::start(settings).await?)
}

async fn serve(settings: Settings, encryption: &at_rest::Arguments) -> ExitCode {
    let Ok(mut signals) = StopSignals::listen() else {
        log::error!("cannot listen for signals");
        return ExitCode::FAILURE;
    };
    loop {
        // Handle signals during the start too: a DataServer with a new address waits there until its former address is
        // unused.
        let started = tokio::select! {
            started = start(settings.clone(), encryption.clone()) => started,
            _ = signals.next() => return ExitCode::SUCCESS,
        };
        let mut server = match started {
            Ok(server) => server,
            Err(error) => {
                log::error!("the DataServer cannot start: {error}");
                return ExitCode::FAILURE;
            }
        };
        let disk_mounted = server.disk_mounted();
        let starts_again = tokio::select! {
            _ = signals.next() => false,
            () = disk_mounted => true,
            error = server.failed() => {
                log::error!("{error}");
                return ExitCode::FAILURE;
            }
        };
        server.stop().await;
        if !starts_again {
            return ExitCode::SUCCESS;
        }
        log::warn!(
            "a disk was mounted on {}: starting again",
            settings.data_dir.display()
        );
    }
}
