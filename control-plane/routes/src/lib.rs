//! Translates Ingresses and Gateway API objects into a routing plan and statuses. Performs no I/O.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   Gateway, routes --gateway--\            /--> port > listener > rule > backend: node agents serve it
//!                               >--> Plan -<
//!   Ingress ---ingress---------/            \--> conditions: a controller writes them into the objects' status
//! ```
//!
//! Node agents and the controller share this code, so statuses match what the nodes serve. Host and port
//! ownership is recorded in [`claims`], so the status controller does not need to read Ingresses.
//!
//! Routing fails closed: if a configured protection cannot be enforced, requests are rejected.

k8s_openapi::k8s_if_le_1_36! {
    compile_error!("Kontiki needs the Kubernetes v1.37 types: enable the feature `v1_37` of k8s-openapi instead of an older version");
}

pub mod access;
pub mod affinity;
pub mod backends;
pub mod behavior;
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
mod quota;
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

/// Returns the sort key for conflict resolution: the oldest object wins, and ties are broken by namespace and
/// name.
fn precedence_key(metadata: &ObjectMeta) -> impl Ord + use<> {
    (metadata.creation_timestamp.as_ref().map(|at| at.0), key(metadata))
}

/// The Ingress or route that a rule comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    /// The object's kind.
    pub kind: &'static str,
    /// The object's namespace and name.
    pub key: Key,
}

/// A problem with an Ingress, to be reported as an event.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The affected Ingress.
    pub ingress: Arc<Ingress>,
    /// A CamelCase event reason.
    pub reason: &'static str,
    /// A human-readable message.
    pub message: String,
}

/// The proxy configuration for the nodes.
#[derive(Debug, Default)]
pub struct Plan {
    /// TCP ports by number.
    pub ports: BTreeMap<u16, Port>,
    /// UDP ports by number.
    pub udp_ports: BTreeMap<u16, Port>,
    /// The problems found in Ingresses.
    pub faults: Vec<Fault>,
    /// Host and port ownership.
    pub claims: Claims,
    patterns: Patterns,
    copies: quota::Copies,
    bundles: tls::Bundles,
    /// Temporary routing plans for Gateways with dedicated addresses. They are keyed by listener port until
    /// those ports are remapped to the node ports of the Gateway's Service.
    apart: BTreeMap<Key, Plan>,
}

impl Plan {
    /// Creates an empty plan that respects these claims and reuses cached regexes.
    pub fn new(claims: Claims, cache: &pattern::Cache) -> Self {
        Self { claims, patterns: Patterns::new(cache), ..Self::default() }
    }

    /// Sorts the rules of all ports and attaches host ownership to their tables. Call it after adding all
    /// objects.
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

    /// Returns the Ingress or route behind each served rule. An object with several rules appears several
    /// times.
    pub fn owners(&self) -> impl Iterator<Item = &Arc<Owner>> {
        let listeners =
            self.ports.values().chain(self.udp_ports.values()).flat_map(|port| port.listeners.values());
        listeners.flat_map(|listener| listener.table.rules()).map(|rule| &rule.owner)
    }
}
