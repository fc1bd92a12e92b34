//! The machines lose power repeatedly. All acknowledged changes must be there, although all data that were not
//! flushed may be lost.
//!
//! All nodes lose power at the same time: when one of them is about to change its files for the time that the seed
//! chooses. This happens while clients write, while a snapshot is built, sent or installed, while the log starts a
//! new file or removes old ones, while the cluster is formed, and while the nodes start after the last power loss.
//! `tests/faults/preload.c` stops the process, and `tests/faults/disk.rs` knows what a disk may contain afterwards.
//! Sometimes only the processes are killed. The data that they had not flushed are then lost at a later power loss or
//! not at all.
//!
//! `MINFS_POWER_CUTS` is the number of power losses (the default keeps the test short). `MINFS_POWER_SEED` is the
//! seed.

#![allow(clippy::unwrap_used)]

#[path = "faults/bytes.rs"]
mod bytes;
#[path = "faults/disk.rs"]
mod disk;
#[path = "faults/machine.rs"]
#[allow(dead_code)]
mod machine;
#[path = "faults/small_blocks.rs"]
mod small_blocks;
mod support;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::future::Future;
use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{CreateNodeRequest, FileType};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tonic::Code;
use tonic::transport::Channel;

use bytes::Unflushed;
use machine::{Failure, Preload};
use support::cluster::{Cluster, EVENTUALLY, Setup, turn};
use support::requests;
use support::setting;
use support::wait::{eventually, until};

/// The directory of the clients' files.
const DIRECTORY: &str = "/files";

/// The number of clients.
const CLIENTS: u64 = 4;

type Node = MetaServerServiceClient<Channel>;

#[tokio::test]
async fn a_failed_flush_leaves_no_hole_in_the_log() {
    let _turn = turn();
    let mut cluster = Cluster::new(Setup::with_nodes(1));
    let mut preload = Preload::install(&mut cluster);
    let create = async |cluster: &Cluster, path: &str| {
        let path = path.to_owned();
        let r#type = FileType::Directory.into();
        cluster
            .raw(0)
            .create_node(CreateNodeRequest { path, r#type })
            .await
    };
    cluster.form().await;
    create(&cluster, DIRECTORY).await.unwrap();

    preload.machines[0].fail(Failure::Flush);
    assert!(create(&cluster, "/not-acknowledged").await.is_err());
    let ended = until("the node stops", EVENTUALLY, async || cluster.ended(0)).await;
    assert!(!ended.success());
    preload.process_ended(0);
    preload.machines[0].fail(Failure::None);
    cluster.start(0);
    cluster.complete().await;
    create(&cluster, &format!("{DIRECTORY}/after")).await.unwrap();

    cluster.kill(0);
    preload.lose_power(0, Unflushed::Lost, &mut StdRng::seed_from_u64(1));
    cluster.start(0);
    cluster.complete().await;
    assert_eq!(
        list(&mut cluster.raw(0)).await.unwrap(),
        [format!("{DIRECTORY}/after")].into()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_loses_no_acknowledged_change() {
    let _turn = turn();
    let mut trial = Trial::new(1, None);
    let cuts = setting("MINFS_POWER_CUTS", 12);
    trial
        .run(cuts)
        .await
        .unwrap_or_else(|finding| panic!("{finding}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_lose_no_acknowledged_change() {
    let _turn = turn();
    let mut trial = Trial::new(3, None);
    let cuts = setting("MINFS_POWER_CUTS", 4);
    trial
        .run(cuts)
        .await
        .unwrap_or_else(|finding| panic!("{finding}"));
}

/// Shows that the test can fail.
#[cfg(feature = "planted-bugs")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_test_detects_a_node_that_does_not_flush_its_log() {
    let _turn = turn();
    let mut trial = Trial::new(1, Some("skip-fsync"));
    let finding = trial
        .run(12)
        .await
        .expect_err("the test must detect a lost change");
    println!("skip-fsync: {finding}");
    // If the power loss leaves a hole in the middle of the log, the node notices the loss itself and refuses to start.
    let refused = finding.contains("ended by itself") && trial.cluster.log(0).contains("is damaged");
    assert!(
        finding.contains("is lost") || finding.contains("is back") || refused,
        "{finding}"
    );
}

/// What the test knows about a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    /// The change was acknowledged, or its result was seen.
    There,
    Gone,
    /// The change was requested, and no answer came.
    Unclear,
}

type Files = Arc<Mutex<BTreeMap<String, Known>>>;

struct Trial {
    cluster: Cluster,
    preload: Preload,
    random: StdRng,
    files: Files,
    /// Whether the cluster is formed already. A cluster is formed only when all nodes run.
    formed: bool,
    /// The number for the next file.
    next: Arc<AtomicU64>,
    acknowledged: Arc<AtomicU64>,
}

impl Trial {
    fn new(nodes: usize, bug: Option<&str>) -> Trial {
        let seed = setting("MINFS_POWER_SEED", 1);
        println!("MINFS_POWER_SEED={seed}");
        let mut cluster = Cluster::new(Setup {
            nodes,
            // With these settings, the nodes make snapshots and new log files all the time.
            ..Setup::with_snapshots("100ms", 40)
        });
        for n in cluster.all() {
            cluster.environment(n, "MINFS_PLANTED_BUG", bug.unwrap_or_default().as_ref());
        }
        Trial {
            preload: Preload::install(&mut cluster),
            cluster,
            random: StdRng::seed_from_u64(seed),
            files: Files::default(),
            formed: false,
            next: Arc::default(),
            acknowledged: Arc::default(),
        }
    }

    /// Runs the test with this number of power losses. Returns an error when the cluster has lost something.
    async fn run(&mut self, cuts: u64) -> Result<(), String> {
        let mut away = None;
        for cut in 0..cuts {
            let clean = self.cluster.len() == 1 && cut % 8 == 6;
            let in_the_start = self.random.random_bool(0.35) && !clean;
            let victim = self.start(away, in_the_start);
            let moment = self.live(victim, in_the_start, clean).await?;
            let power = clean || self.random.random_bool(0.8);
            self.all_end(victim, power)?;
            println!(
                "{cut}: {moment}, {}; {} acknowledged",
                if power { "power lost" } else { "processes killed" },
                self.acknowledged.load(Ordering::Relaxed)
            );
            if clean {
                self.comes_back_as_it_was().await?;
            }
            // The log is short. So a node that was down needs a snapshot.
            let odds = if self.cluster.len() == 1 { 0.0 } else { 0.3 };
            let all = self.cluster.all();
            away = self
                .random
                .random_bool(odds)
                .then(|| all[self.random.random_range(0..all.len())])
                .filter(|_| self.formed);
        }
        self.start(None, false);
        self.check(None).await?;
        Ok(())
    }

    /// Starts the nodes. Returns the node whose file change triggers the power loss.
    fn start(&mut self, away: Option<usize>, in_the_start: bool) -> usize {
        let here: Vec<_> = self
            .cluster
            .all()
            .into_iter()
            .filter(|n| Some(*n) != away)
            .collect();
        let victim = here[self.random.random_range(0..here.len())];
        if in_the_start {
            self.preload.machines[victim].kill_before_call(self.random.random_range(1..70));
        }
        for n in here {
            // This option has no effect when the cluster exists.
            match n {
                0 => self.cluster.bootstrap(0),
                n => self.cluster.start(n),
            }
        }
        victim
    }

    /// Runs the cluster from the start to the power loss. Returns a description of that moment.
    async fn live(&mut self, victim: usize, in_the_start: bool, clean: bool) -> Result<String, String> {
        if !self.check(in_the_start.then_some(victim)).await? {
            return Ok(format!("node {victim} was starting"));
        }
        let stop = Arc::<AtomicBool>::default();
        let clients: Vec<_> = (0..CLIENTS).map(|_| self.write(&stop)).collect();
        let moment = if clean {
            let goal = self.acknowledged.load(Ordering::Relaxed) + 100;
            eventually("100 more changes", async || {
                self.acknowledged.load(Ordering::Relaxed) >= goal
            })
            .await;
            self.cluster.terminate(victim).await;
            "stopped cleanly".to_owned()
        } else {
            // Usually after a short time, sometimes after a long time.
            let most = 1 << self.random.random_range(3..11);
            let calls = self.random.random_range(1..most);
            let slow = self.random.random_range(0..4);
            self.preload.slow_flushes(victim, Duration::from_millis(slow));
            self.preload.machines[victim].kill_before_call(calls);
            let begun = Instant::now();
            while !self.is_cut(victim)? {
                assert!(
                    begun.elapsed() < EVENTUALLY,
                    "node {victim} did not make {calls} calls"
                );
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            format!("node {victim} was at call {calls}")
        };
        self.cluster
            .running()
            .into_iter()
            .for_each(|n| self.cluster.kill(n));
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            client.await.unwrap();
        }
        Ok(moment)
    }

    /// Whether the library has killed this node as ordered. Returns an error when a node ended in another way.
    fn is_cut(&mut self, victim: usize) -> Result<bool, String> {
        let mut cut = false;
        for n in self.cluster.running() {
            match self.cluster.ended(n) {
                None => {}
                Some(how) if how.signal() == Some(9) && n == victim => cut = true,
                Some(how) => return Err(format!("node {n} ended by itself: {how}")),
            }
        }
        Ok(cut)
    }

    /// Kills all processes that still run. With `power`, all data that were not flushed are lost.
    fn all_end(&mut self, victim: usize, power: bool) -> Result<(), String> {
        for n in self.cluster.all() {
            self.cluster.kill(n);
            let untold = self.preload.process_ended(n);
            if n == victim && !untold.is_empty() {
                // Otherwise the process could make changes that the library does not record.
                return Err(format!(
                    "node {n} changed files without a record in the journal: {untold:#?}"
                ));
            }
            if power {
                let unflushed = if self.random.random_bool(0.4) {
                    Unflushed::Lost
                } else {
                    Unflushed::Random
                };
                self.preload.lose_power(n, unflushed, &mut self.random);
            }
        }
        Ok(())
    }

    /// After a clean stop, the state is flushed and the node uses it.
    async fn comes_back_as_it_was(&mut self) -> Result<(), String> {
        let entries = fs::read_dir(self.cluster.data_dir(0).join("lmdb")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        let generations: Vec<_> = paths.filter(|path| path.is_dir()).collect();
        assert_eq!(generations.len(), 1, "{generations:?}");
        let size = fs::metadata(generations[0].join("data.mdb")).map_or(0, |data| data.len());
        assert!(size > 0, "the state was lost after a clean stop");
        let before = self.cluster.log(0).matches("rebuilding the state").count();
        self.start(None, false);
        self.check(None).await?;
        let after = self.cluster.log(0).matches("rebuilding the state").count();
        assert_eq!(before, after, "the state was not used after a clean stop");
        self.cluster.kill(0);
        self.preload.process_ended(0);
        Ok(())
    }

    /// Waits until the directory can be listed and compares it with the known files. The files in the listing are
    /// known from then on. Returns `false` when the victim was killed in the meantime.
    async fn check(&mut self, victim: Option<usize>) -> Result<bool, String> {
        let running = self.cluster.running();
        let mut nodes: Vec<_> = running.iter().map(|n| self.node(*n)).collect();
        let begun = Instant::now();
        let seen = loop {
            if self.is_cut(victim.unwrap_or(usize::MAX))? {
                return Ok(false);
            }
            let at = self.random.random_range(0..nodes.len());
            if let Some(seen) = list(&mut nodes[at]).await {
                break seen;
            }
            if begun.elapsed() > 2 * EVENTUALLY {
                return Err(format!(
                    "not within {:?}: {DIRECTORY} can be listed",
                    2 * EVENTUALLY
                ));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        self.formed = true;
        let mut files = self.files.lock().unwrap();
        for (path, known) in files.iter_mut() {
            match (*known, seen.contains(path)) {
                (Known::There, false) => return Err(format!("{path} was acknowledged and is lost")),
                (Known::Gone, true) => return Err(format!("{path} was deleted and is back")),
                (_, true) => *known = Known::There,
                (_, false) => *known = Known::Gone,
            }
        }
        match seen.iter().find(|path| !files.contains_key(*path)) {
            Some(path) => Err(format!("{path} exists, but no client created it")),
            None => Ok(true),
        }
    }

    fn node(&self, n: usize) -> Node {
        self.cluster.raw(n).max_decoding_message_size(usize::MAX)
    }

    /// Starts a client that creates files and deletes some of them.
    fn write(&mut self, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
        let mut nodes: Vec<_> = self.cluster.running().into_iter().map(|n| self.node(n)).collect();
        let mut random = StdRng::seed_from_u64(self.random.random());
        let files = self.files.clone();
        let stop = stop.clone();
        let next = self.next.clone();
        let acknowledged = self.acknowledged.clone();
        tokio::spawn(async move {
            let mut ours: Vec<String> = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let at = random.random_range(0..nodes.len());
                let node = &mut nodes[at];
                let delete = ours.len() > 3 && random.random_bool(0.4);
                let (path, answer) = if delete {
                    let path = ours.swap_remove(random.random_range(0..ours.len()));
                    files.lock().unwrap().insert(path.clone(), Known::Unclear);
                    let request = requests::delete(&path, false);
                    (path, bounded(node.delete_node(request)).await)
                } else {
                    let path = format!("{DIRECTORY}/{:07}", next.fetch_add(1, Ordering::Relaxed));
                    files.lock().unwrap().insert(path.clone(), Known::Unclear);
                    let request = requests::create(&path, FileType::File);
                    (path, bounded(node.create_node(request)).await)
                };
                if answer.is_none() {
                    // A stopped server refuses the connection at once. The pause prevents a busy loop.
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    continue;
                }
                acknowledged.fetch_add(1, Ordering::Relaxed);
                let known = if delete { Known::Gone } else { Known::There };
                files.lock().unwrap().insert(path.clone(), known);
                if !delete {
                    ours.push(path);
                }
            }
        })
    }
}

/// The answer of a request, if it succeeds within a short time.
async fn bounded<T>(asked: impl Future<Output = Result<T, tonic::Status>>) -> Option<T> {
    tokio::time::timeout(Duration::from_secs(1), asked)
        .await
        .ok()?
        .ok()
}

/// The names in the clients' directory. Makes the directory if it is missing.
async fn list(node: &mut Node) -> Option<BTreeSet<String>> {
    let list = requests::list(DIRECTORY);
    let listed = match node.list_directory(list).await {
        Ok(listed) => listed.into_inner().nodes,
        Err(status) if status.code() == Code::NotFound => {
            let create = requests::create(DIRECTORY, FileType::Directory);
            bounded(node.create_node(create)).await?;
            return None;
        }
        Err(_) => return None,
    };
    Some(listed.into_iter().map(|info| info.path).collect())
}
