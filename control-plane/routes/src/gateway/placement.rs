//! Decides whether a Gateway is served on the node addresses or behind a dedicated Service.
//!
//! ```text
//!   client --> a node's address, port 80 ----------------------------------> the node listens on port 80
//!   client --> the Service's address, port 80 --service proxy, same node--> the node listens on the node port
//! ```
//!
//! A controller creates each dedicated Service, and the API server allocates unique node ports to it.

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use super::{Objects, claims::NodeListeners, kinds::Gateway, listeners::misuses_ingress_port};
use crate::{Key, Plan, key};

/// The label key and value on Services created for Gateways.
pub const SERVICE_LABEL: (&str, &str) = ("kontiki.io/managed-by", "gateway-controller");

/// The annotation that names the address pool of a Service.
pub const ADDRESS_POOL: &str = "kontiki.io/address-pool";

/// Where an accepted Gateway is served.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    /// Whether the nodes listen directly on the listener ports. Otherwise they listen on the Service's node
    /// ports.
    pub is_at_nodes: bool,
    /// The Gateway's Service, if any.
    pub service: Option<Arc<Service>>,
    /// The protocols (`TCP` or `UDP`) and ports that the Service needs for the listeners of the Gateway and
    /// its ListenerSets.
    pub ports: BTreeSet<(&'static str, i32)>,
}

impl Placement {
    /// Returns the node port allocated to a Service port.
    pub fn node_port(&self, (protocol, number): (&str, i32)) -> Option<i32> {
        let mut ports = self.service.as_ref()?.spec.as_ref()?.ports.iter().flatten();
        ports
            .find(|one| one.port == number && one.protocol.as_deref().unwrap_or("TCP") == protocol)?
            .node_port
    }

    /// Returns the Service's load balancer IPs or hostnames.
    pub fn load_balancer_addresses(&self) -> Vec<String> {
        let balancer =
            self.service.as_ref().and_then(|service| service.status.as_ref()?.load_balancer.as_ref());
        let ingress = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
        ingress.filter_map(|one| one.ip.clone().or_else(|| one.hostname.clone())).collect()
    }
}

/// Returns whether a Service was created for a Gateway.
pub fn belongs_to_gateway(service: &Service) -> bool {
    let (label, value) = SERVICE_LABEL;
    service.metadata.labels.as_ref().and_then(|labels| labels.get(label)).is_some_and(|is| is == value)
}

impl Gateway {
    /// Returns the values in `spec.addresses`. Entries without a value request any address and are skipped.
    pub fn static_addresses(&self) -> Vec<&str> {
        let values = self.spec.addresses.iter().filter_map(|address| address["value"].as_str());
        values.filter(|value| !value.is_empty()).collect()
    }

    /// Returns whether the Gateway requests a specific address or pool. If so, it should not be exposed on
    /// other addresses.
    pub fn chooses_address(&self) -> bool {
        !self.static_addresses().is_empty()
            || !self.spec.infrastructure["annotations"][ADDRESS_POOL].is_null()
    }

    /// Returns whether the Gateway has settings that require a Service.
    pub fn requires_service(&self) -> bool {
        let has =
            |field: &str| self.spec.infrastructure[field].as_object().is_some_and(|all| !all.is_empty());
        !self.spec.addresses.is_empty() || has("labels") || has("annotations")
    }

    /// Returns whether all requested addresses have type `IPAddress`, the only supported type.
    pub(super) fn requests_only_ip_addresses(&self) -> bool {
        let is_ip = |address: &Value| address["type"].as_str().unwrap_or("IPAddress") == "IPAddress";
        self.spec.addresses.iter().all(is_ip)
    }
}

impl Objects {
    /// Returns the Service created for a Gateway.
    pub fn service_of(&self, gateway: &Gateway) -> Option<&Arc<Service>> {
        let uid = gateway.metadata.uid.as_ref()?;
        self.services.iter().find(|service| {
            service.metadata.namespace == gateway.metadata.namespace
                && service.metadata.owner_references.iter().flatten().any(|owner| owner.uid == *uid)
        })
    }

    /// Decides where a Gateway is served. It uses the node addresses only if it overlaps no other Gateway or
    /// Ingress there.
    pub(super) fn place(&self, gateway: &Gateway, node_listeners: &NodeListeners<'_>) -> Placement {
        let mut placement = Placement { service: self.service_of(gateway).cloned(), ..Placement::default() };
        let own = key(&gateway.metadata);
        placement.is_at_nodes = !gateway.chooses_address()
            && placement.load_balancer_addresses().is_empty()
            && !gateway
                .spec
                .listeners
                .iter()
                .any(|one| node_listeners.overlaps(&own, one) || misuses_ingress_port(one));
        placement
    }
}

impl Plan {
    /// Returns the plan that holds a Gateway's ports: `self` if the Gateway uses the node addresses, and
    /// otherwise the Gateway's separate plan.
    pub(super) fn of(&mut self, gateway: &Key) -> &mut Self {
        if !self.apart.contains_key(gateway) {
            return self;
        }
        self.apart.get_mut(gateway).expect("it was just found")
    }

    /// Remaps the ports of a Gateway with dedicated addresses to its Service's node ports. Ports without a
    /// node port are not served yet.
    pub(super) fn move_to_node_ports(&mut self, gateway: &Key, placement: &Placement) {
        let Some(own) = self.apart.remove(gateway) else { return };
        for (protocol, from, to) in
            [("TCP", own.ports, &mut self.ports), ("UDP", own.udp_ports, &mut self.udp_ports)]
        {
            for (number, mut port) in from {
                let node_port = placement.node_port((protocol, number.into()));
                port.service_port = Some(number);
                to.extend(node_port.and_then(|node_port| Some((node_port.try_into().ok()?, port))));
            }
        }
    }
}
