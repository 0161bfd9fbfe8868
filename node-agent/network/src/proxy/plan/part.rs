//! Planning only the Services that have changed. Pure.
//!
//! Services depend on each other in two ways: those with addresses besides their cluster IP compete for ports, and those of a namespace
//! share a budget. So the former are planned together, and a part can stand in for the whole only while the budget is far from spent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use client::ObjectKey;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};

use super::{
    Desired, Faults, Planner,
    service::{Fronts, fronts},
};
use crate::limits;

/// What the kernel should hold for some Services, or for all.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Their elements.
    pub desired: Desired,
    /// What is left out.
    pub faults: Faults,
    /// What they take of the budget of each namespace.
    pub(super) spent: BTreeMap<String, usize>,
}

/// The Services that a change concerns, planned before it and after it.
pub struct Part {
    /// Before.
    pub before: Plan,
    /// After.
    pub after: Plan,
}

/// Objects that appeared, changed or went away.
pub type Changed<K> = [(ObjectKey, Option<Arc<K>>)];

impl Planner {
    /// Takes changes in.
    pub fn put(&mut self, services: &Changed<Service>, slices: &Changed<EndpointSlice>) -> Part {
        let mut keys: BTreeSet<ObjectKey> = services.iter().map(|(key, _)| key.clone()).collect();
        for (key, slice) in slices {
            keys.extend(self.slices.get(key).map(|known| known.service.clone()));
            keys.extend(slice.as_ref().and_then(|slice| self.read(slice)).map(|read| read.service));
        }
        let mut new =
            services.iter().filter_map(|(_, service)| fronts(service.as_deref()?, self.options.family()));
        // The addresses of the API servers are protected like those of nodes.
        let competes = new.any(|fronts| fronts.is_exposed())
            || keys.contains(&ObjectKey::new("default", "kubernetes"))
            || keys.iter().filter_map(|key| self.services.get(key)).any(Fronts::is_exposed);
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
    /// Puts a part into the plan of all Services, and leaves in the part what has to change in the kernel. False, with nothing done, if
    /// all have to be planned.
    ///
    /// The set `hairpin` only grows by this: another Service may have the same endpoint, and an element too many does no harm.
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
            keep_source_of,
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
        replace_entries(affinity, &before.affinity, &after.affinity);
        replace_entries(&mut udp.services, &before.udp.services, &after.udp.services);
        replace_entries(&mut udp.node_ports, &before.udp.node_ports, &after.udp.node_ports);
        replace_members(keep_source, &before.keep_source, &after.keep_source);
        replace_members(dead_node_ports, &before.dead_node_ports, &after.dead_node_ports);
        replace_members(hairpin, &before.hairpin, &after.hairpin);
        replace_members(keep_source_of, &before.keep_source_of, &after.keep_source_of);
        replace_members(guarded, &before.guarded, &after.guarded);
        replace_members(sources, &before.sources, &after.sources);
        replace_members(pool_addresses, &before.pool_addresses, &after.pool_addresses);
        replace_members(pool_ports, &before.pool_ports, &after.pool_ports);
        true
    }

    /// What the namespaces of a part will have spent, unless their budget may limit a Service before or after.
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

    /// Whether a part touches only what was its own or free. A Service can be seen with an address or a node port before the deletion of
    /// the one that had it.
    fn fits(&self, Part { before, after }: &Part) -> bool {
        let [all, before, after] = [self, before, after].map(|plan| &plan.desired);
        let mut fronts = before.endpoints.keys().chain(after.endpoints.keys());
        let mut node_fronts = before.node_endpoints.keys().chain(after.node_endpoints.keys());
        let mut node_ports =
            [before, after].into_iter().flat_map(|one| one.node_ports.keys().chain(&one.dead_node_ports));
        fronts.all(|key| all.endpoints.get(key) == before.endpoints.get(key))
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
