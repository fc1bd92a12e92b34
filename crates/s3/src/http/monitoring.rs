//! The monitoring of a gateway: its metrics, and a readiness check that tests whether a MetaServer answers.
//!
//! Invariant: no metric label contains a value that a client has chosen.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use minfs_client::Error;
use minfs_daemon::connections::ConnectionMetrics;
use minfs_daemon::monitoring::Monitored;
use minfs_daemon::observability::metrics::prometheus_client::metrics::counter::ConstCounter;
use minfs_daemon::observability::metrics::prometheus_client::registry::{Registry, Unit};
use minfs_daemon::observability::metrics::{Durations, Labeled, certificates, registry};

use crate::http::gateway::Gateway;

/// The label of the S3 port in the connection metrics.
pub(crate) const PORT: &str = "s3";

/// How long the readiness check waits for a MetaServer. This is longer than a leader election takes.
const READY_WITHIN: Duration = Duration::from_secs(2);

/// The status recorded when the client disconnects before the response. nginx uses the same number.
const CLIENT_LEFT: u16 = 499;

/// The counts and durations of the finished requests, for each operation.
#[derive(Default)]
pub(crate) struct Requests(Mutex<BTreeMap<&'static str, Answers>>);

#[derive(Default)]
struct Answers {
    by_status: BTreeMap<u16, u64>,
    durations: Durations,
}

impl Requests {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, Answers>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, operation: &'static str) -> Counted<'_> {
        Counted {
            requests: self,
            operation,
            began: Instant::now(),
            status: CLIENT_LEFT,
        }
    }

    fn register(&self, registry: &mut Registry) {
        let mut counts = Vec::new();
        let mut durations = Vec::new();
        for (operation, answers) in self.lock().iter() {
            let operation = ("operation", (*operation).to_owned());
            for (status, count) in &answers.by_status {
                let labels = vec![operation.clone(), ("status", status.to_string())];
                counts.push((labels, ConstCounter::new(*count)));
            }
            durations.push((vec![operation], answers.durations.clone()));
        }
        let help =
            "Requests to the S3 gateway by operation and HTTP status; 499: the client left before the answer";
        registry.register("s3_requests", help, Labeled::from_iter(counts));
        let help = "Time from the headers of an S3 request until its answer begins";
        registry.register_with_unit(
            "s3_request_duration",
            help,
            Unit::Seconds,
            Labeled::from_iter(durations),
        );
    }
}

/// A running request. Dropping this value adds the request to the metrics.
pub(crate) struct Counted<'r> {
    requests: &'r Requests,
    operation: &'static str,
    began: Instant,
    status: u16,
}

impl Counted<'_> {
    pub(crate) fn answered(mut self, status: http::StatusCode) {
        self.status = status.as_u16();
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        let mut requests = self.requests.lock();
        let answers = requests.entry(self.operation).or_default();
        *answers.by_status.entry(self.status).or_default() += 1;
        answers.durations.observe(self.began.elapsed());
    }
}

/// Checks readiness with one linearizable read. That read succeeds only with a leader, a majority, and a certificate that
/// the cluster accepts.
pub(crate) async fn check_ready(gateway: &Gateway) -> Result<(), String> {
    let client = gateway.store.own_session().client().with_timeout(READY_WITHIN);
    client.options().tls.check_expiry()?;
    match client.stat(gateway.settings.root.as_str()).await {
        Ok(_) | Err(Error::NotFound(_)) => Ok(()),
        Err(failure) => Err(failure.to_string()),
    }
}

/// Supplies the metrics and the readiness of a gateway to its monitoring port.
pub(crate) struct Monitor {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) connections: ConnectionMetrics,
}

impl Monitored for Monitor {
    /// The metrics are not public under `minfs server --network`, which promises that other machines get nothing
    /// without an access key.
    fn has_public_metrics(&self) -> bool {
        self.gateway.tls.https().own.is_none()
    }

    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(check_ready(&self.gateway))
    }

    fn metrics(&self) -> BoxFuture<'_, Registry> {
        let mut registry = registry();
        let tls = &self.gateway.tls;
        self.requests.register(&mut registry);
        self.gateway.webhooks.register(&mut registry);
        self.gateway.problems.register(&mut registry);
        let (received, sent) = self.connections.traffic(PORT);
        let help = "Bytes from S3 clients, with headers and without TLS";
        registry.register_with_unit("s3_received", help, Unit::Bytes, ConstCounter::new(received));
        let help = "Bytes to S3 clients, with headers and without TLS";
        registry.register_with_unit("s3_sent", help, Unit::Bytes, ConstCounter::new(sent));
        certificates(&mut registry, tls.expires(), tls.authority_expires());
        Box::pin(std::future::ready(registry))
    }
}
