//! Tracks pending connections, and selects the one to evict.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

use tokio_util::sync::CancellationToken;

/// Identifies a connection by its client and its position in the order of arrival.
pub type Key = (IpAddr, u64);

/// The connections that can be evicted, each with the token that closes it.
#[derive(Debug, Default)]
pub struct Pending {
    by_client: BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    count: usize,
    arrivals: u64,
}

impl Pending {
    pub fn count(&self) -> usize {
        self.count
    }

    pub fn insert(&mut self, client: IpAddr, evicted: CancellationToken) -> Key {
        self.arrivals += 1;
        self.count += 1;
        self.by_client.entry(client).or_default().insert(self.arrivals, evicted);
        (client, self.arrivals)
    }

    pub fn remove(&mut self, (client, arrival): Key) -> Option<CancellationToken> {
        let connections = self.by_client.get_mut(&client)?;
        let evicted = connections.remove(&arrival)?;
        if connections.is_empty() {
            self.by_client.remove(&client);
        }
        self.count -= 1;
        Some(evicted)
    }

    /// Evicts one connection. Returns false if there is none.
    pub fn evict(&mut self) -> bool {
        self.candidate().and_then(|key| self.remove(key)).inspect(CancellationToken::cancel).is_some()
    }

    /// Selects the oldest connection of the client that has the most. Recent arrivals are exempt, because a
    /// client with two connections would otherwise lose to a flood from many addresses.
    fn candidate(&self) -> Option<Key> {
        let last_candidate = self.arrivals - self.count as u64 / 2;
        let oldest = self.by_client.iter().filter_map(|(client, connections)| {
            let arrival = *connections.keys().next()?;
            (arrival <= last_candidate).then_some((connections.len(), Reverse(arrival), *client))
        });
        oldest.max().map(|(_, Reverse(arrival), client)| (client, arrival))
    }
}
