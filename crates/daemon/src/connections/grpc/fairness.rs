//! Resource budgets that tenants share in such a way that one tenant cannot starve the others.
//!
//! Each budget has a reserve of a quarter on top of its size, which only light users may draw on. For example, one
//! tenant may take all of a budget of 160 requests. Every other tenant can then still take up to 10 requests, until the
//! reserve of 40 is used up.
//!
//! Invariant: however much one tenant holds, each other tenant can take a sixteenth of the budget while the reserve
//! lasts.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A tenant may use the reserve as long as it holds at most `1 / GUARANTEED` of the budget.
const GUARANTEED: usize = 16;

/// The size of the reserve is `1 / RESERVE` of the budget.
const RESERVE: usize = 4;

/// The party to which a request is charged: its user or, if there is no user, its client address.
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

/// A number of requests or bytes that tenants share. A single tenant may take the whole amount, but an additional
/// reserve stays available to tenants that hold little. All clones draw on the same budget.
#[derive(Clone, Debug)]
pub struct FairBudget {
    size: usize,
    taken: Arc<Mutex<BudgetUsage>>,
}

#[derive(Debug, Default)]
struct BudgetUsage {
    total: usize,
    by_tenant: HashMap<Tenant, usize>,
}

impl FairBudget {
    /// A budget of `size`.
    pub fn new(size: usize) -> Self {
        let taken = Arc::default();
        FairBudget { size, taken }
    }

    /// Returns the maximum that can be taken from a budget of `size`, including its reserve.
    pub const fn with_reserve(size: usize) -> usize {
        size.saturating_add(size / RESERVE)
    }

    /// Returns an empty share for `tenant`, which can be enlarged with [`Share::grow_to`].
    pub fn share(&self, tenant: Tenant) -> Share {
        Share {
            budget: self.clone(),
            tenant,
            amount: 0,
        }
    }

    /// Takes `amount`, capped at the size of the budget. Returns `None` if too little is free.
    pub fn try_take(&self, tenant: Tenant, amount: usize) -> Option<Share> {
        let mut share = self.share(tenant);
        share.grow_to(amount.min(self.size.max(1))).ok()?;
        Some(share)
    }

    fn lock(&self) -> MutexGuard<'_, BudgetUsage> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn allows(&self, taken: &BudgetUsage, tenant: Tenant, more: usize) -> bool {
        let total = taken.total.saturating_add(more);
        let held = || taken.by_tenant.get(&tenant).copied().unwrap_or(0);
        total <= self.size
            || (total <= Self::with_reserve(self.size) && held() + more <= self.size / GUARANTEED)
    }

    /// Returns how much of the budget all tenants together currently hold.
    pub fn taken(&self) -> usize {
        self.lock().total
    }
}

/// Too little of a budget is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exhausted;

/// The part of a [`FairBudget`] that one holder has taken. Dropping the share returns it to the budget.
#[derive(Debug)]
pub struct Share {
    budget: FairBudget,
    tenant: Tenant,
    amount: usize,
}

impl Share {
    /// Enlarges the share to `amount`, unless it is already that large.
    ///
    /// # Errors
    /// Fails if too little of the budget is free. The share is then unchanged.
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

    /// Checks whether the share could currently grow by `more`, without taking anything.
    ///
    /// # Errors
    /// Too little is free.
    pub fn could_grow_by(&self, more: usize) -> Result<(), Exhausted> {
        let allowed = self.budget.allows(&self.budget.lock(), self.tenant, more);
        allowed.ok_or(Exhausted)
    }

    /// Returns a new, empty reservation for the same tenant in the same budget.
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

/// A map of shared values that are created on first use. When the map is full, it drops the values that are not in use.
#[derive(Debug)]
pub struct Keyed<K, T>(Mutex<HashMap<K, Arc<T>>>);

impl<K, T> Default for Keyed<K, T> {
    fn default() -> Self {
        Keyed(Mutex::new(HashMap::with_capacity(256)))
    }
}

impl<K: Eq + Hash, T> Keyed<K, T> {
    /// Returns the value for `key`, and calls `make` to create it if it is missing.
    pub fn get(&self, key: K, make: impl FnOnce() -> T) -> Arc<T> {
        let mut values = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if values.len() == values.capacity() {
            values.retain(|_, value| Arc::strong_count(value) > 1);
            // Leave room for as many new values as remain, so that the cost of each cleanup is spread over that many
            // insertions.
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
