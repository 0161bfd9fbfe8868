//! Decides whether a pod fits on the node beside other pods. Pure.
//!
//! The first failed check is the reason for the rejection, in the kubelet's order: pod count, CPU, memory,
//! other resources, node affinity, host ports and taints. A critical pod that lacks only resources gets them
//! by [`preemption`].

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerPort, Node, Pod};

use super::{
    admission::Rejection,
    preemption,
    resources::{self, Qos},
};
use crate::spec;

/// Quantities by resource name: CPU in millicores, and other resources in whole units.
pub type Quantities = BTreeMap<String, i64>;

/// The resources that every node has, in the order in which they are checked.
pub const STANDARD: [&str; 4] = ["pods", "cpu", "memory", "ephemeral-storage"];

/// A resource request that the node cannot satisfy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
)]
pub struct Shortage {
    /// The name of the insufficient resource.
    pub resource: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

/// A host port used by a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostPort {
    /// The host IP, or `None` for all addresses. As in the scheduler, `::` counts as a single address.
    address: Option<String>,
    protocol: String,
    number: i32,
}

impl HostPort {
    /// Returns a TCP port on all addresses.
    pub(super) fn tcp(number: u16) -> Self {
        Self { address: None, protocol: "TCP".into(), number: number.into() }
    }

    fn of(port: &ContainerPort) -> Option<Self> {
        let address = port.host_ip.clone().filter(|ip| !["", "0.0.0.0"].contains(&ip.as_str()));
        let number = port.host_port.filter(|number| *number > 0)?;
        Some(Self { address, protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()), number })
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        let somewhere = self.address.is_none() || other.address.is_none() || self.address == other.address;
        somewhere && self.number == other.number && self.protocol == other.protocol
    }
}

/// The node resources that a pod occupies, and its rank when they are scarce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Footprint {
    /// The nonzero requests, including one of `pods`.
    pub(super) requests: Quantities,
    pub(super) qos: Qos,
    pub(super) priority: Option<i32>,
    pub(super) is_critical: bool,
    pub(super) grace_s: i64,
    ports: Vec<HostPort>,
}

impl Footprint {
    pub(super) fn of(pod: &Pod) -> Self {
        let own = spec::of(pod);
        let all = spec::containers(pod).map(|(_, c)| &c.resources).chain([&own.resources]).flatten();
        let lists =
            all.flat_map(|desired| desired.requests.iter().chain(&desired.limits)).chain(&own.overhead);
        let claim = spec::status(pod).extended_resource_claim_status.as_ref();
        let is_claimed = |name: &String| {
            claim.is_some_and(|claim| claim.request_mappings.iter().any(|one| one.resource_name == *name))
        };
        let mut requests = Quantities::from([("pods".to_owned(), 1)]);
        for name in lists.flat_map(BTreeMap::keys).filter(|name| !is_claimed(name)) {
            let request = resources::pod_request(pod, name);
            requests.insert(name.clone(), if name == "cpu" { request.millis() } else { request.units() });
        }
        requests.retain(|_, amount| *amount > 0);
        Self {
            requests,
            qos: resources::qos(pod),
            priority: own.priority,
            is_critical: spec::is_critical(pod),
            grace_s: spec::grace_s(pod),
            ports: spec::ports(pod).filter_map(HostPort::of).collect(),
        }
    }

    pub(super) fn request(&self, resource: &str) -> i64 {
        self.requests.get(resource).copied().unwrap_or(0)
    }
}

/// The node and the other pods on it.
#[derive(Clone, Debug)]
pub(super) struct Room<'a> {
    pub(super) node: &'a Node,
    /// The allocatable resources. Those that are absent are not checked, except for huge pages.
    pub(super) capacity: Quantities,
    /// The agent's own port, which pods cannot use.
    pub(super) own_port: Option<&'a HostPort>,
    /// The other pods, by UID.
    pub(super) others: BTreeMap<&'a str, Footprint>,
}

impl Room<'_> {
    /// Returns the resources that are insufficient for `wanted`. A request that does not exceed the one in
    /// `had` always fits, so that a pod on an overcommitted node can shrink.
    pub(super) fn shortages(&self, wanted: &Footprint, had: Option<&Footprint>) -> Vec<Shortage> {
        let shortage = |(resource, &requested): (&String, &i64)| {
            let of_huge_pages = resource.starts_with(resources::HUGE_PAGES).then_some(0);
            let capacity = self.capacity.get(resource).copied().or(of_huge_pages)?;
            let used = self.others.values().map(|other| other.request(resource)).fold(0, i64::saturating_add);
            let grows = had.is_none_or(|had| requested > had.request(resource));
            let is_short = grows && used.saturating_add(requested) > capacity;
            is_short.then(|| Shortage { resource: resource.clone(), requested, used, capacity })
        };
        let mut all: Vec<Shortage> = wanted.requests.iter().filter_map(shortage).collect();
        all.sort_by_key(|one| {
            STANDARD.iter().position(|name| *name == one.resource).unwrap_or(STANDARD.len())
        });
        all
    }

    /// Admits or rejects a pod that has the allocation `had`, if any. Returns the pods to preempt for it.
    pub(super) fn admit(&self, pod: &Pod, had: Option<&Footprint>) -> Result<preemption::Victims, Rejection> {
        let wanted = Footprint::of(pod);
        let shortages = self.shortages(&wanted, had);
        let Some(first) = shortages.first().cloned() else {
            return self.check_placement(pod, &wanted).map(|()| preemption::Victims::default());
        };
        if !wanted.is_critical {
            return Err(Rejection::Shortage(first));
        }
        self.check_placement(pod, &wanted)?;
        let excess = |one: &Shortage| one.used.saturating_add(one.requested) - one.capacity;
        let missing: Quantities = shortages.iter().map(|one| (one.resource.clone(), excess(one))).collect();
        match preemption::choose(&wanted, &self.others, &missing) {
            Some(uids) => Ok(preemption::Victims { uids, resource: first.resource }),
            None => Err(Rejection::NoVictims(first)),
        }
    }

    fn check_placement(&self, pod: &Pod, wanted: &Footprint) -> Result<(), Rejection> {
        if !matches_node(pod, self.node) {
            return Err(Rejection::NodeAffinity);
        }
        let mut taken = self.others.values().flat_map(|other| &other.ports).chain(self.own_port);
        if taken.any(|port| wanted.ports.iter().any(|own| own.conflicts_with(port))) {
            return Err(Rejection::NodePorts);
        }
        let tolerations = spec::of(pod).tolerations.as_deref().unwrap_or_default();
        let mut taints = self.node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let is_repelled =
            taints.any(|taint| taint.effect == "NoExecute" && !client::taints::tolerates(tolerations, taint));
        if is_repelled && !spec::is_static(pod) { Err(Rejection::Taint) } else { Ok(()) }
    }
}

/// Returns the extended resources that a Node advertises. One whose quantity is zero may be provided by a DRA
/// driver instead.
pub(super) fn extended_resources(node: &Node) -> Quantities {
    let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    let names = allocatable.into_iter().flat_map(BTreeMap::keys).filter(|name| resources::is_extended(name));
    let amounts = names.filter_map(|name| Some((name.clone(), spec::value(allocatable, name)?.units())));
    amounts.filter(|(_, amount)| *amount > 0).collect()
}

/// Whether a node satisfies the node selector and the required node affinity of a pod.
fn matches_node(pod: &Pod, node: &Node) -> bool {
    let (name, labels) = (node.metadata.name.as_deref().unwrap_or(""), spec::labels(&node.metadata));
    let spec = spec::of(pod);
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required =
        affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && required.is_none_or(|selector| client::nodes::selects(selector, name, labels))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a pod that tolerates the node's taint, with these fields of its container and its spec.
    fn pod(mut container: Value, mut spec: Value) -> Pod {
        container["name"] = json!("a");
        spec["containers"] = json!([container]);
        if spec["tolerations"].is_null() {
            spec["tolerations"] = json!([{"key": "drain", "operator": "Exists"}]);
        }
        serde_json::from_value(json!({ "spec": spec })).unwrap()
    }

    /// Admits a pod beside one that has half of each resource and a port. Returns the victims or the reason.
    fn admit(new: &Pod, pods_max: i64) -> String {
        let node = json!({
            "metadata": {"labels": {"zone": "a"}},
            "spec": {"taints": [{"key": "drain", "effect": "NoExecute"}, {"key": "b", "effect": "NoSchedule"}]},
            "status": {"allocatable": {"a.com/license": "2", "a.com/gone": "0"}},
        });
        let node: Node = serde_json::from_value(node).unwrap();
        let mut capacity = extended_resources(&node);
        let standard = [("pods", pods_max), ("cpu", 2_000), ("memory", 2), ("ephemeral-storage", 2)];
        capacity.extend(standard.map(|(name, amount)| (name.to_owned(), amount)));
        capacity.insert("hugepages-2Mi".into(), 4 << 20);
        let half = json!({"cpu": "1", "memory": "1", "ephemeral-storage": "1", "a.com/license": "1",
            "hugepages-2Mi": "2Mi"});
        let ports = json!([{"containerPort": 1, "hostPort": 80, "hostIP": "10.0.0.1"}]);
        let other = pod(json!({"resources": {"requests": half}, "ports": ports}), json!({}));
        let (others, own_port) = ([("other", Footprint::of(&other))].into(), HostPort::tcp(10250));
        match (Room { node: &node, capacity, own_port: Some(&own_port), others }).admit(new, None) {
            Ok(victims) => victims.uids.concat(),
            Err(rejection) => rejection.reason(),
        }
    }

    #[test]
    fn requests_are_limited_by_what_is_left() {
        for (limits, pods_max, ordinary, critical) in [
            (json!({"cpu": "1", "memory": "1", "hugepages-2Mi": "2Mi"}), 2, "", ""),
            (json!({"a.com/unknown": "5", "a.com/gone": "1"}), 2, "", ""),
            (json!({"cpu": "2"}), 1, "OutOfpods", "other"),
            (json!({"cpu": "2", "memory": "2", "a.com/license": "2"}), 2, "OutOfcpu", "other"),
            (json!({"memory": "2", "ephemeral-storage": "2"}), 2, "OutOfmemory", "other"),
            (json!({"ephemeral-storage": "2"}), 2, "OutOfephemeral-storage", "other"),
            (json!({"a.com/license": "2"}), 2, "OutOfa.com/license", "other"),
            (json!({"hugepages-2Mi": "4Mi"}), 2, "OutOfhugepages-2Mi", "other"),
            (json!({"hugepages-1Gi": "1Gi"}), 2, "OutOfhugepages-1Gi", "UnexpectedAdmissionError"),
            (json!({"cpu": "3"}), 2, "OutOfcpu", "UnexpectedAdmissionError"),
        ] {
            let with =
                |priority: i32| pod(json!({"resources": {"limits": limits}}), json!({"priority": priority}));
            let outcomes = [1, 2_000_000_000].map(|priority| admit(&with(priority), pods_max));
            assert_eq!(outcomes, [ordinary, critical], "{limits}");
        }
    }

    #[test]
    fn host_ports_are_exclusive() {
        for (mut port, expected) in [
            (json!({}), ""),
            (json!({"hostPort": 10250}), "NodePorts"),
            (json!({"hostPort": 80}), "NodePorts"),
            (json!({"hostPort": 80, "hostIP": "0.0.0.0"}), "NodePorts"),
            (json!({"hostPort": 80, "hostIP": "10.0.0.1"}), "NodePorts"),
            (json!({"hostPort": 80, "hostIP": "10.0.0.2"}), ""),
            (json!({"hostPort": 80, "hostIP": "::"}), ""),
            (json!({"hostPort": 80, "protocol": "UDP"}), ""),
        ] {
            port["containerPort"] = json!(80);
            assert_eq!(admit(&pod(json!({"ports": [port]}), json!({})), 2), expected, "{port}");
        }
    }

    #[test]
    fn the_first_failed_check_is_the_reason_and_only_resources_are_preempted() {
        let port = json!({"ports": [{"containerPort": 80, "hostPort": 80}]});
        let elsewhere = json!({"nodeSelector": {"zone": "b"}});
        let intolerant = json!({"tolerations": [], "nodeSelector": {"zone": "a"}});
        for (container, spec, pods_max, ordinary, of_static) in [
            (&port, &elsewhere, 1, "OutOfpods", "NodeAffinity"),
            (&port, &elsewhere, 2, "NodeAffinity", "NodeAffinity"),
            (&port, &intolerant, 2, "NodePorts", "NodePorts"),
            (&json!({}), &intolerant, 2, "TaintToleration", ""),
            (&json!({}), &intolerant, 1, "OutOfpods", "other"),
        ] {
            let mut new = pod(container.clone(), spec.clone());
            assert_eq!(admit(&new, pods_max), ordinary);
            new.metadata.annotations = Some([(crate::manifest::SOURCE.to_owned(), "file".to_owned())].into());
            assert_eq!(admit(&new, pods_max), of_static);
        }
    }
}
