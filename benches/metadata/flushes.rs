//! Checks that both systems flush: strace counts the flushes of every node while creates are acknowledged.
//!
//! `main` calls this after the rounds, or alone with `--verify-flush`. The strict test has one client, because then no
//! two creates can share a flush: the nodes together must flush at least twice for each acknowledged create.
//! With many clients, one flush serves many creates, and every node must flush at least once. Tracing makes the
//! servers slow, so these runs measure no performance.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::closed_loop::Load;
use crate::operation::{Operation, Role};
use crate::settings::Kind;
use crate::support::process::Running;
use crate::support::wait::until;
use crate::system::{Connection, System};
use crate::workload::Stock;

/// The number of clients, and the number of files that they create.
const CREATES: [(usize, usize); 2] = [(1, 200), (64, 2000)];

/// The flushes of one system.
pub struct Flushes {
    /// The system.
    pub kind: Kind,
    /// The number of clients that created files.
    pub clients: usize,
    /// The number of acknowledged creates.
    pub acknowledged: usize,
    /// Successful flushes: of the leader, and of the followers.
    pub flushes: [usize; 3],
}

/// Whether strace is installed.
pub fn possible() -> bool {
    let asked = Command::new("strace")
        .arg("--version")
        .stdout(Stdio::null())
        .status();
    asked.is_ok_and(|status| status.success())
}

/// Counts the flushes with one client and with 64. Fails when creates were acknowledged without a flush.
pub async fn count(kind: Kind, system: &dyn System) -> Result<Vec<Flushes>, String> {
    let mut counted = Vec::new();
    let connections: Vec<Connection> = (0..16).map(|_| system.connect(Role::Leader)).collect();
    let stock = Arc::new(Stock::prepare(&connections, 1).await?);
    for (clients, acknowledged) in CREATES {
        let processes = system.processes();
        let dir = TempDir::new().map_err(|error| format!("no directory for strace: {error}"))?;
        let mut traces = Vec::new();
        for pid in processes.all() {
            traces.push(Trace::attach(pid, &dir).await?);
        }
        let load = Load {
            operation: Operation::Create,
            clients,
            connections: &connections[..clients.min(connections.len())],
            stock: &stock,
        };
        load.repeat(acknowledged).await?;
        let mut flushes = [0; 3];
        for (count, trace) in flushes.iter_mut().zip(traces) {
            *count = trace.detach()?;
        }
        let seen = Flushes {
            kind,
            clients,
            acknowledged,
            flushes,
        };
        seen.judge()?;
        counted.push(seen);
    }
    Ok(counted)
}

impl Flushes {
    fn judge(&self) -> Result<(), String> {
        let Flushes {
            kind,
            clients,
            acknowledged,
            flushes,
        } = self;
        // Any node may fall behind and flush several creates at once, so the check adds up the flushes of all nodes.
        let useful: usize = flushes.iter().map(|count| count.min(acknowledged)).sum();
        let unflushed = *clients == 1 && useful < 2 * acknowledged;
        if flushes.contains(&0) || unflushed {
            return Err(format!(
                "{}: {clients} clients got {acknowledged} creates acknowledged, but its nodes flushed {flushes:?} times",
                kind.label()
            ));
        }
        Ok(())
    }
}

/// A running strace of one process. Dropping it ends strace.
struct Trace {
    strace: Running,
    file: PathBuf,
}

impl Trace {
    async fn attach(pid: u32, dir: &TempDir) -> Result<Trace, String> {
        let file = dir.path().join(format!("{pid}.trace"));
        let said = dir.path().join(format!("{pid}.said"));
        let output = File::create(&said).map_err(|error| format!("no file for strace: {error}"))?;
        let strace = Command::new("strace")
            .args(["-f", "-e", "trace=fsync,fdatasync", "-o"])
            .arg(&file)
            .args(["-p", &pid.to_string()])
            .stdin(Stdio::null())
            .stderr(output)
            .spawn()
            .map(Running)
            .map_err(|error| format!("strace: {error}"))?;
        let mut trace = Trace { strace, file };
        let attached = until("strace is attached", Duration::from_secs(10), async || {
            let text = fs::read_to_string(&said).unwrap_or_default();
            if text.contains("attached") {
                return Some(Ok(()));
            }
            let ended = trace.strace.try_wait().ok()??;
            Some(Err(format!("strace of {pid} ended ({ended}): {text}")))
        });
        attached.await?;
        Ok(trace)
    }

    /// The number of successful flushes in the trace.
    fn detach(mut self) -> Result<usize, String> {
        if let Some(pid) = Pid::from_raw(self.strace.id() as i32) {
            kill_process(pid, Signal::INT).map_err(|error| format!("strace: {error}"))?;
        }
        self.strace.wait().map_err(|error| format!("strace: {error}"))?;
        let text = fs::read_to_string(&self.file).map_err(|error| format!("strace's output: {error}"))?;
        let succeeded = |line: &&str| line.contains("sync") && line.trim_end().ends_with("= 0");
        Ok(text.lines().filter(succeeded).count())
    }
}
