//! Rate limits.
//!
//! Limits the request rate and concurrent requests per client and Ingress. Each node counts independently.
//!
//! Rates use the generic cell rate algorithm: each request advances the theoretical arrival time of the next,
//! and a client may run ahead of it by its burst size.

use std::{collections::HashMap, net::IpAddr, sync::Arc};

use fair_share::subscriber;
use parking_lot::Mutex;
use routes::{Owner, access::ClientLimits};
use tokio::time::Instant;

use crate::limits;

/// The key for rate limiting: an Ingress and a client address. Once the maximum number of clients is tracked,
/// all further clients share the address `None`.
type Key = (Arc<Owner>, Option<IpAddr>);

/// Tracks usage per client. Cheap to clone.
#[derive(Clone, Default)]
pub struct RateLimiter(Arc<Mutex<HashMap<Key, ClientUsage>>>);

struct ClientUsage {
    /// For the per-second and the per-minute limit, when the client's next request would be due at the
    /// sustained rate.
    due: [Instant; 2],
    open: u32,
}

/// The client has exceeded a limit.
#[derive(Debug)]
pub struct Exceeded;

/// Counts a request as in flight until dropped.
pub struct Permit(RateLimiter, Key);

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(used) = self.0.0.lock().get_mut(&self.1) {
            used.open = used.open.saturating_sub(1);
        }
    }
}

impl RateLimiter {
    /// Admits a request, which is in flight until its permit is dropped. Rejected requests are not counted.
    pub fn admit(
        &self,
        owner: &Arc<Owner>,
        of: &ClientLimits,
        client: IpAddr,
        now: Instant,
    ) -> Result<Option<Permit>, Exceeded> {
        if (of.rates == [None, None] && of.open_max.is_none())
            || of.exempt.iter().any(|range| range.contains(&client))
        {
            return Ok(None);
        }
        let (mut all, mut key) = (self.0.lock(), (Arc::clone(owner), Some(subscriber(client))));
        if all.len() >= limits::RATE_CLIENTS_MAX && !all.contains_key(&key) {
            key.1 = None;
        }
        let used = all.entry(key.clone()).or_insert(ClientUsage { due: [now; 2], open: 0 });
        let mut due = used.due;
        for (due, rate) in due.iter_mut().zip(of.rates) {
            let Some(rate) = rate else { continue };
            if due.saturating_duration_since(now) > rate.interval.saturating_mul(rate.burst) {
                return Err(Exceeded);
            }
            *due = now.max(*due) + rate.interval;
        }
        if of.open_max.is_some_and(|max| used.open >= max) {
            return Err(Exceeded);
        }
        *used = ClientUsage { due, open: used.open + 1 };
        Ok(Some(Permit(self.clone(), key)))
    }

    /// Removes clients that have no requests in flight and their full burst available.
    pub fn sweep(&self, now: Instant) {
        self.0.lock().retain(|_, used| used.open > 0 || used.due.iter().any(|due| *due > now));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use routes::access::Rate;

    use super::*;

    #[test]
    fn a_client_gets_its_burst_and_then_its_rate() {
        let (limiter, owner, start) = (RateLimiter::default(), Arc::default(), Instant::now());
        let rate = Rate { interval: Duration::from_secs(1), burst: 4 };
        let of = ClientLimits {
            rates: [Some(rate), None],
            exempt: vec!["10.9.0.0/16".parse().unwrap()],
            open_max: None,
        };
        let admitted = |client: &str, second: u64| {
            let admit =
                || limiter.admit(&owner, &of, client.parse().unwrap(), start + Duration::from_secs(second));
            (0..20).filter(|_| admit().is_ok()).count()
        };
        assert_eq!([admitted("10.0.0.1", 0), admitted("10.0.0.1", 2), admitted("10.0.0.1", 99)], [5, 2, 5]);
        assert_eq!([admitted("10.0.0.2", 0), admitted("10.9.0.1", 0)], [5, 20]);
        assert_eq!([admitted("fd00::1", 0), admitted("fd00::2", 0), admitted("fd00:1::1", 0)], [5, 0, 5]);
        limiter.sweep(start + Duration::from_secs(100));
        assert_eq!(limiter.0.lock().len(), 1);
    }

    #[test]
    fn a_request_is_open_until_its_permit_is_dropped() {
        let (limiter, owner) = (RateLimiter::default(), Arc::default());
        let of = ClientLimits { open_max: Some(1), ..ClientLimits::default() };
        let admit = || limiter.admit(&owner, &of, [10, 0, 0, 1].into(), Instant::now());
        let first = admit().unwrap();
        assert!(admit().is_err());
        drop(first);
        assert!(admit().is_ok());
    }
}
