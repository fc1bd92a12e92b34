//! The auditor detects MetaServers whose state is wrong, and stops this node if its own state is wrong.
//!
//! A timer makes the auditor compare the recent state hashes of this node with the hashes of the other members (see
//! `domain::apply::state_hash`). An operator can also request a *verification* through the gateway. The auditor then
//! reads the whole state on a background thread and recomputes its hash. Begin reading at the handlers of `CompareDue`
//! and `VerifyState`.
//!
//! Invariant: if the state differs from the majority's state, or does not match its own hash, the auditor marks it on
//! disk before the node stops. So the node does not serve that state after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use actix::prelude::*;
use futures::future::{LocalBoxFuture, join_all};
use minfs_state::background;
use minfs_state::domain::apply::state_hash::{Comparison, Difference, Hashes, Participants, compare_hashes};
use minfs_state::storage::{REFILL_HINT, StateReader};
use tokio::sync::mpsc;

use crate::notify_every;
use crate::raft_node::messages::{GetStatus, MemberStatus, NodeStatus};

pub mod messages;
#[cfg(test)]
mod tests;

use messages::{CompareDue, HashComparison, Verification, VerifyState, VerifyStatus};

/// How many hashes one request asks for. The threads that serve clients also read, encode and decode the hashes, and all
/// nodes compare at about the same time. With more per request, clients would wait noticeably.
const PAGE: u32 = 512;

/// The maximum number of pages of state hashes that one comparison reads. The next comparison continues from there.
const MAX_PAGES: usize = 128;

/// How long another MetaServer may take to answer with a page of state hashes.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// How many recent hashes an operator gets.
const RECENT: u64 = 1024;

/// How long the node keeps running after a verification has found damage. The delay lets the operator's command fetch
/// the result.
const STOP_DELAY: Duration = Duration::from_secs(1);

/// The auditor's requests to other nodes.
pub trait PeerHashes {
    /// Fetches up to `limit` state hashes from `member`. The first is the hash of its state after it applied log entry
    /// `from`.
    fn state_hashes(
        &self,
        member: &MemberStatus,
        from: u64,
        limit: u32,
        within: Duration,
    ) -> LocalBoxFuture<'static, Result<Hashes, String>>;
}

/// The actor that compares state hashes with the other members, and verifies this node's state on request.
pub struct AuditorActor {
    interval: Duration,
    state: StateReader,
    status: Recipient<GetStatus>,
    peers: Rc<dyn PeerHashes>,
    /// The auditor stops the node by sending the reason to this channel.
    stop: mpsc::Sender<String>,
    comparing: bool,
    /// Whether the running comparison of state hashes has found a difference.
    differs: bool,
    /// Up to this log entry, this node agrees with all members that answered.
    agreed: u64,
    /// The difference that was logged last. It is remembered so that the same difference is not logged again.
    logged: Option<Difference>,
    /// How many verifications have begun.
    begun: u64,
    /// How many records the running verification has read.
    scanned: Option<Arc<AtomicU64>>,
    last: Option<Verification>,
}

impl AuditorActor {
    /// Creates an auditor that compares hashes with the other members once per `interval`.
    pub fn new(
        interval: Duration,
        state: StateReader,
        status: Recipient<GetStatus>,
        peers: Rc<dyn PeerHashes>,
        stop: mpsc::Sender<String>,
    ) -> Self {
        AuditorActor {
            interval,
            state,
            status,
            peers,
            stop,
            comparing: false,
            differs: false,
            agreed: 0,
            logged: None,
            begun: 0,
            scanned: None,
            last: None,
        }
    }

    fn stop(&self, why: String) {
        // An error means that the node is stopping already.
        let _ = self.stop.try_send(why);
    }

    /// Handles the result of comparing one page of state hashes. Returns the log index where the next page begins, if
    /// there is one.
    fn handle_page(&mut self, compared: Compared) -> Option<u64> {
        let Compared {
            from,
            applied,
            members,
            comparison,
        } = compared;
        let after = from + u64::from(PAGE);
        let after = (after <= applied).then_some(after);
        match comparison {
            Comparison::Agreed { up_to } => {
                let further = up_to.filter(|up_to| *up_to > from);
                // Do not advance past a difference, so that the next comparison examines that difference again.
                if !self.differs {
                    self.agreed = self.agreed.max(up_to.unwrap_or_default());
                }
                // Skip hashes that this node or its peers lack. Those hashes were removed, or never existed.
                further.or(after)
            }
            Comparison::Diverged(difference) => {
                let why = format!(
                    "the state of this node differs from that of a majority {difference}: its hash is {}, that \
                     of {}; {REFILL_HINT}",
                    difference.ours,
                    others(&difference, &members)
                );
                if let Err(error) = self.state.mark_diverged(&why) {
                    log::error!("cannot mark the state of this node as refused: {error}");
                }
                self.stop(why);
                None
            }
            Comparison::PeersDiverged(difference) => {
                let meaning = "a majority agrees with this node, the others must stop";
                self.log_difference(difference, &members, meaning);
                after
            }
            Comparison::Undecided(difference) => {
                let meaning = "not enough members answer to tell which state is right";
                self.log_difference(difference, &members, meaning);
                // Continue with the next page, because more members may still store its hashes.
                after
            }
        }
    }

    /// Logs the first difference of each comparison, if it is a new one.
    fn log_difference(&mut self, difference: Difference, members: &[MemberStatus], meaning: &str) {
        if std::mem::replace(&mut self.differs, true) {
            return;
        }
        if self.logged.as_ref() != Some(&difference) {
            log::error!(
                "states differ {difference}: the hash of this node is {}, that of {}; {meaning}",
                difference.ours,
                others(&difference, members)
            );
            self.logged = Some(difference);
        }
    }

    /// Records the result of a verification. Stops the node if the state is damaged.
    fn finish_verification(&mut self, verification: Verification, ctx: &mut Context<Self>) {
        self.scanned = None;
        let damage = match &verification.found {
            Ok(found) if found.recorded == found.computed => {
                log::info!(
                    "verified the state: {} records in {:.1?}, hash {}",
                    found.records,
                    verification.took,
                    found.computed
                );
                None
            }
            Ok(found) => Some(format!(
                "its records have the hash {} instead of {}",
                found.computed, found.recorded
            )),
            Err(why) => Some(why.clone()),
        };
        self.last = Some(verification);
        if let Some(damage) = damage {
            if let Err(error) = self.state.mark_damaged() {
                log::error!("cannot mark the state as damaged: {error}");
            }
            let file = self.state.file();
            let why = format!(
                "{} is damaged: {damage}; the next start rebuilds it from the newest snapshot and the log",
                file.display()
            );
            log::error!("{why}");
            ctx.run_later(STOP_DELAY, |auditor, _| auditor.stop(why));
        }
    }
}

/// Formats the hashes of the other members for a log message, as in `meta-2 is 00ff…, that of meta-3 is 11ee…`.
fn others(difference: &Difference, members: &[MemberStatus]) -> String {
    let name = |id: &u64| {
        let member = members.iter().find(|member| member.incarnation == *id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    };
    let theirs = difference.theirs.iter();
    let each: Vec<_> = theirs
        .map(|(id, hash)| format!("{} is {hash}", name(id)))
        .collect();
    each.join(", that of ")
}

/// The result of comparing one page of hashes.
struct Compared {
    /// The first log index of the page.
    from: u64,
    /// The last log index that this node had applied.
    applied: u64,
    members: Vec<MemberStatus>,
    comparison: Comparison,
}

/// Compares one page of hashes with the other members, starting at log index `from`. Returns `None` if no member
/// answered, or if this node cannot read its own hashes.
async fn compare(
    status: Recipient<GetStatus>,
    state: StateReader,
    peers: Rc<dyn PeerHashes>,
    from: u64,
) -> Option<Compared> {
    let NodeStatus { raft, .. } = status.send(GetStatus).await.ok()?;
    let read = state.read(|view| {
        // Old hashes get removed, so do not start before the oldest hash that can still exist.
        let applied = view.progress()?.applied.map_or(0, |applied| applied.index);
        let oldest = applied.saturating_sub(u64::from(PAGE) * MAX_PAGES as u64);
        let from = from.max(oldest);
        Ok((from, applied, view.hashes(from, PAGE.into())?))
    });
    let (from, applied, ours) = match read {
        Ok(read) => read,
        Err(error) => {
            log::error!("cannot read the state hashes of this node: {error}");
            return None;
        }
    };
    let others = raft
        .members
        .iter()
        .filter(|member| member.incarnation != raft.incarnation);
    let asked = others.map(|member| {
        let asked = peers.state_hashes(member, from, PAGE, PAGE_TIMEOUT);
        async move { (member.incarnation, member.name.clone(), asked.await) }
    });
    let mut theirs = BTreeMap::new();
    for (id, name, answer) in join_all(asked).await {
        match answer {
            Ok(hashes) => drop(theirs.insert(id, hashes)),
            // The member is down, which is reported to operators elsewhere.
            Err(why) => log::debug!("{name} sent no state hashes: {why}"),
        }
    }
    if theirs.is_empty() {
        return None;
    }
    let participants = Participants {
        own: raft.incarnation,
        voters: voters(&raft.members),
    };
    Some(Compared {
        from,
        applied,
        comparison: compare_hashes(&participants, &ours, &theirs),
        members: raft.members,
    })
}

fn voters(members: &[MemberStatus]) -> BTreeSet<u64> {
    let voters = members.iter().filter(|member| member.voter);
    voters.map(|member| member.incarnation).collect()
}

impl Actor for AuditorActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        notify_every(ctx, self.interval, CompareDue);
    }
}

impl Handler<CompareDue> for AuditorActor {
    type Result = ();

    fn handle(&mut self, _: CompareDue, ctx: &mut Self::Context) {
        if !self.comparing {
            (self.comparing, self.differs) = (true, false);
            // Start at the last hash on which the members agreed, to find the exact entry where they begin to differ.
            self.compare_from(self.agreed, MAX_PAGES, ctx);
        }
    }
}

impl AuditorActor {
    /// Compares up to `pages_left` pages of state hashes with the other members, starting at log index `from`.
    fn compare_from(&mut self, from: u64, pages_left: usize, ctx: &mut Context<Self>) {
        let compared = compare(self.status.clone(), self.state.clone(), self.peers.clone(), from);
        ctx.spawn(compared.into_actor(self).map(move |compared, actor, ctx| {
            let asked = compared.is_some();
            match compared.and_then(|compared| actor.handle_page(compared)) {
                Some(next) if pages_left > 1 => actor.compare_from(next, pages_left - 1, ctx),
                _ => {
                    actor.comparing = false;
                    if asked && !actor.differs {
                        // The states agree again: the next difference is logged even if it is the same one.
                        actor.logged = None;
                    }
                }
            }
        }));
    }

    /// Begins to read the whole state on a background thread.
    fn begin_verification(&mut self, ctx: &mut Context<Self>) {
        self.begun += 1;
        let number = self.begun;
        let counter = Arc::<AtomicU64>::default();
        self.scanned = Some(counter.clone());
        let state = self.state.clone();
        let scan = background::run("verification", move || scan(&state, number, &counter));
        ctx.spawn(scan.into_actor(self).map(move |scanned, actor, ctx| {
            let verification = scanned.unwrap_or_else(|error| Verification {
                number,
                applied: None,
                found: Err(error.to_string()),
                took: Duration::ZERO,
            });
            actor.finish_verification(verification, ctx);
        }));
    }

    fn recent_hashes(&self) -> Hashes {
        let recent = self.state.read(|view| {
            let applied = view.progress()?.applied.map_or(0, |applied| applied.index);
            view.hashes((applied + 1).saturating_sub(RECENT), RECENT)
        });
        recent.unwrap_or_else(|error| {
            log::error!("cannot read the state hashes of this node: {error}");
            Hashes::new()
        })
    }
}

impl Handler<VerifyState> for AuditorActor {
    type Result = MessageResult<VerifyState>;

    fn handle(&mut self, VerifyState { begin }: VerifyState, ctx: &mut Self::Context) -> Self::Result {
        if begin && self.scanned.is_none() {
            self.begin_verification(ctx);
        }
        let scanned = self.scanned.as_ref();
        MessageResult(VerifyStatus {
            begun: self.begun,
            records_so_far: scanned.map(|counter| counter.load(Ordering::Relaxed)),
            last: self.last.clone(),
            recent: self.recent_hashes(),
        })
    }
}

fn scan(state: &StateReader, number: u64, counter: &AtomicU64) -> Verification {
    let begun = Instant::now();
    let scanned = state.scan(|records| counter.store(records, Ordering::Relaxed));
    let (applied, found) = match scanned {
        Ok((progress, scan)) => {
            let found = HashComparison {
                recorded: scan.recorded.unwrap_or_default(),
                computed: scan.computed,
                records: scan.records,
            };
            (progress.applied.map(|applied| applied.index), Ok(found))
        }
        Err(error) => (None, Err(error.to_string())),
    };
    Verification {
        number,
        applied,
        found,
        took: begun.elapsed(),
    }
}
