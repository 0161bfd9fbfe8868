//! Data types for the desired policy rules of this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::budget::Exceeded;
pub use crate::{Family, proxy::plan::Protocol};

/// The traffic direction that a policy applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Traffic to the pod.
    Ingress,
    /// Traffic from the pod.
    Egress,
}

/// The element type of an nftables set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Pod addresses, which change frequently.
    Addresses(Family),
    /// Address ranges from the policy's IP blocks.
    Ranges(Family),
    /// Tuples of address, protocol and port, resolved from named ports.
    Endpoints(Family),
    /// Ranges of ports.
    Ports,
}

/// An element of an nftables set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// One address.
    Address(IpAddr),
    /// An inclusive address range.
    Range(IpAddr, IpAddr),
    /// A pod's address, protocol and port.
    Endpoint(IpAddr, Protocol, u16),
    /// An inclusive port range.
    Ports(u16, u16),
}

/// A non-empty set whose elements all have the same type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    /// The element type.
    pub kind: Kind,
    /// The members of the set.
    pub elements: BTreeSet<Element>,
}

/// The ports that a rule allows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ports {
    /// All ports, including protocols without ports.
    Any,
    /// The ports in the named set.
    Set(Protocol, String),
    /// An inclusive port range.
    Range(Protocol, u16, u16),
}

/// A rule that allows traffic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// The name of the nftables set that holds the allowed peers; `None` matches any peer.
    pub set: Option<String>,
    /// The destination ports.
    pub ports: Ports,
}

impl Rule {
    /// Returns the names of the sets that the rule references.
    pub fn sets(&self) -> impl Iterator<Item = &String> {
        let ports = match &self.ports {
            Ports::Set(_, set) => Some(set),
            Ports::Any | Ports::Range(..) => None,
        };
        self.set.iter().chain(ports)
    }
}

/// The traffic allowed to or from a group of pods. Everything else is dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Whether the chain filters ingress or egress.
    pub direction: Direction,
    /// Traffic is allowed if any rule matches.
    pub rules: BTreeSet<Rule>,
}

/// The desired kernel state for network policies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleSet {
    /// Whether the cluster has any policies. If not, there is no table and no per-packet overhead.
    pub is_enforced: bool,
    /// Addresses of the known pods on this node. Traffic to any other local pod is blocked.
    pub pods: BTreeSet<IpAddr>,
    /// The ports on which the local ingress proxy listens.
    pub proxy_ports: BTreeSet<(Protocol, u16)>,
    /// The policies that exceeded their namespace's cost limit and therefore allow nothing on this node, by
    /// namespace and name.
    pub left_out: BTreeMap<(String, String), Exceeded>,
    /// The nftables sets by name. A name is derived from the policy's selector, so it stays the same as pods
    /// change.
    pub sets: BTreeMap<String, Set>,
    /// Chains by name. A name is derived from the rules, so chains are immutable and shared by pods with the
    /// same rules.
    pub chains: BTreeMap<String, Chain>,
    /// The chain for each isolated local address. Known pods without an entry are not isolated.
    pub isolated: BTreeMap<(Direction, IpAddr), String>,
}
