//! Simulated DataServers: they only send heartbeats with full lists. Their blocks exist in the namespace.
//!
//! The files are large: a file of 400 GiB has 100,000 blocks. One request allocates them, the MetaServer places them,
//! and then the file is finalized. Each DataServer then reports
//! exactly the blocks that were placed on it. So FSCK and garbage collection find every replica in its place and have
//! nothing to do.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use hdrhistogram::Histogram;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{FinalizeWriteRequest, GetBlockLocationsRequest, HeartbeatRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tonic::transport::Channel;

use crate::support::cluster::Cluster;
use crate::wire::{Line, encoded};

/// The shortest interval between two heartbeats of a real DataServer.
pub const INTERVAL: Duration = Duration::from_secs(5);

/// The default size of a block, bytes.
const BLOCK: u64 = 4 << 20;

/// The number of blocks of a large file. The answer with their locations has some MiB.
const BLOCKS_A_FILE: u64 = 100_000;

/// The number of replicas of each block: the default.
const REPLICAS: u64 = 3;

/// No process listens on these ports, because no request goes to a DataServer.
const FIRST_PORT: u16 = 32_100;

/// The number of registrations and first reports at the same time.
const AT_ONCE: usize = 16;

/// Simulated DataServers. Each has its own connection to the leader.
pub struct Fleet(Vec<DataServer>);

#[derive(Clone)]
struct DataServer {
    line: Line,
    number: u16,
    beat: Bytes,
}

impl DataServer {
    fn new(number: u16, channel: Channel) -> DataServer {
        let mut server = DataServer {
            line: Line::new(channel),
            number,
            beat: Bytes::new(),
        };
        server.reports(&[]);
        server
    }

    fn reports(&mut self, blocks: &[u64]) {
        self.beat = encoded(&HeartbeatRequest {
            data_server_id: format!("data-server-{}", FIRST_PORT + self.number),
            data_server_addr: format!("0.0.0.0:{}", FIRST_PORT + self.number),
            block_count: blocks.len() as u64,
            free_space: 2 << 40,
            block_ids_report: blocks.iter().copied().collect(),
            total_capacity: 4 << 40,
            ..HeartbeatRequest::default()
        });
    }

    async fn beat(&mut self) -> usize {
        self.line.beat(self.beat.clone()).await.unwrap()
    }
}

impl Fleet {
    /// Registers `count` DataServers without blocks at the leader.
    pub async fn registered(cluster: &Cluster, leader: usize, count: u16) -> Fleet {
        let servers = (0..count).map(|n| DataServer::new(n, cluster.channel(leader)));
        let mut fleet = Fleet(servers.collect());
        fleet.beat_once().await;
        fleet
    }

    /// Every DataServer sends one heartbeat.
    pub async fn beat_once(&mut self) {
        stream::iter(&mut self.0)
            .for_each_concurrent(AT_ONCE, async |server| {
                server.beat().await;
            })
            .await;
    }

    /// Makes large files until every DataServer holds about `each` blocks. The next heartbeats report these blocks for the first
    /// time.
    pub async fn fill(&mut self, client: &mut MetaServerServiceClient<Channel>, each: u64) {
        let (mut held, mut left) = (Held::default(), self.0.len() as u64 * each / REPLICAS);
        for n in 0.. {
            let blocks = left.min(BLOCKS_A_FILE);
            if blocks == 0 {
                break;
            }
            left -= blocks;
            write(client, format!("/large-{n}"), blocks, &mut held).await;
        }
        for server in &mut self.0 {
            let place = format!("127.0.0.1:{}", FIRST_PORT + server.number);
            server.reports(&held.remove(&place).unwrap_or_default());
        }
        assert!(
            held.is_empty(),
            "blocks were placed on unknown DataServers: {:?}",
            held.keys()
        );
    }

    /// Each DataServer sends a heartbeat every `interval`, evenly spread, until the result is dropped.
    pub fn beat_steadily(&self, interval: Duration) -> Steady {
        let beats = Arc::new(Mutex::new(Beats::new()));
        let (begun, count) = (Instant::now(), self.0.len() as u32);
        let mut tasks = JoinSet::new();
        for (server, n) in self.0.iter().zip(0..) {
            let (mut server, beats) = (server.clone(), beats.clone());
            let mut due = begun + interval * n / count;
            tasks.spawn(async move {
                loop {
                    sleep_until(due).await;
                    let commands = server.beat().await;
                    beats.lock().unwrap().add(due, commands);
                    due += interval;
                }
            });
        }
        Steady { beats, _tasks: tasks }
    }
}

/// Blocks by the address of the DataServer that holds them.
type Held = HashMap<String, Vec<u64>>;

/// Makes a file. No DataServer has reported its blocks yet.
async fn write(client: &mut MetaServerServiceClient<Channel>, path: String, blocks: u64, held: &mut Held) {
    let size = (blocks * BLOCK) as i64;
    let asked = GetBlockLocationsRequest {
        path: path.clone(),
        size,
        staged: false,
    };
    let given = client.get_block_locations(asked).await.unwrap().into_inner();
    for block in given.block_locations {
        for place in block.locations {
            held.entry(place).or_default().push(block.block_id);
        }
    }
    let finalized = FinalizeWriteRequest {
        path,
        inode: given.inode,
        size,
        md5: "0123456789abcdef0123456789abcdef".to_owned(),
        staged_block: 0,
    };
    client.finalize_write(finalized).await.unwrap();
}

/// A fleet that sends heartbeats until this value is dropped.
pub struct Steady {
    beats: Arc<Mutex<Beats>>,
    _tasks: JoinSet<()>,
}

impl Steady {
    /// The heartbeats that were answered since the last call.
    pub fn take(&self) -> Beats {
        std::mem::replace(&mut self.beats.lock().unwrap(), Beats::new())
    }
}

/// Answered heartbeats.
pub struct Beats {
    /// Nanoseconds from the time when a heartbeat was due to its answer.
    pub latencies: Histogram<u64>,
    /// The number of commands in the answers.
    pub commands: usize,
}

impl Beats {
    fn new() -> Beats {
        Beats {
            latencies: Histogram::new(3).unwrap(),
            commands: 0,
        }
    }

    fn add(&mut self, due: Instant, commands: usize) {
        self.latencies.record(due.elapsed().as_nanos() as u64).unwrap();
        self.commands += commands;
    }
}
