//! Tells a DataServer that has moved from a copy of its data directory. Both have the same id.
//!
//! `<data dir>/address` has the address of the last start. With another one, a DataServer first asks there who it is. It also asks
//! where the leader says that its id is in use. The question is a health check, which other servers answer with an error. The
//! leader asks it, too: on a cloned machine, the host name of the original may lead to the clone itself.
//!
//! Invariant: a DataServer that has met its original sends no further heartbeat, also after a restart.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use minfs_daemon::copies::{self, KEEP_DISK, Probe};
use minfs_daemon::durable;
use minfs_daemon::logging::LogThrottle;
use minfs_proto::address::HostPort;
use minfs_proto::cluster_id::without_epoch;
use minfs_proto::heartbeat::{ORIGINAL, id_conflict, original_service};
use minfs_security::{Role, Tls};
use tokio::time::{Instant, sleep};
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::owning_cluster::OwningCluster;

const FILE: &str = "address";

/// How long the former address must stay unused, because the original may be restarting. And the time between two questions.
pub(super) const RESTART_TIME: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(250);

/// Asks whether this DataServer is a copy, and answers its copies.
pub(super) struct CopyCheck {
    dir: PathBuf,
    id: String,
    tls: Tls,
    /// Random. Two names may stand for one address, so a process may ask itself.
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

    /// `None`: the directory is blank.
    fn cluster(&self) -> Option<String> {
        Some(without_epoch(OwningCluster::open(&self.dir).ok()?.cluster()?).to_owned())
    }

    /// The address of the last start.
    pub fn former_address(&self) -> Option<String> {
        Some(fs::read_to_string(self.dir.join(FILE)).ok()?.trim().to_owned())
    }

    /// Fails if this DataServer is a copy. Call it before it listens. If `addr` is new, the original has `patience` to answer.
    pub async fn before_start(&self, addr: &str, patience: Duration) -> io::Result<()> {
        copies::check_unmarked(&self.dir)?;
        let Some(former) = self
            .former_address()
            .filter(|former| former != addr && self.cluster().is_some())
        else {
            // A cloned machine may still advertise the address of its original.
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

    /// Stores the address of this start. A DataServer also starts on a disk that takes no writes.
    pub fn store_address(&self, addr: &str) {
        if self.former_address().as_deref() != Some(addr)
            && let Err(error) = durable::replace_file(&self.dir.join(FILE), format!("{addr}\n").as_bytes())
        {
            log::warn!("the address of this DataServer is not stored: {error}");
        }
    }

    /// The leader says that the id of the DataServer at `addr` is in use at `holder`. Fails, and marks the directory, if that is
    /// its original.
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

    /// Fails, and marks the directory, if the original of the DataServer at `addr` answers at `other`. Returns whether a process
    /// there is [`Probe::Silent`].
    async fn ask(&self, other: &str, addr: &str) -> io::Result<bool> {
        let (Some(cluster), Ok(endpoint)) = (self.cluster(), minfs_proto::channel::endpoint(other)) else {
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

    /// The answer to a health check of `service`, if a copy of this DataServer asks.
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
        // Another program may call every service healthy.
        let mut answer = tonic::Response::new(HealthCheckResponse::default());
        answer.metadata_mut().insert(ORIGINAL, 1.into());
        Some(answer)
    }
}
