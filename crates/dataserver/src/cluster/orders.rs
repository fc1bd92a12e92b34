//! Executes the leader's orders in the background. An order copies a block or shard from another DataServer, computes
//! one from the block's other replicas or shards, or deletes one.
//!
//! The heartbeat task adds orders ([`Orders::enqueue`]), and worker tasks execute them. The leader repeats an order
//! until a block report shows its result, so it is safe to drop an order or to let it fail.
//!
//! Invariants:
//!
//! - A repeated order is not queued a second time while the first is waiting or running.
//! - At most one order runs for each block, and the newest order for a block wins.
//! - At most [`MAX_WAITING`] blocks have pending orders.
//! - A replica or shard of a sealed block that files use is deleted only if enough others match the writer's checksum.
//!   The leader's plan rests on block reports, which cannot show that a replica is wrong.
//! - A replica or shard of an unsealed block is kept while it differs from the others, because it may be the right one.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use minfs_client::files::Delivery;
use minfs_daemon::observability::logging::LogThrottle;
use minfs_daemon::observability::metrics::Labeled;
use minfs_daemon::observability::metrics::prometheus_client::metrics::counter::Counter;
use minfs_daemon::observability::metrics::prometheus_client::registry::Registry;
use minfs_proto::admin::block_size::State;
use minfs_proto::dfs::Command;
use minfs_proto::dfs::command::Action;
use minfs_proto::ids::BlockId;
use minfs_security::callers::tickets::{Operation, TicketKeys};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tonic::{Code, Status};

use crate::access::block_states::BlockStates;
use crate::block_store::{BlockStore, Checksums};
use crate::serving::service::Service;
use crate::status::blocking;
use crate::transfers::assembler::{Assembled, Assembler};
use crate::transfers::fetch::{self, Wanted};
use crate::transfers::peers::Peers;
use crate::upkeep::checker::Checker;

/// The maximum number of blocks with pending copy or delete orders. Further orders are dropped, and the leader repeats
/// them later.
const MAX_WAITING: usize = 10_000;

/// The number of worker tasks that delete blocks.
const DELETE_WORKERS: usize = 2;
/// The maximum number of blocks that a worker deletes in one batch. The small blocks of a batch share one flush.
const MAX_DELETES: usize = 256;

/// How many of the blocks in one batch are checked at once before they are deleted.
const CHECKS: usize = 16;

/// The leader's instruction to copy, rebuild or delete one block.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Order {
    /// Copy the block from the DataServer at this address, presenting this ticket.
    CopyFrom(String, Bytes),
    /// Compute this shard or replica from the block's existing replicas or shards.
    Rebuild {
        /// The ticket with which to ask a MetaServer where the block's data is.
        ticket: Bytes,
        /// Additional shards of the same block to compute and send to other DataServers.
        others: Vec<Delivery>,
        /// Whether this rebuild has already been delayed by the [rate limit](crate::transfers::conversion_pace) for conversions.
        has_waited: bool,
    },
    /// Delete the block. The ticket lets this DataServer ask where the other replicas are.
    Delete(Bytes),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Copy,
    Delete,
}

impl Order {
    fn kind(&self) -> Kind {
        match self {
            Order::CopyFrom(..) | Order::Rebuild { .. } => Kind::Copy,
            Order::Delete(_) => Kind::Delete,
        }
    }
}

/// The result of a copy or delete order that did not fail: `None` if it is finished, or a delay and the order to run
/// after that delay.
type Postponed = Option<(Duration, Order)>;

/// The running and the waiting copy or delete order for one block.
#[derive(Debug, Default)]
struct Pending {
    running: Option<Kind>,
    /// The waiting order for this block. It can start once no other order for the block is running.
    next: Option<Order>,
}

/// All copy and delete orders from the leader that are waiting or running.
#[derive(Debug, Default)]
struct OrderQueue {
    pending: HashMap<u64, Pending>,
    /// The ids of the blocks that wait to be copied, oldest first. An entry is skipped if a newer order for its block
    /// has replaced it.
    copies: VecDeque<u64>,
    deletes: VecDeque<u64>,
}

impl OrderQueue {
    /// Queues a copy or delete order for `block`. Returns `false` if the queue is full.
    fn add(&mut self, block: BlockId, order: Order) -> bool {
        let kind = order.kind();
        let full = self.pending.len() >= MAX_WAITING || self.queue(kind).len() >= 2 * MAX_WAITING;
        if full && !self.pending.contains_key(&block.0) {
            return false;
        }
        let pending = self.pending.entry(block.0).or_default();
        let waiting = pending.next.as_ref().map(Order::kind);
        if waiting == Some(kind) || (waiting.is_none() && pending.running == Some(kind)) {
            return true;
        }
        if pending.running == Some(kind) {
            // The new order matches the running one, so drop the waiting order, which would undo it.
            pending.next = None;
            return true;
        }
        pending.next = Some(order);
        if pending.running.is_none() {
            self.queue(kind).push_back(block.0);
        }
        true
    }

    /// Takes the next waiting copy order or delete order, depending on `kind`, and marks it as running.
    fn start(&mut self, kind: Kind) -> Option<(BlockId, Order)> {
        while let Some(block) = self.queue(kind).pop_front() {
            let Some(pending) = self.pending.get_mut(&block) else {
                continue;
            };
            if pending.running.is_none()
                && let Some(order) = pending.next.take_if(|order| order.kind() == kind)
            {
                pending.running = Some(kind);
                return Some((BlockId(block), order));
            }
        }
        None
    }

    /// Marks the running copy or delete order for `block` as finished, and queues the block's next order, if any.
    fn end(&mut self, block: BlockId) {
        let Some(pending) = self.pending.get_mut(&block.0) else {
            return;
        };
        pending.running = None;
        match pending.next.as_ref().map(Order::kind) {
            Some(kind) => self.queue(kind).push_back(block.0),
            None => {
                self.pending.remove(&block.0);
            }
        }
    }

    fn queue(&mut self, kind: Kind) -> &mut VecDeque<u64> {
        match kind {
            Kind::Copy => &mut self.copies,
            Kind::Delete => &mut self.deletes,
        }
    }
}

/// A handle to the queue of the leader's copy and delete orders. Clones share the same queue.
#[derive(Clone)]
pub(crate) struct Orders {
    shared: Arc<Shared>,
}

struct Shared {
    store: BlockStore,
    peers: Peers,
    assembler: Assembler,
    /// Limits concurrent copies. The `CopyBlock` RPC uses the same permits.
    copies: Arc<Semaphore>,
    checker: Checker,
    states: BlockStates,
    tickets: TicketKeys,
    queue: Mutex<OrderQueue>,
    wake: [Notify; 2],
    copied: Results,
    deleted: Results,
    log: LogThrottle,
}

/// The counts of completed and failed orders of one kind (copy or delete), for the metrics.
#[derive(Debug, Default)]
struct Results {
    done: Counter,
    failed: Counter,
}

impl Orders {
    /// Starts the worker tasks in `tasks`, with `workers` concurrent copies.
    pub fn start(service: &Service, workers: usize, tickets: TicketKeys, tasks: &mut JoinSet<()>) -> Orders {
        let shared = Arc::new(Shared {
            store: service.store.clone(),
            peers: service.peers.clone(),
            assembler: service.assembler.clone(),
            checker: service.checker.clone(),
            states: service.guard.states.clone(),
            copies: service.copies.clone(),
            tickets,
            queue: Mutex::default(),
            wake: Default::default(),
            copied: Results::default(),
            deleted: Results::default(),
            log: LogThrottle::default(),
        });
        for _ in 0..workers {
            tasks.spawn(shared.clone().run_worker(Kind::Copy));
        }
        for _ in 0..DELETE_WORKERS {
            tasks.spawn(shared.clone().run_worker(Kind::Delete));
        }
        Orders { shared }
    }

    /// Registers the metric `minfs_orders_total`.
    pub fn register(&self, registry: &mut Registry) {
        let copied = &self.shared.copied;
        let deleted = &self.shared.deleted;
        let counts = [
            ("copy", "done", &copied.done),
            ("copy", "failed", &copied.failed),
            ("delete", "done", &deleted.done),
            ("delete", "failed", &deleted.failed),
        ];
        let counts = counts.map(|(order, result, count)| {
            let labels = vec![("order", order.to_owned()), ("result", result.to_owned())];
            (labels, count.clone())
        });
        let counts: Labeled<_> = counts.into_iter().collect();
        registry.register(
            "orders",
            "Block copies and deletes that the leader ordered, by their result",
            counts,
        );
    }

    /// Returns the blocks whose deletion is queued or running. Reports must omit them. Otherwise the leader could
    /// delete a block's shards while trusting a replica that is about to disappear, or the reverse.
    pub fn doomed(&self) -> BTreeSet<u64> {
        let queue = self.shared.queue();
        let is_doomed =
            |it: &Pending| it.running == Some(Kind::Delete) || matches!(it.next, Some(Order::Delete(_)));
        queue
            .pending
            .iter()
            .filter(|(_, it)| is_doomed(it))
            .map(|(block, _)| *block)
            .collect()
    }

    /// Queues the copy and delete orders from a heartbeat response. `deliveries` lists additional shards to compute and
    /// send to other DataServers.
    pub fn enqueue(&self, commands: Vec<Command>, deliveries: &[Command]) {
        let mut dropped = 0;
        let mut of_blocks = HashMap::<_, Vec<_>>::new();
        for Command {
            block_id,
            targets,
            ticket,
            ..
        } in deliveries
        {
            let shard = BlockId(*block_id);
            let delivery = |addr: &String| Delivery {
                shard,
                addr: addr.clone(),
                ticket: ticket.clone(),
            };
            of_blocks
                .entry(shard.whole())
                .or_default()
                .extend(targets.first().map(delivery));
        }
        for command in commands {
            match read(&command, &self.shared.tickets) {
                Ok((block, mut order)) => {
                    if let Order::Rebuild { others, .. } = &mut order {
                        *others = of_blocks.remove(&block.whole()).unwrap_or_default();
                    }
                    dropped += usize::from(!self.shared.add(block, order));
                }
                Err(what) => log::warn!("ignored an invalid order of the leader: {what}"),
            }
        }
        if dropped > 0 {
            log::debug!("dropped {dropped} orders: {MAX_WAITING} blocks have orders already");
        }
    }
}

fn read(command: &Command, tickets: &TicketKeys) -> Result<(BlockId, Order), String> {
    let block = command.block_id;
    if !BlockId(block).is_valid() {
        return Err(format!("not a block id: {block}"));
    }
    let (order, operation) = match Action::try_from(command.action) {
        Ok(Action::DeleteBlock) => (Order::Delete(command.ticket.clone()), Operation::Delete),
        Ok(Action::CopyBlock) => match command.targets.first() {
            Some(source) => (
                Order::CopyFrom(source.clone(), command.ticket.clone()),
                Operation::Write,
            ),
            None => (
                Order::Rebuild {
                    ticket: command.ticket.clone(),
                    others: Vec::new(),
                    has_waited: false,
                },
                Operation::Write,
            ),
        },
        Err(_) => return Err(format!("action {} is unknown", command.action)),
    };
    let permitted = tickets.check(&command.ticket, operation, BlockId(block).whole().0);
    permitted.map_err(|status| status.message().to_owned())?;
    Ok((BlockId(block), order))
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, OrderQueue> {
        // A panic cannot leave the queue in an inconsistent state.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a copy or delete order, and wakes a worker. Returns `false` if the queue is full.
    fn add(&self, block: BlockId, order: Order) -> bool {
        let kind = order.kind();
        let is_added = self.queue().add(block, order);
        self.wake(kind).notify_one();
        is_added
    }

    /// Queues a postponed conversion again after `delay`. The wait occupies no worker, so repairs can run in the
    /// meantime.
    fn add_later(self: &Arc<Self>, delay: Duration, block: BlockId, order: Order) {
        let shared = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            shared.upgrade().map(|shared| shared.add(block, order))
        });
    }

    fn wake(&self, kind: Kind) -> &Notify {
        match kind {
            Kind::Copy => &self.wake[0],
            Kind::Delete => &self.wake[1],
        }
    }

    /// Executes the leader's orders of one `kind` in a loop. Copies run one at a time, and deletions run in batches.
    async fn run_worker(self: Arc<Self>, kind: Kind) {
        let (most, results) = match kind {
            Kind::Copy => (1, &self.copied),
            Kind::Delete => (MAX_DELETES, &self.deleted),
        };
        loop {
            let started: Vec<_> = {
                let mut queue = self.queue();
                std::iter::from_fn(|| queue.start(kind)).take(most).collect()
            };
            if started.is_empty() {
                self.wake(kind).notified().await;
                continue;
            }
            // Wake the next worker, because there may be more orders and one notification wakes one worker.
            self.wake(kind).notify_one();
            for ((block, _), result) in started.iter().zip(self.execute(&started).await) {
                self.queue().end(*block);
                match result {
                    Ok(None) => drop(results.done.inc()),
                    Ok(Some((delay, order))) => self.add_later(delay, *block, order),
                    Err(status) => {
                        let is_loud = status.code() == Code::DataLoss && self.log.is_due();
                        let level = if is_loud {
                            log::Level::Error
                        } else {
                            log::Level::Debug
                        };
                        log::log!(
                            level,
                            "an order of the leader failed and will be repeated: {}",
                            status.message()
                        );
                        results.failed.inc();
                    }
                }
            }
            // Wake both kinds of workers, because newer orders for the same blocks can start once these have finished.
            self.wake(Kind::Copy).notify_one();
            self.wake(Kind::Delete).notify_one();
        }
    }

    /// Executes a batch that contains either only copy orders or only delete orders. Returns one result for each
    /// element of `orders`, in the same sequence.
    async fn execute(&self, orders: &[(BlockId, Order)]) -> Vec<Result<Postponed, Status>> {
        let mut results = Vec::new();
        let mut deletes = Vec::new();
        for (block, order) in orders {
            match order {
                Order::CopyFrom(source, ticket) => {
                    let wanted = Wanted {
                        number: *block,
                        source,
                        ticket: ticket.clone(),
                    };
                    results.push(self.copy(wanted).await.map(|()| None));
                }
                Order::Rebuild {
                    ticket,
                    others,
                    has_waited,
                } => {
                    results.push(
                        self.rebuild(*block, ticket.clone(), others.clone(), *has_waited)
                            .await,
                    );
                }
                Order::Delete(ticket) => deletes.push((*block, ticket.clone())),
            }
        }
        if !deletes.is_empty() {
            results.extend(
                self.delete(deletes)
                    .await
                    .into_iter()
                    .map(|result| result.map(|()| None)),
            );
        }
        results
    }

    /// Deletes the blocks that the cluster can do without. Returns one result for each, in order.
    async fn delete(&self, orders: Vec<(BlockId, Bytes)>) -> Vec<Result<(), Status>> {
        let blocks = Vec::from_iter(orders.iter().map(|(block, _)| *block));
        let Some(records) = self.states.as_far_as_allowed(&blocks).await else {
            return vec![
                Err(Status::unavailable(
                    "no MetaServer says whether the blocks are in use"
                ));
                blocks.len()
            ];
        };
        let checks = orders
            .into_iter()
            .zip(records)
            .map(|((block, ticket), known)| async move {
                if known.crc32c.is_some() {
                    self.check_spare(block, ticket).await
                } else if known.state() == State::Written && !known.is_foreign {
                    self.check_unsealed(block, ticket).await
                } else {
                    Ok(())
                }
            });
        let mut results: Vec<_> = stream::iter(Vec::from_iter(checks))
            .buffered(CHECKS)
            .collect()
            .await;
        let spare = blocks
            .into_iter()
            .zip(&results)
            .filter(|(_, checked)| checked.is_ok());
        let deleted = self
            .store
            .delete_all(spare.map(|(block, _)| block).collect())
            .await;
        for (result, deleted) in results.iter_mut().filter(|checked| checked.is_ok()).zip(deleted) {
            *result = deleted
                .map(drop)
                .map_err(|error| Status::internal(error.to_string()));
        }
        results
    }

    /// Fails unless the sealed block that `number` belongs to is readable without this DataServer's `number`.
    async fn check_spare(&self, number: BlockId, ticket: Bytes) -> Result<(), Status> {
        let located = match self.assembler.locate(number.whole(), ticket).await {
            Err(status) if status.code() == Code::NotFound => return Ok(()),
            located => located?,
        };
        let is_gone = |other, addr: &str| other == number && self.peers.own_address().is_own(addr);
        if self
            .assembler
            .files()?
            .stays_readable(located.block(), &is_gone)
            .await
        {
            return Ok(());
        }
        let block = number.whole();
        Err(Status::data_loss(format!(
            "block {block} is kept: too few of its other replicas or shards match their checksum"
        )))
    }

    /// Fails unless the block of `number`, which was unsealed a moment ago, can do without this DataServer's `number`.
    async fn check_unsealed(&self, number: BlockId, ticket: Bytes) -> Result<(), Status> {
        self.check_agrees(number, ticket.clone()).await?;
        // If the block was sealed meanwhile, its wrong replicas have stopped answering, and so have seemed to agree.
        let records = self.states.as_far_as_allowed(&[number]).await;
        let records =
            records.ok_or_else(|| Status::unavailable("no MetaServer says whether the block is sealed"))?;
        if records.iter().any(|known| known.crc32c.is_some()) {
            return self.check_spare(number, ticket).await;
        }
        Ok(())
    }

    /// Fails if this DataServer's `number`, which belongs to an unsealed block, differs from a recorded replica or shard,
    /// or if none of them answers.
    async fn check_agrees(&self, number: BlockId, ticket: Bytes) -> Result<(), Status> {
        let store = self.store.clone();
        let own = blocking(move || store.read_range(number, &(0..0)).ok()?.block_crc32c()).await?;
        let Some(own) = own else { return Ok(()) };
        let block = number.whole();
        let located = match self.assembler.locate(block, ticket).await {
            Ok(located) => located,
            Err(status) if status.code() == Code::Unavailable => return Err(status),
            // The block is not in a file, or this DataServer has no certificate and may not ask.
            Err(_) => return Ok(()),
        };
        let others = self.assembler.files()?.stated_checksums(located.block()).await;
        if located.block().is_disputed || others.values() != BTreeSet::from([own]) {
            let why = format!("block {block} is kept: its replicas may differ, and it has no checksum yet");
            return Err(Status::data_loss(why));
        }
        Ok(())
    }

    /// Returns whether this DataServer has `number` already. A replica or shard that is wrong does not count.
    async fn has(&self, number: BlockId) -> bool {
        self.store.has(number) && self.checker.compare(number).await.is_ok()
    }

    async fn rebuild(
        &self,
        block: BlockId,
        ticket: Bytes,
        others: Vec<Delivery>,
        has_waited: bool,
    ) -> Result<Postponed, Status> {
        if self.has(block).await && others.is_empty() {
            return Ok(None);
        }
        let located = self.assembler.locate(block.whole(), ticket.clone()).await?;
        let delay = (!has_waited).then(|| located.delay_of(block));
        if let Some(delay) = delay.filter(|delay| !delay.is_zero()) {
            return Ok(Some((
                delay,
                Order::Rebuild {
                    ticket,
                    others,
                    has_waited: true,
                },
            )));
        }
        self.store_rebuilt(located, block, others).await.map(|()| None)
    }

    async fn store_rebuilt(
        &self,
        located: Assembled,
        block: BlockId,
        others: Vec<Delivery>,
    ) -> Result<(), Status> {
        let sealed = located.block().crc32c;
        let pieces = vec![located.rebuild(block, others).await?];
        if self.store.has(block) {
            return Ok(());
        }
        let checksums = Checksums::of(&pieces);
        fetch::check_footer(block, &checksums, sealed)?;
        let stored = async {
            let writer = self.store.write(block, checksums.length())?.uncached();
            writer.append(pieces).await?.finish(checksums).await
        };
        stored
            .await
            .map_err(|e| Status::internal(format!("block {block} cannot be stored: {e}")))
    }

    async fn copy(&self, wanted: Wanted<'_>) -> Result<(), Status> {
        let permit = self.copies.acquire().await;
        let _permit = permit.map_err(|closed| Status::internal(closed.to_string()))?;
        let number = wanted.number;
        let own_address = self.peers.own_address();
        if self.has(number).await {
            return Ok(());
        }
        wanted.check_source(own_address)?;
        let files = self.assembler.files()?;
        let located = match self.assembler.locate(number.whole(), wanted.ticket.clone()).await {
            Ok(located) => located,
            Err(status) if status.code() == Code::Unavailable => return Err(status),
            // The block is not in a file, or this DataServer has no certificate and may not ask.
            Err(_) => {
                let known = self
                    .states
                    .as_far_as_allowed(&[number])
                    .await
                    .ok_or_else(|| Status::unavailable("no MetaServer answers"))?;
                return fetch::copy(
                    &self.store,
                    files,
                    wanted.as_at_source(files, known[0].crc32c).await?,
                )
                .await;
            }
        };
        // No checksum of the writer covers parity, so it is computed from verified data instead of being copied.
        if number
            .shard()
            .is_none_or(|shard| shard.index < shard.scheme.data())
        {
            let copied = async {
                fetch::copy(
                    &self.store,
                    files,
                    wanted.as_recorded(files, located.block(), own_address).await?,
                )
                .await
            };
            let copied = copied.await;
            if copied.is_ok() || number.shard().is_none() {
                return copied;
            }
        }
        self.store_rebuilt(located, number, Vec::new()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy() -> Order {
        Order::CopyFrom("a:1".to_owned(), Bytes::new())
    }

    #[test]
    fn an_order_waits_or_runs_once() {
        let mut queue = OrderQueue::default();
        let block = BlockId(7);
        assert!(queue.add(block, copy()) && queue.add(block, copy()));
        assert_eq!(queue.start(Kind::Copy), Some((block, copy())));
        assert!(queue.add(block, copy()));
        assert_eq!(queue.start(Kind::Copy), None);
        queue.end(block);
        assert_eq!(queue.start(Kind::Copy), None);
        assert!(queue.pending.is_empty());
    }

    #[test]
    fn a_later_order_replaces_one_that_waits() {
        let mut queue = OrderQueue::default();
        let block = BlockId(7);
        queue.add(block, copy());
        queue.add(block, Order::Delete(Bytes::new()));
        assert_eq!(queue.start(Kind::Copy), None);
        assert_eq!(
            queue.start(Kind::Delete),
            Some((block, Order::Delete(Bytes::new())))
        );
    }

    #[test]
    fn a_delete_waits_for_the_copy_that_runs() {
        let mut queue = OrderQueue::default();
        let block = BlockId(7);
        queue.add(block, copy());
        queue.start(Kind::Copy).unwrap();
        queue.add(block, Order::Delete(Bytes::new()));
        assert_eq!(queue.start(Kind::Delete), None);
        queue.end(block);
        assert_eq!(
            queue.start(Kind::Delete),
            Some((block, Order::Delete(Bytes::new())))
        );
        // A copy and then a delete: the last order wins.
        queue.add(block, copy());
        queue.add(block, Order::Delete(Bytes::new()));
        queue.end(block);
        assert_eq!((queue.start(Kind::Copy), queue.start(Kind::Delete)), (None, None));
        assert!(queue.pending.is_empty());
    }

    #[test]
    fn orders_run_in_order_of_arrival_and_are_limited() {
        let mut queue = OrderQueue::default();
        for block in 1..=MAX_WAITING as u64 {
            assert!(queue.add(BlockId(block), copy()));
        }
        assert!(
            !queue.add(BlockId(u64::MAX), copy())
                && !queue.add(BlockId(u64::MAX), Order::Delete(Bytes::new()))
        );
        assert!(queue.add(BlockId(1), copy()));
        for block in 1..=MAX_WAITING as u64 {
            assert_eq!(queue.start(Kind::Copy), Some((BlockId(block), copy())));
            queue.end(BlockId(block));
        }
        assert!(queue.add(BlockId(u64::MAX), copy()));
    }

    #[test]
    fn an_invalid_order_is_refused() {
        let command = |action, block_id, targets: &[&str]| Command {
            action,
            block_id,
            targets: targets.iter().map(|&target| target.to_owned()).collect(),
            ticket: Bytes::new(),
        };
        let read = |command: &Command| read(command, &TicketKeys::not_needed());
        assert_eq!(
            read(&command(0, 7, &[])),
            Ok((BlockId(7), Order::Delete(Bytes::new())))
        );
        assert_eq!(read(&command(1, 7, &["a:1", "b:1"])), Ok((BlockId(7), copy())));
        for (command, named) in [
            (command(0, 0, &[]), "block id: 0"),
            (command(2, 7, &[]), "action 2"),
        ] {
            assert!(read(&command).unwrap_err().contains(named));
        }
    }
}
