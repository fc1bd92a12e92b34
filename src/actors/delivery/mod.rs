//! Gives DataServers the contents of small files that only the MetaServers have, see [`minfs_state::domain::content::inline`].
//!
//! The leader does this in the background, many blocks at a time: they share calls, flushes and a log entry.
//!
//! Invariant: a delivery is recorded after enough DataServers have flushed the block. If the leader dies before, the next one
//! delivers again, which changes nothing.

use std::time::Duration;

use actix::Recipient;
use bytes::Bytes;
use futures::future::join_all;
use minfs_client::files::{Files, TransferOptions};
use minfs_client::{Client, Options, Source};
use minfs_daemon::logging::LogThrottle;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use minfs_security::Tls;
use minfs_security::tickets::{Operation, TicketOffice};
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::content::inline::KEPT_BYTES;
use minfs_state::domain::state::{BlockRun, DataServer, ServerMode, ServerStatus, Storage};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{StateReader, StorageError};
use rand::seq::IndexedRandom;
use tokio::sync::watch;

use crate::gateway::Locator;
use crate::proposer::Proposer;
use crate::raft_node::messages::{LeadershipChanged, Propose};

#[cfg(test)]
mod tests;

/// The time between two deliveries. Files that are written meanwhile share the next one.
const INTERVAL: Duration = Duration::from_millis(100);

/// The same after a delivery of at least [`BUSY`] blocks. Each delivery delays the clients that write.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
const BUSY: usize = 16;

/// The pause after a delivery that failed for some blocks.
const PAUSE: Duration = Duration::from_secs(1);

/// The most bytes and the most records of one delivery.
const MAX_BYTES: usize = 2 << 20;
const MAX_RECORDS: usize = 1024;

/// A DataServer that does not answer for this time has failed. Others wait for the same delivery.
const STALL: Duration = Duration::from_secs(3);

/// What a delivery needs.
struct Deliveries {
    state: StateReader,
    tickets: TicketOffice,
    files: Files,
    proposer: Proposer,
    /// Contents beyond so many bytes are dropped.
    kept_bytes: u64,
    failures: LogThrottle,
}

/// A block that only the MetaServers have.
struct Undelivered {
    run: BlockRun,
    /// With the DataServers that get it.
    block: Block,
    content: Bytes,
}

/// How far the deliveries have come.
#[derive(Default)]
struct Position {
    /// The next block to look at.
    next: BlockId,
    /// The first block that DataServers did not take. It is tried again when all later ones had their turn.
    failed: Option<BlockId>,
}

/// The next records of contents.
#[derive(Default)]
struct Batch {
    undelivered: Vec<Undelivered>,
    /// DataServers have these, and there are newer ones.
    dropped: Vec<BlockId>,
    /// Where the next batch begins.
    next: BlockId,
    /// Whether there is more.
    more: bool,
}

/// Delivers while this node leads. Ends when the node stops. `server`: where this node serves clients, `host:port`.
///
/// # Errors
/// `server` is no address.
pub async fn deliver(
    state: StateReader,
    tickets: TicketOffice,
    (tls, server): (Tls, String),
    propose: Recipient<Propose>,
    leadership: watch::Receiver<LeadershipChanged>,
) -> Result<(), minfs_client::Error> {
    let options = Options {
        tls,
        ..Options::default()
    };
    let client = Client::connect(Source::servers(&server)?, options).await?;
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
        proposer: Proposer::new(propose),
        kept_bytes: KEPT_BYTES,
        failures: LogThrottle::default(),
    };
    deliveries.run(leadership).await;
    Ok(())
}

impl Deliveries {
    async fn run(self, mut leadership: watch::Receiver<LeadershipChanged>) {
        while leadership.wait_for(LeadershipChanged::is_leader).await.is_ok() {
            let mut position = Position::default();
            while leadership.borrow().is_leader() {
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
    }

    /// Makes the next delivery. Returns the time until the next one.
    async fn next(&self, position: &mut Position) -> Result<Duration, StorageError> {
        let Batch {
            undelivered,
            dropped,
            next,
            more,
        } = self.state.read(|view| self.batch(view, position.next))?;
        let stored = join_all(undelivered.iter().map(async |waiting| {
            let Undelivered { run, block, content } = waiting;
            // The factor of the file may be above that of the plan. FSCK makes the other replicas.
            let replicas = run.replication.min(run.servers.len() as u32);
            let stored = self.files.store(block, replicas, content.clone()).await;
            stored.map(drop).map_err(|error| (run, error))
        }));
        let (mut delivered, mut failed) = (Vec::new(), Vec::new());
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

    /// Reads the contents from `position` on.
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
            // Nobody should wait for a server that is known to be away, if there are others.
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
                    ..Block::default()
                },
                content: Bytes::copy_from_slice(content),
            });
        }
        Ok(batch)
    }

    /// Places a block on another DataServer, because too few of its own store it.
    async fn move_elsewhere(&self, run: &BlockRun) -> Result<(), StorageError> {
        let block = run.first;
        let found = self.state.read(|view| {
            let (servers, placed) = (view.servers()?, replicas_of(view, run, block)?);
            let takes_blocks = |server: &&DataServer| {
                let is_present = server.status == ServerStatus::Healthy && server.mode == ServerMode::Normal;
                is_present && server.own_from.is_some_and(|from| from <= block)
            };
            let (old, new): (Vec<_>, Vec<_>) =
                servers.iter().partition(|server| placed.contains(&server.server));
            let new: Vec<_> = new.into_iter().filter(takes_blocks).collect();
            // One that is away, or else any: the disk of one may be full.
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

/// The oldest contents before `position`, as many as are beyond `kept` bytes.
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
