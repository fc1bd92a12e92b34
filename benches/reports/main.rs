//! Measures the load that many full DataServers put on the leader: while clients write, during a failover, and when a
//! host is lost. Run it with `cargo bench --bench reports`.
//!
//! Begin reading at `main`. The MetaServers are real processes, and `fleet` simulates the DataServers.
//! `MINFS_BENCH_SERVERS` (default 6) sets the number of DataServers, `MINFS_BENCH_PER_HOST` (1) how many share a host,
//! and `MINFS_BENCH_BLOCKS` (4,000,000) the number of blocks on each. `docs/performance/methods.md` describes the
//! method.
#![allow(clippy::unwrap_used)]

mod fleet;
#[path = "../../tests/support/mod.rs"]
mod support;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use minfs_proto::admin::GetUpkeepResponse;
use minfs_proto::dfs::BlockLocations;
use prost::Message;
use tokio::time::sleep;
use tonic::codegen::http::uri::PathAndQuery;

use fleet::Fleet;
use support::cluster::{Cluster, Setup};
use support::requests;
use support::setting;

/// The benchmark uses the servers' allocator, because the simulated DataServers share the machine with the servers that
/// are measured.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The default size of a block, and its replicas.
const BLOCK: u64 = 4 << 20;
const REPLICAS: u64 = 3;

/// The blocks of a large file: 400 GiB. The answer with their locations has some MiB.
const BLOCKS_A_FILE: u64 = 100_000;

/// The pause between the small files that clients write.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// No step of the bench takes longer.
const PATIENCE: Duration = Duration::from_mins(10);

fn main() {
    // `cargo test --all-targets` also runs this program, but must not start a measurement.
    if std::env::args().any(|argument| argument == "--bench") {
        support::process::require_optimized();
        measure();
    }
}

/// A `GetBlockLocationsResponse` whose blocks stay encoded. The first few show where all are.
#[derive(Message)]
struct Allocation {
    #[prost(uint64, tag = "1")]
    inode: u64,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    blocks: Vec<Bytes>,
}

struct Site {
    cluster: Cluster,
    leader: usize,
    fleet: Fleet,
    files: u64,
}

impl Site {
    /// Makes a file, and gives its blocks to the DataServers.
    async fn write(&mut self, blocks: u64) {
        self.files += 1;
        let path = format!("/{}", self.files);
        let size = (blocks * BLOCK) as i64;
        let request = tonic::Request::new(requests::locations(&path, size));
        let mut grpc =
            tonic::client::Grpc::new(self.cluster.channel(self.leader)).max_decoding_message_size(64 << 20);
        grpc.ready().await.unwrap();
        let call = PathAndQuery::from_static("/dfs_project.MetaServerService/GetBlockLocations");
        let answer = grpc
            .unary(request, call, tonic_prost::ProstCodec::default())
            .await;
        let Allocation {
            inode,
            blocks: placed,
        } = answer.unwrap().into_inner();
        let mut placed = placed
            .into_iter()
            .map(|block| BlockLocations::decode(block).unwrap());
        let first = placed.next().unwrap();
        let mut round = vec![first.clone()];
        round.extend(placed.take_while(|block| block.locations != first.locations));
        let mut offsets = std::collections::HashMap::<_, Vec<u64>>::new();
        for (block, offset) in round.iter().zip(0..) {
            block
                .locations
                .iter()
                .for_each(|addr| offsets.entry(addr).or_default().push(offset));
        }
        for (addr, offsets) in offsets {
            let rounds = (0..blocks).step_by(round.len());
            let held = rounds.flat_map(|start| offsets.iter().map(move |offset| start + offset));
            let held = held
                .filter(|index| *index < blocks)
                .map(|index| first.block_id + index);
            self.fleet.store(addr, &Vec::from_iter(held));
        }
        let finalized = requests::finalize(&path, inode, size, "");
        self.cluster
            .raw(self.leader)
            .finalize_write(finalized)
            .await
            .unwrap();
    }

    /// Writes small files until the upkeep `is_done`. Returns how many seconds that took.
    async fn write_until(&mut self, mut is_done: impl FnMut(&GetUpkeepResponse) -> bool) -> f64 {
        let client = self.cluster.client(self.leader).await;
        let began = Instant::now();
        while !client.upkeep().await.is_ok_and(|upkeep| is_done(&upkeep)) {
            assert!(began.elapsed() < PATIENCE, "{}", self.cluster.log(self.leader));
            for _ in 0..5 {
                self.write(1).await;
                sleep(WRITE_PAUSE).await;
            }
        }
        began.elapsed().as_secs_f64()
    }

    /// Writes small files for some time, and prints the rates of that time.
    async fn print_load(&mut self, length: Duration) {
        let now = |site: &Site| {
            let megabits = site.fleet.sent.load(Ordering::Relaxed) as f64 * 8e-6;
            [megabits, site.cluster.processor_time(site.leader).as_secs_f64()]
        };
        let before = now(self);
        let began = Instant::now();
        let seconds = self.write_until(|_| began.elapsed() >= length).await;
        let after = now(self);
        let [mbit, cores] = [0, 1].map(|at| (after[at] - before[at]) / seconds);
        println!("while clients write: {mbit:.3} Mbit/s of reports, {cores:.3} cores of the leader");
    }

    /// The leader's memory without its mapped files, in bytes.
    fn heap(&self) -> f64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.cluster.process(self.leader))).unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        kib.unwrap()
            .trim()
            .trim_end_matches(" kB")
            .parse::<f64>()
            .unwrap()
            * 1024.0
    }
}

#[tokio::main(worker_threads = 2)]
async fn measure() {
    let servers = setting("MINFS_BENCH_SERVERS", 6);
    let per_host = setting("MINFS_BENCH_PER_HOST", 1);
    let replicas = servers * setting("MINFS_BENCH_BLOCKS", 4_000_000);
    let window = Duration::from_secs(setting("MINFS_BENCH_SECONDS", 60));
    let setup = Setup {
        // The simulated disks take any number of copies at once.
        scheduler: "{ max_concurrent_repairs: 10000 }",
        // As by default.
        rebalances: true,
        ..Setup::default()
    };
    let (cluster, leader) = Cluster::led(setup).await;
    let fleet = Fleet::start(&cluster, servers, per_host).await;
    let mut site = Site {
        cluster,
        leader,
        fleet,
        files: 0,
    };
    let client = site.cluster.client(leader).await;
    while client
        .upkeep()
        .await
        .map_or(0, |upkeep| upkeep.data_servers.len() as u64)
        < servers
    {
        sleep(WRITE_PAUSE).await;
    }
    let empty = site.heap();
    for _ in 0..replicas / REPLICAS / BLOCKS_A_FILE {
        site.write(BLOCKS_A_FILE).await;
    }
    println!("{servers} DataServers, {per_host} on each host, {replicas} replicas");

    let sum = |upkeep: &GetUpkeepResponse, of: fn(&minfs_proto::admin::DataServerUpkeep) -> u64| {
        upkeep.data_servers.iter().map(of).sum::<u64>()
    };
    let all = replicas / REPLICAS / BLOCKS_A_FILE * BLOCKS_A_FILE * REPLICAS;
    let is_checked = |upkeep: &GetUpkeepResponse| sum(upkeep, |it| it.block_bytes / BLOCK) >= all;
    site.write_until(is_checked).await;
    site.print_load(window).await;

    let term = site.cluster.answers(leader).await.term;
    let began = Instant::now();
    site.cluster.kill(leader);
    site.leader = site
        .cluster
        .new_leader(&site.cluster.others(leader), term)
        .await
        .0;
    site.write(1).await;
    println!("failover: a write after {:.1?}", began.elapsed());
    site.write_until(|upkeep| sum(upkeep, |it| it.blocks) >= all)
        .await;
    println!("failover: all lists after {:.1?}", began.elapsed());
    site.write_until(is_checked).await;
    println!("failover: all blocks checked after {:.1?}", began.elapsed());
    println!(
        "memory of the new leader: {:.2} bytes for each replica",
        (site.heap() - empty) / replicas as f64
    );

    let lost = site.fleet.lose_host(per_host);
    let down = site
        .write_until(|upkeep| upkeep.data_servers.iter().any(|it| it.status == "down"))
        .await;
    let first = site
        .write_until(|upkeep| upkeep.repairs_running + upkeep.repairs_waiting > 0)
        .await;
    println!("a host with {lost} replicas is down after {down:.1} s, and copies begin {first:.1} s later");
}
