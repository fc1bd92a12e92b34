//! Limits the memory that requests use. The memory for blocks has a separate limit.
//!
//! Before a request begins, it reserves the memory that it may need, and waits if that much is not free. The
//! memory for a body is taken as its bytes arrive (see [`BodyMemory`]).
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
    bodies: Budget,
    /// The budget for the bytes of such bodies while they arrive.
    arriving: Budget,
    /// The part of `bodies` that incomplete bodies may hold. The rest stays for bodies that have arrived.
    incomplete: Budget,
    /// The budget for the work of handlers, and for their responses until these are sent.
    pub(crate) work: Budget,
    /// The budget for the fields of large forms, until their signature is verified.
    pub(crate) unsigned: Budget,
}

impl Default for Memory {
    fn default() -> Self {
        // The largest request must fit into the share of its user, however little memory there is.
        let scaled = |full: usize| minfs_daemon::host::capacity::transfer_budget(full).max(full / 2) as u32;
        Self {
            bodies: Budget::new(scaled(256 << 20), scaled(200 << 20)),
            arriving: Budget::new(scaled(32 << 20), scaled(24 << 20)),
            incomplete: Budget::new(scaled(216 << 20), scaled(160 << 20)),
            work: Budget::new(scaled(448 << 20), scaled(384 << 20)),
            unsigned: Budget::new(32 << 20, 32 << 20),
        }
    }
}

/// The memory of one body that is read completely before it is used.
///
/// The buffer grows with the bytes that arrive, so a slow client holds little. If it cannot grow, the body waits for
/// all the memory that it may need. It never waits again after that, so half-received bodies cannot deadlock.
pub(crate) struct BodyMemory<'a> {
    memory: &'a Memory,
    user: &'a str,
    /// The maximum length of the body in bytes.
    most: usize,
    /// Returns the bytes that the use of a body with this length needs.
    needs: fn(usize) -> usize,
    held: BodyReservation,
}

enum BodyReservation {
    /// The reservations for the buffer, one for each time that it has grown.
    Steps(Vec<Reserved>),
    All {
        body: Reserved,
        _incomplete: Reserved,
    },
}

impl<'a> BodyMemory<'a> {
    pub(crate) fn new(memory: &'a Memory, user: &'a str, most: usize, needs: fn(usize) -> usize) -> Self {
        Self {
            memory,
            user,
            most,
            needs,
            held: BodyReservation::Steps(Vec::new()),
        }
    }

    /// Makes room for `more` bytes in `buffer`. The buffer must stay within the maximum length.
    ///
    /// # Errors
    /// Fails with `SlowDown` if the memory does not become free.
    pub(crate) async fn make_room(&mut self, buffer: &mut Vec<u8>, more: usize) -> S3Result<()> {
        let needed = buffer.len() + more;
        let BodyReservation::Steps(steps) = &mut self.held else {
            return Ok(());
        };
        if needed <= buffer.capacity() {
            return Ok(());
        }
        let mut size = (needed + needed / 2).min(self.most);
        match self
            .memory
            .arriving
            .try_reserve(self.user, size - buffer.capacity())
        {
            Some(step) => steps.push(step),
            None => {
                let all = (self.needs)(self.most);
                let _incomplete = self.memory.incomplete.reserve(self.user, all).await?;
                let body = self.memory.bodies.reserve(self.user, all).await?;
                self.held = BodyReservation::All { body, _incomplete };
                size = self.most;
            }
        }
        buffer.reserve_exact(size - buffer.len());
        Ok(())
    }

    /// Returns the reservation for the use of the complete body in `buffer`.
    ///
    /// # Errors
    /// Fails with `SlowDown` if the memory does not become free.
    pub(crate) async fn complete(self, buffer: &mut Vec<u8>) -> S3Result<Reserved> {
        match self.held {
            BodyReservation::All { body, .. } => Ok(body),
            BodyReservation::Steps(_steps) => {
                buffer.shrink_to_fit();
                let needed = (self.needs)(buffer.len());
                self.memory.bodies.reserve(self.user, needed).await
            }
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
        let share = self.share_of(user);
        // Acquire the user's share first. The excess requests of a busy user then wait in that user's own queue, and do
        // not block the queue of all users.
        let both = async {
            let own = share.acquire_many_owned(bytes).await.ok()?;
            Some([own, self.total.clone().acquire_many_owned(bytes).await.ok()?])
        };
        let permits = tokio::time::timeout(self.max_wait, both).await.ok().flatten();
        Ok(Reserved(Arc::new(Mutex::new(permits.ok_or_else(slow_down)?))))
    }

    /// Reserves `bytes` if they are free for this user.
    fn try_reserve(&self, user: &str, bytes: usize) -> Option<Reserved> {
        let bytes = u32::try_from(bytes).ok()?;
        let own = self.share_of(user).try_acquire_many_owned(bytes).ok()?;
        let of_total = self.total.clone().try_acquire_many_owned(bytes).ok()?;
        Some(Reserved(Arc::new(Mutex::new([own, of_total]))))
    }

    fn share_of(&self, user: &str) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(self.share as usize));
        lock(&self.shares)
            .entry(user.to_owned())
            .or_insert_with(new)
            .clone()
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
    async fn incomplete_bodies_leave_memory_for_complete_ones() {
        let budget = |bytes| Budget {
            max_wait: Duration::from_millis(1),
            ..Budget::new(bytes, bytes)
        };
        let memory = Memory {
            bodies: budget(250),
            arriving: budget(30),
            incomplete: budget(200),
            ..Memory::default()
        };
        let begin = async |most: usize, arrived: usize| {
            let mut body = BodyMemory::new(&memory, "anna", most, |length| length);
            let mut buffer = Vec::<u8>::new();
            body.make_room(&mut buffer, arrived).await?;
            buffer.resize(arrived, 0);
            Ok::<_, S3Error>((body, buffer))
        };
        let mut slow = Vec::new();
        for _ in 0..5 {
            slow.push(begin(100, 2).await.unwrap());
        }
        assert_eq!(memory.bodies.total.available_permits(), 250);
        let (large, mut its_buffer) = begin(100, 50).await.unwrap();
        slow.push(begin(100, 50).await.unwrap());
        assert_eq!(begin(100, 50).await.err().unwrap().code().as_str(), "SlowDown");
        let (small, mut buffer) = begin(10, 10).await.unwrap();
        let _small = small.complete(&mut buffer).await.unwrap();
        let _large = large.complete(&mut its_buffer).await.unwrap();
        assert_eq!(memory.bodies.total.available_permits(), 40);
        assert_eq!(memory.incomplete.total.available_permits(), 100);
        assert_eq!(memory.arriving.total.available_permits(), 15);
    }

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
