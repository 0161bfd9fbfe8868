//! Computes how many devices a pod's containers need and which devices to assign.

use std::collections::{BTreeMap, BTreeSet};

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{
    resources,
    spec::{self, Role},
};

/// A set of device IDs, as reported by a plugin.
pub type Ids = BTreeSet<String>;

/// Returns the number of devices a container needs from a plugin. Excludes devices that the scheduler
/// allocated through a ResourceClaim, which come from a DRA driver.
pub fn need(pod: &Pod, container: &Container, resource: &str) -> usize {
    let mut claimed =
        spec::status(pod).extended_resource_claim_status.iter().flat_map(|s| &s.request_mappings);
    if claimed.any(|mapping| mapping.container_name == container.name && mapping.resource_name == resource) {
        return 0;
    }
    spec::limit(container, resource).and_then(|count| usize::try_from(count.units()).ok()).unwrap_or(0)
}

/// Returns a pod's peak concurrent demand for each extended resource.
pub fn demands(pod: &Pod) -> BTreeMap<String, usize> {
    let limits = spec::containers(pod).filter_map(|(_, c)| c.resources.as_ref()?.limits.as_ref());
    let names = limits.flat_map(BTreeMap::keys).filter(|name| resources::is_extended(name));
    let demand = |name: &String| {
        let of = |c: &Container| i64::try_from(need(pod, c, name)).ok().map(Quantity::from_units);
        let peak = usize::try_from(resources::peak_total(pod, of)?.units()).ok()?;
        (peak > 0).then(|| (name.clone(), peak))
    };
    names.filter_map(demand).collect()
}

/// The devices available to a pod's containers, which allocate in start order.
#[derive(Debug, Default)]
pub struct Pool {
    /// Unassigned devices.
    free: Ids,
    /// Devices used by the pod's earlier init containers.
    reusable: Ids,
}

impl Pool {
    /// Creates the pool for a pod's first container.
    pub fn new(free: Ids) -> Self {
        Self { free, reusable: Ids::new() }
    }

    /// Returns all devices available to the next container.
    pub fn available(&self) -> Vec<String> {
        self.reusable.union(&self.free).cloned().collect()
    }

    /// Returns the devices that the next container must reuse, because the pod already holds them.
    pub fn required(&self, count: usize) -> Vec<String> {
        self.reusable.iter().take(count).cloned().collect()
    }

    /// Whether the next container needs devices beyond the required ones, and enough are free.
    pub fn has_choice(&self, count: usize) -> bool {
        (1..=self.free.len()).contains(&count.saturating_sub(self.reusable.len()))
    }

    /// Takes `count` devices for a container: required first, then preferred, then any. Returns `None` if too
    /// few are available.
    pub fn take(&mut self, role: Role, count: usize, preferred: &[String]) -> Option<Ids> {
        let preferred = preferred.iter().filter(|id| self.free.contains(*id));
        let mut chosen = Ids::new();
        for id in self.reusable.iter().chain(preferred).chain(&self.free) {
            if chosen.len() < count {
                chosen.insert(id.clone());
            }
        }
        if chosen.len() < count {
            return None;
        }
        self.free.retain(|id| !chosen.contains(id));
        self.reusable.retain(|id| !chosen.contains(id));
        if role == Role::Init {
            self.reusable.extend(chosen.iter().cloned());
        }
        Some(chosen)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ids(letters: &str) -> Ids {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn devices_are_reused_from_init_containers_but_not_sidecars() {
        let mut pool = Pool::new(ids("abcde"));
        let preferred = ["unknown", "e", "e", "d"].map(String::from);
        assert_eq!(pool.take(Role::Init, 2, &preferred), Some(ids("de")));
        assert_eq!((pool.required(1), pool.available().len()), (vec!["d".to_owned()], 5));
        assert_eq!([2, 3, 5, 6].map(|count| pool.has_choice(count)), [false, true, true, false]);
        assert_eq!(pool.take(Role::Sidecar, 1, &[]), Some(ids("d")));
        assert_eq!(pool.take(Role::Regular, 2, &["c".to_owned(), "b".to_owned()]), Some(ids("ce")));
        assert_eq!(pool.take(Role::Regular, 3, &[]), None);
        assert_eq!(pool.take(Role::Regular, 2, &[]), Some(ids("ab")));
    }

    #[test]
    fn demand_is_peak_usage_excluding_claimed_devices() {
        let requesting = |name: &str, gpus: &str| json!({"name": name, "resources": {"limits": {"a.com/gpu": gpus, "a.com/nic": "1", "cpu": "1"}}});
        let claimed = ["first", "web", "log"]
            .map(|name| json!({"containerName": name, "resourceName": "a.com/nic", "requestName": "r"}));
        let pod = json!({
            "spec": {"initContainers": [requesting("first", "3")], "containers": [requesting("web", "1"), requesting("log", "1")]},
            "status": {"extendedResourceClaimStatus": {"resourceClaimName": "c", "requestMappings": claimed}},
        });
        assert_eq!(demands(&serde_json::from_value(pod).unwrap()), [("a.com/gpu".to_owned(), 3)].into());
    }
}
