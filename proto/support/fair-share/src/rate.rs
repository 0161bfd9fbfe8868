//! Limits the rate of each tenant with the generic cell rate algorithm.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Tenant;

/// A per-tenant rate limiter. Administrators are exempt.
#[derive(Debug)]
pub struct RateLimit {
    interval: Duration,
    burst: u32,
    /// The time at which each recently active tenant's burst allowance is fully replenished.
    refilled: Mutex<HashMap<Tenant, Instant>>,
}

impl RateLimit {
    /// Admits `burst` operations at once, and then one per `interval`.
    pub fn new(interval: Duration, burst: u32) -> Self {
        Self { interval, burst, refilled: Mutex::default() }
    }

    /// Counts one operation. Returns false, and counts nothing, if the tenant is over its rate.
    pub fn admit(&self, tenant: &Tenant, now: Instant) -> bool {
        let mut refilled = self.refilled.lock();
        refilled.retain(|_, at| *at > now);
        let next = refilled.get(tenant).copied().unwrap_or(now) + self.interval;
        if next > now + self.interval * self.burst {
            return matches!(tenant, Tenant::Administrator(_));
        }
        refilled.insert(tenant.clone(), next);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tenant_has_a_burst_and_then_a_rate() {
        let (limit, start) = (RateLimit::new(Duration::from_secs(1), 5), Instant::now());
        let admitted = |tenant: Tenant, second: u64| {
            (0..100).filter(|_| limit.admit(&tenant, start + Duration::from_secs(second))).count()
        };
        assert_eq!([0, 2, 60].map(|second| admitted(Tenant::Named("a".into()), second)), [5, 2, 5]);
        assert_eq!(admitted(Tenant::Named("b".into()), 60), 5);
        assert_eq!(admitted(Tenant::Administrator("root".into()), 60), 100);
    }
}
