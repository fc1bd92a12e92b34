//! Tracks the tasks that have failed on a running server and that the server keeps retrying. These problems appear in
//! the log, the metrics and `minfs cluster`.

use std::collections::BTreeMap;

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

/// The current problems of one server, grouped by subject. All clones share the same list.
#[derive(Clone, Debug, Default)]
pub struct Problems(watch::Sender<BTreeMap<String, Vec<String>>>);

impl Problems {
    /// Replaces the problems of `subject`. Returns the problems that are new, so that the caller can log each only
    /// once.
    pub fn set(&self, subject: &str, problems: Vec<String>) -> Vec<String> {
        let mut new = problems.clone();
        self.0.send_modify(|all| {
            let before = all.insert(subject.to_owned(), problems).unwrap_or_default();
            new.retain(|problem| !before.contains(problem));
        });
        new
    }

    /// Returns the messages of all current problems, sorted by subject. Each message is a whole sentence.
    pub fn all(&self) -> Vec<String> {
        self.0.borrow().values().flatten().cloned().collect()
    }

    /// Adds the metric with the number of problems to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Number of failed tasks that this server retries; `minfs cluster` and the log name them";
        registry.register("problems", help, ConstGauge::new(self.all().len() as u64));
    }
}
