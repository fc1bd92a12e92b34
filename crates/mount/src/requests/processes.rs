//! Inspects the calling process through `/proc`: its identity, whether it has received a reply, and whether it should
//! stop waiting.
//!
//! The kernel reports every signal as a FUSE interrupt. But few programs expect `EINTR` from file I/O just because a
//! child exited or a timer fired. So only signals that ask a program to terminate abort a request. An aborted change is
//! withdrawn, but may already have taken effect.

use std::fs::read_to_string;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::fs::locked;

const INTERVAL: Duration = Duration::from_millis(100);

/// A process that has a handler for the terminating signal gets `EINTR` after this delay. Usually the request completes
/// before that.
const HANDLED: Duration = Duration::from_secs(1);

/// How long a request keeps waiting if the caller's signals cannot be observed. That applies to an exiting process,
/// which receives no more signals. It also applies to an interrupted process in another pid namespace, whose signal is
/// unknown and may be SIGKILL.
const UNREACHABLE: Duration = Duration::from_secs(5);

/// The time after which a thread that is not visible in `/proc` is assumed to have processed its reply.
pub(crate) const UNSEEN: Duration = Duration::from_millis(20);

/// The kernel's task flag `PF_EXITING`, as shown in `/proc/PID/stat`.
const EXITING: u64 = 4;

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .map(str::trim)
}

/// Returns the id of the process that `thread` belongs to.
pub(crate) fn process_of(thread: u32) -> Option<u32> {
    let status = read_to_string(format!("/proc/{thread}/status")).ok()?;
    field(&status, "Tgid:")?.parse().ok()
}

pub(crate) fn this_thread() -> u32 {
    rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs()
}

/// The mount option that allows id-mapped bind mounts, which Kubernetes pods in user namespaces need.
pub(crate) const ID_MAPPING: &str = "idmap";

/// Returns a thread's file system uid and gid, or `None` if the thread is not visible in `/proc`. They tell accounts
/// apart, but an id-mapped mount may give the thread other ids in the file system.
pub(crate) fn account_of(thread: u32) -> Option<(u32, u32)> {
    // Read `status` instead of using the owner of `/proc/PID`, which remains root for a daemon that has dropped its
    // privileges.
    let status = read_to_string(format!("/proc/{thread}/status")).ok()?;
    let last_number = |name| field(&status, name)?.split_whitespace().last()?.parse().ok();
    last_number("Uid:").zip(last_number("Gid:"))
}

pub(crate) fn has_group(thread: u32, gid: u32) -> bool {
    let status = read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
    field(&status, "Groups:").is_some_and(|groups| groups.split(' ').any(|group| group.parse() == Ok(gid)))
}

/// Returns whether `thread` and the process `other` share the Linux namespace `kind`, such as `mnt`. Returns `None` if
/// `/proc` does not reveal that.
fn shares_namespace(thread: u32, other: &str, kind: &str) -> Option<bool> {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/{kind}")).ok();
    Some(namespace(&thread.to_string())? == namespace(other)?)
}

/// The mount option that makes `stat` and `statfs` time out for programs outside containers while the servers are
/// unreachable.
pub(crate) const FOR_KUBELET: &str = "for_kubelet";

/// Limits how long the kubelet waits for the servers. The kubelet calls `stat` on each `subPath` of a pod before
/// unmounting it, so without a limit such a pod could not terminate during an outage. The kubelet treats `EHOSTDOWN` as
/// a broken mount, and proceeds to unmount.
#[derive(Default)]
pub(crate) struct KubeletLimit {
    last_reached: Mutex<Option<Instant>>,
}

impl KubeletLimit {
    const FIRST: Duration = Duration::from_secs(5);

    /// Completes when the request of the thread `pid` should time out. Never completes for a thread in a container.
    pub(crate) async fn reached(&self, pid: u32) {
        sleep(INTERVAL).await;
        if shares_namespace(pid, "1", "mnt") != Some(true) {
            return std::future::pending().await;
        }
        // Wait the full time only once per outage, because a pod can have many `subPath` mounts, and each needs several
        // calls.
        if locked(&self.last_reached).is_none_or(|at| at.elapsed() > Self::FIRST) {
            sleep(Self::FIRST).await;
        }
        *locked(&self.last_reached) = Some(Instant::now());
    }
}

/// The capabilities `CAP_CHOWN` and `CAP_FOWNER`.
pub(crate) const OVERRIDES_OWNERS: u64 = 0b1001;

/// The capability `CAP_DAC_OVERRIDE`.
pub(crate) const OVERRIDES_MODES: u64 = 0b10;

/// Returns whether a thread has one of the capabilities `wanted`, or `None` if its capabilities cannot be read.
pub(crate) fn is_capable(thread: u32, wanted: u64) -> Option<bool> {
    let status = read_to_string(format!("/proc/{thread}/status")).ok()?;
    let capabilities = u64::from_str_radix(field(&status, "CapEff:")?, 16).ok()?;
    // The root of a user namespace has its capabilities only for the files that are mapped there.
    let is_limited = wanted == OVERRIDES_MODES && shares_namespace(thread, "self", "user") != Some(true);
    Some(capabilities & wanted != 0 && !is_limited)
}

pub(crate) fn is_umount(thread: u32) -> bool {
    read_to_string(format!("/proc/{thread}/comm")).is_ok_and(|name| name == "umount\n")
}

/// Waits until `thread` has processed the reply that was sent to it, or is blocked in the kernel. Returns whether it is
/// blocked. A reply only wakes the thread, and the thread itself puts the reply into the kernel's cache.
pub(crate) async fn has_run(thread: u32) -> bool {
    /// The CPU time, in nanoseconds, after which a thread is assumed to have processed its reply.
    const ENOUGH: u64 = 100_000;
    let read = |name| read_to_string(format!("/proc/{thread}/{name}")).unwrap_or_default();
    let mut first = None;
    loop {
        let state = field(&read("status"), "State:").and_then(|state| state.chars().next());
        if thread != 0 && state != Some('R') {
            return state == Some('D');
        }
        let Some(Ok(used @ 1..)) = read("schedstat").split(' ').next().map(str::parse::<u64>) else {
            sleep(UNSEEN).await;
            return false;
        };
        if used >= *first.get_or_insert(used) + ENOUGH {
            return false;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// Completes when the request of the thread `pid` should be aborted, because the process is terminating.
pub(crate) async fn gives_up(pid: u32, is_interrupted: impl Fn() -> bool) {
    let began = Instant::now();
    loop {
        sleep(INTERVAL).await;
        // Use a blocking thread: reading `/proc/PID/stat` blocks while the process is in `exec`, which may itself be
        // waiting for this mount.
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

/// Returns how long a thread's request may keep waiting, based on its `status` and `stat` files in `/proc`. `None`
/// means no limit.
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
        let hangup = 1;
        let interrupt = 1 << 1;
        let kill = 1 << 8;
        let alarm = 1 << 13;
        let child = 1 << 16;
        assert_eq!(patience_of(alarm | child | hangup, 0, 0), None);
        assert_eq!(patience_of(interrupt, 0, 0), Some(HANDLED));
        assert_eq!(patience_of(kill, 0, 0), Some(Duration::ZERO));
        assert_eq!(patience_of(0, EXITING, 2), Some(Duration::ZERO));
        assert_eq!(patience_of(0, EXITING, 256), Some(UNREACHABLE));
    }
}
