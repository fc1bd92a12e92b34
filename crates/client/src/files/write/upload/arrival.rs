//! Takes the memory for an upload whose bytes arrive at the pace of somebody else, such as the client of a gateway.
//!
//! A block stays in memory until its last byte has arrived. If each upload reserved a whole block in advance, a few slow
//! senders would hold all memory. If each took memory only as its bytes arrive, half-received blocks could fill the
//! memory and wait for each other. So a gateway has two budgets, and an upload takes from the one that has room first:
//!
//! - From the budget for steps, it takes a little more than has arrived.
//! - From the budget for whole blocks, it takes all that its block still needs. It then completes the block without
//!   another wait, and both reservations are released when the block is stored.
//!
//! Invariants:
//!
//! - Whoever holds memory of the budget for whole blocks waits for no memory, so there is no deadlock.
//! - Slow uploads leave a quarter of the budget for whole blocks to other transfers. An upload that becomes slow while
//!   it holds a part of that quarter fails as soon as the budget is used up.
//! - No wait for memory is longer than [`MAX_WAIT`].

use std::time::Duration;

use bytes::BytesMut;
use futures::{Stream, StreamExt};
use tokio::time::{Instant, sleep, timeout};

use super::{Result, Upload};
use crate::files::memory::{GatewayBudgets, MAX_WAIT, no_memory};

/// An upload buffers this many bytes without a reservation, like the connection that it reads from.
const UNRESERVED: u64 = 64 << 10;

/// The rate below which a sender falls behind, in bytes per second.
const FAST: u32 = 1 << 20;

/// A sender is slow if it has fallen behind by this much.
const SLOW: Duration = Duration::from_secs(1);

/// The lag at which an upload loses the memory that is kept for fast transfers. It is much more than [`SLOW`], because
/// a short pause must not fail an upload.
const MAX_LAG: Duration = Duration::from_secs(5);

/// The pace of an upload's sender, and the memory for the block that is arriving.
#[derive(Default)]
pub(in crate::files::write) struct Arrival {
    /// The number of bytes that have arrived, in all blocks.
    received: u64,
    /// How far the sender is behind the rate [`FAST`]. Only the time spent waiting for the sender counts.
    lag: Duration,
    /// The number of bytes that the upload's permit covers.
    reserved: u64,
    /// How many of these bytes come from the budget for whole blocks, and do not count as those of a slow upload.
    reserved_as_fast: u64,
}

impl Arrival {
    fn is_slow(&self) -> bool {
        self.lag >= SLOW
    }

    /// Returns the size to which a buffer grows when it must hold `needed` bytes. Each step copies the buffer, so a fast
    /// upload takes large steps, and soon a whole block at once.
    fn next_size(&self, needed: u64) -> u64 {
        if self.is_slow() {
            needed + needed / 4
        } else {
            needed.max(self.received.saturating_mul(4))
        }
    }
}

impl Upload<'_> {
    /// Waits for the next item of `source`, and measures the pace of its sender.
    pub(in crate::files::write) async fn receive<S: Stream + Unpin>(
        &mut self,
        arrival: &mut Arrival,
        source: &mut S,
    ) -> Result<Option<S::Item>> {
        loop {
            let began = Instant::now();
            let next = timeout(SLOW, source.next()).await;
            arrival.lag = (arrival.lag + began.elapsed()).min(MAX_LAG);
            if arrival.lag == MAX_LAG {
                self.count_as_slow(arrival)?;
            }
            if let Ok(next) = next {
                return Ok(next);
            }
        }
    }

    /// Counts the memory that the upload has taken while it was fast towards the limit of slow uploads. Fails if that
    /// limit is reached and other transfers need the memory.
    fn count_as_slow(&mut self, arrival: &mut Arrival) -> Result<()> {
        let (Some(budgets), Some(permit)) = (&self.files.gateway, &mut self.permit) else {
            return Ok(());
        };
        if arrival.reserved_as_fast == 0 {
            return Ok(());
        }
        match budgets.slow.try_take(arrival.reserved_as_fast) {
            Some(slow) => {
                permit.merge(slow);
                arrival.reserved_as_fast = 0;
                Ok(())
            }
            None if self.files.blocks.free() == 0 => Err(no_memory()),
            None => Ok(()),
        }
    }

    /// Waits for the memory for `length` bytes that have arrived. Returns how many of them fit into the next block.
    pub(in crate::files::write) async fn make_room(
        &mut self,
        arrival: &mut Arrival,
        length: usize,
    ) -> Result<usize> {
        let files = self.files.clone();
        let Some(budgets) = &files.gateway else {
            return Ok(self.reserve().await?.min(length));
        };
        self.collect(self.ahead - 1).await?;
        self.allocate_expected().await?;
        let length = self.room().min(length);
        arrival.received += length as u64;
        let earned = Duration::from_secs(length as u64) / FAST;
        arrival.lag = arrival.lag.saturating_sub(earned);
        if self.permit.is_none() {
            arrival.reserved = 0;
        }
        let needed = (self.held.len() + length) as u64;
        let whole = (self.limit() as u64).min(self.left().unwrap_or(u64::MAX));
        let whole = whole.max(needed);
        if needed > arrival.reserved.max(UNRESERVED) {
            let wanted = arrival.next_size(needed).min(whole);
            self.reserve_more(arrival, budgets, wanted, whole).await?;
        }
        // A whole block that arrives in one piece is sent without a copy.
        if (self.held.capacity() as u64) < needed && length < self.limit() {
            let mut larger = BytesMut::with_capacity(arrival.reserved.max(UNRESERVED).min(whole) as usize);
            larger.extend_from_slice(&self.held);
            self.held = larger;
        }
        Ok(length)
    }

    /// Raises the reservation to `wanted` bytes, or to the `whole` block if that memory is free first.
    async fn reserve_more(
        &mut self,
        arrival: &mut Arrival,
        budgets: &GatewayBudgets,
        wanted: u64,
        whole: u64,
    ) -> Result<()> {
        let is_slow = arrival.is_slow();
        let step = wanted - arrival.reserved;
        let rest = whole - arrival.reserved;
        let blocks = &self.files.blocks;
        let all_the_rest = async {
            if !is_slow {
                return (blocks.take(rest).await, rest);
            }
            let mut permit = budgets.slow.take(rest).await;
            permit.merge(blocks.take(rest).await);
            (permit, 0)
        };
        let (permit, reserved, reserved_as_fast) = tokio::select! {
            biased;
            permit = budgets.steps.take(step) => (permit, wanted, 0),
            (permit, as_fast) = all_the_rest => (permit, whole, as_fast),
            () = sleep(MAX_WAIT) => return Err(no_memory()),
        };
        self.permit.get_or_insert_default().merge(permit);
        arrival.reserved = reserved;
        arrival.reserved_as_fast = reserved_as_fast;
        Ok(())
    }
}
