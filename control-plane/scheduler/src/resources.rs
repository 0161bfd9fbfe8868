//! Amounts of node resources: what a node offers, what a pod asks for.

use std::collections::BTreeMap;

use api::quantity::Quantity;
use k8s_openapi::{
    api::core::v1::{Container, Pod},
    apimachinery::pkg::api::resource::Quantity as Written,
};

/// CPU assumed for a container that asks for none, when nodes are scored. In millicores, kube-scheduler's value.
const SCORED_CPU_M: i64 = 100;
/// Memory assumed for a container that asks for none, when nodes are scored. In bytes, kube-scheduler's value.
const SCORED_MEMORY: i64 = 200 * 1024 * 1024;

/// Amounts. CPU in millicores, memory and storage in bytes, the rest in units.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Resources {
    /// Millicores.
    pub cpu_m: i64,
    /// Bytes.
    pub memory: i64,
    /// Bytes.
    pub ephemeral_storage: i64,
    /// Huge pages, devices and other extended resources by name.
    pub extended: BTreeMap<String, i64>,
}

impl Resources {
    /// Reads a resource list; what cannot be parsed counts as zero, since the API has validated it.
    pub fn read(list: Option<&BTreeMap<String, Written>>) -> Self {
        let mut amounts = Self::default();
        for (name, written) in list.into_iter().flatten() {
            let quantity: Quantity = written.0.parse().unwrap_or_default();
            match name.as_str() {
                "cpu" => amounts.cpu_m = quantity.millis(),
                "memory" => amounts.memory = quantity.units(),
                "ephemeral-storage" => amounts.ephemeral_storage = quantity.units(),
                "pods" => {}
                other => {
                    amounts.extended.insert(other.to_owned(), quantity.units());
                }
            }
        }
        amounts
    }

    /// What a pod asks for: the sum of its containers and sidecars, or the peak of its init containers if that
    /// is more, plus overhead (kubernetes/component-helpers `resource.PodRequests`).
    pub fn of_pod(pod: &Pod) -> Self {
        Self::aggregate(pod, |container| Self::of_container(pod, container))
    }

    /// What a container asks for. While it is resized it holds what it had, and what it will have is kept for it, so the larger
    /// counts.
    fn of_container(pod: &Pod, container: &Container) -> Self {
        let asked = Self::read(container.resources.as_ref().and_then(|r| r.requests.as_ref()));
        let status = pod.status.as_ref();
        let lists = status.into_iter().flat_map(|it| [&it.container_statuses, &it.init_container_statuses]);
        let row = lists.flatten().flatten().find(|row| row.name == container.name);
        let Some((row, Some(held))) = row.map(|row| (row, &row.resources)) else { return asked };
        let refused = status.iter().flat_map(|status| status.conditions.iter().flatten()).any(|condition| {
            condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible")
        });
        let mut most = if refused { Self::default() } else { asked };
        most.raise(&Self::read(held.requests.as_ref()));
        most.raise(&Self::read(row.allocated_resources.as_ref()));
        most
    }

    /// As [`Resources::of_pod`], with an assumed minimum for containers that ask for nothing, so that such
    /// pods do not pile up on one node.
    pub fn scored(pod: &Pod) -> Self {
        Self::aggregate(pod, |container| {
            let mut asked = Self::of_container(pod, container);
            if asked.cpu_m == 0 {
                asked.cpu_m = SCORED_CPU_M;
            }
            if asked.memory == 0 {
                asked.memory = SCORED_MEMORY;
            }
            asked
        })
    }

    fn aggregate(pod: &Pod, ask: impl Fn(&Container) -> Self) -> Self {
        let mut total = Self::default();
        let Some(spec) = &pod.spec else { return total };
        for container in &spec.containers {
            total.add(&ask(container));
        }
        let (mut sidecars, mut peak) = (Self::default(), Self::default());
        for container in spec.init_containers.iter().flatten() {
            let asked = ask(container);
            if container.restart_policy.as_deref() == Some("Always") {
                sidecars.add(&asked);
                total.add(&asked);
            } else {
                // What only sidecars ask for is in the total already.
                let extended = asked.extended.keys().map(|name| (name.clone(), sidecars.get(name))).collect();
                let mut while_it_runs = Self { extended, ..sidecars };
                while_it_runs.add(&asked);
                peak.raise(&while_it_runs);
            }
        }
        total.raise(&peak);
        if let Some(pod) = spec.resources.as_ref().and_then(|r| r.requests.as_ref()) {
            total.raise(&Self::read(Some(pod)));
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

    /// How much of a resource a node would use with this added, at most all, and how much it has. `None` if the resource is not to be
    /// scored: the node has none, or it is an extended one that is not asked for.
    pub fn share_after(&self, used: &Self, all: &Self, name: &str) -> Option<(i64, i64)> {
        let (asked, all) = (self.get(name), all.get(name));
        let matters = asked > 0 || matches!(name, "cpu" | "memory" | "ephemeral-storage");
        (all > 0 && matters).then(|| (used.get(name).saturating_add(asked).min(all), all))
    }

    /// Whether this is more than another amount, of anything.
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

    /// Takes another amount away.
    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, |own, other| own - other);
        self.extended.retain(|_, amount| *amount != 0);
    }

    /// Whether a sum has reached the largest number, so that nothing can be subtracted from it again.
    pub fn is_saturated(&self) -> bool {
        [self.cpu_m, self.memory, self.ephemeral_storage]
            .iter()
            .chain(self.extended.values())
            .any(|n| *n == i64::MAX)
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
