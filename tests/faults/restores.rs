//! The fault "repeated restore": the MetaServer is lost again and again, and begins anew from any of its backups. Meanwhile its
//! clock is wrong, and DataServers are off.
//!
//! After each restore the files of that backup must be whole, the blocks of all other files must be held back, and new files
//! must get numbers that no file ever had.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::support::blocks::{DataServers, content, put_bytes};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, turn};
use crate::support::minfs::{done, ended, minfs};
use crate::support::process::program;
use crate::support::wait::until;
use crate::{machine, setting};

const NAME: &str = "repeated restore";
const DATA_SERVERS: usize = 4;
const YEAR_MS: i64 = 365 * 86_400_000;

/// Every run begins with these backups and clocks: one backup twice, and then a newer one from a lost epoch. Backup `n` is made
/// after `n` restores.
const FIRST_ROUNDS: [(usize, Clock); 3] = [(0, Clock::Ahead), (0, Clock::Behind), (1, Clock::StandsStill)];

#[derive(Clone, Copy, Debug)]
enum Clock {
    Right,
    Ahead,
    Behind,
    /// It shows the time of the last restore.
    StandsStill,
}

struct World {
    cluster: Cluster,
    data: DataServers,
    random: StdRng,
    /// The library that shifts the clock, and the file that says by how much.
    preload: [(&'static str, PathBuf); 2],
    /// When the last restore was, and the shift of its clock.
    last_restore: (Instant, i64),
    /// The blocks of every file that was ever written. File `n` is `/n`, and `n` is the seed of its content.
    written: Vec<Vec<u64>>,
    inodes: BTreeSet<u64>,
    epochs: BTreeSet<String>,
    /// The size of each file that the cluster has now, and the same for each backup.
    files: BTreeMap<usize, usize>,
    backups: Vec<BTreeMap<usize, usize>>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_restores_give_out_no_number_twice() {
    let _turn = turn();
    let seed = setting("MINFS_FAULT_SEED", 1);
    let only = setting("MINFS_FAULT_ONLY", String::new());
    let length = match Duration::from_secs(setting("MINFS_FAULT_SECONDS", 0)) {
        length if !only.is_empty() => length,
        length => length / 10,
    };
    let begun = Instant::now();
    let mut world = World::new(seed).await;
    world.write_and_back_up().await;
    let mut first_rounds = FIRST_ROUNDS.into_iter();
    while let Some((backup, clock)) = first_rounds
        .next()
        .or_else(|| (begun.elapsed() < length).then(|| world.any_round()))
    {
        let off = world.random.random_range(0..2 * DATA_SERVERS);
        let off = (off < DATA_SERVERS).then_some(off);
        println!(
            "{:8.3} {NAME}: backup {backup}, clock {clock:?}, DataServer off: {off:?}",
            begun.elapsed().as_secs_f64()
        );
        off.inspect(|n| world.data.kill(*n));
        world.restore(backup, clock).await;
        world.write_and_back_up().await;
        off.inspect(|n| world.start_data_server(*n));
        world.check().await;
    }
    println!(
        "{NAME}: seed {seed}, {} restores, {} files",
        world.epochs.len(),
        world.written.len()
    );
}

impl World {
    async fn new(seed: u64) -> World {
        let mut cluster = Cluster::new(Setup {
            cluster: "{ heartbeat_timeout: 2s }",
            scheduler: "{ block_size: 65536 }",
            ..Setup::with_nodes(1)
        });
        let preload = [
            ("LD_PRELOAD", machine::compile(cluster.dir())),
            ("MINFS_FAULTS_PRELOAD", cluster.dir().join("orders")),
        ];
        for (name, value) in &preload {
            cluster.environment(0, name, value);
        }
        cluster.bootstrap(0);
        let mut world = World {
            data: DataServers::new(cluster.servers(), DATA_SERVERS),
            cluster,
            random: StdRng::seed_from_u64(seed),
            preload,
            last_restore: (Instant::now(), 0),
            written: Vec::new(),
            inodes: BTreeSet::new(),
            epochs: BTreeSet::new(),
            files: BTreeMap::new(),
            backups: Vec::new(),
        };
        (0..DATA_SERVERS).for_each(|n| world.start_data_server(n));
        world
            .data
            .alive(&world.cluster.any_client().await, DATA_SERVERS)
            .await;
        world
    }

    fn start_data_server(&mut self, n: usize) {
        self.data
            .start_with(n, &["--id", &format!("ds-{n}"), "--heartbeat-interval", "200ms"]);
    }

    fn any_round(&mut self) -> (usize, Clock) {
        let clocks = [Clock::Right, Clock::Ahead, Clock::Behind, Clock::StandsStill];
        (
            self.random.random_range(0..self.backups.len()),
            *clocks.choose(&mut self.random).unwrap(),
        )
    }

    fn place(&self, backup: usize) -> PathBuf {
        self.cluster.dir().join(format!("backup-{backup}"))
    }

    /// For the processes that start next.
    fn shift_clock(&self, milliseconds: i64) {
        let mut orders = vec![0; 4096];
        orders[..8].copy_from_slice(&milliseconds.to_ne_bytes());
        fs::write(&self.preload[1].1, orders).unwrap();
    }

    async fn restore(&mut self, backup: usize, clock: Clock) {
        self.cluster.kill(0);
        self.cluster.wipe(0);
        let shift = match clock {
            Clock::Right => 0,
            Clock::Ahead => YEAR_MS,
            Clock::Behind => -YEAR_MS,
            Clock::StandsStill => self.last_restore.1 - self.last_restore.0.elapsed().as_millis() as i64,
        };
        self.last_restore = (Instant::now(), shift);
        self.shift_clock(shift);
        let restored = Command::new(program("metaserver"))
            .args(["restore", "--yes", "--config", "config.yaml"])
            .args(["--node-id", &self.cluster.node(0).name, "--data-dir"])
            .args([self.cluster.data_dir(0), &self.place(backup)])
            .envs(self.preload.clone())
            .current_dir(self.cluster.dir())
            .output()
            .unwrap();
        assert!(restored.status.success(), "{restored:?}");
        // An operator may correct the clock before the start.
        if self.random.random_bool(0.5) {
            self.shift_clock(0);
        }
        self.cluster.start(0);
        let epoch = self.cluster.answers(0).await.cluster_id;
        assert!(self.epochs.insert(epoch.clone()), "two epochs are called {epoch}");
        self.files = self.backups[backup].clone();
    }

    async fn write_and_back_up(&mut self) {
        let client = self.cluster.any_client().await;
        let files = Files::new(client.clone(), TransferOptions::default());
        for _ in 0..3 {
            let n = self.written.len();
            let size = self.random.random_range(70_000..200_000);
            let path = format!("/{n}");
            put_bytes(&files, &path, &content(n as u64, size)).await;
            let located = client.locate(path.as_str()).await.unwrap();
            let inode = located.node.unwrap().inode;
            let blocks = located.blocks.iter().map(|block| block.id);
            let blocks: Vec<_> = blocks.collect();
            assert!(
                self.inodes.insert(inode),
                "{path}: inode {inode} was given out before"
            );
            let shared = self.written.iter().flatten().find(|block| blocks.contains(block));
            assert_eq!(shared, None, "{path}: the block was given out before");
            self.written.push(blocks);
            self.files.insert(n, size);
        }
        let place = self.place(self.backups.len());
        fs::create_dir(&place).unwrap();
        done(
            &self.cluster.servers(),
            &["backup", "create", "--metadata-only", place.to_str().unwrap()],
        );
        self.backups.push(self.files.clone());
    }

    async fn check(&self) {
        let client = self.cluster.any_client().await;
        self.lost_blocks_are_held_back(&client).await;
        let files = Files::new(client, TransferOptions::default());
        let local = self.cluster.dir().join("local");
        for (n, size) in &self.files {
            let sink = fs::File::create(&local).unwrap();
            files
                .read_to(&format!("/{n}"), sink, &local, &|_| ())
                .await
                .unwrap();
            assert!(
                fs::read(&local).unwrap() == content(*n as u64, *size),
                "/{n} has other bytes"
            );
        }
        let mut fsck = minfs(
            &self.cluster.servers(),
            &["--json", "fsck", "--deep", "--rate", "0"],
        );
        let checked = ended(fsck.spawn().unwrap(), "fsck");
        let checked: serde_json::Value = serde_json::from_slice(&checked.stdout).unwrap();
        assert_eq!(checked["deep"]["files"], self.files.len(), "{checked}");
        assert_eq!(checked["deep"]["problems"], serde_json::json!([]));
    }

    /// Each DataServer follows the new epoch, and keeps exactly the blocks of the files that the backup lacks.
    async fn lost_blocks_are_held_back(&self, client: &Client) {
        let lost = self
            .written
            .iter()
            .enumerate()
            .filter(|(n, _)| !self.files.contains_key(n));
        let lost: BTreeSet<_> = lost.flat_map(|(_, blocks)| blocks).collect();
        let held = |n| {
            self.data
                .blocks(n)
                .keys()
                .filter(|block| lost.contains(block))
                .count() as u64
        };
        let expected: BTreeMap<_, _> = (0..DATA_SERVERS).map(|n| (format!("ds-{n}"), held(n))).collect();
        until(&format!("{expected:?} are held back"), EVENTUALLY, async || {
            let servers = client.upkeep().await.ok()?.data_servers.into_iter();
            let heard = servers.filter(|server| server.alive && server.silent_ms.is_some());
            let held_back: BTreeMap<_, _> = heard.map(|server| (server.id, server.held_back)).collect();
            (held_back == expected).then_some(())
        })
        .await;
    }
}
