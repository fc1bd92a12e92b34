//! Distinguishes a hanging DataServer from a slow DataServer. The client uses this module, and so do DataServers that
//! forward blocks.
//!
//! The duration of a transfer does not show the difference. So a waiting writer sends gRPC health checks on a separate
//! connection that carries no block data. A DataServer hangs if it does not answer in time, or answers `NOT_SERVING`.
//! Any other answer shows that it is alive, even the error from a DataServer that does not implement health checks.
//!
//! Invariant: the result is only a hint. Callers use it to choose between DataServers, never to fail a write.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use minfs_net::link::Link;
use minfs_security::{Channels, Role, Tls};
use tokio::time::{Instant, sleep, timeout};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// The gRPC health service name that checks only whether the DataServer's process responds.
pub const PROCESS: &str = "";
/// The gRPC health service name that also checks the DataServer's disk. Its status is `NOT_SERVING` while a write is
/// waiting and the disk has flushed nothing for [`SILENCE`].
pub const DISK: &str = "minfs.disk";

/// The delay before the first health check, and between further checks. Most writes finish before the first check.
pub const INTERVAL: Duration = Duration::from_millis(250);
/// How long a DataServer may take to answer a health check.
pub const SILENCE: Duration = Duration::from_millis(750);
/// How long the detector keeps checking a hanging DataServer. By the end of this time, the leader has stopped placing
/// blocks on it.
const WATCHED: Duration = Duration::from_mins(1);
/// The maximum number of DataServers whose state is remembered.
const MAX_SERVERS: usize = 4096;

/// Tracks which DataServers hang. Clones share their state.
#[derive(Debug, Clone)]
pub struct HangDetector {
    channels: Channels,
    service: &'static str,
    servers: Arc<Mutex<HashMap<String, Arc<Server>>>>,
}

#[derive(Debug, Default)]
struct Server {
    hangs: AtomicBool,
    /// When the DataServer last answered. The lock is held during a health check, so that concurrent writes share one
    /// check.
    answered: tokio::sync::Mutex<Option<Instant>>,
}

impl HangDetector {
    /// Creates a detector that sends gRPC health checks for `service`, which is [`PROCESS`] or [`DISK`].
    pub fn new(tls: Tls, service: &'static str) -> Self {
        HangDetector {
            channels: Channels::new(tls, Role::DataServer, |endpoint| {
                endpoint.connect_timeout(SILENCE * 4)
            }),
            service,
            servers: Arc::default(),
        }
    }

    fn servers(&self) -> MutexGuard<'_, HashMap<String, Arc<Server>>> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the DataServer at `addr` has failed a check, and has passed none since. Sends nothing.
    pub fn is_hanging(&self, addr: &str) -> bool {
        let servers = self.servers();
        let known = servers.get(addr);
        known.is_some_and(|server| server.hangs.load(Ordering::Relaxed))
    }

    /// Completes when the DataServer at `addr` is found to hang, and never while it passes its health checks. Detecting
    /// a new hang takes about a second.
    pub async fn until_hanging(&self, addr: &str) {
        while !self.is_hanging(addr) {
            sleep(INTERVAL).await;
            self.check(addr).await;
        }
    }

    /// Checks the DataServer at `addr`, unless there is a recent result. Returns whether it has passed.
    pub async fn check(&self, addr: &str) -> bool {
        let server = {
            let mut servers = self.servers();
            if servers.len() >= MAX_SERVERS {
                servers.clear();
            }
            servers.entry(addr.to_owned()).or_default().clone()
        };
        let mut answered = server.answered.lock().await;
        if server.hangs.load(Ordering::Relaxed) {
            return false;
        }
        if answered.is_some_and(|at| at.elapsed() < INTERVAL) {
            return true;
        }
        if self.ask(addr).await {
            *answered = Some(Instant::now());
            return true;
        }
        log::debug!("the DataServer at {addr} hangs");
        server.hangs.store(true, Ordering::Relaxed);
        tokio::spawn(self.clone().watch(addr.to_owned(), server.clone()));
        false
    }

    /// Completes when at least one of these DataServers hangs and fewer than `needed` are working, and returns the
    /// addresses that are not working. Does not complete while all of them hang, because the fault is then probably on
    /// the client's side.
    pub(crate) async fn until_too_few(&self, addresses: &[String], needed: usize) -> Vec<String> {
        loop {
            sleep(SILENCE).await;
            let state = async |addr: &String| {
                if self.check(addr).await {
                    Some(timeout(SILENCE, self.is_serving(addr)).await != Ok(None))
                } else {
                    None
                }
            };
            let states = join_all(addresses.iter().map(state)).await;
            let count = |wanted| states.iter().filter(|state| **state == wanted).count();
            if (1..addresses.len()).contains(&count(None)) && count(Some(true)) < needed {
                let failed = addresses
                    .iter()
                    .zip(states)
                    .filter(|(_, state)| *state != Some(true));
                return failed.map(|(addr, _)| addr.clone()).collect();
            }
        }
    }

    /// Keeps checking a hanging DataServer, and clears its `hangs` flag when it passes a check or after `WATCHED`.
    async fn watch(self, addr: String, server: Arc<Server>) {
        let began = Instant::now();
        while began.elapsed() < WATCHED && !self.ask(&addr).await {
            sleep(INTERVAL).await;
        }
        server.hangs.store(false, Ordering::Relaxed);
    }

    /// Sends one health check, and returns `false` if the DataServer hangs. A failed connection does not count as a
    /// hang, because the write fails by itself. Neither does a late answer while data is still flowing to that
    /// DataServer.
    async fn ask(&self, addr: &str) -> bool {
        let link = Link::to(addr);
        match timeout(SILENCE, self.is_serving(addr)).await {
            Ok(is_serving) => is_serving.unwrap_or(true),
            Err(_) => link.sent.silence() < SILENCE,
        }
    }

    /// Measures how long a DataServer takes to pass a health check. Returns `None` if the check fails or times out.
    pub(crate) async fn time_of_answer(&self, addr: &str) -> Option<Duration> {
        let began = Instant::now();
        timeout(SILENCE * 4, self.is_serving(addr))
            .await
            .ok()??
            .then(|| began.elapsed())
    }

    /// Returns whether the DataServer reports itself as healthy, or `None` if it cannot be reached.
    async fn is_serving(&self, addr: &str) -> Option<bool> {
        let mut health = HealthClient::new(self.channels.get(addr).ok()?);
        let service = self.service.to_owned();
        match health.check(HealthCheckRequest { service }).await {
            Ok(answer) => Some(answer.get_ref().status() != ServingStatus::NotServing),
            Err(status) => std::error::Error::source(&status).is_none().then_some(true),
        }
    }
}
