//! Frees the largest content of the history when the DataServers are short of space. `reclaim` calls this module, and a
//! [`Ranking`] chooses the entries.
//!
//! Invariant: on a disk that other programs keep nearly full, an idle cluster does not read its history again and again.

use std::time::{Duration, Instant};

use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::formats::WITH_SHED_CONTENT;
use minfs_state::domain::history::shedding::{Ranking, Space};
use minfs_state::domain::state::Stamp;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};

use super::SchedulerActor;
use super::proposals::propose_for;
use crate::data_servers::messages::DataServerReports;

/// For this long after content was freed, the DataServers' reports may not show the free space yet.
const UNTIL_REPORTED: Duration = Duration::from_secs(10);

/// What an attempt to free content has done.
#[derive(Clone, Copy)]
pub(super) enum Shed {
    /// Nothing is worth freeing. The history held this many bytes on the disks at this stamp.
    Nothing {
        at: Stamp,
        held: u64,
    },
    Some,
    /// The history has too many entries to rank them.
    TooMany,
}

/// The scheduler's state for freeing content.
#[derive(Default)]
pub(super) struct SheddingState {
    last: Option<(Shed, Instant)>,
    /// The free bytes and the number of refused writes when the space was last checked.
    checked: Option<(u64, u64)>,
}

fn free_and_capacity(reports: &DataServerReports) -> (u64, u64) {
    let alive = reports.listed().filter(|report| report.alive);
    alive.fold((0, 0), |(free, capacity), report| {
        (
            report.free_space.saturating_add(free),
            report.total_capacity.saturating_add(capacity),
        )
    })
}

impl SheddingState {
    pub fn note(&mut self, shed: Shed) {
        self.last = Some((shed, Instant::now()));
    }

    pub fn note_checked(&mut self, reports: &DataServerReports) {
        self.checked = Some((free_and_capacity(reports).0, reports.refused_for_space));
    }

    /// Returns whether the disks fill so fast that the space must be checked before the next regular pass.
    pub fn is_filling(&self, reports: &DataServerReports, min_free: f64) -> bool {
        let Some((was_free, refused)) = self.checked.filter(|_| reports.complete) else {
            return false;
        };
        let (free, capacity) = free_and_capacity(reports);
        let is_short = (free as f64) < capacity as f64 * min_free;
        let has_fallen = free < was_free - was_free / 8 || reports.refused_for_space > refused;
        let is_reported = !matches!(self.last, Some((Shed::Some, at)) if at.elapsed() < UNTIL_REPORTED);
        is_short && has_fallen && is_reported
    }
}

fn rank(state: &StateReader) -> Result<Ranking, StorageError> {
    let mut ranking = Ranking::default();
    while state.read(|view| ranking.read(view))? {}
    Ok(ranking)
}

impl SchedulerActor {
    /// Returns whether single entries can lose their content. An operator who wants all space to be free wants no history
    /// to be spared.
    pub(super) fn can_shed(&self) -> bool {
        let counters = self.state.read(|view| view.counters());
        self.settings.min_free < 1.0 && counters.is_ok_and(|counters| counters.format >= WITH_SHED_CONTENT)
    }

    /// Returns a future that frees as much content of the history as helps.
    pub(super) fn shed(&self, space: Space) -> impl Future<Output = Shed> + use<> {
        let state = self.state.clone();
        let proposer = self.proposer.clone();
        let last = self.shedding.last;
        async move {
            let at = state.read(|view| view.counters()).unwrap_or_default().last_stamp;
            if let Some((Shed::Nothing { at: then, held }, _)) = last
                && then == at
                && space.to_free(held) == 0
            {
                return Shed::Nothing { at, held };
            }
            let choose = move || -> Result<_, StorageError> {
                let ranking = rank(&state)?;
                let held = ranking.held();
                let is_partial = ranking.is_partial();
                Ok((held, is_partial, ranking.choose(space.to_free(held))))
            };
            match tokio::task::spawn_blocking(choose).await {
                Ok(Ok((_, true, _))) => Shed::TooMany,
                Ok(Ok((held, _, entries))) if entries.is_empty() => Shed::Nothing { at, held },
                Ok(Ok((_, _, entries))) => {
                    let done =
                        propose_for(&proposer, &entries, |entries| UpkeepOp::ShedContent { entries }).await;
                    log::info!("space is short: {done} entries of the largest history expire early");
                    Shed::Some
                }
                Ok(Err(error)) => {
                    log::error!("the history cannot be read: {error}");
                    Shed::Nothing { at, held: u64::MAX }
                }
                // The node stops.
                Err(_) => Shed::Nothing { at, held: u64::MAX },
            }
        }
    }
}
