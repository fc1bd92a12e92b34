//! Changes the form of blocks: from replicas to shards, back, or to another scheme. `docs/decisions/0043-erasure-coding.md` has
//! the reasons.
//!
//! 1. The plan orders what a block lacks of its next form.
//! 2. When the reports show all of it, the record is switched.
//! 3. The former form is surplus, by the rules of the judge.
//!
//! A block that cannot be read in its recorded form is switched to any form that can be read.
//!
//! Invariant: only the reports say how far a conversion is. So it goes on after any restart, failover or restore.

use std::collections::BTreeMap;

use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::shards::{CODED_BELOW, MAX_CODED_BYTES, Scheme};

use super::{Copy, FsckPlan, RunCheck, lowest};
use crate::domain::blocks::placement::MIN_CODED_BYTES;
use crate::domain::state::{BlockRun, Erasure, Storage, UsedRun};
use crate::domain::upkeep::judge::{Health, Judgement};
use crate::domain::upkeep::replica_map::{ReplicaMap, ReportedServer, number_of};

/// So many consecutive block numbers get the same DataServers, and a run is switched in such parts. With fewer, a copy of the
/// largest file would take more work than a command may. It divides a region.
const GROUP: u64 = 256;

/// The most blocks that a plan converts. They have both forms meanwhile.
pub(super) const MAX_CONVERSIONS: usize = 4 * GROUP as usize;

/// Which blocks are erasure-coded.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// What the operator has set.
    pub erasure: Option<Erasure>,
    /// `cluster.default_replication`. Files with this factor are coded, and so are those with the factor in `erasure`.
    pub replication: u32,
    /// The leader's clock, Unix milliseconds.
    pub now_ms: i64,
    /// `scheduler.erasure_delay`, in milliseconds.
    pub delay_ms: u64,
}

impl Policy {
    /// None are.
    pub const OFF: Policy = Policy {
        erasure: None,
        replication: 0,
        now_ms: 0,
        delay_ms: 0,
    };
}

/// How far erasure coding is, in bytes of content unless a field says otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CodingCounts {
    /// In coded blocks.
    pub coded: u64,
    /// What their shards take.
    pub shards: u64,
    /// What their replicas would take.
    pub replaced: u64,
    /// In blocks that should have another form.
    pub waiting: u64,
    /// In those of them that lack DataServers, space or a source.
    pub blocked: u64,
}

/// The last choice of DataServers, and what it was for. The next block usually has the same.
#[derive(Default)]
pub(super) struct Choice(Option<(Option<Scheme>, u32, u64)>, Option<Vec<ServerId>>);

/// The conversion of one run.
pub(super) struct Conversion {
    /// The next form.
    pub scheme: Option<Scheme>,
    is_due: bool,
    /// The blocks of the present group whose new shards or replicas are all reported.
    ready: Vec<BlockRun>,
    /// Whether others of the group are under way.
    is_busy: bool,
}

impl Conversion {
    /// `None`: the run has the form that it should have.
    pub fn of(used: &UsedRun, policy: Policy) -> Option<Conversion> {
        let run = &used.run;
        let wanted = policy
            .erasure
            .filter(|it| [it.replication, policy.replication].contains(&run.replication))
            .map(|it| it.scheme);
        if wanted == run.scheme {
            return None;
        }
        let is_due = match used.storage() {
            Storage::Coded { .. } => true,
            Storage::Replicated { since_ms } => {
                let blocks = run.first.0..run.first.0 + run.count;
                let fits = blocks.end <= CODED_BELOW && used.bytes_of(run.first) <= MAX_CODED_BYTES;
                (fits && used.bytes_in(blocks) >= MIN_CODED_BYTES).then_some(())?;
                // A time in the future is that of a wrong clock.
                policy.now_ms.abs_diff(since_ms) >= policy.delay_ms
            }
            Storage::Allocated | Storage::Inline | Storage::Patched => return None,
        };
        Some(Conversion {
            scheme: wanted,
            is_due,
            ready: Vec::new(),
            is_busy: false,
        })
    }
}

/// Adds a block of `run` with its new form to `runs`. It continues the last one if that places it so.
fn extend(
    runs: &mut Vec<BlockRun>,
    run: &BlockRun,
    block: BlockId,
    scheme: Option<Scheme>,
    servers: Vec<ServerId>,
) {
    let has_places = |last: &BlockRun| match scheme {
        Some(_) => last.placed(block).eq(servers.iter().copied()),
        None => last.servers.len() == servers.len() && servers.iter().all(|it| last.servers.contains(it)),
    };
    let is_next = |last: &BlockRun| run.contains(last.first) && last.first.0 + last.count == block.0;
    match runs.last_mut() {
        Some(last) if is_next(last) && last.scheme == scheme && has_places(last) => last.count += 1,
        Some(_) | None => runs.push(BlockRun {
            first: block,
            count: 1,
            scheme,
            servers,
            ..*run
        }),
    }
}

impl FsckPlan {
    /// Keeps the first conversion, and further ones while their DataServers have the space. Otherwise the shards of many blocks
    /// could fill the disks before those of any block are complete.
    pub fn fit_conversions(&mut self, replica_map: &ReplicaMap) {
        let (mut taken, mut is_first) = (BTreeMap::<ServerId, u64>::new(), true);
        self.conversions.retain(|_, copies| {
            let mut fits = true;
            for copy in copies {
                let shard = copy.block.shard();
                let sum = taken.entry(copy.to).or_default();
                *sum += shard.map_or(copy.bytes, |shard| shard.scheme.shard_bytes(copy.bytes));
                let free = replica_map.server(copy.to).and_then(|it| it.free_space);
                fits &= free.is_none_or(|free| *sum <= free);
            }
            std::mem::take(&mut is_first) || fits
        });
    }
}

impl RunCheck<'_> {
    /// Plans the next step towards the form that a block should have.
    pub(super) fn convert(&mut self, judged: Judgement<'_>) {
        let (view, run, bytes) = (judged.view, &self.used.run, self.used.bytes_of(judged.view.block));
        if view.block.0.is_multiple_of(GROUP) {
            self.end_group();
        }
        if let Some(scheme) = run.scheme {
            let counts = &mut self.plan.counts.coding;
            counts.coded += bytes;
            counts.shards += scheme.shard_bytes(bytes) * scheme.width() as u64;
            counts.replaced += bytes * u64::from(run.replication);
        }
        if judged.health == Health::Missing
            && let Some((scheme, mut servers)) =
                judged.readable_form().filter(|(form, _)| *form != run.scheme)
        {
            servers.truncate(scheme.map_or(run.replication as usize, Scheme::width));
            self.unfinished.has_moves = true;
            if self.plan.switches.len() < self.settings.max_moves {
                extend(&mut self.plan.switches, run, view.block, scheme, servers);
            }
        } else if let Some(mut conversion) = self.conversion.take() {
            self.plan.counts.coding.waiting += bytes;
            self.unfinished.is_timed |= !conversion.is_due;
            if conversion.is_due && !self.advance(&mut conversion, judged) {
                self.plan.counts.coding.blocked += bytes;
            }
            self.conversion = Some(conversion);
        }
    }

    /// Returns whether the block has its next form, or can get it.
    fn advance(&mut self, conversion: &mut Conversion, judged: Judgement<'_>) -> bool {
        let (block, run, scheme) = (judged.view.block, &self.used.run, conversion.scheme);
        let group = block.0 - block.0 % GROUP;
        if self.choice.0.replace((scheme, run.replication, group)) != Some((scheme, run.replication, group)) {
            self.choice.1 = self
                .replica_map
                .choose(scheme, run.replication, BlockId(group.max(1)));
        }
        let mut targets = self.choice.1.clone().unwrap_or_default();
        let turns = block.0.checked_rem(targets.len() as u64);
        targets.rotate_left(turns.unwrap_or(0) as usize);
        let mut found = judged.find(scheme, &targets, |it| it.takes_shards && !it.draining);
        let is_whole = match scheme {
            Some(scheme) => self.replica_map.is_spread(scheme, &found),
            None => {
                found.truncate(run.replication as usize);
                found.len() >= self.replica_map.replicas_needed(run.replication)
            }
        };
        if is_whole {
            extend(&mut conversion.ready, run, block, scheme, found);
            return true;
        }
        // A client can overwrite a block that only old DataServers have. Then its shards would be of different contents.
        let is_new = |server| {
            self.replica_map
                .server(server)
                .is_some_and(|it: &ReportedServer| it.takes_shards)
        };
        let has_source = match run.scheme {
            Some(_) => judged.health != Health::Missing,
            None => judged.missing().next().is_none() && judged.sources().any(is_new),
        };
        if targets.is_empty() || !has_source {
            // One that is being repaired comes soon, and should not split its run.
            conversion.is_busy |=
                !targets.is_empty() && matches!(judged.health, Health::Unreported | Health::UnderReplicated);
            return false;
        }
        // On DataServers with little space, a block must give its replicas back before the next one can be coded.
        let servers = || {
            targets
                .iter()
                .filter_map(|server| self.replica_map.server(*server))
        };
        conversion.is_busy |= !servers().any(|it| it.is_full || it.is_nearly_full);
        let waits_for_space = servers().any(|it| it.is_full);
        let lacks = |(index, to): &(usize, ServerId)| match scheme {
            Some(_) => found[*index] != *to,
            None => !found.contains(to),
        };
        let copies = targets
            .into_iter()
            .enumerate()
            .filter(lacks)
            .map(|(index, to)| Copy {
                block: number_of(block, scheme, index),
                to,
                from: Vec::new(),
                bytes: self.used.bytes_of(block),
            });
        self.unfinished.conversion = lowest(self.unfinished.conversion, block);
        self.plan.conversions.insert(block, copies.collect());
        if self.plan.conversions.len() > MAX_CONVERSIONS {
            self.plan.conversions.pop_last();
        }
        !waits_for_space
    }

    /// Switches the blocks of a group, unless others of it are under way.
    pub(super) fn end_group(&mut self) {
        let Some(conversion) = &mut self.conversion else {
            return;
        };
        let ready = std::mem::take(&mut conversion.ready);
        if !std::mem::take(&mut conversion.is_busy) && !ready.is_empty() {
            self.unfinished.has_moves = true;
            let room = self.settings.max_moves.saturating_sub(self.plan.switches.len());
            self.plan.switches.extend(ready.into_iter().take(room));
        }
    }
}
