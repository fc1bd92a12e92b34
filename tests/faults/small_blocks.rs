//! The machine of a DataServer loses power repeatedly, while clients write, replace and delete blocks, most of them
//! small. All acknowledged changes must be there.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use minfs_dataserver::testing::{MetaServer, Peer, declared, peer, read, some_bytes, write};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use super::bytes::Unflushed;
use super::machine::{self, Machine};
use super::setting;
use super::support::cluster::EVENTUALLY;
use super::support::wait::until;
use crate::support::blocks::delete_request;
use crate::support::process::{Running, program};

/// Each client has blocks of its own.
const CLIENTS: u64 = 6;
const BLOCKS: u64 = 8;

/// For each block, what it may be: the seed of its data, or `None` if it does not exist. After an acknowledgement there is
/// one possibility.
type Possible = Arc<Mutex<BTreeMap<u64, Vec<Option<u8>>>>>;

/// Whether the block is too large for a pack, and gets a file of its own. The tests delete no such block, because the
/// DataServer does not flush that deletion: if the file comes back, the leader has it deleted again.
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
        let (mut process, up) = start(&meta, &data_dir, &environment).await;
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

/// The first write of a block creates names. The DataServer is killed before each step of it, and the power fails after
/// the restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_killed_data_server_left_behind_is_flushed_before_it_counts() {
    let dir = tempfile::tempdir().unwrap();
    let library = machine::compile(dir.path());
    let meta = MetaServer::start();
    for block in [1, BLOCKS] {
        let data = data(block, 1);
        let store = async |peer: &Peer| {
            write(peer, declared(block, &[], &data), &data)
                .await
                .is_ok_and(|answer| answer.success)
        };
        for calls in 1.. {
            assert!(calls < 100, "the write never succeeds");
            let data_dir = dir.path().join(format!("{block}-{calls}"));
            fs::create_dir(&data_dir).unwrap();
            let (mut machine, environment) =
                Machine::new(&library, &data_dir, &data_dir.with_extension("orders"));
            let started = async || {
                let (process, up) = start(&meta, &data_dir, &environment).await;
                (process, up.unwrap())
            };
            let (process, peer) = started().await;
            machine.kill_before_call(calls);
            if store(&peer).await {
                break;
            }
            drop(process);
            machine.process_ended();
            machine.kill_before_call(0);

            let (process, peer) = started().await;
            assert!(read(&peer, block).await.is_ok() || store(&peer).await);
            drop(process);
            machine.process_ended();
            machine.lose_power(Unflushed::Lost, &mut StdRng::seed_from_u64(1));

            let (_process, peer) = started().await;
            let is_kept = read(&peer, block).await.is_ok_and(|found| found == data);
            assert!(is_kept, "block {block} is lost after a kill before call {calls}");
        }
    }
}

/// Returns the process, and a client for it unless it was killed during its start.
async fn start(
    meta: &MetaServer,
    data_dir: &Path,
    environment: &[(&str, std::path::PathBuf)],
) -> (Running, Option<Peer>) {
    meta.state().heartbeats.clear();
    let mut process = Command::new(program("dataserver"))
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
        .unwrap();
    let up = until("it beats or has ended", EVENTUALLY, async || {
        let ended = process.try_wait().unwrap().map(|_| None);
        ended.or_else(|| {
            meta.last_heartbeat("ds")
                .map(|beat| Some(peer(&beat.data_server_addr)))
        })
    })
    .await;
    (process, up)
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
        possible.lock().unwrap().insert(block, vec![seed]);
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
                let request = delete_request(block);
                peer.clone().delete_block(request).await.is_ok()
            }
        };
        if !done {
            return;
        }
        possible.lock().unwrap().insert(block, vec![new]);
    }
}
