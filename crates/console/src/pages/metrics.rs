//! Reads the metrics of a MetaServer.

/// The metric labels of the calls that the servers and the console make on their own. They are excluded from the plots,
/// where they would drown out the requests of clients.
const OF_SERVERS: [&str; 4] = [
    "service=\"minfs.admin.",
    "method=\"Heartbeat\"",
    "method=\"GetClusterInfo\"",
    "method=\"RenewSession\"",
];

/// OpenMetrics text. It is empty if the server did not answer.
#[derive(Default)]
pub(crate) struct Metrics(pub String);

impl Metrics {
    /// Returns the labels and the value of each sample of the metric `minfs_NAME`, where `NAME` is `name`.
    fn samples<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        self.0.lines().filter_map(move |line| {
            let (labels, value) = line
                .strip_prefix("minfs_")?
                .strip_prefix(name)?
                .rsplit_once(' ')?;
            (labels.is_empty() || labels.starts_with('{')).then_some((labels, value.parse().ok()?))
        })
    }

    /// Returns the value of the first sample of `minfs_NAME` whose labels contain `label`.
    pub(crate) fn value(&self, name: &str, label: &str) -> Option<f64> {
        self.samples(name)
            .find(|(labels, _)| labels.contains(label))
            .map(|(_, value)| value)
    }

    /// Returns the number of client requests since the server started, and their total duration in seconds.
    pub(crate) fn requests(&self) -> [f64; 2] {
        ["request_duration_seconds_count", "request_duration_seconds_sum"].map(|name| {
            let of_clients = self
                .samples(name)
                .filter(|(labels, _)| !OF_SERVERS.iter().any(|own| labels.contains(own)));
            of_clients.fold(0.0, |sum, (_, value)| sum + value)
        })
    }
}
