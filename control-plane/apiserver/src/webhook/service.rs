//! Service resolution.
//!
//! Resolves an in-cluster Service to the address of one of its endpoints.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use api::{
    GroupVersionResource, Reason, Status,
    objects::{Scope, Target},
};
use async_recursion::async_recursion as boxed;
use registry::{Encoded, ListOptions, Registry, WeakRegistry};
use serde_json::Value;

use super::destination::Service;
use crate::dialer::{self, Placement};

/// An error resolving a Service.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("service {0:?} not found")]
    NotFound(String),
    #[error("no service port {port} found for service {name:?}")]
    NoPort { name: String, port: u16 },
    #[error("no endpoints available for service {name:?}")]
    NoEndpoints { name: String, has_slices: bool },
    #[error(transparent)]
    Read(#[from] Status),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
}

/// Selects ready endpoints in round-robin order. Unlike cluster IPs, endpoints are reachable from every
/// server.
pub struct Endpoints {
    /// A weak reference avoids a cycle, because the registry owns the webhook client that uses this resolver.
    registry: WeakRegistry,
    turn: AtomicUsize,
}

impl Endpoints {
    /// Reads services and endpoints from `registry`.
    pub fn new(registry: WeakRegistry) -> Self {
        Self { registry, turn: AtomicUsize::new(0) }
    }

    /// Returns the address of a ready endpoint of the Service.
    pub async fn resolve(&self, service: &Service) -> Result<dialer::Target, ResolveError> {
        self.select(service, false).await
    }

    /// Like [`Self::resolve`], but falls back to terminating endpoints that still serve, as a cluster IP does.
    pub(super) async fn resolve_serving(&self, service: &Service) -> Result<dialer::Target, ResolveError> {
        self.select(service, true).await
    }

    #[boxed]
    async fn select(&self, service: &Service, or_terminating: bool) -> Result<dialer::Target, ResolveError> {
        let registry =
            self.registry.upgrade().ok_or_else(|| Status::unavailable("the server is stopping"))?;
        let Service { namespace, name, .. } = service;
        let target = Target::new(GroupVersionResource::new("", "v1", "services"), namespace, name);
        let found = registry.get(&target, "0").await.map_err(|why| match why.is(Reason::NotFound) {
            true => ResolveError::NotFound(name.clone()),
            false => why.into(),
        })?;
        let found: Value = api::json::trusted::from_slice(&found)?;
        let slices = endpoint_slices(&registry, namespace, name, "0").await?;
        let slices: Result<Vec<Value>, _> =
            slices.iter().map(|slice| api::json::trusted::from_slice(&slice.json.bytes())).collect();
        let mut ready = addresses(service, &found, &slices?, or_terminating)?;
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % ready.len();
        Ok(ready.swap_remove(turn))
    }
}

/// Lists the EndpointSlices of a Service.
pub async fn endpoint_slices(
    registry: &Registry,
    namespace: &str,
    service: &str,
    resource_version: &str,
) -> Result<Vec<Arc<Encoded>>, Status> {
    let resource = GroupVersionResource::new("discovery.k8s.io", "v1", "endpointslices");
    let options = ListOptions {
        label_selector: format!("kubernetes.io/service-name={service}"),
        resource_version: resource_version.to_owned(),
        ..ListOptions::default()
    };
    Ok(registry.list(&Scope { resource, namespace: namespace.to_owned() }, &options).await?.items)
}

/// Returns all ready addresses for a Service's TCP port or, with `or_terminating`, else the terminating ones
/// that still serve. Fails if there are none.
fn addresses(
    wanted: &Service,
    service: &Value,
    slices: &[Value],
    or_terminating: bool,
) -> Result<Vec<dialer::Target>, ResolveError> {
    let Service { namespace, name, port } = wanted;
    let spec = &service["spec"];
    if spec["type"] == "ExternalName" {
        let host = text(&spec["externalName"]).to_owned();
        return Ok(vec![dialer::Target { host, port: *port, placement: None }]);
    }
    let known = items(&spec["ports"])
        .find(|candidate| candidate["port"] == *port && matches!(text(&candidate["protocol"]), "" | "TCP"));
    let known = known.ok_or_else(|| ResolveError::NoPort { name: name.clone(), port: *port })?;
    let matching = |accepts: fn(&Value) -> bool| -> Vec<dialer::Target> {
        let of_slice = |slice: &Value| endpoints(namespace, slice, text(&known["name"]), accepts);
        // A dual-stack backend may listen only on the Service's primary IP family.
        let primary = slices.iter().filter(|slice| slice["addressType"] == spec["ipFamilies"][0]);
        let found: Vec<_> = primary.flat_map(of_slice).collect();
        if found.is_empty() { slices.iter().flat_map(of_slice).collect() } else { found }
    };
    let mut ready = matching(is_ready);
    if ready.is_empty() && or_terminating {
        ready = matching(is_draining);
    }
    if ready.is_empty() {
        Err(ResolveError::NoEndpoints { name: name.clone(), has_slices: !slices.is_empty() })
    } else {
        Ok(ready)
    }
}

/// Returns the ready endpoints of an EndpointSlice in `namespace`, for the named port.
pub fn ready_endpoints(namespace: &str, slice: &Value, port_name: &str) -> Vec<dialer::Target> {
    endpoints(namespace, slice, port_name, is_ready)
}

/// Returns the endpoints whose conditions satisfy `accepts`.
fn endpoints(
    namespace: &str,
    slice: &Value,
    port_name: &str,
    accepts: fn(&Value) -> bool,
) -> Vec<dialer::Target> {
    let port = items(&slice["ports"]).find(|candidate| text(&candidate["name"]) == port_name);
    let port = port.and_then(|port| u16::try_from(port["port"].as_u64()?).ok());
    let target = |endpoint: &Value| {
        let host = endpoint["addresses"][0].as_str()?.to_owned();
        Some(dialer::Target { host, port: port?, placement: Placement::of_endpoint(namespace, endpoint) })
    };
    let accepted = items(&slice["endpoints"]).filter(|endpoint| accepts(&endpoint["conditions"]));
    accepted.filter_map(target).collect()
}

fn is_ready(conditions: &Value) -> bool {
    conditions["ready"] != false
}

fn is_draining(conditions: &Value) -> bool {
    conditions["serving"] != false && conditions["terminating"] == true
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_port_resolves_to_ready_endpoints() {
        let service = json!({"spec": {"ports": [{"name": "a", "port": 80},
            {"name": "quic", "port": 443, "protocol": "UDP"}, {"name": "tls", "port": 443}]}});
        let slice = json!({"ports": [{"name": "tls", "port": 8443}], "endpoints": [
            {"addresses": ["10.0.0.1"], "conditions": {"ready": false}},
            {"addresses": ["10.0.0.2"], "conditions": {"ready": true}}, 
            {"addresses": ["10.0.0.3"], "nodeName": "n", "targetRef": {"namespace": "other", "name": "p"}}]});
        let ask = |service: &Value, port: u16| {
            let wanted = Service { namespace: "d".into(), name: "s".into(), port };
            addresses(&wanted, service, std::slice::from_ref(&slice), true).map_err(|why| why.to_string())
        };
        let at = |host: &str, port, placement| dialer::Target { host: host.into(), port, placement };
        let in_own_namespace = Some(Placement { node: "n".into(), pod: Some("d/p".into()) });
        assert_eq!(
            ask(&service, 443),
            Ok(vec![at("10.0.0.2", 8443, None), at("10.0.0.3", 8443, in_own_namespace)])
        );
        assert_eq!(ask(&service, 80), Err("no endpoints available for service \"s\"".into()));
        assert_eq!(ask(&service, 1), Err("no service port 1 found for service \"s\"".into()));
        let external = json!({"spec": {"type": "ExternalName", "externalName": "h.io"}});
        assert_eq!(ask(&external, 443), Ok(vec![at("h.io", 443, None)]));
    }

    #[test]
    fn terminating_endpoints_are_used_while_they_serve() {
        let service = json!({"spec": {"ports": [{"port": 443}]}});
        let slices = [("10.0.0.1", false), ("10.0.0.2", true)].map(|(address, is_serving)| {
            let conditions = json!({"ready": false, "serving": is_serving, "terminating": true});
            json!({"ports": [{"port": 443}], "endpoints": [{"addresses": [address], "conditions": conditions}]})
        });
        let wanted = Service { namespace: "d".into(), name: "s".into(), port: 443 };
        assert_eq!(addresses(&wanted, &service, &slices, true).unwrap()[0].host, "10.0.0.2");
        assert!(addresses(&wanted, &service, &slices, false).is_err());
    }

    #[test]
    fn the_primary_ip_family_is_preferred() {
        let service = json!({"spec": {"ipFamilies": ["IPv6", "IPv4"], "ports": [{"port": 443}]}});
        let slices = [("IPv4", "10.0.0.1"), ("IPv6", "fd00::1")].map(|(family, address)| {
            json!({"addressType": family, "ports": [{"port": 443}], "endpoints": [{"addresses": [address]}]})
        });
        let wanted = Service { namespace: "d".into(), name: "s".into(), port: 443 };
        let host = |slices: &[Value]| addresses(&wanted, &service, slices, true).unwrap().remove(0).host;
        assert_eq!([host(&slices), host(&slices[..1])], ["fd00::1", "10.0.0.1"]);
    }
}
