//! What `/proc` says about the process of a request: whether it has its answer, and when it gives up waiting.
//!
//! The kernel reports every signal as an interrupt. But few programs expect `EINTR` from a file because a child has ended or a timer
//! has fired. So only signals that ask a program to end count. A change that is given up is withdrawn, but may have happened.

use std::fs::read_to_string;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::fs::locked;

const INTERVAL: Duration = Duration::from_millis(100);

/// A process that handles its signal gets `EINTR` after this time. Usually the answer comes earlier.
const HANDLED: Duration = Duration::from_secs(1);

/// The time for a process that exits: no signal reaches that any more. Also for one in another pid namespace: its signal is
/// unknown, and may be SIGKILL.
const UNREACHABLE: Duration = Duration::from_secs(5);

/// `PF_EXITING`
const EXITING: u64 = 4;

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .map(str::trim)
}

/// The process of a thread.
pub(crate) fn process_of(thread: u32) -> Option<u32> {
    let status = read_to_string(format!("/proc/{thread}/status")).ok()?;
    field(&status, "Tgid:")?.parse().ok()
}

/// The user and group with which a thread uses files. `None`: it cannot be seen, or is in another user namespace, where an id-mapped
/// mount may give it other numbers.
pub(crate) fn account_of(thread: u32) -> Option<(u32, u32)> {
    // The owner of its directory in /proc would be wrong: that is root for a daemon that has dropped its privileges.
    let status = read_to_string(format!("/proc/{thread}/status")).ok()?;
    let last_number = |name| {
        let numbers = status.lines().find_map(|line| line.strip_prefix(name))?;
        numbers.split_whitespace().last()?.parse::<u32>().ok()
    };
    let (uid, gid) = (last_number("Uid:")?, last_number("Gid:")?);
    let is_mapped = uid != 0 && shares_namespace(thread, "self", "user") == Some(false);
    (!is_mapped).then_some((uid, gid))
}

/// Whether a thread is in the same namespace of this `kind` as the process `other`.
fn shares_namespace(thread: u32, other: &str, kind: &str) -> Option<bool> {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/{kind}")).ok();
    Some(namespace(&thread.to_string())? == namespace(other)?)
}

/// The mount option with which programs outside containers do not wait for servers that are away.
pub(crate) const FOR_KUBELET: &str = "for_kubelet";

/// Ends the waits of a kubelet. It looks at each `subPath` of a pod before it unmounts it, so no such pod could end while the servers
/// are away. It takes `EHOSTDOWN` for a broken mount, and unmounts it.
#[derive(Default)]
pub(crate) struct KubeletLimit {
    last_reached: Mutex<Option<Instant>>,
}

impl KubeletLimit {
    const FIRST: Duration = Duration::from_secs(5);

    /// Completes when the thread `pid` has waited long enough, which is never if it is in a container.
    pub(crate) async fn reached(&self, pid: u32) {
        sleep(INTERVAL).await;
        if shares_namespace(pid, "1", "mnt") != Some(true) {
            return std::future::pending().await;
        }
        // A pod can have many of them, and each takes several calls.
        if locked(&self.last_reached).is_none_or(|at| at.elapsed() > Self::FIRST) {
            sleep(Self::FIRST).await;
        }
        *locked(&self.last_reached) = Some(Instant::now());
    }
}

/// Whether a thread has `CAP_CHOWN` or `CAP_FOWNER`, or may have.
pub(crate) fn is_capable(thread: u32) -> bool {
    let status = read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
    let capabilities = field(&status, "CapEff:").and_then(|bits| u64::from_str_radix(bits, 16).ok());
    capabilities.is_none_or(|bits| bits & 0b1001 != 0)
}

pub(crate) fn is_umount(thread: u32) -> bool {
    read_to_string(format!("/proc/{thread}/comm")).is_ok_and(|name| name == "umount\n")
}

/// Waits until these threads have taken the answers that they were sent. A thread that was woken, and has not run yet, would put
/// its answer into the kernel's cache behind a notice.
pub(crate) async fn have_run(threads: Vec<u32>) {
    /// Nanoseconds on a processor. A thread that cannot be seen gets some time instead.
    const ENOUGH: u64 = 100_000;
    const UNSEEN: Duration = Duration::from_millis(20);
    let read = |thread, name| read_to_string(format!("/proc/{thread}/{name}")).ok();
    let is_runnable = |thread| {
        read(thread, "status").is_some_and(|it| field(&it, "State:").is_some_and(|it| it.starts_with('R')))
    };
    let time_of = |thread| {
        read(thread, "schedstat")?
            .split(' ')
            .next()?
            .parse::<u64>()
            .ok()
            .filter(|ns| *ns > 0)
    };
    let (began, runnable) = (
        Instant::now(),
        threads.into_iter().filter(|it| *it == 0 || is_runnable(*it)),
    );
    for (thread, before) in Vec::from_iter(runnable.map(|it| (it, time_of(it)))) {
        while before.map_or(began.elapsed() < UNSEEN, |ns| {
            is_runnable(thread) && time_of(thread) < Some(ns + ENOUGH)
        }) {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Waits until the thread `pid` should not wait any longer.
pub(crate) async fn gives_up(pid: u32, is_interrupted: impl Fn() -> bool) {
    let began = Instant::now();
    loop {
        sleep(INTERVAL).await;
        // `stat` blocks while its process is in `exec`, which may wait for this mount.
        let seen = spawn_blocking(move || {
            let read = |name| read_to_string(format!("/proc/{pid}/{name}")).ok();
            Some(patience(&read("status")?, &read("stat")?))
        });
        let limit = seen.await.ok().flatten();
        let limit = limit.unwrap_or_else(|| is_interrupted().then_some(UNREACHABLE));
        if limit.is_some_and(|limit| began.elapsed() >= limit) {
            return;
        }
    }
}

/// How long a thread waits, by its files in `/proc`. `None`: without a limit.
fn patience(status: &str, stat: &str) -> Option<Duration> {
    let mask = |name| field(status, name).and_then(|mask| u64::from_str_radix(mask, 16).ok());
    let pending = (mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")?;
    let is_pending = |signal: Signal| pending >> (signal.as_raw() - 1) & 1 == 1;
    // The name of the program is the second field, and may have spaces.
    let fields = stat.rsplit_once(") ")?.1;
    let number = |field: usize| fields.split_whitespace().nth(field - 3)?.parse::<u64>().ok();
    let is_exiting = number(9)? & EXITING != 0;
    if is_pending(Signal::KILL) || is_exiting && number(52).is_some_and(|exit_code| exit_code & 0x7f != 0) {
        return Some(Duration::ZERO);
    }
    let is_asked_to_end = [Signal::INT, Signal::TERM, Signal::QUIT, Signal::HUP]
        .into_iter()
        .any(is_pending);
    is_exiting
        .then_some(UNREACHABLE)
        .or(is_asked_to_end.then_some(HANDLED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_that_should_end_stops_waiting() {
        let patience_of = |pending: u64, flags: u64, exit_code: u64| {
            let status = format!("SigPnd:\t0\nShdPnd:\t{pending:016x}\nSigBlk:\t1\n");
            patience(
                &status,
                &format!("7 (a) b) S 1 1 1 0 0 {flags} {}{exit_code}\n", "0 ".repeat(42)),
            )
        };
        let (hangup, interrupt, kill, alarm, child) = (1, 1 << 1, 1 << 8, 1 << 13, 1 << 16);
        assert_eq!(patience_of(alarm | child | hangup, 0, 0), None);
        assert_eq!(patience_of(interrupt, 0, 0), Some(HANDLED));
        assert_eq!(patience_of(kill, 0, 0), Some(Duration::ZERO));
        assert_eq!(patience_of(0, EXITING, 2), Some(Duration::ZERO));
        assert_eq!(patience_of(0, EXITING, 256), Some(UNREACHABLE));
    }
}
