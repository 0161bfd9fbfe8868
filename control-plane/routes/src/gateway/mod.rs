//! Plans Gateways and their routes, in the order of the specification: listeners, route attachment, rules.
//!
//! Gateways share the node addresses as long as no request could match two of them. If two Gateways overlap,
//! the newer one is served behind a dedicated Service: see [`Placement`].

mod attachment;
mod backend_tls;
mod claims;
mod filters;
pub mod kinds;
mod listeners;
mod matches;
mod parents;
mod placement;
mod references;
mod rules;
mod status;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub use api::GATEWAY_CONTROLLER as CONTROLLER;
use k8s_openapi::{
    api::core::v1::{Namespace, Service},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use self::{
    attachment::{attach, common_hosts},
    backend_tls::Policies,
    kinds::{
        BackendTLSPolicy, GRPCRoute, Gateway, GatewayClass, HTTPRoute, ListenerSet, ReferenceGrant,
        RouteSpec, TCPRoute, TLSRoute, UDPRoute,
    },
    listeners::ManagedListener,
};
pub use self::{
    placement::{ADDRESS_POOL, Placement, SERVICE_LABEL, belongs_to_gateway},
    status::{Condition, ListenerStatus, ParentStatus, Statuses, Summary, features},
};
use crate::{Owner, Plan, backends::Backends, key, limits, material::Lookup, precedence_key};

/// The input objects for Gateway planning.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Objects {
    /// All GatewayClasses.
    pub classes: Vec<Arc<GatewayClass>>,
    /// Gateways of all classes.
    pub gateways: Vec<Arc<Gateway>>,
    /// All ListenerSets.
    pub listener_sets: Vec<Arc<ListenerSet>>,
    /// All HTTPRoutes.
    pub http_routes: Vec<Arc<HTTPRoute>>,
    /// All GRPCRoutes.
    pub grpc_routes: Vec<Arc<GRPCRoute>>,
    /// All TLSRoutes.
    pub tls_routes: Vec<Arc<TLSRoute>>,
    /// All TCPRoutes.
    pub tcp_routes: Vec<Arc<TCPRoute>>,
    /// All UDPRoutes.
    pub udp_routes: Vec<Arc<UDPRoute>>,
    /// All BackendTLSPolicies.
    pub backend_tls_policies: Vec<Arc<BackendTLSPolicy>>,
    /// All ReferenceGrants.
    pub grants: Vec<Arc<ReferenceGrant>>,
    /// All Namespaces, used to evaluate namespace selectors.
    pub namespaces: Vec<Arc<Namespace>>,
    /// The Services created for Gateways. See [`belongs_to_gateway`].
    pub services: Vec<Arc<Service>>,
}

/// A route of any kind.
#[derive(Clone, Copy)]
struct Route<'a> {
    kind: &'static str,
    metadata: &'a ObjectMeta,
    spec: &'a RouteSpec,
}

impl Objects {
    /// Returns the Gateways whose class belongs to this controller.
    pub fn managed_gateways(&self) -> impl Iterator<Item = &Arc<Gateway>> {
        let ours = self.classes.iter().filter(|class| class.spec.controller_name == CONTROLLER);
        let ours: BTreeSet<&str> = ours.filter_map(|class| class.metadata.name.as_deref()).collect();
        self.gateways.iter().filter(move |gateway| ours.contains(gateway.spec.gateway_class_name.as_str()))
    }

    /// Returns all routes, oldest first. The oldest route wins between equivalent rules.
    fn routes(&self) -> Vec<Route<'_>> {
        let route = |kind, metadata, spec| Route { kind, metadata, spec };
        let mut all = Vec::new();
        all.extend(self.http_routes.iter().map(|one| route("HTTPRoute", &one.metadata, &one.spec)));
        all.extend(self.grpc_routes.iter().map(|one| route("GRPCRoute", &one.metadata, &one.spec)));
        all.extend(self.tls_routes.iter().map(|one| route("TLSRoute", &one.metadata, &one.spec)));
        all.extend(self.tcp_routes.iter().map(|one| route("TCPRoute", &one.metadata, &one.spec)));
        all.extend(self.udp_routes.iter().map(|one| route("UDPRoute", &one.metadata, &one.spec)));
        all.sort_by_cached_key(|route| precedence_key(route.metadata));
        all
    }
}

impl Plan {
    /// Adds this controller's Gateways to the plan. Returns the statuses of the Gateways, routes and
    /// policies.
    pub fn add_gateways(
        &mut self,
        objects: &Objects,
        backends: &mut Backends<'_>,
        lookup: Lookup<'_>,
    ) -> Statuses {
        let mut statuses = Statuses::default();
        let mut open = parents::open(self, objects, lookup, &mut statuses);
        let mut policies =
            Policies::new(&objects.backend_tls_policies, lookup, std::mem::take(&mut self.bundles));
        for route in objects.routes() {
            let parents = self.add_route(route, &mut open, objects, backends, &mut policies);
            statuses.routes.insert(Owner { kind: route.kind, key: key(route.metadata) }, parents);
        }
        for one in open {
            let placement = statuses.placements.entry(one.gateway.clone()).or_default();
            placement.ports.extend(one.service_port(placement.is_at_nodes));
            statuses.summaries.entry(one.parent).or_default().listeners.push(one.status);
        }
        for (gateway, placement) in &statuses.placements {
            self.move_to_node_ports(gateway, placement);
        }
        statuses.policies = policies.statuses();
        statuses
    }

    fn add_route(
        &mut self,
        route: Route<'_>,
        open: &mut [ManagedListener<'_>],
        objects: &Objects,
        backends: &mut Backends<'_>,
        policies: &mut Policies<'_>,
    ) -> Vec<ParentStatus> {
        let references = route.spec.parent_refs.iter();
        let parents: Vec<_> =
            references.filter_map(|parent| Some((parent, attach(open, objects, route, parent)?))).collect();
        if parents.is_empty() {
            return Vec::new();
        }
        let read = rules::read(route, objects, backends, policies, &mut self.patterns);
        // Deduplicate, because two parent references may select the same listener.
        let listeners: BTreeSet<usize> =
            parents.iter().flat_map(|(_, found)| found).flatten().copied().collect();
        let (mut attached, mut refusals, mut added) = (BTreeSet::new(), BTreeMap::new(), 0);
        let cost: usize = read.rules.iter().map(|rule| rule.cost()).sum();
        let namespace = route.metadata.namespace.as_deref().unwrap_or_default();
        for at in listeners {
            let mut hosts = common_hosts(open[at].listener.hostname.as_deref(), &route.spec.hostnames);
            hosts.retain(|host| {
                added += cost;
                let taken = match added > limits::RULES_MAX {
                    true => Err(format!(
                        "the route's hosts and listeners expand to more than {} rules",
                        limits::RULES_MAX
                    )),
                    false if added > cost && !self.copies.spend(namespace, cost) => {
                        Err("the namespace has too many rules".to_owned())
                    }
                    false => self.claim_for_route(host, route, &open[at], open, objects),
                };
                taken.map_err(|why| refusals.insert(at, why)).is_ok()
            });
            if hosts.is_empty() {
                continue;
            }
            attached.insert(at);
            let open = &mut open[at];
            open.status.attached += usize::from(read.accepted.holds);
            read.services.iter().for_each(|service| policies.record_reference(service, &open.gateway));
            let Some(listener) = open.proxy_listener(self) else { continue };
            for host in hosts {
                read.rules.iter().for_each(|rule| listener.table.add(&host, rule.clone()));
            }
        }
        let statuses = parents.into_iter().map(|(parent, found)| {
            let found = found.and_then(|found| match found.iter().find_map(|at| refusals.get(at)) {
                Some(why) if found.iter().all(|at| !attached.contains(at)) => {
                    Err(Condition::no("Accepted", "HostnameConflict", why))
                }
                why => Ok(why.map(|why| Condition::because("PartiallyInvalid", "HostnameConflict", why))),
            });
            let (accepted, partly) = match found {
                Ok(of_hosts) => (read.accepted.clone(), read.partly_invalid.clone().or(of_hosts)),
                Err(refusal) => (refusal, None),
            };
            let conditions = [accepted, read.references.clone()].into_iter().chain(partly).collect();
            ParentStatus { parent: parent.clone(), conditions }
        });
        statuses.collect()
    }
}
