//! The replicas that one plan removes, by DataServer.
//!
//! Invariant: a removal goes out only if the last report of the DataServer shows the block. It goes out again after
//! [`REPEAT_AFTER`], or when a newer plan orders it again. A removal is forgotten when the report does not show the block
//! any more.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::ids::{BlockId, ServerId};

use super::LiveServer;
use crate::data_servers::messages::Removal;

/// The maximum number of removals in one answer to a heartbeat.
pub const MAX_PER_ANSWER: usize = 1_000;

/// The maximum number of removals that are queued from one plan. A later plan finds the remaining ones again.
pub const MAX_WAITING: usize = 50_000;

/// How long a DataServer has to remove a block and report that.
pub const REPEAT_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default)]
struct Order {
    /// Whether the removal was sent to the DataServer at least once.
    sent: bool,
    /// The earliest time at which the removal may be sent again.
    not_before: Option<Instant>,
}

/// The pending removals of one plan, by DataServer and block.
#[derive(Debug, Default)]
pub struct Removals(BTreeMap<ServerId, BTreeMap<BlockId, Order>>);

impl Removals {
    /// Replaces all pending removals with the removals in `plan`.
    pub fn replace(&mut self, plan: Vec<Removal>) {
        let last = std::mem::take(self);
        for Removal { server, block } in plan.into_iter().take(MAX_WAITING) {
            let order = Order {
                sent: last.was_sent(server, block),
                not_before: None,
            };
            self.0.entry(server).or_default().insert(block, order);
        }
    }

    /// Drops one removal.
    pub fn drop_one(&mut self, server: ServerId, block: BlockId) {
        if let Some(orders) = self.0.get_mut(&server) {
            orders.remove(&block);
        }
    }

    /// Returns whether the queue contains an order for `server` to delete `block` that has already been sent.
    pub fn was_sent(&self, server: ServerId, block: BlockId) -> bool {
        let order = self.0.get(&server).and_then(|orders| orders.get(&block));
        order.is_some_and(|order| order.sent)
    }

    /// Whether there are removals for a DataServer.
    pub fn any_for(&self, server: ServerId) -> bool {
        self.0.get(&server).is_some_and(|orders| !orders.is_empty())
    }

    /// Returns up to `limit` blocks that a DataServer must delete, and marks these removals as sent. Blocks for which
    /// `waits` returns true stay in the queue.
    pub fn hand_out(
        &mut self,
        server: ServerId,
        receiver: &LiveServer,
        limit: usize,
        now: Instant,
        waits: impl Fn(BlockId) -> bool,
    ) -> Vec<BlockId> {
        let mut handed_out = Vec::new();
        let Some(orders) = self.0.get_mut(&server) else {
            return handed_out;
        };
        orders.retain(|&block, order| {
            if handed_out.len() == limit {
                return true;
            }
            if !receiver.has_even_damaged(block) {
                return false;
            }
            if order.not_before.is_none_or(|due| due <= now) && !waits(block) {
                handed_out.push(block);
                *order = Order {
                    sent: true,
                    not_before: Some(now + REPEAT_AFTER),
                };
            }
            true
        });
        handed_out
    }

    /// Returns how many removals have not been sent yet.
    pub fn waiting(&self) -> usize {
        let orders = self.0.values().flat_map(BTreeMap::values);
        orders.filter(|order| !order.sent).count()
    }
}
