//! Clients on two mounts, and one without a mount that uses the same names.
//!
//! A system call is several requests: the kernel looks names up first. So these clients use only calls whose answer is true at one
//! moment: in a flat directory of empty files, no rename replaces. One more file in another directory is a register: its size.
//!
//! A mount repeats its requests itself. So every call must get a definite answer, however long it takes.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use minfs_proto::dfs::FileType;
use rand::RngExt;
use rustix::fs::{CWD, Mode, RenameFlags, mknodat, renameat_with};
use rustix::io::Errno;
use tokio::sync::RwLock;

use super::{Client, SLICE, TOP, name};
use crate::history::{Answer, Attributes, Op, Outcome, Record, Refused, Replace};
use crate::support::cluster::Cluster;
use crate::support::minfs::minfs;
use crate::support::mount::MountPoints;
use crate::support::process::{Signal, signal};

/// The numbers of the clients: two for each mount.
pub const ON_MOUNTS: std::ops::Range<u32> = 20..24;

/// The number of the client without a mount.
pub const BESIDE_MOUNTS: u32 = 25;

/// The directory that is mounted. Each part of a path costs requests.
const MOUNTED: &str = "/mounted";

/// The name of the register.
const SIZED: &str = "sized";

/// Two mounts, and the directories of their clients.
pub struct Mounts {
    points: MountPoints,
    processes: Vec<Child>,
    slices: u64,
    /// Until a change returns, the kernel of its own mount may show the old state. So reads on that mount wait for it.
    turns: [RwLock<()>; 2],
}

impl Mounts {
    /// `None`: this machine cannot mount.
    pub async fn start(cluster: &Cluster, length: Duration) -> Option<Mounts> {
        let mut mounts = Mounts {
            points: MountPoints::new()?,
            processes: Vec::new(),
            turns: Default::default(),
            slices: length.as_secs() / SLICE.as_secs() + 1,
        };
        let client = cluster.any_client().await;
        let below = (0..mounts.slices).flat_map(|slice| ["names", "sizes"].map(|kind| base(kind, slice)));
        for path in [MOUNTED.to_owned()].into_iter().chain(below) {
            client.create(&path, FileType::Directory).await.unwrap();
        }
        for n in 0..2 {
            fs::create_dir(mounts.point(n)).unwrap();
            let mut command = minfs(&cluster.servers(), &["mount", MOUNTED]);
            let log = File::create(mounts.point(n).with_extension("log")).unwrap();
            let mut process = command.arg(mounts.point(n)).stderr(log).spawn().unwrap();
            let ready = BufReader::new(process.stdout.take().unwrap()).lines().next();
            mounts.processes.push(process);
            assert!(ready.is_some(), "{}", mounts.logs());
        }
        Some(mounts)
    }

    fn point(&self, n: u32) -> PathBuf {
        self.points.path().join((n % 2).to_string())
    }

    /// What the mounts have logged.
    pub fn logs(&self) -> String {
        let log = |n| fs::read_to_string(self.point(n).with_extension("log")).unwrap_or_default();
        log(0) + &log(1)
    }

    fn unit(&self, kind: &str, now: Duration) -> Arc<str> {
        base(kind, (now.as_secs() / SLICE.as_secs()).min(self.slices - 1)).into()
    }

    /// Makes all calls that wait fail.
    pub fn kill(&self) {
        for process in &self.processes {
            signal(process, Signal::KILL);
        }
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        self.kill();
        self.processes.iter_mut().for_each(|process| drop(process.wait()));
    }
}

fn base(kind: &str, slice: u64) -> String {
    format!("{MOUNTED}/{kind}{slice:04}")
}

impl Client {
    pub(super) async fn use_mount(mut self, mounts: Arc<Mounts>) {
        while !self.stop.load(Ordering::Relaxed) {
            let (kind, op) = if self.random.random_bool(0.7) {
                ("names", self.op_on_names())
            } else {
                ("sizes", self.op_on_size())
            };
            let turn = &mounts.turns[self.process as usize % 2];
            let turn = match op {
                Op::Stat { .. } | Op::List { .. } => (Some(turn.read().await), None),
                _ => (None, Some(turn.write().await)),
            };
            let unit = mounts.unit(kind, self.history.now());
            let directory = mounts.point(self.process).join(name(&unit));
            let pending = self.history.invoke(self.process, 0, &unit, &unit, op.clone());
            let called = tokio::task::spawn_blocking(move || judge(&op, call(&directory, &op)));
            let (outcome, note) = called.await.unwrap();
            self.history.complete(pending, outcome.clone(), note);
            drop(turn);
            self.think(&outcome).await;
        }
    }

    pub(super) async fn work_beside_mounts(mut self, mounts: Arc<Mounts>) {
        while !self.stop.load(Ordering::Relaxed) {
            let unit = mounts.unit("names", self.history.now());
            let node = self.random.random_range(0..self.nodes.len());
            let op = self.op_on_names();
            let outcome = self.ask(node, &unit, &unit, op).await;
            self.think(&outcome).await;
        }
    }

    fn op_on_names(&mut self) -> Op {
        let n = self.random.random_range(0..TOP.len());
        let path = TOP[n].to_owned();
        match self.random.random_range(0..10) {
            0..3 => Op::Create {
                path,
                directory: false,
            },
            3..5 => Op::Delete {
                path,
                recursive: false,
            },
            5..7 => Op::Rename {
                from: path,
                to: TOP[(n + 1) % TOP.len()].to_owned(),
                replace: Replace::No,
            },
            7..9 => Op::Stat { path },
            _ => Op::List { path: String::new() },
        }
    }

    fn op_on_size(&mut self) -> Op {
        let path = SIZED.to_owned();
        match self.random.random_range(0..10) {
            0 => Op::Create {
                path,
                directory: false,
            },
            1..5 => Op::Resize {
                path,
                size: self.random.random_range(1..1 << 20),
            },
            _ => Op::Stat { path },
        }
    }
}

fn call(directory: &Path, op: &Op) -> io::Result<Answer> {
    let file = |size, blocks| Attributes {
        directory: false,
        size,
        md5: String::new(),
        blocks,
    };
    let at = |path: &str| directory.join(path);
    match op {
        Op::Create { path, .. } => mknodat(CWD, at(path), rustix::fs::FileType::RegularFile, Mode::RWXU, 0)?,
        Op::Delete { path, .. } => fs::remove_file(at(path))?,
        Op::Rename { from, to, .. } => renameat_with(CWD, at(from), CWD, at(to), RenameFlags::NOREPLACE)?,
        Op::Resize { path, size } => {
            let opened = File::options().write(true).open(at(path))?;
            opened.set_len(*size)?;
            opened.sync_all()?;
        }
        Op::Stat { path } => {
            return Ok(Answer::Found(file(
                fs::metadata(at(path))?.len(),
                Some(Vec::new()),
            )));
        }
        Op::List { .. } => {
            let entry = |entry: fs::DirEntry| (entry.file_name().into_string().unwrap(), file(0, None));
            let entries = fs::read_dir(directory)?.map(|found| found.map(entry));
            return entries.collect::<io::Result<_>>().map(Answer::Entries);
        }
        other => unreachable!("no operation of a mount: {other:?}"),
    }
    Ok(Answer::Done)
}

fn judge(op: &Op, result: io::Result<Answer>) -> (Outcome, String) {
    let error = match result {
        Ok(answer) => return (Outcome::Ok(answer), String::new()),
        Err(error) => error,
    };
    let outcome = match (Errno::from_io_error(&error), op) {
        // The kernel may have found the two names at different moments.
        (Some(Errno::EXIST), Op::Rename { .. }) => Outcome::NotDone,
        (Some(Errno::EXIST), _) => Outcome::Refused(Refused::AlreadyExists),
        (Some(Errno::NOENT), _) => Outcome::Refused(Refused::NotFound),
        // The nemesis fills disks.
        (Some(Errno::NOSPC), _) => Outcome::NotDone,
        _ => Outcome::Unknown,
    };
    (outcome, error.to_string())
}

/// Prints how many calls the mounts have answered. Returns the first calls that failed, although they should have waited.
pub fn failed_calls(records: &[Record]) -> Vec<String> {
    let calls = || {
        records
            .iter()
            .filter(|record| ON_MOUNTS.contains(&record.process))
    };
    let changes = calls().filter_map(Record::acknowledged).count();
    println!(
        "through two mounts: {} calls, {changes} acknowledged changes",
        calls().count()
    );
    let failed = calls().filter(|record| record.outcome == Outcome::Unknown);
    let failed = failed
        .take(10)
        .map(|record| format!("a call in a mount failed: {record}"));
    let none = (changes == 0).then(|| "the mounts have changed nothing".to_owned());
    failed.chain(none).collect()
}
