//! The signals that ask a program to stop.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listeners for SIGINT and SIGTERM. They stay registered, so a signal between two calls of `next` is not lost.
pub struct StopSignals(Signal, Signal);

impl StopSignals {
    /// Registers the listeners.
    ///
    /// # Errors
    /// Fails if the operating system refuses a handler.
    pub fn listen() -> std::io::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self(interrupt, signal(SignalKind::terminate())?))
    }

    /// Waits for the next signal, and returns its kind.
    pub async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.0.recv() => SignalKind::interrupt(),
            _ = self.1.recv() => SignalKind::terminate(),
        }
    }
}
