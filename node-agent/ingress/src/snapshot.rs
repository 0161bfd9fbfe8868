//! The proxy's entire view of the cluster. The agent sends it in full after each change, so the proxy needs
//! no credentials.

use std::sync::Arc;

use k8s_openapi::api::{
    core::v1::{ConfigMap, Secret, Service},
    discovery::v1::EndpointSlice,
    networking::v1::{Ingress, IngressClass},
};
use routes::{Plan, backends::Backends, claims::Claims, gateway, material::Lookup, pattern};
use serde::{Deserialize, Serialize};

use crate::upstream::Topology;

/// The API objects and cluster addresses from which a routing plan is built.
#[derive(Default, Serialize, Deserialize)]
pub struct Snapshot {
    pub topology: Topology,
    pub ingresses: Vec<Arc<Ingress>>,
    pub classes: Vec<Arc<IngressClass>>,
    pub services: Vec<Arc<Service>>,
    pub slices: Vec<Arc<EndpointSlice>>,
    pub gateway_api: Option<gateway::Objects>,
    pub secrets: Vec<Arc<Secret>>,
    pub config_maps: Vec<Arc<ConfigMap>>,
}

impl Snapshot {
    /// Builds the node's routing plan. The agent and the proxy compute the same result.
    pub fn plan(&self, backends: &mut Backends<'_>, lookup: Lookup<'_>, patterns: &pattern::Cache) -> Plan {
        let is_idle = self.ingresses.is_empty() && self.gateway_api.is_none();
        let mut plan = Plan::new(if is_idle { Claims::default() } else { Claims::read(lookup) }, patterns);
        if let Some(objects) = &self.gateway_api {
            plan.add_gateways(objects, backends, lookup);
        }
        plan.add_ingresses(&self.ingresses, &self.classes, backends, lookup, self.topology.ingress_ports);
        plan.ports.retain(|number, _| !self.topology.reserved_ports.contains(number));
        plan.ordered()
    }
}
