//! Connection limits.
//!
//! How many connections are open, and who loses one when there are too many.
//!
//! A connection begins as that of a stranger. It is known as soon as its client has shown a certificate, or has sent a request
//! that was authenticated. Strangers have a budget of their own: when it is used up, a new one takes the place of another, of the
//! address that has most of them, and there of the oldest. So whoever opens thousands of connections closes their own, and nobody
//! with a name is affected.
//!
//! One tenant may hold only a share of the places of the known. Further connections of that tenant stay with the strangers: they are
//! served as long as there is room.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use fair_share::{Budget, Limits, Permit, subscriber};
use parking_lot::Mutex;
use registry::Caller;
use tokio_util::sync::CancellationToken;

use crate::{inflight, limits};

/// All places.
#[derive(Debug)]
pub struct Connections {
    strangers_max: usize,
    known: Budget,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Strangers by address, oldest first, with what closes them.
    strangers: HashMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    strangers_count: usize,
    next: u64,
}

impl State {
    fn forget_stranger(&mut self, address: IpAddr, id: u64) -> Option<CancellationToken> {
        let ours = self.strangers.get_mut(&address)?;
        let found = ours.remove(&id);
        if ours.is_empty() {
            self.strangers.remove(&address);
        }
        self.strangers_count -= usize::from(found.is_some());
        found
    }

    /// Whose turn it is to go.
    fn next_to_go(&self) -> Option<(IpAddr, u64)> {
        let oldest = |ids: &BTreeMap<u64, CancellationToken>| ids.keys().next().copied().unwrap_or(u64::MAX);
        let (address, ids) =
            self.strangers.iter().max_by_key(|(_, ids)| (ids.len(), std::cmp::Reverse(oldest(ids))))?;
        Some((*address, oldest(ids)))
    }
}

impl Connections {
    /// Places for so many strangers, and for the known what is left of [`limits::CONNECTIONS_MAX`].
    pub(crate) fn new(strangers_max: usize) -> Arc<Self> {
        Self::with_limits(strangers_max, limits::CONNECTIONS_MAX.saturating_sub(strangers_max).max(1))
    }

    /// Places for so many connections of strangers, and so many of users. A new stranger takes the place of the oldest one of the
    /// address that has most.
    pub fn with_limits(strangers_max: usize, known_max: usize) -> Arc<Self> {
        let reserve = known_max / limits::CONNECTIONS_RESERVE_DIVISOR;
        let known = Budget::new(Limits { reserve, ..Limits::fair(known_max - reserve) });
        Arc::new(Self { strangers_max, known, state: Mutex::default() })
    }

    /// A place for a new connection. Another stranger may lose theirs.
    pub fn enter(self: &Arc<Self>, remote: IpAddr) -> ConnectionPermit {
        let (address, closed) = (subscriber(remote), CancellationToken::new());
        let mut state = self.state.lock();
        let id = state.next;
        state.next += 1;
        state.strangers.entry(address).or_default().insert(id, closed.clone());
        state.strangers_count += 1;
        if state.strangers_count > self.strangers_max
            && let Some((address, id)) = state.next_to_go()
            && let Some(closed) = state.forget_stranger(address, id)
        {
            closed.cancel();
        }
        ConnectionPermit { connections: Arc::clone(self), address, id, closed, known: OnceLock::new() }
    }
}

/// The place of an open connection, given back when dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    connections: Arc<Connections>,
    address: IpAddr,
    id: u64,
    closed: CancellationToken,
    /// Set once the client is authenticated; `None` if its tenant had no room.
    known: OnceLock<Option<Permit>>,
}

impl ConnectionPermit {
    /// The client has said who it is. What it says later changes nothing.
    pub fn belongs_to(&self, caller: &Caller) {
        self.known.get_or_init(|| {
            let permit = self.connections.known.try_acquire(&inflight::tenant(caller))?;
            self.connections.state.lock().forget_stranger(self.address, self.id).map(|_| permit)
        });
    }

    /// Waits until somebody else needs the place.
    pub async fn lost(&self) {
        self.closed.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.connections.state.lock().forget_stranger(self.address, self.id);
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
    fn who_opens_most_connections_closes_their_own() {
        let connections = Connections::new(4);
        let quiet = connections.enter(address(1));
        let node = connections.enter(address(2));
        node.belongs_to(&Caller::new("system:node:n1", &[]));
        let flood: Vec<_> = (0..100).map(|_| connections.enter(address(2))).collect();
        assert!(!is_lost(&quiet) && !is_lost(&node));
        let open: Vec<_> = (0..100).filter(|n| !is_lost(&flood[*n])).collect();
        assert_eq!(open, [97, 98, 99], "the oldest go first");
        // One who comes now has time to say who they are.
        let late = connections.enter(address(2));
        late.belongs_to(&Caller::new("ann", &[]));
        let more: Vec<_> = (0..100).map(|_| connections.enter(address(2))).collect();
        assert!(!is_lost(&late) && is_lost(&more[0]));
    }

    #[test]
    fn places_are_given_back() {
        let connections = Connections::new(2);
        for n in 0..10 {
            let (stranger, known) = (connections.enter(address(n)), connections.enter(address(n)));
            known.belongs_to(&Caller::new("ann", &[]));
            known.belongs_to(&Caller::new("bob", &[]));
            let _also_evicted = (connections.enter(address(n)), connections.enter(address(n)));
            assert!(is_lost(&stranger));
            // Too late: it is being closed.
            stranger.belongs_to(&Caller::new("eve", &[]));
        }
        let state = connections.state.lock();
        assert_eq!((state.strangers_count, state.strangers.len()), (0, 0));
        assert!(!connections.known.is_in_use());
    }

    #[test]
    fn one_tenant_cannot_take_the_places_of_all() {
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
