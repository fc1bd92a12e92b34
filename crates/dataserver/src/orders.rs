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

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use minfs_client::files::Delivery;
use minfs_daemon::metrics::Labeled;
use minfs_daemon::metrics::prometheus_client::metrics::counter::Counter;
use minfs_daemon::metrics::prometheus_client::registry::Registry;
use minfs_proto::dfs::Command;
use minfs_proto::dfs::command::Action;
use minfs_proto::ids::BlockId;
use minfs_security::tickets::{Operation, TicketKeys};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;

use super::assembler::Assembler;
use super::block_store::{BlockStore, MAX_BLOCK};
use super::fetch;
use super::peers::Peers;

/// The maximum number of blocks with pending copy or delete orders. Further orders are dropped, and the leader repeats
/// them later.
const MAX_WAITING: usize = 10_000;

/// The number of worker tasks that delete blocks.
const DELETE_WORKERS: usize = 2;
/// The maximum number of blocks that a worker deletes in one batch. The small blocks of a batch share one flush.
const MAX_DELETES: usize = 256;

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
        /// Whether this rebuild has already been delayed by the [rate limit](super::conversion_pace) for conversions.
        has_waited: bool,
    },
    Delete,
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
            Order::Delete => Kind::Delete,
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
pub(super) struct Orders {
    shared: Arc<Shared>,
}

struct Shared {
    store: BlockStore,
    peers: Peers,
    assembler: Assembler,
    /// Limits concurrent copies. The `CopyBlock` RPC uses the same permits.
    copies: Arc<Semaphore>,
    stall_timeout: Duration,
    tickets: TicketKeys,
    queue: Mutex<OrderQueue>,
    wake: [Notify; 2],
    copied: Results,
    deleted: Results,
}

/// The counts of completed and failed orders of one kind (copy or delete), for the metrics.
#[derive(Debug, Default)]
struct Results {
    done: Counter,
    failed: Counter,
}

/// Limits the block copies that the leader orders.
pub(super) struct CopyLimits {
    /// Each running copy holds one permit. The call `CopyBlock` shares these permits.
    pub permits: Arc<Semaphore>,
    /// The number of tasks that copy blocks.
    pub workers: usize,
    /// A copy fails if it makes no progress for this long.
    pub stall_timeout: Duration,
}

impl Orders {
    /// Starts the worker tasks in `tasks`, with `limits.workers` concurrent copies.
    pub fn start(
        store: BlockStore,
        peers: Peers,
        assembler: Assembler,
        limits: CopyLimits,
        tickets: TicketKeys,
        tasks: &mut JoinSet<()>,
    ) -> Orders {
        let shared = Arc::new(Shared {
            store,
            peers,
            assembler,
            copies: limits.permits,
            stall_timeout: limits.stall_timeout,
            tickets,
            queue: Mutex::default(),
            wake: Default::default(),
            copied: Results::default(),
            deleted: Results::default(),
        });
        for _ in 0..limits.workers {
            tasks.spawn(shared.clone().run_worker(Kind::Copy));
        }
        for _ in 0..DELETE_WORKERS {
            tasks.spawn(shared.clone().run_worker(Kind::Delete));
        }
        Orders { shared }
    }

    /// Registers the metric `minfs_orders_total`.
    pub fn register(&self, registry: &mut Registry) {
        let (copied, deleted) = (&self.shared.copied, &self.shared.deleted);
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
        let is_doomed = |it: &Pending| it.running == Some(Kind::Delete) || it.next == Some(Order::Delete);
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
        let (mut dropped, mut of_blocks) = (0, HashMap::<_, Vec<_>>::new());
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
        Ok(Action::DeleteBlock) => (Order::Delete, Operation::Delete),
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
        let (kind, is_added) = (order.kind(), self.queue().add(block, order));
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
                    Err(what) => {
                        log::debug!("an order of the leader failed and will be repeated: {what}");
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
    async fn execute(&self, orders: &[(BlockId, Order)]) -> Vec<Result<Postponed, String>> {
        let (mut results, mut deletes) = (Vec::new(), Vec::new());
        for (block, order) in orders {
            match order {
                Order::CopyFrom(source, ticket) => {
                    results.push(self.copy(*block, source, ticket.clone()).await.map(|()| None));
                }
                Order::Rebuild {
                    ticket,
                    others,
                    has_waited,
                } => results.push(
                    self.rebuild(*block, ticket.clone(), others.clone(), *has_waited)
                        .await,
                ),
                Order::Delete => deletes.push(*block),
            }
        }
        let deleted = self.store.delete_all(deletes).await.into_iter();
        results.extend(deleted.map(|result| result.map(|_| None).map_err(|e| e.to_string())));
        results
    }

    async fn rebuild(
        &self,
        block: BlockId,
        ticket: Bytes,
        others: Vec<Delivery>,
        has_waited: bool,
    ) -> Result<Postponed, String> {
        if self.store.has(block) && others.is_empty() {
            return Ok(None);
        }
        let failed = |status: tonic::Status| {
            if status.code() == tonic::Code::DataLoss {
                log::error!("a shard or replica was not made: {}", status.message());
            }
            status.message().to_owned()
        };
        let located = self
            .assembler
            .locate(block.whole(), ticket.clone())
            .await
            .map_err(failed)?;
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
        let data = located.rebuild(block, others).await.map_err(failed)?;
        let stored = async {
            if self.store.has(block) {
                return Ok(());
            }
            let writer = self.store.write(block, data.len() as u64)?.uncached();
            writer.append(vec![data]).await?.finish().await
        };
        stored
            .await
            .map(|()| None)
            .map_err(|e| format!("block {block} cannot be stored: {e}"))
    }

    async fn copy(&self, block: BlockId, source: &str, ticket: Bytes) -> Result<(), String> {
        let permit = self.copies.acquire().await;
        let _permit = permit.map_err(|closed| closed.to_string())?;
        let copied = fetch::copy(
            &self.store,
            &self.peers,
            block,
            source,
            ticket,
            MAX_BLOCK,
            self.stall_timeout,
        );
        copied.await.map_err(|e| e.to_string())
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
        queue.add(block, Order::Delete);
        assert_eq!(queue.start(Kind::Copy), None);
        assert_eq!(queue.start(Kind::Delete), Some((block, Order::Delete)));
    }

    #[test]
    fn a_delete_waits_for_the_copy_that_runs() {
        let mut queue = OrderQueue::default();
        let block = BlockId(7);
        queue.add(block, copy());
        queue.start(Kind::Copy).unwrap();
        queue.add(block, Order::Delete);
        assert_eq!(queue.start(Kind::Delete), None);
        queue.end(block);
        assert_eq!(queue.start(Kind::Delete), Some((block, Order::Delete)));
        // A copy and then a delete: the last order wins.
        queue.add(block, copy());
        queue.add(block, Order::Delete);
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
        assert!(!queue.add(BlockId(u64::MAX), copy()) && !queue.add(BlockId(u64::MAX), Order::Delete));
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
        assert_eq!(read(&command(0, 7, &[])), Ok((BlockId(7), Order::Delete)));
        assert_eq!(read(&command(1, 7, &["a:1", "b:1"])), Ok((BlockId(7), copy())));
        for (command, named) in [
            (command(0, 0, &[]), "block id: 0"),
            (command(2, 7, &[]), "action 2"),
        ] {
            assert!(read(&command).unwrap_err().contains(named));
        }
    }
}
