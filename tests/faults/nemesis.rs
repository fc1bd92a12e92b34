//! The nemesis: it causes one fault after the other in the cluster and repairs each one.
//!
//! The seed decides the order of the faults, how long each one lasts, and which role it hits. The node that has this
//! role is found when the fault begins. Every fault is repaired before the next one begins. After that, writes must
//! succeed within a time limit. A process that ends without a reason is an error of the cluster. No second disk is
//! wiped before the first node has all its data again, because the cluster does not promise to survive that.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_proto::admin::Role;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::bytes::Unflushed;
use crate::history::History;
use crate::machine::{Failure, Preload};
use crate::support::cluster::{Cluster, members};
use crate::support::network::Network;
use crate::support::small_disk::SmallDisk;

/// After a fault is repaired, a change must be acknowledged within this time. It is much longer than the documented
/// limit, because the machine may be busy.
const RECOVERY: Duration = Duration::from_secs(20);

/// Within this time, a node that was down must have the same data as the others.
const CATCH_UP: Duration = Duration::from_secs(40);

/// The size of the one small disk in MiB. It is enough for the state and the log of a long run.
pub const DISK_SIZE: u64 = 256;

/// The free space that nodes require on their disks. It is small enough for the test to fill a disk beyond it.
pub const DATABASE: &str = "{ min_free_space: 24MiB }";

/// The exit code of a node whose disk became full before the node noticed it.
const DISK_FULL: i32 = 75;

/// The free space on a filled disk, in MiB. With the first value, the node takes no writes from its own clients. With
/// the second, it takes no writes at all. With 0, it may notice the full disk too late.
const LEFT: [u64; 4] = [20, 4, 4, 0];

/// The faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    KillLeader,
    KillFollower,
    KillAll,
    PauseLeader,
    PauseFollower,
    LeaderAlone,
    FollowerAlone,
    LeaderMute,
    LeaderDeaf,
    FollowerMute,
    FollowerDeaf,
    OneLinkOneWay,
    DelayAndLoss,
    ClientsCutOff,
    WipeLeader,
    WipeFollower,
    ClockSkew,
    SlowFailover,
    SlowFlushLeader,
    SlowFlushFollower,
    DiskFull,
    FailedFlush,
    IoErrors,
    ReadOnly,
    PowerLossLeader,
    PowerLossFollower,
    PowerLossAll,
    PowerLossInTurn,
    RestartsInLease,
}

/// Every fault, and how often it occurs in one round.
const WEIGHTS: [(Fault, usize); 29] = [
    (Fault::KillLeader, 2),
    (Fault::KillFollower, 1),
    (Fault::KillAll, 1),
    (Fault::PauseLeader, 2),
    (Fault::PauseFollower, 1),
    (Fault::LeaderAlone, 2),
    (Fault::FollowerAlone, 1),
    (Fault::LeaderMute, 1),
    (Fault::LeaderDeaf, 1),
    (Fault::FollowerMute, 1),
    (Fault::FollowerDeaf, 1),
    (Fault::OneLinkOneWay, 1),
    (Fault::DelayAndLoss, 1),
    (Fault::ClientsCutOff, 1),
    (Fault::WipeLeader, 1),
    (Fault::WipeFollower, 1),
    (Fault::ClockSkew, 1),
    (Fault::SlowFailover, 1),
    (Fault::SlowFlushLeader, 1),
    (Fault::SlowFlushFollower, 1),
    (Fault::DiskFull, 1),
    (Fault::FailedFlush, 1),
    (Fault::IoErrors, 1),
    (Fault::ReadOnly, 1),
    (Fault::PowerLossLeader, 1),
    (Fault::PowerLossFollower, 1),
    (Fault::PowerLossAll, 1),
    (Fault::PowerLossInTurn, 1),
    (Fault::RestartsInLease, 1),
];

impl Fault {
    fn needs_network(self) -> bool {
        match self {
            Fault::LeaderAlone
            | Fault::FollowerAlone
            | Fault::LeaderMute
            | Fault::LeaderDeaf
            | Fault::FollowerMute
            | Fault::FollowerDeaf
            | Fault::OneLinkOneWay
            | Fault::DelayAndLoss
            | Fault::RestartsInLease
            | Fault::ClientsCutOff => true,
            Fault::KillLeader
            | Fault::KillFollower
            | Fault::KillAll
            | Fault::PauseLeader
            | Fault::PauseFollower
            | Fault::WipeLeader
            | Fault::WipeFollower
            | Fault::ClockSkew
            | Fault::SlowFailover
            | Fault::SlowFlushLeader
            | Fault::SlowFlushFollower
            | Fault::DiskFull
            | Fault::FailedFlush
            | Fault::IoErrors
            | Fault::ReadOnly
            | Fault::PowerLossLeader
            | Fault::PowerLossFollower
            | Fault::PowerLossAll
            | Fault::PowerLossInTurn => false,
        }
    }

    /// How the disk of a node fails during this fault.
    fn failure(self) -> Option<Failure> {
        match self {
            Fault::FailedFlush => Some(Failure::Flush),
            Fault::IoErrors => Some(Failure::Io),
            Fault::ReadOnly => Some(Failure::ReadOnly),
            _ => None,
        }
    }

    /// The duration of the fault, in milliseconds.
    fn lasts(self, random: &mut StdRng) -> Duration {
        let range = match self {
            Fault::KillLeader
            | Fault::KillFollower
            | Fault::KillAll
            | Fault::FailedFlush
            | Fault::IoErrors
            | Fault::ReadOnly
            | Fault::PowerLossLeader
            | Fault::PowerLossFollower
            | Fault::PowerLossAll => 200..2500,
            Fault::PauseLeader | Fault::PauseFollower => 2000..6000,
            Fault::WipeLeader | Fault::WipeFollower => 200..1500,
            Fault::LeaderAlone
            | Fault::FollowerAlone
            | Fault::LeaderMute
            | Fault::LeaderDeaf
            | Fault::FollowerMute
            | Fault::FollowerDeaf
            | Fault::OneLinkOneWay
            | Fault::ClientsCutOff
            | Fault::RestartsInLease
            | Fault::PowerLossInTurn => 1500..5000,
            Fault::DelayAndLoss
            | Fault::ClockSkew
            | Fault::SlowFailover
            | Fault::SlowFlushLeader
            | Fault::SlowFlushFollower
            | Fault::DiskFull => 1500..4000,
        };
        Duration::from_millis(random.random_range(range))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Fault::KillLeader => "kill -9: leader",
            Fault::KillFollower => "kill -9: follower",
            Fault::KillAll => "kill -9: all",
            Fault::PauseLeader => "pause: leader",
            Fault::PauseFollower => "pause: follower",
            Fault::LeaderAlone => "partition: leader alone",
            Fault::FollowerAlone => "partition: follower alone",
            Fault::LeaderMute => "one way: leader is not heard",
            Fault::LeaderDeaf => "one way: leader hears nothing",
            Fault::FollowerMute => "one way: follower is not heard",
            Fault::FollowerDeaf => "one way: follower hears nothing",
            Fault::OneLinkOneWay => "one way: one link",
            Fault::DelayAndLoss => "delay and loss everywhere",
            Fault::ClientsCutOff => "a node cut off from clients",
            Fault::WipeLeader => "wiped disk: leader",
            Fault::WipeFollower => "wiped disk: follower",
            Fault::ClockSkew => "clock skew: one node",
            Fault::SlowFailover => "slow fsync: all, leader killed",
            Fault::SlowFlushLeader => "slow fsync: leader",
            Fault::SlowFlushFollower => "slow fsync: follower",
            Fault::DiskFull => "disk full: one node",
            Fault::FailedFlush => "failed flush: one node",
            Fault::IoErrors => "EIO: one node",
            Fault::ReadOnly => "read-only: one node",
            Fault::PowerLossLeader => "power loss: leader",
            Fault::PowerLossFollower => "power loss: follower",
            Fault::PowerLossAll => "power loss: all",
            Fault::PowerLossInTurn => "power loss: in turn",
            Fault::RestartsInLease => "lease: followers restart",
        })
    }
}

/// A fault that was caused.
#[derive(Clone, Copy, Debug)]
pub struct Strike {
    /// The fault.
    pub fault: Fault,
    /// The node that was hit. `None` for several nodes.
    pub node: Option<usize>,
    /// The time when it began.
    pub struck: Duration,
    /// The time when it was repaired.
    pub healed: Duration,
    /// Whether the node stopped by itself. It should do so when its disk fails.
    pub stopped: bool,
}

/// The order of faults for a seed. Every round has all faults, in a new order.
pub struct Schedule {
    random: StdRng,
    left: Vec<Fault>,
    possible: Vec<Fault>,
}

impl Schedule {
    /// Uses the faults that are possible here and whose names contain one of these words. Without words, it uses all
    /// possible faults.
    pub fn new(seed: u64, network: bool, disk: bool, only: &str) -> Schedule {
        let wanted = |fault: Fault| {
            let name = fault.to_string();
            only.is_empty() || only.split(',').any(|word| name.contains(word))
        };
        let possible: Vec<_> = WEIGHTS
            .iter()
            .filter(|(fault, _)| wanted(*fault))
            .filter(|(fault, _)| (network || !fault.needs_network()) && (disk || *fault != Fault::DiskFull))
            .flat_map(|(fault, weight)| vec![*fault; *weight])
            .collect();
        assert!(
            !possible.is_empty(),
            "no fault is possible here that is called {only:?}"
        );
        Schedule {
            random: StdRng::seed_from_u64(seed),
            left: Vec::new(),
            possible,
        }
    }

    /// The next fault, its duration, and the pause after it.
    pub fn next(&mut self) -> (Fault, Duration, Duration) {
        if self.left.is_empty() {
            self.left.clone_from(&self.possible);
            self.left.shuffle(&mut self.random);
        }
        let fault = self.left.pop().expect("some fault is possible");
        let lasts = fault.lasts(&mut self.random);
        let quiet = Duration::from_millis(self.random.random_range(300..1500));
        (fault, lasts, quiet)
    }
}

/// Causes and repairs the faults.
pub struct Nemesis<'c> {
    pub cluster: &'c mut Cluster,
    pub network: Option<&'c Network>,
    pub preload: &'c mut Preload,
    /// The node that has the small disk, and this disk.
    pub disk: Option<(usize, &'c SmallDisk)>,
    /// The free space that the disk had when it was filled last.
    pub left: u64,
    pub history: &'c Arc<History>,
    /// Makes the choices that the schedule does not make.
    pub random: StdRng,
    /// The node that loses power in `PowerLossInTurn`. Without it, the seed chooses.
    pub loses: Option<usize>,
    /// The node that was down during the last one.
    pub away: usize,
    /// The faults that were caused.
    pub strikes: Vec<Strike>,
    /// The errors that were found.
    pub findings: Vec<String>,
}

impl Nemesis<'_> {
    /// Causes faults until the time is over or the cluster does not recover.
    pub async fn rage(&mut self, schedule: &mut Schedule, length: Duration) {
        let begun = Instant::now();
        tokio::time::sleep(Duration::from_millis(500)).await;
        while begun.elapsed() < length && self.findings.is_empty() {
            let (fault, lasts, quiet) = schedule.next();
            let (leader, followers) = self.roles().await;
            let follower = followers[self.random.random_range(0..followers.len())];
            self.preload.follow();
            let struck = self.history.now();
            let node = self.strike(fault, leader, follower).await;
            // A node stops when its disk becomes full before the node notices it, and when its disk fails.
            let may_end = fault == Fault::DiskFull && self.left == 0 || fault.failure().is_some();
            self.watch(lasts, may_end.then_some(node).flatten()).await;
            let stopped = self.heal(fault, node).await;
            let healed = self.history.now();
            self.strikes.push(Strike {
                fault,
                node,
                struck,
                healed,
                stopped,
            });
            self.recovers(fault, node, healed).await;
            self.watch(quiet, None).await;
        }
    }

    async fn strike(&mut self, fault: Fault, leader: usize, follower: usize) -> Option<usize> {
        let hits_leader = match fault {
            Fault::KillAll => {
                self.kill_all();
                return None;
            }
            Fault::PowerLossAll => {
                self.kill_all();
                for n in self.cluster.all() {
                    self.lose_power(n, Unflushed::Random);
                }
                return None;
            }
            Fault::PowerLossInTurn => {
                let all = self.cluster.all();
                let loses = self.loses.unwrap_or(all[self.random.random_range(0..all.len())]);
                let others = self.cluster.others(loses);
                self.away = others[self.random.random_range(0..others.len())];
                self.kill(self.away);
                return Some(loses);
            }
            // The leader still has its clients and its lease.
            Fault::RestartsInLease => {
                self.network().cut(leader);
                for n in self.cluster.others(leader) {
                    self.kill(n);
                    self.cluster.start(n);
                }
                return Some(leader);
            }
            Fault::DelayAndLoss => {
                self.network().impair();
                return None;
            }
            Fault::DiskFull => {
                let (node, disk) = self.disk.expect("scheduled only with a small disk");
                self.left = LEFT[self.random.random_range(0..LEFT.len())];
                disk.fill(self.left);
                return Some(node);
            }
            Fault::KillLeader
            | Fault::PauseLeader
            | Fault::LeaderAlone
            | Fault::LeaderMute
            | Fault::LeaderDeaf
            | Fault::WipeLeader
            | Fault::SlowFailover
            | Fault::SlowFlushLeader
            | Fault::PowerLossLeader => true,
            Fault::OneLinkOneWay
            | Fault::ClientsCutOff
            | Fault::ClockSkew
            | Fault::FailedFlush
            | Fault::IoErrors
            | Fault::ReadOnly => self.random.random_bool(0.5),
            Fault::KillFollower
            | Fault::PauseFollower
            | Fault::FollowerAlone
            | Fault::FollowerMute
            | Fault::FollowerDeaf
            | Fault::WipeFollower
            | Fault::SlowFlushFollower
            | Fault::PowerLossFollower => false,
        };
        let n = if hits_leader { leader } else { follower };
        match fault {
            Fault::KillLeader | Fault::KillFollower => self.kill(n),
            Fault::WipeLeader | Fault::WipeFollower => {
                self.kill(n);
                self.cluster.wipe(n);
                self.preload.wiped(n);
            }
            Fault::PowerLossLeader | Fault::PowerLossFollower => {
                self.kill(n);
                self.lose_power(n, Unflushed::Random);
            }
            Fault::PauseLeader | Fault::PauseFollower => self.cluster.pause(n),
            Fault::LeaderAlone | Fault::FollowerAlone => self.network().cut(n),
            Fault::LeaderMute | Fault::FollowerMute => self.network().mute(n),
            Fault::LeaderDeaf | Fault::FollowerDeaf => self.network().deafen(n),
            Fault::OneLinkOneWay => {
                let others = self.cluster.others(n);
                let to = others[self.random.random_range(0..others.len())];
                self.network().lose(n, to);
            }
            Fault::ClientsCutOff => self.network().cut_clients(n),
            Fault::ClockSkew => {
                let minutes =
                    [-525_600, -24 * 60, -60, -5, 5, 60, 24 * 60, 525_600][self.random.random_range(0..8)];
                self.preload.shift_clock(n, minutes * 60_000);
            }
            Fault::SlowFailover => {
                for slow in self.cluster.all() {
                    self.preload
                        .slow_flushes(slow, Duration::from_millis(self.random.random_range(50..500)));
                }
                self.kill(n);
            }
            Fault::SlowFlushLeader | Fault::SlowFlushFollower => {
                let by = Duration::from_millis(self.random.random_range(50..400));
                self.preload.slow_flushes(n, by);
            }
            Fault::FailedFlush | Fault::IoErrors | Fault::ReadOnly => {
                self.preload.machines[n].fail(fault.failure().expect("the disk fails"));
            }
            Fault::KillAll
            | Fault::DelayAndLoss
            | Fault::DiskFull
            | Fault::PowerLossAll
            | Fault::RestartsInLease
            | Fault::PowerLossInTurn => {}
        }
        Some(n)
    }

    fn kill(&mut self, n: usize) {
        self.cluster.kill(n);
        self.preload.process_ended(n);
    }

    fn kill_all(&mut self) {
        // All processes are killed at almost the same moment.
        self.cluster.all().into_iter().for_each(|n| self.cluster.kill(n));
        self.cluster.all().into_iter().for_each(|n| self.kill(n));
    }

    fn lose_power(&mut self, n: usize, unflushed: Unflushed) {
        self.preload.lose_power(n, unflushed, &mut self.random);
    }

    /// Repairs a fault. Returns whether the node that it hit had stopped by itself.
    async fn heal(&mut self, fault: Fault, node: Option<usize>) -> bool {
        let mut stopped = false;
        match (fault, node) {
            (Fault::KillAll | Fault::PowerLossAll, _) => {
                self.cluster.start_each(self.cluster.all());
            }
            (
                Fault::KillLeader
                | Fault::KillFollower
                | Fault::WipeLeader
                | Fault::WipeFollower
                | Fault::PowerLossLeader
                | Fault::PowerLossFollower,
                Some(n),
            ) => self.cluster.start(n),
            // What was acknowledged in the meantime is on the disk of this node and of the third one.
            (Fault::PowerLossInTurn, Some(n)) => {
                let third = self
                    .cluster
                    .others(n)
                    .into_iter()
                    .find(|third| *third != self.away);
                let third = third.expect("there are three");
                self.kill(third);
                self.kill(n);
                self.lose_power(n, Unflushed::Lost);
                self.cluster.start(n);
                self.cluster.start(self.away);
                let alone = Duration::from_millis(self.random.random_range(2000..4000));
                self.watch(alone, None).await;
                self.cluster.start(third);
            }
            (Fault::PauseLeader | Fault::PauseFollower, Some(n)) => self.cluster.resume(n),
            (Fault::ClockSkew, Some(n)) => self.preload.shift_clock(n, 0),
            (Fault::SlowFailover, Some(n)) => {
                for slow in self.cluster.all() {
                    self.preload.flushes_as_usual(slow);
                }
                self.cluster.start_again(n);
            }
            (Fault::SlowFlushLeader | Fault::SlowFlushFollower, Some(n)) => {
                self.preload.flushes_as_usual(n);
            }
            (Fault::DiskFull, Some(n)) => {
                if let Some((_, disk)) = self.disk {
                    disk.free();
                }
                // The test starts the node again, as a service manager does.
                let ended = self.cluster.ended(n);
                stopped = ended.is_some();
                if let Some(how) = ended {
                    self.preload.process_ended(n);
                    if self.left > 0 || how.code() != Some(DISK_FULL) {
                        let left = self.left;
                        let log = self.last_words(n);
                        self.findings.push(format!(
                            "node {n}, with {left} MiB left, ended by itself: {how}\n{log}"
                        ));
                    }
                    self.cluster.start(n);
                }
            }
            (Fault::FailedFlush | Fault::IoErrors | Fault::ReadOnly, Some(n)) => {
                self.restart_after_disk_failure(fault, n).await;
                stopped = true;
            }
            _ => self.network().heal_all(),
        }
        stopped
    }

    /// Waits until a node has stopped because of its disk, and starts it with a disk that works. When it has written more,
    /// it loses power: only then does a hole in its log show.
    async fn restart_after_disk_failure(&mut self, fault: Fault, n: usize) {
        let begun = Instant::now();
        while self.cluster.ended(n).is_none() {
            if begun.elapsed() > RECOVERY {
                let log = self.last_words(n);
                self.findings
                    .push(format!("node {n} goes on with a failed disk\n{log}"));
                self.cluster.kill(n);
                break;
            }
            self.watch(Duration::from_millis(50), Some(n)).await;
        }
        self.preload.process_ended(n);
        self.preload.machines[n].fail(Failure::None);
        self.cluster.start(n);
        self.comes_back(fault, n).await;
        self.kill(n);
        self.lose_power(n, Unflushed::Random);
        self.cluster.start(n);
    }

    /// The last lines of a node's log, and the message of its last panic. Many lines may follow that message.
    fn last_words(&self, n: usize) -> String {
        let log = self.cluster.log(n);
        let lines: Vec<_> = log.lines().collect();
        let panic = lines.iter().rposition(|line| line.contains("panicked at"));
        let panic = panic.map_or(&[][..], |at| &lines[at..lines.len().min(at + 30)]);
        let last = &lines[lines.len().saturating_sub(20)..];
        [panic, last].concat().join("\n")
    }

    /// Waits for this time. A node that ends by itself is an error, unless it is `may_end`.
    async fn watch(&mut self, time: Duration, may_end: Option<usize>) {
        let begun = Instant::now();
        while begun.elapsed() < time {
            for n in self.cluster.running() {
                if Some(n) == may_end {
                    continue;
                }
                if let Some(how) = self.cluster.ended(n) {
                    let at = self.history.now().as_secs_f64();
                    let log = self.last_words(n);
                    self.findings.push(format!(
                        "at {at:.3} s node {n} ended by itself: {how}; it was started again\n{log}"
                    ));
                    self.preload.process_ended(n);
                    self.cluster.start(n);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until changes succeed again and the node that was hit is back in the cluster.
    async fn recovers(&mut self, fault: Fault, node: Option<usize>, healed: Duration) {
        let begun = Instant::now();
        while !self.history.written_since(healed) {
            if begun.elapsed() > RECOVERY {
                let says = self.all_say().await;
                self.findings.push(format!(
                    "no change was acknowledged within {RECOVERY:?} after {fault} (node {node:?}) was healed: {says}"
                ));
                return;
            }
            self.watch(Duration::from_millis(50), None).await;
        }
        // Otherwise the next fault could hit the cluster while a node is behind.
        let must_be_back = match fault {
            Fault::WipeLeader | Fault::WipeFollower | Fault::DiskFull => node,
            _ if self.random.random_bool(0.5) => node,
            _ => None,
        };
        if let Some(n) = must_be_back {
            self.comes_back(fault, n).await;
        }
    }

    async fn comes_back(&mut self, fault: Fault, n: usize) {
        let begun = Instant::now();
        while !self.is_back(n).await {
            if begun.elapsed() > CATCH_UP {
                let says = self.all_say().await;
                self.findings.push(format!(
                    "node {n} did not come back within {CATCH_UP:?} after {fault} was healed: {says}"
                ));
                return;
            }
            self.watch(Duration::from_millis(50), None).await;
        }
    }

    /// Whether a node votes and has applied what the leader had a moment ago.
    async fn is_back(&self, n: usize) -> bool {
        let (leader, _) = self.roles().await;
        let Some(leads) = self.cluster.status(leader).await else {
            return false;
        };
        let Some(status) = self.cluster.status(n).await else {
            return false;
        };
        let is_member = members(&leads).get(&status.name) == Some(&(status.incarnation, true));
        is_member && status.leader.is_some() && status.applied_index >= leads.committed_index
    }

    /// The leader and the followers, as the nodes report them now. When no node reports that it leads, any node takes
    /// the role of the leader.
    async fn roles(&self) -> (usize, Vec<usize>) {
        let begun = Instant::now();
        loop {
            let asked = self.cluster.running().into_iter().map(|n| async move {
                let answer = tokio::time::timeout(Duration::from_millis(400), self.cluster.status(n)).await;
                Some((n, answer.ok()??))
            });
            let leads = join_all(asked)
                .await
                .into_iter()
                .flatten()
                .filter(|(_, status)| status.role() == Role::Leader)
                .max_by_key(|(_, status)| status.term);
            if let Some((leader, _)) = leads {
                return (leader, self.cluster.others(leader));
            }
            if begun.elapsed() > Duration::from_secs(5) {
                return (0, self.cluster.others(0));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn all_say(&self) -> String {
        let asked = self.cluster.all().into_iter().map(|n| self.cluster.status(n));
        format!("{:#?}", join_all(asked).await)
    }

    fn network(&self) -> &Network {
        self.network.expect("scheduled only with a network")
    }
}

#[test]
fn a_seed_gives_one_schedule_and_each_round_has_every_fault() {
    let take = |seed, count| {
        let mut schedule = Schedule::new(seed, true, true, "");
        (0..count).map(|_| schedule.next()).collect::<Vec<_>>()
    };
    assert_eq!(take(7, 50), take(7, 50));
    assert_ne!(take(7, 50), take(8, 50));
    let round = WEIGHTS.iter().map(|(_, weight)| weight).sum();
    let first: std::collections::BTreeSet<_> = take(7, round).into_iter().map(|(fault, ..)| fault).collect();
    assert_eq!(first.len(), WEIGHTS.len());
    let mut little = Schedule::new(7, false, false, "");
    for _ in 0..100 {
        let fault = little.next().0;
        assert!(!fault.needs_network() && fault != Fault::DiskFull);
    }
    let mut some = Schedule::new(7, true, true, "kill -9,disk full");
    let chosen: std::collections::BTreeSet<_> = (0..100).map(|_| some.next().0).collect();
    let expected = [
        Fault::KillLeader,
        Fault::KillFollower,
        Fault::KillAll,
        Fault::DiskFull,
    ];
    assert_eq!(chosen, expected.into());
}
