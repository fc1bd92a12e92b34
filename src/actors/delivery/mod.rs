//! *Delivery* copies the content of small files from the MetaServers to DataServers. Such content is first stored
//! inline in the state; see [`minfs_state::domain::content::inline`].
//!
//! Every node runs a [`DeliveryActor`], but only the leader does any work. It delivers many blocks at a
//! time, so that they share calls, flushes and one Raft log entry.
//!
//! Invariant: a delivery is recorded only after enough DataServers have flushed the block. If the leader's term ends
//! before that, the next leader delivers the block again, which is harmless.

use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Recipient};
use bytes::Bytes;
use futures::future::join_all;
use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_daemon::observability::logging::LogThrottle;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use minfs_security::callers::tickets::{Operation, TicketOffice};
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::content::inline::KEPT_BYTES;
use minfs_state::domain::state::{BlockRun, DataServer, ServerMode, ServerStatus, Storage};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{StateReader, StorageError};
use rand::seq::IndexedRandom;

use crate::gateway::Locator;
use crate::leader_work::LeaderWork;
use crate::proposer::Proposer;
use crate::raft_node::messages::{LeadershipChanged, Propose};

#[cfg(test)]
mod tests;

/// The pause between two deliveries. All files that are written during the pause are delivered together.
const INTERVAL: Duration = Duration::from_millis(100);

/// The longer pause after a delivery of at least [`BUSY`] blocks. Each delivery delays writing clients, so deliveries
/// are rarer under load.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
const BUSY: usize = 16;

/// The pause after a delivery that failed for some blocks.
const PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of bytes in one delivery. `MAX_RECORDS` limits the number of blocks.
const MAX_BYTES: usize = 2 << 20;
const MAX_RECORDS: usize = 1024;

/// A DataServer that does not answer within this time counts as failed. The limit is short because the whole batch
/// waits for it.
const STALL: Duration = Duration::from_secs(3);

/// The handles and settings that a delivery needs.
struct Deliveries {
    state: StateReader,
    tickets: TicketOffice,
    files: Files,
    proposer: Proposer,
    /// How many bytes of inline content the MetaServers keep. Above this limit, the oldest delivered content is
    /// dropped.
    kept_bytes: u64,
    failures: LogThrottle,
}

/// A block that only the MetaServers have.
struct Undelivered {
    run: BlockRun,
    /// The block, with the addresses of the DataServers that must receive it.
    block: Block,
    content: Bytes,
}

/// The leader's progress through the blocks whose inline content it must deliver to DataServers.
#[derive(Default)]
struct DeliveryPosition {
    /// The next block to look at.
    next: BlockId,
    /// The first block whose delivery failed. It is retried after all later blocks have been attempted.
    failed: Option<BlockId>,
}

/// The inline content that one delivery handles.
#[derive(Default)]
struct Batch {
    undelivered: Vec<Undelivered>,
    /// The oldest blocks, whose inline content can be dropped because DataServers already store it.
    dropped: Vec<BlockId>,
    /// Where the next batch begins.
    next: BlockId,
    /// Whether more content follows that did not fit into this batch.
    more: bool,
}

/// The actor that delivers inline content to DataServers while this node leads. It must be subscribed to
/// [`LeadershipChanged`].
pub struct DeliveryActor {
    deliveries: Rc<Deliveries>,
    work: LeaderWork,
}

impl DeliveryActor {
    /// Creates the actor, which does not know a leader yet. It reaches the DataServers with the settings of `client`.
    pub fn new(
        state: StateReader,
        tickets: TicketOffice,
        client: Client,
        raft_node: Recipient<Propose>,
    ) -> Self {
        let options = TransferOptions {
            jobs: MAX_RECORDS,
            stall: STALL,
            pause: INTERVAL,
            ..TransferOptions::default()
        };
        let deliveries = Deliveries {
            state,
            tickets,
            files: Files::new(client, options),
            proposer: Proposer::new(raft_node),
            kept_bytes: KEPT_BYTES,
            failures: LogThrottle::default(),
        };
        DeliveryActor {
            deliveries: Rc::new(deliveries),
            work: LeaderWork::new(),
        }
    }
}

impl Actor for DeliveryActor {
    type Context = Context<Self>;
}

impl Handler<LeadershipChanged> for DeliveryActor {
    type Result = ();

    fn handle(&mut self, change: LeadershipChanged, ctx: &mut Context<Self>) {
        self.work.follow(change, ctx, self.deliveries.clone().run());
    }
}

impl Deliveries {
    /// Delivers batch after batch, beginning at the first block. It ends only when it is cancelled.
    async fn run(self: Rc<Self>) {
        let mut position = DeliveryPosition::default();
        loop {
            let pause = match self.next(&mut position).await {
                Ok(pause) => pause,
                Err(error) => {
                    log::error!("contents cannot be read to give them to DataServers: {error}");
                    PAUSE
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Delivers the next batch. Returns how long to wait before the following batch.
    async fn next(&self, position: &mut DeliveryPosition) -> Result<Duration, StorageError> {
        let Batch {
            undelivered,
            dropped,
            next,
            more,
        } = self.state.read(|view| self.batch(view, position.next))?;
        let stored = join_all(undelivered.iter().map(async |waiting| {
            let Undelivered { run, block, content } = waiting;
            // The file's replication factor may exceed the number of planned DataServers. FSCK creates the remaining
            // replicas later.
            let replicas = run.replication.min(run.servers.len() as u32);
            let stored = self.files.store(block, replicas, content.clone()).await;
            stored.map(drop).map_err(|error| (run, error))
        }));
        let mut delivered = Vec::new();
        let mut failed = Vec::new();
        for (waiting, stored) in undelivered.iter().zip(stored.await) {
            match stored {
                Ok(()) => delivered.push(waiting.run.first),
                Err(failure) => failed.push(failure),
            }
        }
        if !delivered.is_empty() || !dropped.is_empty() {
            let recorded = self
                .proposer
                .propose(UpkeepOp::RecordDelivery { delivered, dropped });
            if let Err(error) = recorded.await {
                log::debug!("a delivery is not recorded: {error}");
                return Ok(PAUSE);
            }
        }
        position.next = next;
        if let Some((first, error)) = failed.first() {
            position.failed.get_or_insert(first.first);
            if self.failures.is_due() {
                let count = failed.len();
                log::warn!(
                    "DataServers do not take {count} small files, which the MetaServers keep: {error}"
                );
            }
        }
        for (run, _) in &failed {
            self.move_elsewhere(run).await?;
        }
        if more {
            return Ok(Duration::ZERO);
        }
        match position.failed.take() {
            Some(first) => {
                position.next = first;
                Ok(PAUSE)
            }
            None if undelivered.len() >= BUSY => Ok(BUSY_INTERVAL),
            None => Ok(INTERVAL),
        }
    }

    /// Reads the next batch of inline content to deliver, starting at the block number `position`.
    fn batch(&self, view: &StateView<'_>, position: BlockId) -> Result<Batch, StorageError> {
        let mut batch = Batch {
            next: position,
            dropped: too_many(view, position, self.kept_bytes)?,
            ..Batch::default()
        };
        let mut contents = view.contents_from(position)?.peekable();
        if contents.peek().is_none() {
            return Ok(batch);
        }
        let healthy: Vec<String> = view
            .servers()?
            .into_iter()
            .filter(|server| server.status == ServerStatus::Healthy)
            .map(|server| server.addr)
            .collect();
        let mut locator =
            Locator::new(view).with_tickets(&self.tickets, &[Operation::Read, Operation::Write]);
        let mut checksums = ChecksumReader::default();
        let mut bytes = 0;
        for (records, item) in contents.enumerate() {
            let (number, content) = item?;
            if records >= MAX_RECORDS || bytes + content.len() > MAX_BYTES {
                batch.more = true;
                break;
            }
            batch.next = BlockId(number.0 + 1);
            let Some(used) = view.run(number)?.filter(|used| used.storage() == Storage::Inline) else {
                continue;
            };
            bytes += content.len();
            let mut located = locator.block(&used, number)?;
            // Do not wait for DataServers that are known to be unhealthy, provided that at least two healthy ones
            // remain.
            let (present, away): (Vec<_>, Vec<_>) = located
                .locations
                .into_iter()
                .partition(|addr| healthy.contains(addr));
            located.locations = if present.len() > 1 {
                present
            } else {
                [present, away].concat()
            };
            batch.undelivered.push(Undelivered {
                run: used.run,
                block: Block {
                    id: located.block_id,
                    locations: located.locations,
                    size: content.len() as u64,
                    ticket: located.ticket,
                    old_locations: located.old_locations,
                    crc32c: checksums.of(view, number)?,
                    ..Block::default()
                },
                content: Bytes::copy_from_slice(content),
            });
        }
        Ok(batch)
    }

    /// Replaces one of the DataServers that were planned for a block, because too few of them accepted it.
    async fn move_elsewhere(&self, run: &BlockRun) -> Result<(), StorageError> {
        let block = run.first;
        let found = self.state.read(|view| {
            let servers = view.servers()?;
            let placed = replicas_of(view, run, block)?;
            let takes_blocks = |server: &&DataServer| {
                let is_present = server.status == ServerStatus::Healthy && server.mode == ServerMode::Normal;
                is_present && server.own_from.is_some_and(|from| from <= block)
            };
            let (old, new): (Vec<_>, Vec<_>) =
                servers.iter().partition(|server| placed.contains(&server.server));
            let new: Vec<_> = new.into_iter().filter(takes_blocks).collect();
            // Prefer to replace a DataServer that is unavailable. Otherwise pick one at random, since any of them may
            // have a full disk.
            let away = old.iter().find(|server| !takes_blocks(server));
            let from = away.or_else(|| old.choose(&mut rand::rng()));
            Ok(from
                .zip(new.choose(&mut rand::rng()))
                .map(|(from, to)| (from.server, to.server)))
        })?;
        if let Some((from, to)) = found {
            let moved = self.proposer.propose(UpkeepOp::MoveReplica { block, from, to });
            if let Err(error) = moved.await {
                log::debug!("block {block} does not get another DataServer: {error}");
            }
        }
        Ok(())
    }
}

/// Returns the oldest blocks before `position` whose inline content must be dropped to bring the total down to `kept`
/// bytes.
fn too_many(view: &StateView<'_>, position: BlockId, kept: u64) -> Result<Vec<BlockId>, StorageError> {
    /// LMDB stores larger values in whole pages.
    const PAGE: u64 = 4096;
    let mut excess = view.content_bytes()?.saturating_sub(kept);
    let mut oldest = Vec::new();
    if excess > 0 {
        for item in view.contents_from(BlockId(0))?.take(MAX_RECORDS) {
            let (block, content) = item?;
            if excess == 0 || block >= position {
                break;
            }
            let bytes = content.len() as u64;
            excess = excess.saturating_sub(if bytes < PAGE / 2 {
                bytes
            } else {
                bytes.next_multiple_of(PAGE)
            });
            oldest.push(block);
        }
    }
    Ok(oldest)
}
