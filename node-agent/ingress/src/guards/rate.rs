//! Rate limits.
//!
//! Limits of rate and of open requests, for each client of each Ingress. Each node counts for itself.
//!
//! A rate is kept by the generic cell rate algorithm: the time at which the next request is due moves on with each request,
//! and a client may be ahead of it by its burst.

use std::{collections::HashMap, net::IpAddr, sync::Arc};

use fair_share::subscriber;
use parking_lot::Mutex;
use routes::{Owner, access::ClientLimits};
use tokio::time::Instant;

use crate::limits;

/// An Ingress and a client. No client stands for all that did not fit.
type Key = (Arc<Owner>, Option<IpAddr>);

/// What clients have used. Cheap to clone.
#[derive(Clone, Default)]
pub struct RateLimiter(Arc<Mutex<HashMap<Key, Used>>>);

struct Used {
    /// One for each rate.
    due: [Instant; 2],
    open: u32,
}

/// A client has asked too much.
#[derive(Debug)]
pub struct Exceeded;

/// An open request.
pub struct Permit(RateLimiter, Key);

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(used) = self.0.0.lock().get_mut(&self.1) {
            used.open = used.open.saturating_sub(1);
        }
    }
}

impl RateLimiter {
    /// Counts a request, which is open until its permit is dropped. One that is refused does not count.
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
        let used = all.entry(key.clone()).or_insert(Used { due: [now; 2], open: 0 });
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
        *used = Used { due, open: used.open + 1 };
        Ok(Some(Permit(self.clone(), key)))
    }

    /// Forgets the clients that are as good as new.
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
