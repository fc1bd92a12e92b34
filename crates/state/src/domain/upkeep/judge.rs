//! Determines the health of one block: whether it is readable, which failures it would survive, which replicas must be
//! created, and which may be removed.
//!
//! There are two sources of information, and they often disagree. The *record* lists the DataServers that should hold
//! the block, and readers ask only those. The *reports* show what each DataServer really holds, but they arrive late.
//! If repair, rebalancing, garbage collection and the status commands each interpreted them separately, one might
//! delete a replica that another relies on. So all of them call [`judge`].
//!
//! The judge first assigns a [`ReplicaState`] to each DataServer in the record. It then counts the *sources*: the
//! replicas that are reported good, or are too new to appear in a report. That count determines the block's [`Health`].
//! For example, with three replicas and the record `A B C`:
//!
//! ```text
//! reported by  situation                health           consequence
//! A B C                                 Healthy          nothing
//! A B          just written             Unreported       wait for the next report of C
//! A B          C is silent              UnderReplicated  wait until C returns or is down
//! A B          C is down                UnderReplicated  C is a gap: copy the block
//! A B D        C is down                UnderReplicated  D is a spare: record it in place of C
//! A B C D                               OverReplicated   the replica on D is removable
//! D            A, B and C are down      Missing          record D, so that readers find it
//! ```
//!
//! In the fifth row three copies exist, but readers find only two, so nothing may be removed. In doubt the judge waits
//! and keeps data, even a damaged replica. That costs some space and time.
//!
//! For an erasure-coded block, read "shard" for "replica" in this file. Such a block is `Missing` if it has fewer
//! sources than data shards.
//!
//! Invariants:
//!
//! - A replica counts only if the record lists it and its DataServer is running.
//! - A replica may be removed only while the record lists enough other replicas, and all of them are reported good.
//! - The old replicas of an erasure-coded block, or its shards of another scheme, may be removed only while all
//!   recorded shards are reported good and are spread over the failure domains.
//! - Any replica, or enough shards of any scheme, can recover a block, regardless of its record.

use std::cmp::Reverse;

use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::ServerId;

use super::replica_map::{BlockView, Fragment, ReplicaMap, ReportedServer};
use crate::domain::blocks::checksums::ChecksumReader;
use crate::domain::blocks::extents::stored_runs;
use crate::domain::blocks::failure_domains::spread;
use crate::domain::blocks::pieces::runs_of;
use crate::domain::state::{Entry, Seal, ServerStatus, Storage};
use crate::domain::tables::ReadTables;

/// A report is expected to contain a new block only if it arrives more than this many milliseconds after the block was
/// written.
const REPORT_DELAY_MS: i64 = 5_000;

/// If a block's write time is more than this many milliseconds after the last report of a live DataServer, a clock must
/// have been wrong. The judge then does not wait for a later report.
const WRONG_CLOCK_MS: i64 = 3_600_000;

/// The health of a block, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Readers find as many good replicas as the block should have.
    Healthy,
    /// The block has all its recorded replicas, and surplus good replicas in addition.
    OverReplicated,
    /// No replica is known to be missing, but one is not reported yet.
    Unreported,
    /// The block is readable, but readers find too few good replicas.
    UnderReplicated,
    /// The block cannot be read from the DataServers in its record.
    Missing,
}

/// The state of a replica on one of the DataServers that the block's record lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// A running DataServer reports the replica as good.
    Good,
    /// The DataServer has not sent a report since the block was written.
    Unreported,
    /// The DataServer has stopped or sends no heartbeats, but does not yet count as down.
    Silent,
    /// The DataServer is permanently down.
    Down,
    /// The DataServer reports the replica as damaged.
    Damaged,
    /// The DataServer is running, but does not have the replica.
    Lost,
}

/// The result of [`judge`] for one block.
#[derive(Clone, Copy, Debug)]
pub struct Judgement<'j> {
    /// The block's recorded and reported replicas.
    pub view: BlockView<'j>,
    /// The overall health of the block.
    pub health: Health,
    /// Whether a replica may still be in transit or not yet reported. If so, nothing is copied or removed.
    pub is_pending: bool,
    replica_map: &'j ReplicaMap,
    written_ms: Option<i64>,
    /// Whether the block depends on DataServers for its bytes. This is `false` for inline content, patched blocks and
    /// garbage.
    needs_replica: bool,
}

/// Determines the health of the block in `view`. `storage` tells how the block's block run is stored.
pub fn judge<'j>(replica_map: &'j ReplicaMap, mut view: BlockView<'j>, storage: Storage) -> Judgement<'j> {
    let (written_ms, is_pending) = match storage {
        Storage::Replicated { since_ms } | Storage::Coded { since_ms } => (Some(since_ms), false),
        Storage::Allocated | Storage::Inline => (None, true),
        // A patched block needs no replicas. The stored blocks that its extents refer to are judged separately.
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
    /// Iterates over the DataServers in the block's record, each with the state of its replica.
    pub fn recorded(self) -> impl Iterator<Item = (ServerId, ReplicaState)> + Clone + 'j {
        let expected = self.view.expected.iter().enumerate();
        expected.map(move |(index, &server)| (server, self.state(index, server)))
    }

    fn state(&self, index: usize, server: ServerId) -> ReplicaState {
        let Some(reported) = self.replica_map.server(server) else {
            return match server {
                ServerId::NONE => ReplicaState::Lost,
                // The DataServer registered after the replica map was built.
                _ => ReplicaState::Unreported,
            };
        };
        match (reported.reported_ms, self.written_ms) {
            _ if !reported.alive && reported.status == ServerStatus::Down => ReplicaState::Down,
            _ if !reported.runs() => ReplicaState::Silent,
            _ if self.view.reports(server, index, true) => ReplicaState::Good,
            _ if self.view.reports(server, index, false) => ReplicaState::Damaged,
            (None, _) | (_, None) => ReplicaState::Unreported,
            // The replication factor was raised after the write. No client has sent this replica, so there is no report
            // to wait for.
            _ if self
                .replica_map
                .written_replicas
                .is_some_and(|written| index >= written && self.view.scheme.is_none()) =>
            {
                ReplicaState::Lost
            }
            (Some(reported_ms), Some(written_ms)) => {
                if (-WRONG_CLOCK_MS..=REPORT_DELAY_MS).contains(&reported_ms.saturating_sub(written_ms)) {
                    ReplicaState::Unreported
                } else {
                    ReplicaState::Lost
                }
            }
        }
    }

    /// Iterates over the DataServers in the block's record whose replica is in `state`.
    pub fn with(self, state: ReplicaState) -> impl Iterator<Item = ServerId> + Clone + 'j {
        self.recorded()
            .filter_map(move |(server, found)| (found == state).then_some(server))
    }

    /// Iterates over the DataServers in the block's record whose replica is not known to be good.
    pub fn missing(self) -> impl Iterator<Item = ServerId> + 'j {
        self.recorded()
            .filter_map(|(server, state)| (state != ReplicaState::Good).then_some(server))
    }

    /// Iterates over the DataServers in the block's record whose replica is good or not yet reported. A reader needs
    /// [`BlockView::needed`] of these DataServers.
    pub fn sources(self) -> impl Iterator<Item = ServerId> + Clone + 'j {
        self.recorded()
            .filter_map(|(server, state)| state.is_source().then_some(server))
    }

    /// Iterates over the good replicas and shards, of any scheme, on running DataServers.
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

    /// Returns the running DataServers that hold the block in the form `scheme` and pass the filter `accepts`.
    /// DataServers in `preferred` take priority. For shards, the result has one DataServer per shard index, with
    /// [`ServerId::NONE`] for a missing shard.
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

    /// Finds a storage form (replicas, or shards of some scheme) in which running DataServers can deliver the block,
    /// and returns it with those DataServers. The recorded form is tried first. Returns `None` if the cluster cannot
    /// repair the block.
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

    /// Iterates over the DataServers outside the record that have a good replica, and so could be added to it. A
    /// draining DataServer qualifies only if no recorded replica is good.
    pub fn spares(self) -> impl Iterator<Item = ServerId> + 'j {
        let is_stranded = self.with(ReplicaState::Good).next().is_none();
        self.holders().filter(move |server| {
            !self.view.expected.contains(server) && (is_stranded || !self.replica_map.is_draining(*server))
        })
    }

    /// Returns how many replicas would remain if the DataServers selected by `stops` stopped. For an erasure-coded
    /// block, the minimum set of shards counts as one replica, and each further shard as one more. Returns `None` if
    /// the block does not depend on those DataServers.
    pub fn left_without(self, stops: impl Fn(ServerId) -> bool) -> Option<usize> {
        let count = |servers: &mut dyn Iterator<Item = ServerId>| {
            servers.fold((0, 0), |(all, left), server| {
                (all + 1, left + usize::from(!stops(server)))
            })
        };
        // Count only confirmed replicas if they suffice to read the block. Otherwise fall back to unreported replicas,
        // and then to replicas outside the record.
        let counts = [
            count(&mut self.with(ReplicaState::Good)),
            count(&mut self.sources()),
            count(&mut self.holders()),
        ];
        let (all, left) = counts.into_iter().find(|(all, _)| *all >= self.view.needed())?;
        (self.needs_replica && left < all).then_some((left + 1).saturating_sub(self.view.needed()))
    }

    /// Reorders the recorded DataServers so that the best come first, before the replication factor is lowered to
    /// `replicas`. It prefers readable replicas, then distinct zones and hosts, then reported replicas. Returns `None`
    /// if the record already starts with the best DataServers.
    pub fn order_to_keep(self, replicas: usize) -> Option<Vec<ServerId>> {
        let mut rest = Vec::from_iter(self.recorded());
        let mut order = Vec::new();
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

    /// Returns one item for each replica that must be created, most urgent first. An item is the DataServer whose
    /// replica must be replaced, or `None` if the record lists too few DataServers.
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

    /// Returns whether the block needs no repair: all recorded replicas are good, there are enough of them, and none
    /// has to move.
    pub fn is_settled(self) -> bool {
        let is_drained = |server: &ServerId| self.replica_map.is_draining(*server);
        let has_twice =
            self.view.scheme.is_some() && (0..self.view.expected.len()).any(|index| self.is_second(index));
        self.health <= Health::OverReplicated && !self.view.expected.iter().any(is_drained) && !has_twice
    }

    /// Returns whether the record assigns shard `index` to a DataServer that also has an earlier shard of this block.
    pub fn is_second(self, index: usize) -> bool {
        self.view.expected[..index].contains(&self.view.expected[index])
    }

    /// Iterates over the replicas and shards outside the record that may be removed. Nothing is removable while the
    /// block needs repair, because even a damaged replica may be the last chance to rescue the data.
    pub fn removable(self) -> impl Iterator<Item = Fragment> + 'j {
        let BlockView { scheme, expected, .. } = self.view;
        let is_spread = move || scheme.is_none_or(|scheme| self.replica_map.is_spread(scheme, expected));
        self.view
            .unrecorded()
            .filter(move |it| self.is_settled() && (it.scheme == scheme || is_spread()))
            .inspect(move |_| {
                let good = self.with(ReplicaState::Good).count();
                assert!(
                    good >= self.view.wanted,
                    "block {} has only {good} good replicas or shards",
                    self.view.block
                );
            })
    }
}

/// Judges all stored blocks that hold the bytes of `file`, and returns the file's highest replication factor.
///
/// `visit` receives each judgement, the block's index in the file, and the number of blocks that the judgement
/// represents. That number exceeds 1 when a long range of unreported blocks is sampled. A disputed block is
/// [`Health::Missing`], because readers refuse it.
///
/// # Errors
/// Fails if the tables cannot be read or `visit` returns an error.
pub fn judge_file<T: ReadTables>(
    tables: &T,
    replica_map: &ReplicaMap,
    file: &Entry,
    mut visit: impl FnMut(Judgement<'_>, u64, u64) -> Result<(), T::Error>,
) -> Result<u32, T::Error> {
    let mut replication = 0;
    let mut before = 0;
    let mut checksums = ChecksumReader::default();
    for used in runs_of(tables, file) {
        let used = used?;
        let first = used.run.first;
        let count = used.run.count;
        replication = replication.max(used.run.replication);
        for stored in stored_runs(tables, used) {
            let (block, stored) = stored?;
            let moved = tables.moved_in(stored.run.first, stored.run.count)?;
            let mut views = replica_map.views(&stored.run, &moved);
            while let Some((view, alike)) = views.next_alike() {
                let index = before + (block.0 - first.0) + (view.block.0 - stored.run.first.0);
                let mut judged = judge(replica_map, view, stored.storage());
                if checksums.seal_of(tables, view.block)? == Seal::Disputed {
                    judged.health = Health::Missing;
                }
                visit(judged, index, alike)?;
            }
        }
        before += count;
    }
    Ok(replication)
}
