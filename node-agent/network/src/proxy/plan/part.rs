//! Incremental planning for changed Services. Performs no I/O.
//!
//! Services affect each other in two ways. Services with external addresses compete for ports, so they are
//! always planned together. Services in one namespace share a limit on nftables elements, so incremental
//! updates are valid only while the namespace is far enough below that limit.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use client::ObjectKey;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};

use super::{
    Desired, Faults, Planner,
    service::{Frontends, fronts},
};
use crate::limits;

/// The plan for some or all Services.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The desired kernel state.
    pub desired: Desired,
    /// The Services that are not fully served.
    pub faults: Faults,
    /// The number of nftables elements that each namespace has used toward its limit.
    pub(super) spent: BTreeMap<String, usize>,
}

/// The plans for the Services affected by a change, before and after it.
pub struct Part {
    /// The plan before the change.
    pub before: Plan,
    /// The plan after the change.
    pub after: Plan,
}

/// Added, updated or deleted objects. `None` marks a deletion.
pub type Changed<K> = [(ObjectKey, Option<Arc<K>>)];

impl Planner {
    /// Applies object changes and returns the incremental update.
    pub fn put(&mut self, services: &Changed<Service>, slices: &Changed<EndpointSlice>) -> Part {
        let mut keys: BTreeSet<ObjectKey> = services.iter().map(|(key, _)| key.clone()).collect();
        for (key, slice) in slices {
            keys.extend(self.slices.get(key).map(|known| known.service.clone()));
            keys.extend(slice.as_ref().and_then(|slice| self.read(slice)).map(|read| read.service));
        }
        let mut new =
            services.iter().filter_map(|(_, service)| fronts(service.as_deref()?, self.options.family()));
        // A change to the `kubernetes` Service also affects port ownership, because its endpoints are the API
        // server addresses, which are protected like node addresses.
        let competes = new.any(|fronts| fronts.is_exposed())
            || keys.contains(&ObjectKey::new("default", "kubernetes"))
            || keys.iter().filter_map(|key| self.services.get(key)).any(Frontends::is_exposed);
        if competes {
            keys.extend(
                self.services.iter().filter(|(_, fronts)| fronts.is_exposed()).map(|(key, _)| key.clone()),
            );
        }
        let before = self.plan_of(self.by_age(&keys));
        for (key, service) in services {
            self.put_service(key, service.as_deref());
        }
        for (key, slice) in slices {
            self.put_slice(key, slice.as_deref());
        }
        Part { before, after: self.plan_of(self.by_age(&keys)) }
    }
}

impl Plan {
    /// Merges `part` into this full plan, leaving in `part` the changes to apply to the kernel. Returns
    /// `false` and changes nothing if a full resync is needed.
    ///
    /// Incremental updates never shrink the `hairpin` set: another Service may share the endpoint, and extra
    /// elements are harmless.
    pub fn take(&mut self, part: &mut Part) -> bool {
        let Some(spent) = self.spent_after(part).filter(|_| self.fits(part)) else { return false };
        self.spent.extend(spent);
        part.before.desired.hairpin.clear();
        part.after.desired.hairpin.retain(|address| !self.desired.hairpin.contains(address));
        replace_entries(&mut self.faults, &part.before.faults, &part.after.faults);
        let (before, after) = (&part.before.desired, &part.after.desired);
        let Desired {
            services,
            endpoints,
            node_ports,
            node_endpoints,
            keep_source,
            dead_node_ports,
            hairpin,
            local_services,
            local_node_ports,
            dead_services,
            guarded,
            sources,
            pool_addresses,
            pool_ports,
            added_cidrs: _,
            affinity,
            udp,
        } = &mut self.desired;
        replace_entries(services, &before.services, &after.services);
        replace_entries(endpoints, &before.endpoints, &after.endpoints);
        replace_entries(node_ports, &before.node_ports, &after.node_ports);
        replace_entries(node_endpoints, &before.node_endpoints, &after.node_endpoints);
        replace_entries(local_services, &before.local_services, &after.local_services);
        replace_entries(local_node_ports, &before.local_node_ports, &after.local_node_ports);
        replace_entries(affinity, &before.affinity, &after.affinity);
        replace_entries(&mut udp.services, &before.udp.services, &after.udp.services);
        replace_entries(&mut udp.node_ports, &before.udp.node_ports, &after.udp.node_ports);
        replace_members(keep_source, &before.keep_source, &after.keep_source);
        replace_members(dead_node_ports, &before.dead_node_ports, &after.dead_node_ports);
        replace_members(hairpin, &before.hairpin, &after.hairpin);
        replace_members(dead_services, &before.dead_services, &after.dead_services);
        replace_members(guarded, &before.guarded, &after.guarded);
        replace_members(sources, &before.sources, &after.sources);
        replace_members(pool_addresses, &before.pool_addresses, &after.pool_addresses);
        replace_members(pool_ports, &before.pool_ports, &after.pool_ports);
        true
    }

    /// Returns the new nftables element counts of the affected namespaces, or `None` if a namespace's limit
    /// could restrict a Service before or after the change.
    fn spent_after(&self, Part { before, after }: &Part) -> Option<Vec<(String, usize)>> {
        let of_namespace = |namespace: &String| {
            let [all, old, new] =
                [self, before, after].map(|plan| plan.spent.get(namespace).copied().unwrap_or(0));
            let spent = all.checked_sub(old)? + new;
            let has_room = all.max(spent) + limits::SERVICE_ELEMENTS_MAX <= limits::NAMESPACE_ELEMENTS_MAX;
            has_room.then(|| (namespace.clone(), spent))
        };
        before.spent.keys().chain(after.spent.keys()).map(of_namespace).collect()
    }

    /// Whether the update touches only map elements that are unused or already belong to the updated
    /// Services. A conflict is possible because the watch can deliver a Service with a reused address or node
    /// port before the deletion of the previous owner.
    fn fits(&self, Part { before, after }: &Part) -> bool {
        let [all, before, after] = [self, before, after].map(|plan| &plan.desired);
        let mut fronts = before.endpoints.keys().chain(after.endpoints.keys());
        let mut services = before.services.keys().chain(after.services.keys());
        let mut node_fronts = before.node_endpoints.keys().chain(after.node_endpoints.keys());
        let mut node_ports =
            [before, after].into_iter().flat_map(|one| one.node_ports.keys().chain(&one.dead_node_ports));
        fronts.all(|key| all.endpoints.get(key) == before.endpoints.get(key))
            && services.all(|key| all.services.get(key) == before.services.get(key))
            && node_fronts.all(|key| all.node_endpoints.get(key) == before.node_endpoints.get(key))
            && node_ports.all(|port| {
                all.node_ports.get(port) == before.node_ports.get(port)
                    && all.dead_node_ports.contains(port) == before.dead_node_ports.contains(port)
            })
    }
}

fn replace_entries<K: Ord + Clone, V: Clone>(
    all: &mut BTreeMap<K, V>,
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
) {
    for key in before.keys() {
        all.remove(key);
    }
    all.extend(after.clone());
}

fn replace_members<T: Ord + Clone>(all: &mut BTreeSet<T>, before: &BTreeSet<T>, after: &BTreeSet<T>) {
    for member in before {
        all.remove(member);
    }
    all.extend(after.iter().cloned());
}
