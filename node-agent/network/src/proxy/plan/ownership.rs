//! Decides whether a Service may use a port on an external IP or load balancer address. Performs no I/O.
//!
//! The decision cannot rely on the Service's spec and status alone, because a user can change the ports while
//! the status still lists the addresses. On a node address, only the [`api::traffic_claims`] table grants
//! ports, and ports that the node itself uses are never granted.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::IpAddr,
};

use api::traffic_claims::{self, Holder, Table};
use client::{ObjectKey, protected::Protected};
use k8s_openapi::api::core::v1::ConfigMap;

use super::{Backend, Frontend, Planner, service::Port};

/// The parsed traffic claims ConfigMap.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Claims {
    table: Table,
    ingress_namespaces: BTreeSet<String>,
}

impl Claims {
    /// Parses the claims table from its ConfigMap. Returns `None` if the claims controller has not written a
    /// table yet, in which case the older Service wins a port conflict.
    pub fn read(map: &Protected<ConfigMap>) -> Option<Self> {
        let data = map.data.as_ref()?;
        let namespaces = data.get(traffic_claims::INGRESS_NAMESPACES).map_or("", String::as_str);
        Some(Self {
            table: traffic_claims::parse(data.get(traffic_claims::CLAIMS)?),
            ingress_namespaces: traffic_claims::entries(namespaces).map(str::to_owned).collect(),
        })
    }
}

/// Why a port is not served; `None` if the claims controller reports the reason or is about to grant the
/// port.
pub(super) type Refusal = Option<String>;

/// Tracks which Service owns each address and port within one plan.
pub(super) struct Ownership<'a> {
    planner: &'a Planner,
    /// The addresses of API servers, which need not be nodes.
    servers: HashSet<IpAddr>,
    /// The namespace that owns each load balancer address, excluding node addresses.
    balancers: HashMap<IpAddr, &'a str>,
    taken: HashMap<Frontend, &'a ObjectKey>,
}

impl<'a> Ownership<'a> {
    pub fn new(planner: &'a Planner) -> Self {
        let api = ObjectKey::new("default", "kubernetes");
        let servers =
            planner.slices_of(&api).flat_map(|slice| &slice.endpoints).map(|one| one.address).collect();
        let mut balancers = HashMap::new();
        for (key, fronts) in &planner.services {
            let own = fronts.balancers.iter().filter(|address| !planner.nodes.contains(address));
            balancers.extend(own.map(|address| (*address, key.namespace.as_str())));
        }
        Self { planner, servers, balancers, taken: HashMap::new() }
    }

    /// Assigns a port on an address to a Service. Returns `false` if the Service already had it. `backends`
    /// are its endpoints.
    pub fn take(
        &mut self,
        service: &'a ObjectKey,
        (address, is_external): (IpAddr, bool),
        port: &Port,
        backends: &[Backend],
    ) -> Result<bool, Refusal> {
        let Planner { options, added_cidrs, nodes, machine, claims, .. } = self.planner;
        let front = (address, port.protocol, port.port);
        if self.taken.get(&front) == Some(&service) {
            return Ok(false);
        }
        let refused = |why: &str| Err(Some(format!("port {} of {address} is not served: {why}", port.port)));
        // Another node can report any address, which then becomes a load balancer address.
        let is_untrusted = is_external || nodes.contains(&address) && !machine.addresses.contains(&address);
        let pods = is_untrusted.then_some(&options.cluster_cidr);
        if added_cidrs.iter().chain([&options.service_cidr]).chain(pods).any(|range| range.contains(&address))
        {
            return refused("the address is in a service CIDR or in the pod CIDR");
        }
        if is_external
            && self.balancers.get(&address).is_some_and(|namespace| *namespace != service.namespace)
        {
            return refused("the address belongs to a load balancer of another namespace");
        }
        let is_machine = machine.addresses.contains(&address) || self.servers.contains(&address);
        let is_node = nodes.contains(&address) || is_external && is_machine;
        let (protocol, number) = (port.protocol.api_name(), i32::from(port.port));
        if let Some(claims) = claims.as_ref().filter(|_| is_node || is_external) {
            let own = Holder::service(&service.namespace, &service.name);
            let holder = claims.table.get(&traffic_claims::address_port(address, protocol, number));
            let has_all_nodes =
                || claims.table.get(&traffic_claims::node_port(protocol, number)) == Some(&own);
            if !holder.map_or_else(|| !is_node || has_all_nodes(), |holder| *holder == own) {
                return Err(None);
            }
        }
        if is_node {
            if let Some(user) = traffic_claims::reserved_purpose(protocol, number)
                .filter(|_| port.node_port != Some(port.port))
            {
                return refused(&format!("it is reserved on nodes for {user}"));
            }
            if options.has_ingress && traffic_claims::is_ingress_port(protocol, number) {
                if !claims
                    .as_ref()
                    .is_some_and(|claims| claims.ingress_namespaces.contains(&service.namespace))
                {
                    return refused("it is reserved on nodes for Ingresses");
                }
            // A host process that listens on the port is a conflict, unless it is a host-network pod of this
            // Service.
            } else if machine.listens(front) && !backends.contains(&(address, port.port)) {
                return refused("a host process is listening on it");
            }
        }
        match *self.taken.entry(front).or_insert(service) == service {
            true => Ok(true),
            false => refused("an older Service uses it"),
        }
    }
}
