//! Decides what the leader does when MetaServers are short of disk space.
//!
//! Every node measures its own disk ([`watch_space`]). The leader learns about its peers' space whenever it checks the
//! membership. [`ClusterSpace::decide`] applies these rules:
//!
//! - A leader that is short of space transfers leadership, provided that the other voters with space form a majority
//!   and one of them has all committed entries. Writes wait meanwhile. The leader tries this at most once per
//!   `HAND_OVER_INTERVAL`.
//! - If no node can take over, the leader rejects writes. A leader with enough space also rejects writes if no majority
//!   of the voters has space, because nothing could be committed.
//! - A voter that has not reported for `REPORT_TIMEOUT` counts as having no space, but only if another voter is known
//!   to be short of space. Otherwise the loss of the majority is not reported as a space problem.
//! - As long as a majority still has a small reserve, commands that do not grow the state are accepted. Deletes free
//!   space that DataServers use on the same disks, and an operator must remain able to revoke a user's rights.
//! - When the state has reached its size limit, only commands that grow it are rejected.
//!
//! Invariant: a proposal is rejected before it enters the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix::prelude::*;
use minfs_raft::types::NodeId;
use minfs_state::domain::command::Op;
use minfs_state::space::{Level, SpaceMonitor, SpaceStatus};
use tokio::sync::watch;

use super::RaftNodeActor;
use super::messages::{MemberStatus, PeerSpace, PeerSpaceReports, ProposeError, RaftStatus, SpaceMeasured};

/// How often a node measures its disk space. What all clients write in this time must fit into half of
/// `database.min_free_space`.
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);

/// How often a leader with little space tries to hand leadership over.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(5);

/// How long one attempt to transfer leadership may take.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a voter's last report of its disk space stays valid.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A decision to reject writes for lack of space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteRejection {
    /// The message for the caller.
    pub reason: String,
    /// Only commands that make the state larger are rejected.
    only_growth: bool,
}

impl WriteRejection {
    fn of_all(reason: String) -> Self {
        WriteRejection {
            reason: format!("nothing was changed: {reason}"),
            only_growth: false,
        }
    }

    /// Whether this command is rejected.
    pub fn applies_to(&self, op: &Op) -> bool {
        !self.only_growth || op.grows_state()
    }
}

/// What the leader does with writes, given the disk space of all voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SpaceDecision {
    /// Accept writes.
    Accept,
    /// Reject writes.
    Reject(WriteRejection),
    /// Transfer leadership to a voter that has space.
    HandOver {
        /// Voters that must not take over: they have no space or miss committed entries.
        unfit: BTreeSet<NodeId>,
    },
    /// Let writes wait. The leader is short of space, and does not know yet which voter can take over.
    Wait,
}

/// The disk space of this node and, while it leads, of its peers.
pub struct ClusterSpace {
    own: SpaceStatus,
    /// The last report of each peer, and when it came.
    peers: BTreeMap<NodeId, (PeerSpace, Instant)>,
    leads_since: Option<Instant>,
    hand_over_runs: bool,
    last_hand_over: Option<Instant>,
}

/// A summary of the disk space of all voters except the leader.
#[derive(Default)]
struct Voters {
    with_space: usize,
    /// The number of voters that are short of space, but have all committed entries and still accept deletes.
    with_last_bytes: usize,
    /// The number of voters that have not had time to report yet.
    unknown: usize,
    /// The number of voters that could take over, because they have space and all committed entries.
    successors: usize,
    /// The voters that cannot take over.
    unfit: BTreeSet<NodeId>,
    /// Whether any voter has reported a shortage.
    any_short: bool,
    /// A message for each voter that is short of space or does not answer.
    problems: Vec<String>,
}

impl ClusterSpace {
    /// Starts with this node's own space.
    pub fn new(own: SpaceStatus) -> Self {
        ClusterSpace {
            own,
            peers: BTreeMap::new(),
            leads_since: None,
            hand_over_runs: false,
            last_hand_over: None,
        }
    }

    /// This node's own space.
    pub fn own(&self) -> &SpaceStatus {
        &self.own
    }

    /// Records whether this node leads. The reports of an earlier term are dropped.
    pub fn set_leading(&mut self, leads: bool, now: Instant) {
        self.peers.clear();
        self.leads_since = leads.then_some(now);
    }

    fn record(&mut self, reports: PeerSpaceReports, now: Instant) {
        let reports = reports.0.into_iter();
        self.peers.extend(reports.map(|(id, space)| (id, (space, now))));
    }

    /// Decides whether the leader accepts writes, rejects them, waits, or transfers leadership.
    pub fn decide(&self, raft: &RaftStatus, now: Instant) -> SpaceDecision {
        let voters = raft.members.iter().filter(|member| member.voter).count();
        let majority = voters / 2 + 1;
        let others = self.other_voters(raft, now);
        let takes_deletes =
            self.own.takes_deletes() && 1 + others.with_space + others.with_last_bytes >= majority;
        let reject = |reason| {
            SpaceDecision::Reject(WriteRejection {
                only_growth: takes_deletes,
                ..WriteRejection::of_all(reason)
            })
        };
        match self.own.shortage() {
            Some(own) if voters == 1 && takes_deletes => SpaceDecision::Reject(WriteRejection {
                reason: format!("nothing was changed: the disk is full, only reads and deletes work: {own}"),
                only_growth: true,
            }),
            Some(_) if others.with_space >= majority && others.successors > 0 => {
                SpaceDecision::HandOver { unfit: others.unfit }
            }
            Some(_) if others.with_space + others.unknown >= majority => SpaceDecision::Wait,
            Some(own) => reject(format!(
                "the leader's disk is nearly full and no other node can take over: {}",
                std::iter::once(own)
                    .chain(others.problems)
                    .collect::<Vec<_>>()
                    .join("; ")
            )),
            None if 1 + others.with_space + others.unknown < majority && others.any_short => reject(format!(
                "{} of {voters} nodes have disk space, {majority} are needed: {}",
                1 + others.with_space,
                others.problems.join("; ")
            )),
            None => match self.own.state_shortage() {
                Some(reason) => SpaceDecision::Reject(WriteRejection {
                    only_growth: true,
                    ..WriteRejection::of_all(reason)
                }),
                None => SpaceDecision::Accept,
            },
        }
    }

    fn other_voters(&self, raft: &RaftStatus, now: Instant) -> Voters {
        let is_other = |member: &&MemberStatus| member.voter && member.incarnation != raft.incarnation;
        let mut voters = Voters::default();
        for voter in raft.members.iter().filter(is_other) {
            let report = self.peers.get(&voter.incarnation);
            let last = report.map(|(_, at)| *at).or(self.leads_since).unwrap_or(now);
            let is_silent = now.saturating_duration_since(last) >= REPORT_TIMEOUT;
            match report.map(|(space, _)| space) {
                Some(PeerSpace {
                    shortage: Some(shortage),
                    takes_deletes,
                }) => {
                    let is_current = !is_silent && voter.matched >= raft.committed;
                    voters.with_last_bytes += usize::from(*takes_deletes && is_current);
                    voters.any_short = true;
                    voters.problems.push(format!("{}: {shortage}", voter.name));
                }
                _ if is_silent => voters.problems.push(format!("{} does not answer", voter.name)),
                Some(PeerSpace { shortage: None, .. }) => voters.with_space += 1,
                None => voters.unknown += 1,
            }
            let has_space = report.is_some_and(|(space, _)| space.shortage.is_none()) && !is_silent;
            if has_space && voter.matched >= raft.committed {
                voters.successors += 1;
            } else {
                voters.unfit.insert(voter.incarnation);
            }
        }
        voters
    }
}

impl RaftNodeActor {
    /// Applies the rules on the leader: rejects the queued proposals for which there is no space, or starts to transfer
    /// leadership. Returns whether the remaining proposals may be written.
    pub(super) fn check_space(&mut self, ctx: &mut Context<Self>) -> bool {
        let now = crate::now();
        let rejection = match self.decide_on_space(now) {
            SpaceDecision::Accept => return true,
            SpaceDecision::Wait => return false,
            SpaceDecision::HandOver { .. } if self.space.hand_over_runs => return false,
            SpaceDecision::HandOver { unfit } => {
                let last = self.space.last_hand_over;
                if last.is_none_or(|last| now.duration_since(last) >= HAND_OVER_INTERVAL) {
                    // Let the entries in flight finish first, so that their callers get a definite answer.
                    if self.in_flight == 0 {
                        self.hand_over_for_space(unfit, now, ctx);
                    }
                    return false;
                }
                WriteRejection::of_all(format!(
                    "the leader's disk is nearly full and the other nodes did not take over yet: {}",
                    self.space.own.shortage().unwrap_or_default()
                ))
            }
            SpaceDecision::Reject(rejection) => rejection,
        };
        for proposal in self.queue.take_matching(|op| rejection.applies_to(op)) {
            let held = rejection.only_growth.then(|| self.planner.held_by()).flatten();
            let held = held.map(|held| format!("; {held}")).unwrap_or_default();
            proposal.reject(ProposeError::NoSpace(format!("{}{held}", rejection.reason)));
        }
        true
    }

    fn decide_on_space(&self, now: Instant) -> SpaceDecision {
        // This runs for every batch, so avoid building the list of members unless some node is short of space.
        let mut peers = self.space.peers.values();
        let all_have_space = peers.all(|(space, _)| space.shortage.is_none());
        if self.space.own.level == Level::Enough && !self.space.own.state_is_full && all_have_space {
            return SpaceDecision::Accept;
        }
        self.space.decide(&self.consensus.status(), now)
    }

    fn hand_over_for_space(&mut self, unfit: BTreeSet<NodeId>, now: Instant, ctx: &mut Context<Self>) {
        log::warn!(
            "handing leadership over: the disk is nearly full, {}",
            self.space.own.shortage().unwrap_or_default()
        );
        self.space.hand_over_runs = true;
        self.space.last_hand_over = Some(now);
        let done = self.consensus.hand_over(HAND_OVER_TIMEOUT, unfit);
        ctx.spawn(done.into_actor(self).map(|_, actor, ctx| {
            actor.space.hand_over_runs = false;
            actor.schedule_send(ctx);
        }));
    }

    /// Why this node takes no writes, for operators.
    pub(super) fn writes_refused(&self) -> Option<String> {
        if !self.is_leader() {
            return self.space.own.shortage();
        }
        match self.decide_on_space(crate::now()) {
            SpaceDecision::Accept => None,
            SpaceDecision::Reject(rejection) => Some(rejection.reason),
            SpaceDecision::HandOver { .. } | SpaceDecision::Wait => self.space.own.shortage(),
        }
    }
}

impl Handler<SpaceMeasured> for RaftNodeActor {
    type Result = ();

    fn handle(&mut self, SpaceMeasured(space): SpaceMeasured, ctx: &mut Self::Context) {
        self.space.own = space;
        self.schedule_send(ctx);
    }
}

impl Handler<PeerSpaceReports> for RaftNodeActor {
    type Result = ();

    fn handle(&mut self, reports: PeerSpaceReports, ctx: &mut Self::Context) {
        self.space.record(reports, crate::now());
        self.schedule_send(ctx);
    }
}

/// Measures the disk space for as long as the node runs. Sends it to the Raft node, and publishes it in `space` for
/// code that must decide at once.
pub async fn watch_space(
    space_monitor: SpaceMonitor,
    space: watch::Sender<SpaceStatus>,
    node: Recipient<SpaceMeasured>,
) {
    let mut error_logged = false;
    loop {
        tokio::time::sleep(MEASURE_INTERVAL).await;
        let before = space.borrow().clone();
        let space_monitor = space_monitor.clone();
        let last = before.clone();
        let measured = match tokio::task::spawn_blocking(move || space_monitor.measure(Some(&last))).await {
            Ok(measured) => measured,
            Err(error) => Err(std::io::Error::other(error)),
        };
        match measured {
            Ok(now) => {
                error_logged = false;
                log_changes(&before, &now);
                space.send_replace(now.clone());
                // `do_send` ignores the mailbox's bound: the leader must know of a full disk even when it is overloaded.
                node.do_send(SpaceMeasured(now));
            }
            Err(error) if !error_logged => {
                log::error!("cannot measure the free disk space: {error}");
                error_logged = true;
            }
            Err(_) => {}
        }
    }
}

fn log_changes(before: &SpaceStatus, now: &SpaceStatus) {
    if now.level != before.level {
        let shortage = now.shortage().unwrap_or_default();
        match now.level {
            Level::Enough => log::info!("there is enough disk space again: this node takes writes"),
            Level::Low => log::warn!("disk space is low, this node takes no writes as leader: {shortage}"),
            Level::Full => log::error!("the disk is nearly full, this node takes no writes: {shortage}"),
        }
    }
    match (before.state_shortage(), now.state_shortage()) {
        (None, Some(shortage)) => log::error!("no new files can be created: {shortage}"),
        (Some(_), None) => log::info!("the state is small enough again for new files"),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
