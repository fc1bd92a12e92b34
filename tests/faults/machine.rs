//! Faults of the machine under a node: a wrong clock, slow flushes, a failing disk and power loss.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rand::rngs::StdRng;

use crate::bytes::Unflushed;
use crate::disk::Disk;
use crate::support::cluster::Cluster;

/// A library that is loaded into each node before the C library, and the files that control it.
pub struct Preload {
    /// In the order of the nodes.
    pub machines: Vec<Machine>,
}

/// Compiles the library, as a file in `dir`.
pub fn compile(dir: &Path) -> PathBuf {
    let library = dir.join("preload.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/faults/preload.c");
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-Wall", "-Wextra", "-Werror", "-o"])
        .args([&library, &source])
        .args(["-std=c23", "-ldl", "-lpthread"])
        .status()
        .unwrap();
    assert!(compiled.success(), "cc: {compiled}");
    library
}

/// How calls under the data directory fail. `preload.c` has the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    None,
    /// Flushes fail with `EIO`. What they should have written can still be read, but no later flush writes it.
    Flush,
    /// Reads and changes fail with `EIO`, too.
    Io,
    /// Changes fail with `EROFS`, too.
    ReadOnly,
}

/// The disk and the control file of one server.
pub struct Machine {
    orders: File,
    boot_id: PathBuf,
    disk: Disk,
}

impl Preload {
    /// Loads the library into every node that is started from now on. Separate disks for data directories must be mounted
    /// before this call.
    pub fn install(cluster: &mut Cluster) -> Preload {
        let library = compile(cluster.dir());
        let machines = cluster.all().into_iter().map(|n| {
            let orders = cluster.dir().join(format!("orders-{n}"));
            let (machine, environment) = Machine::new(&library, cluster.data_dir(n), &orders);
            for (name, value) in environment {
                cluster.environment(n, name, &value);
            }
            machine
        });
        Preload {
            machines: machines.collect(),
        }
    }

    /// Sets a node's clock ahead by this number of milliseconds.
    pub fn shift_clock(&self, n: usize, milliseconds: i64) {
        self.machines[n].order(0, milliseconds);
    }

    /// Makes each flush of a node take this long.
    pub fn slow_flushes(&self, n: usize, time: Duration) {
        self.machines[n].slow_flushes(time);
    }

    /// Gives the flushes of a node their normal duration again.
    pub fn flushes_as_usual(&self, n: usize) {
        self.slow_flushes(n, Machine::FLUSH);
    }

    /// Reads the journals of all nodes, so that they do not grow without limit.
    pub fn follow(&mut self) {
        for machine in &mut self.machines {
            machine.disk.follow();
        }
    }

    /// Call this whenever a node's process has ended and before it is started again. Returns the changes that the
    /// process made and did not record. When the library killed the process, there are none.
    pub fn process_ended(&mut self, n: usize) -> Vec<String> {
        self.machines[n].process_ended()
    }

    /// Simulates a power loss under a node. Its process must have ended before.
    pub fn lose_power(&mut self, n: usize, unflushed: Unflushed, random: &mut StdRng) {
        self.machines[n].lose_power(unflushed, random);
    }

    /// Tells the model that a stopped node has a new, empty disk.
    pub fn wiped(&mut self, n: usize) {
        self.machines[n].disk.reload();
    }
}

impl Machine {
    /// The normal duration of a flush. The library does not really flush: the test machine itself does not lose
    /// power.
    const FLUSH: Duration = Duration::from_millis(1);

    /// Prepares the machine of a server that is not running. The server needs these environment variables. `orders` is the
    /// path for the control file.
    pub fn new(library: &Path, data_dir: &Path, orders: &Path) -> (Machine, [(&'static str, PathBuf); 3]) {
        let with = |suffix: &str| PathBuf::from(format!("{}.{suffix}", orders.display()));
        fs::write(orders, [0; 32]).unwrap();
        let disk = Disk::new(data_dir, &with("journal"));
        let environment = [
            ("LD_PRELOAD", library.to_owned()),
            ("MINFS_FAULTS_PRELOAD", orders.to_owned()),
            // The name that the kernel uses for the directory.
            ("MINFS_FAULTS_DATA", fs::canonicalize(data_dir).unwrap()),
        ];
        let machine = Machine {
            orders: File::options().read(true).write(true).open(orders).unwrap(),
            boot_id: with("boot"),
            disk,
        };
        machine.boots();
        machine.order(1, Machine::FLUSH.as_millis() as i64);
        (machine, environment)
    }

    /// Kills the process after `calls` further changes of its data directory, directly before the next one. With 0, the
    /// process is not killed.
    pub fn kill_before_call(&self, calls: i64) {
        self.order(2, calls);
    }

    /// Makes each flush that begins from now on take this long.
    pub fn slow_flushes(&self, time: Duration) {
        self.order(1, time.as_millis() as i64);
    }

    /// Makes the disk fail from now on, or work again.
    pub fn fail(&self, failure: Failure) {
        self.order(3, failure as i64);
    }

    /// See [`Preload::process_ended`].
    pub fn process_ended(&mut self) -> Vec<String> {
        self.kill_before_call(0);
        self.disk.process_ended()
    }

    /// See [`Preload::lose_power`].
    pub fn lose_power(&mut self, unflushed: Unflushed, random: &mut StdRng) {
        self.process_ended();
        self.disk.lose_power(unflushed, random);
        self.boots();
    }

    fn order(&self, which: u64, amount: i64) {
        self.orders
            .write_all_at(&amount.to_ne_bytes(), 8 * which)
            .unwrap();
    }

    fn boots(&self) {
        fs::write(&self.boot_id, format!("{:032x}\n", rand::random::<u128>())).unwrap();
    }
}
