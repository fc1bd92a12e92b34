//! The metrics and the readiness check that a mount serves at `/metrics` and `/ready`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use fuser::Errno;
use futures::FutureExt;
use futures::future::BoxFuture;
use minfs_daemon::monitoring::Monitored;
use minfs_daemon::observability::metrics::{Durations, Labeled, registry};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

use crate::file::MAX_BUFFERED;
use crate::fs::{Fs, locked};

#[derive(Default)]
pub(crate) struct Metrics {
    operations: Mutex<BTreeMap<&'static str, Operation>>,
    pub(crate) read: Counter,
    pub(crate) written: Counter,
    pub(crate) lost_writes: Counter,
    pub(crate) sessions: Counter,
    pub(crate) queued: Counter,
}

#[derive(Default)]
struct Operation {
    durations: Durations,
    /// The number of failed requests for each errno.
    errors: BTreeMap<i32, u64>,
}

impl Metrics {
    pub(crate) fn count(&self, name: &'static str, began: Instant, error: Option<Errno>) {
        let mut operations = locked(&self.operations);
        let operation = operations.entry(name).or_default();
        operation.durations.observe(began.elapsed());
        if let Some(errno) = error {
            *operation.errors.entry(errno.code()).or_default() += 1;
        }
    }

    fn register(&self, registry: &mut Registry) {
        let operations = locked(&self.operations);
        let label = |name: &str| ("operation", name.to_owned());
        let durations = operations
            .iter()
            .map(|(name, it)| (vec![label(name)], it.durations.clone()));
        let help = "How long the kernel's requests took, and how many there were";
        registry.register_with_unit("operation", help, Unit::Seconds, Labeled::from_iter(durations));
        let errors = operations.iter().flat_map(|(name, operation)| {
            let labels = move |errno: &i32| vec![label(name), ("errno", errno.to_string())];
            operation
                .errors
                .iter()
                .map(move |(errno, count)| (labels(errno), ConstCounter::new(*count)))
        });
        let help = "Requests that were answered with an error, by its number. 5 is EIO";
        registry.register("errors", help, Labeled::from_iter(errors));
        let help = "Bytes that the kernel has read";
        registry.register_with_unit("read", help, Unit::Bytes, self.read.clone());
        let help = "Bytes that the kernel has written";
        registry.register_with_unit("written", help, Unit::Bytes, self.written.clone());
        let help = "How often buffered writes were refused, or lost with their session";
        registry.register("lost_writes", help, self.lost_writes.clone());
        let help = "Changes that the mount confirmed to programs before the cluster committed them";
        registry.register("queued_changes", help, self.queued.clone());
        let help = "Sessions that were opened. Each one after the first means that one was lost";
        registry.register("sessions", help, self.sessions.clone());
    }
}

pub(crate) struct Monitor {
    pub(crate) fs: Arc<Fs>,
    pub(crate) needs_session: bool,
}

impl Monitored for Monitor {
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        let is_ready = !self.needs_session || self.fs.sessions.current().is_some();
        std::future::ready(is_ready.ok_or_else(|| "the mount has no session".to_owned())).boxed()
    }

    fn metrics(&self) -> BoxFuture<'_, Registry> {
        let fs = &self.fs;
        let mut all = registry();
        let registry = all.sub_registry_with_prefix("mount");
        fs.metrics.register(registry);
        let gauge = |value: usize| ConstGauge::new(value as u64);
        let buffered = gauge(MAX_BUFFERED - fs.write_buffer.available_permits());
        let help = "Bytes that were written and are not committed yet";
        registry.register_with_unit("buffered", help, Unit::Bytes, buffered);
        let (leases, write_leases) = fs.leases.counts();
        registry.register(
            "leases",
            "Directories that the mount caches under a lease",
            gauge(leases),
        );
        registry.register(
            "write_leases",
            "Directories in which the mount holds a write lease, and may queue changes",
            gauge(write_leases),
        );
        let has_session = gauge(fs.sessions.current().is_some().into());
        registry.register("session_open", "1 while the mount has a session", has_session);
        registry.register(
            "open_files",
            "Files that are open",
            gauge(locked(&fs.files).len()),
        );
        registry.register(
            "inodes",
            "Inodes that the kernel has looked up",
            gauge(fs.inodes().len()),
        );
        std::future::ready(all).boxed()
    }
}
