//! Connection limits.
//!
//! Counts open connections and selects one to evict when there are too many.
//!
//! A connection counts as unauthenticated until its client presents a certificate or sends an authenticated
//! request. Unauthenticated connections have their own budget. When that budget is exhausted, a new
//! connection evicts the oldest connection from the IP address with the most unauthenticated connections. A
//! client that floods the server thus evicts only its own connections, never authenticated ones.
//!
//! Each tenant may use only a share of the limit on authenticated connections. A tenant's additional
//! connections continue to count as unauthenticated: they are served, but may be evicted.
//!
//! The process may run out of file descriptors before it reaches these limits. Connections therefore never
//! take the last descriptors.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    os::fd::AsRawFd,
    sync::{Arc, OnceLock},
};

use fair_share::{Budget, Limits, Permit, subscriber};
use parking_lot::Mutex;
use registry::Caller;
use rustix::process::{Resource, getrlimit};
use tokio_util::sync::CancellationToken;

use crate::{inflight, limits};

/// Tracks open connections and enforces their limits.
#[derive(Debug)]
pub struct Connections {
    unauthenticated_max: usize,
    known: Budget,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Tokens that close the unauthenticated connections when canceled, grouped by client address, oldest
    /// first.
    unauthenticated: HashMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    unauthenticated_count: usize,
    next: u64,
}

impl State {
    fn remove_unauthenticated(&mut self, address: IpAddr, id: u64) -> Option<CancellationToken> {
        let ours = self.unauthenticated.get_mut(&address)?;
        let found = ours.remove(&id);
        if ours.is_empty() {
            self.unauthenticated.remove(&address);
        }
        self.unauthenticated_count -= usize::from(found.is_some());
        found
    }

    /// Closes the [`eviction_candidate`](Self::eviction_candidate).
    fn evict(&mut self) {
        if let Some((address, id)) = self.eviction_candidate()
            && let Some(closed) = self.remove_unauthenticated(address, id)
        {
            closed.cancel();
        }
    }

    /// Returns the oldest connection of the address with the most unauthenticated connections.
    fn eviction_candidate(&self) -> Option<(IpAddr, u64)> {
        let oldest = |ids: &BTreeMap<u64, CancellationToken>| ids.keys().next().copied().unwrap_or(u64::MAX);
        let (address, ids) =
            self.unauthenticated.iter().max_by_key(|(_, ids)| (ids.len(), std::cmp::Reverse(oldest(ids))))?;
        Some((*address, oldest(ids)))
    }
}

impl Connections {
    /// Allows `unauthenticated_max` unauthenticated connections, and the rest of [`limits::CONNECTIONS_MAX`]
    /// for authenticated ones.
    pub(crate) fn new(unauthenticated_max: usize) -> Arc<Self> {
        Self::with_limits(
            unauthenticated_max,
            limits::CONNECTIONS_MAX.saturating_sub(unauthenticated_max).max(1),
        )
    }

    /// Creates a tracker with separate limits for unauthenticated and authenticated connections.
    pub fn with_limits(unauthenticated_max: usize, known_max: usize) -> Arc<Self> {
        let reserve = known_max / limits::CONNECTIONS_RESERVE_DIVISOR;
        let known = Budget::new(Limits { reserve, ..Limits::fair(known_max - reserve) });
        Arc::new(Self { unauthenticated_max, known, state: Mutex::default() })
    }

    /// Returns whether a new socket must be closed, because it has one of the reserved file descriptors. In
    /// that case, also evicts half of the unauthenticated connections to make room for the next clients.
    pub fn refuses(&self, socket: &impl AsRawFd) -> bool {
        let descriptor = u64::try_from(socket.as_raw_fd()).unwrap_or_default();
        getrlimit(Resource::Nofile).current.is_some_and(|limit| self.refuses_descriptor(descriptor, limit))
    }

    fn refuses_descriptor(&self, descriptor: u64, limit: u64) -> bool {
        // The kernel assigns the lowest free number, so all lower ones are in use.
        let is_reserved = descriptor >= limit - limits::FILES_RESERVED.min(limit / 4);
        if is_reserved {
            let mut state = self.state.lock();
            for _ in 0..state.unauthenticated_count / 2 {
                state.evict();
            }
        }
        is_reserved
    }

    /// Admits a new connection as unauthenticated. If the limit is exceeded, finds the IP address with the
    /// most unauthenticated connections and evicts the oldest of them.
    pub fn enter(self: &Arc<Self>, remote: IpAddr) -> ConnectionPermit {
        let (address, closed) = (subscriber(remote), CancellationToken::new());
        let mut state = self.state.lock();
        let id = state.next;
        state.next += 1;
        state.unauthenticated.entry(address).or_default().insert(id, closed.clone());
        state.unauthenticated_count += 1;
        if state.unauthenticated_count > self.unauthenticated_max {
            state.evict();
        }
        ConnectionPermit { connections: Arc::clone(self), address, id, closed, known: OnceLock::new() }
    }
}

/// The permit of an open connection, released on drop.
#[derive(Debug)]
pub struct ConnectionPermit {
    connections: Arc<Connections>,
    address: IpAddr,
    id: u64,
    closed: CancellationToken,
    /// The connection's permit from its tenant's share of authenticated connections, set once the client
    /// authenticates. Holds `None` if that share was exhausted.
    known: OnceLock<Option<Permit>>,
}

impl ConnectionPermit {
    /// Counts the connection as authenticated if the user's tenant has not used up its share of connections.
    /// Only the first call has an effect.
    pub fn belongs_to(&self, caller: &Caller) {
        self.known.get_or_init(|| {
            let permit = self.connections.known.try_acquire(&inflight::tenant(caller))?;
            self.connections.state.lock().remove_unauthenticated(self.address, self.id).map(|_| permit)
        });
    }

    /// Resolves when the connection is evicted.
    pub async fn lost(&self) {
        self.closed.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.connections.state.lock().remove_unauthenticated(self.address, self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    fn is_lost(permit: &ConnectionPermit) -> bool {
        permit.closed.is_cancelled()
    }

    #[test]
    fn a_flooding_address_evicts_its_own_connections() {
        let connections = Connections::new(4);
        let quiet = connections.enter(address(1));
        let node = connections.enter(address(2));
        node.belongs_to(&Caller::new("system:node:n1", &[]));
        let flood: Vec<_> = (0..100).map(|_| connections.enter(address(2))).collect();
        assert!(!is_lost(&quiet) && !is_lost(&node));
        let open: Vec<_> = (0..100).filter(|n| !is_lost(&flood[*n])).collect();
        assert_eq!(open, [97, 98, 99], "the oldest go first");
        // A new connection survives long enough to authenticate.
        let late = connections.enter(address(2));
        late.belongs_to(&Caller::new("ann", &[]));
        let more: Vec<_> = (0..100).map(|_| connections.enter(address(2))).collect();
        assert!(!is_lost(&late) && is_lost(&more[0]));
    }

    #[test]
    fn the_last_descriptors_are_reserved() {
        let connections = Connections::new(100);
        let quiet = connections.enter(address(1));
        let flood: Vec<_> = (0..9).map(|_| connections.enter(address(2))).collect();
        assert!(!connections.refuses_descriptor(767, 1024) && !connections.refuses_descriptor(7679, 8192));
        assert!(!flood.iter().any(is_lost));
        assert!(connections.refuses_descriptor(768, 1024));
        assert_eq!((flood.iter().filter(|permit| is_lost(permit)).count(), is_lost(&quiet)), (5, false));
    }

    #[test]
    fn permits_are_released() {
        let connections = Connections::new(2);
        for n in 0..10 {
            let (anonymous, known) = (connections.enter(address(n)), connections.enter(address(n)));
            known.belongs_to(&Caller::new("ann", &[]));
            known.belongs_to(&Caller::new("bob", &[]));
            let _also_evicted = (connections.enter(address(n)), connections.enter(address(n)));
            assert!(is_lost(&anonymous));
            // Authenticating after eviction has no effect.
            anonymous.belongs_to(&Caller::new("eve", &[]));
        }
        let state = connections.state.lock();
        assert_eq!((state.unauthenticated_count, state.unauthenticated.len()), (0, 0));
        assert!(!connections.known.is_in_use());
    }

    #[test]
    fn one_tenant_cannot_take_all_connections() {
        let connections = Connections::new(limits::CONNECTIONS_MAX - 4);
        let places = ["a:one", "a:two", "a:three", "a:four", "b:one"].map(|account| {
            let permit = connections.enter(address(1));
            permit.belongs_to(&Caller::new(&format!("system:serviceaccount:{account}"), &[]));
            permit
        });
        assert_eq!(
            places.map(|permit| permit.known.get().unwrap().is_some()),
            [true, true, false, false, true]
        );
    }
}
