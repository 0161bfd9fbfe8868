//! Renders the chains and sets that implement session affinity.
//!
//! Each endpoint has a set of its recent clients. The kernel adds a client on its first connection, refreshes
//! it on each later one, and removes it after the timeout. The set is deleted only with its endpoint, so only
//! the clients of a removed endpoint are reassigned.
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
//! The kernel limits a set to 65,535 clients. A rule whose set is full does not match, so the client falls
//! through to a later endpoint, or finally to a random endpoint without affinity. The sets do not declare
//! this size, because the kernel would then preallocate it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use super::{
    Options,
    plan::{Backend, Frontend, NodeFrontend},
};
use crate::nftables::Transaction;

/// A way for clients to reach a Service port: through a Service address or through a node port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    /// One of the Service's addresses.
    Address(Frontend),
    /// The Service's node port.
    NodePort(NodeFrontend),
    /// An external address, for the clients to which `externalTrafficPolicy: Local` applies.
    LocalAddress(Frontend),
    /// The node port, for the clients to which `externalTrafficPolicy: Local` applies.
    LocalNodePort(NodeFrontend),
}

impl Entry {
    /// Returns the name of the entry point's chain.
    pub(super) fn chain(self) -> String {
        match self {
            Self::Address(front) => format!("affinity-{}", front_name(front)),
            Self::NodePort((protocol, port)) => format!("node-affinity-{}-{port}", protocol.name()),
            Self::LocalAddress(front) => format!("local-{}", Self::Address(front).chain()),
            Self::LocalNodePort(front) => format!("local-{}", Self::NodePort(front).chain()),
        }
    }

    /// Returns the name of the chain that selects one of `count` endpoints at random.
    pub(super) fn pick_chain(self, count: usize) -> String {
        match self {
            Self::Address(_) => format!("pick-{count}"),
            Self::NodePort(_) => format!("node-pick-{count}"),
            Self::LocalAddress(_) => format!("local-pick-{count}"),
            Self::LocalNodePort(_) => format!("local-node-pick-{count}"),
        }
    }
}

/// The session affinity settings and endpoints for one Service address and port, or for one node port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    /// The cluster IP and port. The client sets are named after it, so a client keeps the same endpoint
    /// through all of the Service's addresses and its node port.
    pub service: Frontend,
    /// How long affinity lasts after a client's last new connection.
    pub timeout_seconds: u32,
    /// The endpoints; never empty.
    pub backends: Vec<Backend>,
}

impl Affinity {
    fn set(&self, (address, port): Backend) -> String {
        format!("clients-{}-{}-{port}", front_name(self.service), address_name(address))
    }

    /// Returns the rules that select an endpoint and record the client in its set.
    pub(super) fn rules(&self, options: &Options) -> Vec<String> {
        let (ip, protocol, seconds) = (options.family().nft(), self.service.1.name(), self.timeout_seconds);
        // Put the timeout in the rule instead of the set, so that changing it preserves existing clients.
        let lead = |back: Backend| {
            let (set, to) = (self.set(back), SocketAddr::from(back));
            format!("update @{set} {{ {ip} saddr timeout {seconds}s }} meta l4proto {protocol} dnat to {to}")
        };
        let known =
            self.backends.iter().map(|back| format!("{ip} saddr @{} {}", self.set(*back), lead(*back)));
        let left = (1..=self.backends.len()).rev();
        let new = self.backends.iter().zip(left);
        known
            .chain(new.map(|(back, left)| format!("numgen random mod {left} == 0 {}", lead(*back))))
            .collect()
    }
}

/// Returns the names of the nftables sets that record each endpoint's recent clients.
pub(super) fn sets(chains: &BTreeMap<Entry, Affinity>) -> BTreeSet<String> {
    chains.values().flat_map(|affinity| affinity.backends.iter().map(|back| affinity.set(*back))).collect()
}

/// Appends the statements that change the chains and sets from `before` to `after`. No map may still
/// reference a deleted chain.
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
        let ip = options.family().nft();
        writer.push("add set", &format!("{set} {{ typeof {ip} saddr; flags dynamic,timeout; }}"));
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

fn front_name((address, protocol, port): Frontend) -> String {
    format!("{}-{}-{port}", address_name(address), protocol.name())
}

/// Formats an address for an nft identifier, which cannot contain colons.
fn address_name(address: IpAddr) -> String {
    address.to_string().replace(':', "_")
}
