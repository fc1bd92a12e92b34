//! Faults of the DataServers' disks, with real processes, while clients put and get. Each fault must be noticed and named, puts
//! must go on, and at the end every acknowledged file is read back and compared. Meanwhile the scheme of erasure coding changes at
//! random.
//!
//! `cargo test` causes each fault once. `scripts/faults.sh` causes them in random order for as long as it runs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_dataserver::testing::{declared, peer, write};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::{Pid, Signal, kill_process};

use super::machine::{self, Failure, Machine};
use super::setting;
use super::support::blocks::{DataServers, content, impatient, read_block};
use super::support::cluster::{Cluster, Setup, shared_turn};
use super::support::http::get;
use super::support::link::{Link, Way};
use super::support::minfs::done;
use super::support::wait::until;
use crate::support::blocks::source;

const SERVERS: usize = 4;

/// The DataServer that is reached through a link which can flip bits.
const LINKED: usize = 3;
/// The sizes of files: in a pack, and with a file of their own.
const SIZES: [usize; 2] = [40_000, 300_000];
/// More than the buffers on the way to a DataServer take.
const LARGE: usize = 3 << 20;
/// How many files a writer keeps. It compares an older one, and deletes it.
const KEPT: usize = 50;
/// The limit for each wait. Only a failing test waits that long.
const PATIENCE: Duration = Duration::from_mins(1);
/// A put that waits for a DataServer that hangs needs 10 s or more. The rest is for a busy machine.
const PUT_BESIDE_HANG: Duration = Duration::from_secs(8);
/// No file has blocks with such numbers.
const UNUSED_BLOCKS: u64 = 1 << 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Some DataServers, or all, start on empty mount points.
    NotMounted,
    /// The disk is unmounted under a DataServer that runs.
    Unmounted,
    Paused,
    DiskHangs,
    FailedFlush,
    ReadOnly,
    Eio,
    /// The link of one DataServer flips bits in both directions.
    FlippedBits,
    /// A DataServer and the MetaServer.
    Killed,
}

const FAULTS: [Fault; 9] = [
    Fault::Killed,
    Fault::FlippedBits,
    Fault::NotMounted,
    Fault::Unmounted,
    Fault::Paused,
    Fault::DiskHangs,
    Fault::FailedFlush,
    Fault::ReadOnly,
    Fault::Eio,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_file_is_lost_when_disks_of_data_servers_fail() {
    let length = Duration::from_secs(setting("MINFS_FAULT_SECONDS", 0));
    // A long run goes on beside the faults of the MetaServers.
    let _turn = length.is_zero().then(shared_turn);
    let seed = setting("MINFS_FAULT_SEED", 1);
    let mut site = Site::start(seed).await;
    let ledger = site.ledger.clone();
    let writers = [(); 2].map(|()| ledger.write_and_read(site.random.random()));
    let coding = ledger.change_schemes(site.random.random());
    let (strikes, _, (changes, coded)) = tokio::join!(site.rage(length), join_all(writers), coding);
    assert!(coded > 0 || length.as_secs() < 60, "nothing was coded");
    let files = ledger.files.lock().unwrap().clone();
    for (number, size) in &files {
        let read = ledger.compare(*number, *size).await;
        read.unwrap_or_else(|why| panic!("seed {seed}: /{number} is lost: {why}"));
    }
    println!(
        "DataServers: {strikes} faults; {changes} changes of the scheme, {coded} of them with coded files; {} puts acknowledged and compared, {} failed; lost: 0",
        ledger.acknowledged.load(Ordering::Relaxed),
        ledger.failed.load(Ordering::Relaxed)
    );
}

/// The acknowledged files. The content of `/<number>` follows from its number and its size.
struct Ledger {
    client: Client,
    files: Mutex<BTreeMap<u64, usize>>,
    next: AtomicU64,
    acknowledged: AtomicU64,
    failed: AtomicU64,
    stop: AtomicBool,
}

impl Ledger {
    /// Like a new `minfs put`, it knows nothing about failed DataServers.
    fn transfers(&self) -> Files {
        let options = TransferOptions {
            pause: Duration::from_millis(50),
            ..TransferOptions::default()
        };
        Files::new(self.client.clone(), options)
    }

    async fn put(&self, size: usize) -> Result<u64, String> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let content = source(&content(number, size));
        if let Err(error) = self
            .transfers()
            .put(content, &format!("/{number}"), &|_| ())
            .await
        {
            self.failed.fetch_add(1, Ordering::Relaxed);
            return Err(error.to_string());
        }
        self.files.lock().unwrap().insert(number, size);
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        Ok(number)
    }

    /// A read may fail during a fault. It must never return other bytes.
    async fn compare(&self, number: u64, size: usize) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let local = dir.path().join("got");
        let got = self.transfers().get(&format!("/{number}"), &local, &|_| ()).await;
        got.map_err(|error| error.to_string())?;
        assert!(
            fs::read(local).unwrap() == content(number, size),
            "/{number} has other bytes"
        );
        Ok(())
    }

    /// Returns how often the scheme was set, and how often files were coded then.
    async fn change_schemes(&self, seed: u64) -> (u32, u32) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut changes = 0;
        let mut coded = 0;
        // Most of the time one DataServer is away, and only 2+1 can code files then. So it stays until a file is coded.
        let mut scheme = "2+1";
        while !self.stop.load(Ordering::Relaxed) {
            // After a change it is unknown until the next pass.
            let progress = self.client.erasure_coding().await.ok().and_then(|it| it.progress);
            // It is refused while DataServers are away.
            if self.client.set_erasure_coding(scheme.parse().ok()).await.is_ok() {
                coded += u32::from(progress.is_some_and(|it| it.coded_bytes > 0));
                changes += 1;
            }
            if coded > 0 {
                scheme = ["off", "off", "2+1", "2+2", "3+1"].choose(&mut random).unwrap();
            }
            for _ in 0..random.random_range(1..100) {
                if !self.stop.load(Ordering::Relaxed) {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        (changes, coded)
    }

    async fn write_and_read(&self, seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut own = Vec::new();
        let mut pace = tokio::time::interval(Duration::from_millis(150));
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !self.stop.load(Ordering::Relaxed) {
            pace.tick().await;
            let size = *SIZES.choose(&mut random).unwrap();
            own.extend(self.put(size).await.map(|number| (number, size)));
            if own.is_empty() {
                continue;
            }
            let at = random.random_range(0..own.len());
            let (number, size) = own[at];
            if self.compare(number, size).await.is_ok() && own.len() > KEPT {
                own.swap_remove(at);
                self.files.lock().unwrap().remove(&number);
                self.client.delete(&format!("/{number}"), false).await.unwrap();
            }
        }
    }
}

/// The servers and their disks.
struct Site {
    data: DataServers,
    cluster: Cluster,
    machines: Vec<Machine>,
    link: Link,
    ledger: Arc<Ledger>,
    /// Files that are written first and stay.
    old: Vec<u64>,
    random: StdRng,
}

impl Site {
    async fn start(seed: u64) -> Site {
        let setup = Setup {
            nodes: 1,
            cluster: "{ heartbeat_timeout: 20s, permanent_down_threshold: 1h }",
            scheduler: "{ fsck_interval: 1s, gc_interval: 1s, erasure_delay: 0s }",
            ..impatient()
        };
        let cluster = Cluster::formed(setup).await;
        let mut data = DataServers::new(cluster.servers(), SERVERS);
        let library = machine::compile(cluster.dir());
        let mut machines = Vec::new();
        for n in 0..SERVERS {
            fs::create_dir(data.data_dir(n)).unwrap();
            let orders = cluster.dir().join(format!("data-server-{n}"));
            let (machine, environment) = Machine::new(&library, data.data_dir(n), &orders);
            data.environment(n, &environment);
            machines.push(machine);
        }
        let ledger = Arc::new(Ledger {
            client: cluster.any_client().await,
            files: Mutex::default(),
            next: AtomicU64::new(1),
            acknowledged: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        });
        let mut site = Site {
            link: Link::to(data.addr(LINKED)).await,
            data,
            cluster,
            machines,
            ledger,
            old: Vec::new(),
            random: StdRng::seed_from_u64(seed),
        };
        (0..SERVERS).for_each(|n| site.start_server(n));
        site.all_are_ready().await;
        site.old = site.puts(&SIZES).await;
        site
    }

    /// Every other DataServer has a configured id.
    fn start_server(&mut self, n: usize) {
        let addr = self.advertised(n);
        let id = format!("ds-{n}");
        let arguments = ["--heartbeat-interval", "1s", "--advertise", &addr, "--id", &id];
        self.data.start_with(n, &arguments[..4 + n % 2 * 2]);
    }

    fn advertised(&self, n: usize) -> String {
        if n == LINKED {
            self.link.addr.clone()
        } else {
            self.data.addr(n)
        }
    }

    fn restart(&mut self, n: usize) {
        self.data.kill(n);
        self.start_server(n);
    }

    /// Waits until `/ready` of a DataServer says this.
    async fn says(&self, n: usize, status: u16, text: &str) {
        until(&format!("DataServer {n} says {text}"), PATIENCE, async || {
            let (said, why) = get(&self.data.monitoring(n), "/ready").await?;
            (said == status && why.contains(text)).then_some(())
        })
        .await;
    }

    async fn all_are_ready(&self) {
        join_all((0..SERVERS).map(|n| self.says(n, 200, "ready"))).await;
        until("the leader knows that all disks work", PATIENCE, async || {
            let servers = self.ledger.client.upkeep().await.ok()?.data_servers;
            assert_eq!(servers.len(), SERVERS, "an empty directory was registered");
            let works = servers
                .iter()
                .all(|server| server.disk_failure.is_empty() && !server.blank && server.silent_ms.is_some());
            works.then_some(())
        })
        .await;
    }

    /// Puts files at once, so many of each size that each DataServer is the first for some. All must succeed.
    async fn puts(&self, sizes: &[usize]) -> Vec<u64> {
        let sizes = sizes.iter().flat_map(|size| [*size; SERVERS]);
        let written = join_all(sizes.map(|size| self.ledger.put(size))).await;
        written.into_iter().map(Result::unwrap).collect()
    }

    /// Causes each fault once, and further ones until `length` is over. Then stops the writers. Returns the number of faults.
    async fn rage(&mut self, length: Duration) -> usize {
        let begun = Instant::now();
        let mut faults = FAULTS;
        let mut strikes = 0;
        while strikes < FAULTS.len() || begun.elapsed() < length {
            let fault = faults[strikes % faults.len()];
            strikes += 1;
            let struck = begun.elapsed().as_secs_f64();
            // The leader repairs a block only some seconds after it was written.
            self.strike(fault, strikes >= FAULTS.len()).await;
            println!(
                "{struck:8.3}-{:8.3} DataServers: {fault:?}",
                begun.elapsed().as_secs_f64()
            );
            if strikes % faults.len() == 0 {
                faults.shuffle(&mut self.random);
            }
        }
        self.ledger.stop.store(true, Ordering::Relaxed);
        strikes
    }

    /// Causes a fault, checks what follows, and ends it. `thorough`: also waits for the repair.
    async fn strike(&mut self, fault: Fault, thorough: bool) {
        let n = self.random.random_range(0..SERVERS);
        match fault {
            Fault::NotMounted => self.not_mounted().await,
            Fault::Unmounted => {
                unmount(self.data.data_dir(n));
                self.failed(n, "its disk was unmounted", thorough).await;
                let is_blank =
                    self.data.blocks(n).is_empty() && !self.data.data_dir(n).join("cluster").exists();
                assert!(is_blank, "the mount point was used");
                mount(self.data.data_dir(n));
            }
            Fault::Paused => {
                let process = Pid::from_raw(self.data.process(n) as i32).unwrap();
                kill_process(process, Signal::STOP).unwrap();
                self.puts_do_not_wait().await;
                kill_process(process, Signal::CONT).unwrap();
            }
            Fault::DiskHangs => {
                self.machines[n].slow_flushes(Duration::from_hours(1));
                self.puts_do_not_wait().await;
                if thorough {
                    self.failed(n, "hangs", thorough).await;
                }
                self.machines[n].slow_flushes(Duration::ZERO);
                self.restart(n);
            }
            Fault::Killed => {
                self.cluster.kill(0);
                self.restart(n);
                self.cluster.start_again(0);
            }
            Fault::FlippedBits => {
                self.link.flip(&[Way::In, Way::Out]);
                let before = self.link.flipped();
                for size in SIZES {
                    for number in self.puts(&[size]).await {
                        self.ledger.compare(number, size).await.unwrap();
                    }
                }
                assert!(self.link.flipped() > before);
                self.link.flip(&[]);
            }
            Fault::FailedFlush => self.errors(n, Failure::Flush, thorough).await,
            Fault::ReadOnly => self.errors(n, Failure::ReadOnly, thorough).await,
            Fault::Eio => self.errors(n, Failure::Io, thorough).await,
        }
        // A disk that works again is used again after some seconds, also without a restart.
        if self.data.log(n).contains("the disk has failed") && (!thorough || self.random.random()) {
            self.restart(n);
        }
        self.all_are_ready().await;
        // No power is lost here, so nobody reads what the library records.
        for n in 0..SERVERS {
            fs::write(self.cluster.dir().join(format!("data-server-{n}.journal")), "").unwrap();
        }
    }

    async fn puts_do_not_wait(&self) {
        let begun = Instant::now();
        self.puts(&[SIZES[0], LARGE]).await;
        let took = begun.elapsed();
        assert!(took < PUT_BESIDE_HANG, "puts waited for {took:?}");
    }

    /// The calls of a DataServer to its disk fail.
    async fn errors(&mut self, n: usize, failure: Failure, thorough: bool) {
        let addr = self.data.addr(n);
        let data = content(0, *SIZES.choose(&mut self.random).unwrap());
        let store = async |block| write(&peer(&addr), declared(block, &[], &data), &data).await;
        let before = UNUSED_BLOCKS + 2 * self.ledger.next.fetch_add(1, Ordering::Relaxed);
        assert!(store(before).await.unwrap().success);
        let (why, is_readable) = match failure {
            Failure::ReadOnly => ("Read-only file system", true),
            Failure::Flush => ("Input/output error", true),
            Failure::Io | Failure::None => ("Input/output error", false),
        };
        self.machines[n].fail(failure);
        store(before + 1)
            .await
            .expect_err("a failed write was acknowledged");
        self.failed(n, why, thorough).await;
        if is_readable {
            assert!(read_block(&addr, before).await.is_ok_and(|read| read == data));
        }
        self.machines[n].fail(Failure::None);
        assert!(
            read_block(&addr, before + 1).await.is_err(),
            "a failed write is served"
        );
        assert!(read_block(&addr, before).await.is_ok_and(|read| read == data));
    }

    /// A DataServer and the leader say why its disk has failed, and puts go on.
    async fn failed(&self, n: usize, why: &str, thorough: bool) {
        self.puts(&SIZES).await;
        self.says(n, 503, why).await;
        let metrics = get(&self.data.monitoring(n), "/metrics").await.unwrap().1;
        assert!(metrics.contains("minfs_disk_failed 1"), "{metrics}");
        until("`minfs cluster` names the disk", PATIENCE, async || {
            let shown = done(&self.cluster.servers(), &["cluster"]);
            (shown.contains("DISK FAILED") && shown.contains(why)).then_some(())
        })
        .await;
        let addr = self.advertised(n);
        let new = self.ledger.put(SIZES[0]).await.unwrap();
        let located = self.ledger.client.locate(&format!("/{new}")).await.unwrap();
        assert!(!located.blocks[0].locations.contains(&addr), "it gets new blocks");
        // The larger ones may be coded.
        for number in self.old[..SERVERS].iter().filter(|_| thorough) {
            until("three others have the block", PATIENCE, async || {
                let info = self
                    .ledger
                    .client
                    .replication_info(&format!("/{number}"))
                    .await
                    .ok()?;
                let holders = &info.files[0].blocks[0].locations;
                (holders.iter().filter(|holder| **holder != addr).count() == 3).then_some(())
            })
            .await;
        }
    }

    async fn not_mounted(&mut self) {
        let mut all: Vec<usize> = (0..SERVERS).collect();
        all.shuffle(&mut self.random);
        all.truncate(self.random.random_range(1..=SERVERS));
        for &n in &all {
            self.data.kill(n);
            unmount(self.data.data_dir(n));
            self.start_server(n);
        }
        for &n in &all {
            self.says(n, 503, "has started with an empty data directory")
                .await;
        }
        for size in SIZES {
            let written = self.ledger.put(size).await;
            assert_eq!(written.is_ok(), SERVERS - all.len() >= 2, "{written:?}");
        }
        for &n in &all {
            // A client may still have an allocation from before.
            let refused = write(
                &peer(&self.data.addr(n)),
                declared(UNUSED_BLOCKS, &[], b"x"),
                b"x",
            )
            .await;
            assert!(refused.unwrap_err().message().contains("is its disk mounted?"));
            assert!(self.data.blocks(n).is_empty());
            self.data.kill(n);
            mount(self.data.data_dir(n));
            self.start_server(n);
        }
    }
}

fn disk_of(dir: &Path) -> PathBuf {
    dir.with_extension("disk")
}

/// Does to a path what `umount -l` does, and needs no root. The path is never missing.
fn unmount(dir: &Path) {
    fs::create_dir(disk_of(dir)).unwrap();
    renameat_with(CWD, dir, CWD, disk_of(dir), RenameFlags::EXCHANGE).unwrap();
}

fn mount(dir: &Path) {
    fs::remove_dir_all(dir).unwrap();
    fs::rename(disk_of(dir), dir).unwrap();
}
