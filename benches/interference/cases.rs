//! A case: a cluster, clients whose requests are timed, and rounds that alternate undisturbed and disturbed windows.
//!
//! `main` calls [`measure`] for each case and passes the results to `report`. The timed clients send requests all the
//! time; a [`Window`] only selects the samples between two times. Before an undisturbed window, all written data are on
//! the disk, and the work that the last disturbance caused is done.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::closed_loop::Load;
use crate::cpu::{Processes, Usage};
use crate::disturbances::{Disturbance, FullLoad, Refill, Reports, Snapshots};
use crate::minfs::MinfsConnection;
use crate::operation::Operation;
use crate::probe::{Probe, Sample};
use crate::settings::{Case, Settings};
use crate::support::cluster::{Cluster, Setup};
use crate::system::Connection;
use crate::trees::Reclaim;
use crate::workload::Stock;

/// The number of files for stats.
const SEEN: usize = 10_000;

/// The number of connections for requests that are not timed.
const CONNECTIONS: usize = 16;

/// The number of clients that make files. Their requests are not timed.
const FILLERS: usize = 256;

/// A pause after a sync, before an undisturbed window. It does not count.
const BREATH: Duration = Duration::from_millis(500);

/// The longest time in which the timed clients catch up after the preparation of a round, and the pause between two
/// checks.
const CATCH_UP: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(20);

/// A running cluster, and the files and connections for its clients.
pub struct World {
    /// Its processes.
    pub cluster: Cluster,
    /// The leader.
    pub leader: usize,
    /// The files for the clients.
    pub stock: Arc<Stock>,
    /// Connections to the leader that no timed client uses.
    pub connections: Vec<Connection>,
}

/// The time span of samples that belong together.
#[derive(Clone, Debug)]
pub struct Window {
    /// The phase of the case; 0 is undisturbed.
    pub phase: usize,
    /// The round, counted from 0.
    pub round: usize,
    /// A sample belongs to the window if it is due within one of these spans.
    pub spans: Vec<(Instant, Instant)>,
    /// Processor time from the start of the first span to the end of the last, and the length of this time.
    pub usage: (Usage, Duration),
    /// An additional remark for the report.
    pub remark: Option<String>,
}

/// The results of a case.
pub struct Measured {
    /// The names of its phases.
    pub phases: Vec<&'static str>,
    /// In chronological order.
    pub windows: Vec<Window>,
    /// In the order of their answers.
    pub samples: Vec<Sample>,
}

impl World {
    /// Starts a new cluster that contains only the files for stats.
    pub async fn new(setup: Setup, settings: &Settings) -> Result<World, String> {
        let mut cluster = settings.cluster(setup).await;
        let leader = cluster.leader().await;
        let connections = connections(&cluster, leader);
        let stock = Arc::new(Stock::prepare(&connections, SEEN).await?);
        Ok(World {
            cluster,
            leader,
            stock,
            connections,
        })
    }

    /// Finds the leader again, after another node became the leader or the nodes restarted.
    pub async fn find_leader(&mut self) {
        self.leader = self.cluster.complete().await;
        self.connections = connections(&self.cluster, self.leader);
    }

    /// The current processes.
    pub fn processes(&self) -> Processes {
        Processes::of(&self.cluster, self.leader)
    }

    /// A load with this many clients. It runs on the thread of the caller.
    pub fn load(&self, operation: Operation, clients: usize) -> Load<'_> {
        Load {
            operation,
            clients,
            connections: &self.connections,
            stock: &self.stock,
        }
    }

    /// Makes this many files as fast as possible.
    pub async fn fill(&self, files: usize) -> Result<(), String> {
        self.load(Operation::Create, FILLERS).repeat(files).await
    }
}

fn connections(cluster: &Cluster, leader: usize) -> Vec<Connection> {
    (0..CONNECTIONS)
        .map(|_| Connection::Minfs(MinfsConnection::new(cluster.channel(leader))))
        .collect()
}

/// Measures a case.
pub async fn measure(case: Case, settings: &Settings) -> Result<Measured, String> {
    let (state, tree) = (settings.state, settings.tree);
    match case {
        Case::Writes => {
            disturbed_by(
                FullLoad {
                    clients: settings.writers,
                },
                settings,
            )
            .await
        }
        Case::Snapshot => disturbed_by(Snapshots { files: state }, settings).await,
        Case::Reclaim => {
            disturbed_by(
                Reclaim {
                    files: tree,
                    round: 0,
                },
                settings,
            )
            .await
        }
        Case::Refill => disturbed_by(Refill { files: state }, settings).await,
        Case::Reports => {
            let reports = Reports {
                fleet: None,
                servers: settings.data_servers,
                blocks: settings.blocks,
            };
            disturbed_by(reports, settings).await
        }
        Case::Failover => unreachable!("the failover case has no windows"),
    }
}

async fn disturbed_by(mut disturbance: impl Disturbance, settings: &Settings) -> Result<Measured, String> {
    let mut world = World::new(disturbance.setup(), settings).await?;
    disturbance.prepare(&mut world).await?;
    let probe = Probe::start(&world.cluster, world.leader, &world.stock, settings);
    let windows = rounds(&mut disturbance, &mut world, &probe, settings).await;
    // The clients must end before their servers, also after an error.
    let samples = probe.stop();
    let windows = windows?;
    if world.cluster.leader().await != world.leader {
        return Err("the leader changed during the measurement".to_owned());
    }
    Ok(Measured {
        phases: disturbance.phases(),
        windows,
        samples: samples?,
    })
}

async fn rounds(
    disturbance: &mut impl Disturbance,
    world: &mut World,
    probe: &Probe,
    settings: &Settings,
) -> Result<Vec<Window>, String> {
    let mut windows = Vec::new();
    for round in 0..settings.rounds {
        disturbance.make_ready(world, round).await?;
        settle(probe, settings.clients).await?;
        windows.push(undisturbed(world, round, settings.window()).await?);
        for phase in 1..disturbance.phases().len() {
            let (before, begun) = (Usage::now(&world.processes())?, Instant::now());
            let disturbed = disturbance.disturb(world, phase, settings.window()).await?;
            let usage = match disturbed.usage {
                Some(usage) => usage,
                None => (Usage::now(&world.processes())?.since(&before), begun.elapsed()),
            };
            windows.push(Window {
                phase,
                round,
                spans: disturbed.spans,
                usage,
                remark: disturbed.remark,
            });
        }
        eprintln!("round {} of {}", round + 1, settings.rounds);
    }
    Ok(windows)
}

/// Flushes all written data now, so that no window contains this work. Then waits until late clients have caught up.
async fn settle(probe: &Probe, clients: usize) -> Result<(), String> {
    let synced = tokio::task::spawn_blocking(rustix::fs::sync).await;
    synced.map_err(|error| format!("sync: {error}"))?;
    sleep(BREATH).await;
    let begun = Instant::now();
    while probe.late() > clients {
        if begun.elapsed() > CATCH_UP {
            return Err(format!(
                "{} requests are late: the request rate is too high",
                probe.late()
            ));
        }
        sleep(LOOK).await;
    }
    Ok(())
}

async fn undisturbed(world: &World, round: usize, length: Duration) -> Result<Window, String> {
    let processes = world.processes();
    let (before, begun) = (Usage::now(&processes)?, Instant::now());
    // This sleep is the length of the window; it does not wait for an event.
    sleep(length).await;
    Ok(Window {
        phase: 0,
        round,
        spans: vec![(begun, Instant::now())],
        usage: (Usage::now(&processes)?.since(&before), begun.elapsed()),
        remark: None,
    })
}
