//! Budgets that callers share, of which no caller can take all.
//!
//! Invariant: however much one caller holds, each other one can still take a sixteenth of a budget, until the reserve is used
//! up, too.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A caller that holds less than the budget divided by this may use the reserve.
const GUARANTEED: usize = 16;

/// The reserve is the budget divided by this.
const RESERVE: usize = 4;

/// Whose share a request uses: that of a user, or else of an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tenant(u64);

impl Tenant {
    /// The tenant that `name` identifies.
    pub fn of(name: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Tenant(hasher.finish())
    }
}

/// An amount that tenants share: requests or bytes. One tenant alone may take all of it. A reserve beyond it is for those that
/// hold little. Clones share one budget.
#[derive(Clone, Debug)]
pub struct FairBudget {
    size: usize,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Debug, Default)]
struct Taken {
    total: usize,
    by_tenant: HashMap<Tenant, usize>,
}

impl FairBudget {
    /// A budget of `size`.
    pub fn new(size: usize) -> Self {
        let taken = Arc::default();
        FairBudget { size, taken }
    }

    /// The most that is ever taken of a budget of `size`.
    pub const fn with_reserve(size: usize) -> usize {
        size.saturating_add(size / RESERVE)
    }

    /// An empty share, which can grow.
    pub fn share(&self, tenant: Tenant) -> Share {
        Share {
            budget: self.clone(),
            tenant,
            amount: 0,
        }
    }

    /// Takes `amount`, or the whole budget if that is less. `None`: too little is free.
    pub fn try_take(&self, tenant: Tenant, amount: usize) -> Option<Share> {
        let mut share = self.share(tenant);
        share.grow_to(amount.min(self.size.max(1))).ok()?;
        Some(share)
    }

    fn lock(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn allows(&self, taken: &Taken, tenant: Tenant, more: usize) -> bool {
        let total = taken.total.saturating_add(more);
        let held = || taken.by_tenant.get(&tenant).copied().unwrap_or(0);
        total <= self.size
            || (total <= Self::with_reserve(self.size) && held() + more <= self.size / GUARANTEED)
    }

    /// How much is taken now.
    pub fn taken(&self) -> usize {
        self.lock().total
    }
}

/// Too little of a budget is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exhausted;

/// A part of a [`FairBudget`]. Dropping it gives it back.
#[derive(Debug)]
pub struct Share {
    budget: FairBudget,
    tenant: Tenant,
    amount: usize,
}

impl Share {
    /// Makes it `amount` at least.
    ///
    /// # Errors
    /// Too little is free. It stays as it is.
    pub fn grow_to(&mut self, amount: usize) -> Result<(), Exhausted> {
        let more = amount.saturating_sub(self.amount);
        if more == 0 {
            return Ok(());
        }
        let mut taken = self.budget.lock();
        if !self.budget.allows(&taken, self.tenant, more) {
            return Err(Exhausted);
        }
        taken.total += more;
        *taken.by_tenant.entry(self.tenant).or_default() += more;
        self.amount = amount;
        Ok(())
    }

    /// Checks that it could grow by `more` now.
    ///
    /// # Errors
    /// Too little is free.
    pub fn could_grow_by(&self, more: usize) -> Result<(), Exhausted> {
        let allowed = self.budget.allows(&self.budget.lock(), self.tenant, more);
        allowed.then_some(()).ok_or(Exhausted)
    }

    /// Another, empty share of the same tenant.
    pub fn sibling(&self) -> Share {
        self.budget.share(self.tenant)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let mut taken = self.budget.lock();
        taken.total -= self.amount;
        if let Some(held) = taken.by_tenant.get_mut(&self.tenant) {
            *held -= self.amount;
            if *held == 0 {
                taken.by_tenant.remove(&self.tenant);
            }
        }
    }
}

/// A value for each key, made on first use. Values that nobody holds are dropped when there are many.
#[derive(Debug)]
pub struct Keyed<K, T>(Mutex<HashMap<K, Arc<T>>>);

impl<K, T> Default for Keyed<K, T> {
    fn default() -> Self {
        Keyed(Mutex::new(HashMap::with_capacity(256)))
    }
}

impl<K: Eq + Hash, T> Keyed<K, T> {
    /// The value of `key`.
    pub fn get(&self, key: K, make: impl FnOnce() -> T) -> Arc<T> {
        let mut values = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if values.len() == values.capacity() {
            values.retain(|_, value| Arc::strong_count(value) > 1);
            // So the next cleanup is as far away as this one was long.
            let used = values.len();
            values.reserve(used + 1);
        }
        values.entry(key).or_insert_with(|| Arc::new(make())).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tenant_takes_the_budget_and_the_others_still_get_a_sixteenth() {
        let budget = FairBudget::new(64);
        let all = budget.try_take(Tenant::of("anna"), 64).unwrap();
        assert!(budget.try_take(Tenant::of("anna"), 1).is_none());
        assert!(budget.try_take(Tenant::of(0), 5).is_none());
        let others = [0, 1, 2, 3].map(|n| budget.try_take(Tenant::of(n), 4).unwrap());
        assert!(
            budget.try_take(Tenant::of(4), 1).is_none(),
            "the reserve is used up"
        );
        drop((all, others));
        assert_eq!(budget.taken(), 0);
        assert!(budget.lock().by_tenant.is_empty());
    }

    #[test]
    fn a_share_that_cannot_grow_stays_as_it_is() {
        let budget = FairBudget::new(64);
        let mut share = budget.share(Tenant::default());
        assert_eq!(share.grow_to(60), Ok(()));
        assert_eq!(share.could_grow_by(4), Ok(()));
        assert_eq!(share.could_grow_by(usize::MAX), Err(Exhausted));
        assert_eq!(share.grow_to(65), Err(Exhausted));
        assert_eq!(budget.taken(), 60);
    }

    #[test]
    fn values_that_nobody_holds_do_not_pile_up() {
        let values = Keyed::default();
        let held = values.get(0, || 7);
        (1..100_000).for_each(|key| drop(values.get(key, || 0)));
        assert!(values.0.lock().unwrap().len() < 2000);
        assert!(Arc::ptr_eq(&held, &values.get(0, || 0)));
    }
}
