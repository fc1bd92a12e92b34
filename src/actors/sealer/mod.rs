//! The *sealer* records the checksums of blocks whose writers sent none: blocks of old clients, and of earlier releases.
//! It also reads back the copies that old DataServers make.
//!
//! Every node runs a [`SealerActor`], but only the leader does any work. A new leader looks at all blocks
//! once, and from then on only at new blocks and at those that it could not seal.
//!
//! Invariant: the checksum of a block's file decides, if it has one (`files`). Otherwise a block is sealed only if every
//! one of its replicas or shards states the same checksum. Nothing is concluded from a majority: a block whose replicas
//! differ is marked as *disputed*, and readers refuse it until the checksum of its file or an operator has decided.

mod files;
pub(crate) mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Recipient};
use futures::future::join_all;
use minfs_client::Client;
use minfs_client::files::{Files, Statements, TransferOptions};
use minfs_daemon::observability::logging::LogThrottle;
use minfs_net::Backoff;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::v1::{Block, BlockChecksums};
use minfs_security::callers::tickets::TicketOffice;
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::state::ServerStatus;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};
use tokio::time::{Instant, sleep};

use self::files::Walked;
use self::search::{Reachable, copy_to_check, search};
use crate::data_servers::messages::{
    CopyChecked, DataServerReport, DataServerReports, GetDataServerReports, GetUncheckedCopies,
};
use crate::leader_work::LeaderWork;
use crate::proposer::Proposer;
use crate::raft_node::messages::{LeadershipChanged, Propose};

/// How often the leader looks for new blocks and copies.
const INTERVAL: Duration = Duration::from_secs(1);

/// The pauses before the blocks that could not be sealed are tried again.
const BACKOFF: Backoff = Backoff::new(INTERVAL.saturating_mul(2), Duration::from_mins(1));

/// After each step the sealer pauses for this many times as long as the step took. So it adapts to slow disks, and
/// leaves most of their time to clients.
const THROTTLE: u32 = 3;

/// A DataServer that does not answer within this time counts as failed.
const STALL: Duration = Duration::from_secs(5);

/// The maximum number of blocks that one command seals.
const SEALS: usize = 128;

/// The number of copies that are read back at once.
const READ_BACKS: usize = 4;

/// The recipients of the sealer's messages.
pub struct SealerNeighbours {
    /// The Raft node, which puts commands into the log.
    pub propose: Recipient<Propose>,
    /// The DataServer registry, which knows where replicas are.
    pub reports: Recipient<GetDataServerReports>,
    /// The DataServer registry, which knows the copies that must be read back.
    pub unchecked: Recipient<GetUncheckedCopies>,
    /// The DataServer registry, which counts or deletes such a copy.
    pub checked: Recipient<CopyChecked>,
}

/// The handles that sealing needs.
struct Sealer {
    state: StateReader,
    tickets: TicketOffice,
    files: Files,
    proposer: Proposer,
    neighbours: SealerNeighbours,
    differences: LogThrottle,
}

/// The blocks that the leader still has to look at.
#[derive(Default)]
struct Backlog {
    /// The first block that was not allocated when the sealer last looked.
    next: u64,
    /// The blocks whose writes were still open.
    open: Vec<Range<u64>>,
    /// A range that covers all blocks that could not be sealed.
    failed: Option<Range<u64>>,
    /// The first block that was allocated after this node became the leader. Current writers seal their own blocks, so the
    /// walk over all files is worth its cost only for older ones, and for disputed ones.
    first_new: u64,
    /// The result of the last walk over all files.
    walked: Walked,
    /// The [generation](DataServerReports::generation) of the reports at that walk, or `None` if a new walk is due.
    walked_at: Option<u64>,
    /// The [`attendance`] at the start of this round.
    attendance: Vec<(ServerId, bool)>,
    /// Whether a block has become disputed in this round.
    has_new_dispute: bool,
}

impl Backlog {
    fn fail(&mut self, block: u64) {
        let failed = self.failed.get_or_insert(block..block + 1);
        *failed = failed.start.min(block)..failed.end.max(block + 1);
    }
}

/// Spreads the sealer's work over time. See [`THROTTLE`].
struct Pace(Instant);

impl Pace {
    fn new() -> Self {
        Pace(Instant::now())
    }

    async fn rest(&mut self) {
        sleep(THROTTLE * self.0.elapsed()).await;
        self.0 = Instant::now();
    }
}

/// Returns whether a DataServer may have replicas that the leader does not know of, and that a repair has replaced.
fn is_away(server: &DataServerReport) -> bool {
    !server.addr.is_empty() && (server.status == ServerStatus::Down || server.reported_ms.is_none())
}

/// Returns the DataServers of the cluster, each with whether it can be asked about its blocks.
fn attendance(reports: &DataServerReports) -> Vec<(ServerId, bool)> {
    reports
        .listed()
        .map(|it| (it.server, it.runs() && it.reported_ms.is_some()))
        .collect()
}

/// Returns the command that seals these blocks with these checksums.
pub(crate) fn seal_op(blocks: &[(u64, u32)]) -> UpkeepOp {
    let list = |&(first_block, crc32c)| BlockChecksums {
        first_block,
        crc32c: vec![crc32c],
        guard: None,
    };
    UpkeepOp::SealBlocks {
        checksums: blocks.iter().map(list).collect(),
    }
}

/// The actor that seals blocks, and reads copies back, while this node leads. It must be subscribed to
/// [`LeadershipChanged`].
pub struct SealerActor {
    sealer: Rc<Sealer>,
    work: LeaderWork,
}

impl SealerActor {
    /// Creates the actor, which does not know a leader yet. It reaches the DataServers with the settings of `client`.
    pub fn new(
        state: StateReader,
        tickets: TicketOffice,
        client: Client,
        neighbours: SealerNeighbours,
    ) -> Self {
        let options = TransferOptions {
            stall: STALL,
            ..TransferOptions::default()
        };
        let sealer = Sealer {
            state,
            tickets,
            files: Files::new(client, options),
            proposer: Proposer::new(neighbours.propose.clone()),
            neighbours,
            differences: LogThrottle::default(),
        };
        SealerActor {
            sealer: Rc::new(sealer),
            work: LeaderWork::new(),
        }
    }
}

impl Actor for SealerActor {
    type Context = Context<Self>;
}

impl Handler<LeadershipChanged> for SealerActor {
    type Result = ();

    fn handle(&mut self, change: LeadershipChanged, ctx: &mut Context<Self>) {
        self.work.follow(change, ctx, self.sealer.clone().run());
    }
}

impl Sealer {
    /// Does the leader's work, beginning at the first block. It ends only when it is cancelled.
    async fn run(self: Rc<Self>) {
        tokio::join!(self.seal_regularly(), self.read_back_regularly());
    }

    async fn seal_regularly(&self) {
        let mut backlog = Backlog::default();
        let mut backoff = BACKOFF;
        let mut retry_at = Instant::now();
        loop {
            sleep(INTERVAL).await;
            let Ok(counters) = self.state.read(|view| view.counters()) else {
                continue;
            };
            if backlog.next == 0 {
                backlog.first_new = counters.next_block;
            }
            if backlog.next == counters.next_block && backlog.open.is_empty() && backlog.failed.is_none() {
                continue;
            }
            let reports = self.reports().await;
            if !reports.are_whole() {
                continue;
            }
            let has_news =
                std::mem::take(&mut backlog.has_new_dispute) || backlog.attendance != attendance(&reports);
            if has_news {
                backlog.attendance = attendance(&reports);
                backoff = BACKOFF;
                retry_at = Instant::now();
            }
            if has_news || backlog.walked.is_interrupted || backlog.walked_at != Some(reports.generation) {
                backlog.walked_at = None;
            }
            let mut ranges = std::mem::take(&mut backlog.open);
            ranges.push(std::mem::replace(&mut backlog.next, counters.next_block)..counters.next_block);
            let retries = retry_at <= Instant::now();
            ranges.extend(backlog.failed.take_if(|_| retries));
            for blocks in ranges {
                if let Err(error) = self.seal_all(blocks.clone(), &mut backlog).await {
                    log::error!("the blocks without a checksum cannot be listed: {error}");
                    backlog.fail(blocks.start);
                    backlog.fail(blocks.end);
                }
            }
            if retries {
                let pause = if backlog.failed.is_some() {
                    backoff.pause()
                } else {
                    backoff = BACKOFF;
                    INTERVAL
                };
                retry_at = Instant::now() + pause;
                // A retry finds the open writes among the failed blocks a second time.
                backlog.open.sort_unstable_by_key(|blocks| blocks.start);
                backlog.open.dedup();
            }
        }
    }

    /// Seals what can be sealed of `blocks`, and adds the rest to `backlog`.
    async fn seal_all(&self, mut blocks: Range<u64>, backlog: &mut Backlog) -> Result<(), StorageError> {
        while !blocks.is_empty() {
            let mut pace = Pace::new();
            let from = blocks.start;
            let reports = self.reports().await;
            let found = self
                .state
                .read(|view| search(view, &self.tickets, &reports, &mut blocks))?;
            let needs_its_file = |it: &Reachable| {
                it.block.id < backlog.first_new
                    || it.block.is_disputed
                    || backlog.walked.held.contains(&it.block.id)
            };
            if backlog.walked_at.is_none() && found.unsealed.iter().any(needs_its_file) {
                backlog.walked = self.seal_files(&backlog.attendance).await?;
                backlog.walked_at = Some(reports.generation);
                blocks.start = from;
                continue;
            }
            backlog.open.extend(found.open);
            found
                .overwritable
                .into_iter()
                .for_each(|block| backlog.fail(block));
            self.seal_by_agreement(found.unsealed, backlog).await;
            if !blocks.is_empty() {
                pace.rest().await;
            }
        }
        Ok(())
    }

    /// Seals the blocks whose replicas all agree, and marks those whose replicas differ as disputed.
    async fn seal_by_agreement(&self, mut blocks: Vec<Reachable>, backlog: &mut Backlog) {
        // The replicas of a disputed block also agree if the right one is lost.
        blocks
            .extract_if(.., |it| it.block.is_disputed)
            .for_each(|it| backlog.fail(it.block.id));
        let stated = join_all(blocks.iter().map(|it| self.statements(&it.block))).await;
        let mut agreed = Vec::new();
        let mut suspects = Vec::new();
        let mut disputed = Vec::new();
        for (Reachable { block, is_complete }, stated) in blocks.into_iter().zip(stated) {
            let differs = stated.values().len() > 1;
            let may_seal = is_complete && stated.is_complete && !backlog.walked.held.contains(&block.id);
            if may_seal && let Some(crc32c) = stated.only_content(&block) {
                agreed.push((block.id, crc32c));
                suspects.extend(differs.then_some(block));
                continue;
            }
            backlog.fail(block.id);
            // Ask twice, so that one damaged answer does not lock readers out.
            if differs && self.statements(&block).await == stated {
                disputed.push(block.id);
            }
        }
        if !self.record(&agreed, suspects).await {
            agreed.iter().for_each(|(block, _)| backlog.fail(*block));
        }
        if let Some(first) = disputed.first() {
            backlog.has_new_dispute |= self.dispute(&disputed).await;
            if self.differences.is_due() {
                log::error!(
                    "the replicas of block {first} differ: `minfs fsck` shows whether it stays disputed"
                );
            }
        }
    }

    async fn reports(&self) -> DataServerReports {
        self.neighbours
            .reports
            .send(GetDataServerReports)
            .await
            .unwrap_or_default()
    }

    /// Asks the DataServers of an unsealed block for their checksums, unless the MetaServers have its content.
    async fn statements(&self, block: &Block) -> Statements {
        if block.crc32c.is_some() {
            return Statements::default();
        }
        if block.content.is_empty() {
            return self.files.stated_checksums(block).await;
        }
        Statements {
            checksums: vec![(String::new(), crc32c::crc32c(&block.content))],
            is_complete: true,
            is_interrupted: false,
        }
    }

    /// Seals these blocks with these checksums, and has the wrong replicas of `suspects` set aside. Returns whether the
    /// blocks are sealed.
    async fn record(&self, blocks: &[(u64, u32)], suspects: Vec<Block>) -> bool {
        for blocks in blocks.chunks(SEALS) {
            if !matches!(self.proposer.propose(seal_op(blocks)).await, Ok(Ok(_))) {
                return false;
            }
        }
        if !suspects.is_empty() {
            let checksums = BTreeMap::from_iter(blocks.iter().copied());
            for mut block in suspects {
                block.crc32c = checksums.get(&block.id).copied();
                self.files.stated_checksums(&block).await;
            }
        }
        true
    }

    /// Marks these blocks as disputed. Returns whether that has succeeded.
    async fn dispute(&self, blocks: &[u64]) -> bool {
        for blocks in blocks.chunks(SEALS) {
            let blocks = blocks.iter().copied().map(BlockId).collect();
            if !matches!(
                self.proposer.propose(UpkeepOp::DisputeBlocks { blocks }).await,
                Ok(Ok(_))
            ) {
                return false;
            }
        }
        true
    }

    /// Reads back the copies that old DataServers have made. One that cannot be read stays unchecked, and is tried
    /// again.
    async fn read_back_regularly(&self) {
        loop {
            sleep(INTERVAL).await;
            let copies = self
                .neighbours
                .unchecked
                .send(GetUncheckedCopies)
                .await
                .unwrap_or_default();
            for copies in copies.chunks(READ_BACKS) {
                let checks = copies.iter().map(async |&replica| {
                    let is_right = match self
                        .state
                        .read(|view| copy_to_check(view, &self.tickets, replica))
                        .ok()?
                    {
                        Some((addr, block)) => {
                            self.files.stored_checksum(&addr, &block).await.ok()?
                                == (block.size, block.crc32c?)
                        }
                        // The block has become garbage, which is deleted anyway.
                        None => true,
                    };
                    self.neighbours
                        .checked
                        .send(CopyChecked { replica, is_right })
                        .await
                        .ok()
                });
                join_all(checks).await;
            }
        }
    }
}
