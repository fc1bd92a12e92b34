//! Starts and ends a benchmark: it runs on one thread, and an interrupted benchmark leaves no processes behind.

use std::process::ExitCode;

use tokio::signal::unix::{SignalKind, signal};

/// The benchmark uses the servers' allocator, because the client accounts for half of the measured time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs `measure`, and prints an error if it fails. An interruption drops `measure`, which ends its child processes.
pub fn run(measure: impl Future<Output = Result<(), String>>) -> ExitCode {
    // `cargo test --all-targets` also runs this program, but must not start a measurement.
    if !std::env::args().any(|argument| argument == "--bench") {
        return ExitCode::SUCCESS;
    }
    let runtime = tokio::runtime::LocalRuntime::new().unwrap();
    match runtime.block_on(until_interrupted(measure)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn until_interrupted(measure: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    tokio::select! {
        ended = measure => ended,
        _ = interrupt.recv() => Err("interrupted".to_owned()),
        _ = terminate.recv() => Err("terminated".to_owned()),
    }
}
