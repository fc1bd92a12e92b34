//! Simulated DataServers. They have no bytes: they report the blocks that were placed on them, and carry out orders at once.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use minfs::domain::upkeep::block_set::BlockSet;
use minfs_client::Client;
use minfs_proto::admin::ReportBlocksRequest;
use minfs_proto::data::reports::{BlockChanges, MAX_BLOCKS, digest_of};
use minfs_proto::dfs::HeartbeatRequest;
use minfs_proto::dfs::command::Action;
use prost::Message;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::support::cluster::Cluster;

/// The time between two heartbeats of a real DataServer: without changes, and with changes.
const INTERVAL: Duration = Duration::from_secs(5);
const BUSY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Disk {
    blocks: BlockSet,
    digest: u64,
    unreported: Vec<u64>,
}

impl Disk {
    /// Both lists are ascending.
    fn change(&mut self, removed: &[u64], added: &[u64]) {
        self.blocks.edit(None, removed, added, |block, has_come| {
            self.digest = if has_come {
                self.digest.wrapping_add(digest_of(block, false))
            } else {
                self.digest.wrapping_sub(digest_of(block, false))
            };
            self.unreported
                .extend((self.unreported.len() < MAX_BLOCKS).then_some(block));
        });
    }

    fn take_changes(&mut self, list_from: Option<u64>) -> BlockChanges {
        let mut named = std::mem::take(&mut self.unreported);
        let mut listed = self.blocks.range(list_from.unwrap_or(u64::MAX)..u64::MAX);
        named.sort_unstable();
        let (mut good, gone): (Vec<_>, _) = named.into_iter().partition(|block| self.blocks.contains(*block));
        good.extend(listed.by_ref().take(MAX_BLOCKS));
        good.sort();
        BlockChanges {
            good,
            gone,
            page: list_from.map(|from| from..=listed.next().map_or(u64::MAX, |next| next - 1)),
            digest: self.digest,
            held: self.blocks.span(),
            ..BlockChanges::default()
        }
    }
}

/// DataServers that send heartbeats until they are stopped.
pub struct Fleet {
    /// By their addresses.
    servers: HashMap<String, (Arc<Mutex<Disk>>, AbortHandle)>,
    /// The bytes of all requests so far.
    pub sent: Arc<AtomicU64>,
}

/// No process listens there: nobody asks a DataServer for anything.
fn address(host: u64, disk: u64) -> String {
    format!("127.1.{}.{}:{}", host / 200, host % 200 + 1, 32_100 + disk)
}

impl Fleet {
    /// Starts `count` DataServers, `per_host` on each host.
    pub async fn start(cluster: &Cluster, count: u64, per_host: u64) -> Fleet {
        let mut servers = HashMap::new();
        let sent = Arc::<AtomicU64>::default();
        for n in 0..count {
            let addr = address(n / per_host, n % per_host);
            let disk = Arc::<Mutex<Disk>>::default();
            let heartbeat = HeartbeatRequest {
                data_server_id: format!("ds-{n}"),
                data_server_addr: addr.clone(),
                free_space: 4 << 40,
                total_capacity: 20 << 40,
                ..HeartbeatRequest::default()
            };
            let client = cluster.any_client().await;
            let task = tokio::spawn(report(client, heartbeat, disk.clone(), sent.clone()));
            servers.insert(addr, (disk, task.abort_handle()));
        }
        Fleet { servers, sent }
    }

    /// The DataServer at `addr` gets these blocks, which are ascending.
    pub fn store(&self, addr: &str, blocks: &[u64]) {
        if let Some((disk, _)) = self.servers.get(addr) {
            disk.lock().unwrap().change(&[], blocks);
        }
    }

    /// Stops the DataServers of the first host. Returns how many replicas they had.
    pub fn lose_host(&mut self, per_host: u64) -> usize {
        let lose = |disk| {
            let (disk, task) = self.servers.remove(&address(0, disk)).unwrap();
            task.abort();
            disk.lock().unwrap().blocks.len()
        };
        (0..per_host).map(lose).sum()
    }
}

async fn report(client: Client, heartbeat: HeartbeatRequest, disk: Arc<Mutex<Disk>>, sent: Arc<AtomicU64>) {
    let mut list_from = None;
    for sequence in 1..=u64::MAX {
        let began = Instant::now();
        let changes = BlockChanges {
            sequence,
            ..disk.lock().unwrap().take_changes(list_from.take())
        };
        let request = ReportBlocksRequest::new(&heartbeat, &changes);
        sent.fetch_add(request.encoded_len() as u64, Ordering::Relaxed);
        let answer = client.report_blocks(request).await.unwrap_or_default();
        list_from = answer.list_from;
        let has_more = answer.has_more;
        let orders = answer.heartbeat().unwrap_or_default().commands;
        let [removed, added] = [Action::DeleteBlock, Action::CopyBlock].map(|action| {
            let orders = orders.iter().filter(|it| it.action() == action);
            let mut blocks = Vec::from_iter(orders.map(|it| it.block_id));
            blocks.sort_unstable();
            blocks
        });
        disk.lock().unwrap().change(&removed, &added);
        while list_from.is_none() && began.elapsed() < INTERVAL {
            sleep(BUSY_INTERVAL).await;
            if has_more || !disk.lock().unwrap().unreported.is_empty() {
                break;
            }
        }
    }
}
