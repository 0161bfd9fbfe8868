//! Preprocesses a NetworkPolicy for planning, so that its long lists are not parsed again when pods change.
//!
//! Follows the documentation of `networking.k8s.io/v1`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use k8s_openapi::{
    api::networking::v1::{NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec},
    apimachinery::pkg::{apis::meta::v1::LabelSelector, util::intstr::IntOrString},
};
use sha2::{Digest, Sha256};

use super::{
    ranges::{Ranges, merged},
    rules::{Direction, Protocol},
};

/// A parsed NetworkPolicy.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// Selects the pods that the policy isolates in its namespace.
    pub subjects: LabelSelector,
    /// The isolated directions, each with its allow rules.
    pub directions: BTreeMap<Direction, Vec<PolicyRule>>,
    /// The total number of rules, peers and ranges.
    pub size: usize,
}

/// One ingress or egress rule of a policy.
#[derive(Clone, Debug, PartialEq)]
pub struct PolicyRule {
    /// A hash of the rule's peers. Rules in one namespace with the same peers share their nftables sets.
    pub peers_name: String,
    /// Whether the rule lists no peers and so matches all.
    pub matches_any_peer: bool,
    /// Pairs of namespace selector and pod selector. `None` selects the policy's namespace.
    pub selectors: Vec<(Option<LabelSelector>, LabelSelector)>,
    /// The addresses of the rule's `ipBlock` peers.
    pub blocks: Ranges,
    /// Whether the rule lists no ports and so matches all.
    pub matches_any_port: bool,
    /// Numeric ports, as merged ranges.
    pub numbers: BTreeMap<Protocol, Vec<(u16, u16)>>,
    /// Named ports.
    pub names: BTreeMap<Protocol, BTreeSet<String>>,
}

impl Policy {
    /// Parses the spec of a policy in `namespace`.
    pub fn read(namespace: &str, spec: &NetworkPolicySpec) -> Self {
        let has = |kind: &str| match list(&spec.policy_types) {
            [] => kind == "Ingress" || !list(&spec.egress).is_empty(),
            kinds => kinds.iter().any(|of| of == kind),
        };
        let mut directions = BTreeMap::<_, Vec<PolicyRule>>::new();
        if has("Ingress") {
            let rules = list(&spec.ingress).iter();
            let rules = rules.map(|rule| PolicyRule::read(namespace, list(&rule.from), list(&rule.ports)));
            directions.insert(Direction::Ingress, rules.collect());
        }
        if has("Egress") {
            let rules = list(&spec.egress).iter();
            let rules = rules.map(|rule| PolicyRule::read(namespace, list(&rule.to), list(&rule.ports)));
            directions.insert(Direction::Egress, rules.collect());
        }
        let size = directions.values().flatten().map(PolicyRule::size).sum();
        Self { subjects: spec.pod_selector.clone().unwrap_or_default(), directions, size }
    }
}

impl PolicyRule {
    fn read(namespace: &str, peers: &[NetworkPolicyPeer], ports: &[NetworkPolicyPort]) -> Self {
        let mut numbers: BTreeMap<Protocol, Vec<(u16, u16)>> = BTreeMap::new();
        let mut names: BTreeMap<Protocol, BTreeSet<String>> = BTreeMap::new();
        for port in ports {
            let Some(protocol) = Protocol::read(port.protocol.as_deref()) else { continue };
            let (first, last) = match &port.port {
                None => (0, u16::MAX.into()),
                Some(IntOrString::Int(first)) => (*first, port.end_port.unwrap_or(*first)),
                Some(IntOrString::String(name)) => {
                    names.entry(protocol).or_default().insert(name.clone());
                    continue;
                }
            };
            // Skip invalid ranges, which would make the kernel reject the rules of all namespaces.
            if let (Ok(first), Ok(last)) = (u16::try_from(first), u16::try_from(last))
                && first <= last
            {
                numbers.entry(protocol).or_default().push((first, last));
            }
        }
        let selectors =
            peers.iter().filter(|peer| peer.namespace_selector.is_some() || peer.pod_selector.is_some());
        Self {
            peers_name: name("", &(namespace, peers)),
            matches_any_peer: peers.is_empty(),
            selectors: selectors
                .map(|peer| (peer.namespace_selector.clone(), peer.pod_selector.clone().unwrap_or_default()))
                .collect(),
            blocks: Ranges::of(peers.iter().filter_map(|peer| peer.ip_block.as_ref())),
            matches_any_port: ports.is_empty(),
            numbers: numbers.into_iter().map(|(protocol, ranges)| (protocol, merged(ranges))).collect(),
            names,
        }
    }

    fn size(&self) -> usize {
        let ports: usize =
            self.numbers.values().map(Vec::len).chain(self.names.values().map(BTreeSet::len)).sum();
        1 + self.selectors.len() + self.blocks.iter().count() + ports
    }
}

fn list<T>(list: &Option<Vec<T>>) -> &[T] {
    list.as_deref().unwrap_or_default()
}

/// Derives a name from a hash of `source`. SHA-256 prevents users from crafting collisions with other
/// policies.
pub fn name(prefix: &str, source: &impl Debug) -> String {
    let digest = Sha256::digest(format!("{source:?}"));
    let (half, _) = digest.split_at(16);
    half.iter().fold(format!("{prefix}-"), |name, byte| format!("{name}{byte:02x}"))
}
