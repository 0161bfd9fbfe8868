//! Resource amounts for node capacity and pod requests.

use std::collections::BTreeMap;

use api::quantity::Quantity;
use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity as KubeQuantity,
};

/// Amounts by resource name, as the API writes them.
type List = BTreeMap<String, KubeQuantity>;

/// kube-scheduler's default CPU request for scoring, in millicores.
const SCORED_CPU_M: i64 = 100;
/// kube-scheduler's default memory request for scoring, in bytes.
const SCORED_MEMORY: i64 = 200 * 1024 * 1024;

/// Resource amounts: CPU in millicores, memory and storage in bytes, and others in whole units.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Resources {
    /// CPU in millicores.
    pub cpu_m: i64,
    /// Memory in bytes.
    pub memory: i64,
    /// Ephemeral storage in bytes.
    pub ephemeral_storage: i64,
    /// Huge pages, devices and other extended resources by name.
    pub extended: BTreeMap<String, i64>,
}

impl Resources {
    /// Parses a resource list. Invalid and negative amounts, which a status may contain, count as zero.
    pub fn read(list: Option<&BTreeMap<String, KubeQuantity>>) -> Self {
        let mut amounts = Self::default();
        for (name, written) in list.into_iter().flatten() {
            let quantity = written.0.parse::<Quantity>().unwrap_or_default().max(Quantity::default());
            amounts.set(name, if name == "cpu" { quantity.millis() } else { quantity.units() });
        }
        amounts
    }

    /// Returns a pod's requests: the sum of its containers and sidecars, or the peak of its init containers
    /// if that is higher, plus overhead (kubernetes/component-helpers `resource.PodRequests`).
    pub fn of_pod(pod: &Pod) -> Self {
        Self::aggregate(pod, |container| Self::of_container(pod, container))
    }

    /// Returns a container's requests. During an in-place resize, this is the maximum of actual and desired.
    fn of_container(pod: &Pod, container: &Container) -> Self {
        let status = pod.status.as_ref();
        let lists = status.into_iter().flat_map(|it| [&it.container_statuses, &it.init_container_statuses]);
        let row = lists.flatten().flatten().find(|row| row.name == container.name);
        let (actual, allocated) =
            row.map_or((None, None), |row| (row.resources.as_ref(), row.allocated_resources.as_ref()));
        Self::effective(pod, requests(container.resources.as_ref()), actual, allocated)
    }

    /// Returns the requests of a container or a pod, given the resources that its status reports.
    fn effective(
        pod: &Pod,
        desired: Option<&List>,
        actual: Option<&ResourceRequirements>,
        allocated: Option<&List>,
    ) -> Self {
        let Some(actual) = actual else { return Self::read(desired) };
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let refused = conditions.any(|condition| {
            condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible")
        });
        let mut peak = Self::read(desired.filter(|_| !refused));
        peak.raise(&Self::read(actual.requests.as_ref()));
        peak.raise(&Self::read(allocated));
        peak
    }

    /// Like [`Resources::of_pod`], but with defaults for unset requests, so that pods without requests do not
    /// pile up on one node. A pod with pod-level requests gets a default only for a resource that it does not
    /// request anywhere.
    pub fn for_scoring(pod: &Pod) -> Self {
        let pod_level = pod
            .spec
            .as_ref()
            .filter(|spec| requests(spec.resources.as_ref()).is_some_and(|list| !list.is_empty()));
        let has_default = |name: &str| {
            pod_level.is_none_or(|spec| {
                let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
                let lists = containers.filter_map(|container| requests(container.resources.as_ref()));
                lists.chain(spec.overhead.as_ref()).all(|list| !list.contains_key(name))
            })
        };
        let (defaults_cpu, defaults_memory) = (has_default("cpu"), has_default("memory"));
        Self::aggregate(pod, |container| {
            let mut requested = Self::of_container(pod, container);
            let written = requests(container.resources.as_ref());
            let is_unset = |name: &str| written.is_none_or(|list| !list.contains_key(name));
            if defaults_cpu && requested.cpu_m == 0 && is_unset("cpu") {
                requested.cpu_m = SCORED_CPU_M;
            }
            if defaults_memory && requested.memory == 0 && is_unset("memory") {
                requested.memory = SCORED_MEMORY;
            }
            requested
        })
    }

    fn aggregate(pod: &Pod, requests_of: impl Fn(&Container) -> Self) -> Self {
        let mut total = Self::default();
        let Some(spec) = &pod.spec else { return total };
        for container in &spec.containers {
            total.add(&requests_of(container));
        }
        let (mut sidecars, mut peak) = (Self::default(), Self::default());
        for container in spec.init_containers.iter().flatten() {
            let requested = requests_of(container);
            if container.restart_policy.as_deref() == Some("Always") {
                sidecars.add(&requested);
                total.add(&requested);
            } else {
                // Resources requested only by sidecars are already in the total.
                let extended =
                    requested.extended.keys().map(|name| (name.clone(), sidecars.get(name))).collect();
                let mut while_it_runs = Self { extended, ..sidecars };
                while_it_runs.add(&requested);
                peak.raise(&while_it_runs);
            }
        }
        total.raise(&peak);
        if let Some(desired) = requests(spec.resources.as_ref()) {
            // Each pod-level request replaces the containers' total for that resource.
            let actual = pod.status.as_ref().and_then(|status| status.resources.as_ref());
            let allocated = pod.status.as_ref().and_then(|status| status.allocated_resources.as_ref());
            let effective = Self::effective(pod, Some(desired), actual, allocated);
            desired.keys().for_each(|name| total.set(name, effective.get(name)));
        }
        total.add(&Self::read(spec.overhead.as_ref()));
        total
    }

    /// The amount of one resource.
    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.cpu_m,
            "memory" => self.memory,
            "ephemeral-storage" => self.ephemeral_storage,
            other => self.extended.get(other).copied().unwrap_or(0),
        }
    }

    /// Returns `(used, allocatable)` for a resource after adding `self`, with usage capped at allocatable.
    /// Returns `None` if the resource is not scored: the node lacks it, or it is an unrequested extended
    /// resource.
    pub fn share_after(&self, used: &Self, all: &Self, name: &str) -> Option<(i64, i64)> {
        let (requested, all) = (self.get(name), all.get(name));
        let matters = requested > 0 || matches!(name, "cpu" | "memory" | "ephemeral-storage");
        (all > 0 && matters).then(|| (used.get(name).saturating_add(requested).min(all), all))
    }

    /// Whether any resource is greater than in `other`.
    pub fn exceeds(&self, other: &Self) -> bool {
        let of = |name: &String| other.extended.get(name).copied().unwrap_or(0);
        self.cpu_m > other.cpu_m
            || self.memory > other.memory
            || self.ephemeral_storage > other.ephemeral_storage
            || self.extended.iter().any(|(name, amount)| *amount > of(name))
    }

    /// Adds another amount.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, i64::saturating_add);
    }

    /// Subtracts another amount.
    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, |own, other| own - other);
        self.extended.retain(|_, amount| *amount != 0);
    }

    /// Whether any amount has saturated at `i64::MAX`, which makes subtraction inaccurate.
    pub fn is_saturated(&self) -> bool {
        [self.cpu_m, self.memory, self.ephemeral_storage]
            .iter()
            .chain(self.extended.values())
            .any(|n| *n == i64::MAX)
    }

    fn set(&mut self, name: &str, amount: i64) {
        match name {
            "cpu" => self.cpu_m = amount,
            "memory" => self.memory = amount,
            "ephemeral-storage" => self.ephemeral_storage = amount,
            "pods" => {}
            other => drop(self.extended.insert(other.to_owned(), amount)),
        }
    }

    fn raise(&mut self, floor: &Self) {
        self.combine(floor, i64::max);
    }

    fn combine(&mut self, other: &Self, operation: impl Fn(i64, i64) -> i64) {
        self.cpu_m = operation(self.cpu_m, other.cpu_m);
        self.memory = operation(self.memory, other.memory);
        self.ephemeral_storage = operation(self.ephemeral_storage, other.ephemeral_storage);
        for (name, amount) in &other.extended {
            let slot = self.extended.entry(name.clone()).or_default();
            *slot = operation(*slot, *amount);
        }
    }
}

fn requests(resources: Option<&ResourceRequirements>) -> Option<&List> {
    resources?.requests.as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_amount_counts_as_zero() {
        let list = [("cpu", "-9E"), ("memory", "1")]
            .map(|(name, amount)| (name.into(), KubeQuantity(amount.into())));
        let amounts = Resources::read(Some(&list.into()));
        assert_eq!((amounts.cpu_m, amounts.memory), (0, 1));
    }

    #[test]
    fn pod_level_requests_limit_the_scoring_defaults() {
        use serde_json::json;
        let memory = json!({"requests": {"memory": "1Gi"}});
        let cpu = json!({"requests": {"cpu": "1"}});
        for (of_pod, of_first, expect) in
            [(&json!({}), &cpu, 1100), (&memory, &cpu, 1000), (&memory, &json!({}), 200)]
        {
            let spec = json!({"resources": of_pod, "containers": [{"name": "a", "resources": of_first}, {"name": "b"}]});
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(Resources::for_scoring(&pod).cpu_m, expect, "{spec}");
        }
    }
}
