//! Sends many invalid and extreme requests to a cluster of real processes. Checks that the cluster continues to serve,
//! that its memory stays within a limit, and that its state does not change.
//!
//! `MINFS_HOSTILE_REQUESTS=1000000 cargo test --release --test hostile --
//! --nocapture` sends a million requests. `MINFS_HOSTILE_SEED` is the seed for the random choices.
//!
//! Read the modules in this order: `grpc` (a client that can send invalid requests), `requests` (invalid client
//! requests), `frames` (connections that break the protocol), `peers` (requests to the port for other MetaServers),
//! `burdens` (slow and endless requests).
#![allow(clippy::unwrap_used)]

mod burdens;
mod dice;
mod frames;
mod grpc;
mod peers;
mod requests;

#[path = "../support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_client::{Client, Kind, Node};
use minfs_proto::v1::{Finalize, LocateResponse};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use burdens::Burdens;
use grpc::{Call, End, OK, Tally, Wire};
use peers::Target;
use support::cluster::{Cluster, Setup, turn};
use support::data_servers::Fleet;
use support::memory::{Memory, memory};
use support::setting;

/// The memory limit of a node.
const MOST_MEMORY: u64 = 1 << 30;

/// The number of attackers for each node, and the number of concurrent calls of each.
const ATTACKERS: usize = 2;
const AT_ONCE: usize = 32;

/// The time limit for a normal operation during the attack, with its retries: the time limit of one request and a
/// second try. It is longer in a build without optimization: such a build is slower, and other tests may run at the
/// same time.
const ORDINARY: Duration = Duration::from_secs(if cfg!(debug_assertions) { 60 } else { 10 });

/// The servers must end all burdens within this time. An answer may wait for at most 20 s.
const RID_WITHIN: Duration = Duration::from_mins(1);

/// The limit for the growth of a node's log, in bytes. Clients must not be able to fill the disk with log lines.
const MOST_LOG: usize = 256 << 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_change_nothing_and_other_clients_are_served() {
    let _turn = turn();
    let requests = setting("MINFS_HOSTILE_REQUESTS", 10_000);
    let seed = setting("MINFS_HOSTILE_SEED", 1);
    let mut cluster = Cluster::formed(Setup::default()).await;
    let fleet = Fleet::start(&cluster, 3).await;
    furnish(&cluster.any_client().await).await;
    cluster.level().await;
    let before = portraits(&cluster).await;
    let processes: Vec<_> = cluster.all().into_iter().map(|n| cluster.process(n)).collect();
    let logs: Vec<_> = cluster.all().into_iter().map(|n| cluster.log(n).len()).collect();
    print_memory("before", &processes);

    let addrs: Vec<_> = cluster.nodes().map(|node| node.grpc_addr.clone()).collect();
    let burdens = Burdens::put_on(&addrs, "/big");
    let ordinary = Ordinary::start(&cluster).await;
    let begun = Instant::now();
    let tally = storm(&cluster, requests, seed).await;
    let took = begun.elapsed();
    println!(
        "{requests} hostile requests in {took:.1?}, {:.0} a second: {tally:?}",
        requests as f64 / took.as_secs_f64()
    );
    print_memory("after the storm", &processes);
    let shed = burdens.lift(RID_WITHIN).await;
    println!("ended burdens for each node: {shed:?}");
    ordinary.stop().await;
    print_memory("at rest", &processes);

    for n in cluster.all() {
        assert!(cluster.ended(n).is_none(), "node {n} has ended");
        assert_eq!(cluster.process(n), processes[n]);
        let peak = memory(processes[n], Memory::Peak);
        assert!(peak < MOST_MEMORY, "node {n} had {} MiB in memory", peak >> 20);
        let logged = cluster.log(n).len() - logs[n];
        assert!(logged < MOST_LOG, "node {n} has logged {logged} bytes");
    }
    cluster.complete_and_level().await;
    assert_eq!(portraits(&cluster).await, before);
    fleet.stop().await;
}

fn print_memory(when: &str, processes: &[u32]) {
    let mib = |which| -> Vec<_> {
        processes
            .iter()
            .map(|process| memory(*process, which) >> 20)
            .collect()
    };
    println!(
        "memory {when}: {:?} MiB, at most {:?}",
        mib(Memory::Now),
        mib(Memory::Peak)
    );
}

/// Makes some files with blocks, and a directory whose listing has about 300 KiB.
async fn furnish(client: &Client) {
    for directory in ["/files", "/big", "/ordinary"] {
        client.create(directory, Kind::Directory).await.unwrap();
    }
    for (n, blocks) in [(1, 1), (2, 3), (3, 200)] {
        let path = format!("/files/f-{n}");
        let size = blocks * 4_194_304 - 7;
        client.create(&path, Kind::File).await.unwrap();
        let allocated = client.allocate(&path, size).await.unwrap();
        let content = Finalize {
            size,
            md5: "d41d8cd98f00b204e9800998ecf8427e".to_owned(),
            ..Finalize::default()
        };
        client.finalize(&path, &allocated, content).await.unwrap();
    }
    let create = |n| async move {
        let path = format!("/big/{n:04}-{}", "x".repeat(240));
        client.create(&path, Kind::File).await.unwrap();
    };
    for hundred in 0..10 {
        join_all((0..100).map(|n| create(100 * hundred + n))).await;
    }
}

/// Everything that a node reports about the state.
#[derive(Debug, PartialEq)]
struct Portrait {
    entries: Vec<Node>,
    blocks: BTreeMap<String, LocateResponse>,
    data_servers: Vec<(String, i32)>,
    inodes: u64,
}

async fn portraits(cluster: &Cluster) -> Vec<Portrait> {
    let mut all = Vec::new();
    for n in cluster.all() {
        let client = cluster.client(n).await;
        let mut entries = Vec::new();
        let mut blocks = BTreeMap::new();
        let mut rest = vec!["/".to_owned()];
        while let Some(directory) = rest.pop() {
            for mut entry in client.list(&directory).await.unwrap() {
                let path = format!("{}/{}", directory.trim_end_matches('/'), entry.name);
                match entry.kind() {
                    Kind::Directory => rest.push(path.clone()),
                    _ if directory == "/files" => {
                        let of_file = client.locate(&path).await.unwrap();
                        blocks.insert(path.clone(), of_file);
                    }
                    _ => {}
                }
                if path == "/ordinary" {
                    (entry.mtime_ms, entry.ctime) = (0, None); // files come and go there
                }
                entries.push(entry);
            }
        }
        let servers = client.cluster_info().await.unwrap().data_server;
        all.push(Portrait {
            entries,
            blocks,
            data_servers: servers
                .into_iter()
                .map(|server| (server.host, server.port))
                .collect(),
            inodes: cluster.status(n).await.unwrap().inodes,
        });
    }
    all
}

/// Sends this number of requests to all nodes. Returns how they ended.
async fn storm(cluster: &Cluster, requests: u64, seed: u64) -> Tally {
    let left = Arc::new(AtomicU64::new(requests));
    let mut attackers = JoinSet::new();
    for n in cluster.all() {
        let node = cluster.node(n);
        let target = Target::of(&node.raft_addr).await;
        for number in 0..ATTACKERS {
            let attacker = Attacker {
                grpc: Line::to(&node.grpc_addr),
                raft: Line::to(&node.raft_addr),
                target: target.clone(),
                rng: StdRng::seed_from_u64(seed.wrapping_mul(1000) + (n * ATTACKERS + number) as u64),
                left: left.clone(),
                tally: Tally::new(),
            };
            attackers.spawn(attacker.run());
        }
    }
    let mut total = Tally::new();
    while let Some(tally) = attackers.join_next().await {
        for (end, count) in tally.unwrap() {
            *total.entry(end).or_default() += count;
        }
    }
    total
}

/// An attacker of one node. It uses both ports of the node.
struct Attacker {
    grpc: Line,
    raft: Line,
    target: Target,
    rng: StdRng,
    left: Arc<AtomicU64>,
    tally: Tally,
}

impl Attacker {
    async fn run(mut self) -> Tally {
        while self.take(AT_ONCE) {
            let rng = &mut self.rng;
            match rng.random_range(0..10) {
                0..=7 => {
                    let calls: Vec<_> = (0..AT_ONCE).map(|_| requests::any(rng)).collect();
                    self.grpc.send(&calls, &mut self.tally).await;
                }
                8 => {
                    let calls: Vec<_> = (0..AT_ONCE).map(|_| peers::any(&self.target, rng)).collect();
                    self.raft.send(&calls, &mut self.tally).await;
                }
                _ => {
                    for n in 0..AT_ONCE {
                        let line = if n % 4 == 0 { &self.raft } else { &self.grpc };
                        frames::attack(&line.addr, rng).await;
                    }
                    *self.tally.entry(End::Closed).or_default() += AT_ONCE as u64;
                }
            }
        }
        self.tally
    }

    /// Takes `count` of the requests that are left. Returns false when none is left.
    fn take(&self, count: usize) -> bool {
        let less = |left: u64| left.checked_sub(count as u64);
        self.left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, less)
            .is_ok()
    }
}

/// A connection that is opened again when the server has closed it.
struct Line {
    addr: String,
    wire: Option<Wire>,
}

impl Line {
    fn to(addr: &str) -> Line {
        Line {
            addr: addr.to_owned(),
            wire: None,
        }
    }

    async fn send(&mut self, calls: &[Call], tally: &mut Tally) {
        if self.wire.as_ref().is_none_or(Wire::is_closed) {
            self.wire = Wire::connect(&self.addr).await;
        }
        let Some(wire) = &self.wire else {
            *tally.entry(End::Closed).or_default() += calls.len() as u64;
            return;
        };
        let ends = join_all(calls.iter().map(|call| wire.call(call))).await;
        for (call, end) in calls.iter().zip(ends) {
            assert!(
                !call.wrong || end != End::Status(OK),
                "this was done: {} {:?}…",
                call.path,
                &call.body[..call.body.len().min(200)]
            );
            *tally.entry(end).or_default() += 1;
        }
    }
}

/// Clients that send normal requests to every node.
struct Ordinary {
    over: Arc<AtomicBool>,
    clients: JoinSet<Vec<Duration>>,
}

impl Ordinary {
    async fn start(cluster: &Cluster) -> Ordinary {
        let over = Arc::<AtomicBool>::default();
        let mut clients = JoinSet::new();
        for n in cluster.all() {
            let client = cluster.client(n).await.with_timeout(ORDINARY);
            let over = over.clone();
            clients.spawn(async move {
                let mut times = Vec::new();
                for number in 0.. {
                    if over.load(Ordering::Relaxed) {
                        break;
                    }
                    let path = format!("/ordinary/{n}-{number}");
                    let mut timed = Instant::now();
                    let mut took = || times.push(std::mem::replace(&mut timed, Instant::now()).elapsed());
                    client.create(&path, Kind::File).await.unwrap();
                    took();
                    assert_eq!(
                        format!("/ordinary/{}", client.stat(&path).await.unwrap().name),
                        path
                    );
                    took();
                    assert_eq!(client.list("/files").await.unwrap().len(), 3);
                    took();
                    client.delete(&path, false).await.unwrap();
                    took();
                }
                times
            });
        }
        Ordinary { over, clients }
    }

    async fn stop(mut self) {
        self.over.store(true, Ordering::Relaxed);
        let mut times = Vec::new();
        while let Some(of_client) = self.clients.join_next().await {
            times.extend(of_client.unwrap());
        }
        times.sort();
        let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
        println!(
            "{} ordinary operations in the storm: half within {:.1?}, 99 of 100 within {:.1?}, all within {:.1?}",
            times.len(),
            at(0.5),
            at(0.99),
            at(1.0)
        );
        assert!(at(1.0) < ORDINARY, "{:?}", at(1.0));
    }
}
