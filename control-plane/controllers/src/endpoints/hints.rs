//! Computes topology hints, which tell service proxies the zone or node that an endpoint should serve.
//! Performs no I/O.
//!
//! A Service enables hints with `spec.trafficDistribution` or with the older topology-aware routing
//! annotation, which takes precedence. Follows `trafficdist` and `topologycache` in k8s.io/endpointslice.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use api::quantity::Quantity;
use client::refs;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::{Endpoint, EndpointHints, ForNode, ForZone},
};

/// Node label that names the zone.
const ZONE: &str = "topology.kubernetes.io/zone";
/// The annotations that enable topology-aware routing, in order of precedence.
const MODES: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
/// Nodes with one of these labels are not expected to send traffic.
const CONTROL_PLANE: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// The maximum load of an endpoint with hints, as a percentage of its load without hints. Matches upstream.
const LOAD_PERCENT_MAX: u128 = 120;

/// The distribution of nodes across zones.
#[derive(Debug, Default)]
pub(super) struct Topology {
    /// Maps node names to zones. Nodes without a zone are omitted.
    pub(super) zones: HashMap<String, String>,
    /// Allocatable millicores per zone, as an estimate of its traffic share. Empty if a node lacks a zone or
    /// CPU value.
    cpu_millis: BTreeMap<String, u128>,
}

/// Returns a node's zone and, if it is expected to send traffic, its allocatable millicores.
pub(super) fn zone_and_cpu(node: &Node) -> (Option<&String>, Option<u128>) {
    let label = |name: &str| node.metadata.labels.as_ref()?.get(name);
    let is_ready = client::nodes::is_ready(node);
    let cpu = || {
        let cpu: Quantity = node.status.as_ref()?.allocatable.as_ref()?.get("cpu")?.0.parse().ok()?;
        u128::try_from(cpu.millis()).ok()
    };
    let sends = is_ready && CONTROL_PLANE.iter().all(|name| label(name).is_none());
    (label(ZONE).filter(|zone| !zone.is_empty()), sends.then(|| cpu().unwrap_or(0)))
}

impl Topology {
    pub(super) fn of(nodes: &[Arc<Node>]) -> Self {
        let (mut topology, mut is_complete) = (Self::default(), true);
        for node in nodes {
            let (zone, cpu) = zone_and_cpu(node);
            topology.zones.extend(zone.map(|zone| (refs::name(&**node).to_owned(), zone.clone())));
            match (zone, cpu) {
                (_, None) => {}
                (Some(zone), Some(cpu @ 1..)) => *topology.cpu_millis.entry(zone.clone()).or_default() += cpu,
                _ => is_complete = false,
            }
        }
        if !is_complete {
            topology.cpu_millis.clear();
        }
        topology
    }

    /// Returns how many endpoints each zone gets, given the zone of each endpoint. An endpoint is lent to
    /// another zone only if that clearly improves the balance. Returns `None` if there are too few endpoints
    /// to avoid overloading some.
    fn shares(&self, homes: &[&str]) -> Option<BTreeMap<String, u128>> {
        let (count, total) = (homes.len() as u128, self.cpu_millis.values().sum::<u128>());
        let least = |cpu: u128| (cpu * count * 100).div_ceil(total * LOAD_PERCENT_MAX);
        if self.cpu_millis.len() < 2 || self.cpu_millis.values().map(|cpu| least(*cpu)).sum::<u128>() > count
        {
            return None;
        }
        let mut shares: BTreeMap<String, u128> =
            self.cpu_millis.keys().map(|zone| (zone.clone(), 0)).collect();
        for home in homes {
            *shares.entry((*home).to_owned()).or_default() += 1;
        }
        loop {
            let surpluses = self.cpu_millis.iter().map(|(zone, cpu)| {
                let fair = ((cpu * count) as f64 / total as f64).max(least(*cpu) as f64);
                (shares[zone] as f64 - fair, zone)
            });
            let (surplus, lender) = surpluses.clone().max_by(|a, b| a.0.total_cmp(&b.0))?;
            let (lowest, borrower) = surpluses.min_by(|a, b| a.0.total_cmp(&b.0))?;
            if surplus.min(-lowest) < 0.5 || surplus.max(-lowest) < 1.0 {
                return Some(shares);
            }
            *shares.get_mut(lender)? -= 1;
            *shares.get_mut(borrower)? += 1;
        }
    }
}

/// Returns whether the Service uses automatic topology hints, which also depend on nodes that run none of its
/// pods.
pub(super) fn is_automatic(service: &Service) -> bool {
    let mode = MODES.iter().find_map(|name| service.metadata.annotations.as_ref()?.get(*name));
    mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
}

/// Sets the hints on the ready endpoints of one address family.
pub(super) fn add<'a>(
    service: &Service,
    topology: &Topology,
    endpoints: impl Iterator<Item = &'a mut Endpoint>,
) {
    let is_ready =
        |endpoint: &&mut Endpoint| endpoint.conditions.as_ref().and_then(|c| c.ready) == Some(true);
    let ready = endpoints.filter(is_ready);
    if is_automatic(service) {
        return assign_proportionally(topology, ready.collect());
    }
    let by_node = match service.spec.as_ref().and_then(|spec| spec.traffic_distribution.as_deref()) {
        Some("PreferSameZone" | "PreferClose") => false,
        Some("PreferSameNode") => true,
        _ => return,
    };
    for endpoint in ready {
        let node = endpoint.node_name.clone().filter(|_| by_node);
        endpoint.hints = hints(endpoint.zone.clone(), node);
    }
}

/// Assigns each endpoint to its own zone until that zone has its proportional share of endpoints. The
/// remaining endpoints are assigned to zones that are below their share.
fn assign_proportionally(topology: &Topology, mut ready: Vec<&mut Endpoint>) {
    let homes: Option<Vec<&str>> = ready.iter().map(|endpoint| endpoint.zone.as_deref()).collect();
    let Some(mut shares) = homes.and_then(|homes| topology.shares(&homes)) else { return };
    // Sort, so that hints are stable across reconciles.
    ready.sort_by(|a, b| a.addresses.cmp(&b.addresses));
    for endpoint in &mut ready {
        if let Some(share @ 1..) = endpoint.zone.as_deref().and_then(|zone| shares.get_mut(zone)) {
            *share -= 1;
            endpoint.hints = hints(endpoint.zone.clone(), None);
        }
    }
    let wanted = shares.iter().flat_map(|(zone, share)| (0..*share).map(move |_| zone));
    for (endpoint, zone) in ready.into_iter().filter(|endpoint| endpoint.hints.is_none()).zip(wanted) {
        endpoint.hints = hints(Some(zone.clone()), None);
    }
}

fn hints(zone: Option<String>, node: Option<String>) -> Option<EndpointHints> {
    (zone.is_some() || node.is_some()).then(|| EndpointHints {
        for_zones: zone.map(|name| vec![ForZone { name }]),
        for_nodes: node.map(|name| vec![ForNode { name }]),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// `nodes` lists zones and their CPUs. Each letter in `endpoints` is an endpoint in that zone. Uppercase
    /// means not ready.
    fn check(service: &Value, nodes: &[(&str, u32)], endpoints: &str, expect: &str) {
        let node = |(zone, cpu): &(&str, u32)| {
            let status = json!({"allocatable": {"cpu": cpu.to_string()}, "conditions": [{"type": "Ready", "status": "True"}]});
            let node = json!({"metadata": {"name": zone, "labels": {ZONE: zone}}, "status": status});
            Arc::new(serde_json::from_value(node).unwrap())
        };
        let topology = Topology::of(&nodes.iter().map(node).collect::<Vec<_>>());
        let endpoint = |(n, zone): (usize, char)| {
            let endpoint = json!({"addresses": [format!("10.0.0.{n}")], "nodeName": "n", "zone": zone.to_ascii_lowercase(),
                "conditions": {"ready": zone.is_lowercase()}});
            serde_json::from_value(endpoint).unwrap()
        };
        let mut all: Vec<Endpoint> = endpoints.chars().enumerate().map(endpoint).collect();
        add(&serde_json::from_value(service.clone()).unwrap(), &topology, all.iter_mut());
        let render = |endpoint: Endpoint| {
            let Some(hints) = endpoint.hints else { return "-".to_owned() };
            let nodes = hints.for_nodes.into_iter().flatten().map(|node| node.name);
            hints.for_zones.into_iter().flatten().map(|zone| zone.name).chain(nodes).collect()
        };
        assert_eq!(
            all.into_iter().map(render).collect::<Vec<_>>().join(" "),
            expect,
            "{nodes:?} {endpoints}"
        );
    }

    #[test]
    fn traffic_distribution_keeps_endpoints_where_they_are() {
        let prefer = |what: &str| json!({"spec": {"trafficDistribution": what}});
        check(&json!({}), &[], "ab", "- -");
        check(&prefer("PreferClose"), &[], "abB", "a b -");
        check(&prefer("PreferSameZone"), &[], "ab", "a b");
        check(&prefer("PreferSameNode"), &[], "ab", "an bn");
    }

    #[test]
    fn topology_aware_routing_distributes_endpoints_by_zone_cpu() {
        let auto = json!({"metadata": {"annotations": {MODES[1]: "Auto"}}, "spec": {"trafficDistribution": "PreferSameNode"}});
        check(&auto, &[("a", 4), ("b", 4)], "abA", "a b -");
        check(&auto, &[("a", 4), ("b", 4)], "aaab", "a a b b");
        check(&auto, &[("a", 12), ("b", 4)], "aabb", "a a b a");
        check(&auto, &[("a", 4), ("b", 4)], "aaaabbb", "a a a a b b b");
        check(&auto, &[("a", 4), ("b", 4)], "aaabbbb", "a a a b b b b");
        // No hints are set, because with hints the only endpoint in zone `b` would get half of the traffic
        // instead of a third.
        check(&auto, &[("a", 4), ("b", 4)], "aab", "- - -");
        check(&auto, &[("a", 4), ("b", 4)], "", "");
        check(&auto, &[("a", 4)], "aa", "- -");
        check(&auto, &[("a", 4), ("b", 4), ("", 4)], "ab", "- -");
    }
}
