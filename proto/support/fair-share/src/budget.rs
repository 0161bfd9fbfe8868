//! Tracks each tenant's usage of a budget.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{Limits, Tenant};

/// A limited resource that tenants share. Clones refer to the same budget.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

/// Units of a [`Budget`], which are returned on drop.
#[derive(Debug)]
pub struct Permit {
    budget: Arc<Shared>,
    /// The tenant that the units are charged to, or `None` if they come from the administrators' reserve.
    tenant: Option<Tenant>,
    amount: AtomicUsize,
}

/// A FIFO wait queue, relying on the fairness of Tokio's mutex.
type Queue = tokio::sync::Mutex<()>;

#[derive(Debug)]
struct Shared {
    limits: Limits,
    usage: Mutex<Usage>,
    queues: Mutex<HashMap<Tenant, Weak<Queue>>>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    by_tenant: HashMap<Tenant, usize>,
    reserve: usize,
}

impl Budget {
    /// Creates a budget with all units available.
    pub fn new(limits: Limits) -> Self {
        Self(Arc::new(Shared {
            limits,
            usage: Mutex::default(),
            queues: Mutex::default(),
            released: Notify::new(),
        }))
    }

    /// Creates a budget with [`Limits::fair`].
    pub fn fair(capacity: usize) -> Self {
        Self::new(Limits::fair(capacity))
    }

    /// Takes one unit, unless the tenant has reached its share.
    pub fn try_acquire(&self, tenant: &Tenant) -> Option<Permit> {
        self.try_acquire_many(tenant, 1)
    }

    /// Acquires `amount` units, or returns `None` without acquiring any.
    pub fn try_acquire_many(&self, tenant: &Tenant, amount: usize) -> Option<Permit> {
        let tenant = if self.0.take(Some(tenant), amount) {
            Some(tenant.clone())
        } else if matches!(tenant, Tenant::Administrator(_)) && self.0.take(None, amount) {
            None
        } else {
            return None;
        };
        Some(Permit { budget: Arc::clone(&self.0), tenant, amount: amount.into() })
    }

    /// Waits until the tenant can acquire one unit. Each tenant has its own queue, so its backlog does not
    /// delay other tenants. Cancel-safe. There is no timeout, so the caller must apply one.
    pub async fn acquire(&self, tenant: &Tenant) -> Permit {
        let queue = self.queue(tenant);
        let _first = queue.lock().await;
        loop {
            // Subscribe before trying to acquire, so that no release is missed.
            let released = self.0.released.notified();
            if let Some(permit) = self.try_acquire(tenant) {
                return permit;
            }
            released.await;
        }
    }

    /// Whether any permit or other clone of this budget exists. If not, the budget can be discarded.
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    fn queue(&self, tenant: &Tenant) -> Arc<Queue> {
        let mut queues = self.0.queues.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = queues.get(tenant).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(tenant.clone(), Arc::downgrade(&queue));
        queue
    }
}

impl Shared {
    /// Charges `amount` to the tenant, or to the administrators' reserve if `tenant` is `None`. Returns false
    /// if that would exceed the limit.
    fn take(&self, tenant: Option<&Tenant>, amount: usize) -> bool {
        let mut usage = self.usage.lock();
        let held = tenant.and_then(|tenant| usage.by_tenant.get(tenant).copied()).unwrap_or(0);
        match tenant {
            Some(tenant) if self.limits.admits(usage.total, held, amount) => {
                usage.total += amount;
                usage.by_tenant.insert(tenant.clone(), held + amount);
            }
            None if amount <= self.limits.reserve - usage.reserve => usage.reserve += amount,
            Some(_) | None => return false,
        }
        true
    }
}

impl Permit {
    /// Adds units to this permit. Returns false, and changes nothing, if that would exceed the tenant's
    /// share.
    #[must_use]
    pub fn try_grow(&self, amount: usize) -> bool {
        let is_admitted = self.budget.take(self.tenant.as_ref(), amount);
        if is_admitted {
            self.amount.fetch_add(amount, Relaxed);
        }
        is_admitted
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let amount = *self.amount.get_mut();
        let mut usage = self.budget.usage.lock();
        match self.tenant.take() {
            None => usage.reserve -= amount,
            Some(tenant) => {
                usage.total -= amount;
                if let Some(held) = usage.by_tenant.remove(&tenant).filter(|held| *held > amount) {
                    usage.by_tenant.insert(tenant, held - amount);
                }
            }
        }
        drop(usage);
        self.budget.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    fn named(name: &str) -> Tenant {
        Tenant::Named(name.into())
    }

    #[test]
    fn the_reserve_outlasts_any_number_of_tenants_and_is_bounded() {
        let (budget, root) = (Budget::fair(64), Tenant::Administrator("root".into()));
        let tenants: Vec<_> = (0..100).filter_map(|n| budget.try_acquire(&named(&n.to_string()))).collect();
        let reserved: Vec<_> = (0..100).filter_map(|_| budget.try_acquire(&root)).collect();
        assert_eq!((tenants.len(), reserved.len()), (64, 16));
        drop((tenants, reserved));
        let usage = budget.0.usage.lock();
        assert_eq!((usage.total, usage.reserve, usage.by_tenant.len()), (0, 0, 0));
    }

    #[test]
    fn a_permit_grows_within_the_share_and_returns_everything() {
        let budget = Budget::new(Limits::fixed(100, 10));
        let permit = budget.try_acquire_many(&named("a"), 4).unwrap();
        assert_eq!([7, 6, 1].map(|amount| permit.try_grow(amount)), [false, true, false]);
        drop(permit);
        assert!(budget.try_acquire_many(&named("a"), 10).is_some());
    }

    #[test]
    fn a_backlog_is_served_in_order_and_delays_no_other_tenant() {
        let (budget, greedy, other) = (Budget::fair(2), named("greedy"), named("other"));
        let context = &mut Context::from_waker(Waker::noop());
        let first = budget.try_acquire(&greedy);
        let (mut second, mut third) = (pin!(budget.acquire(&greedy)), pin!(budget.acquire(&greedy)));
        assert!(second.as_mut().poll(context).is_pending() && third.as_mut().poll(context).is_pending());
        assert!(pin!(budget.acquire(&other)).poll(context).is_ready());
        drop(first);
        assert!(third.as_mut().poll(context).is_pending());
        assert!(second.poll(context).is_ready());
        assert!(third.poll(context).is_ready());
    }
}
