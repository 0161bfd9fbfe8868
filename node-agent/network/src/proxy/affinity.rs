//! Session affinity: the chains and sets that keep a client with its endpoint. Pure.
//!
//! Each endpoint has a set of the clients that came to it lately. The kernel adds a client with its first connection,
//! renews it with each further one, and drops it after the timeout. The set goes with its endpoint and no other change
//! touches it, so only the clients of an endpoint that is gone choose again.
//!
//! ```text
//!   vmap services --> chain affinity-10.96.0.5-tcp-80
//!                       client in the set of A?   renew it, dnat to A
//!                       client in the set of B?   renew it, dnat to B
//!                       one time in two           add it to the set of A, dnat to A
//!                       otherwise                 add it to the set of B, dnat to B
//!                       goto pick-2
//! ```
//!
//! Bound: the kernel lets a set hold 65,535 clients. A rule that cannot add one more does not match, so the client goes
//! to a later endpoint, or at last to any one without being remembered. The sets do not name this size, because the
//! kernel would then allocate a table for that many at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use super::{
    Options,
    plan::{Back, Front, NodeFront},
};
use crate::nftables::Transaction;

/// Where connections to a port of a service arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    /// At one of its addresses.
    Address(Front),
    /// At its node port.
    NodePort(NodeFront),
}

impl Entry {
    /// The name of its chain.
    pub(super) fn chain(self) -> String {
        match self {
            Self::Address(front) => format!("affinity-{}", front_name(front)),
            Self::NodePort((protocol, port)) => format!("node-affinity-{}-{port}", protocol.name()),
        }
    }
}

/// What the chain of an entry chooses from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    /// The cluster address and port. It names the sets, so a client has one endpoint by whichever entry it comes.
    pub service: Front,
    /// For how long after its last new connection a client is remembered.
    pub timeout_seconds: u32,
    /// The endpoints; never none.
    pub backs: Vec<Back>,
}

impl Affinity {
    fn set(&self, (address, port): Back) -> String {
        format!("clients-{}-{}-{port}", front_name(self.service), address_name(address))
    }

    /// The rules that lead to an endpoint and remember the client there.
    pub(super) fn rules(&self, options: &Options) -> Vec<String> {
        let (ip, protocol, seconds) = (options.family().nft(), self.service.1.name(), self.timeout_seconds);
        // The timeout is in the rule and not in the set, so that it can change while the clients stay.
        let lead = |back: Back| {
            let (set, to) = (self.set(back), SocketAddr::from(back));
            format!("update @{set} {{ {ip} saddr timeout {seconds}s }} meta l4proto {protocol} dnat to {to}")
        };
        let known = self.backs.iter().map(|back| format!("{ip} saddr @{} {}", self.set(*back), lead(*back)));
        let left = (1..=self.backs.len()).rev();
        let new = self.backs.iter().zip(left);
        known
            .chain(new.map(|(back, left)| format!("numgen random mod {left} == 0 {}", lead(*back))))
            .collect()
    }
}

/// The names of all sets of clients.
pub(super) fn sets(chains: &BTreeMap<Entry, Affinity>) -> BTreeSet<String> {
    chains.values().flat_map(|affinity| affinity.backs.iter().map(|back| affinity.set(*back))).collect()
}

/// Writes what turns the chains and sets of `before` into those of `after`. No map may lead to a chain that goes.
pub(super) fn difference(
    writer: &mut Transaction,
    options: &Options,
    before: &BTreeMap<Entry, Affinity>,
    after: &BTreeMap<Entry, Affinity>,
    rules: impl Fn(Entry, &Affinity) -> Vec<String>,
) {
    if before == after {
        return;
    }
    let (old_sets, new_sets) = (sets(before), sets(after));
    for set in new_sets.difference(&old_sets) {
        let address = options.family().nft_address();
        writer.push("add set", &format!("{set} {{ type {address}; flags dynamic,timeout; }}"));
    }
    for (entry, affinity) in after.iter().filter(|(entry, affinity)| before.get(*entry) != Some(*affinity)) {
        let (verb, chain) = (if before.contains_key(entry) { "flush" } else { "add" }, entry.chain());
        writer.push(&format!("{verb} chain"), &chain);
        for rule in rules(*entry, affinity) {
            writer.rule(&format!("{chain} {rule}"));
        }
    }
    for entry in before.keys().filter(|entry| !after.contains_key(*entry)) {
        writer.push("flush chain", &entry.chain());
        writer.push("delete chain", &entry.chain());
    }
    for set in old_sets.difference(&new_sets) {
        writer.push("delete set", set);
    }
}

fn front_name((address, protocol, port): Front) -> String {
    format!("{}-{}-{port}", address_name(address), protocol.name())
}

/// Names in nft have no colons.
fn address_name(address: IpAddr) -> String {
    address.to_string().replace(':', "_")
}
