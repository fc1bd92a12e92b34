//! Expires the history, and frees its records in small batches.
//!
//! A history entry expires once the cluster has been running for `history.keep` since the entry was deleted or
//! replaced. Each leader measures this *served time* with its monotonic clock, and periodically adds it to the state.
//! The history must not make writes fail. If the DataServers are short of space, `shedding` frees its largest content.
//! If the history has too many records, `thinning` drops what it can, and then the oldest entries expire early.
//! Directories with an oversized history lose theirs first (`heavy_past`).
//!
//! Invariant: at most one `Reclaim` command is in flight. After each command the scheduler pauses for as long as the
//! command took, within the bounds of `PAUSE`, to leave the log to clients.
//!
//! In a new cluster, the first `Reclaim` command is sent although nothing has expired, because it also sets the time of
//! the root directory.

use std::time::{Duration, Instant};

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use minfs_client::tree::is_abandoned;
use minfs_state::domain::command::{Applied, ClientOp, Outcome, UpkeepOp};
use minfs_state::domain::history::expiry::{has_restored_history, horizon_for, horizon_for_share, is_due};
use minfs_state::domain::history::past_shares::Shortage;
use minfs_state::domain::state::{Snapshot, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use super::free_space::FreeSpace;
use super::messages::ReclaimDue;
use super::shedding::Shed;
use super::{SchedulerActor, heavy_past};
use crate::data_servers::messages::DataServerReports;
use crate::raft_node::messages::ProposeError;

/// The maximum number of records that one command frees. That is about as much work as a full log entry of client
/// commands. When a quarter of this limit was measured, clients waited just as long, and freeing a tree took three
/// times as long.
pub(super) const RECLAIM_LIMIT: u32 = 512;

/// The shortest and the longest pause after a `Reclaim` command.
const PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(250));

/// The longest interval at which the leader records its served time in the state. A failover loses at most this much
/// served time, so the history is kept that much longer.
const MAX_RECORD_INTERVAL: Duration = Duration::from_mins(10);

/// The history may use up to `1 / PARTS_OF_STATE` of the space that is available for the state. Above that, its oldest
/// entries expire early.
const PARTS_OF_STATE: u64 = 4;

/// The share of the history that expires in each step while the history uses too much of the state.
const SHARE_FOR_STATE: f64 = 0.1;

/// The scheduler's state for expiring the history.
#[derive(Default)]
pub(super) struct ReclaimState {
    /// How many expired records the running series of `Reclaim` commands has freed so far, or `None` if no series is
    /// running.
    freed: Option<u64>,
    /// The start of the served time that this leader has not recorded yet. `None` while a command that records it is in
    /// flight.
    unrecorded_since: Option<Instant>,
    /// The share of the history, from 0 to 1, that must expire early because the DataServers lack space.
    share_for_space: f64,
    free_space: FreeSpace,
    /// True if history has expired early, but its blocks are not deleted yet, so that the reports do not show the freed
    /// space.
    space_follows: bool,
    /// Whether a command that deletes the snapshot of an old backup is in flight.
    releasing_backup: bool,
}

impl ReclaimState {
    /// Resets the state after a change of leadership, and starts to count served time from this moment.
    pub fn reset(&mut self) {
        *self = ReclaimState {
            freed: self.freed,
            unrecorded_since: Some(Instant::now()),
            ..ReclaimState::default()
        };
    }

    pub fn is_running(&self) -> bool {
        self.freed.is_some()
    }
}

/// The part of the history that is due to expire.
struct Expired {
    /// Entries expire if they were deleted or replaced at or before this stamp.
    until: Stamp,
    /// The stamp up to which entries expire because of their age alone.
    by_age: Stamp,
    /// Whether some entries expire early because space is short.
    early: bool,
    /// Set if directories with a quota may have to lose their history first: the kind of space that is short, and the
    /// share of the history to expire.
    below_quotas: Option<(Shortage, f64)>,
}

impl SchedulerActor {
    /// Begins to free the records of expired history, if this node leads and is not already freeing them.
    pub(super) fn begin_reclaiming(&mut self, ctx: &mut Context<Self>) {
        if !self.leadership.is_leader() || self.reclaiming.is_running() {
            return;
        }
        self.record_served_time(ctx);
        self.release_old_backup(ctx);
        let is_too_large = self.state.read(|view| self.past_is_too_large(view));
        self.begin_thinning(matches!(is_too_large, Ok(true)), ctx);
        if self.reclaiming.share_for_space > 0.0 && self.can_shed() {
            return self.begin_shedding(ctx);
        }
        self.expire(ctx);
    }

    /// Frees the largest content of the history, as far as that helps.
    fn begin_shedding(&mut self, ctx: &mut Context<Self>) {
        self.reclaiming.freed = Some(0);
        let shed = self.shed(self.reclaiming.free_space.space);
        ctx.spawn(shed.into_actor(self).map(|shed, actor, ctx| {
            actor.reclaiming.freed = None;
            actor.shedding.note(shed);
            match shed {
                Shed::Nothing { .. } => actor.reclaiming.share_for_space = 0.0,
                Shed::Some => {
                    actor.reclaiming.share_for_space = 0.0;
                    actor.reclaiming.space_follows = true;
                    actor.gc.begin_soon();
                }
                Shed::TooMany => {
                    actor.reclaiming.share_for_space = actor.reclaiming.share_for_space.min(SHARE_FOR_STATE);
                }
            }
            if actor.leadership.is_leader() {
                actor.expire(ctx);
            }
        }));
    }

    /// Begins to free the records of the history that has expired.
    fn expire(&mut self, ctx: &mut Context<Self>) {
        match self.state.read(|view| self.expired(view)) {
            Ok(None) => {}
            Ok(Some(Expired {
                until,
                by_age,
                below_quotas: Some((shortage, share)),
                ..
            })) => {
                self.reclaiming.freed = Some(0);
                let expired = heavy_past::expire(self.state.clone(), self.proposer.clone(), shortage, share);
                ctx.spawn(expired.into_actor(self).map(move |any, actor, ctx| {
                    if any {
                        (actor.reclaiming.share_for_space, actor.reclaiming.space_follows) = (0.0, true);
                        return actor.reclaim(by_age, ctx);
                    }
                    actor.expires_early(until);
                    actor.reclaim(until, ctx);
                }));
            }
            Ok(Some(Expired { until, early, .. })) => {
                if early {
                    self.expires_early(until);
                }
                self.reclaiming.freed = Some(0);
                self.reclaim(until, ctx);
            }
            Err(error) => log::error!("cannot look for records that have expired: {error}"),
        }
    }

    /// Deletes one snapshot that a backup or a crashed copy has left behind, if it is older than `history.keep` or the
    /// backup has stopped copying. Further snapshots are deleted at later polls.
    fn release_old_backup(&mut self, ctx: &mut Context<Self>) {
        let old = self.state.read(|view| {
            let until = horizon_for(view, view.counters()?.served_ms, self.keep_ms())?;
            let now_ms = self.clock.unix_ms();
            let is_left = |name: &str| minfs_backup::time_of(name).is_some() || is_abandoned(name, now_ms);
            let has_expired = |snapshot: &Snapshot| match minfs_backup::Hold::parse(&snapshot.name) {
                Some(hold) => hold.has_lapsed(now_ms),
                None => snapshot.at <= until && is_left(&snapshot.name),
            };
            Ok(view.snapshots()?.into_iter().find(has_expired))
        });
        let name = match old {
            Ok(Some(old)) if !self.reclaiming.releasing_backup => old.name,
            Ok(_) => return,
            Err(error) => return log::error!("the snapshots cannot be read: {error}"),
        };
        self.reclaiming.releasing_backup = true;
        let deleted = self
            .proposer
            .propose(ClientOp::DeleteSnapshot { name: name.clone() });
        ctx.spawn(deleted.into_actor(self).map(move |deleted, actor, _| {
            actor.reclaiming.releasing_backup = false;
            match deleted {
                Ok(_) => log::info!("the snapshot {name} has expired: its blocks are not kept any more"),
                Err(error) => log::debug!("{name} is not released: {error}"),
            }
        }));
    }

    fn keep_ms(&self) -> u64 {
        u64::try_from(self.settings.keep_past.as_millis()).unwrap_or(u64::MAX)
    }

    fn expires_early(&mut self, until: Stamp) {
        let reclaiming = &mut self.reclaiming;
        reclaiming.share_for_space = 0.0;
        if !std::mem::replace(&mut reclaiming.space_follows, true) {
            log::info!("space is short: what was deleted or replaced until {until} expires early");
        }
    }

    fn expired(&self, view: &StateView<'_>) -> Result<Option<Expired>, StorageError> {
        let by_age = horizon_for(view, view.counters()?.served_ms, self.keep_ms())?;
        let share = if self.past_is_too_large(view)? && self.thinning.has_done_all() {
            self.reclaiming.share_for_space.max(SHARE_FOR_STATE)
        } else {
            self.reclaiming.share_for_space
        };
        let by_space = horizon_for_share(view, share)?;
        let until = by_age.max(by_space);
        let due = is_due(view, until)?;
        let shortage = if self.reclaiming.share_for_space > 0.0 {
            Shortage::Blocks
        } else {
            Shortage::Records
        };
        let counters = view.counters()?;
        let is_short = by_space > by_age && counters.quotas;
        Ok(due.then_some(Expired {
            until,
            by_age,
            early: by_space > by_age,
            below_quotas: is_short.then_some((shortage, share)),
        }))
    }

    /// Returns whether the history uses too much of the state, or the whole state is nearly full. Records below deleted
    /// directories count only towards the second condition.
    fn past_is_too_large(&self, view: &StateView<'_>) -> Result<bool, StorageError> {
        let space = self.space.borrow();
        let room = space.room_for_state();
        Ok(view.past_bytes()? > room / PARTS_OF_STATE || space.measured.state > room / 8 * 7)
    }

    /// Periodically adds the time for which this node has led to the cluster's served time, by which the history
    /// expires.
    fn record_served_time(&mut self, ctx: &mut Context<Self>) {
        let keep = self.settings.keep_past;
        let served = self.reclaiming.unrecorded_since.map(|since| since.elapsed());
        // If the clock has been set back, propose a command at once, so that the state records the correction even
        // while no client changes anything.
        let is_corrected = self
            .state
            .read(|view| Ok(view.counters()?.needs_correction(self.clock.unix_ms())));
        let interval = record_interval(keep.min(self.thinning.shortest_retention()));
        let is_due = |served: &Duration| *served >= interval || matches!(is_corrected, Ok(true));
        let Some(served) = served.filter(|served| !keep.is_zero() && is_due(served)) else {
            return;
        };
        self.reclaiming.unrecorded_since = None;
        let ms = u64::try_from(served.as_millis()).unwrap_or(u64::MAX);
        let recorded = self.proposer.propose(UpkeepOp::AddServedTime { ms });
        ctx.spawn(recorded.into_actor(self).map(|recorded, actor, _| {
            // The command covers all history entries up to this moment, so start counting again from here. If the
            // command failed, its time is lost, and the history is kept that much longer.
            actor.reclaiming.unrecorded_since = Some(Instant::now());
            if let Err(error) = recorded {
                log::debug!("the time served is not recorded: {error}");
            }
        }));
    }

    /// Proposes one `Reclaim` command. [`SchedulerActor::reclaimed`] gets the answer.
    fn reclaim(&mut self, horizon: Stamp, ctx: &mut Context<Self>) {
        let limit = RECLAIM_LIMIT;
        let proposal = self.proposer.propose(UpkeepOp::Reclaim { limit, horizon });
        let proposal_and_pause = async move {
            let begun = Instant::now();
            let answer = proposal.await;
            // Client commands have to wait while this command is applied. Pausing for equally long leaves them about
            // half of the time, on fast and slow disks alike.
            tokio::time::sleep(begun.elapsed().clamp(PAUSE.0, PAUSE.1)).await;
            answer
        };
        ctx.spawn(
            proposal_and_pause
                .into_actor(self)
                .map(|answer, actor, ctx| actor.reclaimed(answer, ctx)),
        );
    }

    /// Handles the answer to a `Reclaim` command. Proposes the next command if more expired records remain and this
    /// node still leads.
    fn reclaimed(&mut self, answer: Result<Applied, ProposeError>, ctx: &mut Context<Self>) {
        let freed_before = self.reclaiming.freed.take().unwrap_or_default();
        match answer {
            Ok(Ok(Outcome::Reclaimed { records, more })) => {
                let freed = freed_before + u64::from(records);
                if more && self.leadership.is_leader() {
                    self.reclaiming.freed = Some(freed);
                    self.reclaim(Stamp::default(), ctx);
                } else if freed > 0 {
                    log::debug!("{freed} records that had expired are freed");
                }
            }
            Ok(Ok(other)) => log::error!("reclaiming was answered with {other:?}"),
            Ok(Err(refusal)) => log::warn!("reclaiming was refused: {refusal}"),
            Err(error) => log::warn!("reclaiming stops after {freed_before} records for now: {error}"),
        }
    }

    /// Compares the DataServers' free space with `history.min_free`, after a pass of garbage collection.
    pub(super) fn check_free_space(&mut self, reports: &DataServerReports) {
        self.shedding.note_checked(reports);
        if self.reclaiming.space_follows {
            // This pass only orders the deletion of the blocks that expired early. Wait for the next pass to see the
            // freed space, before expiring more.
            self.reclaiming.space_follows = self.reclaiming.is_running();
            return;
        }
        let min_free = match self.state.read(|view| has_restored_history(view)) {
            Ok(true) | Err(_) if reports.refused_for_space == 0 => self.settings.min_free_after_restore,
            Ok(_) | Err(_) => self.settings.min_free,
        };
        self.reclaiming.share_for_space = self.reclaiming.free_space.share_to_expire(
            reports,
            min_free,
            self.settings.permanent_down_threshold,
            Instant::now(),
        );
    }
}

/// Returns how often the leader records its served time, for a history that is kept for `keep`.
fn record_interval(keep: Duration) -> Duration {
    (keep / 10).min(MAX_RECORD_INTERVAL)
}

impl Handler<ReclaimDue> for SchedulerActor {
    type Result = ();

    fn handle(&mut self, _: ReclaimDue, ctx: &mut Context<Self>) {
        self.begin_reclaiming(ctx);
        self.begin_review(ctx);
        self.poll_sessions(ctx);
    }
}
