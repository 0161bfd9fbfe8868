//! Connection limits.
//!
//! How many connections are open, and who loses one when there are too many.
//!
//! A connection begins as that of a stranger. It is known as soon as its client has shown a certificate, or has sent a request
//! that was authenticated. Strangers have a budget of their own: when it is used up, a new one takes the place of another, of the
//! address that has most of them, and there of the oldest. So whoever opens thousands of connections closes their own, and nobody
//! with a name is affected.
//!
//! One user may hold only a share of the places of the known. Further connections of that user stay with the strangers: they are
//! served as long as there is room.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::limits;

/// All places.
#[derive(Debug)]
pub struct Connections {
    strangers_max: usize,
    known_max: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Strangers by address, oldest first, with what closes them.
    strangers: HashMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    strangers_count: usize,
    /// How many connections each user has.
    known: HashMap<String, usize>,
    known_count: usize,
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
        Arc::new(Self { strangers_max, known_max, state: Mutex::default() })
    }

    /// A place for a new connection. Another stranger may lose theirs.
    pub fn enter(self: &Arc<Self>, remote: IpAddr) -> ConnectionPermit {
        let (address, closed) = (network(remote), CancellationToken::new());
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
        ConnectionPermit { connections: Arc::clone(self), address, id, closed, user: OnceLock::new() }
    }
}

/// The place of an open connection, given back when dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    connections: Arc<Connections>,
    address: IpAddr,
    id: u64,
    closed: CancellationToken,
    /// Who is at the other end; empty for one who stays with the strangers.
    user: OnceLock<String>,
}

impl ConnectionPermit {
    /// The client has said who it is. What it says later changes nothing.
    pub fn belongs_to(&self, user: &str) {
        if self.user.get().is_some() {
            return;
        }
        self.user.get_or_init(|| {
            let mut state = self.connections.state.lock();
            let held = state.known.get(user).copied().unwrap_or(0);
            let share = self.connections.known_max.div_ceil(limits::USER_SHARE);
            let is_full = state.known_count >= self.connections.known_max || held >= share;
            if is_full || state.forget_stranger(self.address, self.id).is_none() {
                return String::new();
            }
            state.known_count += 1;
            *state.known.entry(user.to_owned()).or_default() += 1;
            user.to_owned()
        });
    }

    /// Waits until somebody else needs the place.
    pub async fn lost(&self) {
        self.closed.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.connections.state.lock();
        match self.user.get().filter(|user| !user.is_empty()) {
            None => drop(state.forget_stranger(self.address, self.id)),
            Some(user) => {
                state.known_count -= 1;
                if let Some(held) = state.known.get_mut(user) {
                    *held -= 1;
                    if *held == 0 {
                        state.known.remove(user);
                    }
                }
            }
        }
    }
}

/// Who has one address of IPv6 has the whole network of 64 bits.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
        address => address,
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
        node.belongs_to("system:node:n1");
        let flood: Vec<_> = (0..100).map(|_| connections.enter(address(2))).collect();
        assert!(!is_lost(&quiet) && !is_lost(&node));
        let open: Vec<_> = (0..100).filter(|n| !is_lost(&flood[*n])).collect();
        assert_eq!(open, [97, 98, 99], "the oldest go first");
        // One who comes now has time to say who they are.
        let late = connections.enter(address(2));
        late.belongs_to("ann");
        let more: Vec<_> = (0..100).map(|_| connections.enter(address(2))).collect();
        assert!(!is_lost(&late) && is_lost(&more[0]));
    }

    #[test]
    fn places_are_given_back() {
        let connections = Connections::new(2);
        for n in 0..10 {
            let (stranger, known) = (connections.enter(address(n)), connections.enter(address(n)));
            known.belongs_to("ann");
            known.belongs_to("bob");
            let _also_evicted = (connections.enter(address(n)), connections.enter(address(n)));
            assert!(is_lost(&stranger));
            // Too late: it is being closed.
            stranger.belongs_to("eve");
        }
        let state = connections.state.lock();
        assert_eq!((state.strangers_count, state.strangers.len()), (0, 0));
        assert_eq!((state.known_count, state.known.len()), (0, 0));
    }

    #[test]
    fn one_user_cannot_take_the_places_of_all() {
        let connections = Connections::new(limits::CONNECTIONS_MAX - 4);
        let places: Vec<_> = (0..5).map(|_| connections.enter(address(1))).collect();
        places[..4].iter().for_each(|permit| permit.belongs_to("ann"));
        places[4].belongs_to("bob");
        assert_eq!(connections.state.lock().known, HashMap::from([("ann".into(), 2), ("bob".into(), 1)]));
    }

    #[test]
    fn a_network_counts_as_one_address() {
        let parsed = |text: &str| network(text.parse().unwrap());
        assert_eq!(parsed("2001:db8::1"), parsed("2001:db8::ffff:1:2"));
        assert_ne!(parsed("2001:db8::1"), parsed("2001:db8:0:1::1"));
        assert_eq!(parsed("::ffff:10.0.0.1"), address(1));
    }
}
