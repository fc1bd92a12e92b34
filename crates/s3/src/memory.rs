//! Limits the memory that requests use. The memory for blocks has a separate limit.
//!
//! Before a request begins, it reserves the memory that it may need, and waits if that much is not free.
//!
//! Invariant: all requests together stay within a total, and the requests of one user stay within a share of that
//! total. So some memory is always left for other users.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use s3s::{S3Error, S3Result, s3_error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How long a request waits for memory.
const MAX_WAIT: Duration = Duration::from_secs(15);

/// All memory budgets of a gateway. The budgets are separate, so that clients that upload slowly cannot block reads.
pub(crate) struct Memory {
    /// The budget for request bodies that are held in memory completely: XML, and the files of form uploads.
    pub(crate) bodies: Budget,
    /// The budget for the work of handlers, and for their responses until these are sent.
    pub(crate) work: Budget,
    /// The budget for the fields of large forms, until their signature is verified.
    pub(crate) unsigned: Budget,
}

impl Default for Memory {
    fn default() -> Self {
        // The largest request must fit into the share of its user, however little memory there is.
        let scaled = |full: usize| minfs_daemon::host::usable_memory::budget(full).max(full / 2) as u32;
        Self {
            bodies: Budget::new(scaled(256 << 20), scaled(200 << 20)),
            work: Budget::new(scaled(448 << 20), scaled(384 << 20)),
            unsigned: Budget::new(32 << 20, 32 << 20),
        }
    }
}

/// A memory budget: a total number of bytes for all users, and a limit on the share that a single user can take.
pub(crate) struct Budget {
    total: Arc<Semaphore>,
    share: u32,
    max_wait: Duration,
    shares: Mutex<HashMap<String, Arc<Semaphore>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn slow_down() -> S3Error {
    s3_error!(SlowDown, "other requests hold the memory that this one needs")
}

impl Budget {
    fn new(total: u32, share: u32) -> Self {
        Self {
            total: Arc::new(Semaphore::new(total as usize)),
            share,
            max_wait: MAX_WAIT,
            shares: Mutex::default(),
        }
    }

    /// Waits until `bytes` are free for this user.
    ///
    /// # Errors
    /// Fails with `SlowDown` if the memory is still not free after [`MAX_WAIT`].
    pub(crate) async fn reserve(&self, user: &str, bytes: usize) -> S3Result<Reserved> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let new = || Arc::new(Semaphore::new(self.share as usize));
        let share = lock(&self.shares)
            .entry(user.to_owned())
            .or_insert_with(new)
            .clone();
        // Acquire the user's share first. The excess requests of a busy user then wait in that user's own queue, and do
        // not block the queue of all users.
        let both = async {
            let own = share.acquire_many_owned(bytes).await.ok()?;
            Some([own, self.total.clone().acquire_many_owned(bytes).await.ok()?])
        };
        let permits = tokio::time::timeout(self.max_wait, both).await.ok().flatten();
        Ok(Reserved(Arc::new(Mutex::new(permits.ok_or_else(slow_down)?))))
    }
}

/// The memory reserved for one request. Dropping the last clone releases the reservation.
#[derive(Clone)]
pub(crate) struct Reserved(Arc<Mutex<[OwnedSemaphorePermit; 2]>>);

impl Reserved {
    /// Adds `bytes` to the reservation. This never waits, because two requests could deadlock waiting for each other's
    /// memory.
    ///
    /// # Errors
    /// Fails with `SlowDown` if the memory is not free.
    pub(crate) fn grow(&self, bytes: usize) -> S3Result<()> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        for permit in lock(&self.0).iter_mut() {
            let more = permit.semaphore().clone().try_acquire_many_owned(bytes);
            permit.merge(more.map_err(|_| slow_down())?);
        }
        Ok(())
    }

    /// Reduces the reservation to `bytes`, and releases the rest.
    pub(crate) fn shrink_to(&self, bytes: usize) {
        for permit in lock(&self.0).iter_mut() {
            drop(permit.split(permit.num_permits().saturating_sub(bytes)));
        }
    }

    /// Attaches this reservation to `bytes`. The memory stays reserved as long as any slice of the returned buffer is
    /// in use.
    pub(crate) fn held_by(self, bytes: bytes::Bytes) -> bytes::Bytes {
        struct Held(bytes::Bytes, #[expect(dead_code)] Reserved);
        impl AsRef<[u8]> for Held {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        bytes::Bytes::from_owner(Held(bytes, self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_user_leaves_memory_for_others_and_all_stay_within_the_total() {
        let budget = Budget {
            max_wait: Duration::from_millis(1),
            ..Budget::new(10, 7)
        };
        let is_free = async |user, bytes| budget.reserve(user, bytes).await.is_ok();
        let hers = budget.reserve("anna", 7).await.unwrap();
        // Anna's next request must wait, but it does not delay Bob's request.
        let (waiting, his) = tokio::join!(budget.reserve("anna", 1), budget.reserve("bob", 3));
        assert_eq!(waiting.err().unwrap().code().as_str(), "SlowDown");
        assert!(!is_free("carl", 1).await);
        assert!(hers.grow(1).is_err());
        drop(his.unwrap());
        hers.shrink_to(2);
        hers.grow(1).unwrap();
        let part = hers.held_by(vec![0; 3].into()).slice(..1);
        assert!(is_free("anna", 4).await && !is_free("anna", 5).await);
        drop(part);
        assert!(is_free("anna", 7).await);
    }
}
