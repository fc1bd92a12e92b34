//! The settings of a run: the arguments of `scripts/bench.sh`.
//!
//! `main` reads them once. No other module reads the command line or the environment. The report contains the settings,
//! so that a reader knows how the results were made.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};

use crate::operation::Operation;

/// Measures MinFS beside a three-node etcd, in turns.
#[derive(Clone, Debug, Parser)]
#[command(name = "bench.sh")]
pub struct Settings {
    /// How many rounds are measured; the report has their medians
    #[arg(long, default_value_t = 5)]
    pub rounds: usize,
    /// Seconds for which a cell (one operation, one system, one number of clients) is measured
    #[arg(long, default_value_t = 3.0)]
    pub seconds: f64,
    /// Seconds of the same load before the measurement; they do not count
    #[arg(long, default_value_t = 0.7)]
    pub warm_up: f64,
    /// Numbers of clients; each client waits for its answer before it sends the next request
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 256, 1024])]
    pub clients: Vec<usize>,
    /// The largest number of connections that the clients share; a single client has one
    #[arg(long, default_value_t = 16)]
    pub connections: usize,
    /// The operations to measure
    #[arg(long, value_delimiter = ',', default_values_t = Operation::value_variants())]
    pub operations: Vec<Operation>,
    /// The systems to measure
    #[arg(long, value_delimiter = ',', default_values_t = Kind::value_variants())]
    pub systems: Vec<Kind>,
    /// The number of files for stats
    #[arg(long, default_value_t = 10_000)]
    pub files: usize,
    /// A run of some seconds that shows that everything works; its figures are not reliable
    #[arg(long)]
    pub quick: bool,
    /// Only count the flushes of every node while creates are acknowledged
    #[arg(long)]
    pub verify_flush: bool,
    /// Directory for the results
    #[arg(long, default_value = "target/bench")]
    pub out: PathBuf,
    /// Write the results to docs/performance
    #[arg(long, conflicts_with = "out")]
    pub save: bool,
    /// Cargo passes this
    #[arg(long, hide = true)]
    bench: bool,
}

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    /// MinFS with its default configuration: reads are linearizable, and the leader asks a majority.
    Minfs,
    /// MinFS with `reads: lease`.
    MinfsLease,
    /// etcd.
    Etcd,
}

impl Kind {
    /// The name in the report.
    pub fn label(self) -> &'static str {
        match self {
            Kind::Minfs => "MinFS",
            Kind::MinfsLease => "MinFS (lease reads)",
            Kind::Etcd => "etcd",
        }
    }

    /// Whether the operation is measured. Lease reads make a difference only for operations that read.
    pub fn does(self, operation: Operation) -> bool {
        match self {
            Kind::Minfs => true,
            Kind::Etcd => operation.is_in_etcd(),
            Kind::MinfsLease => operation.reads(),
        }
    }
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.to_possible_value().ok_or(std::fmt::Error)?.get_name())
    }
}

impl Settings {
    /// Reads the command line. For a wrong argument, clap prints an explanation and ends the process.
    pub fn from_arguments() -> Result<Settings, String> {
        let mut settings = Settings::parse();
        if settings.quick {
            settings.rounds = 1;
            settings.seconds = 0.25;
            settings.warm_up = 0.1;
            settings.clients = vec![1, 64];
            settings.files = 1000;
        }
        if settings.save {
            settings.out = PathBuf::from("docs/performance");
        }
        let positive = [settings.rounds, settings.connections, settings.files];
        if positive.contains(&0) || settings.clients.contains(&0) || settings.seconds <= 0.0 {
            return Err("rounds, clients, connections, files and seconds must be more than 0".to_owned());
        }
        if settings.clients.is_empty() || settings.operations.is_empty() || settings.systems.is_empty() {
            return Err("clients, operations and systems must not be empty".to_owned());
        }
        Ok(settings)
    }

    /// How long a cell is measured.
    pub fn window(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    /// How long the load runs before the measurement.
    pub fn warming(&self) -> Duration {
        Duration::from_secs_f64(self.warm_up.max(0.0))
    }

    /// The number of connections for this number of clients.
    pub fn connections_of(&self, clients: usize) -> usize {
        clients.min(self.connections)
    }
}
