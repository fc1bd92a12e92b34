//! The machine of a DataServer loses power repeatedly, while clients write, replace and delete blocks, most of them
//! small. All acknowledged changes must be there.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use minfs_dataserver::testing::{MetaServer, Peer, declared, peer, read, some_bytes, write};
use minfs_proto::dfs::DeleteBlockRequest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use super::bytes::Unflushed;
use super::machine::{self, Machine};
use super::setting;
use super::support::cluster::EVENTUALLY;
use super::support::wait::until;
use crate::support::process::{Running, program};

/// Each client has blocks of its own.
const CLIENTS: u64 = 6;
const BLOCKS: u64 = 8;

/// For each block, what it may be: the seed of its data, or `None` if it does not exist. After an acknowledgement there is
/// one possibility.
type Possible = Arc<Mutex<BTreeMap<u64, Vec<Option<u8>>>>>;

/// Whether the block is too large for a pack, and gets a file of its own. For such a file, only an acknowledged write is
/// durable. A deleted one may come back, and the leader then has it deleted again.
fn is_large(block: u64) -> bool {
    block.is_multiple_of(BLOCKS)
}

fn data(block: u64, seed: u8) -> Vec<u8> {
    let least = if is_large(block) { 256 << 10 } else { 0 };
    some_bytes(least + usize::from(seed) * 300, seed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_server_loses_no_acknowledged_small_block() {
    let mut random = StdRng::seed_from_u64(setting("MINFS_POWER_SEED", 1));
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    fs::create_dir(&data_dir).unwrap();
    let library = machine::compile(dir.path());
    let (mut machine, environment) = Machine::new(&library, &data_dir, &dir.path().join("orders"));
    let meta = MetaServer::start();
    let possible = Possible::default();
    let cuts = setting("MINFS_POWER_CUTS", 12);
    for cut in 0..=cuts {
        // Sometimes the power is lost during the start.
        let calls = if cut < cuts && random.random_bool(0.3) {
            random.random_range(1..30)
        } else {
            0
        };
        machine.kill_before_call(calls);
        let mut process = start(&meta, &data_dir, &environment);
        let up = until("it beats or has ended", EVENTUALLY, async || {
            let ended = process.try_wait().unwrap().map(|_| None);
            ended.or_else(|| {
                meta.last_heartbeat("ds")
                    .map(|beat| Some(peer(&beat.data_server_addr)))
            })
        })
        .await;
        if let Some(peer) = up
            && compare(&peer, &possible).await
        {
            if cut == cuts {
                break;
            }
            machine.kill_before_call(random.random_range(1..200));
            let clients = (0..CLIENTS)
                .map(|n| tokio::spawn(change(peer.clone(), n, possible.clone(), random.random())));
            for client in clients.collect::<Vec<_>>() {
                client.await.unwrap();
            }
        }
        let ended = until("it is killed", EVENTUALLY, async || process.try_wait().unwrap()).await;
        assert_eq!(ended.signal(), Some(9), "{ended}");
        let untold = machine.process_ended();
        assert!(
            untold.is_empty(),
            "changes without a record in the journal: {untold:#?}"
        );
        if random.random_bool(0.8) {
            let unflushed = if random.random_bool(0.4) {
                Unflushed::Lost
            } else {
                Unflushed::Random
            };
            machine.lose_power(unflushed, &mut random);
        }
    }
    let written = possible.lock().unwrap().len();
    assert!(written > 10, "only {written} blocks were written");
}

fn start(meta: &MetaServer, data_dir: &Path, environment: &[(&str, std::path::PathBuf)]) -> Running {
    meta.state().heartbeats.clear();
    Command::new(program("dataserver"))
        .args([
            "--port",
            "0",
            "--monitoring-port",
            "0",
            "--id",
            "ds",
            "--metaserver",
            &meta.addr,
        ])
        .arg("--data-dir")
        .arg(data_dir)
        .envs(environment.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(Running)
        .unwrap()
}

/// Compares all blocks with what they may be. Returns false if the DataServer was killed meanwhile.
async fn compare(peer: &Peer, possible: &Possible) -> bool {
    let all = possible.lock().unwrap().clone();
    for (block, seeds) in all {
        let found = match read(peer, block).await {
            Ok(found) => Some(found),
            Err(status) if status.code() == Code::NotFound => None,
            Err(status) if status.code() == Code::DataLoss => panic!("{status}"),
            Err(_) => return false,
        };
        let seed = seeds
            .iter()
            .find(|seed| seed.map(|seed| data(block, seed)) == found);
        let seed = *seed.unwrap_or_else(|| panic!("block {block} is none of {seeds:?}"));
        if !is_large(block) {
            possible.lock().unwrap().insert(block, vec![seed]);
        }
    }
    true
}

/// Writes and deletes blocks until the DataServer does not answer.
async fn change(peer: Peer, client: u64, possible: Possible, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    loop {
        let block = 1 + client * BLOCKS + random.random_range(0..BLOCKS);
        let new: Option<u8> = (is_large(block) || random.random_bool(0.7)).then(|| random.random());
        let before = || vec![None];
        possible
            .lock()
            .unwrap()
            .entry(block)
            .or_insert_with(before)
            .push(new);
        let done = match new {
            Some(seed) => {
                let data = data(block, seed);
                let answer = write(&peer, declared(block, &[], &data), &data).await;
                answer.is_ok_and(|answer| answer.success)
            }
            None => {
                let request = DeleteBlockRequest {
                    block_id: block,
                    ..DeleteBlockRequest::default()
                };
                peer.clone().delete_block(request).await.is_ok()
            }
        };
        if !done {
            return;
        }
        possible.lock().unwrap().insert(block, vec![new]);
    }
}
