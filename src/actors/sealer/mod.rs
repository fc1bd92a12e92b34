//! The *sealer* records the checksums of blocks whose writers sent none: blocks of old clients, and of earlier releases.
//! It also reads back the copies that old DataServers make.
//!
//! Every node runs [`seal`] as a background task, but only the leader does any work. A new leader looks at all blocks
//! once, and from then on only at new blocks and at those that it could not seal.
//!
//! Invariant: the checksum of a block's file decides, if it has one (`files`). Otherwise a block is sealed only if every
//! one of its replicas or shards states the same checksum. Nothing is concluded from a majority.

mod files;
mod search;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use actix::Recipient;
use futures::future::join_all;
use minfs_client::files::{Files, TransferError, TransferOptions, Witnesses};
use minfs_client::{Client, Options, Source};
use minfs_daemon::logging::LogThrottle;
use minfs_proto::v1::{Block, BlockChecksums};
use minfs_security::Tls;
use minfs_security::tickets::TicketOffice;
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::formats::WITH_BLOCK_CHECKSUMS;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::search::{Found, copy_to_check, search};
use crate::data_servers::messages::{CopyChecked, GetUncheckedCopies};
use crate::proposer::Proposer;
use crate::raft_node::messages::{LeadershipChanged, Propose};

/// How often the leader looks for new blocks and copies.
const INTERVAL: Duration = Duration::from_secs(1);

/// The longest pause before the blocks that could not be sealed are tried again.
const MAX_PAUSE: Duration = Duration::from_secs(300);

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
    /// The DataServer registry, which knows the copies that must be read back.
    pub unchecked: Recipient<GetUncheckedCopies>,
    /// The DataServer registry, which counts or deletes such a copy.
    pub checked: Recipient<CopyChecked>,
}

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
    /// walk over all files is worth its cost only for older ones.
    first_new: u64,
    /// Whether this is the first round. Later ones do not walk for blocks whose DataServers cannot be asked.
    is_first_round: bool,
    /// The result of [`Sealer::seal_files`], once it has run in the current round.
    held: Option<BTreeSet<u64>>,
}

impl Backlog {
    fn fail(&mut self, block: u64) {
        let failed = self.failed.get_or_insert(block..block + 1);
        *failed = failed.start.min(block)..failed.end.max(block + 1);
    }
}

/// Seals blocks whenever this node is the leader. Returns when the node stops. `server` is the `host:port` at which this
/// node serves clients.
///
/// # Errors
/// Fails if `server` is not a valid address.
pub async fn seal(
    state: StateReader,
    tickets: TicketOffice,
    tls: Tls,
    server: String,
    neighbours: SealerNeighbours,
    mut leadership: watch::Receiver<LeadershipChanged>,
) -> Result<(), minfs_client::Error> {
    let client = Client::connect(
        Source::servers(&server)?,
        Options {
            tls,
            ..Options::default()
        },
    )
    .await?;
    let sealer = Sealer {
        state,
        tickets,
        files: Files::new(
            client,
            TransferOptions {
                stall: STALL,
                ..TransferOptions::default()
            },
        ),
        proposer: Proposer::new(neighbours.propose.clone()),
        neighbours,
        differences: LogThrottle::default(),
    };
    while leadership.wait_for(LeadershipChanged::is_leader).await.is_ok() {
        tokio::select! {
            () = sealer.seal_regularly() => {}
            () = sealer.read_back_regularly() => {}
            _ = leadership.wait_for(|change| !change.is_leader()) => {}
        }
    }
    Ok(())
}

impl Sealer {
    async fn seal_regularly(&self) {
        let mut backlog = Backlog::default();
        let (mut pause, mut retry_at) = (INTERVAL, Instant::now());
        loop {
            sleep(INTERVAL).await;
            let counters = self.state.read(|view| view.counters());
            let Some(counters) = counters
                .ok()
                .filter(|counters| counters.format >= WITH_BLOCK_CHECKSUMS)
            else {
                continue;
            };
            backlog.is_first_round = backlog.next == 0;
            if backlog.is_first_round {
                backlog.first_new = counters.next_block;
            }
            backlog.held = None;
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
                pause = if backlog.failed.is_some() {
                    MAX_PAUSE.min(2 * pause)
                } else {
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
            let began = Instant::now();
            let from = blocks.start;
            let Found {
                mut unsealed,
                open,
                out_of_reach,
            } = self.state.read(|view| search(view, &self.tickets, &mut blocks))?;
            let mut ids = unsealed
                .iter()
                .map(|block| block.id)
                .chain(out_of_reach.iter().copied().filter(|_| backlog.is_first_round));
            if backlog.held.is_none() && ids.any(|id| id < backlog.first_new) {
                backlog.held = Some(self.seal_files().await?);
                blocks.start = from;
                continue;
            }
            let is_held =
                |block: &mut Block| backlog.held.as_ref().is_some_and(|held| held.contains(&block.id));
            let held = Vec::from_iter(unsealed.extract_if(.., is_held));
            held.iter().for_each(|block| backlog.fail(block.id));
            backlog.open.extend(open);
            out_of_reach.into_iter().for_each(|block| backlog.fail(block));
            let agreed = join_all(unsealed.iter().map(|block| self.agreed_checksum(block))).await;
            let mut checksums = Vec::new();
            for (block, agreed) in unsealed.iter().zip(agreed) {
                match agreed {
                    Some(crc32c) => checksums.push((block.id, crc32c)),
                    None => backlog.fail(block.id),
                }
            }
            if !self.record(&checksums).await {
                unsealed.iter().for_each(|block| backlog.fail(block.id));
            }
            if !blocks.is_empty() {
                sleep(THROTTLE * began.elapsed()).await;
            }
        }
        Ok(())
    }

    /// Seals these blocks with these checksums. Returns whether that has succeeded.
    async fn record(&self, blocks: &[(u64, u32)]) -> bool {
        for blocks in blocks.chunks(SEALS) {
            let list = |&(first_block, crc32c)| BlockChecksums {
                first_block,
                crc32c: vec![crc32c],
                guard: None,
            };
            let checksums = blocks.iter().map(list).collect();
            if !matches!(
                self.proposer.propose(UpkeepOp::SealBlocks { checksums }).await,
                Ok(Ok(_))
            ) {
                return false;
            }
        }
        true
    }

    async fn agreed_checksum(&self, block: &Block) -> Option<u32> {
        if !block.content.is_empty() {
            return Some(crc32c::crc32c(&block.content));
        }
        let agreed = self.files.agreed_checksum(block, Witnesses::All).await;
        match &agreed {
            Err(TransferError::Damaged(why)) if self.differences.is_due() => log::error!("{why}"),
            Err(error) => log::debug!("a block is not sealed yet: {error}"),
            Ok(_) => {}
        }
        agreed.ok()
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
