//! Building blocks for Prometheus metrics. Recording a value costs only a few atomic additions.
//!
//! [`registry`] creates a new registry for each scrape. The server fills it with [`Durations`], [`Labeled`] values and
//! the constant metrics of `prometheus-client`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Registry, Unit};

pub use prometheus_client;

/// The upper bounds of the buckets of [`Durations`], in seconds.
const BOUNDS: [f64; 14] = [
    0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

/// Creates a registry that contains only the server's version. The names of all its metrics begin with `minfs_`.
pub fn registry() -> Registry {
    let mut registry = Registry::with_prefix("minfs");
    let version = [("version", env!("CARGO_PKG_VERSION"))];
    registry.register("build", "The version of this server", Info::new(version));
    registry
}

/// Registers the expiry times of this server's certificate and of the CA certificate. Without TLS the metric has no
/// values.
pub fn certificates(registry: &mut Registry, own: Option<SystemTime>, authority: Option<SystemTime>) {
    let ends = [("own", own), ("authority", authority)]
        .into_iter()
        .filter_map(|(kind, end)| {
            let seconds = end?.duration_since(UNIX_EPOCH).ok()?.as_secs();
            Some((vec![("certificate", kind.to_owned())], ConstGauge::new(seconds)))
        });
    let help = "Unix time at which this server's certificate, or the earliest CA certificate, expires";
    registry.register_with_unit(
        "certificate_expiry_timestamp",
        help,
        Unit::Seconds,
        Labeled::from_iter(ends),
    );
}

/// A lock-free histogram of durations, used because the histogram of `prometheus-client` takes a lock. All clones share
/// the same buckets.
#[derive(Clone, Debug, Default)]
pub struct Durations(Arc<Buckets>);

#[derive(Debug, Default)]
struct Buckets {
    /// One counter per bucket bound, and a last counter for durations above all bounds.
    counts: [AtomicU64; BOUNDS.len() + 1],
    sum_ns: AtomicU64,
}

impl Durations {
    /// Counts one duration.
    pub fn observe(&self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = BOUNDS.partition_point(|bound| *bound < seconds);
        self.0.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.0.sum_ns.fetch_add(ns, Ordering::Relaxed);
    }
}

impl TypedMetric for Durations {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Durations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = BOUNDS.into_iter().chain([f64::INFINITY]);
        let counts = self.0.counts.iter().map(|count| count.load(Ordering::Relaxed));
        let buckets: Vec<_> = bounds.zip(counts).collect();
        let sum = self.0.sum_ns.load(Ordering::Relaxed) as f64 / 1e9;
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// The metrics in the text format of OpenMetrics.
pub fn text(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = prometheus_client::encoding::text::encode(&mut text, registry);
    text
}

/// The names and values of labels.
pub type Labels = Vec<(&'static str, String)>;

/// A metric that has one value for each set of labels.
#[derive(Debug)]
pub struct Labeled<M>(Vec<(Labels, M)>);

impl<M> FromIterator<(Labels, M)> for Labeled<M> {
    fn from_iter<I: IntoIterator<Item = (Labels, M)>>(values: I) -> Self {
        Labeled(values.into_iter().collect())
    }
}

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Labeled<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in &self.0 {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn durations_are_counted_in_the_first_bucket_that_holds_them() {
        let durations = Durations::default();
        for ms in [1, 2, 3, 7000] {
            durations.observe(Duration::from_millis(ms));
        }
        let mut registry = registry();
        let labels = vec![("kind", "a".to_owned())];
        registry.register("wait", "Waits", Labeled::from_iter([(labels, durations)]));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        for line in [
            "# TYPE minfs_wait histogram",
            r#"minfs_wait_bucket{le="0.0005",kind="a"} 0"#,
            r#"minfs_wait_bucket{le="0.001",kind="a"} 1"#,
            r#"minfs_wait_bucket{le="0.0025",kind="a"} 2"#,
            r#"minfs_wait_bucket{le="5.0",kind="a"} 3"#,
            r#"minfs_wait_bucket{le="+Inf",kind="a"} 4"#,
            r#"minfs_wait_count{kind="a"} 4"#,
            r#"minfs_wait_sum{kind="a"} 7.006"#,
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is not in\n{text}"
            );
        }
    }
}
