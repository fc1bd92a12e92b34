//! The settings of a run: the arguments of the command line. `main` reads them once.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};

use crate::support::cluster::{Cluster, Setup};

/// Measures how other work in the cluster affects the requests of one client.
#[derive(Clone, Debug, Parser)]
#[command(name = "interference")]
pub struct Settings {
    /// Number of rounds; each has an undisturbed window and then the disturbance
    #[arg(long, default_value_t = 5)]
    pub rounds: usize,
    /// Seconds of an undisturbed window, and of a disturbance without a final event
    #[arg(long, default_value_t = 4.0)]
    pub seconds: f64,
    /// The cases to measure
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Case::value_variants())]
    pub cases: Vec<Case>,
    /// Requests a second of the mixed load, four stats for each create
    #[arg(long, default_value_t = 1000)]
    pub rate: u32,
    /// Number of clients that share the mixed load
    #[arg(long, default_value_t = 32)]
    pub clients: usize,
    /// Stats a second of the single client
    #[arg(long, default_value_t = 100)]
    pub single_rate: u32,
    /// Number of clients of the full load
    #[arg(long, default_value_t = 256)]
    pub writers: usize,
    /// Number of files in the state for snapshots
    #[arg(long, default_value_t = 1_000_000)]
    pub state: usize,
    /// Number of files in the tree that is deleted
    #[arg(long, default_value_t = 100_000)]
    pub tree: usize,
    /// Number of DataServers that report
    #[arg(long, default_value_t = 100)]
    pub data_servers: u16,
    /// Number of blocks that each of them reports
    #[arg(long, default_value_t = 100_000)]
    pub blocks: u64,
    /// How many times the leader is killed
    #[arg(long, default_value_t = 30)]
    pub failovers: usize,
    /// Another MetaServer program, to compare with that of this build
    #[arg(long)]
    pub metaserver: Option<PathBuf>,
    /// Cargo passes this
    #[arg(long, hide = true)]
    bench: bool,
}

/// The cases of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Case {
    /// A full load of creates.
    Writes,
    /// Every node makes a snapshot.
    Snapshot,
    /// A tree is deleted and reclaimed.
    Reclaim,
    /// A follower with an empty disk is refilled.
    Refill,
    /// DataServers report their blocks.
    Reports,
    /// Leaders are killed.
    Failover,
}

impl Case {
    /// The name in the report.
    pub fn label(self) -> &'static str {
        match self {
            Case::Writes => "A full write load",
            Case::Snapshot => "Every node makes a snapshot",
            Case::Reclaim => "A large tree is deleted and reclaimed",
            Case::Refill => "A wiped follower is refilled",
            Case::Reports => "DataServers report their blocks",
            Case::Failover => "The leader is killed",
        }
    }
}

impl Settings {
    /// Reads the command line. For a wrong argument, clap prints an explanation and ends the process.
    pub fn from_arguments() -> Result<Settings, String> {
        let settings = Settings::parse();
        let positive = [
            settings.rounds,
            settings.clients,
            settings.writers,
            settings.failovers,
        ];
        if positive.contains(&0)
            || settings.seconds <= 0.0
            || settings.rate == 0
            || settings.single_rate == 0
            || settings.data_servers < 3
        {
            return Err(
                "rounds, clients, writers, failovers, seconds and rates must be more than 0, and there \
                        must be 3 DataServers"
                    .to_owned(),
            );
        }
        Ok(settings)
    }

    /// Starts a new cluster of the servers that are measured.
    pub async fn cluster(&self, setup: Setup) -> Cluster {
        let mut cluster = Cluster::new(setup);
        for n in cluster.all() {
            if let Some(binary) = &self.metaserver {
                cluster.binary(n, binary);
            }
            match n {
                0 => cluster.bootstrap(n),
                _ => cluster.start(n),
            }
        }
        cluster.complete().await;
        cluster
    }

    /// The length of a window without a final event.
    pub fn window(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }
}
