//! Keeps a hanging destination from delaying a write. A destination is either this server's disk or another DataServer.
//!
//! The write pipeline and the service for small blocks use this module. It also answers the health checks with which
//! other writers detect hangs ([`minfs_client::data_servers::hangs`]).
//!
//! Invariant: a destination is skipped only if it hangs, and [`QUORUM`] other destinations have accepted the block or
//! were skipped earlier. If that leaves too few replicas, the client sends the block to each of the others itself. A
//! destination that is merely slow, or that is the only one, gets the full stall timeout.

use std::sync::Arc;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use minfs_client::data_servers::hangs::{DISK, HangDetector};
use minfs_proto::blocks::QUORUM;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService};

use super::peers::Peers;
use crate::block_store::Disk;
use crate::directory::copies::CopyCheck;

/// Tracks which write destinations are hanging, by address.
#[derive(Clone)]
pub(crate) struct Liveness {
    disk: Arc<Disk>,
    peers: HangDetector,
    own_address: Arc<str>,
}

impl Liveness {
    pub fn new(disk: Arc<Disk>, peers: &Peers) -> Liveness {
        Liveness {
            disk,
            peers: peers.hangs.clone(),
            own_address: peers.own_address().advertised.as_str().into(),
        }
    }

    fn is_hanging(&self, addr: &str) -> bool {
        if addr == &*self.own_address {
            self.disk.is_hanging()
        } else {
            self.peers.is_hanging(addr)
        }
    }

    async fn until_hanging(&self, addr: &str) {
        if addr == &*self.own_address {
            self.disk.until_hanging().await;
        } else {
            self.peers.until_hanging(addr).await;
        }
    }

    /// Returns whether to skip `addr` from the start when writing a block to this server and `others`. Sending to a
    /// hanging destination would only fill queues.
    pub fn skips(&self, addr: &str, others: &[String]) -> bool {
        let all = others.iter().map(String::as_str).chain([&*self.own_address]);
        self.is_hanging(addr) && all.filter(|other| !self.is_hanging(other)).count() >= QUORUM
    }

    /// Waits for the work of each destination, and returns the results in order. Once the results so far are `enough`, it does
    /// not wait for destinations that hang: their result is `None`.
    pub async fn join<T>(
        &self,
        work: Vec<(&str, impl Future<Output = T>)>,
        enough: impl Fn(&[Option<T>]) -> bool,
    ) -> Vec<Option<T>> {
        let (addresses, work): (Vec<_>, Vec<_>) = work.into_iter().unzip();
        let mut results: Vec<Option<T>> = addresses.iter().map(|_| None).collect();
        let mut running = FuturesUnordered::new();
        for (at, work) in work.into_iter().enumerate() {
            running.push(async move { (at, work.await) });
        }
        while !running.is_empty() {
            let mut hangs = Vec::new();
            if enough(&results) {
                let waiting = (0..results.len()).filter(|at| results[*at].is_none());
                hangs.extend(waiting.map(|at| self.until_hanging(addresses[at])));
            }
            let may_leave_out = !hangs.is_empty();
            tokio::select! {
                biased;
                Some((at, result)) = running.next() => results[at] = Some(result),
                _ = join_all(hangs), if may_leave_out => break,
            }
        }
        results
    }
}

/// The gRPC health service. It reports a stalled disk under the service name [`DISK`], and answers probes from clones
/// of this DataServer.
pub(crate) struct HealthChecks {
    process: HealthService,
    copies: Option<Arc<CopyCheck>>,
    disk: Arc<Disk>,
}

impl HealthChecks {
    pub fn new(disk: Arc<Disk>, copies: Option<Arc<CopyCheck>>) -> HealthChecks {
        let process = HealthService::from_health_reporter(HealthReporter::new());
        HealthChecks {
            process,
            copies,
            disk,
        }
    }
}

#[tonic::async_trait]
impl Health for HealthChecks {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = &request.get_ref().service;
        if let Some(answer) = self.copies.as_ref().and_then(|copies| copies.answer(service)) {
            return Ok(answer);
        }
        if service != DISK {
            return self.process.check(request).await;
        }
        let status = if self.disk.is_stalled() {
            ServingStatus::NotServing.into()
        } else {
            ServingStatus::Serving.into()
        };
        Ok(Response::new(HealthCheckResponse { status }))
    }

    type WatchStream = <HealthService as Health>::WatchStream;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.process.watch(request).await
    }
}
