//! Provides the latest reports of the DataServers to the scheduler and to operators.

use std::ops::Range;
use std::time::Instant;

use actix::{Context, Handler, MessageResult};
use minfs_state::domain::blocks::failure_domains::DISK_ZONE;
use minfs_state::domain::state::{DataServer, ServerMode, ServerStatus};
use minfs_state::domain::upkeep::block_set::BlockSet;

use super::DataServersActor;
use super::admission::own_part;
use super::leader_view::LeaderView;
use super::messages::{DataServerReport, DataServerReports, GetDataServerReports};

/// The blocks and the total free space of all live DataServers.
pub(super) struct Stock {
    /// One set of blocks for each live DataServer.
    pub reports: Vec<BlockSet>,
    /// The total free space, in bytes. A DataServer that does not report its space counts as unlimited.
    pub free_space: u64,
}

impl Stock {
    /// How many replicas and shards of these blocks are reported.
    pub fn replicas_of(&self, blocks: &Range<u64>) -> u64 {
        let reports = self.reports.iter();
        reports.map(|report| report.count_of(blocks.clone()) as u64).sum()
    }
}

impl DataServersActor {
    /// Collects the blocks and free space of the live DataServers. Returns `None` if this node does not lead, or cannot
    /// read its state.
    pub(super) fn stock(&self, now: Instant) -> Option<Stock> {
        let view = self.view.as_ref()?;
        let servers = self.servers().ok()?;
        let reports = servers.into_iter().map(|known| self.report_of(known, view, now));
        let alive: Vec<_> = reports
            .filter(|report| report.alive && report.reported_ms.is_some())
            .collect();
        let free = alive.iter().map(|report| match report.total_capacity {
            0 => u64::MAX,
            _ => report.free_space,
        });
        Some(Stock {
            free_space: free.fold(0, u64::saturating_add),
            reports: alive.into_iter().map(|report| report.blocks).collect(),
        })
    }

    fn report_of(&self, known: DataServer, view: &LeaderView, now: Instant) -> DataServerReport {
        let timeouts = self.settings.timeouts();
        let last = view.last_heartbeat(known.server);
        let space = view.space(known.server);
        let report = view.report(known.server);
        let reported = view.reported(known.server);
        let held: usize = reported.map_or(0, |(all, _)| all.iter().map(|list| list.len()).sum());
        let own = reported.map(|(all, _)| all.map(|list| own_part(list, &known)));
        let [mut blocks, mut corrupt] = own.unwrap_or_default();
        let foreign_blocks = (held - blocks.len() - corrupt.len()) as u64;
        view.doubts.correct(known.server, &mut blocks, &mut corrupt, now);
        let disk_failure = view.disk_failure(known.server);
        let blank = view.blank.get(&known.server);
        DataServerReport {
            takes_shards: known.assembles_wide,
            server: known.server,
            reported_ms: reported.map(|(_, at_ms)| at_ms),
            is_listing: reported.is_none() && report.is_some(),
            foreign_blocks,
            own_from: known.own_from,
            blocks,
            corrupt,
            just_gone: report
                .map(|it| own_part(&it.just_gone, &known))
                .unwrap_or_default(),
            takes_blocks: known.own_from.is_some()
                && disk_failure.is_none()
                && blank.is_none()
                && known.mode == ServerMode::Normal
                && timeouts.takes_blocks(known.status, last, space, self.settings.block_size, now),
            free_space: space.free,
            total_capacity: space.total,
            alive: timeouts.alive(known.status, last, now),
            has_left: view.has_left(known.server),
            status: known.status,
            mode: known.mode,
            zone: known.zone,
            encryption: known.encryption,
            id: known.id,
            addr: known.addr,
            disk_failure,
            blank: blank
                .is_some_and(|blank| !blank.admitted && blank.is_current(now, timeouts.heartbeat_timeout)),
        }
    }

    /// Returns whether all expected DataServers have reported, or have had enough time to. See
    /// [`DataServerReports::complete`].
    fn is_complete(&self, servers: &[DataServer], view: &LeaderView, now: Instant) -> bool {
        let mut expected = servers.iter().filter(|known| known.status != ServerStatus::Down);
        now.saturating_duration_since(view.since()) >= self.settings.heartbeat_timeout
            || expected.all(|known| view.reported(known.server).is_some())
    }
}

/// Divides the space of a device equally among the DataServers whose directories are on it, because each of them
/// reports the space of the whole device.
fn share_devices(reports: &mut [DataServerReport]) {
    let shares = |report: &DataServerReport| report.alive && report.zone.starts_with(DISK_ZONE);
    let zones = Vec::from_iter(reports.iter().filter(|it| shares(it)).map(|it| it.zone.clone()));
    for report in reports.iter_mut().filter(|it| shares(it)) {
        let count = zones.iter().filter(|zone| **zone == report.zone).count() as u64;
        report.free_space /= count;
        report.total_capacity /= count;
    }
}

impl Handler<GetDataServerReports> for DataServersActor {
    type Result = MessageResult<GetDataServerReports>;

    fn handle(&mut self, _: GetDataServerReports, _: &mut Context<Self>) -> Self::Result {
        // If this node does not lead or cannot read its state, answer with empty reports, in which `complete` is false.
        MessageResult(self.reports(Instant::now()).unwrap_or_default())
    }
}

impl DataServersActor {
    /// Returns the last reports of all DataServers, or `None` if this node does not lead or cannot read its state.
    pub(super) fn reports(&self, now: Instant) -> Option<DataServerReports> {
        let view = self.view.as_ref()?;
        let servers = self.servers().ok()?;
        let complete = self.is_complete(&servers, view, now);
        let mut servers = Vec::from_iter(servers.into_iter().map(|known| self.report_of(known, view, now)));
        share_devices(&mut servers);
        Some(DataServerReports {
            complete,
            is_recording: !self.assembler_changes.is_empty() || !self.encryption_changes.is_empty(),
            generation: self.generation,
            written_replicas: Some(self.settings.replicas.wanted as usize),
            refused_for_space: self.refusals.borrow().in_term(view.term()),
            servers,
            conflicts: view.conflicts.current(now, self.settings.heartbeat_timeout),
        })
    }
}
