//! The settings of a run: the arguments of `cargo bench --bench size`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};

use crate::operation::Operation;

/// Measures MetaServers with many files, or with one core or two.
#[derive(Clone, Debug, Parser)]
#[command(name = "size")]
pub struct Settings {
    /// The phases to run, in this order [default: all but the last two]
    #[arg(value_enum)]
    pub phases: Vec<Phase>,
    /// Number of files in the large tree
    #[arg(long, default_value_t = 10_000_000)]
    pub files: u64,
    /// Number of files in the small tree, which is compared with the large one
    #[arg(long, default_value_t = 10_000)]
    pub small: u64,
    /// Directory for the data, which stay there; files from an earlier run are used again [default: a temporary
    /// directory]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The MetaServer program [default: that of this build]
    #[arg(long)]
    pub binary: Option<PathBuf>,
    /// How many times each repeated measurement is done
    #[arg(long, default_value_t = 5)]
    pub rounds: usize,
    /// Seconds for which a rate is measured
    #[arg(long, default_value_t = 3.0)]
    pub seconds: f64,
    /// Seconds of the same load before the measurement; they do not count
    #[arg(long, default_value_t = 0.7)]
    pub warm_up: f64,
    /// The operations whose rates are measured
    #[arg(long, value_delimiter = ',', default_values_t = [Operation::Stat, Operation::Create])]
    pub operations: Vec<Operation>,
    /// Numbers of clients; each client waits for its answer before it sends the next request
    #[arg(long, value_delimiter = ',', default_values_t = [64, 256])]
    pub clients: Vec<usize>,
    /// Number of connections that the clients share
    #[arg(long, default_value_t = 16)]
    pub connections: usize,
    /// Cargo passes this
    #[arg(long, hide = true)]
    bench: bool,
}

/// One phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Phase {
    /// Make the files; other phases do this themselves if the files are missing
    Load,
    /// Duration and size of a snapshot, and the memory that it needs
    Snapshot,
    /// Bytes on the disk
    Disk,
    /// Resident memory
    Memory,
    /// Rates of creates and stats, compared with the small tree
    Rates,
    /// Time from the start until the node serves: after a stop, after a kill, and for all three nodes
    Restart,
    /// Time from the start of a wiped node until it votes again
    Refill,
    /// Bytes for a file with blocks, compared with a file without blocks
    Blocks,
    /// One node on one core or two, with different server.grpc_threads
    OneNode,
    /// Three nodes with different server.grpc_threads
    ThreeNodes,
}

impl Settings {
    /// Reads the command line. For a wrong argument, clap prints an explanation and ends the process.
    pub fn from_arguments() -> Result<Settings, String> {
        let mut settings = Settings::parse();
        if settings.phases.is_empty() {
            settings.phases = Phase::value_variants()
                .iter()
                .copied()
                .filter(|phase| !matches!(phase, Phase::OneNode | Phase::ThreeNodes))
                .collect();
        }
        let positive = [settings.rounds, settings.connections];
        if positive.contains(&0) || settings.clients.contains(&0) || settings.seconds <= 0.0 {
            return Err("rounds, clients, connections and seconds must be more than 0".to_owned());
        }
        if settings.files < 1000 || settings.small < 1000 {
            return Err("a tree needs at least a thousand files".to_owned());
        }
        Ok(settings)
    }

    /// How long a rate is measured.
    pub fn window(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    /// How long the load runs before the measurement.
    pub fn warming(&self) -> Duration {
        Duration::from_secs_f64(self.warm_up.max(0.0))
    }
}
