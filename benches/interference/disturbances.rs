//! The disturbances: a full load, snapshots, the reclaiming of a tree, the refill of a follower, and the reports of
//! DataServers.
//!
//! `cases` prepares a disturbance. In each round, it calls the disturbance once for each phase except the first, which
//! is undisturbed. Some disturbances end with an event and not after a fixed time: the last snapshot exists, the last
//! record is freed, or the follower votes again.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::cases::World;
use crate::cpu::Usage;
use crate::fleet::{Beats, Fleet, INTERVAL};
use crate::operation::Operation;
use crate::support::cluster::Setup;

/// The timeout for a disturbance that ends with an event.
const BOUND: Duration = Duration::from_secs(120);

/// The pause between two checks.
const LOOK: Duration = Duration::from_millis(5);

/// A window includes this time after a snapshot, because the node then shortens its log.
const AFTERMATH: Duration = Duration::from_millis(500);

/// The result of a disturbance.
#[derive(Default)]
pub struct Disturbed {
    /// The time spans of the disturbance.
    pub spans: Vec<(Instant, Instant)>,
    /// Processor time, and the length of its measurement. `None`: the caller measures both.
    pub usage: Option<(Usage, Duration)>,
    /// An additional remark for the report.
    pub remark: Option<String>,
}

impl Disturbed {
    /// A disturbance that ends now.
    pub fn since(begun: Instant) -> Disturbed {
        Disturbed {
            spans: vec![(begun, Instant::now())],
            ..Disturbed::default()
        }
    }
}

/// A kind of disturbance.
pub trait Disturbance {
    /// The configuration of the cluster.
    fn setup(&self) -> Setup {
        Setup::default()
    }

    /// The names of its phases, the undisturbed one first.
    fn phases(&self) -> Vec<&'static str>;

    /// Prepares the cluster once, before all rounds.
    async fn prepare(&mut self, _world: &mut World) -> Result<(), String> {
        Ok(())
    }

    /// Prepares the cluster for each round.
    async fn make_ready(&mut self, _world: &mut World, _round: usize) -> Result<(), String> {
        Ok(())
    }

    /// Runs the disturbance until its final event, or for `length`.
    async fn disturb(
        &mut self,
        world: &mut World,
        phase: usize,
        length: Duration,
    ) -> Result<Disturbed, String>;
}

/// Waits for the event that ends a disturbance.
pub async fn until(what: &str, mut fact: impl AsyncFnMut() -> bool) -> Result<(), String> {
    let begun = Instant::now();
    while !fact().await {
        if begun.elapsed() > BOUND {
            return Err(format!("timeout after {BOUND:?}: {what}"));
        }
        sleep(LOOK).await;
    }
    Ok(())
}

// --- a full load ---

/// Enough clients to keep the machine busy. They first read, as a comparison, and then create.
pub struct FullLoad {
    pub clients: usize,
}

impl Disturbance for FullLoad {
    fn phases(&self) -> Vec<&'static str> {
        vec!["undisturbed", "full load of stats", "full load of creates"]
    }

    async fn disturb(
        &mut self,
        world: &mut World,
        phase: usize,
        length: Duration,
    ) -> Result<Disturbed, String> {
        let operation = if phase == 1 {
            Operation::Stat
        } else {
            Operation::Create
        };
        let warm_up = Duration::from_millis(500);
        let begun = Instant::now() + warm_up;
        let load = world.load(operation, self.clients);
        let window = load.measure(warm_up, length, &world.processes()).await?;
        let rate = window.latencies.len() as f64 / window.length.as_secs_f64();
        Ok(Disturbed {
            spans: vec![(begun, begun + window.length)],
            usage: Some((window.usage, window.length)),
            remark: Some(format!(
                "{rate:.0} a second, p50 {:.2} ms, p99 {:.2} ms",
                window.latencies.value_at_quantile(0.5) as f64 / 1e6,
                window.latencies.value_at_quantile(0.99) as f64 / 1e6
            )),
        })
    }
}

// --- snapshots ---

/// Every node often makes a snapshot of a large state.
pub struct Snapshots {
    pub files: usize,
}

/// A cluster whose nodes make snapshots often.
fn many_snapshots() -> Setup {
    Setup {
        snapshot_interval: "15s",
        snapshot_threshold: 1000,
        ..Setup::default()
    }
}

/// The files in the snapshot directories of the nodes.
fn snapshots(world: &World) -> Vec<BTreeSet<String>> {
    let names = |n: usize| {
        let dir = world.cluster.data_dir(n).join("raft").join("snapshots");
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect()
    };
    world.cluster.all().into_iter().map(names).collect()
}

fn is_building(names: &BTreeSet<String>) -> bool {
    names.iter().any(|name| name.starts_with("building-"))
}

fn made(names: &BTreeSet<String>) -> Option<&String> {
    names.iter().rfind(|name| name.ends_with(".meta"))
}

impl Disturbance for Snapshots {
    fn setup(&self) -> Setup {
        many_snapshots()
    }

    fn phases(&self) -> Vec<&'static str> {
        vec!["undisturbed", "snapshots"]
    }

    async fn prepare(&mut self, world: &mut World) -> Result<(), String> {
        world.fill(self.files).await
    }

    async fn make_ready(&mut self, world: &mut World, round: usize) -> Result<(), String> {
        if round == 0 {
            // The first undisturbed window then starts right after a snapshot, and ends before the next one.
            self.disturb(world, 1, Duration::ZERO).await?;
        }
        Ok(())
    }

    async fn disturb(&mut self, world: &mut World, _: usize, _: Duration) -> Result<Disturbed, String> {
        let before = snapshots(world);
        if before.iter().any(is_building) {
            return Err("a snapshot began within the undisturbed window".to_owned());
        }
        let mut spans: Vec<(Instant, Instant)> = Vec::new();
        let mut began = None::<(Instant, Usage)>;
        let mut building = false;
        until("every node makes a snapshot", async || {
            let (now, names) = (Instant::now(), snapshots(world));
            let was_building = std::mem::replace(&mut building, names.iter().any(is_building));
            match (was_building, building) {
                (false, true) => {
                    spans.push((now, now));
                    if began.is_none() {
                        began = Usage::now(&world.processes()).ok().map(|usage| (now, usage));
                    }
                }
                (true, _) => spans.last_mut().unwrap().1 = now,
                (false, false) => {}
            }
            let differ = before.iter().zip(&names).all(|(old, new)| made(old) != made(new));
            differ && !building
        })
        .await?;
        sleep(AFTERMATH).await;
        let usage = began
            .map(|(at, usage)| Usage::now(&world.processes()).map(|now| (now.since(&usage), at.elapsed())));
        let made: f64 = spans
            .iter()
            .map(|(begin, end)| (*end - *begin).as_secs_f64())
            .sum();
        for span in &mut spans {
            span.1 += AFTERMATH;
        }
        Ok(Disturbed {
            spans,
            usage: usage.transpose()?,
            remark: Some(format!("snapshots were being made for {made:.2} s")),
        })
    }
}

// --- a follower is refilled ---

/// A follower loses its disk. The leader refills it with a snapshot of a large state.
pub struct Refill {
    pub files: usize,
}

impl Disturbance for Refill {
    fn setup(&self) -> Setup {
        many_snapshots()
    }

    fn phases(&self) -> Vec<&'static str> {
        vec!["undisturbed", "refilling"]
    }

    async fn prepare(&mut self, world: &mut World) -> Result<(), String> {
        world.fill(self.files).await?;
        // Each node gets a snapshot of almost all files, and a log that starts after it. From then on, no node
        // makes another snapshot.
        let before = snapshots(world);
        world.fill(10_000).await?;
        until("every node has made another snapshot", async || {
            let _ = world.fill(100).await;
            let now = snapshots(world);
            before.iter().zip(&now).all(|(old, new)| made(old) != made(new)) && !now.iter().any(is_building)
        })
        .await?;
        let (cluster, setup) = (&mut world.cluster, self.setup());
        let rare = fs::read_to_string(cluster.dir().join("config.yaml"))
            .map_err(|error| error.to_string())?
            .replace(
                &format!("snapshot_interval: {}", setup.snapshot_interval),
                "snapshot_interval: 10h",
            )
            .replace(
                &format!("snapshot_threshold: {}", setup.snapshot_threshold),
                "snapshot_threshold: 1000000",
            );
        fs::write(cluster.dir().join("rare.yaml"), rare).map_err(|error| error.to_string())?;
        for n in cluster.all() {
            cluster.terminate(n).await;
        }
        for n in cluster.all() {
            cluster.start_with(n, "rare.yaml", &[]);
        }
        world.find_leader().await;
        Ok(())
    }

    async fn disturb(&mut self, world: &mut World, _: usize, _: Duration) -> Result<Disturbed, String> {
        let follower = world.cluster.others(world.leader)[0];
        let before = Usage::now(&world.processes())?;
        let begun = Instant::now();
        world.cluster.kill(follower);
        world.cluster.wipe(follower);
        world.cluster.start_with(follower, "rare.yaml", &[]);
        until("the follower votes again", async || {
            let Some(own) = world.cluster.status(follower).await else {
                return false;
            };
            let Some(leader) = world.cluster.status(world.leader).await else {
                return false;
            };
            let votes =
                |member: &minfs_proto::admin::Member| member.incarnation == own.incarnation && member.voter;
            leader.members.iter().any(votes) && own.applied_index >= leader.applied_index
        })
        .await?;
        let took = begun.elapsed();
        let mut usage = Usage::now(&world.processes())?.since(&before);
        // The new process counts from zero, so the value of the killed process must not be subtracted.
        usage.followers[0] += before.followers[0];
        Ok(Disturbed {
            remark: Some(format!("a voter again after {took:.2?}")),
            usage: Some((usage, took)),
            ..Disturbed::since(begun)
        })
    }
}

// --- DataServers report ---

/// Every DataServer reports all its blocks every five seconds.
pub struct Reports {
    pub fleet: Option<Fleet>,
    pub servers: u16,
    pub blocks: u64,
}

impl Disturbance for Reports {
    fn phases(&self) -> Vec<&'static str> {
        vec!["undisturbed", "reports"]
    }

    async fn prepare(&mut self, world: &mut World) -> Result<(), String> {
        let mut fleet = Fleet::registered(&world.cluster, world.leader, self.servers).await;
        let mut client = world
            .cluster
            .raw(world.leader)
            .max_decoding_message_size(64 << 20);
        // A DataServer without heartbeats gets no new blocks.
        let alive = fleet.beat_steadily(INTERVAL);
        fleet.fill(&mut client, self.blocks).await;
        drop(alive);
        // The first reports cause more work than later ones, so they are not measured.
        fleet.beat_once().await;
        self.fleet = Some(fleet);
        Ok(())
    }

    async fn disturb(&mut self, _: &mut World, _: usize, _: Duration) -> Result<Disturbed, String> {
        let fleet = self.fleet.as_ref().ok_or("no DataServers")?;
        let begun = Instant::now();
        let steady = fleet.beat_steadily(INTERVAL);
        sleep(INTERVAL).await;
        let Beats { latencies, commands } = steady.take();
        let [median, most] = [0.5, 1.0].map(|share| Duration::from_nanos(latencies.value_at_quantile(share)));
        Ok(Disturbed {
            remark: Some(format!(
                "reports were answered in {median:.1?} (median), {most:.1?} (slowest); {commands} commands"
            )),
            ..Disturbed::since(begun)
        })
    }
}
