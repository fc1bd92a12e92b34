//! Processor time: of the three nodes of a system, of this process, and of the rest of the machine.
//!
//! `closed_loop` reads it at the start and the end of a window, and `main` reads it between cells. The source is
//! `/proc`, in ticks of 1/100 s. Over a window of some seconds, the error is below one hundredth for a busy process,
//! and larger for an idle follower.

use std::fs;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;

/// `USER_HZ`. It is 100 on every Linux machine that this benchmark runs on.
const TICKS_A_SECOND: f64 = 100.0;

/// Stands for a missing process id. It uses no processor time.
pub const NOBODY: u32 = 0;

/// The process ids of a system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Processes {
    /// The leader.
    pub leader: u32,
    /// The followers. Operations on a follower go to the first one.
    pub followers: [u32; 2],
}

impl Processes {
    /// Returns the process ids of a cluster of three MetaServers, in which node `leader` is the leader.
    pub fn of(cluster: &Cluster, leader: usize) -> Processes {
        let others = cluster.others(leader);
        Processes {
            leader: cluster.process(leader),
            followers: [cluster.process(others[0]), cluster.process(others[1])],
        }
    }

    /// All process ids, the leader first.
    pub fn all(&self) -> [u32; 3] {
        [self.leader, self.followers[0], self.followers[1]]
    }
}

/// Seconds of processor time, of all threads.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Of the leader.
    pub leader: f64,
    /// Of the followers.
    pub followers: [f64; 2],
    /// Of this process, which runs all clients.
    pub client: f64,
    /// Of everything else on the machine, including the kernel.
    pub others: f64,
}

impl Usage {
    /// The time since the processes started.
    pub fn now(processes: &Processes) -> Result<Usage, String> {
        let [leader, first, second] = processes.all();
        let mut usage = Usage {
            leader: process(&leader.to_string())?,
            followers: [process(&first.to_string())?, process(&second.to_string())?],
            client: process("self")?,
            others: 0.0,
        };
        usage.others = machine()? - usage.leader - usage.followers[0] - usage.followers[1] - usage.client;
        Ok(usage)
    }

    /// The time between two measurements.
    pub fn since(&self, before: &Usage) -> Usage {
        Usage {
            leader: self.leader - before.leader,
            followers: [
                self.followers[0] - before.followers[0],
                self.followers[1] - before.followers[1],
            ],
            client: self.client - before.client,
            others: (self.others - before.others).max(0.0),
        }
    }
}

/// Waits until these processes are almost idle, but not longer than `bound`. Returns whether they are.
pub async fn quiet(processes: &[u32], bound: Duration) -> Result<bool, String> {
    const LOOK: Duration = Duration::from_millis(100);
    // Nine idle processes exchange heartbeats, which takes a few hundredths of a processor in total.
    const QUIET: f64 = 0.02;
    let used = || {
        processes
            .iter()
            .map(|pid| process(&pid.to_string()))
            .sum::<Result<f64, String>>()
    };
    let begun = Instant::now();
    let mut before = used()?;
    while begun.elapsed() < bound {
        tokio::time::sleep(LOOK).await;
        let now = used()?;
        if now - before <= QUIET + f64::EPSILON {
            return Ok(true);
        }
        before = now;
    }
    Ok(false)
}

fn process(pid: &str) -> Result<f64, String> {
    if pid == NOBODY.to_string() {
        return Ok(0.0);
    }
    let path = format!("/proc/{pid}/stat");
    let stat = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
    // The name is in parentheses and may contain any character. User time and system time come after it.
    let after = stat.rsplit(')').next().unwrap_or_default();
    let ticks = after.split_whitespace().skip(11).take(2);
    Ok(sum(ticks) / TICKS_A_SECOND)
}

/// The time of all processors, without idle time, waiting for disks, and time taken by other virtual machines.
fn machine() -> Result<f64, String> {
    let stat = fs::read_to_string("/proc/stat").map_err(|error| format!("/proc/stat: {error}"))?;
    let all = stat.lines().next().unwrap_or_default();
    let fields: Vec<&str> = all.split_whitespace().skip(1).take(7).collect();
    let busy = fields.iter().enumerate().filter(|(n, _)| ![3, 4].contains(n));
    Ok(sum(busy.map(|(_, field)| *field)) / TICKS_A_SECOND)
}

fn sum<'a>(ticks: impl Iterator<Item = &'a str>) -> f64 {
    ticks.filter_map(|field| field.parse::<f64>().ok()).sum()
}
