//! A limit on the bytes that may be in memory at once.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of bytes per semaphore permit. Budgets count in KiB, because a semaphore has too few permits to count
/// single bytes.
pub(super) const KIB: usize = 1 << 10;

/// A shared memory budget. A request for more than the whole budget is granted by taking the whole budget. All clones
/// draw on the same budget.
#[derive(Clone, Debug)]
pub struct ByteBudget {
    free: Arc<Semaphore>,
    /// The whole budget, in KiB.
    size: u32,
}

impl ByteBudget {
    /// A budget of `bytes`, rounded down to KiB.
    pub fn new(bytes: usize) -> Self {
        let size = u32::try_from(bytes / KIB).unwrap_or(u32::MAX).max(1);
        ByteBudget {
            free: Arc::new(Semaphore::new(size as usize)),
            size,
        }
    }

    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.div_ceil(KIB))
            .unwrap_or(u32::MAX)
            .min(self.size)
    }

    /// Waits until `bytes` are free and reserves them. Callers are served in the order of their arrival.
    pub(super) async fn take(self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let permits = self.permits(bytes);
        // Acquiring fails only if the semaphore is closed, which never happens.
        self.free.acquire_many_owned(permits).await.ok()
    }

    /// Reserves `bytes` without waiting. Returns `None` if too little of the budget is free.
    pub(super) fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.free.clone().try_acquire_many_owned(self.permits(bytes)).ok()
    }

    #[cfg(test)]
    pub(super) fn free_kib(&self) -> usize {
        self.free.available_permits()
    }
}
