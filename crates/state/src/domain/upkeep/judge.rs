//! Judges a block: whether it can be read, which losses it bears, what must be copied, and what may be removed.
//!
//! Repair, rebalancing, garbage collection and every answer to an operator come from [`judge`].
//!
//! Invariants:
//! - Readers ask only the DataServers of the record. So a replica counts only if the record names it and its DataServer runs.
//! - A replica may be removed only while the record names enough others, and each of them is reported good.
//! - Another form of a coded block may be removed only while all recorded shards are reported good, and are spread.
//! - Any replica, or enough shards of any scheme, can bring a block back, whatever its record says.
//!
//! Of a coded block, "replica" means "shard" here.

use std::cmp::Reverse;

use minfs_proto::ids::ServerId;
use minfs_proto::shards::Scheme;

use super::replica_map::{BlockView, Fragment, ReplicaMap, ReportedServer};
use crate::domain::blocks::extents::stored_runs;
use crate::domain::blocks::failure_domains::spread;
use crate::domain::blocks::pieces::runs_of;
use crate::domain::state::{Entry, ServerStatus, Storage};
use crate::domain::tables::ReadTables;

/// A new block is in the next report if it was written at least this long before the report, in milliseconds.
const REPORT_DELAY_MS: i64 = 5_000;

/// If a block was written this long after the last report of a live DataServer, a clock was wrong. In milliseconds.
const WRONG_CLOCK_MS: i64 = 3_600_000;

/// The health of a block, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Readers find as many good replicas as it should have.
    Healthy,
    /// There are further good replicas.
    OverReplicated,
    /// No replica is known to be missing, but one is not reported yet.
    Unreported,
    /// It can be read, but readers find too few good replicas.
    UnderReplicated,
    /// It cannot be read.
    Missing,
}

/// The state of a replica that the record names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// A running DataServer reports it.
    Good,
    /// Its DataServer has not reported since the block was written.
    Unreported,
    /// Its DataServer has stopped or sends no heartbeats, but is not yet down.
    Silent,
    /// Its DataServer is permanently down.
    Down,
    /// It is damaged.
    Damaged,
    /// Its DataServer does not have it.
    Lost,
}

/// What [`judge`] says of a block.
#[derive(Clone, Copy, Debug)]
pub struct Judgement<'j> {
    /// The block.
    pub view: BlockView<'j>,
    /// Its health.
    pub health: Health,
    /// Whether a replica may still be on its way. Then nothing is copied or removed.
    pub is_pending: bool,
    replica_map: &'j ReplicaMap,
    written_ms: Option<i64>,
    /// Whether its bytes are only on DataServers, or will be when its write ends.
    needs_replica: bool,
}

/// Judges a block that is stored as `storage` says.
pub fn judge<'j>(replica_map: &'j ReplicaMap, mut view: BlockView<'j>, storage: Storage) -> Judgement<'j> {
    let (written_ms, is_pending) = match storage {
        Storage::Replicated { since_ms } | Storage::Coded { since_ms } => (Some(since_ms), false),
        Storage::Allocated | Storage::Inline => (None, true),
        // The blocks of its extents are judged instead.
        Storage::Patched => {
            view.wanted = 0;
            (None, false)
        }
    };
    let mut block = Judgement {
        view,
        health: Health::Healthy,
        needs_replica: storage != Storage::Inline && view.wanted > 0,
        is_pending,
        replica_map,
        written_ms,
    };
    let mut sources = 0;
    for (_, state) in block.recorded() {
        block.is_pending |= state == ReplicaState::Unreported;
        sources += usize::from(state.is_source());
    }
    block.health = match sources {
        _ if sources < view.needed() && block.needs_replica && written_ms.is_some() => Health::Missing,
        _ if sources < view.wanted => Health::UnderReplicated,
        _ if block.is_pending => Health::Unreported,
        _ if view.scheme.is_none() && view.good.len() > view.wanted => Health::OverReplicated,
        _ if view.scheme.is_some() && view.unrecorded().any(|it| it.is_good) => Health::OverReplicated,
        _ => Health::Healthy,
    };
    block
}

impl ReplicaState {
    fn is_source(self) -> bool {
        matches!(self, ReplicaState::Good | ReplicaState::Unreported)
    }
}

impl<'j> Judgement<'j> {
    /// The replicas that the record names.
    pub fn recorded(self) -> impl Iterator<Item = (ServerId, ReplicaState)> + Clone + 'j {
        let expected = self.view.expected.iter().enumerate();
        expected.map(move |(index, &server)| (server, self.state(index, server)))
    }

    fn state(&self, index: usize, server: ServerId) -> ReplicaState {
        let Some(reported) = self.replica_map.server(server) else {
            return match server {
                ServerId::NONE => ReplicaState::Lost,
                // It registered after the map was made.
                _ => ReplicaState::Unreported,
            };
        };
        match (reported.reported_ms, self.written_ms) {
            _ if !reported.alive && reported.status == ServerStatus::Down => ReplicaState::Down,
            _ if !reported.runs() => ReplicaState::Silent,
            _ if self.view.reports(server, index, true) => ReplicaState::Good,
            _ if self.view.reports(server, index, false) => ReplicaState::Damaged,
            (None, _) | (_, None) => ReplicaState::Unreported,
            // The replication was raised after the write, so no client has sent this one.
            _ if self
                .replica_map
                .written_replicas
                .is_some_and(|written| index >= written && self.view.scheme.is_none()) =>
            {
                ReplicaState::Lost
            }
            (Some(reported_ms), Some(written_ms)) => {
                match (-WRONG_CLOCK_MS..=REPORT_DELAY_MS).contains(&reported_ms.saturating_sub(written_ms)) {
                    true => ReplicaState::Unreported,
                    false => ReplicaState::Lost,
                }
            }
        }
    }

    /// The DataServers of the record whose replica has this state.
    pub fn with(self, state: ReplicaState) -> impl Iterator<Item = ServerId> + Clone + 'j {
        self.recorded()
            .filter_map(move |(server, found)| (found == state).then_some(server))
    }

    /// The DataServers of the record whose replica is not known to be good.
    pub fn missing(self) -> impl Iterator<Item = ServerId> + 'j {
        self.recorded()
            .filter_map(|(server, state)| (state != ReplicaState::Good).then_some(server))
    }

    /// The DataServers at which readers find the block. They need [`BlockView::needed`] of them.
    pub fn sources(self) -> impl Iterator<Item = ServerId> + Clone + 'j {
        self.recorded()
            .filter_map(|(server, state)| state.is_source().then_some(server))
    }

    /// What running DataServers report as good, in any form.
    fn usable(self) -> impl Iterator<Item = Fragment> + Clone + 'j {
        let runs = move |server| self.replica_map.server(server).is_some_and(ReportedServer::runs);
        self.view
            .fragments()
            .filter(move |it| it.is_good && runs(it.server))
    }

    /// The running DataServers that report a good replica.
    pub fn holders(self) -> impl Iterator<Item = ServerId> + Clone + 'j {
        self.usable()
            .filter(move |it| it.scheme == self.view.scheme)
            .map(|it| it.server)
    }

    /// The running DataServers that have the shard `index` of the recorded scheme.
    pub fn holders_of(self, index: usize) -> impl Iterator<Item = ServerId> + Clone + 'j {
        let wanted = (self.view.scheme, index);
        self.usable()
            .filter(move |it| (it.scheme, it.index) == wanted)
            .map(|it| it.server)
    }

    /// The running DataServers that have the block in a form, as far as `accepts` takes them, and `preferred` ones first. With a
    /// scheme there is one for each shard, or [`ServerId::NONE`].
    pub fn find(
        self,
        scheme: Option<Scheme>,
        preferred: &[ServerId],
        accepts: impl Fn(&ReportedServer) -> bool,
    ) -> Vec<ServerId> {
        let is_taken = |it: &Fragment| self.replica_map.server(it.server).is_some_and(&accepts);
        let all = Vec::from_iter(self.usable().filter(|it| it.scheme == scheme).filter(is_taken));
        let Some(scheme) = scheme else {
            let mut found = Vec::from_iter(all.iter().map(|it| it.server));
            found.sort_by_key(|server| !preferred.contains(server));
            return found;
        };
        let mut found = Vec::new();
        for index in 0..scheme.width() {
            let holders = all.iter().filter(|it| it.index == index).map(|it| it.server);
            let rank = |server: &ServerId| (preferred.get(index) != Some(server), found.contains(server));
            found.push(holders.min_by_key(rank).unwrap_or(ServerId::NONE));
        }
        found
    }

    /// A form in which running DataServers can deliver the block, the recorded one first, and these DataServers. `None`: the cluster
    /// cannot repair the block.
    pub fn readable_form(self) -> Option<(Option<Scheme>, Vec<ServerId>)> {
        let mut forms = Vec::from_iter(
            [self.view.scheme]
                .into_iter()
                .chain(self.usable().map(|it| it.scheme)),
        );
        forms.dedup();
        forms.into_iter().find_map(|scheme| {
            let found = self.find(scheme, &[], |_| true);
            let count = found.iter().filter(|server| **server != ServerId::NONE).count();
            (count >= scheme.map_or(1, Scheme::data)).then_some((scheme, found))
        })
    }

    /// The holders that the record does not name, and may name. One that is drained will do only if nothing else can be read.
    pub fn spares(self) -> impl Iterator<Item = ServerId> + 'j {
        let is_stranded = self.with(ReplicaState::Good).next().is_none();
        self.holders().filter(move |server| {
            !self.view.expected.contains(server) && (is_stranded || !self.replica_map.is_draining(*server))
        })
    }

    /// How many replicas are left when these DataServers stop; the shards that a reader needs count as one.
    /// `None`: the block does not depend on them.
    pub fn left_without(self, stops: impl Fn(ServerId) -> bool) -> Option<usize> {
        let count = |servers: &mut dyn Iterator<Item = ServerId>| {
            servers.fold((0, 0), |(all, left), server| {
                (all + 1, left + usize::from(!stops(server)))
            })
        };
        // A replica that is less certain counts only if there is no better one.
        let counts = [
            count(&mut self.with(ReplicaState::Good)),
            count(&mut self.sources()),
            count(&mut self.holders()),
        ];
        let (all, left) = counts.into_iter().find(|(all, _)| *all >= self.view.needed())?;
        (self.needs_replica && left < all).then_some((left + 1).saturating_sub(self.view.needed()))
    }

    /// The order that the record needs before it is cut to so many replicas: sources first, in different zones and hosts, and
    /// reported ones before others. `None`: it has that order.
    pub fn order_to_keep(self, replicas: usize) -> Option<Vec<ServerId>> {
        let (mut rest, mut order) = (Vec::from_iter(self.recorded()), Vec::new());
        while let Some(best) = (0..rest.len()).min_by_key(|&at| {
            let (server, state) = rest[at];
            let places = self.replica_map.places(order.iter().copied().chain([server]));
            Reverse((state.is_source(), spread(places), state == ReplicaState::Good))
        }) {
            order.push(rest.remove(best).0);
        }
        let kept = replicas.min(order.len());
        let stays = |server| self.view.expected[..kept].contains(server);
        let has_order = order[..kept].iter().all(stays);
        (!has_order).then_some(order)
    }

    /// The replicas to make, the most urgent first. Each names the DataServer that it replaces; `None`: the record has too few.
    pub fn gaps(self) -> Vec<Option<ServerId>> {
        if self.is_pending || self.is_settled() {
            return Vec::new();
        }
        let mut gaps = vec![None; self.view.wanted.saturating_sub(self.view.expected.len())];
        for state in [ReplicaState::Down, ReplicaState::Damaged, ReplicaState::Lost] {
            gaps.extend(self.with(state).map(Some));
        }
        let drained = self
            .with(ReplicaState::Good)
            .filter(|server| self.replica_map.is_draining(*server));
        gaps.extend(drained.map(Some));
        gaps
    }

    /// Whether the record has enough good replicas, and all of them stay where they are.
    pub fn is_settled(self) -> bool {
        let is_drained = |server: &ServerId| self.replica_map.is_draining(*server);
        let has_twice =
            self.view.scheme.is_some() && (0..self.view.expected.len()).any(|index| self.is_second(index));
        self.health <= Health::OverReplicated && !self.view.expected.iter().any(is_drained) && !has_twice
    }

    /// Whether the DataServer of the shard `index` has an earlier shard, too.
    pub fn is_second(self, index: usize) -> bool {
        self.view.expected[..index].contains(&self.view.expected[index])
    }

    /// The replicas that may be removed. Even a damaged one stays until the block is settled: it may be the last to rescue.
    pub fn removable(self) -> impl Iterator<Item = Fragment> + 'j {
        let BlockView { scheme, expected, .. } = self.view;
        let is_spread = move || scheme.is_none_or(|scheme| self.replica_map.is_spread(scheme, expected));
        self.view
            .unrecorded()
            .filter(move |it| self.is_settled() && (it.scheme == scheme || is_spread()))
    }
}

/// Judges the stored blocks that have the bytes of a file. `visit` also gets the block's index in the file, and the number of
/// blocks that it stands for. Returns the replication of the file.
///
/// # Errors
/// Those of the tables and of `visit`.
pub fn judge_file<T: ReadTables>(
    tables: &T,
    replica_map: &ReplicaMap,
    file: &Entry,
    mut visit: impl FnMut(Judgement<'_>, u64, u64) -> Result<(), T::Error>,
) -> Result<u32, T::Error> {
    let (mut replication, mut before) = (0, 0);
    for used in runs_of(tables, file) {
        let used = used?;
        let (first, count) = (used.run.first, used.run.count);
        replication = replication.max(used.run.replication);
        for stored in stored_runs(tables, used) {
            let (block, stored) = stored?;
            let moved = tables.moved_in(stored.run.first, stored.run.count)?;
            let mut views = replica_map.views(&stored.run, &moved);
            while let Some((view, alike)) = views.next_alike() {
                let index = before + (block.0 - first.0) + (view.block.0 - stored.run.first.0);
                visit(judge(replica_map, view, stored.storage()), index, alike)?;
            }
        }
        before += count;
    }
    Ok(replication)
}
