//! What Ingresses and the Gateway API mean. Pure: objects in, decisions out.
//!
//! ```text
//!   Gateway, routes --gateway--\            /--> port > listener > rule > backend: node agents serve it
//!                               >--> Plan -<
//!   Ingress ---ingress---------/            \--> conditions: a controller writes them into the objects' status
//! ```
//!
//! The node agents and the controller use the same code, so that no status promises what no node does. Who has a
//! host or a port is in [`claims`], so the controller of statuses need not look at Ingresses.
//!
//! What asks for a protection that cannot be given is refused, never served without it.

k8s_openapi::k8s_if_le_1_36! {
    compile_error!("Kontiki needs the Kubernetes v1.37 types: enable the feature `v1_37` of k8s-openapi instead of an older version");
}

pub mod access;
pub mod affinity;
pub mod backends;
pub mod behaviour;
pub mod canary;
pub mod claims;
pub mod cors;
#[cfg(test)]
mod fixtures;
pub mod gateway;
pub mod hosts;
pub mod ingress;
pub mod limits;
pub mod material;
pub mod path;
pub mod pattern;
pub mod port;
pub mod table;
pub mod tls;
pub mod variables;

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::{api::networking::v1::Ingress, apimachinery::pkg::apis::meta::v1::ObjectMeta};

use self::{claims::Claims, pattern::Patterns, port::Port};

/// A namespace and a name.
pub type Key = (String, String);

/// The key of an object.
pub fn key(metadata: &ObjectMeta) -> Key {
    (metadata.namespace.clone().unwrap_or_default(), metadata.name.clone().unwrap_or_default())
}

/// Sorts objects so that the one that wins a conflict comes first: the oldest, then by namespace and name.
fn seniority(metadata: &ObjectMeta) -> impl Ord + use<> {
    (metadata.creation_timestamp.as_ref().map(|at| at.0), key(metadata))
}

/// The Ingress or route that a rule comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    /// Its kind.
    pub kind: &'static str,
    /// Its namespace and name.
    pub key: Key,
}

/// Something that is wrong with an Ingress, for an event.
#[derive(Clone, Debug)]
pub struct Fault {
    /// Which.
    pub ingress: Arc<Ingress>,
    /// One word.
    pub reason: &'static str,
    /// For people.
    pub message: String,
}

/// What the nodes have to do.
#[derive(Debug, Default)]
pub struct Plan {
    /// Ports of TCP, by number.
    pub ports: BTreeMap<u16, Port>,
    /// Ports of UDP, by number.
    pub udp_ports: BTreeMap<u16, Port>,
    /// What is wrong with Ingresses.
    pub faults: Vec<Fault>,
    /// Who has which host and port.
    pub claims: Claims,
    patterns: Patterns,
    /// While Gateways are added: the ports of each that has addresses of its own, by the numbers of its listeners.
    apart: BTreeMap<Key, Plan>,
}

impl Plan {
    /// An empty plan that follows these claims and compiles only the expressions that are not in the cache.
    pub fn new(claims: Claims, cache: &pattern::Cache) -> Self {
        Self { claims, patterns: Patterns::new(cache), ..Self::default() }
    }

    /// Puts the rules of all ports in order and tells their tables who owns which host. To be called once all are there.
    #[must_use]
    pub fn ordered(mut self) -> Self {
        let listeners = self.ports.values_mut().flat_map(|port| port.listeners.values_mut());
        let owners = self.claims.host_owners();
        for table in listeners.map(|listener| &mut listener.table) {
            table.order();
            table.owners = owners.get(table.scope.as_str()).cloned();
        }
        self
    }

    /// The Ingresses and routes that are served, each as often as it has rules.
    pub fn owners(&self) -> impl Iterator<Item = &Arc<Owner>> {
        let listeners =
            self.ports.values().chain(self.udp_ports.values()).flat_map(|port| port.listeners.values());
        listeners.flat_map(|listener| listener.table.rules()).map(|rule| &rule.owner)
    }
}
