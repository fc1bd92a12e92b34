//! Follows the history, drops versions of files that are saved very often, and expires the history of directories that
//! have their own retention. [`BusyNames`] and [`Retentions`] choose the entries.
//!
//! Invariants: at most one round runs at a time. While nothing changes, a poll reads only the counters.

use std::time::Duration;

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context};
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::formats::WITH_EVERY_SAVE;
use minfs_state::domain::history::busy_names::BusyNames;
use minfs_state::domain::history::retention::Retentions;
use minfs_state::domain::state::Stamp;
use minfs_state::domain::tables::{ExpiryKey, ReadTables};
use minfs_state::storage::{StateReader, StorageError};

use super::SchedulerActor;
use super::proposals::propose_for;
use crate::proposer::Proposer;

/// The maximum number of read transactions in one round.
const MAX_SLICES: usize = 20;

/// A shorter retention does not make the leader record its served time more often.
const SHORTEST_RETENTION: Duration = Duration::from_mins(1);

/// How far the leader has read the history.
struct Cursors {
    names: BusyNames,
    retentions: Retentions,
}

/// What a round depends on: the last stamp, the served time, and whether the history has too many records.
type Inputs = (Stamp, u64, bool);

/// The scheduler's state for thinning.
#[derive(Default)]
pub(super) struct ThinningState {
    is_running: bool,
    /// `None` before the first round, during a round, and after a round that has failed.
    cursors: Option<Cursors>,
    /// The inputs of the last round, if it has read everything that was due.
    finished: Option<Inputs>,
    /// Whether the history has too many records, and no round has dropped all that it can since then.
    can_help: bool,
    shortest_ms: Option<u64>,
}

impl ThinningState {
    /// Forgets what was read, after a change of leadership.
    pub fn reset(&mut self) {
        *self = ThinningState {
            is_running: self.is_running,
            ..ThinningState::default()
        };
    }

    /// Returns whether thinning cannot reduce the number of records any further.
    pub fn has_done_all(&self) -> bool {
        !self.can_help
    }

    /// Returns the shortest retention of a directory that the marks of the served time have to measure.
    pub fn shortest_retention(&self) -> Duration {
        let shortest = self.shortest_ms.map_or(Duration::MAX, Duration::from_millis);
        shortest.max(SHORTEST_RETENTION)
    }
}

/// The result of reading the history.
struct Round {
    cursors: Cursors,
    thinned: Vec<ExpiryKey>,
    expired: Vec<ExpiryKey>,
    has_more: bool,
}

fn read(
    state: &StateReader,
    cursors: Option<Cursors>,
    now_ms: i64,
    is_short: bool,
) -> Result<Round, StorageError> {
    let cursors = match cursors {
        Some(cursors) => cursors,
        None => Cursors {
            names: state.read(|view| BusyNames::new(view))?,
            retentions: Retentions::default(),
        },
    };
    let mut round = Round {
        cursors,
        thinned: Vec::new(),
        expired: Vec::new(),
        has_more: true,
    };
    for _ in 0..MAX_SLICES {
        let Cursors { names, retentions } = &mut round.cursors;
        round.has_more = state.read(|view| {
            let has_more = names.read(view, now_ms, is_short, &mut round.thinned)?;
            Ok(retentions.read(view, &mut round.expired)? || has_more)
        })?;
        if !round.has_more {
            break;
        }
    }
    round.thinned.sort();
    round.thinned.dedup();
    Ok(round)
}

/// Runs one round. Returns `None` if it has failed, so that the next round reads the same entries again.
async fn run(
    state: StateReader,
    proposer: Proposer,
    cursors: Option<Cursors>,
    now_ms: i64,
    is_short: bool,
) -> Option<Round> {
    let round = tokio::task::spawn_blocking(move || read(&state, cursors, now_ms, is_short));
    let round = round.await.ok()?;
    let round = round
        .inspect_err(|error| log::error!("the history cannot be read: {error}"))
        .ok()?;
    let thinned = propose_for(&proposer, &round.thinned, |entries| UpkeepOp::Thin { entries }).await;
    let expired = propose_for(&proposer, &round.expired, |entries| UpkeepOp::ExpireEarly {
        entries,
    })
    .await;
    (thinned == round.thinned.len() && expired == round.expired.len()).then_some(round)
}

impl SchedulerActor {
    /// Begins a round, unless one is running or nothing has changed. `is_short` means that the history has too many
    /// records.
    pub(super) fn begin_thinning(&mut self, is_short: bool, ctx: &mut Context<Self>) {
        let Ok(counters) = self.state.read(|view| view.counters()) else {
            return;
        };
        let thinning = &mut self.thinning;
        let inputs = (counters.last_stamp, counters.served_ms, is_short);
        let is_needed = counters.format >= WITH_EVERY_SAVE && !self.settings.keep_past.is_zero();
        if !is_needed || thinning.is_running || thinning.finished == Some(inputs) {
            return;
        }
        thinning.is_running = true;
        thinning.can_help = is_short && !matches!(thinning.finished, Some((_, _, true)));
        let cursors = thinning.cursors.take();
        let round = run(
            self.state.clone(),
            self.proposer.clone(),
            cursors,
            self.clock.unix_ms(),
            is_short,
        );
        ctx.spawn(round.into_actor(self).map(move |round, actor, _| {
            let thinning = &mut actor.thinning;
            thinning.is_running = false;
            thinning.finished = round.as_ref().is_some_and(|it| !it.has_more).then_some(inputs);
            thinning.can_help &= round.as_ref().is_some_and(|it| it.has_more);
            if let Some(Round { cursors, .. }) = round {
                thinning.shortest_ms = cursors.retentions.shortest_ms();
                thinning.cursors = Some(cursors);
            }
        }));
    }
}
