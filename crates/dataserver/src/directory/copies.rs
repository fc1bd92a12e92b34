//! Distinguishes a DataServer that has moved from a clone of its data directory. Both start with a known id at a new
//! address. Below, the *original* is the DataServer whose directory was cloned.
//!
//! `<data dir>/address` contains the address of the last start. If the address has changed, the DataServer first probes
//! the old address for a running original. It also probes any address at which the leader reports its id in use. The
//! probe is a special gRPC health check, to which only the original responds without an error. The leader sends such
//! probes too, because on a cloned machine the original's host name may resolve to the clone itself.
//!
//! Invariant: a clone that has found its original never sends another heartbeat, even after a restart.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use minfs_daemon::disk::copies::{self, KEEP_DISK, Probe};
use minfs_daemon::disk::durable;
use minfs_daemon::observability::logging::LogThrottle;
use minfs_proto::cluster::cluster_id::without_epoch;
use minfs_proto::data::heartbeat::{ORIGINAL, id_conflict, original_service};
use minfs_proto::transport::address::HostPort;
use minfs_security::{Role, Tls};
use tokio::time::{Instant, sleep};
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::owning_cluster::OwningCluster;

const FILE: &str = "address";

/// After a change of address, a DataServer checks its old address for this long before it starts. If the data directory
/// is a clone, the DataServer that was cloned may just be restarting there. The address is probed every `INTERVAL`.
pub(crate) const RESTART_TIME: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(250);

/// Checks whether this DataServer runs on a clone of another DataServer's data directory. Also answers the same check
/// when a clone of this DataServer makes it.
pub(crate) struct CopyCheck {
    dir: PathBuf,
    id: String,
    tls: Tls,
    /// A random id of this process. It lets the process recognize its own probe when two host names lead to the same
    /// address.
    pub process: u64,
    log: LogThrottle,
}

impl CopyCheck {
    pub fn new(dir: PathBuf, id: String, tls: Tls) -> Self {
        CopyCheck {
            dir,
            id,
            tls,
            process: rand::random_range(1..=u64::MAX),
            log: LogThrottle::default(),
        }
    }

    /// Returns the id of the cluster that owns the data directory, or `None` if no cluster has accepted it yet.
    fn cluster(&self) -> Option<String> {
        Some(without_epoch(OwningCluster::open(&self.dir).ok()?.cluster()?).to_owned())
    }

    /// Returns the address that this DataServer advertised at its last start, as stored in the data directory.
    pub fn former_address(&self) -> Option<String> {
        Some(fs::read_to_string(self.dir.join(FILE)).ok()?.trim().to_owned())
    }

    /// Fails if the data directory is a clone of another DataServer's directory. Must be called before the server
    /// starts listening. If `addr` differs from the stored address, probes the stored address for at least `patience`,
    /// in case the DataServer that was cloned restarts there.
    pub async fn before_start(&self, addr: &str, patience: Duration) -> io::Result<()> {
        copies::check_unmarked(&self.dir)?;
        let Some(former) = self
            .former_address()
            .filter(|former| former != addr && self.cluster().is_some())
        else {
            // Probe our own address too: a cloned machine may still advertise the address of the machine that it was
            // cloned from.
            if HostPort::split(addr).is_some_and(|own| !own.is_loopback() && !own.is_unspecified()) {
                self.ask(addr, addr).await?;
            }
            return Ok(());
        };
        log::info!(
            "this data directory was last used at {former}: checking for {patience:?} that it has left"
        );
        let began = Instant::now();
        loop {
            let is_silent = self.ask(&former, addr).await?;
            if !is_silent && began.elapsed() >= patience {
                return Ok(());
            }
            if is_silent && self.log.is_due() {
                log::warn!("{}", copies::waits_for(&former));
            }
            sleep(INTERVAL).await;
        }
    }

    /// Stores the current address. A failure is only logged, because a DataServer must be able to start on a read-only
    /// disk.
    pub fn store_address(&self, addr: &str) {
        if self.former_address().as_deref() != Some(addr)
            && let Err(error) = durable::replace_file(&self.dir.join(FILE), format!("{addr}\n").as_bytes())
        {
            log::warn!("the address of this DataServer is not stored: {error}");
        }
    }

    /// Handles the leader's reply that this DataServer's id is already in use at the address `holder`. `addr` is our
    /// own address. If another DataServer with this id really runs at `holder`, marks our data directory as a clone and
    /// fails.
    pub async fn refused_for(&self, holder: &str, addr: &str) -> io::Result<()> {
        if holder == addr {
            let why = format!(
                "the leader finds another DataServer with the id {} at {addr}",
                self.id
            );
            return Err(copies::mark(&self.dir, &why));
        }
        self.ask(holder, addr).await.map(drop)
    }

    /// Probes the address `other`. If another DataServer with our id and cluster answers, marks our data directory as a
    /// clone and fails. Otherwise returns whether an unresponsive process is there ([`Probe::Silent`]).
    async fn ask(&self, other: &str, addr: &str) -> io::Result<bool> {
        let (Some(cluster), Ok(endpoint)) =
            (self.cluster(), minfs_proto::transport::channel::endpoint(other))
        else {
            return Ok(false);
        };
        let service = original_service(&cluster, &self.id, self.process, addr);
        let mut health = HealthClient::new(self.tls.connect_lazy(&endpoint, Role::DataServer));
        match copies::probe(other, health.check(HealthCheckRequest { service })).await {
            Probe::Answered(Ok(answer)) if answer.metadata().contains_key(ORIGINAL) => {
                Err(copies::mark(&self.dir, &id_conflict(&self.id, other, addr)))
            }
            Probe::Answered(_) | Probe::Off => Ok(false),
            Probe::Silent => Ok(true),
        }
    }

    /// Returns the response to a health check if `service` encodes a probe from a clone of this DataServer.
    pub fn answer(&self, service: &str) -> Option<tonic::Response<HealthCheckResponse>> {
        let [ORIGINAL, cluster, id, process, addr] = service.splitn(5, ' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        if id != self.id || process.parse() == Ok(self.process) || self.cluster()? != cluster {
            return None;
        }
        if self.log.is_due() {
            log::warn!(
                "a copy of this DataServer was started with the address {:.300}: remove that copy, {KEEP_DISK}",
                addr.escape_debug().to_string()
            );
        }
        // Add a marker, because an unrelated program might report every service name as healthy.
        let mut answer = tonic::Response::new(HealthCheckResponse::default());
        answer.metadata_mut().insert(ORIGINAL, 1.into());
        Some(answer)
    }
}
