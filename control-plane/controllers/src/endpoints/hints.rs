//! Topology hints: for which zone or node an endpoint is meant. The service proxies follow them. Pure.
//!
//! A Service asks for them with `spec.trafficDistribution`, or with the older annotation for topology-aware routing,
//! which wins. Follows k8s.io/endpointslice `trafficdist` and `topologycache`.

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

use crate::nodes::has_condition;

/// Node label that names the zone.
const ZONE: &str = "topology.kubernetes.io/zone";
/// The annotations that ask for topology-aware routing; the first that is there counts.
const MODES: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
/// Nodes with one of these labels are not expected to send traffic.
const CONTROL_PLANE: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// Most traffic that an endpoint may get by hints, in percent of what it would get without them; as upstream.
const LOAD_PERCENT_MAX: u128 = 120;

/// Where the nodes are.
#[derive(Debug, Default)]
pub(super) struct Topology {
    /// The zone of each node that has one.
    pub(super) zones: HashMap<String, String>,
    /// Thousandths of CPUs in each zone, which stand for its share of the traffic. Empty if a node does not say.
    cpu_millis: BTreeMap<String, u128>,
}

/// What hints ask of a node: its zone and, if it sends traffic, its CPUs.
pub(super) fn facts(node: &Node) -> (Option<&String>, Option<u128>) {
    let label = |name: &str| node.metadata.labels.as_ref()?.get(name);
    let is_ready = has_condition(node, "Ready");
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
            let (zone, cpu) = facts(node);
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

    /// How many of so many endpoints each zone gets. `None` when some would get much more traffic than others.
    fn shares(&self, endpoints: usize) -> Option<BTreeMap<&str, u128>> {
        let (count, total) = (endpoints as u128, self.cpu_millis.values().sum::<u128>());
        if self.cpu_millis.len() < 2 {
            return None;
        }
        let least = |cpu: u128| (cpu * count * 100).div_ceil(total * LOAD_PERCENT_MAX);
        let mut shares: BTreeMap<&str, u128> =
            self.cpu_millis.iter().map(|(zone, cpu)| (zone.as_str(), least(*cpu))).collect();
        for _ in 0..count.checked_sub(shares.values().sum())? {
            let (_, busiest) =
                shares.iter_mut().max_by_key(|(zone, share)| self.cpu_millis[**zone] / **share)?;
            *busiest += 1;
        }
        Some(shares)
    }
}

/// Whether the hints of a Service depend on nodes where it has no pods.
pub(super) fn is_automatic(service: &Service) -> bool {
    let mode = MODES.iter().find_map(|name| service.metadata.annotations.as_ref()?.get(*name));
    mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
}

/// Gives the ready ones of the endpoints of one family their hints.
pub(super) fn add<'a>(
    service: &Service,
    topology: &Topology,
    endpoints: impl Iterator<Item = &'a mut Endpoint>,
) {
    let is_ready =
        |endpoint: &&mut Endpoint| endpoint.conditions.as_ref().and_then(|c| c.ready) == Some(true);
    let ready = endpoints.filter(is_ready);
    if is_automatic(service) {
        return in_proportion(topology, ready.collect());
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

/// Endpoints stay in their zone as far as its share goes, and the rest is lent to zones that have too few.
fn in_proportion(topology: &Topology, mut ready: Vec<&mut Endpoint>) {
    let all_in_zones = ready.iter().all(|endpoint| endpoint.zone.is_some());
    let Some(mut shares) = topology.shares(ready.len()).filter(|_| all_in_zones) else { return };
    // The same endpoints must get the same hints in every pass.
    ready.sort_by(|a, b| a.addresses.cmp(&b.addresses));
    for endpoint in &mut ready {
        if let Some(share @ 1..) = endpoint.zone.as_deref().and_then(|zone| shares.get_mut(zone)) {
            *share -= 1;
            endpoint.hints = hints(endpoint.zone.clone(), None);
        }
    }
    let wanted = shares.into_iter().flat_map(|(zone, share)| (0..share).map(move |_| zone));
    for (endpoint, zone) in ready.into_iter().filter(|endpoint| endpoint.hints.is_none()).zip(wanted) {
        endpoint.hints = hints(Some(zone.to_owned()), None);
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

    /// `nodes` are zones with their CPUs. Each letter of `endpoints` is one in that zone; a capital one is not ready.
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
        let shown = |endpoint: Endpoint| {
            let Some(hints) = endpoint.hints else { return "-".to_owned() };
            let nodes = hints.for_nodes.into_iter().flatten().map(|node| node.name);
            hints.for_zones.into_iter().flatten().map(|zone| zone.name).chain(nodes).collect()
        };
        assert_eq!(all.into_iter().map(shown).collect::<Vec<_>>().join(" "), expect, "{nodes:?} {endpoints}");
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
    fn topology_aware_routing_divides_endpoints_as_the_zones_have_cpus() {
        let auto = json!({"metadata": {"annotations": {MODES[1]: "Auto"}}, "spec": {"trafficDistribution": "PreferSameNode"}});
        check(&auto, &[("a", 4), ("b", 4)], "abA", "a b -");
        check(&auto, &[("a", 4), ("b", 4)], "aaab", "a a b b");
        check(&auto, &[("a", 12), ("b", 4)], "aabb", "a a b a");
        // One endpoint would get half of the traffic instead of a third.
        check(&auto, &[("a", 4), ("b", 4)], "aab", "- - -");
        check(&auto, &[("a", 4), ("b", 4)], "", "");
        check(&auto, &[("a", 4)], "aa", "- -");
        check(&auto, &[("a", 4), ("b", 4), ("", 4)], "ab", "- -");
    }
}
