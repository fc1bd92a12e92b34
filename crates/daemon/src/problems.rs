//! What a server could not do, and tries again while it serves. The log, the metrics and `minfs cluster` show it.

use std::collections::BTreeMap;

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

/// The problems of one server, by their subjects. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Problems(watch::Sender<BTreeMap<String, Vec<String>>>);

impl Problems {
    /// Replaces the problems of a subject. Returns those that are new, for the log.
    pub fn set(&self, subject: &str, problems: Vec<String>) -> Vec<String> {
        let mut new = problems.clone();
        self.0.send_modify(|all| {
            let before = all.insert(subject.to_owned(), problems).unwrap_or_default();
            new.retain(|problem| !before.contains(problem));
        });
        new
    }

    /// Whole sentences, in the order of their subjects.
    pub fn all(&self) -> Vec<String> {
        self.0.borrow().values().flatten().cloned().collect()
    }

    /// Registers its metric.
    pub fn register(&self, registry: &mut Registry) {
        let help = "What this server could not do, and tries again; `minfs cluster` and its log name each";
        registry.register("problems", help, ConstGauge::new(self.all().len() as u64));
    }
}
