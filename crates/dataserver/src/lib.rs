//! The DataServer stores blocks of file content on one disk, and serves them to clients. It reports its blocks to the
//! leading MetaServer, and executes the leader's *orders* to copy or delete blocks. It identifies blocks by number
//! only.
//!
//! Begin at [`DataServer`]. `src/bin/dataserver.rs` and `minfs server` run it, and
//! tests run several in one process. The crate depends on the client library and the protocol, but not on the
//! MetaServer's code.
//!
//! Each module imports only the modules above it in this list:
//!
//! 1. [`block_store`] stores blocks with checksums, in packs and in separate files.
//! 2. [`settings`] defines the command line.
//! 3. `status` turns failures into gRPC statuses.
//! 4. `directory` ties the data directory to one DataServer and one cluster.
//! 5. `access` authorizes and limits requests.
//! 6. `transfers` moves blocks between DataServers.
//! 7. `upkeep` scrubs and compacts the stored blocks.
//! 8. `serving` answers clients.
//! 9. `cluster` reports to the leader, and executes its orders.
//! 10. `monitoring` provides metrics and readiness.
//! 11. `start` connects all parts.
//! 12. `testing` has helpers for tests.
//! 13. `fuzzing` lists the fuzz targets.

mod access;
pub mod block_store;
mod cluster;
mod directory;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod monitoring;
mod serving;
pub mod settings;
mod start;
mod status;
#[cfg(any(test, feature = "testing"))]
#[allow(missing_docs, clippy::new_without_default, clippy::unwrap_used)]
pub mod testing;
#[cfg(test)]
mod tests;
mod transfers;
mod upkeep;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_daemon::monitoring::ListenError;
use minfs_daemon::observability::logging::LoggingError;
use minfs_daemon::observability::record::Recorder;
use minfs_security::TlsError;
use minfs_security::callers::accounts::Owner;
use minfs_security::callers::trusted::TrustError;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use self::access::block_states::BlockStates;
use self::block_store::BlockStore;
use self::directory::blank::Blank;
pub use self::settings::{Arguments, Settings};
use self::start::start;

/// The metadata files in the data directory whose [checksums](minfs_daemon::disk::checksum) are verified at startup.
pub const SMALL_FILES: [&str; 5] = ["id", "cluster", "former-epochs", "served", "address"];

/// Why a DataServer did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No MetaServer and no etcd is configured.
    #[error("neither --metaserver nor --etcd is given")]
    NobodyToReportTo,
    /// The data directory cannot be used.
    #[error("{0}")]
    Store(io::Error),
    /// The port cannot be used.
    #[error("cannot listen on {addr}: {source}")]
    Listen {
        /// The listen address.
        addr: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The port for monitoring cannot be used.
    #[error("{0} (--monitoring-port)")]
    Monitoring(#[from] ListenError),
    /// The certificates cannot be used.
    #[error("{0} (--security-dir)")]
    Tls(#[from] TlsError),
    /// The DataServer could not keep strangers out.
    #[error("{0}")]
    Trust(#[from] TrustError),
    /// The audit log cannot be opened.
    #[error("{0} (--record)")]
    Record(#[from] LoggingError),
    /// The gRPC server cannot be created.
    #[error("gRPC server: {0}")]
    Grpc(String),
}

/// A running DataServer. Dropping it stops it at once, like a crash. [`stop`](Self::stop) shuts it down
/// cleanly.
#[derive(Debug)]
pub struct DataServer {
    id: String,
    addr: String,
    local_addr: SocketAddr,
    store: BlockStore,
    blank: Blank,
    states: BlockStates,
    record: Recorder,
    stop_timeout: Duration,
    stop_serving: Option<oneshot::Sender<()>>,
    serving: JoinHandle<()>,
    is_copy: watch::Receiver<Option<String>>,
    stop_reporting: watch::Sender<bool>,
    /// The tasks that send heartbeats and keep the registration in etcd. On a clean shutdown, both announce that this
    /// DataServer is leaving.
    reporting: Vec<JoinHandle<()>>,
    /// The background tasks: the leader's copy and delete orders, scrubbing, rescans, compaction and monitoring.
    tasks: JoinSet<()>,
}

impl DataServer {
    /// Opens the data directory, starts listening, and begins to send heartbeats. This succeeds even if no MetaServer
    /// is reachable.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(settings: Settings) -> BoxFuture<'static, Result<DataServer, StartError>> {
        Box::pin(start(settings, None, false, None))
    }

    /// Starts a DataServer as part of `minfs server`. It skips the startup check for a cloned data directory, which the
    /// MetaServer does in that case.
    ///
    /// If `owner` is given, all local accounts except the owner and root need tickets to access blocks.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start_for(
        settings: Settings,
        owner: Option<Owner>,
    ) -> BoxFuture<'static, Result<DataServer, StartError>> {
        // Boxed, so that the server is compiled here, and not in each program that starts it.
        Box::pin(start(settings, owner, true, None))
    }

    /// Starts the DataServer for one of several disks of `minfs server`, like [`Self::start_for`]. `siblings` contains
    /// the addresses of the other disks' DataServers. Any account may have its writes forwarded to those addresses.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start_beside(
        settings: Settings,
        owner: Option<Owner>,
        siblings: watch::Receiver<Vec<String>>,
    ) -> BoxFuture<'static, Result<DataServer, StartError>> {
        Box::pin(start(settings, owner, true, Some(siblings)))
    }

    /// Returns a handle for in-process access to the blocks, to pass to
    /// [`Client::with_local`](minfs_client::Client::with_local). It bypasses ticket checks, so its holder can read
    /// every block.
    pub fn shortcut(&self) -> Arc<dyn minfs_client::LocalDataServer> {
        Arc::new(serving::local::Local {
            address: self.addr.clone(),
            store: self.store.clone(),
            blank: self.blank.clone(),
            states: self.states.clone(),
        })
    }

    /// Returns the id of this DataServer in the cluster.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The advertised address, `host:port`.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// The listen address.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The data directory.
    pub fn data_dir(&self) -> &Path {
        self.store.dir()
    }

    /// The block store.
    pub fn store(&self) -> &BlockStore {
        &self.store
    }

    /// Completes if a disk is mounted over the data directory while the directory is still empty and not accepted by a
    /// cluster. The caller should then restart the DataServer, so that it uses the disk.
    pub fn disk_mounted(&self) -> impl Future<Output = ()> + use<> {
        let disk = self.store.disk().clone();
        let blank = self.blank.clone();
        async move {
            while blank.is_blank() {
                if disk.is_replaced() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
            std::future::pending().await
        }
    }

    /// Waits until the server ends on its own, and returns the reason.
    pub async fn failed(&mut self) -> String {
        let ended = tokio::select! {
            ended = &mut self.serving => ended,
            Ok(why) = self.is_copy.wait_for(Option::is_some) => return why.clone().unwrap_or_default(),
        };
        match ended {
            Ok(()) => "the gRPC server ended".to_owned(),
            Err(e) => format!("the gRPC server ended: {e}"),
        }
    }

    /// Shuts down cleanly: tells the leader and etcd that this DataServer is leaving, stops accepting requests, waits
    /// up to `stop_timeout` for running requests, and releases the data directory.
    pub async fn stop(mut self) {
        log::info!("stopping");
        // No heartbeat may follow the sign-off, or the leader would send clients here again.
        let _ = self.stop_reporting.send(true);
        for task in &mut self.reporting {
            let _ = task.await;
        }
        self.tasks.shutdown().await;
        if let Some(stop) = self.stop_serving.take() {
            let _ = stop.send(());
        }
        if timeout(self.stop_timeout, &mut self.serving).await.is_err() {
            log::warn!("requests were still running after {:?}", self.stop_timeout);
        }
        let store = self.store.clone();
        let _ = tokio::task::spawn_blocking(move || store.close()).await;
        self.record.flush();
        log::info!("stopped");
    }
}

impl Drop for DataServer {
    fn drop(&mut self) {
        self.serving.abort();
        self.reporting.iter().for_each(JoinHandle::abort);
        // Running requests fail because the store is closed.
        self.store.close();
    }
}
