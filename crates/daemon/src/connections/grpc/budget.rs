//! A limit on the bytes that may be in memory at once.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The unit of a budget: one permit of the semaphore. A semaphore has fewer permits than memory has bytes.
pub(super) const KIB: usize = 1 << 10;

/// A number of bytes that its users share. A user that needs more than the whole budget takes the whole budget. Clones
/// share one budget.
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

    /// Waits for a share and takes it. Shares are given in the order of the calls.
    pub(super) async fn take(self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let permits = self.permits(bytes);
        // It fails only when the semaphore is closed, and nothing closes it.
        self.free.acquire_many_owned(permits).await.ok()
    }

    /// Takes a share, or returns `None` when too little is free.
    pub(super) fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.free.clone().try_acquire_many_owned(self.permits(bytes)).ok()
    }

    #[cfg(test)]
    pub(super) fn free_kib(&self) -> usize {
        self.free.available_permits()
    }
}
