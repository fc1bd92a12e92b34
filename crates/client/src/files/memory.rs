//! The memory budgets for blocks in transfer. [`Files`](super::Files) owns them, and each transfer takes a [`Permit`].
//!
//! Invariant: all transfers together stay within the total of a budget, and the transfers that have a share of it stay
//! within that share. Only a single block that is larger than the budget exceeds it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::TransferError;
use crate::Error;

/// How long a transfer of a gateway waits for memory.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(15);

pub(super) const NO_MEMORY: &str = "other transfers hold the memory that this one needs";

/// Returns the error of a transfer that gets no memory. The transfer has changed nothing, and can be repeated.
pub(super) fn no_memory() -> TransferError {
    Error::Unavailable(NO_MEMORY.to_owned()).into()
}

/// A reservation of memory. Dropping the permit releases the reservation.
#[derive(Debug, Default)]
pub(super) struct Permit(Vec<OwnedSemaphorePermit>);

impl Permit {
    pub(super) fn merge(&mut self, other: Permit) {
        self.0.extend(other.0);
    }
}

/// A memory budget. Clones take from the same memory.
#[derive(Debug, Clone)]
pub(super) struct Budget {
    /// The unit in which the memory is counted, in bytes.
    unit: u64,
    total: Limit,
    share: Option<Limit>,
}

#[derive(Debug, Clone)]
struct Limit {
    free: Arc<Semaphore>,
    units: usize,
}

impl Limit {
    fn new(units: usize) -> Self {
        let units = units.max(1);
        Self {
            free: Arc::new(Semaphore::new(units)),
            units,
        }
    }
}

impl Budget {
    pub(super) fn new(units: usize, unit: u64) -> Self {
        Self {
            unit: unit.max(1),
            total: Limit::new(units),
            share: None,
        }
    }

    /// Returns a budget that takes from the same memory, but at most `units` of it.
    pub(super) fn with_share(&self, units: usize) -> Self {
        Self {
            share: Some(Limit::new(units)),
            ..self.clone()
        }
    }

    /// Returns the number of units that are free. It is 0 while a transfer waits.
    pub(super) fn free(&self) -> usize {
        let free = self.limits().map(|limit| limit.free.available_permits());
        free.min().unwrap_or(0)
    }

    /// Waits until `bytes` are free. The queue is fair, so the first block of a file never waits for later ones.
    pub(super) async fn take(&self, bytes: u64) -> Permit {
        let mut permit = Permit::default();
        for limit in self.limits() {
            let taken = limit.free.clone().acquire_many_owned(self.units(bytes, limit));
            // This fails only for a closed semaphore, and nobody closes one.
            permit.0.extend(taken.await);
        }
        permit
    }

    /// Takes `bytes` if they are free.
    pub(super) fn try_take(&self, bytes: u64) -> Option<Permit> {
        let taken = self.limits().map(|limit| {
            let units = self.units(bytes, limit);
            limit.free.clone().try_acquire_many_owned(units).ok()
        });
        taken.collect::<Option<_>>().map(Permit)
    }

    /// Returns the share first, so that the transfers beyond a share do not block the queue of all transfers.
    fn limits(&self) -> std::iter::Chain<std::option::Iter<'_, Limit>, std::iter::Once<&Limit>> {
        self.share.iter().chain(std::iter::once(&self.total))
    }

    fn units(&self, bytes: u64, limit: &Limit) -> u32 {
        let units = bytes.div_ceil(self.unit).clamp(1, limit.units as u64);
        u32::try_from(units).unwrap_or(u32::MAX)
    }
}

/// The further budgets of a gateway, whose uploads arrive at the pace of its clients. `write::upload::arrival` explains
/// them.
#[derive(Debug, Clone)]
pub(super) struct GatewayBudgets {
    /// The memory that uploads take step by step. It adds to the budget for whole blocks.
    pub(super) steps: Budget,
    /// The part of the budget for whole blocks that slow uploads may hold.
    pub(super) slow: Budget,
}

impl GatewayBudgets {
    pub(super) fn new(units: usize, unit: u64) -> Self {
        Self {
            steps: Budget::new(units, unit),
            slow: Budget::new(for_slow_uploads(units), unit),
        }
    }

    pub(super) fn with_share(&self, units: usize) -> Self {
        Self {
            steps: self.steps.with_share(units),
            slow: self.slow.with_share(for_slow_uploads(units)),
        }
    }
}

fn for_slow_uploads(units: usize) -> usize {
    units / 4 * 3
}
