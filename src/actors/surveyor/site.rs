//! Keeps the *conditions* that other programs report to this MetaServer. A condition lists the current problems, the data
//! directories and the S3 gateway of a server. It is kept only in memory, and expires quickly.
//!
//! The gateway passes the reports to the surveyor, because the fault tolerance depends on them. The status and the
//! metrics of this node show them, too.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::admin::Condition;
use prost::Message;

/// How long a condition stays valid.
pub(super) const LASTS: Duration = Duration::from_secs(10);

/// The maximum number of servers whose conditions are kept.
const MAX_REPORTERS: usize = 1024;
/// The maximum number of problems, and of directories, in one condition.
const MAX_ENTRIES: usize = 128;
/// The maximum number of different gateways in the status of this node.
const MAX_GATEWAYS: usize = 16;
/// The maximum length of each text in a condition, in characters.
const MAX_CHARS: usize = 1000;

/// The problems and data directories that each server has last reported to this MetaServer.
#[derive(Default)]
pub(super) struct Conditions(BTreeMap<u64, (Instant, Condition)>);

impl Conditions {
    pub fn record(
        &mut self,
        reporter: u64,
        Condition {
            problems,
            directories,
            needs_both_disks,
            entrance,
            gateways,
            is_starting: _,
        }: Condition,
        now: Instant,
    ) {
        let short = |text: String| String::from_iter(text.chars().take(MAX_CHARS));
        let directories = directories.into_iter().take(MAX_ENTRIES);
        let condition = Condition {
            problems: problems.into_iter().take(MAX_ENTRIES).map(short).collect(),
            directories: directories.map(|(name, dir)| (short(name), short(dir))).collect(),
            needs_both_disks,
            entrance: entrance.filter(|it| it.encoded_len() <= MAX_ENTRIES * MAX_CHARS),
            gateways: gateways
                .into_iter()
                .take(1)
                .filter(|it| it.encoded_len() <= MAX_ENTRIES * MAX_CHARS)
                .collect(),
            is_starting: false,
        };
        self.0
            .retain(|other, (at, _)| *other != reporter && now < *at + LASTS);
        if self.0.len() < MAX_REPORTERS {
            self.0.insert(reporter, (now, condition));
        }
    }

    /// Merges all unexpired reports into one, with at most `MAX_ENTRIES` problems and as many directories.
    pub fn all(&self, now: Instant) -> Condition {
        let current = || {
            self.0
                .values()
                .filter(|(at, _)| now < *at + LASTS)
                .map(|(_, it)| it)
        };
        let directories = current().flat_map(|it| it.directories.clone());
        // The gateways of a cluster are usually alike.
        let mut gateways = Vec::new();
        for gateway in current().flat_map(|it| &it.gateways) {
            if gateways.len() < MAX_GATEWAYS && !gateways.contains(gateway) {
                gateways.push(gateway.clone());
            }
        }
        Condition {
            problems: current()
                .flat_map(|it| it.problems.clone())
                .take(MAX_ENTRIES)
                .collect(),
            directories: directories.take(MAX_ENTRIES).collect(),
            needs_both_disks: current().any(|it| it.needs_both_disks),
            entrance: current().find_map(|it| it.entrance.clone()),
            gateways,
            is_starting: false,
        }
    }
}
