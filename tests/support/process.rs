//! Locates the programs that tests start, sends signals to their processes, and measures their CPU time.

use std::fs::{self, File};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

pub use rustix::process::Signal;
use rustix::process::{Pid, WaitId, WaitIdOptions, kill_process, waitid};

/// The variable that admits the other accounts and the network namespaces which tests use as clients and servers.
/// Earlier releases ignore it, whereas they would refuse the option.
pub const TRUSTED_NETWORKS: (&str, &str) = (
    "MINFS_TRUSTED_NETWORKS",
    "127.0.0.0/8,::1,10.0.0.0/8,192.0.2.0/24",
);

/// A process that is killed when this value is dropped, so that a failing test leaves nothing running.
pub struct Running(pub Child);

impl Deref for Running {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Running {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub trait Logged {
    /// Starts the command without input, and appends all its output to the file `log`.
    fn spawn_logged(&mut self, log: &Path) -> Running;
}

impl Logged for Command {
    fn spawn_logged(&mut self, log: &Path) -> Running {
        let log = File::options().create(true).append(true).open(log).unwrap();
        self.stdin(Stdio::null()).stdout(log.try_clone().unwrap());
        Running(self.stderr(log).spawn().unwrap())
    }
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
pub fn run_ok(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let [out, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}: {out}{errors}");
    eprint!("{errors}");
    out.into_owned()
}

/// Returns the path of the program `name`: in the directory `MINFS_BIN_DIR` if that variable is set, and otherwise in
/// this build.
pub fn program(name: &str) -> PathBuf {
    match std::env::var_os("MINFS_BIN_DIR").filter(|dir| !dir.is_empty()) {
        // Servers run in directories of their own.
        Some(dir) => std::path::absolute(dir).unwrap().join(name),
        None => Path::new(env!("CARGO_BIN_EXE_minfs")).with_file_name(name),
    }
}

/// Ends a benchmark unless the programs that it would measure are optimized.
pub fn require_optimized() {
    let mut check = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/scripts/checks/optimized.sh"
    ));
    if !check.arg(program("")).status().unwrap().success() {
        std::process::exit(1);
    }
}

/// Sends `signal` to a child process that has not been reaped yet. After SIGSTOP, waits until all its threads have
/// stopped.
pub fn signal(process: &Child, signal: Signal) {
    let pid = Pid::from_child(process);
    kill_process(pid, signal).unwrap();
    if signal == Signal::STOP {
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(pid), stopped).unwrap();
    }
}

/// Returns the CPU time that all threads of a process have used.
pub fn processor_time(process: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
    // The name of the process is in parentheses and may contain any character. Fields 14 and 15 follow it, in ticks of
    // 1/100 s.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    let ticks: u64 = fields[11..13]
        .iter()
        .map(|field| field.parse::<u64>().unwrap())
        .sum();
    Duration::from_millis(ticks * 10)
}
