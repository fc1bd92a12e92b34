//! Divides a DataServer's limited resources fairly between its clients: memory, and slots for concurrent reads and
//! writes.
//!
//! Invariants: the total is never exceeded. In a secured cluster, one client (a *party*) can use at most half of what
//! the other clients leave free. All unauthenticated parties together can use at most three quarters of the total,
//! because one host can have many addresses.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use minfs_security::Caller;
use minfs_security::callers::accounts::Account;
use minfs_security::callers::tickets::fingerprint;
use tonic::Status;

/// The client to which resource usage is attributed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Party {
    /// An authenticated client, identified by the fingerprint of the name in its certificate or ticket. The owner of
    /// `minfs server` is 0.
    Named(u64),
    /// An unauthenticated client, identified by its IP address.
    Anonymous(Option<IpAddr>),
}

impl Party {
    pub fn of(caller: Option<&Caller>) -> Party {
        // All old clients share one user, so tell them apart by address instead.
        let proven = caller.filter(|caller| !caller.is_old);
        match proven.and_then(|caller| caller.identity.as_ref()) {
            Some(identity) => Party::Named(fingerprint(&identity.name)),
            None if proven.is_some_and(|caller| caller.account == Account::Owner) => Party::Named(0),
            None => Party::Anonymous(caller.map(|caller| caller.address)),
        }
    }
}

/// The pool of one limited resource. Clones refer to the same pool.
#[derive(Debug, Clone)]
pub(crate) struct Shares(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    total: usize,
    /// Whether per-client limits apply. An unsecured cluster has no users to protect from each other.
    is_secured: bool,
    /// The error message for when the resource is exhausted.
    refusal: &'static str,
    taken: Mutex<ShareUsage>,
}

#[derive(Debug, Default)]
struct ShareUsage {
    all: usize,
    anonymous: usize,
    by_party: HashMap<Party, usize>,
}

impl Shares {
    pub fn new(total: usize, is_secured: bool, refusal: &'static str) -> Shares {
        Shares(Arc::new(Inner {
            total,
            is_secured,
            refusal,
            taken: Mutex::default(),
        }))
    }

    pub fn total(&self) -> usize {
        self.0.total
    }

    /// Reserves `amount` for `party` until the returned guard is dropped.
    ///
    /// # Errors
    /// Fails with `RESOURCE_EXHAUSTED` if the total or the party's limit would be exceeded.
    pub fn take(&self, party: Party, amount: usize) -> Result<Share, Status> {
        let share = Share {
            shares: self.clone(),
            party,
            amount: AtomicUsize::new(0),
        };
        share.grow(amount).map(|()| share)
    }

    fn taken(&self) -> MutexGuard<'_, ShareUsage> {
        // Poisoning can be ignored, because no code panics while it holds this mutex.
        self.0.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The amount that one call or connection has reserved. Dropping this guard releases it.
#[derive(Debug)]
pub(crate) struct Share {
    shares: Shares,
    party: Party,
    amount: AtomicUsize,
}

impl Share {
    /// Increases this reservation by `more`.
    ///
    /// # Errors
    /// Fails with `RESOURCE_EXHAUSTED` if the total or the party's limit would be exceeded.
    pub fn grow(&self, more: usize) -> Result<(), Status> {
        let Inner {
            total,
            is_secured,
            refusal,
            ..
        } = *self.shares.0;
        let mut taken = self.shares.taken();
        let free = total - taken.all;
        if more > free {
            return Err(Status::resource_exhausted(refusal));
        }
        let held = taken.by_party.get(&self.party).copied().unwrap_or(0);
        let anonymous = match self.party {
            Party::Anonymous(_) => taken.anonymous + more,
            Party::Named(_) => taken.anonymous,
        };
        if is_secured && (held + more > (held + free).div_ceil(2) || anonymous > total - total / 4) {
            return Err(Status::resource_exhausted(format!("{refusal} for this client")));
        }
        taken.all += more;
        taken.anonymous = anonymous;
        taken.by_party.insert(self.party, held + more);
        self.amount.fetch_add(more, Ordering::Relaxed);
        Ok(())
    }

    /// Transfers this reservation to the client `party`, so that it counts towards that client's limit.
    ///
    /// # Errors
    /// Fails with `RESOURCE_EXHAUSTED` if the new party cannot reserve that much.
    pub fn pass_to(self, party: Party) -> Result<Share, Status> {
        if party == self.party {
            return Ok(self);
        }
        let shares = self.shares.clone();
        let amount = self.amount.load(Ordering::Relaxed);
        drop(self);
        shares.take(party, amount)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let amount = *self.amount.get_mut();
        let mut taken = self.shares.taken();
        taken.all -= amount;
        if let Party::Anonymous(_) = self.party {
            taken.anonymous -= amount;
        }
        if let Some(held) = taken.by_party.get_mut(&self.party) {
            *held -= amount;
            if *held == 0 {
                taken.by_party.remove(&self.party);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(shares: &Shares, party: Party) -> Vec<Share> {
        std::iter::from_fn(|| shares.take(party, 1).ok()).collect()
    }

    #[test]
    fn a_party_takes_half_of_what_the_others_leave() {
        let shares = Shares::new(256, true, "too many");
        let held = [1, 2, 3].map(|name| take_all(&shares, Party::Named(name)));
        assert_eq!(held.each_ref().map(Vec::len), [128, 64, 32]);
        let passed = shares.take(Party::Named(4), 1).unwrap().pass_to(Party::Named(1));
        assert_eq!(passed.unwrap_err().message(), "too many for this client");
        drop(held);
        assert_eq!(take_all(&shares, Party::Named(3)).len(), 128);
        assert!(shares.taken().by_party.is_empty());
        assert_eq!(take_all(&Shares::new(1, true, ""), Party::Named(1)).len(), 1);
        assert_eq!(take_all(&Shares::new(256, false, ""), Party::Named(1)).len(), 256);
    }

    #[test]
    fn many_addresses_leave_a_quarter_to_those_with_a_name() {
        let shares = Shares::new(256, true, "too many");
        let address = |n| Party::Anonymous(Some([10, 0, 0, n].into()));
        let held: Vec<_> = (0..100).flat_map(|n| take_all(&shares, address(n))).collect();
        assert_eq!(held.len(), 192);
        assert_eq!(take_all(&shares, Party::Named(1)).len(), 32);
    }
}
